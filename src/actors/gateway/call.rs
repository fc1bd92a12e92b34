//! The context of one request, which every service uses: the caller, the deadline, the gRPC metadata and the
//! connection.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use minfs_daemon::connections::{Connection, Tenant};
use minfs_daemon::observability::record::{AuditEvent, Author};
use minfs_proto::ids::InodeId;
use minfs_proto::transport::metadata;
use minfs_raft::clock::Clock;
use minfs_security::transport::old_clients::FromOldClient;
use minfs_state::domain::command::{Caller, Refusal, RequestId, Subject};
use minfs_state::domain::state::SessionId;
use tonic::Request;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::codegen::http::{HeaderMap, HeaderValue};
use tonic::metadata::MetadataMap;
use tonic::transport::server::TcpConnectInfo;

use super::audit::record::Trace;
use super::rights::{Reader, Rule};
use super::slow::{CoarseTime, SlowRequests, Wait, Waits};

/// The maximum length of a user name that a client supplies, in bytes. A longer name is ignored.
const MAX_USER_BYTES: usize = 64;

/// The time by which a request must be answered.
///
/// Each layer gives up slightly earlier than the layer that called it: first the actors, then the service, then the
/// admission layer, and finally the client. So the timeout is reported by the innermost layer, which knows most about
/// the cause.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    end: Instant,
    margin: Duration,
    arrived: CoarseTime,
    /// The total time that the request may take.
    pub timeout: Duration,
}

impl Deadline {
    /// The deadline of a request that arrives now and must be answered within `timeout`.
    pub fn within(timeout: Duration) -> Self {
        Deadline {
            end: Instant::now() + timeout,
            margin: (timeout / 8).min(Duration::from_millis(100)),
            arrived: CoarseTime::now(),
            timeout,
        }
    }

    /// Returns the deadline for the actors, and for the leader if the request is forwarded.
    pub fn for_actors(&self) -> Instant {
        self.end - self.margin
    }

    /// Returns the time at which the service stops waiting for the actors or the leader.
    pub fn for_service(&self) -> Instant {
        self.end - self.margin / 2
    }

    /// Returns the instant at which half of the remaining time is used up. Handlers stop filling a page then, so that
    /// the answer arrives in time.
    pub fn halfway(&self) -> Instant {
        let now = Instant::now();
        now + self.for_service().saturating_duration_since(now) / 2
    }

    /// Returns the time until which the request may wait for a mount to give back a lease. The last fifth of the
    /// timeout is left for the request's own work.
    pub fn for_leases(&self) -> Instant {
        self.end - self.timeout / 5
    }

    /// Returns the time at which the admission layer sends a timeout error if the service has not answered.
    pub fn for_admission(&self) -> Instant {
        self.end - self.margin / 4
    }
}

/// The identity of the caller, and the access rule of the RPC that it calls. The guard stores this in the extensions of
/// each request.
#[derive(Clone, Debug)]
pub(super) struct Requester {
    pub rule: Rule,
    pub subject: Subject,
    /// The name in the certificate of a DataServer that sends its heartbeat.
    pub data_server: Option<String>,
}

impl Requester {
    /// Creates a caller with unrestricted rights.
    pub fn new(rule: Rule) -> Self {
        Requester {
            rule,
            subject: Subject::Anyone,
            data_server: None,
        }
    }
}

/// Returns the first value of the header `name`, which must be in lower case. A request has few headers, and lacks most of
/// those that are asked for. So comparing their names is much cheaper than parsing and hashing `name`.
pub(super) fn header<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h HeaderValue> {
    headers.get(headers.keys().find(|found| found.as_str() == name)?)
}

/// The context of a request: everything except its message. When a `Call` is dropped, it logs the request if it was
/// slow.
pub(super) struct Call {
    pub deadline: Deadline,
    pub requester: Requester,
    /// The user or address whose share of this node's resources the request uses.
    pub tenant: Tenant,
    /// The subject of the request, such as a path, for the audit log. It is empty if the audit log is off, or if the
    /// request has no subject.
    pub about: String,
    /// Whether the request's changes have already been written to the audit log.
    pub is_recorded: AtomicBool,
    /// The mount session on whose behalf the request reads, or session 0 for other clients. `None` if the request's
    /// reads do not wait for write leases to be recalled.
    pub session: Option<SessionId>,
    /// How many commands of this request have been applied.
    round: AtomicU32,
    metadata: MetadataMap,
    connected_from: Option<IpAddr>,
    /// Whether the request arrived on the port that a secured cluster opens for old clients.
    pub is_from_old_client: bool,
    /// The connection that the request came over.
    pub connection: Option<Arc<Connection>>,
    /// The Rust type name of the request's message.
    request: &'static str,
    /// How long the request has waited so far, by cause.
    pub waits: Waits,
    /// The logger for slow requests, or `None` if this request is not logged when it is slow.
    slow: Option<Arc<SlowRequests>>,
}

