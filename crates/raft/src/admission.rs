//! The checks that a call on `raft_addr` must pass before the server reads its message.
//!
//! `minfs::node` puts [`PeerAdmission`] in front of both peer services. Peers are trusted, but any other client that
//! finds the port must not be able to exhaust the node. So a call without valid [`call_metadata`] is refused before its
//! message is read. The two calls that need no metadata have tight limits on their size and concurrency.
//!
//! Invariants: every unary call is answered within `MAX_CALL_TIME`. A connection without a valid call is closed after
//! `VERIFY_TIMEOUT`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use minfs_daemon::connections::{
    AdmissionPolicy, ByteBudget, CallLimits, Connection, ConnectionLimits, MessageLimits, ResponseLimits,
    Tenant, UntilSent,
};
use minfs_daemon::observability::record::{Author, Recorder};
use minfs_proto::grpc_timeout;
use minfs_proto::transport::channel::MAX_FRAME;
use minfs_security::callers::accounts::{Account, OWNER_ONLY};
use minfs_security::{Identity as Caller, Mode, Role};
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::server::TcpConnectInfo;

use super::call_metadata;
use super::channels::{BULK_PING, CONNECTION_WINDOW, KEEP_ALIVE, MAX_MESSAGE_BYTES, STREAM_WINDOW};
use super::identity::Identity;

/// The calls that need no metadata, because nodes use them to learn each other's identity and cluster in the first
/// place.
const WITHOUT_METADATA: [&str; 2] = [
    "/minfs.raft.PeerService/Identify",
    "/minfs.raft.PeerService/Claim",
];

/// Limits of calls without metadata: the size of a message in bytes, the number of calls at once, and the time of one.
const UNVERIFIED_MESSAGE_BYTES: usize = 4 << 10;
const UNVERIFIED_CALLS: usize = 64;
const UNVERIFIED_CALL_TIME: Duration = Duration::from_secs(5);

/// Calls with a stream of messages. They stay open as long as the peer needs them.
const STREAMS: [&str; 3] = [
    "/minfs.raft.PeerService/ReadIndex",
    "/minfs.raft.RaftService/AppendStream",
    "/minfs.raft.RaftService/InstallSnapshot",
];

/// The maximum number of open streams. Each peer uses up to four: for log entries, heartbeats, a snapshot, and read
/// indexes.
const MAX_STREAMS: usize = 64;

/// The longest time of a unary call, whatever timeout the peer sets.
const MAX_CALL_TIME: Duration = Duration::from_mins(1);

/// Memory for large messages, in bytes.
const LARGE_MESSAGES: usize = 4 * MAX_MESSAGE_BYTES;

/// The maximum number of connections to `raft_addr`. Each peer uses one per
/// [`ConnectionClass`](super::channels::ConnectionClass). The rest is headroom for peers that restart, and for clients
/// that are not verified yet.
pub const MAX_CONNECTIONS: usize = 256;

/// How long a client may take to send the HTTP/2 preface.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection may stay open without a call that has valid metadata. Peers make such a call immediately.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a response may wait for its peer to read it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The limits of connections to `raft_addr`, where `calls` unary calls may run at once.
pub fn connection_limits(calls: usize) -> ConnectionLimits {
    ConnectionLimits {
        excess_timeout: Duration::ZERO,
        streams: u32::try_from(calls).unwrap_or(u32::MAX).saturating_add(1024),
        stream_window: STREAM_WINDOW,
        connection_window: CONNECTION_WINDOW,
        max_frame: MAX_FRAME,
        keepalive: (KEEP_ALIVE, BULK_PING),
        preface_timeout: PREFACE_TIMEOUT,
        verify_timeout: Some(VERIFY_TIMEOUT),
        response_timeout: RESPONSE_TIMEOUT,
        responses: Some(ResponseLimits {
            per_connection: MAX_MESSAGE_BYTES,
            total: 4 * MAX_MESSAGE_BYTES,
        }),
    }
}

