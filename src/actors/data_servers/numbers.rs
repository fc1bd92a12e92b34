//! Finds the record of a DataServer by its id. The state keeps the records by number.
//!
//! Every heartbeat needs this. With a thousand DataServers, a scan of all records would be the main cost of a heartbeat.
//!
//! Invariant: a number in this cache is only a hint. The record that is read with it counts only if it has the id that was
//! asked for. So the cache needs no update when the state changes, for example by a late registration of an earlier
//! leader, or by a snapshot.

use std::collections::HashMap;

use minfs_proto::ids::ServerId;
use minfs_state::domain::state::DataServer;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::{StateReader, StorageError};

/// A cache that maps the id of each registered DataServer to its number in the state.
#[derive(Debug, Default)]
pub struct ServerNumbers(HashMap<String, ServerId>);

impl ServerNumbers {
    /// The present record of the DataServer `id`; `None` if it has never registered.
    pub fn find(&mut self, id: &str, state: &StateReader) -> Result<Option<DataServer>, StorageError> {
        let hint = self.0.get(id).copied();
        state.read(|view| {
            if let Some(number) = hint {
                let hinted = view.server(number)?;
                if hinted.as_ref().is_some_and(|known| known.id == id) {
                    return Ok(hinted);
                }
            }
            let servers = view.servers()?;
            self.0 = servers
                .iter()
                .map(|known| (known.id.clone(), known.server))
                .collect();
            Ok(servers.into_iter().find(|known| known.id == id))
        })
    }
}

#[cfg(test)]
mod tests {
    use minfs_state::domain::command::{Op, UpkeepOp};
    use minfs_state::domain::state::ServerStatus;

    use super::*;
    use crate::testing::TestState;

    fn register(state: &TestState, id: &str, addr: &str) {
        let op = Op::Upkeep(UpkeepOp::RegisterDataServer {
            id: id.to_owned(),
            addr: addr.to_owned(),
            own_from: minfs_state::domain::state::ALL_OWN,
        });
        state.apply(op).unwrap();
    }

    #[test]
    fn changes_of_the_state_are_seen_at_once() {
        let state = TestState::empty();
        let mut numbers = ServerNumbers::default();
        let reader = state.reader();
        assert_eq!(numbers.find("a", &reader).unwrap(), None);
        register(&state, "a", "host-a:1");
        register(&state, "b", "host-b:1");
        for round in 0..2 {
            for (id, number) in [("a", 1), ("b", 2)] {
                let known = numbers.find(id, &reader).unwrap().unwrap();
                assert_eq!(
                    (known.id.as_str(), known.server),
                    (id, ServerId(number)),
                    "{round}"
                );
            }
        }
        register(&state, "a", "host-a:2");
        state
            .apply(Op::Upkeep(UpkeepOp::SetDataServerStatus {
                server: ServerId(2),
                status: ServerStatus::Unhealthy,
            }))
            .unwrap();
        register(&state, "c", "host-c:1");
        assert_eq!(numbers.find("a", &reader).unwrap().unwrap().addr, "host-a:2");
        let status = numbers.find("b", &reader).unwrap().unwrap().status;
        assert_eq!(status, ServerStatus::Unhealthy);
        assert_eq!(numbers.find("c", &reader).unwrap().unwrap().server, ServerId(3));
        assert_eq!(numbers.find("d", &reader).unwrap(), None);
    }

    #[test]
    fn a_wrong_number_is_corrected() {
        let state = TestState::empty();
        register(&state, "a", "host-a:1");
        register(&state, "b", "host-b:1");
        for wrong in [1, 9] {
            let mut numbers = ServerNumbers([("b".to_owned(), ServerId(wrong))].into());
            let known = numbers.find("b", &state.reader()).unwrap().unwrap();
            assert_eq!((known.id.as_str(), known.server), ("b", ServerId(2)));
            assert_eq!(numbers.0["b"], ServerId(2));
        }
    }
}