impl Call {
    /// Splits a gRPC request into its context and its message. `timeout` is used only if the admission layer has not
    /// set a deadline. If `slow` is given, the request is logged there when it takes too long.
    pub fn split<T>(request: Request<T>, timeout: Duration, slow: Option<Arc<SlowRequests>>) -> (Call, T) {
        let connected_from = request.remote_addr().map(|address| address.ip().to_canonical());
        let (metadata, mut extensions, message) = request.into_parts();
        let deadline = extensions.get::<Deadline>().copied();
        let nobody = || Requester {
            subject: Subject::User(Default::default()),
            ..Requester::new(Rule::User)
        };
        // A request that has not passed through the guard gets no rights.
        let requester: Requester = extensions.remove().unwrap_or_else(nobody);
        let session = || {
            header(metadata.as_ref(), metadata::SESSION)?
                .to_str()
                .ok()?
                .parse()
                .ok()
        };
        let call = Call {
            session: (matches!(requester.rule, Rule::See | Rule::Read)
                && header(metadata.as_ref(), metadata::MAY_LAG).is_none())
            .then(|| SessionId(session().unwrap_or(0))),
            deadline: deadline.unwrap_or_else(|| Deadline::within(timeout)),
            requester,
            tenant: extensions.get().copied().unwrap_or_default(),
            about: String::new(),
            is_recorded: AtomicBool::new(false),
            round: AtomicU32::new(0),
            metadata,
            connected_from,
            is_from_old_client: extensions.get::<FromOldClient>().is_some(),
            connection: extensions.get().cloned(),
            request: std::any::type_name::<T>(),
            waits: Waits::default(),
            slow,
        };
        call.waits.add(Wait::Message, call.deadline.arrived.elapsed());
        (call, message)
    }

    /// Creates the context for work that this node starts itself, without a client's request.
    pub fn internal(timeout: Duration) -> Call {
        Call::within(Deadline::within(timeout))
    }

    /// Creates an internal call that is charged to `tenant`. Streams use one such call for each page.
    pub fn of_tenant(tenant: Tenant, timeout: Duration) -> Call {
        let mut call = Call::internal(timeout);
        call.tenant = tenant;
        call
    }

    /// Creates an internal call that shares the deadline of the request which it serves.
    pub fn within(deadline: Deadline) -> Call {
        Call {
            deadline,
            requester: Requester::new(Rule::Anybody),
            session: None,
            tenant: Tenant::default(),
            about: String::new(),
            is_recorded: AtomicBool::new(false),
            round: AtomicU32::new(0),
            metadata: MetadataMap::new(),
            connected_from: None,
            is_from_old_client: false,
            connection: None,
            request: "",
            waits: Waits::default(),
            slow: None,
        }
    }

    /// Returns the idempotency key that the client sends with a request and its retries, if there is one. If the
    /// request needs several commands, each gets a distinct key derived from it.
    ///
    /// # Errors
    /// Fails if the client's key is too long.
    pub fn request_id(&self) -> Result<Option<RequestId>, Refusal> {
        let id = header(self.metadata.as_ref(), metadata::REQUEST_ID);
        let id = id.map(|id| RequestId::new(id.as_bytes())).transpose()?;
        Ok(id.map(|id| id.of_round(self.round.load(Ordering::Relaxed))))
    }

    /// Returns the last version (log index and hash) of the MetaServers' state that the calling DataServer has seen, or
    /// an empty string if it sent none. The module `copies` checks this version.
    pub fn served(&self) -> &str {
        let served = self.metadata.get(metadata::SERVED);
        served.and_then(|served| served.to_str().ok()).unwrap_or_default()
    }

    /// Whether a watch also reports the changes that give a path no new version.
    pub fn wants_all_changes(&self) -> bool {
        self.metadata.contains_key(metadata::ALL_CHANGES)
    }

    /// The directory whose tree a new snapshot is meant for.
    pub fn snapshot_of(&self) -> InodeId {
        let named = || {
            self.metadata
                .get(metadata::SNAPSHOT_OF)?
                .to_str()
                .ok()?
                .parse()
                .ok()
        };
        named().map_or(InodeId::ROOT, InodeId)
    }

