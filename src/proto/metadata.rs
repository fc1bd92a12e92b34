//! The metadata keys in gRPC requests and answers.

/// From a client: the request id. A change that is repeated with the same id is executed once.
pub const REQUEST_ID: &str = "minfs-request-id";

/// From a client: the name of its user. The history of a file names who changed it. From a gateway, and from a MetaServer that
/// forwards a request: the user for whom it acts.
pub const USER: &str = "minfs-user";

/// From a gateway: an [`admin::User`](crate::admin::User) that has only grants. The request has no right that these do not give, too.
pub const WITHIN: &str = "minfs-within-bin";

/// From a client: a token that proves who its user is.
pub const TOKEN: &str = "minfs-token";

/// From a client that runs in the process of the server: the secret of this process.
pub const PROCESS: &str = "minfs-process";

/// From a client, with any value: `Locate` and `LocateEach` may answer with the first blocks of a file. The client asks for
/// the others with `LocatePage`.
pub const PAGED: &str = "minfs-paged";

/// From a client, with any value: the read sees every acknowledged change, whatever the server's setting `reads` says.
pub const LINEARIZABLE: &str = "minfs-linearizable";

/// From a mount: the number of its session. A read does not wait for the write leases of this session.
pub const SESSION: &str = "minfs-session";

/// From a mount: a read waits for no write lease. So its answer may lack what other mounts have queued.
pub const MAY_LAG: &str = "minfs-may-lag";

/// The inode of a directory. A new snapshot is for its tree alone, so it waits only for the mounts that write there.
pub const SNAPSHOT_OF: &str = "minfs-snapshot-of";

/// From a DataServer: the `position` in the last answer to its heartbeats. MetaServers whose state lacks it do not answer.
pub const SERVED: &str = "minfs-served";

/// To a client, in a trailer: the gRPC address of the leader.
pub const LEADER: &str = "minfs-leader";

/// To a client, in a trailer: why the call was refused, as [`Reason::word`](crate::v1::Reason::word) gives it.
pub const REASON: &str = "minfs-reason";

/// To a client, in a trailer: the [`Cause`](crate::causes::Cause) of a failure that its status code does not show.
pub const CAUSE: &str = "minfs-cause";

/// To a client, once for each: a [`ClockCorrection`](crate::v1::ClockCorrection) that gives the real times of stamps.
pub const CORRECTION: &str = "minfs-clock-correction-bin";

/// Between MetaServers, with calls of Raft and with votes: the sender's clock, in Unix milliseconds.
pub const CLOCK: &str = "minfs-clock-ms";

/// Between MetaServers: the name of the node that forwarded the request.
pub const FORWARDED: &str = "minfs-forwarded";

/// Between MetaServers: the IP address of the client whose request was forwarded.
pub const PEER: &str = "minfs-peer";

/// Between MetaServers: the id of the cluster that the call is for.
pub const CLUSTER: &str = "minfs-cluster";

/// Between MetaServers, with `Identify`: the id of the caller's cluster, if that has a member at the called address.
pub const MEMBER_OF: &str = "minfs-member-of";

/// Between MetaServers: the Raft node id of the caller.
pub const FROM: &str = "minfs-from";

/// Between MetaServers: the Raft node id that a call is for.
pub const TARGET: &str = "minfs-target";

/// Between MetaServers, with the responses to append requests: the length of the lease that each one grants, in milliseconds.
pub const LEASE: &str = "minfs-lease-ms";

/// The value of [`USER`] for what a gateway does for all buckets, such as lifecycle rules. No user can have this name.
pub const GATEWAY_ITSELF: &str = "(gateway)";

/// The value of [`USER`] for a request to a gateway that nobody has signed. No user can have this name.
pub const ANONYMOUS: &str = "(anonymous)";

/// From a gateway, up to [`MAX_BY_POLICY`] times: a [`Grant`](crate::admin::Grant) that a bucket's policy or an ACL gives to this
/// request. It does not hold behind a symbolic link.
pub const BY_POLICY: &str = "minfs-by-policy-bin";

/// A copy has a source and a target.
pub const MAX_BY_POLICY: usize = 2;

/// From an S3 gateway: the directory of its buckets. It has judged the request by its key, so no link may lead into a bucket whose
/// policy has a `Deny`.
pub const BY_KEY: &str = "minfs-by-key-bin";

/// Between MetaServers, with a stream of append requests: it has only heartbeats, so a response says nothing about the log.
pub const HEARTBEATS: &str = "minfs-heartbeats";
/// Between MetaServers, with log entries or a snapshot: the cluster requires encryption at rest.
pub const ENCRYPTION_REQUIRED: &str = "minfs-encryption-required";
