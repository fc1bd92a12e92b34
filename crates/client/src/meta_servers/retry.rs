//! Retries an operation on one MetaServer after another, until a server answers or the time is up.
//!
//! Servers crash and leaders change, so a failed attempt is normal. The difficulty is a write that gets no answer: it
//! may have been executed. Repeating it must not execute it twice, and giving up must not claim that nothing happened.
//! So each failure is sorted into one of three classes:
//!
//! | failure | examples | reaction |
//! |---|---|---|
//! | final | `NOT_FOUND`, `ALREADY_EXISTS` | return the error, since every server would answer alike |
//! | not executed | connection refused, `UNAVAILABLE` | try another server |
//! | unknown | a timeout, a broken connection | try another server, and remember the doubt |
//!
//! For example, the leader A crashes while it creates a directory:
//!
//! ```text
//! attempt 1 to A, request id 7f3a   A commits the change and crashes     unknown
//! attempt 2 to B, request id 7f3a   UNAVAILABLE, the leader is C         not executed
//! attempt 3 to C, request id 7f3a   C returns the stored result          success, and not "already exists"
//! ```
//!
//! If the time had run out after attempt 2, the caller would get `OutcomeUnknown`, because of attempt 1.
//!
//! Invariants:
//!
//! - [`Error::Unavailable`] means that nothing happened.
//! - A write carries the same request id in every attempt. If an earlier attempt succeeded, the servers return its
//!   result and do not execute the write again.
//!
//! A write that certainly has not happened gives up somewhat before its deadline. That costs one last chance, but an
//! attempt that the deadline cut off would turn a clear `Unavailable` into `OutcomeUnknown`.
//!
//! The decisions ([`classify`], [`ServerRotation`], [`backoff`]) do no I/O. [`run`] sends and waits.

use std::collections::HashSet;
use std::error::Error as _;
use std::time::Duration;

use futures::future::BoxFuture;
use minfs_net::link::unless_silent;
use minfs_net::{Backoff, with_jitter};
use minfs_proto::errors::causes::FailureKind;
use minfs_proto::errors::refusals;
use minfs_proto::transport::metadata;
use tokio::time::Instant;
use tonic::{Code, ConnectError, Status};

use super::servers::Server;
use crate::Client;
use crate::error::Error;

const HTTP_PORT: &str =
    "this is the port for S3, or for monitoring: a MetaServer has another one, 9090 by default";

/// Whether an operation changes the cluster. Only then does it matter whether a failed attempt was executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OperationKind {
    Read,
    Write,
}

/// Whether a failed attempt was executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptOutcome {
    /// The server did not receive the request, or said that it did not execute it.
    NotExecuted,
    /// The server may have executed the request, or may still do it.
    Unknown,
}

/// What to do after a failed attempt.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Return this error: every server would answer the same.
    Final(Error),
    /// Try another server. `leader` is the address that the status named.
    Retry {
        outcome: AttemptOutcome,
        leader: Option<String>,
    },
}

/// Decides whether a failed attempt should be retried. A status with an error source comes from the local transport,
/// such as a broken connection. A status without a source comes from the server.
pub(crate) fn classify(status: &Status, legacy_server: bool) -> Decision {
    if status.source().is_some() {
        let outcome = if never_connected(status) || is_http_port(status) {
            AttemptOutcome::NotExecuted
        } else {
            AttemptOutcome::Unknown
        };
        return Decision::Retry {
            outcome,
            leader: None,
        };
    }
    match status.code() {
        // By the contract, UNAVAILABLE and RESOURCE_EXHAUSTED mean "not executed", and DEADLINE_EXCEEDED
        // means "outcome unknown".
        Code::Unavailable | Code::ResourceExhausted => {
            let hint = status
                .metadata()
                .get(metadata::LEADER)
                .and_then(|value| value.to_str().ok());
            Decision::Retry {
                outcome: AttemptOutcome::NotExecuted,
                leader: hint.map(str::to_string),
            }
        }
        // A Go server sends errors without a code as UNKNOWN.
        Code::Unknown if legacy_server => Decision::Final(Error::answer(status)),
        // A server that stops during a request sends CANCELLED or UNKNOWN.
        Code::DeadlineExceeded | Code::Cancelled | Code::Unknown => Decision::Retry {
            outcome: AttemptOutcome::Unknown,
            leader: None,
        },
        Code::Ok
        | Code::InvalidArgument
        | Code::NotFound
        | Code::AlreadyExists
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Internal
        | Code::DataLoss
        | Code::Unauthenticated => Decision::Final(Error::answer(status)),
    }
}

