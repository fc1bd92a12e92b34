//! The guard is a layer in front of every service. It identifies the caller, and checks whether the caller may use the
//! RPC at all.
//!
//! Rights on particular paths are checked later, against the state; see [`rights`](crate::gateway::rights).
//!
//! A caller without an identity may do everything, unless the cluster requires identities. For such a caller the guard
//! only inspects the headers. `minfs server` requires an identity from every OS account except its owner and root.
//!
//! Invariant: a request from another process may act for a user that it names only if it presents a server's
//! certificate.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::net::IpAddr;
use std::sync::Arc;

use futures::future::Either;
use minfs_daemon::connections::{Connection, Tenant};
use minfs_daemon::observability::logging::LogThrottle;
use minfs_daemon::observability::record::Author;
use minfs_proto::Rpc;
use minfs_proto::transport::metadata;
use minfs_security::SecretsError;
use minfs_security::callers::accounts::{Account, NEEDS_INVITATION, NEEDS_TOKEN};
use minfs_security::transport::old_clients::FromOldClient;
use minfs_security::{Identity, Role, Token, TokenLimit, is_this_process};
use minfs_state::domain::access::rights::{Access, check_backup, user};
use minfs_state::domain::command::{Credential, Limit, Refusal, Subject};
use minfs_state::domain::state::{Key, Right};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::codegen::{BoxFuture, Context, Poll, Service};
use tonic::server::NamedService;
use tonic::transport::server::TcpConnectInfo;

use super::by_policy::ByPolicy;
use crate::gateway::backend::Backend;
use crate::gateway::call::{Call, Deadline, Requester, header};
use crate::gateway::rights::{Rule, rule_of};
use crate::gateway::status::Failure;

/// A wrapper around a gRPC service that identifies the caller, and checks that the caller may use the RPC, before each
/// call.
#[derive(Clone)]
pub(crate) struct Guarded<S> {
    service: S,
    backend: Arc<Backend>,
}

impl<S> Guarded<S> {
    pub fn new(service: S, backend: &Arc<Backend>) -> Self {
        let backend = backend.clone();
        Guarded { service, backend }
    }
}

impl<S: NamedService> NamedService for Guarded<S> {
    const NAME: &'static str = S::NAME;
}

type GuardResponse = Result<Response<Body>, Infallible>;

impl<S> Service<Request<Body>> for Guarded<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Either<Either<S::Future, Ready<GuardResponse>>, BoxFuture<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let rpc = Rpc::at(request.uri().path());
        // Calls of other services, such as reflection, need no more than an identity.
        let rule = rpc.map_or(Rule::User, rule_of);
        let claim = claim_of(&mut request, self.backend.settings.security.required);
        let is_from_gateway = matches!(claim, ClaimedIdentity::UserOfGateway(_)) && !needs_root(rule);
        let is_from_server = matches!(claim, ClaimedIdentity::UserOfGateway(_))
            || matches!(claim, ClaimedIdentity::User(_))
                && request.headers().contains_key(metadata::FORWARDED);
        let by_policy = ByPolicy::of(request.headers_mut(), is_from_gateway, is_from_server);
        let needs_state =
            matches!(claim, ClaimedIdentity::Token(..)) || needs_root(rule) && claim.may_lack_rights();
        if !needs_state {
            let requester = self.backend.admit(rule, claim);
            return Either::Left(match requester {
                Ok(mut requester) => {
                    by_policy.apply_to(&mut requester.subject);
                    request.extensions_mut().insert(requester);
                    Either::Left(self.service.call(request))
                }
                Err(failure) => {
                    Either::Right(ready(Ok(self.backend.turn_away(&request, failure).into_http())))
                }
            });
        }
        // `call` needs the service that was polled for readiness.
        let ready = self.service.clone();
        let mut service = std::mem::replace(&mut self.service, ready);
        let backend = self.backend.clone();
        let deadline = request.extensions().get().copied();
        let address = Call::address_of(&request);
        Either::Right(Box::pin(async move {
            match backend.verify(rule, claim, by_policy, deadline, address).await {
                Ok(requester) => {
                    request.extensions_mut().insert(requester);
                    service.call(request).await
                }
                Err(failure) => Ok(backend.turn_away(&request, failure).into_http()),
            }
        }))
    }
}

