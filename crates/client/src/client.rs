//! The client itself: its options, its connections, and how it finds the MetaServers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use minfs_proto::admin::{Grant, User};
use minfs_proto::metadata;
use minfs_proto::old_servers::OldServers;
use minfs_security::{Https, Tls, Token};
use prost::Message;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::metadata::{Ascii, Binary, MetadataMap, MetadataValue};
use tonic::{Extensions, Request, Response, Status};

use super::LocalDataServer;
use super::endpoints::{self, Source};
use super::grants::Grants;
use super::moment::{Moment, learn_corrections};
use super::retry::{self, OperationKind};
use super::servers::{Server, Servers};
use super::stand_ins::Observer;
use super::{Error, Result};

/// The minimum time between two discoveries in etcd while no server answers.
pub(super) const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);

/// How often a client in use asks who the MetaServers are. A MetaServer that is removed serves on for longer.
pub(super) const MEMBERS_INTERVAL: Duration = Duration::from_secs(3);

/// The most refusals that a client logs. It logs each text once in that time.
const DENIALS_PER_MINUTE: usize = 10;

/// Timeouts and the choice of servers.
#[derive(Debug, Clone)]
pub struct Options {
    /// Limit for one operation, all attempts together. Default: 30 s.
    pub timeout: Duration,
    /// Limit for one attempt. It doubles after each attempt that reached it. Default: 6 s: a little more than
    /// the servers' own limit (5 s), so that the client receives their answer about the outcome.
    pub attempt_timeout: Duration,
    /// The servers run the first MinFS server (Go). Then the client sends no HTTP/2 keep-alive pings, because
    /// these servers close the connection, and it takes the status UNKNOWN as a final error. Default: false.
    pub legacy_server: bool,
    /// Send requests only to the servers of the [`Source`], even if they name another one as the leader.
    /// Default: false.
    pub pinned: bool,
    /// Who makes the changes, for the history of files. The servers add the address. Default: the environment
    /// variable `USER`.
    pub user: String,
    /// Proves who the user is, where the client has no certificate. [`Token::from_environment`] reads it. Default: none.
    pub token: Option<Token>,
    /// How connections are secured, also those to DataServers. Default: they are not.
    pub tls: Tls,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(30),
            attempt_timeout: Duration::from_secs(6),
            legacy_server: false,
            pinned: false,
            user: std::env::var("USER").unwrap_or_default(),
            token: None,
            tls: Tls::off(),
        }
    }
}

/// A connection to a MinFS cluster. Clones are cheap and share the network connections.
#[derive(Debug, Clone)]
pub struct Client {
    options: Options,
    moment: Moment,
    /// See [`Client::acting_for`].
    acts_for: Option<MetadataValue<Ascii>>,
    /// See [`Client::with_snapshots_of`].
    snapshot_of: Option<u64>,
    /// See [`Client::with_rights_by_policy`].
    by_policy: Vec<MetadataValue<Binary>>,
    /// See [`Client::judged_by_key`].
    by_key: Option<MetadataValue<Binary>>,
    /// See [`Client::within`].
    within: Option<MetadataValue<Binary>>,
    /// See [`Client::linearizable`].
    is_linearizable: bool,
    /// See [`Client::lagging`].
    may_lag: bool,
    /// See [`Client::failing_when_full`].
    pub(super) fails_when_full: bool,
    /// See [`Client::for_mount`].
    session: Option<Arc<AtomicU64>>,
    /// See [`Client::for_data_server`].
    served: Option<watch::Receiver<String>>,
    /// See [`Client::on_stand_in`].
    pub(super) stand_ins: Option<Observer>,
    local: Option<Arc<dyn LocalDataServer>>,
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    source: Source,
    servers: Servers,
    user: Option<MetadataValue<Ascii>>,
    /// The refusals that were logged in the last minute.
    denials: Mutex<Vec<(Instant, String)>>,
    /// The time of the last discovery in etcd. The lock is held during a discovery, so that concurrent
    /// requests start only one.
    last_discovery: tokio::sync::Mutex<Instant>,
    /// When the client asked for the MetaServers last.
    members_asked: Mutex<Instant>,
    /// Contains [`LOCATE_EACH`] if a MetaServer did not know that call a moment ago.
    unknown_calls: OldServers,
}

