//! Tracks which DataServers have keys in etcd, and turns changes of these keys into messages for the registry. The only
//! side effect is one log message for each malformed key.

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
    /// The DataServers whose malformed value has already been logged.
    malformed: BTreeSet<String>,
}

impl KnownDataServers {
    /// Handles a complete listing of the keys. Announces every DataServer in it, even if already known, and withdraws
    /// the DataServers that are missing from it.
    pub fn listed(&mut self, keys: Vec<DataServerKey>) -> Vec<DataServerChange> {
        let listed: BTreeSet<&String> = keys.iter().map(|key| &key.id).collect();
        let known = self.announced.union(&self.malformed);
        let vanished: BTreeSet<String> = known.filter(|id| !listed.contains(id)).cloned().collect();
        let mut changes: Vec<DataServerChange> =
            vanished.into_iter().filter_map(|id| self.gone(id)).collect();
        changes.extend(keys.into_iter().filter_map(|key| self.put(key)));
        changes
    }

    /// Handles a key that was written. A malformed value is ignored, so the last valid value stays in effect.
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

    /// Handles a key that was deleted or has expired.
    pub fn gone(&mut self, id: String) -> Option<DataServerChange> {
        self.malformed.remove(&id);
        self.announced
            .remove(&id)
            .then_some(DataServerChange::Withdrawn(DataServerWithdrawn { id }))
    }
}
