//! Stores the indexes of users, and the records of single sign-on. All of them are in the table `meta`.

use std::cell::RefCell;
use std::ops::Bound;
use std::sync::Arc;

use heed::RoTxn;
use minfs_proto::admin::SignOnRules;

use super::{Layout, StateView, USERS, codec, user_key};
use crate::domain::state::{Index, RuleSet, User};
use crate::storage::StorageError;

/// LMDB fails on longer keys, so no record has one.
const MAX_KEY: usize = 511;

pub(super) fn index_key(index: Index, key: &str) -> Vec<u8> {
    format!("index/{}/{key}", index as u8).into_bytes()
}

pub(super) fn rules_key(set: RuleSet) -> Vec<u8> {
    format!("rules/{}", set as u8).into_bytes()
}

pub(super) fn person_key(id: &str) -> Vec<u8> {
    format!("person/{id:.64}").into_bytes()
}

pub(super) fn sign_in_key(id: &str) -> Vec<u8> {
    format!("sign-in/{id:.64}").into_bytes()
}

/// Rules, and the bytes from which they were decoded.
type DecodedRules = (Vec<u8>, Arc<SignOnRules>);

thread_local! {
    /// Each request of a person needs the rules, and comparing their bytes is much cheaper than decoding them.
    static DECODED: RefCell<[DecodedRules; 2]> = RefCell::default();
}

impl Layout {
    pub(super) fn indexed(
        &self,
        txn: &RoTxn<'_>,
        index: Index,
        prefix: &str,
        limit: usize,
    ) -> Result<Vec<(String, String)>, StorageError> {
        let start = index_key(index, prefix);
        let mut found = Vec::new();
        if start.len() > MAX_KEY {
            return Ok(found);
        }
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        for entry in self.meta.prefix_iter(txn, &start)?.take(limit) {
            let (key, value) = entry?;
            found.push((text(&key[start.len() - prefix.len()..]), text(value)));
        }
        Ok(found)
    }

    pub(super) fn sign_on_rules(
        &self,
        txn: &RoTxn<'_>,
        set: RuleSet,
    ) -> Result<Option<Arc<SignOnRules>>, StorageError> {
        let Some(bytes) = self.meta.get(txn, &rules_key(set))? else {
            return Ok(None);
        };
        DECODED.with_borrow_mut(|all| {
            let (known, rules) = &mut all[set as usize];
            if known != bytes {
                *rules = Arc::new(codec::decode("rules of single sign-on", bytes)?);
                *known = bytes.to_vec();
            }
            Ok(Some(rules.clone()))
        })
    }
}

impl StateView<'_> {
    /// Returns the user whose name follows `name` in byte order.
    ///
    /// # Errors
    /// Fails if LMDB returns an error, or if the budget of this view is used up.
    pub fn user_after(&self, name: &str) -> Result<Option<User>, StorageError> {
        let start = user_key(&name[..name.floor_char_boundary(255)]);
        let mut later = self
            .layout
            .meta
            .range(&self.txn, &(Bound::Excluded(&start[..]), Bound::Unbounded))?;
        let Some((key, record)) = later.next().transpose()? else {
            return Ok(None);
        };
        self.count_record(Some(record))?;
        let name = key.strip_prefix(USERS.as_bytes()).map(String::from_utf8_lossy);
        name.map(|name| codec::decode_user(&name, record)).transpose()
    }
}
