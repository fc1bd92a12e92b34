//! The metadata keys in gRPC requests and answers.

/// The metadata key for a client's request id. A change that is repeated with the same id is executed only once.
pub const REQUEST_ID: &str = "minfs-request-id";

/// The name of the user, which the history records as the author of changes. A client sends its own user. A gateway, or
/// a MetaServer that forwards a request, sends the user on whose behalf it acts.
pub const USER: &str = "minfs-user";

/// Sent by a gateway to restrict a request: it must be allowed both by the user's rights and by these grants. The value
/// is an encoded [`admin::User`](crate::admin::User) with only its grants set. If it has a name
/// instead, that names a session of single sign-on, whose rights the MetaServer computes.
pub const WITHIN: &str = "minfs-within-bin";

/// The metadata key for the token that authenticates a client's user.
pub const TOKEN: &str = "minfs-token";

/// Sent by a client that runs inside the server's process. The value is a secret that only this process knows, and so
/// proves where the client runs.
pub const PROCESS: &str = "minfs-process";

/// Sent by a client, with any value, to let `Locate` and `LocateEach` return only the first page of a file's blocks.
/// The client fetches the remaining blocks with `LocatePage`.
pub const PAGED: &str = "minfs-paged";

/// Sent by a client, with any value, to make a read see every acknowledged change, regardless of the server's `reads`
/// setting.
pub const LINEARIZABLE: &str = "minfs-linearizable";

/// Sent by a mount, with the id of its session. The read then does not wait for that session's own write leases.
pub const SESSION: &str = "minfs-session";

/// Sent by a mount to make a read skip waiting for write leases. The response may then miss changes that other mounts
/// have queued.
pub const MAY_LAG: &str = "minfs-may-lag";

/// Sent with a request for a snapshot of one tree, with the inode of the tree's top directory. Creating the snapshot
/// then waits only for the mounts that write in that tree.
pub const SNAPSHOT_OF: &str = "minfs-snapshot-of";

/// Sent with `Watch`, with any value. The watch then also reports the changes that give a path no new version, such as
/// a legal hold or a quota. They must be asked for, because an S3 gateway would turn them into false events.
pub const ALL_CHANGES: &str = "minfs-all-changes";

/// Sent by a DataServer, with the `position` from its latest heartbeat response. A MetaServer whose state does not
/// include that position refuses the call.
pub const SERVED: &str = "minfs-served";

/// To a client, in a trailer: the gRPC address of the leader.
pub const LEADER: &str = "minfs-leader";

/// To a client, in a trailer: why the call was refused, as [`Reason::word`](crate::v1::Reason::word) gives it.
pub const REASON: &str = "minfs-reason";

/// To a client, in a trailer: the [`FailureKind`](crate::errors::causes::FailureKind) of a failure that its status code does not show.
pub const CAUSE: &str = "minfs-cause";

/// Sent to a client, once per [`ClockCorrection`](crate::v1::ClockCorrection). The client needs the corrections to
/// convert stamps to real times.
pub const CORRECTION: &str = "minfs-clock-correction-bin";

/// Sent between MetaServers with Raft calls and votes. The value is the sender's clock, in Unix milliseconds.
pub const CLOCK: &str = "minfs-clock-ms";

/// Between MetaServers: the name of the node that forwarded the request.
pub const FORWARDED: &str = "minfs-forwarded";

/// Between MetaServers: the IP address of the client whose request was forwarded.
pub const PEER: &str = "minfs-peer";

/// Between MetaServers: the id of the cluster that the call is for.
pub const CLUSTER: &str = "minfs-cluster";

/// Sent with `Identify` between MetaServers. It contains the id of the caller's cluster, if that cluster lists the
/// called address as a member.
pub const MEMBER_OF: &str = "minfs-member-of";

/// Between MetaServers: the Raft node id of the caller.
pub const FROM: &str = "minfs-from";

/// Between MetaServers: the Raft node id that a call is for.
pub const TARGET: &str = "minfs-target";

/// Sent by a follower with its responses to append requests. The value is the duration, in milliseconds, of the lease
/// that each response grants to the leader.
pub const LEASE: &str = "minfs-lease-ms";

/// The value of [`USER`] when a gateway acts under its own identity, for example to apply lifecycle rules. No real user
/// can have this name.
pub const GATEWAY_ITSELF: &str = "(gateway)";

/// The value of [`USER`] when a gateway passes on an unsigned request. No real user can have this name.
pub const ANONYMOUS: &str = "(anonymous)";

/// Sent by a gateway, up to [`MAX_BY_POLICY`] times, with an extra [`Grant`](crate::admin::Grant) that a bucket's
/// policy or an ACL gives to this request. The grant does not apply to paths reached through a symbolic link.
pub const BY_POLICY: &str = "minfs-by-policy-bin";

/// Sent by a gateway with a [`JudgedBucket`](crate::raft::JudgedBucket) for each [`BY_POLICY`] grant that comes from the
/// settings of an existing bucket.
pub const JUDGED_BUCKET: &str = "minfs-judged-bucket-bin";

/// The maximum number of [`BY_POLICY`] grants in a request. A copy needs two: one for its source and one for its
/// destination.
pub const MAX_BY_POLICY: usize = 2;

/// Sent by an S3 gateway, with the directory that contains its buckets. The gateway has checked policies against the
/// object key alone, so the server must not follow a symbolic link into a bucket whose policy contains a `Deny`. A
/// request without this header is bound by each `Deny` in the MetaServers.
pub const BY_KEY: &str = "minfs-by-key-bin";

/// Marks a stream of append requests between MetaServers that carries only heartbeats. Its responses say nothing about
/// the follower's log.
pub const HEARTBEATS: &str = "minfs-heartbeats";
/// Sent between MetaServers with log entries or a snapshot, to tell the receiver that the cluster requires encryption
/// at rest.
pub const ENCRYPTION_REQUIRED: &str = "minfs-encryption-required";
