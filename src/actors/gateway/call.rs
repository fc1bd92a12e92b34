//! One request, as every service sees it: its deadline, its metadata and its connection.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use minfs_daemon::connections::{Connection, Tenant};
use minfs_daemon::record::{Author, Deed};
use minfs_proto::ids::InodeId;
use minfs_proto::metadata;
use minfs_security::old_clients::FromOldClient;
use minfs_state::domain::command::{Caller, Refusal, RequestId, Subject};
use minfs_state::domain::state::SessionId;
use tonic::Request;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::metadata::MetadataMap;
use tonic::transport::server::TcpConnectInfo;

use super::record::Trace;
use super::rights::{Reader, Rule};
use super::slow::{CoarseTime, SlowRequests, Wait, Waits};

/// The longest name of a user. A longer one is ignored.
const MAX_USER_BYTES: usize = 64;

/// When a request must have been answered.
///
/// Each part on the way stops waiting a little before the part that called it. So the part that knows most reports the
/// error: first the actors, then the service, then the admission layer, and last the client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Deadline {
    end: Instant,
    margin: Duration,
    arrived: CoarseTime,
    /// The whole time of the request.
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

    /// Until when the actors may take, and the leader that the request is forwarded to.
    pub fn for_actors(&self) -> Instant {
        self.end - self.margin
    }

    /// Until when the service waits for them.
    pub fn for_service(&self) -> Instant {
        self.end - self.margin / 2
    }

    /// When half of the time that is left now is over. A page ends then, so that its answer comes in time.
    pub fn halfway(&self) -> Instant {
        let now = Instant::now();
        now + self.for_service().saturating_duration_since(now) / 2
    }

    /// Until when it waits for a lease. The rest of the time is for its own work.
    pub fn for_leases(&self) -> Instant {
        self.end - self.timeout / 5
    }

    /// When the admission layer answers in place of a service that did not.
    pub fn for_admission(&self) -> Instant {
        self.end - self.margin / 4
    }
}

/// Who asks, and for what kind of thing. The guard puts it into the extensions of each request.
#[derive(Clone, Debug)]
pub(super) struct Asker {
    pub rule: Rule,
    pub subject: Subject,
    /// The name in the certificate of a DataServer that sends its heartbeat.
    pub data_server: Option<String>,
}

impl Asker {
    /// Somebody who may do everything.
    pub fn new(rule: Rule) -> Self {
        Asker {
            rule,
            subject: Subject::Anyone,
            data_server: None,
        }
    }
}

/// A request without its message. It is logged when it ends and was slow.
pub(super) struct Call {
    pub deadline: Deadline,
    pub asker: Asker,
    /// Whose share of this node it uses.
    pub tenant: Tenant,
    /// What it is about, for the record. Empty: it is not recorded, or has no name.
    pub about: String,
    /// Its changes are in the record already.
    pub is_recorded: AtomicBool,
    /// The session that reads, or 0. `None`: its reads do not wait for write leases.
    pub session: Option<SessionId>,
    /// How many commands of this request have been applied.
    round: AtomicU32,
    metadata: MetadataMap,
    connected_from: Option<IpAddr>,
    /// Whether it came over the port for old clients of a secured cluster.
    pub is_from_old_client: bool,
    /// The connection that the request came over.
    pub connection: Option<Arc<Connection>>,
    /// The name of its message.
    request: &'static str,
    /// What it has waited for so far.
    pub waits: Waits,
    /// `None`: it is not logged.
    slow: Option<Arc<SlowRequests>>,
}