impl Client {
    /// Creates a client. With [`Source::Servers`] it sends nothing yet. With [`Source::Etcd`] it reads the
    /// addresses of the MetaServers from etcd, and retries until `options.timeout` has passed.
    ///
    /// # Errors
    /// [`Error::Address`] for an invalid address, [`Error::Unavailable`] when etcd does not answer or has no
    /// MetaServer.
    pub async fn connect(source: Source, mut options: Options) -> Result<Self> {
        options.tls = options.tls.without_relay();
        let tls = options.tls.clone();
        let servers = match &source {
            Source::Servers(addresses) => Servers::new(addresses, &options)?,
            Source::Etcd(etcd) => Servers::new(&discover(etcd, &tls, options.timeout).await?, &options)?,
        };
        let last_discovery = tokio::sync::Mutex::new(Instant::now());
        Ok(Self {
            moment: Moment::PRESENT,
            acts_for: None,
            snapshot_of: None,
            by_policy: Vec::new(),
            by_key: None,
            within: None,
            is_linearizable: false,
            may_lag: false,
            fails_when_full: false,
            session: None,
            served: None,
            stand_ins: None,
            local: None,
            inner: Arc::new(Inner {
                source,
                servers,
                user: user_value(&options.user),
                denials: Mutex::default(),
                last_discovery,
                members_asked: Mutex::new(Instant::now()),
                unknown_calls: OldServers::default(),
            }),
            options,
        })
    }

    /// The limit for one operation, all attempts together.
    pub fn timeout(&self) -> Duration {
        self.options.timeout
    }

