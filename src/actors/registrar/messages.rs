//! The messages of the registrar: `Unregister` from outside, and the reports of its own etcd tasks. The actor also
//! handles the Raft node's `LeadershipChanged`.

use actix::Message;

use super::data_server_keys::DataServerKey;

/// Removes this node from etcd: deletes its key and revokes its lease. The node never registers again.
///
/// The answer comes when this is done, or after [`super::UNREGISTER_TIMEOUT`]. In the latter case the key goes when its
/// lease expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Message)]
#[rtype(result = "()")]
pub struct Unregister;

/// The tasks that use etcd. Each has its own connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EtcdTask {
    /// Keeps this node's key and its etcd lease alive, and clears outdated leader marks in the keys of other nodes.
    Registration,
    /// Watches the DataServers' keys.
    DataServers,
}

impl EtcdTask {
    /// Every task that uses etcd.
    pub const ALL: [EtcdTask; 2] = [EtcdTask::Registration, EtcdTask::DataServers];
}

/// A task has reached etcd, and has written or read what it had to.
#[derive(Clone, Debug, Message)]
#[rtype(result = "()")]
pub(super) struct EtcdReached {
    pub task: EtcdTask,
}

/// The session of a task with etcd failed. The task tries again.
#[derive(Clone, Debug, Message)]
#[rtype(result = "()")]
pub(super) struct EtcdLost {
    pub task: EtcdTask,
    pub reason: String,
}

/// The complete list of the DataServers' keys. Answered when the DataServer registry has it.
#[derive(Clone, Debug, Message)]
#[rtype(result = "()")]
pub(super) struct DataServersListed(pub Vec<DataServerKey>);

/// A DataServer's key was written. Answered when the DataServer registry knows it.
#[derive(Clone, Debug, Message)]
#[rtype(result = "()")]
pub(super) struct DataServerKeyPut(pub DataServerKey);

/// A DataServer's key was deleted or has expired. Answered when the DataServer registry knows it.
#[derive(Clone, Debug, Message)]
#[rtype(result = "()")]
pub(super) struct DataServerKeyGone {
    pub id: String,
}
