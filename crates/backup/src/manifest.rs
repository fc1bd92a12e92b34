//! The manifest that describes a backup, and the format of backup names.

use std::collections::BTreeMap;
use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine};
use chrono::{DateTime, NaiveDateTime, Utc};
use minfs_proto::admin::StateSummary;
use minfs_proto::cluster::cluster_id::without_epoch;
use serde::{Deserialize, Serialize};

use crate::cipher::Cipher;
use crate::records::Summary;
use crate::settings::StoredSettings;

/// The format of a backup's name. The names sort by time, and are unlikely to collide with the name of a user's
/// snapshot.
const NAME: &str = "backup-%Y%m%dT%H%M%S%.3fZ";

/// Returns the name for a backup that begins at `unix_ms`. The backup's snapshot is named after it.
pub fn name_at(unix_ms: i64) -> String {
    let time = DateTime::from_timestamp_millis(unix_ms).unwrap_or_default();
    time.format(NAME).to_string()
}

/// Returns the start time in a backup's name, or `None` if `name` does not have the format of a backup name.
pub fn time_of(name: &str) -> Option<DateTime<Utc>> {
    let time = NaiveDateTime::parse_from_str(name, NAME).ok()?.and_utc();
    (name_at(time.timestamp_millis()) == name).then_some(time)
}

/// Returns the folder for the objects of the backup `name`. See [`Manifest::folder`].
pub(crate) fn folder_of(cluster: &str, name: &str) -> String {
    format!("content/{}/{name}", without_epoch(cluster))
}

/// The description of a backup. The manifest is written last, so a backup exists only once it has a manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The name of the backup. A backup without content has a snapshot of the same name, which keeps its blocks in the
    /// cluster.
    pub name: String,
    /// The moment in the cluster's history that the backup captures, in RFC 3339. If a clock has been ahead, this can
    /// be later than the time in the name.
    pub time: DateTime<Utc>,
    /// The cluster's id.
    pub cluster: String,
    /// The index of the last Raft log entry that the backed-up state includes.
    pub log_index: u64,
    /// The sequence number: one more than the highest number in the backup location when this backup began. It orders
    /// backups across restores and recoveries of the cluster (epochs). 0 means unknown.
    #[serde(default)]
    pub sequence: u64,
    /// The random id of the schedule that has made the backup. The id stays the same as long as one MetaServer is the
    /// leader. `None` if a command has made the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schedule: Option<String>,
    /// The checksum of the manifest's own essential fields, which [`Manifest::is_intact`] verifies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manifest_checksum: Option<String>,
    /// The hash of all metadata records, as 32 hexadecimal digits.
    pub state_hash: String,
    /// The number of files, directories and links.
    pub files: u64,
    /// The total size of all files in bytes, counting each file once regardless of its replicas.
    pub file_bytes: u64,
    /// The size of the backed-up metadata (the MetaServers' state) in bytes, before any encryption.
    pub bytes: u64,
    /// The XXH3-64 checksum of the backed-up metadata, as 16 hexadecimal digits.
    pub checksum: String,
    /// The state format version of the backed-up metadata. A MetaServer can restore every format that it can read.
    pub format: u32,
    /// The version of the MetaServer that read the state.
    pub version: String,
    /// The Raft address of each MetaServer, by name.
    pub members: BTreeMap<String, String>,
    /// The description of the file content, or `None` if the backup contains only metadata.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<ContentSummary>,
    /// The id of the key with which the backup is encrypted, or `None` if it is not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_id: Option<String>,
    /// The cluster's `secrets.key`, encrypted with the backup's key, in Base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed_secret: Option<String>,
    /// The settings of the MetaServer that read the state. `None` if its release did not send them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<StoredSettings>,
    /// Is set if a follower has made the backup, so that steps may follow it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub followed: Option<Followed>,
    /// Is set if this describes a step. Such a manifest is derived, and never stored.
    #[serde(skip)]
    pub step: Option<std::sync::Arc<crate::Step>>,
}