/// Admits the calls on `raft_addr`. Clones share its limits.
#[derive(Clone, Debug)]
pub struct PeerAdmission {
    identity: Identity,
    tls: Mode,
    record: Recorder,
    unverified: Arc<Semaphore>,
    calls: Arc<Semaphore>,
    streams: Arc<Semaphore>,
    large_messages: ByteBudget,
}

impl PeerAdmission {
    /// Creates the policy for the node `identity`. Up to `calls` unary calls of peers may run at once.
    pub fn new(identity: Identity, tls: Mode, record: Recorder, calls: usize) -> Self {
        PeerAdmission {
            identity,
            tls,
            record,
            unverified: Arc::new(Semaphore::new(UNVERIFIED_CALLS)),
            calls: Arc::new(Semaphore::new(calls)),
            streams: Arc::new(Semaphore::new(MAX_STREAMS)),
            large_messages: ByteBudget::new(LARGE_MESSAGES),
        }
    }
}

impl PeerAdmission {
    /// Refuses a caller that is not a MetaServer. A caller without a certificate passes unless TLS is required, which
    /// lets a cluster switch to TLS node by node.
    fn check_role(&self, caller: Option<&Caller>, account: Option<&Account>) -> Result<(), Status> {
        match caller {
            Some(caller) if caller.role == Role::MetaServer => Ok(()),
            Some(other) => Err(Status::permission_denied(format!(
                "{other} is no MetaServer: only these speak here"
            ))),
            None if self.tls == Mode::Required => Err(Status::unauthenticated(
                "only MetaServers speak here, with their certificates",
            )),
            None if account == Some(&Account::Other) => Err(Status::unauthenticated(OWNER_ONLY)),
            None => Ok(()),
        }
    }
}

impl AdmissionPolicy for PeerAdmission {
    fn admit(&self, request: &mut Request<Body>) -> Result<CallLimits, Status> {
        let caller = request.extensions().get::<Caller>();
        let path = request.uri().path();
        let account = request.extensions().get();
        self.check_role(caller, account).inspect_err(|refused| {
            let from = request.extensions().get().and_then(TcpConnectInfo::remote_addr);
            let author = Author::of(
                caller.map(|caller| caller.name.as_str()),
                from.map(|from| from.ip()),
            );
            let call = path.rsplit('/').next().unwrap_or_default();
            self.record.turned_away(&author, call, "", refused.message());
        })?;
        let (running, max_bytes, time) = if WITHOUT_METADATA.contains(&path) {
            let bytes = UNVERIFIED_MESSAGE_BYTES;
            let time = UNVERIFIED_CALL_TIME;
            (&self.unverified, Some(bytes), Some(time))
        } else {
            call_metadata::check(&self.identity, request.headers())?;
            if let Some(connection) = request.extensions().get::<Arc<Connection>>() {
                connection.mark_verified();
            }
            if STREAMS.contains(&path) {
                (&self.streams, None, None)
            } else {
                let time = grpc_timeout(request.headers()).unwrap_or(MAX_CALL_TIME);
                (
                    &self.calls,
                    Some(MAX_MESSAGE_BYTES),
                    Some(time.min(MAX_CALL_TIME)),
                )
            }
        };
        let permit = running.clone().try_acquire_owned();
        let permit = permit.map_err(|_| Status::resource_exhausted("too many calls of peers at once"))?;
        Ok(CallLimits {
            permit: UntilSent::new(permit, Tenant::default()),
            message: max_bytes.map(|max_bytes| MessageLimits {
                reserve: None,
                max_bytes,
                memory: self.large_messages.clone(),
                own_memory: None,
            }),
            deadline: time.map(|time| Instant::now() + time),
            whole_response: false,
        })
    }

    fn deadline_exceeded(&self) -> Status {
        Status::deadline_exceeded("the call took too long")
    }
}