/// Returns whether `rule` requires a right on `/`.
fn needs_root(rule: Rule) -> bool {
    match rule {
        Rule::Status | Rule::Inspect | Rule::Backup | Rule::Command => true,
        Rule::Anybody
        | Rule::User
        | Rule::See
        | Rule::Read
        | Rule::Change
        | Rule::DataServer
        | Rule::Gateway => false,
    }
}

/// The evidence that a request presents about its sender.
enum ClaimedIdentity {
    /// The request has no credentials.
    Nothing,
    /// The request has no credentials, and comes from an OS account that does not own this server.
    OtherAccount,
    /// The request has no credentials, and comes from another machine through the relay.
    OtherMachine,
    /// The request has this user's certificate, or a MetaServer has forwarded it for this user.
    User(String),
    /// The request comes from a gateway that acts for this user.
    UserOfGateway(String),
    /// The request has the certificate of the gateway with this name, and names no user.
    Gateway(String),
    /// The request arrived on the port for old clients, who all count as this user. Old DataServers also use that port.
    Old(String),
    /// The request has the certificate of a MetaServer, which calls for itself or for a client without credentials.
    MetaServer,
    /// The request has the certificate of the DataServer with this name.
    DataServer(String),
    /// The request has a token. The flag is true if a server passes the token on for a client.
    Token(String, bool),
    /// The request comes from a client inside this same process.
    ThisProcess,
}

impl ClaimedIdentity {
    fn may_lack_rights(&self) -> bool {
        match self {
            ClaimedIdentity::Old(_)
            | ClaimedIdentity::User(_)
            | ClaimedIdentity::UserOfGateway(_)
            | ClaimedIdentity::Token(..) => true,
            ClaimedIdentity::Nothing
            | ClaimedIdentity::OtherAccount
            | ClaimedIdentity::OtherMachine
            | ClaimedIdentity::Gateway(_)
            | ClaimedIdentity::MetaServer
            | ClaimedIdentity::DataServer(_)
            | ClaimedIdentity::ThisProcess => false,
        }
    }
}

/// Extracts the sender's credentials from a request. Also removes the forwarding headers, unless the sender may be a
/// MetaServer. If identities are not `required`, a sender without one may be a MetaServer.
fn claim_of(request: &mut Request<Body>, required: bool) -> ClaimedIdentity {
    let is_old = request.extensions().get::<FromOldClient>().is_some();
    let is_other = request.extensions().get() == Some(&Account::Other);
    let connection = request.extensions().get::<Arc<Connection>>();
    let is_relayed = connection.is_some_and(|connection| connection.is_relayed());
    let identity = identity_of(request);
    let headers = request.headers_mut();
    let role = identity.as_ref().map(|identity| identity.role);
    if role.map_or(required || is_other, |role| role != Role::MetaServer) {
        headers.remove(metadata::FORWARDED);
        headers.remove(metadata::PEER);
    }
    if let Some(token) = text(headers, metadata::TOKEN) {
        return ClaimedIdentity::Token(
            token.to_owned(),
            matches!(role, Some(Role::MetaServer | Role::Gateway)),
        );
    }
    let acts_for = text(headers, metadata::USER).map(str::to_owned);
    if !is_other && text(headers, metadata::PROCESS).is_some_and(is_this_process) {
        return acts_for.map_or(ClaimedIdentity::ThisProcess, ClaimedIdentity::UserOfGateway);
    }
    let Some(Identity { role, name }) = identity else {
        return if is_other {
            if is_relayed {
                ClaimedIdentity::OtherMachine
            } else {
                ClaimedIdentity::OtherAccount
            }
        } else {
            ClaimedIdentity::Nothing
        };
    };
    match role {
        Role::User if is_old => ClaimedIdentity::Old(name),
        Role::User => ClaimedIdentity::User(name),
        Role::DataServer => ClaimedIdentity::DataServer(name),
        Role::Gateway => acts_for.map_or(ClaimedIdentity::Gateway(name), ClaimedIdentity::UserOfGateway),
        Role::MetaServer => match acts_for.filter(|_| headers.contains_key(metadata::FORWARDED)) {
            Some(user) => ClaimedIdentity::User(user),
            None => ClaimedIdentity::MetaServer,
        },
    }
}

