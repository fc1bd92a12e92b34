//! The state hash: one number for the whole applied state of a MetaServer.

use std::collections::BTreeMap;
use std::fmt;

use xxhash_rust::xxh3::xxh3_128;

/// The sum, modulo 2^128, of the hashes of all records of a state. Printed as 32 hexadecimal digits.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StateHash(pub u128);

impl StateHash {
    /// The hash as 16 bytes, big-endian.
    pub fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    /// The hash from 16 big-endian bytes; `None` for any other length.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes
            .try_into()
            .ok()
            .map(|bytes| StateHash(u128::from_be_bytes(bytes)))
    }
}

impl fmt::Display for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for StateHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A record of the state: the number of its table, its key and its value.
pub type Record<'r> = (u8, &'r [u8], &'r [u8]);

/// The number of the table with the inline content of small files.
pub const CONTENTS: u8 = 17;

/// In a list of changed records, this bit of the table number marks a record that was removed.
pub const REMOVED: u8 = 0x80;

/// The hash of one record: XXH3-128 of the number of its table, the length of the key, the key and the value. `scratch` is a
/// buffer that callers reuse.
pub fn record_hash(table: u8, key: &[u8], value: &[u8], scratch: &mut Vec<u8>) -> u128 {
    scratch.clear();
    scratch.push(table);
    scratch.extend_from_slice(&(key.len() as u32).to_be_bytes());
    scratch.extend_from_slice(key);
    scratch.extend_from_slice(value);
    xxh3_128(scratch)
}

/// The state hashes of one node by log index.
pub type Hashes = BTreeMap<u64, StateHash>;
