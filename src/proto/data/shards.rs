//! The schemes of erasure coding, and the ids and sizes of shards.
//!
//! A shard is stored, reported and read like a block. Its id encodes the block's id, the scheme and the shard's index,
//! so a block report alone shows which replicas and shards of a block exist. `docs/formats.md` describes the format of
//! the ids and of the shards.

use std::fmt;
use std::str::FromStr;

use crate::data::checksum;
use crate::ids::{BlockId, ID_LIMIT};

/// Only blocks whose ids are below this limit can be erasure-coded. It is also the difference between the ids of
/// consecutive shards of a block.
pub const CODED_BELOW: u64 = 1 << 55;

/// The size of the largest block that can be erasure-coded, in bytes.
pub const MAX_CODED_BYTES: u64 = 16 << 20;

/// A Reed-Solomon scheme, which splits a block into data shards and adds parity shards. Any [`Scheme::data`] of the
/// shards are enough to reconstruct the block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Scheme {
    data: u8,
    parity: u8,
}

/// The fields that are encoded in the id of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shard {
    /// The block that the shard belongs to.
    pub block: BlockId,
    /// The scheme with which the block was encoded.
    pub scheme: Scheme,
    /// The shard's index, counted from 0. Data shards come before parity shards.
    pub index: usize,
}

impl Scheme {
    /// Returns all supported schemes. Never change their order, because it determines the ids of stored shards.
    pub fn all() -> impl Iterator<Item = Scheme> {
        let of = |data: u8| (1..=data.min(4)).map(move |parity| Scheme { data, parity });
        [2, 3, 4, 5, 6, 7, 8, 10].into_iter().flat_map(of)
    }

    /// The number of data shards.
    pub fn data(self) -> usize {
        self.data.into()
    }

    /// Returns the number of parity shards, which is also how many shards can be lost.
    pub fn parity(self) -> usize {
        self.parity.into()
    }

    /// The number of all shards.
    pub fn width(self) -> usize {
        self.data() + self.parity()
    }

    /// How many shards must be flushed before a write is acknowledged: one more than a reader needs.
    pub fn write_quorum(self) -> usize {
        self.data() + 1
    }

    /// Returns the number that identifies this scheme in messages and stored records. It is never 0.
    pub fn number(self) -> u32 {
        u32::from(self.data) * 16 + u32::from(self.parity)
    }

    /// The scheme with this [`number`](Self::number).
    pub fn from_number(number: u32) -> Option<Scheme> {
        Scheme::all().find(|scheme| scheme.number() == number)
    }

    /// Returns the size of each shard, without its trailer, for a block of `size` bytes. The last data shards are
    /// padded with zeros to this size.
    pub fn part_bytes(self, size: u64) -> u64 {
        size.div_ceil(self.data.into())
    }

    /// Returns the size of each shard, including its trailer, for a block of `size` bytes.
    pub fn shard_bytes(self, size: u64) -> u64 {
        self.part_bytes(size) + self.trailer_bytes()
    }

    /// Returns the size of the trailer with which all shards of a block end, in bytes.
    pub fn trailer_bytes(self) -> u64 {
        4 * u64::from(self.data) + 8
    }

    /// Returns how many bytes of a block of `size` bytes are in the data shard `index`, not counting padding.
    pub fn unpadded_bytes(self, size: u64, index: usize) -> u64 {
        let part = self.part_bytes(size);
        size.saturating_sub(index as u64 * part).min(part)
    }

    /// Returns the id of shard `index` of `block`, whose id must be below [`CODED_BELOW`].
    pub fn shard(self, block: BlockId, index: usize) -> BlockId {
        let before = Scheme::all().take_while(|other| *other != self);
        let lane = before.map(Scheme::width).sum::<usize>() + index;
        BlockId(ID_LIMIT + lane as u64 * CODED_BELOW + block.0)
    }
}

/// What the trailer of a shard says about its block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trailer {
    /// The scheme with which the block was encoded.
    pub scheme: Scheme,
    /// The size of the block in bytes.
    pub size: u64,
    /// The CRC-32C of each data shard's part of the block, without its padding.
    pub checksums: Vec<u32>,
}

impl Trailer {
    const VERSION: u8 = 1;

    /// Returns the stored form of the trailer.
    pub fn encode(&self) -> Vec<u8> {
        let numbers = self.checksums.iter().copied().chain([self.size as u32]);
        let mut bytes = Vec::from_iter(numbers.flat_map(u32::to_le_bytes));
        bytes.extend([Self::VERSION, self.scheme.data, self.scheme.parity, 0]);
        bytes
    }