/// What a follower adds to the manifest of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Followed {
    /// When the backup was complete, by the follower's clock. A prune goes by this time, which the source cannot set.
    pub at: DateTime<Utc>,
    /// The source's state hash with all inline content, as 32 hexadecimal digits.
    pub whole_hash: String,
}

/// The part of a manifest that describes the file content in a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentSummary {
    /// The format version of the backup's index and bundles.
    pub format: u32,
    /// The number of blocks in the backup, including the blocks of snapshots, object versions and the history.
    pub blocks: u64,
    /// The total size of all blocks in the backup, in bytes.
    pub bytes: u64,
    /// The number of bytes that this backup has copied, because no earlier backup contained them.
    pub copied_bytes: u64,
    /// The XXH3-64 checksum of the index: 16 hexadecimal digits.
    pub index_checksum: String,
    /// The cluster's setting `cluster.default_replication` at the time of the backup.
    pub replication: u32,
    /// The number of files with a block that was neither readable in the cluster nor contained in an earlier backup.
    pub unreadable_files: u64,
    /// The number of files that were permanently deleted before their blocks were copied.
    pub erased_files: u64,
}

impl Manifest {
    /// Creates the manifest for a backup whose metadata has been read completely from a MetaServer.
    pub(crate) fn new(name: String, state: StateSummary, read: Summary, cipher: &Cipher) -> Manifest {
        let members = state.members.into_iter();
        let sealed_secret = if state.secret.is_empty() {
            Some(state.sealed_secret).filter(|sealed| !sealed.is_empty())
        } else {
            cipher.seal_secret(&state.secret)
        };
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
            followed: None,
            step: None,
            key_id: cipher.id(),
            settings: StoredSettings::new(&state.settings, cipher),
            sealed_secret: sealed_secret.map(|sealed| BASE64_STANDARD.encode(sealed)),
        }
    }

    /// Computes the checksum of the fields that determine the backup's order and how it is read. The other fields are
    /// verified in other ways, or are only informational.
    pub(crate) fn own_checksum(&self) -> String {
        let Manifest {
            cluster,
            log_index,
            sequence,
            format,
            ..
        } = self;
        let [key_id, secret] = [&self.key_id, &self.sealed_secret].map(|text| text.as_deref().unwrap_or("-"));
        let content = self.content.as_ref().map_or(0, |content| content.format);
        let lacking = self.unreadable_files();
        let text = format!("{cluster} {log_index} {sequence} {format} {key_id} {secret} {content} {lacking}");
        format!("{:016x}", xxhash_rust::xxh3::xxh3_64(text.as_bytes()))
    }

    /// Returns whether the manifest matches its own checksum. Manifests from release 0.4.0 have no checksum, and count
    /// as intact.
    pub fn is_intact(&self) -> bool {
        self.manifest_checksum
            .as_ref()
            .is_none_or(|stored| *stored == self.own_checksum())
    }

    /// Returns the number of bytes that this backup has added to the backup location.
    pub fn added_bytes(&self) -> u64 {
        self.bytes + self.content.as_ref().map_or(0, |content| content.copied_bytes)
    }

    /// Returns [`ContentSummary::unreadable_files`], or 0 for a backup without content.
    pub fn unreadable_files(&self) -> u64 {
        self.content
            .as_ref()
            .map_or(0, |content| content.unreadable_files)
    }

    /// Returns the backup that this step follows, or this backup itself.
    pub(crate) fn base(&self) -> &Manifest {
        self.step.as_ref().map_or(self, |step| &step.base)
    }

    /// Returns the folder in which a backup with content stores its objects.
    pub(crate) fn folder(&self) -> String {
        folder_of(&self.cluster, &self.base().name)
    }

    /// Returns the path of the object that contains the metadata records.
    pub(crate) fn state(&self) -> String {
        match self.content {
            Some(_) => format!("{}/state", self.folder()),
            None => format!("{}.state", self.name),
        }
    }

    /// Checks the size, checksum and hash of the metadata that was read against this manifest.
    ///
    /// # Errors
    /// Fails with a message that names the first value that differs.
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
        if hash.to_string() == self.state_hash {
            Ok(())
        } else {
            differs("state hash", &hash, &self.state_hash)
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
