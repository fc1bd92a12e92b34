//! The client itself: its options, its connections, and how it finds the MetaServers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use minfs_proto::admin::Grant;
use minfs_proto::transport::metadata;
use minfs_security::{Https, Tls, Token};
use prost::Message;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::metadata::{Ascii, Binary, MetadataMap, MetadataValue};
use tonic::{Extensions, Request, Response, Status};

use super::grants::Grants;
use super::meta_servers::endpoints::{self, Source};
use super::meta_servers::retry::{self, OperationKind};
use super::meta_servers::servers::{Server, Servers};
use super::moment::{Moment, learn_corrections};
use super::stand_ins::Observer;
use super::{Error, Result};
use super::{LocalDataServer, LocalMetaServer};

/// The minimum time between two lookups of the MetaServers' addresses in etcd while no MetaServer answers.
pub(super) const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);

/// How often an active client refreshes its list of MetaServers. A MetaServer that is removed from the cluster keeps
/// serving for longer than this interval.
pub(super) const MEMBERS_INTERVAL: Duration = Duration::from_secs(3);

/// The maximum number of "permission denied" errors that a client logs per minute. Each distinct message is logged once
/// per minute.
const DENIALS_PER_MINUTE: usize = 10;

/// The settings of a [`Client`]: timeouts, credentials and the choice of servers.
#[derive(Debug, Clone)]
pub struct Options {
    /// The time limit for one operation, including all retries. Default: 30 s.
    pub timeout: Duration,
    /// The time limit for one attempt. The limit doubles after each attempt that times out. The default of 6 s is
    /// slightly above the servers' own limit of 5 s, so that the client still receives their answer about the outcome.
    pub attempt_timeout: Duration,
    /// Whether the cluster runs the earlier MinFS server, which was written in Go. If so, the client sends no HTTP/2
    /// keep-alive pings, which make that server close the connection, and does not retry the status `UNKNOWN`. Default:
    /// false.
    pub legacy_server: bool,
    /// Send requests only to the servers of the [`Source`], even if they name another one as the leader.
    /// Default: false.
    pub pinned: bool,
    /// The user name that the history records as the author of changes. The servers add the client's address. Default:
    /// the environment variable `USER`.
    pub user: String,
    /// The token that authenticates the user if the client has no certificate. [`Token::from_environment`] reads a
    /// token from the environment. Default: none.
    pub token: Option<Token>,
    /// The TLS settings for connections to MetaServers and DataServers. Default: no TLS.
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
    /// The user on whose behalf a gateway sends requests. Set by [`Client::acting_for`].
    acts_for: Option<MetadataValue<Ascii>>,
    /// The inode of the directory that new snapshots are meant for. Set by [`Client::with_snapshots_of`].
    snapshot_of: Option<u64>,
    /// Encoded extra rights that a bucket policy or ACL grants. Set by [`Client::with_rights_by_policy`].
    by_policy: Vec<MetadataValue<Binary>>,
    /// The encoded buckets from which the rights in `by_policy` come.
    judged_buckets: Vec<MetadataValue<Binary>>,
    /// The directory that contains an S3 gateway's buckets. Set by [`Client::judged_by_key`].
    by_key: Option<MetadataValue<Binary>>,
    /// Encoded grants that restrict the user's rights. Set by [`Client::within`].
    within: Option<MetadataValue<Binary>>,
    /// Whether reads must see every acknowledged change. Set by [`Client::linearizable`].
    is_linearizable: bool,
    /// Whether reads may miss changes that mounts have queued. Set by [`Client::lagging`].
    may_lag: bool,
    /// Whether changes fail instead of being retried while the MetaServers are out of space. Set by
    /// [`Client::failing_when_full`].
    pub(super) fails_when_full: bool,
    /// The id of the mount's session, which is sent with each request. Enabled by [`Client::for_mount`].
    session: Option<Arc<AtomicU64>>,
    /// The position in the cluster's history that this DataServer last received in a heartbeat response. Only a
    /// MetaServer whose state includes that position may answer. Set by [`Client::for_data_server`].
    served: Option<watch::Receiver<String>>,
    /// The callback for reads that return a later version in place of an expired version. Set by
    /// [`Client::on_stand_in`].
    pub(super) stand_ins: Option<Observer>,
    local: Option<Arc<dyn LocalDataServer>>,
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    source: Source,
    servers: Servers,
    user: Option<MetadataValue<Ascii>>,
    /// The "permission denied" messages that the client logged in the last minute, each with the time of logging.
    denials: Mutex<Vec<(Instant, String)>>,
    /// When the client last looked up the MetaServers in etcd. The lock is held during a lookup, so that concurrent
    /// requests start only one lookup.
    last_discovery: tokio::sync::Mutex<Instant>,
    /// When the client last requested the list of MetaServers.
    members_asked: Mutex<Instant>,
    last_answer: watch::Sender<Instant>,
}