/// Returns the tenant whose share of this node's resources a request uses. A token is not verified at this point, so
/// its user name is combined with the sender's address.
pub(crate) fn tenant_of(request: &Request<Body>) -> Tenant {
    let headers = request.headers();
    let address = request
        .extensions()
        .get::<TcpConnectInfo>()
        .and_then(TcpConnectInfo::remote_addr);
    let address = address.map(|address| address.ip().to_canonical());
    if let Some(token) = text(headers, metadata::TOKEN).and_then(|token| token.parse::<Token>().ok()) {
        return Tenant::of((token.user(), address));
    }
    let acts_for = text(headers, metadata::USER);
    match (identity_of(request), acts_for) {
        (
            Some(Identity {
                role: Role::Gateway | Role::MetaServer,
                ..
            }),
            Some(user),
        ) => Tenant::of(user),
        (_, Some(user)) if text(headers, metadata::PROCESS).is_some_and(is_this_process) => Tenant::of(user),
        (Some(Identity { name, .. }), _) => Tenant::of(name),
        (None, _) => Tenant::of((address, request.extensions().get() == Some(&Account::Other))),
    }
}

fn text<'h>(headers: &'h HeaderMap, name: &str) -> Option<&'h str> {
    let text = header(headers, name)?.to_str().ok()?;
    Some(text).filter(|text| !text.is_empty())
}

#[cfg(not(test))]
fn identity_of(request: &Request<Body>) -> Option<Identity> {
    request.extensions().get().cloned()
}

/// Tests have no certificates. They name an identity in a header: `user anna`.
#[cfg(test)]
fn identity_of(request: &Request<Body>) -> Option<Identity> {
    let (role, name) = text(request.headers(), "test-identity")?.split_once(' ')?;
    let role = match role {
        "metaserver" => Role::MetaServer,
        "dataserver" => Role::DataServer,
        "gateway" => Role::Gateway,
        _ => Role::User,
    };
    let name = name.to_owned();
    Some(Identity { role, name })
}

fn denied(why: &str) -> Failure {
    Refusal::permission_denied(why).into()
}

fn by_certificate(user: String) -> Subject {
    Subject::User(Credential {
        user,
        ..Credential::default()
    })
}

