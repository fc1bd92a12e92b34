//! Holds requests back until the state has [`BASE_FORMAT`], the oldest format for which this release builds commands.
//!
//! A new cluster and the data of an older release both begin below that format. The leader's [`super::membership`] task
//! raises it right after the election, and requests wait for that. A member whose release is too old prevents the
//! raise. Then changes are refused with that member's name, and reads are served.
//!
//! Invariant: no proposal enters the log before the entry that raises the state to [`BASE_FORMAT`].

use actix::prelude::*;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::formats::{BASE_FORMAT, BASE_RELEASE};

use super::RaftNodeActor;
use super::messages::{OutdatedPeers, ProposeError};

/// Tells an operator what to do about the outdated MetaServers `names`, in a cluster whose state has `format`.
pub(super) fn describe_outdated(names: &[String], format: u32) -> String {
    let way_out = if format < BASE_FORMAT {
        "A rolling upgrade reaches only one release back: stop all servers, and start the new release on each of them"
    } else {
        "It cannot read the state of this cluster: stop it, and start the release of the other MetaServers"
    };
    let names = names.join(" and ");
    format!("the MetaServer release on {names} is older than {BASE_RELEASE}. {way_out}")
}

impl RaftNodeActor {
    /// Returns whether the state on this node is too old for the commands of this release.
    pub(super) fn needs_raise(&self) -> bool {
        *self.format.borrow() < BASE_FORMAT
    }

    /// Returns why the format cannot be raised until an operator acts, if that is so.
    pub(super) fn raise_obstacle(&self) -> Option<String> {
        if self.outdated_peers.is_empty() || !self.needs_raise() {
            return None;
        }
        Some(describe_outdated(&self.outdated_peers, *self.format.borrow()))
    }

    /// Refuses all waiting proposals. A follower does so, too, because an outdated leader would ignore the parts of a
    /// command that it does not know.
    pub(super) fn refuse_proposals(&mut self, why: &str) {
        for proposal in self.queue.take_matching(|_| true) {
            proposal.reject(ProposeError::Refused(Refusal::about_servers(why)));
        }
    }

    /// Sends the waiting requests after each change of the format.
    pub(super) fn watch_format(&mut self, ctx: &mut Context<Self>) {
        self.format.mark_unchanged();
        let mut format = self.format.clone();
        let changed = async move { format.changed().await };
        ctx.spawn(changed.into_actor(self).map(|changed, actor, ctx| {
            if changed.is_ok() {
                actor.watch_format(ctx);
                actor.schedule_send(ctx);
            }
        }));
    }
}

impl Handler<OutdatedPeers> for RaftNodeActor {
    type Result = ();

    fn handle(&mut self, OutdatedPeers(names): OutdatedPeers, ctx: &mut Self::Context) {
        self.outdated_peers = names;
        self.schedule_send(ctx);
    }
}
