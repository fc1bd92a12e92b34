//! The view of a cluster as plain data, for programs that show it: the command `minfs`, a console, a monitor.
//!
//! | question | call | answer |
//! |---|---|---|
//! | Which servers are there, and are they healthy? | [`cluster`] | [`ClusterView`] |
//! | Which MetaServers vote? | [`Statuses::of_members`], then [`Statuses::members`] | [`Member`] |
//! | Does every file have its replicas? | [`check_files`] | [`FileCheck`], with a [`Verdict`] |
//! | What may fail now? | [`fault_tolerance`] | [`FaultTolerance`] |
//! | What must an operator do about repairs and deletes? | [`Client::upkeep`], then [`Advice::for_upkeep`] | [`Advice`] |
//! | Do more replicas fit? | [`Client::upkeep`], then [`Shortage::of`] | [`Shortage`] |
//! | May these servers be stopped? | [`check_stop`]; first [`ServerGroup::find`] for a host or zone | [`StopRisk`] |
//!
//! The calls only read status, and pure functions evaluate the responses. All results can be serialized.
//! The strings in the results come from servers and users, so escape them before you display them.

mod advice;
mod data_servers;
mod followers;
mod fsck;
mod meta_servers;
mod room;
mod stop;
#[cfg(test)]
mod tests;
mod tolerance;

use futures::future::BoxFuture;
pub use minfs_proto::admin::Role;
use minfs_proto::admin::{Encryption, GetUpkeepResponse};
use serde::{Serialize, Serializer};

pub use self::advice::Advice;
pub use self::data_servers::{DataServer, DataServerState};
pub use self::followers::Follower;
pub use self::fsck::{
    CheckPages, FileCheck, FileHealth, FileReport, IF_BLOCKS_ARE_LOST, Verdict, check_files,
};
pub use self::meta_servers::{Member, MemberState, MetaServer, NODE_TIMEOUT, Statuses};
pub use self::room::Shortage;
pub use self::stop::{FailureDomain, ServerGroup, StopRisk, check_stop};
pub use self::tolerance::{FaultTolerance, fault_tolerance};
use crate::{Client, Error, Result};

/// The servers of a cluster.
#[derive(Debug, Clone, Serialize)]
#[non_exhaustive]
pub struct ClusterView {
    /// The id of the cluster, or `None` if no responding MetaServer belongs to a cluster.
    pub cluster_id: Option<String>,
    /// The name of the leader.
    pub leader: Option<String>,
    /// Whether the MetaServers work.
    pub health: Health,
    /// The MetaServers, sorted by name.
    pub meta_servers: Vec<MetaServer>,
    /// The DataServers, sorted by id, or `None` if the leader did not provide them.
    pub data_servers: Option<Vec<DataServer>>,
    /// The number of replicas that are being moved to rebalance the DataServers.
    pub relocations: u64,
    /// Whether all servers must encrypt their data at rest, or `None` if the leader did not provide its status.
    pub encryption_required: Option<bool>,
    /// The copies that `minfs backup follow` keeps elsewhere.
    pub followers: Vec<Follower>,
    /// The problems that need an operator's attention.
    pub advice: Vec<Advice>,
}

/// The overall health of the MetaServers. For the health of files, see [`Verdict`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", content = "error", rename_all = "snake_case")]
pub enum Health {
    /// All MetaServers answer and accept writes.
    Healthy,
    /// The cluster answers, but a MetaServer does not, or refuses writes.
    Degraded,
    /// The cluster does not answer, or denies the request.
    Unavailable(#[serde(serialize_with = "as_text")] Error),
}

fn as_text<S: Serializer>(error: &Error, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(error)
}

/// Describes a server's encryption at rest as `none`, `KIND` or `KIND:KEY_ID`.
pub fn encryption_in_words(encryption: Option<&Encryption>) -> String {
    match encryption {
        None => "none".to_owned(),
        Some(Encryption { kind, key_id, .. }) if key_id.is_empty() => kind.clone(),
        Some(Encryption { kind, key_id, .. }) => format!("{kind}:{key_id}"),
    }
}

/// Collects the status of all servers. This also works without a leader, and when most MetaServers do not answer.
pub fn cluster(client: &Client) -> BoxFuture<'_, ClusterView> {
    Box::pin(async move {
        let (statuses, answered) = Statuses::of_cluster(client).await;
        let upkeep = match answered {
            Ok(()) => client.upkeep().await.ok(),
            Err(_) => None,
        };
        ClusterView::new(&statuses, answered, upkeep.as_ref())
    })
}

impl ClusterView {
    fn new(statuses: &Statuses, answered: Result<()>, upkeep: Option<&GetUpkeepResponse>) -> Self {
        let newest = statuses.newest();
        let meta_servers = statuses.meta_servers();
        let cluster_id = newest.map(|status| status.cluster_id.clone());
        let mut advice = upkeep.map(Advice::for_data_servers).unwrap_or_default();
        let condition = statuses.condition();
        advice.extend(
            condition
                .problems
                .into_iter()
                .map(|what| Advice::Problem { what }),
        );
        let followers = Vec::from_iter(
            newest
                .iter()
                .flat_map(|status| &status.followers)
                .map(Follower::from),
        );
        advice.extend(
            followers
                .iter()
                .filter(|it| it.is_stalled)
                .map(|it| Advice::Problem { what: it.to_string() }),
        );
        advice.extend(Advice::for_security(statuses));
        let mut data_servers = upkeep.map(DataServer::all);
        for server in data_servers.iter_mut().flatten() {
            server.directory = condition.directories.get(&server.id).cloned();
        }
        ClusterView {
            cluster_id: cluster_id.filter(|id| !id.is_empty()),
            leader: newest.and_then(|status| status.leader.clone()),
            health: match answered {
                Err(error) => Health::Unavailable(error),
                Ok(()) if meta_servers.iter().all(MetaServer::is_healthy) => Health::Healthy,
                Ok(()) => Health::Degraded,
            },
            meta_servers,
            data_servers,
            relocations: upkeep.map_or(0, |upkeep| upkeep.relocations),
            encryption_required: upkeep.map(|upkeep| upkeep.encryption_required),
            followers,
            advice,
        }
    }
}
