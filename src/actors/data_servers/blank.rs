//! Handles heartbeats from DataServers with a *blank* data directory: a directory that contains no blocks, and that no
//! cluster has accepted yet.
//!
//! Such a heartbeat only asks for permission, and registers nothing. If the leader accepts it, the DataServer writes
//! the name of the cluster into its directory, and its next heartbeat registers it. So the directory of a registered
//! DataServer is never blank.
//!
//! If a blank directory has the id or address of a registered DataServer, then either the disk is not mounted or it was
//! replaced. Only an operator knows which. The leader refuses the directory until an operator admits it, or forgets the
//! old DataServer.

use std::time::Instant;

use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{DataServer, ServerMode, ServerStatus};

use super::leader_view::BlankDirectory;
use super::messages::{HeartbeatError, HeartbeatReceived};
use super::{DataServersActor, admission};

impl DataServersActor {
    /// Checks whether a DataServer may start to use its blank data directory.
    pub(super) fn check_blank(&mut self, received: &HeartbeatReceived) -> Result<(), HeartbeatError> {
        let servers = self.servers();
        let servers = servers.map_err(|error| HeartbeatError::Unavailable(error.to_string()))?;
        let view = self.view.as_mut().ok_or(HeartbeatError::NotLeader)?;
        let HeartbeatReceived { id, addr, .. } = received;
        // Search the newest records first, because an older record may have the same address.
        let mut listed = servers
            .iter()
            .rev()
            .filter(|known| known.mode != ServerMode::Forgotten);
        let same_id = listed.clone().find(|known| known.id == *id);
        let Some(known) = same_id.or_else(|| listed.find(|known| known.addr == *addr)) else {
            return Ok(());
        };
        let now = Instant::now();
        // A new leader assumes that a registered DataServer is running before it has heard from it. If the blank
        // directory reports from that same address, the assumption is wrong, so skip the check for a conflict.
        if known.addr != *addr || view.report(known.server).is_some() {
            admission::check_unique(received, &servers, view, self.settings.timeouts(), now)
                .map_err(HeartbeatError::Refused)?;
        }
        let before = view.blank.get(&known.server).filter(|blank| blank.id == *id);
        let is_new = before.is_none();
        let admitted = before.is_some_and(|blank| blank.admitted);
        let blank = BlankDirectory {
            id: id.clone(),
            addr: addr.clone(),
            seen: now,
            admitted,
        };
        view.blank.insert(known.server, blank);
        if known.status == ServerStatus::Healthy {
            view.lost_disk(known.server);
        }
        if admitted {
            return Ok(());
        }
        let why = format!(
            "DataServer {0} has started with an empty data directory at {addr}, and takes no blocks. If its disk is not \
             mounted, mount it. If the disk is new, run `minfs cluster --admit {0}`",
            known.id
        );
        if is_new {
            log::error!("{why}");
        }
        Err(HeartbeatError::Refused(Refusal::about_servers(why)))
    }

    /// Admits the blank directory of the DataServer whose id or address is `name`. Returns false if no such directory
    /// is waiting.
    pub(super) fn admit_blank(&mut self, name: &str, servers: &[DataServer]) -> bool {
        let now = Instant::now();
        let lasts = self.settings.heartbeat_timeout;
        let Some(view) = &mut self.view else { return false };
        for known in servers.iter().rev() {
            if let Some(blank) = view.blank.get_mut(&known.server)
                && blank.is_current(now, lasts)
                && [&known.id, &blank.id, &blank.addr].iter().any(|own| *own == name)
            {
                log::warn!(
                    "DataServer {}: an operator has admitted its empty data directory",
                    known.id
                );
                blank.admitted = true;
                return true;
            }
        }
        false
    }
}