    /// Decodes the last bytes of a shard. Returns `None` unless they are a trailer of `scheme`.
    pub fn decode(scheme: Scheme, bytes: &[u8]) -> Option<Trailer> {
        let numbers = bytes.strip_suffix(&[Self::VERSION, scheme.data, scheme.parity, 0])?;
        let (checksums, size) = numbers.split_last_chunk::<4>()?;
        if checksums.len() != 4 * scheme.data() {
            return None;
        }
        Some(Trailer {
            scheme,
            size: u32::from_le_bytes(*size).into(),
            checksums: Vec::from_iter(checksums.as_chunks().0.iter().copied().map(u32::from_le_bytes)),
        })
    }

    /// Returns the CRC-32C of the whole block.
    pub fn block_crc32c(&self) -> u32 {
        checksum::of_parts(
            self.checksums.iter().copied(),
            self.scheme.part_bytes(self.size),
            self.size,
        )
    }
}

impl BlockId {
    /// Decodes this id as the id of a shard. Returns `None` if it does not identify a shard.
    pub fn shard(self) -> Option<Shard> {
        let mut index = (self.0.checked_sub(ID_LIMIT)? / CODED_BELOW) as usize;
        let block = BlockId(self.0 % CODED_BELOW);
        for scheme in Scheme::all() {
            match index.checked_sub(scheme.width()) {
                Some(rest) => index = rest,
                None => return Some(Shard { block, scheme, index }),
            }
        }
        None
    }

    /// Returns the id of the block that this shard belongs to. Any id that is not a shard's is returned unchanged.
    pub fn whole(self) -> BlockId {
        self.shard().map_or(self, |shard| shard.block)
    }

    /// Returns whether this value is a possible id of a block or of a shard.
    pub fn is_valid(self) -> bool {
        (1..ID_LIMIT).contains(&self.whole().0)
    }
}

impl fmt::Display for Scheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl FromStr for Scheme {
    type Err = String;

    /// Reads `4+2`, also as `4 + 2`, `4:2`, `4,2` or `RS-4-2`.
    fn from_str(text: &str) -> Result<Scheme, String> {
        let lower = text.trim().to_ascii_lowercase();
        let numbers = lower.strip_prefix("rs-").unwrap_or(&lower);
        let scheme = numbers
            .split_once(['+', ':', ',', '-'])
            .and_then(|(data, parity)| {
                let data = data.trim().parse().ok()?;
                let parity = parity.trim().parse().ok()?;
                Scheme::all().find(|known| *known == Scheme { data, parity })
            });
        scheme.ok_or_else(|| {
            format!(
                "{text:?} is no scheme: give data and parity shards, such as 4+2. There are 2 to 8 or 10 data shards, and 1 to 4 \
                 parity shards, but not more than data shards"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shard_has_a_number_of_its_own() {
        let mut next = ID_LIMIT;
        for scheme in Scheme::all() {
            assert_eq!(Scheme::from_number(scheme.number()), Some(scheme));
            assert_eq!(scheme.to_string().parse(), Ok(scheme));
            for index in 0..scheme.width() {
                for block in [1, CODED_BELOW - 1].map(BlockId) {
                    let number = scheme.shard(block, index);
                    assert_eq!(number.0, next + block.0);
                    assert_eq!(number.shard(), Some(Shard { block, scheme, index }));
                    assert!(number.is_valid() && !number.is_patched());
                }
                assert!(!BlockId(next).is_valid());
                next += CODED_BELOW;
            }
        }
        assert!(!BlockId(next + 1).is_valid() && !BlockId(u64::MAX).is_valid());
        // These ids are stored on disks, so they must never change.
        let shard = |scheme: &str, index| scheme.parse::<Scheme>().unwrap().shard(BlockId(7), index).0;
        assert_eq!(shard("4+2", 5), 0x9000_0000_0000_0007);
        assert_eq!(shard("10+4", 13), 0xf880_0000_0000_0007);
    }

    #[test]
    fn schemes_are_read_as_people_type_them() {
        for text in [" 4 + 2 ", "4:2", "4,2", "RS-4-2"] {
            assert_eq!(text.parse::<Scheme>().unwrap().to_string(), "4+2");
        }
        for text in ["", "4", "4+0", "1+1", "2+3", "4+2+1", "300+2", "-4+2"] {
            assert!(text.parse::<Scheme>().is_err(), "{text}");
        }
    }
}
