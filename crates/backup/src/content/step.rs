//! The stored form of a *step*: one object with the records that have changed since an earlier state, and the index of
//! their new blocks. `docs/reference/backup-format.md` specifies the layout.
//!
//! Invariant: a step is written after its bundles, and its name says which state it follows.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::index::Index;
use crate::cipher::NOT_AUTHENTIC;
use crate::records::{Reader, Records};
use crate::{BackupLocation, Error, Manifest, Result, time_of};

const MAGIC: &[u8; 8] = b"MINFSS01";

/// Returns the folder with the steps after the backup `base`.
pub(super) fn steps_folder(base: &str) -> String {
    format!("steps/{base}")
}

/// What the name of a step's object says. Steps sort by their log index.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StepName {
    pub log_index: u64,
    /// The log index of the state that the step follows.
    pub since: u64,
    /// A name like that of a backup, with the step's time.
    pub name: String,
}

impl StepName {
    pub fn parse(object: &str) -> Option<StepName> {
        let [log_index, since, name] = object.rsplit('/').next()?.rsplitn(3, '-').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        time_of(name)?;
        let step = StepName {
            log_index: log_index.parse().ok()?,
            since: since.parse().ok()?,
            name: name.to_owned(),
        };
        (step.since < step.log_index).then_some(step)
    }

    pub fn object(&self, base: &str) -> String {
        format!(
            "{}/{}-{}-{}",
            steps_folder(base),
            self.name,
            self.since,
            self.log_index
        )
    }
}

/// The description of a step. The field names are part of the stored format.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Head {
    /// The source's state hashes before and after the step, as 32 hexadecimal digits.
    pub since_hash: String,
    pub whole_hash: String,
    /// What the step adds to the hash of the state without inline content.
    pub hash_change: String,
    pub files: u64,
    pub file_bytes: u64,
    pub members: BTreeMap<String, String>,
    pub copied_bytes: u64,
    pub copied_blocks: u64,
}

pub(super) struct StoredStep {
    pub head: Head,
    pub index: Index,
    pub records: Records,
    /// The size of the object without encryption.
    pub bytes: u64,
}

/// Parses a hash in hexadecimal digits. An invalid one gives 0, which matches no state.
pub(super) fn hash_of(digits: &str) -> u128 {
    u128::from_str_radix(digits, 16).unwrap_or(0)
}

fn decode(bytes: &[u8]) -> Option<StoredStep> {
    let (covered, checksum) = bytes.split_last_chunk()?;
    let mut rest = covered
        .strip_prefix(MAGIC)
        .filter(|_| xxh3_64(covered).to_be_bytes() == *checksum)?;
    let mut part = || {
        let length = rest.try_get_u32().ok()?;
        rest.split_off(..length as usize)
    };
    Some(StoredStep {
        head: serde_json::from_slice(part()?).ok()?,
        index: Index::decode(part()?)?,
        records: Reader::default().read(part()?).ok()?,
        bytes: bytes.len() as u64,
    })
}

impl BackupLocation {
    /// Writes a step, and returns its size.
    pub(super) async fn put_step(
        &self,
        base: &Manifest,
        name: &StepName,
        head: &Head,
        index: &Index,
        records: Vec<u8>,
    ) -> Result<u64> {
        let mut bytes = MAGIC.to_vec();
        for part in [
            serde_json::to_vec(head).map_err(|error| self.problem(error))?,
            index.encode(),
            records,
        ] {
            bytes.put_u32(part.len() as u32);
            bytes.reserve_exact(part.len() + 8);
            bytes.extend(part);
        }
        bytes.put_u64(xxh3_64(&bytes));
        let object = name.object(&base.name);
        let size = bytes.len() as u64;
        self.put(&object, self.cipher_of(base)?.seal(&object, vec![bytes.into()]))
            .await?;
        Ok(size)
    }

    pub(super) async fn read_step(&self, base: &Manifest, name: &StepName) -> Result<StoredStep> {
        let object = name.object(&base.name);
        let damaged = |what: &str| Error::damaged(&base.name, format!("its step {} {what}", name.name));
        let read = self.of_one_object(base, self.get(&object).await.map(Ok)).await?;
        let sealed = read
            .map_err(|why| damaged(&why))?
            .ok_or_else(|| damaged("is missing"))?;
        let bytes = self
            .cipher_of(base)?
            .open(&object, sealed)
            .ok_or_else(|| damaged(NOT_AUTHENTIC))?;
        decode(&bytes).ok_or_else(|| damaged("does not match its checksum"))
    }
}
