//! The manifest of a backup, and its name.

use std::collections::BTreeMap;
use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine};
use chrono::{DateTime, NaiveDateTime, Utc};
use minfs_proto::admin::StateSummary;
use minfs_proto::cluster_id::without_epoch;
use serde::{Deserialize, Serialize};

use crate::records::Summary;

/// Names sort by time. Nobody gives a snapshot such a name by chance.
const NAME: &str = "backup-%Y%m%dT%H%M%S%.3fZ";

/// The name of a backup that begins at this time (Unix milliseconds), and of its snapshot.
pub fn name_at(unix_ms: i64) -> String {
    let time = DateTime::from_timestamp_millis(unix_ms).unwrap_or_default();
    time.format(NAME).to_string()
}

/// When the backup of this name began; `None` if no backup has such a name.
pub fn time_of(name: &str) -> Option<DateTime<Utc>> {
    let time = NaiveDateTime::parse_from_str(name, NAME).ok()?.and_utc();
    (name_at(time.timestamp_millis()) == name).then_some(time)
}

/// See [`Manifest::folder`].
pub(crate) fn folder_of(cluster: &str, name: &str) -> String {
    format!("content/{}/{name}", without_epoch(cluster))
}

/// What a backup is. It is written last: a backup without a manifest does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The name of the backup. One without content has a snapshot of this name, which keeps its blocks.
    pub name: String,
    /// Its moment in the history of the cluster, RFC 3339. After a clock was ahead, it is later than the time in the name.
    pub time: DateTime<Utc>,
    /// The cluster's id.
    pub cluster: String,
    /// The last log entry in the state.
    pub log_index: u64,
    /// One more than the highest number in its place when it began. It orders the backups of different epochs. 0: unknown.
    #[serde(default)]
    pub sequence: u64,
    /// A random id of the schedule that has made it, which lasts while its MetaServer leads. `None`: a command has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// See [`Manifest::is_intact`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifest_checksum: Option<String>,
    /// The hash of its records: 32 hexadecimal digits.
    pub state_hash: String,
    /// Files, directories and links.
    pub files: u64,
    /// The size of all files in bytes, without their replicas.
    pub file_bytes: u64,
    /// The size of the state in bytes.
    pub bytes: u64,
    /// The XXH3-64 checksum of the state: 16 hexadecimal digits.
    pub checksum: String,
    /// The format of the state. A MetaServer restores every format that it can read.
    pub format: u32,
    /// The version of the MetaServer that read the state.
    pub version: String,
    /// The MetaServers: their addresses for each other by name.
    pub members: BTreeMap<String, String>,
    /// `None`: it holds only the metadata.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<Content>,
    /// Names the key that encrypts it. `None`: it is not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_id: Option<String>,
    /// The cluster's `secrets.key`, encrypted with that key, in Base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed_secret: Option<String>,
}

/// The content of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    /// The format of its index and bundles.
    pub format: u32,
    /// Its blocks, also those of snapshots, versions and the past.
    pub blocks: u64,
    /// Their size in bytes.
    pub bytes: u64,
    /// The bytes that no earlier backup had.
    pub copied_bytes: u64,
    /// The XXH3-64 checksum of the index: 16 hexadecimal digits.
    pub index_checksum: String,
    /// `cluster.default_replication`.
    pub replication: u32,
    /// The files with a block that neither the cluster nor an earlier backup could deliver.
    pub unreadable_files: u64,
    /// The files that were deleted forever before their blocks were copied.
    pub erased_files: u64,
}

impl Manifest {
    /// The manifest of a state that was read completely.
    pub(crate) fn new(name: String, state: StateSummary, read: Summary, key_id: Option<String>) -> Manifest {
        let members = state.members.into_iter();
        Manifest {
            time: DateTime::from_timestamp_millis(state.time_ms).unwrap_or_default(),
            name,
            cluster: state.cluster_id,
            log_index: state.log_index,
            sequence: 0,
            schedule: None,
            manifest_checksum: None,
            state_hash: read.hash.to_string(),
            files: state.files,
            file_bytes: state.bytes,
            bytes: read.bytes,
            checksum: format!("{:016x}", read.checksum),
            format: state.format,
            version: state.version,
            members: members.map(|member| (member.name, member.raft_addr)).collect(),
            content: None,
            key_id,
            sealed_secret: (!state.sealed_secret.is_empty())
                .then(|| BASE64_STANDARD.encode(state.sealed_secret)),
        }
    }

    /// The checksum of the fields that decide its order and how it is read. The others have checks of their own, or only inform.
    pub(crate) fn own_checksum(&self) -> String {
        let Manifest {
            cluster,
            log_index,
            sequence,
            format,
            ..
        } = self;
        let [key_id, secret] = [&self.key_id, &self.sealed_secret].map(|text| text.as_deref().unwrap_or("-"));
        let (content, lacking) = (
            self.content.as_ref().map_or(0, |content| content.format),
            self.unreadable_files(),
        );
        let text = format!("{cluster} {log_index} {sequence} {format} {key_id} {secret} {content} {lacking}");
        format!("{:016x}", xxhash_rust::xxh3::xxh3_64(text.as_bytes()))
    }

    /// Whether it matches its own checksum. Those of release 0.4.0 have none.
    pub fn is_intact(&self) -> bool {
        self.manifest_checksum
            .as_ref()
            .is_none_or(|stored| *stored == self.own_checksum())
    }

    /// The bytes that it has written to its place.
    pub fn added_bytes(&self) -> u64 {
        self.bytes + self.content.as_ref().map_or(0, |content| content.copied_bytes)
    }

    /// See [`Content::unreadable_files`].
    pub fn unreadable_files(&self) -> u64 {
        self.content
            .as_ref()
            .map_or(0, |content| content.unreadable_files)
    }

    /// The folder with the objects of a backup with content.
    pub(crate) fn folder(&self) -> String {
        folder_of(&self.cluster, &self.name)
    }

    /// The object with the records.
    pub(crate) fn state(&self) -> String {
        match self.content {
            Some(_) => format!("{}/state", self.folder()),
            None => format!("{}.state", self.name),
        }
    }

    /// Compares the manifest with what was read.
    ///
    /// # Errors
    /// What differs.
    pub fn check(&self, read: Summary) -> Result<(), String> {
        let Summary {
            hash,
            checksum,
            bytes,
        } = read;
        let differs = |what: &str, found: &dyn fmt::Display, expected: &dyn fmt::Display| {
            Err(format!("its {what} is {found} instead of {expected}"))
        };
        if bytes != self.bytes {
            return differs("size", &bytes, &self.bytes);
        }
        let checksum = format!("{checksum:016x}");
        if checksum != self.checksum {
            return differs("checksum", &checksum, &self.checksum);
        }
        match hash.to_string() == self.state_hash {
            true => Ok(()),
            false => differs("state hash", &hash, &self.state_hash),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_a_time_and_nothing_else_is_a_name() {
        let name = name_at(1_797_522_548_007);
        assert_eq!(name, "backup-20261217T154908.007Z");
        assert_eq!(time_of(&name).unwrap().timestamp_millis(), 1_797_522_548_007);
        for other in [
            "backup-20261217",
            "backup-20261217T154908Z",
            "before the move",
            "",
            &name[1..],
        ] {
            assert_eq!(time_of(other), None, "{other}");
        }
    }
}