    /// A client with the same connections and another limit for one operation.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self {
            options: Options {
                timeout,
                ..self.options.clone()
            },
            ..self.clone()
        }
    }

    /// The same, but a change fails with [`Reason::NoSpace`](crate::Reason::NoSpace) while the MetaServers have no space. A session
    /// would otherwise repeat it for ever, and the delete that makes room would wait behind it.
    #[doc(hidden)]
    pub fn failing_when_full(&self, fails_when_full: bool) -> Self {
        Self {
            fails_when_full,
            ..self.clone()
        }
    }

    /// The same client for a gateway or a console, which serve HTTPS with these certificates.
    #[doc(hidden)]
    pub fn with_https(&self, https: Https) -> Self {
        let mut client = self.clone();
        client.options.tls = client.options.tls.with_https(https);
        client
    }

    /// The same with another limit for the first attempt.
    pub(super) fn with_attempt_timeout(&self, limit: Duration) -> Self {
        let mut client = self.clone();
        client.options.attempt_timeout = limit;
        client
    }

    /// The addresses (`host:port`) of all MetaServers that the client knows.
    pub fn addresses(&self) -> Vec<String> {
        self.inner.servers.addresses()
    }

    /// The same client with another moment: [`Self::stat`], [`Self::list`] and all other reads of files and
    /// directories show them as they were then. Changes happen in the present. Clones are cheap.
    ///
    /// A file whose version of that moment was thinned out is shown in a later one: see [`Moment::stand_in`] and
    /// [`Self::on_stand_in`].
    pub fn at(&self, moment: Moment) -> Self {
        Self {
            moment,
            ..self.clone()
        }
    }

    /// Returns a client whose new snapshots wait only for the mounts that write in one tree. `directory` is the inode of its top.
    /// Outside that tree, such a snapshot may lack changes that mounts have queued.
    pub fn with_snapshots_of(&self, directory: u64) -> Self {
        Self {
            snapshot_of: Some(directory),
            ..self.clone()
        }
    }

    /// The same client for a gateway that acts for one of its users: the servers check the rights of `user`. They accept this
    /// from the certificate of a gateway, and from a client in their own process.
    pub fn acting_for(&self, user: &str) -> Self {
        Self {
            acts_for: user_value(user),
            ..self.clone()
        }
    }

    /// The same client for an S3 gateway whose buckets are in `root`. It judges a request by its key, so the servers let no
    /// symbolic link lead into a bucket whose policy has a `Deny`.
    pub fn judged_by_key(&self, root: &str) -> Self {
        Self {
            by_key: Some(MetadataValue::from_bytes(format!("/{root}").as_bytes())),
            ..self.clone()
        }
    }

    /// The same client for a gateway whose user has these rights beside its own, because the policy or an ACL of a bucket allows the
    /// request. They do not hold behind a symbolic link. The servers take two at most.
    pub fn with_rights_by_policy(&self, grants: &[Grant]) -> Self {
        let value = |grant: &Grant| MetadataValue::from_bytes(&grant.encode_to_vec());
        Self {
            by_policy: grants.iter().map(value).collect(),
            ..self.clone()
        }
    }

    /// The same client for a gateway whose user may do only what `scope` allows, too. `None`: the user has all its rights.
    pub fn within(&self, scope: Option<&Grants>) -> Self {
        let encoded = |scope: &Grants| {
            User {
                grants: scope.to_vec(),
                ..User::default()
            }
            .encode_to_vec()
        };
        Self {
            within: scope.map(|scope| MetadataValue::from_bytes(&encoded(scope))),
            ..self.clone()
        }
    }

    /// The same client, whose files take a shortcut to this DataServer.
    pub fn with_local(&self, data_server: Arc<dyn LocalDataServer>) -> Self {
        Self {
            local: Some(data_server),
            ..self.clone()
        }
    }

    /// The shortcut to the DataServer at `address`.
    pub(crate) fn local(&self, address: &str) -> Option<&dyn LocalDataServer> {
        self.local.as_deref().filter(|local| local.address() == address)
    }

    /// The same client, whose reads see every acknowledged change, whatever the servers' setting `reads` says.
    pub fn linearizable(&self) -> Self {
        Self {
            is_linearizable: true,
            ..self.clone()
        }
    }

    /// The same, and its reads pass the write leases of the last [`Session`](crate::Session) that it or a clone has opened. So they
    /// lack what that session has queued.
    pub fn for_mount(&self) -> Self {
        Self {
            session: Some(Arc::default()),
            ..self.linearizable()
        }
    }

    /// The same client, whose reads recall no write lease. So they may lack what mounts have queued, usually for 0.1 s.
    pub fn lagging(&self) -> Self {
        Self {
            may_lag: true,
            ..self.clone()
        }
    }

    /// The same client for a DataServer. `served` has the `position` in the last answer to its heartbeats. The client passes
    /// over MetaServers whose state lacks that position.
    pub fn for_data_server(&self, served: watch::Receiver<String>) -> Self {
        Self {
            served: Some(served),
            ..self.clone()
        }
    }

    pub(super) fn read_in_session(&self, id: u64) {
        self.session
            .iter()
            .for_each(|session| session.store(id, Ordering::Relaxed));
    }

    /// A request that says who asks.
    pub(super) fn request<Q>(&self, message: Q) -> Request<Q> {
        let mut request = Request::new(message);
        let headers = request.metadata_mut();
        self.show_token(headers);
        if let Some(session) = &self.session {
            headers.insert(metadata::SESSION, session.load(Ordering::Relaxed).into());
        }
        if let Some(served) = &self.served
            && let Ok(served) = MetadataValue::try_from(served.borrow().as_str())
        {
            headers.insert(metadata::SERVED, served);
        }
        if let Some(directory) = self.snapshot_of {
            headers.insert(metadata::SNAPSHOT_OF, directory.into());
        }
        if self.may_lag {
            headers.insert(metadata::MAY_LAG, MetadataValue::from_static("1"));
        }
        if self.is_linearizable {
            headers.insert(metadata::LINEARIZABLE, MetadataValue::from_static("1"));
        }
        if let Some(user) = &self.acts_for {
            headers.insert(metadata::USER, user.clone());
            if let Ok(process) = MetadataValue::try_from(minfs_security::this_process()) {
                headers.insert(metadata::PROCESS, process);
            }
            for grant in &self.by_policy {
                headers.append_bin(metadata::BY_POLICY, grant.clone());
            }
            if let Some(grants) = &self.within {
                headers.insert_bin(metadata::WITHIN, grants.clone());
            }
            if let Some(root) = &self.by_key {
                headers.insert_bin(metadata::BY_KEY, root.clone());
            }
        }
        request
    }

    fn show_token(&self, headers: &mut MetadataMap) {
        if let Some(token) = self.options.token.as_ref().and_then(token_value) {
            headers.insert(metadata::TOKEN, token);
        }
    }

    /// Tells the operator why this client is refused: a mount can give its programs only a number. The users of a gateway get
    /// their own answers.
    pub(super) fn log_denial(&self, error: &Error) {
        let (Error::Denied(why), None) = (error, &self.acts_for) else {
            return;
        };
        let mut logged = self.inner.denials.lock().unwrap_or_else(PoisonError::into_inner);
        logged.retain(|(time, _)| time.elapsed() < Duration::from_secs(60));
        if logged.len() < DENIALS_PER_MINUTE && logged.iter().all(|(_, known)| known != why) {
            log::warn!("the servers refuse: {why}");
            logged.push((Instant::now(), why.clone()));
        }
    }

    /// The moment that this client reads.
    pub fn moment(&self) -> Moment {
        self.moment
    }

    /// Runs one operation. A write carries a request id and the name of the user.
    pub(super) async fn call<Q, A, F>(&self, kind: OperationKind, message: Q, send: F) -> Result<A>
    where
        Q: Clone + Sync,
        A: Send,
        F: Fn(Server, Request<Q>) -> BoxFuture<'static, std::result::Result<Response<A>, Status>> + Sync,
    {
        let headers = self.headers(kind)?;
        let answer = Mutex::new(None);
        let slot = &answer;
        let attempt = |server| {
            let mut request = Request::from_parts(headers.clone(), Extensions::new(), message.clone());
            // It may have been renewed since the first attempt.
            self.show_token(request.metadata_mut());
            let sent = send(server, request);
            Box::pin(async move {
                let (metadata, answer, _) = sent.await?.into_parts();
                learn_corrections(&metadata);
                *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some(answer);
                Ok(())
            }) as BoxFuture<'_, _>
        };
        let ran = retry::run(self, kind, &attempt).await;
        ran.inspect_err(|error| self.log_denial(error))?;
        let answer = answer.into_inner().unwrap_or_else(PoisonError::into_inner);
        answer.ok_or_else(|| missing_content("a call"))
    }

    /// The metadata of all attempts of one operation.
    fn headers(&self, kind: OperationKind) -> Result<MetadataMap> {
        let (mut headers, _, ()) = self.request(()).into_parts();
        if kind == OperationKind::Write {
            headers.insert(metadata::REQUEST_ID, request_id()?);
            if let Some(user) = self.inner.user.as_ref().filter(|_| self.acts_for.is_none()) {
                headers.insert(metadata::USER, user.clone());
            }
        }
        Ok(headers)
    }

    pub(super) fn unknown_calls(&self) -> &OldServers {
        &self.inner.unknown_calls
    }

    /// The options that it was made with, for another client like it.
    pub fn options(&self) -> &Options {
        &self.options
    }

    pub(super) fn servers(&self) -> &Servers {
        &self.inner.servers
    }

    /// The index of the server that another server named as the leader. A pinned client learns no new
    /// servers.
    pub(super) fn learn_leader(&self, leader: &str) -> Option<usize> {
        if self.options.pinned {
            return self.servers().find(leader);
        }
        self.servers().learn(leader)
    }

    /// Whether it is time to ask for the MetaServers. Counts as asked then.
    pub(super) fn members_are_due(&self, after_failure: bool) -> bool {
        let mut asked = self
            .inner
            .members_asked
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let interval = match after_failure {
            true => MEMBERS_INTERVAL / 15,
            false => MEMBERS_INTERVAL,
        };
        let due = asked.elapsed() >= interval;
        if due {
            *asked = Instant::now();
        }
        due
    }

    /// Reads the addresses of the MetaServers from etcd again, at most once in [`DISCOVERY_INTERVAL`].
    pub(super) async fn rediscover(&self, deadline: Instant) {
        let Source::Etcd(etcd) = &self.inner.source else {
            return;
        };
        let Ok(mut last_discovery) = self.inner.last_discovery.try_lock() else {
            return;
        };
        if last_discovery.elapsed() < DISCOVERY_INTERVAL {
            return;
        }
        if let Ok(Ok(found)) =
            tokio::time::timeout_at(deadline, endpoints::discover(etcd, &self.options.tls)).await
        {
            for addr in &found {
                self.servers().learn(addr);
            }
        }
        *last_discovery = Instant::now();
    }
}

