//! A sorted map that uses little memory per entry.
//!
//! The nodes of a `BTreeMap` stay half empty when keys are inserted in ascending order, as block ids are. This map
//! stores its entries in arrays, which fill up completely in that case.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The maximum number of entries in an array.
const MOST: usize = 256;

/// A map from numbers to small values.
#[derive(Debug)]
pub(super) struct SortedMap<V> {
    /// Each array contains the entries from its map key up to, but excluding, the next map key. The first map key is 0.
    arrays: BTreeMap<u64, Vec<(u64, V)>>,
    length: usize,
}

impl<V> Default for SortedMap<V> {
    fn default() -> Self {
        SortedMap {
            arrays: BTreeMap::new(),
            length: 0,
        }
    }
}

impl<V: Copy> SortedMap<V> {
    pub fn len(&self) -> usize {
        self.length
    }

    pub fn get(&self, key: u64) -> Option<V> {
        let (_, array) = self.arrays.range(..=key).next_back()?;
        let at = array.binary_search_by_key(&key, |entry| entry.0).ok()?;
        Some(array[at].1)
    }

    /// Sets a value and returns the former one.
    pub fn insert(&mut self, key: u64, value: V) -> Option<V> {
        if self.arrays.is_empty() {
            self.arrays.insert(0, Vec::new());
        }
        let (_, array) = self.arrays.range_mut(..=key).next_back()?;
        let at = match array.binary_search_by_key(&key, |entry| entry.0) {
            Ok(at) => return Some(std::mem::replace(&mut array[at].1, value)),
            Err(at) => at,
        };
        self.length += 1;
        if array.len() < MOST {
            array.insert(at, (key, value));
        } else if at == MOST {
            self.arrays.insert(key, vec![(key, value)]);
        } else {
            let mut upper = array.split_off(MOST / 2);
            match at.checked_sub(MOST / 2) {
                Some(at) if at > 0 => upper.insert(at, (key, value)),
                _ => array.insert(at, (key, value)),
            }
            self.arrays.insert(upper[0].0, upper);
        }
        None
    }

    pub fn remove(&mut self, key: u64) -> Option<V> {
        let (&first, array) = self.arrays.range_mut(..=key).next_back()?;
        let at = array.binary_search_by_key(&key, |entry| entry.0).ok()?;
        let (_, value) = array.remove(at);
        self.length -= 1;
        if array.is_empty() && first > 0 {
            self.arrays.remove(&first);
        } else if array.len() < array.capacity() / 4 {
            array.shrink_to(array.len() * 2);
        }
        Some(value)
    }

    /// All entries in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, V)> {
        self.arrays.values().flatten().copied()
    }

    /// Returns the range from the lowest key to the highest, or `None` if the map is empty.
    pub fn span(&self) -> Option<RangeInclusive<u64>> {
        let entries = || self.arrays.values().flatten();
        Some(entries().next()?.0..=entries().next_back()?.0)
    }

    /// The entries after `key`, in ascending order.
    pub fn after(&self, key: u64) -> impl Iterator<Item = (u64, V)> {
        let first = self
            .arrays
            .range(..=key)
            .next_back()
            .map_or(0, |(first, _)| *first);
        let arrays = self.arrays.range(first..).flat_map(|(_, array)| array);
        arrays.skip_while(move |entry| entry.0 <= key).copied()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
            #[test]
            fn it_is_like_a_btree_map(
                runs in prop::collection::vec((0_u64..3000, 1_u64..600, any::<bool>()), 1..20),
                probe in 0_u64..4000,
            ) {
                let mut map = SortedMap::default();
                let mut model = BTreeMap::new();
                for (n, (begin, count, insert)) in runs.into_iter().enumerate() {
                    for key in begin..begin + count {
                        if insert {
    prop_assert_eq!(map.insert(key, n), model.insert(key, n));
    } else {
    prop_assert_eq!(map.remove(key), model.remove(&key));
    }
                    }
                }
                prop_assert_eq!(map.len(), model.len());
                prop_assert_eq!(map.get(probe), model.get(&probe).copied());
                prop_assert!(map.iter().eq(model.iter().map(|(key, n)| (*key, *n))));
                prop_assert!(map.after(probe).eq(model.range(probe + 1..).map(|(key, n)| (*key, *n))));
            }
        }

    #[test]
    fn arrays_of_ascending_keys_are_full() {
        let mut map = SortedMap::default();
        (1..=10 * MOST as u64).for_each(|key| _ = map.insert(key, ()));
        assert_eq!(map.arrays.len(), 10);
        assert!(map.arrays.values().all(|array| array.capacity() == MOST));
    }
}
