//! DataServers with a blank data directory: one without blocks that no cluster has accepted yet.
//!
//! Such a heartbeat is only a question, and registers nothing. If it is answered, the DataServer writes the name of the cluster
//! into its directory, and its next heartbeat registers it. So the directory of a registered DataServer is never blank.
//!
//! A blank directory with the id or the address of a registered DataServer is a disk that is not mounted, or a new disk. Only
//! an operator knows which. It is refused until they admit it, or forget the old DataServer.

use std::time::Instant;

use minfs_state::domain::command::Refusal;
use minfs_state::domain::state::{DataServer, ServerMode, ServerStatus};

use super::leader_view::BlankDirectory;
use super::messages::{HeartbeatError, HeartbeatReceived};
use super::{DataServersActor, admission};

impl DataServersActor {
    /// Whether a DataServer may use its blank directory.
    pub(super) fn check_blank(&mut self, received: &HeartbeatReceived) -> Result<(), HeartbeatError> {
        let servers = self.servers();
        let servers = servers.map_err(|error| HeartbeatError::Unavailable(error.to_string()))?;
        let view = self.view.as_mut().ok_or(HeartbeatError::NotLeader)?;
        let HeartbeatReceived { id, addr, .. } = received;
        // The newest record first: an older one may have the same address.
        let mut listed = servers
            .iter()
            .rev()
            .filter(|known| known.mode != ServerMode::Forgotten);
        let same_id = listed.clone().find(|known| known.id == *id);
        let Some(known) = same_id.or_else(|| listed.find(|known| known.addr == *addr)) else {
            return Ok(());
        };
        let now = Instant::now();
        // A new leader counts a DataServer as present before it has heard it. This one answers at its address.
        if known.addr != *addr || view.report(known.server).is_some() {
            admission::check_unique(received, &servers, view, self.settings.timeouts(), now)
                .map_err(HeartbeatError::Refused)?;
        }
        let before = view.blank.get(&known.server).filter(|blank| blank.id == *id);
        let (is_new, admitted) = (before.is_none(), before.is_some_and(|blank| blank.admitted));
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

    /// Accepts the blank directory of the DataServer with this id or address. Returns whether there is one that waits.
    pub(super) fn admit_blank(&mut self, name: &str, servers: &[DataServer]) -> bool {
        let (now, lasts) = (Instant::now(), self.settings.heartbeat_timeout);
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