/// Whether the connection failed, so that the request was never sent.
fn never_connected(status: &Status) -> bool {
    std::iter::successors(status.source(), |&error| error.source()).any(|error| error.is::<ConnectError>())
}

/// Returns whether the peer has refused HTTP/2, which means that the address is a plain HTTP port and not a gRPC port.
fn is_http_port(status: &Status) -> bool {
    let mut causes = std::iter::successors(status.source(), |&error| error.source());
    causes.any(|error| {
        let reason = error.downcast_ref().and_then(h2::Error::reason);
        reason == Some(h2::Reason::HTTP_1_1_REQUIRED) || minfs_security::refuses_http2(error)
    })
}

/// The message of a status with its root cause, such as "connection refused".
pub(crate) fn describe(status: &Status) -> String {
    if is_http_port(status) {
        return HTTP_PORT.to_owned();
    }
    minfs_security::with_root_cause(status)
}

/// Chooses the MetaServer for each retry: the leader that a response named, or else the next server in the list. Each
/// server is tried once per pass (round) through the list.
#[derive(Debug)]
pub(crate) struct ServerRotation {
    pub(crate) current: usize,
    asked: HashSet<usize>,
    /// Completed rounds. In each round every server is asked once.
    pub(crate) rounds: u32,
}

impl ServerRotation {
    pub(crate) fn from(current: usize) -> Self {
        Self {
            current,
            asked: HashSet::from([current]),
            rounds: 0,
        }
    }

    /// Selects the next of `count` servers, preferring `leader`. Returns `true` if all servers had been tried, so that
    /// a new pass (round) begins.
    pub(crate) fn advance(&mut self, count: usize, leader: Option<usize>) -> bool {
        let not_asked = |index: &usize| !self.asked.contains(index);
        let ahead = (1..count).map(|step| (self.current + step) % count);
        let next = leader
            .filter(not_asked)
            .or_else(|| ahead.into_iter().find(not_asked));
        let new_round = next.is_none();
        if new_round {
            self.rounds += 1;
            self.asked.clear();
        }
        // If all servers have been tried, start the next pass with the leader that the last response named.
        self.current = next.or(leader).unwrap_or((self.current + 1) % count);
        self.asked.insert(self.current);
        new_round
    }
}

/// Returns the pause before the next attempt. Within one pass (round) through the servers, it is at most 20 ms. Between
/// passes, the maximum doubles from 50 ms to 400 ms (an election takes about 1 s).
pub(crate) fn backoff(rounds: u32, new_round: bool) -> Duration {
    if !new_round {
        return Duration::from_millis(20);
    }
    Backoff::new(Duration::from_millis(50), Duration::from_millis(400)).after(rounds.saturating_sub(1))
}

/// A function that sends the operation to one server, and stores the response for the caller. It is not generic, so
/// that the retry loop is compiled only once.
pub(crate) type Attempt<'a> = &'a (dyn Fn(Server) -> BoxFuture<'a, Result<(), Status>> + Sync);

/// Runs `attempt` on one server after the other until one answers or the client's timeout passes.
pub(crate) fn run<'a>(
    client: &'a Client,
    kind: OperationKind,
    attempt: Attempt<'a>,
) -> BoxFuture<'a, Result<(), Error>> {
    Box::pin(until_answered(client, kind, attempt))
}