/// Reads the addresses of the MetaServers from etcd. Retries until there is one or `limit` has passed.
async fn discover(etcd: &[String], tls: &Tls, limit: Duration) -> Result<Vec<String>> {
    let deadline = Instant::now() + limit;
    let mut rounds = 0;
    loop {
        let error = match endpoints::discover(etcd, tls).await {
            Ok(found) => return Ok(found),
            Err(error) => error,
        };
        rounds += 1;
        let backoff = retry::backoff(rounds, true, rand::random());
        if Instant::now() + backoff >= deadline {
            return Err(error);
        }
        tokio::time::sleep(backoff).await;
    }
}

/// A new request id: 128 random bits as 32 hex digits.
fn request_id() -> Result<MetadataValue<Ascii>> {
    let id = format!("{:032x}", rand::random::<u128>());
    MetadataValue::try_from(id.as_str()).map_err(|_| Error::InvalidArgument(format!("request id {id}")))
}

/// A token as metadata, which no log shows.
fn token_value(token: &Token) -> Option<MetadataValue<Ascii>> {
    let mut value = MetadataValue::try_from(token.latest()).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// The name of a user as metadata, which are ASCII. `None` without a name.
fn user_value(name: &str) -> Option<MetadataValue<Ascii>> {
    let escaped: String = name.chars().flat_map(char::escape_default).collect();
    MetadataValue::try_from(escaped)
        .ok()
        .filter(|value| !value.is_empty())
}

pub(super) fn missing_content(rpc: &str) -> Error {
    Error::Server {
        code: tonic::Code::Internal,
        message: format!("{rpc} answered without its content"),
    }
}