impl Backend {
    /// Checks the caller's claimed identity against the RPC's access rule, without reading the state. Returns the
    /// caller whose rights apply to the request.
    fn admit(&self, rule: Rule, claim: ClaimedIdentity) -> Result<Requester, Failure> {
        let mut requester = Requester::new(rule);
        match claim {
            ClaimedIdentity::Nothing | ClaimedIdentity::OtherAccount if rule == Rule::Anybody => {}
            ClaimedIdentity::OtherAccount => return Err(Failure::Unauthenticated(NEEDS_TOKEN)),
            ClaimedIdentity::OtherMachine => return Err(Failure::Unauthenticated(NEEDS_INVITATION)),
            ClaimedIdentity::Nothing if self.settings.security.required => {
                let why = "this cluster needs to know who asks: show a certificate or a token";
                return Err(Failure::Unauthenticated(why));
            }
            // Refuse even in an open cluster. It may be secured later, and its access keys must not have leaked before
            // then.
            ClaimedIdentity::Nothing | ClaimedIdentity::MetaServer if rule == Rule::Gateway => {
                return Err(denied("only a gateway gets keys"));
            }
            ClaimedIdentity::Nothing | ClaimedIdentity::MetaServer | ClaimedIdentity::ThisProcess => {}
            ClaimedIdentity::DataServer(name) => match rule {
                Rule::Anybody | Rule::Status => {}
                Rule::DataServer => requester.data_server = Some(name),
                // A DataServer reads and changes files when it rewrites fragmented ones.
                Rule::Read | Rule::Change => requester.subject = Subject::DataServer,
                Rule::User | Rule::See | Rule::Gateway | Rule::Inspect | Rule::Backup | Rule::Command => {
                    return Err(denied("this call is not for DataServers"));
                }
            },
            // Allowing this adds nothing to a gateway's power: acting for an administrator, it could create an access
            // key and use a token made with that key.
            ClaimedIdentity::UserOfGateway(user) if needs_root(rule) => {
                requester.subject = by_certificate(user)
            }
            // A gateway that names no user acts as the user with the gateway's own name, if that user exists.
            ClaimedIdentity::UserOfGateway(user) | ClaimedIdentity::Gateway(user) => match rule {
                Rule::Gateway | Rule::Status => {}
                // Unrestricted file access adds nothing to a gateway's power, because it can act for any user.
                Rule::User | Rule::See | Rule::Read | Rule::Change if user == metadata::GATEWAY_ITSELF => {}
                Rule::Anybody | Rule::User | Rule::See | Rule::Read | Rule::Change => {
                    requester.subject = by_certificate(user);
                }
                Rule::DataServer | Rule::Inspect | Rule::Backup | Rule::Command => {
                    return Err(denied("this call is not for gateways"));
                }
            },
            // The DataServer's id is in the message body, so the handler checks whether this old DataServer is allowed.
            ClaimedIdentity::Old(_) if rule == Rule::DataServer => {}
            ClaimedIdentity::Old(user) | ClaimedIdentity::User(user) => match rule {
                Rule::DataServer => return Err(denied("only DataServers send heartbeats")),
                Rule::Gateway => return Err(denied("only a gateway gets keys")),
                _ => requester.subject = by_certificate(user),
            },
            ClaimedIdentity::Token(..) => return Err(Failure::Unauthenticated("the token was not verified")),
        }
        Ok(requester)
    }

    /// Admits a call that can only be checked by reading the state: a call with a token, or one that requires an
    /// administrator.
    async fn verify(
        &self,
        rule: Rule,
        claim: ClaimedIdentity,
        by_policy: ByPolicy,
        deadline: Option<Deadline>,
        address: Option<IpAddr>,
    ) -> Result<Requester, Failure> {
        let call = Call::within(deadline.unwrap_or_else(|| Deadline::within(self.settings.request_timeout)));
        let mut requester = match claim {
            ClaimedIdentity::Token(text, by_server) => {
                let subject = self
                    .verify_token(&call, &text, address.filter(|_| !by_server))
                    .await?;
                if matches!(rule, Rule::DataServer | Rule::Gateway) {
                    return Err(denied("this call needs the certificate of a server"));
                }
                let mut requester = Requester::new(rule);
                requester.subject = subject;
                requester
            }
            claim => self.admit(rule, claim)?,
        };
        by_policy.apply_to(&mut requester.subject);
        if needs_root(rule) {
            // Status calls skip the read permit, so that a node can report its status while there is no leader.
            if !matches!(rule, Rule::Status) {
                self.neighbours.raft_node.await_read(&call).await?;
            }
            if rule == Rule::Backup {
                self.scanner
                    .state
                    .read(|view| check_backup(view, &requester.subject, self.clock.unix_ms()))??;
                return Ok(requester);
            }
            let access = self
                .scanner
                .state
                .read(|view| Access::of(view, &requester.subject, self.clock.unix_ms()))?;
            access?.check_path(Right::Administer, "/")?;
        }
        Ok(requester)
    }