impl Call {
    /// Splits a request into the call and its message. The admission layer has set a deadline; a request without one
    /// gets `timeout`. With `slow` it is logged when it takes long.
    pub fn split<T>(request: Request<T>, timeout: Duration, slow: Option<Arc<SlowRequests>>) -> (Call, T) {
        let connected_from = request.remote_addr().map(|address| address.ip().to_canonical());
        let (metadata, mut extensions, message) = request.into_parts();
        let deadline = extensions.get::<Deadline>().copied();
        let nobody = || Asker {
            subject: Subject::User(Default::default()),
            ..Asker::new(Rule::User)
        };
        // Without the guard nothing is allowed.
        let asker: Asker = extensions.remove().unwrap_or_else(nobody);
        let session = || metadata.get(metadata::SESSION)?.to_str().ok()?.parse().ok();
        let call = Call {
            session: (matches!(asker.rule, Rule::See | Rule::Read)
                && !metadata.contains_key(metadata::MAY_LAG))
            .then(|| SessionId(session().unwrap_or(0))),
            deadline: deadline.unwrap_or_else(|| Deadline::within(timeout)),
            asker,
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

    /// A call that this node makes itself.
    pub fn internal(timeout: Duration) -> Call {
        Call::within(Deadline::within(timeout))
    }

    /// The same for one page of a tenant's stream.
    pub fn of_tenant(tenant: Tenant, timeout: Duration) -> Call {
        let mut call = Call::internal(timeout);
        call.tenant = tenant;
        call
    }

    /// The same, with the deadline of the request that it is for.
    pub fn within(deadline: Deadline) -> Call {
        Call {
            deadline,
            asker: Asker::new(Rule::Anybody),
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

    /// The client's name for the request and its repeats, if it gave one.
    ///
    /// # Errors
    /// The name is too long.
    pub fn request_id(&self) -> Result<Option<RequestId>, Refusal> {
        let id = self.metadata.get(metadata::REQUEST_ID);
        let id = id.map(|id| RequestId::new(id.as_bytes())).transpose()?;
        Ok(id.map(|id| id.of_round(self.round.load(Ordering::Relaxed))))
    }

    /// The position of the state that the calling DataServer has served. Empty: none.
    pub fn served(&self) -> &str {
        let served = self.metadata.get(metadata::SERVED);
        served.and_then(|served| served.to_str().ok()).unwrap_or_default()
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

    /// Begins the next command of a request that needs several. It has an id of its own, which a repeat gets, too.
    pub fn begin_round(&self) {
        self.round.fetch_add(1, Ordering::Relaxed);
    }

    /// Who asks: the user and the client's address, and whose rights count.
    pub fn caller(&self) -> Caller {
        let address = self.client_ip().map(|ip| ip.to_string());
        let user = self.user().map(str::to_owned);
        let name = [user, address]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
            .join("@");
        let subject = self.asker.subject.clone();
        Caller { name, subject }
    }

    /// The proven user, or else the one that the client named.
    fn user(&self) -> Option<&str> {
        if let Subject::User(credential) = &self.asker.subject {
            return Some(&credential.user);
        }
        let named = self.metadata.get(metadata::USER)?.to_str().ok()?;
        Some(named).filter(|named| !named.is_empty() && named.len() <= MAX_USER_BYTES)
    }

    /// The same for the record.
    pub fn author(&self) -> Author {
        Author {
            name: self.user().unwrap_or_default().to_owned(),
            proven: self.asker.subject != Subject::Anyone,
            address: self.client_ip(),
        }
    }

    /// Who asks for what, for the record.
    pub fn trace(&self) -> Trace {
        Trace {
            author: self.author(),
            deed: Deed {
                operation: self.operation().to_owned(),
                path: self.about.clone(),
                to: None,
            },
        }
    }

    /// Checks what a read asks for.
    pub fn reader(&self) -> Reader {
        Reader {
            subject: self.asker.subject.clone(),
            rule: self.asker.rule,
        }
    }

    /// The token that the client showed.
    pub fn token(&self) -> Option<&str> {
        self.metadata.get(metadata::TOKEN)?.to_str().ok()
    }

    /// The grants to which a gateway has limited this call.
    pub fn limiting_grants(&self) -> Option<tonic::metadata::BinaryMetadataValue> {
        self.metadata.get_bin(metadata::WITHIN).cloned()
    }

    /// What the client said of its process.
    pub fn process(&self) -> Option<tonic::metadata::AsciiMetadataValue> {
        self.metadata.get(metadata::PROCESS).cloned()
    }

    /// Where a request comes from that no service has seen yet.
    pub fn address_of(request: &http::Request<Body>) -> Option<IpAddr> {
        let connected_from = request.extensions().get::<TcpConnectInfo>()?.remote_addr()?;
        let headers = request.headers();
        let forwarded = headers.get(metadata::FORWARDED).and(headers.get(metadata::PEER));
        let named = forwarded.and_then(|peer| peer.to_str().ok()?.parse().ok());
        Some(named.unwrap_or(connected_from.ip().to_canonical()))
    }

    /// The name of its message, without `Request`.
    pub fn operation(&self) -> &'static str {
        let name = self.request.rsplit("::").next().unwrap_or_default();
        name.trim_end_matches("Request")
    }

    /// Whether the client asks for the blocks of a large file page by page.
    pub fn takes_pages(&self) -> bool {
        self.metadata.contains_key(metadata::PAGED)
    }

    /// Whether the client needs a linearizable read, whatever the setting `reads` says.
    pub fn is_linearizable(&self) -> bool {
        self.metadata.contains_key(metadata::LINEARIZABLE)
    }

    /// The same call with another [`Call::session`].
    pub fn reading_as(mut self, session: Option<SessionId>) -> Call {
        self.session = session;
        self
    }

    /// It waits on purpose, and is not logged for that.
    pub fn expect_slow(&mut self) {
        self.slow = None;
    }

    /// Whether another MetaServer forwarded it.
    pub fn is_forwarded(&self) -> bool {
        self.metadata.contains_key(metadata::FORWARDED)
    }

    /// The address of the client, also when another MetaServer forwarded the call.
    pub fn client_ip(&self) -> Option<IpAddr> {
        if !self.is_forwarded() {
            return self.connected_from;
        }
        self.metadata.get(metadata::PEER)?.to_str().ok()?.parse().ok()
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