impl Client {
    /// Creates a client. With [`Source::Servers`] it sends nothing yet. With [`Source::Etcd`] it reads the
    /// addresses of the MetaServers from etcd, and retries until `options.timeout` has passed.
    ///
    /// # Errors
    /// Returns [`Error::Address`] for an invalid address, and [`Error::Unavailable`] if etcd does not answer or lists
    /// no MetaServer.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    ///
    /// use minfs_client::{Client, Options, Source};
    ///
    /// let servers = Source::servers("meta1:9090,meta2:9090,meta3:9090")?;
    /// let options = Options { timeout: Duration::from_secs(10), ..Options::default() };
    /// let client = Client::connect(servers, options).await?;
    /// println!("the files have {} bytes in total", client.stat("/").await?.size);
    /// # Ok(())
    /// # }
    /// ```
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
            judged_buckets: Vec::new(),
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
                last_answer: watch::Sender::new(Instant::now()),
            }),
            options,
        })
    }

    /// Returns the time limit for one operation, including all retries.
    pub fn timeout(&self) -> Duration {
        self.options.timeout
    }

    /// Returns a client that shares this client's connections, but uses `timeout` as the time limit for each operation.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self {
            options: Options {
                timeout,
                ..self.options.clone()
            },
            ..self.clone()
        }
    }

    /// Returns a client whose changes fail with [`Reason::NoSpace`](crate::Reason::NoSpace) while the MetaServers are
    /// out of space, if `fails_when_full` is set. A session would otherwise retry such a change forever, and block the
    /// delete that could free space.
    #[doc(hidden)]
    pub fn failing_when_full(&self, fails_when_full: bool) -> Self {
        Self {
            fails_when_full,
            ..self.clone()
        }
    }

    /// Returns a client that also carries the certificates with which a gateway or console serves HTTPS.
    #[doc(hidden)]
    pub fn with_https(&self, https: Https) -> Self {
        let mut client = self.clone();
        client.options.tls = client.options.tls.with_https(https);
        client
    }

    /// Returns a client that uses `limit` as the time limit for the first attempt of each operation.
    pub(super) fn with_attempt_timeout(&self, limit: Duration) -> Self {
        let mut client = self.clone();
        client.options.attempt_timeout = limit;
        client
    }

    /// The addresses (`host:port`) of all MetaServers that the client knows.
    pub fn addresses(&self) -> Vec<String> {
        self.inner.servers.addresses()
    }

    /// Makes the next request try the MetaServer at `addr` first. Does nothing unless that is one of [`Self::addresses`].
    pub fn prefer(&self, addr: &str) {
        if let Some(index) = self.inner.servers.find(addr) {
            self.inner.servers.prefer(index);
        }
    }

    /// Returns a client that reads the file system as it was at `moment`. This affects [`Self::stat`], [`Self::list`]
    /// and all other reads of files and directories. Changes still apply to the present. The call is cheap.
    ///
    /// The history discards short-lived versions early. If the version that a file had at `moment` was discarded, reads
    /// return a later version instead: see [`Moment::stand_in`] and [`Self::on_stand_in`].
    ///
    /// # Examples
    ///
    /// List a directory as it was on 22 December 2025 at 12:00 UTC:
    ///
    /// ```no_run
    /// # async fn example(client: minfs_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let noon = client.moment_at(1_766_404_800_000).await?;
    /// for entry in client.at(noon).list("/reports").await? {
    ///     println!("{}", entry.name);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn at(&self, moment: Moment) -> Self {
        Self {
            moment,
            ..self.clone()
        }
    }

    /// Returns a client for taking snapshots of one tree, whose top directory has the inode `directory`. Creating a
    /// snapshot then waits only for the mounts that write in that tree. Outside the tree, the snapshot may miss changes
    /// that mounts have queued.
    pub fn with_snapshots_of(&self, directory: u64) -> Self {
        Self {
            snapshot_of: Some(directory),
            ..self.clone()
        }
    }

    /// Returns a client with which a gateway acts on behalf of `user`: the servers check that user's rights. The
    /// servers allow this only for a client that has a gateway certificate or runs in their own process.
    pub fn acting_for(&self, user: &str) -> Self {
        Self {
            acts_for: user_value(user),
            ..self.clone()
        }
    }

    /// Returns a client for an S3 gateway whose buckets are in the directory `root`. The gateway checks policies
    /// against the object key alone, so a symbolic link could bypass them. The servers therefore refuse to follow a
    /// link into a bucket whose policy contains a `Deny`.
    pub fn judged_by_key(&self, root: &str) -> Self {
        Self {
            by_key: Some(MetadataValue::from_bytes(format!("/{root}").as_bytes())),
            ..self.clone()
        }
    }

    /// Returns a client for a gateway that adds `grants` to the user's own rights, because a bucket's policy or ACL
    /// allows the request. The extra rights do not apply to paths reached through a symbolic link. The servers accept
    /// at most two grants. A grant with the inode of its bucket does not apply to another directory at its path.
    pub fn with_rights_by_policy(&self, grants: &[(Grant, Option<u64>)]) -> Self {
        let value = |(grant, _): &(Grant, _)| MetadataValue::from_bytes(&grant.encode_to_vec());
        let bucket = |(grant, inode): &(Grant, Option<u64>)| {
            let bucket = minfs_proto::raft::JudgedBucket {
                path: grant.path.clone(),
                inode: (*inode)?,
            };
            Some(MetadataValue::from_bytes(&bucket.encode_to_vec()))
        };
        Self {
            by_policy: grants.iter().map(value).collect(),
            judged_buckets: grants.iter().filter_map(bucket).collect(),
            ..self.clone()
        }
    }

    /// Returns a client for a gateway that restricts its user: a request must be allowed both by the user's rights and
    /// by `scope`. With `None`, only the user's rights count.
    pub fn within(&self, scope: Option<&Grants>) -> Self {
        Self {
            within: scope.map(|scope| MetadataValue::from_bytes(&scope.to_scope().encode_to_vec())),
            ..self.clone()
        }
    }

    /// Returns a client that reads and writes the blocks of `data_server`, which runs in this process, without the
    /// network where possible.
    pub fn with_local(&self, data_server: Arc<dyn LocalDataServer>) -> Self {
        Self {
            local: Some(data_server),
            ..self.clone()
        }
    }

    /// Makes this client and its clones call `meta_server` directly. It runs in this process, and has the client's first
    /// address.
    #[doc(hidden)]
    pub fn call_directly(&self, meta_server: LocalMetaServer) {
        self.inner.servers.set_local(meta_server);
    }

    /// Makes this client and its clones use up to `connections` connections to each MetaServer. A MetaServer serves a
    /// connection on one thread, so a busy gateway needs several.
    #[doc(hidden)]
    pub fn spread_over(&self, connections: usize) {
        self.inner.servers.spread_over(connections);
    }

    /// Returns a client that reaches DataServers without TLS, as on their ports for old clients.
    #[doc(hidden)]
    pub fn for_old_ports(&self) -> Self {
        let mut client = self.clone();
        client.options.tls = Tls::off();
        client
    }

    /// Returns the in-process DataServer if its address is `address`.
    pub(crate) fn local(&self, address: &str) -> Option<&dyn LocalDataServer> {
        self.local.as_deref().filter(|local| local.address() == address)
    }

    /// Returns a client whose reads see every acknowledged change, regardless of the servers' `reads` setting.
    pub fn linearizable(&self) -> Self {
        Self {
            is_linearizable: true,
            ..self.clone()
        }
    }

    /// Returns a client for a mount. Its reads are linearizable, but do not wait for the write leases of the mount's
    /// own session, and so miss the changes that this session still has queued. The own session is the last
    /// [`Session`](crate::Session) opened by the returned client or by a clone of it.
    pub fn for_mount(&self) -> Self {
        Self {
            session: Some(Arc::default()),
            ..self.linearizable()
        }
    }

    /// Returns a client whose reads do not recall the write leases of mounts. Such reads may miss changes that mounts
    /// still have queued, which are usually at most 0.1 s old.
    pub fn lagging(&self) -> Self {
        Self {
            may_lag: true,
            ..self.clone()
        }
    }

    /// Returns a client for a DataServer, which skips MetaServers whose state is older than what the DataServer has
    /// already seen. `served` provides the `position` from the latest heartbeat response; a MetaServer's state must
    /// include that position.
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

    /// Wraps `message` in a gRPC request whose headers carry the caller's identity and this client's read options.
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
            for bucket in &self.judged_buckets {
                headers.append_bin(metadata::JUDGED_BUCKET, bucket.clone());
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

    /// Logs a "permission denied" error for the operator, because a mount can pass only an error number to its
    /// programs. Logs nothing for a gateway that acts on behalf of a user, since that user receives the error message.
    pub(super) fn log_denial(&self, error: &Error) {
        let (Error::Denied(why), None) = (error, &self.acts_for) else {
            return;
        };
        let mut logged = self.inner.denials.lock().unwrap_or_else(PoisonError::into_inner);
        logged.retain(|(time, _)| time.elapsed() < Duration::from_mins(1));
        if logged.len() < DENIALS_PER_MINUTE && logged.iter().all(|(_, known)| known != why) {
            log::warn!("the servers refuse: {why}");
            logged.push((Instant::now(), why.clone()));
        }
    }

    /// Returns the point in time at which this client reads the file system. See [`Self::at`].
    pub fn moment(&self) -> Moment {
        self.moment
    }

    /// Subscribes to the time at which the MetaServers last answered this client or a clone of it. A refusal such as
    /// "not found" is an answer, but "no leader" is not. The first value is the time of the client's creation.
    #[doc(hidden)]
    pub fn last_answer(&self) -> watch::Receiver<Instant> {
        self.inner.last_answer.subscribe()
    }

    /// Runs one call to the MetaServers, with retries; `send` makes a single attempt. If `kind` is a write, the request
    /// carries a request id and the name of the user.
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
            // Set the token again, because it may have been renewed since the first attempt.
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
        if ran.as_ref().err().is_none_or(Error::is_user_mistake) {
            self.inner.last_answer.send_replace(Instant::now());
        }
        ran.inspect_err(|error| self.log_denial(error))?;
        let answer = answer.into_inner().unwrap_or_else(PoisonError::into_inner);
        answer.ok_or_else(|| missing_content("a call"))
    }

    /// Builds the gRPC headers that all attempts of one operation share.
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

    /// Returns this client's options, for example to create another client with the same settings.
    pub fn options(&self) -> &Options {
        &self.options
    }

    pub(super) fn servers(&self) -> &Servers {
        &self.inner.servers
    }

    /// Returns the index of the address `leader` in the list of known MetaServers, and adds the address if it is new.
    /// With [`Options::pinned`], a new address is not added, and the result is `None`.
    pub(super) fn learn_leader(&self, leader: &str) -> Option<usize> {
        if self.options.pinned {
            return self.servers().find(leader);
        }
        self.servers().learn(leader)
    }

    /// Returns whether the list of MetaServers is due for a refresh. If it is, restarts the interval, so that only one
    /// caller refreshes it.
    pub(super) fn members_are_due(&self, after_failure: bool) -> bool {
        let mut asked = self
            .inner
            .members_asked
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let interval = if after_failure {
            MEMBERS_INTERVAL / 15
        } else {
            MEMBERS_INTERVAL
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

/// Reads the addresses of the MetaServers from etcd. Retries until etcd lists at least one MetaServer, or until `limit`
/// has passed.
async fn discover(etcd: &[String], tls: &Tls, limit: Duration) -> Result<Vec<String>> {
    let deadline = Instant::now() + limit;
    let mut rounds = 0;
    loop {
        let error = match endpoints::discover(etcd, tls).await {
            Ok(found) => return Ok(found),
            Err(error) => error,
        };
        rounds += 1;
        let backoff = minfs_net::with_jitter(retry::backoff(rounds, true));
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

/// Converts a token to a gRPC header value, marked as sensitive to keep it out of logs.
fn token_value(token: &Token) -> Option<MetadataValue<Ascii>> {
    let mut value = MetadataValue::try_from(token.latest().as_bytes()).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// Converts a user name to a gRPC header value, escaping non-ASCII characters. Returns `None` for an empty name.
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
