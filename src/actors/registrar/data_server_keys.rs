//! The DataServers whose keys are in etcd, and what changes when the keys do. Has no side effect but one log line for each
//! malformed key.

use std::collections::BTreeSet;

use super::discovery_json::data_server_addr;
use crate::data_servers::messages::{DataServerAnnounced, DataServerWithdrawn};

/// A change that the DataServer registry must know.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DataServerChange {
    Announced(DataServerAnnounced),
    Withdrawn(DataServerWithdrawn),
}

/// A DataServer's key: its id, which is the last part of the key's name, and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DataServerKey {
    pub id: String,
    pub value: Vec<u8>,
}

/// The DataServers that are announced and not withdrawn.
#[derive(Debug, Default)]
pub(super) struct KnownDataServers {
    announced: BTreeSet<String>,
    /// The DataServers whose malformed value the log has reported.
    malformed: BTreeSet<String>,
}

impl KnownDataServers {
    /// Takes a complete list. Announces every DataServer in it, also a known one, and withdraws those that are missing.
    pub fn listed(&mut self, keys: Vec<DataServerKey>) -> Vec<DataServerChange> {
        let listed: BTreeSet<&String> = keys.iter().map(|key| &key.id).collect();
        let known = self.announced.union(&self.malformed);
        let vanished: BTreeSet<String> = known.filter(|id| !listed.contains(id)).cloned().collect();
        let mut changes: Vec<DataServerChange> =
            vanished.into_iter().filter_map(|id| self.gone(id)).collect();
        changes.extend(keys.into_iter().filter_map(|key| self.put(key)));
        changes
    }

    /// Takes a key that was written. A malformed value changes nothing: the last valid one stays.
    pub fn put(&mut self, key: DataServerKey) -> Option<DataServerChange> {
        let DataServerKey { id, value } = key;
        match data_server_addr(&value) {
            Ok(addr) => {
                self.malformed.remove(&id);
                self.announced.insert(id.clone());
                Some(DataServerChange::Announced(DataServerAnnounced { id, addr }))
            }
            Err(e) => {
                if self.malformed.insert(id.clone()) {
                    log::warn!("etcd: the key of DataServer {id} is skipped: {e}");
                }
                None
            }
        }
    }

    /// Takes a key that was deleted or has expired.
    pub fn gone(&mut self, id: String) -> Option<DataServerChange> {
        self.malformed.remove(&id);
        self.announced
            .remove(&id)
            .then_some(DataServerChange::Withdrawn(DataServerWithdrawn { id }))
    }
}