    /// Verifies a token, and returns its user with the token's restrictions.
    async fn verify_token(
        &self,
        call: &Call,
        text: &str,
        address: Option<IpAddr>,
    ) -> Result<Subject, Failure> {
        let wrong = Failure::Unauthenticated("the token is not valid, or its key was deleted");
        let Ok(token) = text.parse::<Token>() else {
            return Err(wrong);
        };
        let mut secret = self.secret_of(token.user(), token.key())?;
        // Failed attempts are counted per address and key, so that one wrong token locks out no other mount on the same
        // machine. An unknown key is not counted: it has no secret to guess, and a mount whose key was deleted must be
        // told so, or it would wait and try again.
        let key = token.key();
        let address = address.filter(|_| secret.is_some());
        if address.is_some_and(|address| self.guesses.are_too_many_at(address, key)) {
            return Err(Failure::TooManyGuesses);
        }
        if secret.is_none() {
            // This node may not know the key yet.
            self.neighbours.raft_node.await_read(call).await?;
            secret = self.secret_of(token.user(), token.key())?;
        }
        let Some((_, used)) = secret.filter(|(secret, _)| token.is_made_with(secret)) else {
            address.inspect(|address| self.guesses.add_at(*address, key));
            return Err(wrong);
        };
        self.neighbours
            .key_uses
            .note(token.user(), &used, self.clock.unix_ms());
        let limit = |limit: &TokenLimit| {
            Ok(match limit {
                TokenLimit::Below(path) => Limit::Below(minfs_proto::path::CleanPath::parse(path)?),
                TokenLimit::ReadOnly => Limit::ReadOnly,
                TokenLimit::Until(ms) => Limit::Until(*ms),
            })
        };
        let limits = token.limits().iter().map(limit);
        Ok(Subject::User(Credential {
            user: token.user().to_owned(),
            key: Some(token.key().to_owned()),
            limits: limits.collect::<Result<_, Failure>>()?,
            by_policy: Vec::new(),
        }))
    }

    /// Returns the decrypted secret and the record of the access key `key` of the user `name`, or `None` if this node
    /// does not know the key.
    pub(crate) fn secret_of(&self, name: &str, key: &str) -> Result<Option<(String, Key)>, Failure> {
        let found = self.scanner.state.read(|view| user(view, name))?;
        let keys = found.map(|user| user.keys).unwrap_or_default();
        match keys.into_iter().find(|known| known.id == key) {
            Some(found) => match self.secrets()?.unseal(&owner_of(name, key), &found.sealed) {
                // The secret was encrypted with a different `secrets.key`. A follower returns the error, because its
                // own file may be wrong and the client can try the leader. On the leader a retry cannot help, so treat
                // the key as unknown.
                Err(SecretsError::OtherKey) if self.neighbours.leadership.borrow().is_leader() => {
                    static LOST: LogThrottle = LogThrottle::new();
                    if LOST.is_due() {
                        log::warn!(
                            "the key {key} of {name} is refused: it was made with another secrets.key. Make a new one with `minfs user key`"
                        );
                    }
                    Ok(None)
                }
                secret => Ok(Some((secret?, found))),
            },
            None => Ok(None),
        }
    }

    /// Writes a refused call to the audit log, and returns its gRPC status.
    fn turn_away(&self, request: &Request<Body>, failure: Failure) -> Status {
        let name = identity_of(request).map(|identity| identity.name);
        let author = Author::of(name.as_deref(), Call::address_of(request));
        let call = request.uri().path().rsplit('/').next().unwrap_or_default();
        self.settings
            .security
            .record
            .turned_away(&author, call, "", &failure);
        self.status(failure, request.extensions().get::<FromOldClient>().is_some())
    }
}

/// Returns the label `user/key` to which the encrypted secret of an access key is bound.
pub fn owner_of(user: &str, key: &str) -> String {
    format!("{user}/{key}")
}
