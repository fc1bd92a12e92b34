//! The configuration of the Raft node. `minfs::config` reads it from `config.yaml`.

/// One entry of `raft.peers`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// `id`: the node's name, such as `meta-9090`.
    pub id: String,
    /// `raft_addr`: its `host:port` for the other MetaServers.
    pub raft_addr: String,
    /// `grpc_addr`: its `host:port` for clients and DataServers.
    pub grpc_addr: String,
}

/// `reads`: the consistency of reads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReadMode {
    /// `linearizable`: before a read, the leader confirms its leadership with a majority. Concurrent reads share one
    /// confirmation.
    #[default]
    Linearizable,
    /// `lease`: the leader answers while its lease is valid. Assumes that clock drift is bounded.
    Lease,
    /// `local`: every node answers from its own state; the answer may be stale.
    Local,
}