async fn until_answered(client: &Client, kind: OperationKind, attempt: Attempt<'_>) -> Result<(), Error> {
    let options = client.options();
    let servers = client.servers();
    let deadline = Instant::now() + options.timeout;
    let preferred = servers.preferred();
    // Connections are opened in parallel, but the request goes to one server at a time.
    let first = tokio::time::timeout_at(deadline, servers.first_to_connect()).await;
    let mut rotation = ServerRotation::from(first.unwrap_or(preferred));
    let mut attempt_limit = options.attempt_timeout;
    let mut outcome_unknown = false;
    let mut any_failed = false;
    let mut http_ports = HashSet::new();
    loop {
        let server = servers.get(rotation.current);
        let limit = attempt_limit.min(deadline.saturating_duration_since(Instant::now()));
        // Time out an attempt only while no bytes are flowing. A large message may just need longer on a slow link, and
        // retrying would not help.
        let signs = [&server.link.sent, &server.link.received];
        let answer = tokio::time::timeout_at(deadline, unless_silent(limit, &signs, attempt(server.clone())));
        let answer = answer.await.ok().flatten().ok_or(());
        let failed = answer.as_ref().ok().and_then(|answer| answer.as_ref().err());
        let cause = failed.and_then(FailureKind::of);
        let is_outdated = cause == Some(FailureKind::OutdatedState);
        let is_full = cause == Some(FailureKind::MetadataFull);
        let is_wrong_port = failed.is_some_and(is_http_port);
        let (outcome, leader, message) = match answer {
            Ok(Ok(())) => {
                servers.prefer_instead(preferred, rotation.current);
                client.follow_members(&server, any_failed);
                return Ok(());
            }
            Ok(Err(status)) => match classify(&status, options.legacy_server) {
                Decision::Final(Error::Server { code, message }) if outcome_unknown => {
                    return Err(Error::OutcomeUnknown(format!(
                        "it may have happened: an earlier attempt got no answer, the last one failed with {code:?}: {message}"
                    )));
                }
                // The denial does not prove that nothing happened: the earlier attempt may have run before the key was
                // deleted or the token expired.
                Decision::Final(Error::Denied(message)) if outcome_unknown => {
                    return Err(Error::OutcomeUnknown(format!(
                        "it may have happened: an earlier attempt got no answer, the last one was not allowed: {message}"
                    )));
                }
                Decision::Final(answer) => {
                    servers.prefer_instead(preferred, rotation.current);
                    return Err(answer);
                }
                Decision::Retry { outcome, leader } => (outcome, leader, describe(&status)),
            },
            Err(()) => {
                // The server may need longer, for example for a very large listing.
                attempt_limit *= 2;
                (
                    AttemptOutcome::Unknown,
                    None,
                    format!("no answer within {limit:?}"),
                )
            }
        };
        log::debug!("{}: {message} ({outcome:?}, leader: {leader:?})", server.addr);
        // Log a server with an outdated state here. The caller would not learn of it, because the result comes from a
        // later attempt.
        if is_outdated {
            client.log_denial(&Error::Denied(format!("{}: {message}", server.addr)));
        }
        any_failed = true;
        outcome_unknown |= kind == OperationKind::Write && outcome == AttemptOutcome::Unknown;
        if client.fails_when_full && !outcome_unknown && is_full {
            return Err(refusals::no_room_for_metadata(message).into());
        }
        // If every address turns out to be an HTTP port, fail immediately: retrying cannot fix wrong addresses.
        if is_wrong_port
            && http_ports.insert(rotation.current)
            && http_ports.len() == servers.count()
            && !outcome_unknown
        {
            return Err(Error::Unavailable(format!("{}: {message}", server.addr)));
        }

        let leader = leader.and_then(|addr| client.learn_leader(&addr));
        let new_round = rotation.advance(servers.count(), leader);
        if new_round {
            // Box this future, because it is large and rarely needed.
            Box::pin(client.rediscover(deadline)).await;
        }
        let backoff = with_jitter(backoff(rotation.rounds, new_round));
        let left = deadline.saturating_duration_since(Instant::now());
        // Do not start a write with too little time left: if it were interrupted, its outcome would be
        // unknown.
        let min_attempt_time = match kind {
            OperationKind::Write if !outcome_unknown => options.attempt_timeout.min(options.timeout / 4),
            OperationKind::Write | OperationKind::Read => Duration::ZERO,
        };
        if left <= backoff + min_attempt_time {
            let doubt = if outcome_unknown {
                "it may have happened: "
            } else {
                ""
            };
            let message = format!(
                "{doubt}no answer within {:?} from {}; last, {}: {message}",
                options.timeout,
                servers.addresses().join(", "),
                server.addr
            );
            return Err(if outcome_unknown {
                Error::OutcomeUnknown(message)
            } else {
                Error::Unavailable(message)
            });
        }
        tokio::time::sleep(backoff).await;
    }
}
