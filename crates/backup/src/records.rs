//! The format of the metadata in a backup: the records of the MetaServers' state, one after the other.
//!
//! A record consists of its table number (1 byte), the length of its key (2 bytes), the length of its value (4 bytes),
//! the key and the value. Numbers are big-endian. [`Reader`] accepts a state in pieces of any size, and computes its
//! hash and its checksum along the way. So a backup can be verified without holding the whole state in memory, and
//! without a database.

pub use minfs_proto::cluster::state_hash::Record;
use minfs_proto::cluster::state_hash::{StateHash, record_hash};
use xxhash_rust::xxh3::Xxh3;

/// The size of a record's header in bytes: the table number and the two lengths.
const HEAD: usize = 7;

/// The maximum length of a record's value in bytes. A larger length means that the data is damaged.
const MAX_RECORD: usize = 256 << 20;

/// Adds a record to `to`.
pub fn write_record(to: &mut Vec<u8>, (table, key, value): Record<'_>) {
    to.push(table);
    // The length fits into two bytes, because LMDB's keys have at most 511 bytes.
    to.extend_from_slice(&(key.len() as u16).to_be_bytes());
    to.extend_from_slice(&(value.len() as u32).to_be_bytes());
    to.extend_from_slice(key);
    to.extend_from_slice(value);
}

/// The hash, checksum and size of a state that has been read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The state hash: the sum of the hashes of all records.
    pub hash: StateHash,
    /// XXH3-64 of all bytes.
    pub checksum: u64,
    /// The number of bytes.
    pub bytes: u64,
}

/// Reads a state in pieces.
#[derive(Default)]
pub struct Reader {
    /// The beginning of a record that is not complete yet.
    rest: Vec<u8>,
    hash: u128,
    checksum: Xxh3,
    bytes: u64,
    scratch: Vec<u8>,
}

impl Reader {
    /// Reads the next piece. Returns the records that are complete now.
    ///
    /// # Errors
    /// Fails if a record is longer than any that a MetaServer writes.
    pub fn read(&mut self, piece: &[u8]) -> Result<Records, String> {
        self.checksum.update(piece);
        self.bytes += piece.len() as u64;
        self.rest.extend_from_slice(piece);
        let mut end = 0;
        while let Some((table, key, value)) = split(&self.rest[end..])? {
            let hash = record_hash(table, key, value, &mut self.scratch);
            self.hash = self.hash.wrapping_add(hash);
            end += HEAD + key.len() + value.len();
        }
        let rest = self.rest.split_off(end);
        Ok(Records(std::mem::replace(&mut self.rest, rest)))
    }

    /// Finishes reading, and returns the summary of the state.
    ///
    /// # Errors
    /// Fails if the data ends in the middle of a record.
    pub fn end(self) -> Result<Summary, String> {
        if !self.rest.is_empty() {
            return Err("it ends in the middle of a record".to_owned());
        }
        Ok(Summary {
            hash: StateHash(self.hash),
            checksum: self.checksum.digest(),
            bytes: self.bytes,
        })
    }
}

/// A sequence of complete records.
pub struct Records(Vec<u8>);

impl Records {
    /// Encodes `records`.
    pub(crate) fn of<'r>(records: impl Iterator<Item = Record<'r>>) -> Records {
        let mut bytes = Vec::new();
        records.for_each(|record| write_record(&mut bytes, record));
        Records(bytes)
    }

    /// Returns an iterator over the records.
    pub fn iter(&self) -> impl Iterator<Item = Record<'_>> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let record = split(rest).ok().flatten()?;
            rest = &rest[HEAD + record.1.len() + record.2.len()..];
            Some(record)
        })
    }
}

/// Returns the first record in `bytes`, or `None` if that record is incomplete.
fn split(bytes: &[u8]) -> Result<Option<Record<'_>>, String> {
    let Some(([table, k0, k1, v0, v1, v2, v3], rest)) = bytes.split_first_chunk::<HEAD>() else {
        return Ok(None);
    };
    let key = usize::from(u16::from_be_bytes([*k0, *k1]));
    let value = u32::from_be_bytes([*v0, *v1, *v2, *v3]) as usize;
    if value > MAX_RECORD {
        return Err(format!("a record has {value} bytes"));
    }
    let Some((key, rest)) = rest.split_at_checked(key) else {
        return Ok(None);
    };
    Ok(rest.get(..value).map(|value| (*table, key, value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_read_in_pieces_of_any_size() {
        let records: [Record<'_>; 4] = [
            (1, b"a", b"one"),
            (1, b"b", b""),
            (7, b"", &[9; 300]),
            (16, b"z", b"2"),
        ];
        let mut bytes = Vec::new();
        records
            .iter()
            .for_each(|record| write_record(&mut bytes, *record));
        let mut summaries = Vec::new();
        for size in [1, 2, 7, 100, bytes.len()] {
            let mut reader = Reader::default();
            let mut found = Vec::new();
            for piece in bytes.chunks(size) {
                let read = reader.read(piece).unwrap();
                found.extend(
                    read.iter()
                        .map(|(table, key, value)| (table, key.to_vec(), value.to_vec())),
                );
            }
            let expected = records.map(|(table, key, value)| (table, key.to_vec(), value.to_vec()));
            assert_eq!(found, expected, "{size}");
            summaries.push(reader.end().unwrap());
        }
        summaries.dedup();
        assert_eq!(summaries.len(), 1, "{summaries:?}");
        assert_eq!(summaries[0].bytes, bytes.len() as u64);

        let mut reader = Reader::default();
        assert!(reader.read(&bytes[..bytes.len() - 1]).is_ok());
        assert!(reader.end().unwrap_err().contains("middle of a record"));
        assert!(Reader::default().read(&[255; 7]).is_err());
    }
}