    /// Advances to the next command of a request that needs several. Each command gets its own request id, and a retry
    /// of the request produces the same ids.
    pub fn begin_round(&self) {
        self.round.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the caller as commands store it: a name of the form `user@address`, and the subject whose rights are
    /// checked.
    pub fn caller(&self) -> Caller {
        let address = self.client_ip().map(|ip| ip.to_string());
        let user = self.user().map(str::to_owned);
        let name = [user, address]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join("@");
        let subject = self.requester.subject.clone();
        Caller { name, subject }
    }

    /// Returns the authenticated user, or else the unverified user name that the client sent.
    fn user(&self) -> Option<&str> {
        if let Subject::User(credential) = &self.requester.subject {
            return Some(&credential.user);
        }
        let named = header(self.metadata.as_ref(), metadata::USER)?.to_str().ok()?;
        Some(named).filter(|named| !named.is_empty() && named.len() <= MAX_USER_BYTES)
    }

    /// Returns the caller's name and address for the audit log.
    pub fn author(&self) -> Author {
        Author {
            name: self.user().unwrap_or_default().to_owned(),
            proven: self.requester.subject != Subject::Anyone,
            address: self.client_ip(),
        }
    }

    /// Returns the caller, the operation and its subject, for the audit log.
    pub fn trace(&self) -> Trace {
        Trace {
            author: self.author(),
            event: AuditEvent {
                operation: self.operation().to_owned(),
                path: self.about.clone(),
                to: None,
            },
        }
    }

    /// Returns a `Reader`, which checks the caller's rights during a read. Rights can expire by `clock`.
    pub fn reader(&self, clock: &Clock) -> Reader {
        Reader {
            subject: self.requester.subject.clone(),
            rule: self.requester.rule,
            clock: clock.clone(),
        }
    }

    /// Returns the authentication token that the client sent.
    pub fn token(&self) -> Option<&str> {
        header(self.metadata.as_ref(), metadata::TOKEN)?.to_str().ok()
    }

    /// The grants to which a gateway has limited this call.
    pub fn limiting_grants(&self) -> Option<tonic::metadata::BinaryMetadataValue> {
        self.metadata.get_bin(metadata::WITHIN).cloned()
    }

    /// Returns the header with which the client identifies its process.
    pub fn process(&self) -> Option<tonic::metadata::AsciiMetadataValue> {
        self.metadata.get(metadata::PROCESS).cloned()
    }

    /// Returns the client's IP address from a raw HTTP request, for layers that run before a `Call` exists.
    pub fn address_of(request: &http::Request<Body>) -> Option<IpAddr> {
        let connected_from = request.extensions().get::<TcpConnectInfo>()?.remote_addr()?;
        let headers = request.headers();
        let forwarded = headers.get(metadata::FORWARDED).and(headers.get(metadata::PEER));
        let named = forwarded.and_then(|peer| peer.to_str().ok()?.parse().ok());
        Some(named.unwrap_or(connected_from.ip().to_canonical()))
    }

    /// Returns the name of the operation: the type name of the message without the suffix `Request`.
    pub fn operation(&self) -> &'static str {
        let name = self.request.rsplit("::").next().unwrap_or_default();
        name.trim_end_matches("Request")
    }

    /// Whether the client prefers a quick answer to a current one.
    pub fn may_lag(&self) -> bool {
        header(self.metadata.as_ref(), metadata::MAY_LAG).is_some()
    }

    /// Whether the client asks for the blocks of a large file page by page.
    pub fn takes_pages(&self) -> bool {
        header(self.metadata.as_ref(), metadata::PAGED).is_some()
    }

    /// Whether the client needs a linearizable read, whatever the setting `reads` says.
    pub fn is_linearizable(&self) -> bool {
        header(self.metadata.as_ref(), metadata::LINEARIZABLE).is_some()
    }

    /// Returns this call with [`Call::session`] set to `session`.
    pub fn reading_as(mut self, session: Option<SessionId>) -> Call {
        self.session = session;
        self
    }

    /// Excludes this call from the log of slow requests, because it waits on purpose.
    pub fn expect_slow(&mut self) {
        self.slow = None;
    }

    /// Returns whether another MetaServer forwarded this request.
    pub fn is_forwarded(&self) -> bool {
        header(self.metadata.as_ref(), metadata::FORWARDED).is_some()
    }

    /// The address of the client, also when another MetaServer forwarded the call.
    pub fn client_ip(&self) -> Option<IpAddr> {
        if !self.is_forwarded() {
            return self.connected_from;
        }
        header(self.metadata.as_ref(), metadata::PEER)?
            .to_str()
            .ok()?
            .parse()
            .ok()
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let Some(slow) = &self.slow else { return };
        let took = self.deadline.arrived.elapsed();
        if slow.includes(took) {
            let name = self.request.rsplit("::").next().unwrap_or_default();
            slow.log(name, &self.caller().name, took, &self.waits);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_stops_waiting_before_the_part_that_called_it() {
        for timeout in [Duration::from_millis(1), Duration::from_secs(5), Duration::ZERO] {
            let deadline = Deadline::within(timeout);
            assert!(deadline.for_actors() <= deadline.for_service());
            assert!(deadline.for_service() <= deadline.for_admission());
            assert!(deadline.for_admission() <= deadline.end);
        }
        let deadline = Deadline::within(Duration::from_secs(5));
        assert_eq!(deadline.end - deadline.for_actors(), Duration::from_millis(100));
    }
}
