//! The ways in which a request can fail, and the gRPC status for each. Only [`status_of`] chooses the status.
//!
//! On `UNAVAILABLE`, `DEADLINE_EXCEEDED`, `ABORTED` and `INTERNAL`, old clients look up the leader again and retry
//! once. The codes are therefore used as follows:
//!
//! - A mistake of the client never gets one of these codes. The trailer [`metadata::REASON`] identifies the mistake.
//! - `UNAVAILABLE` means that nothing has changed, and that the request may succeed later or on another node. The
//!   trailer [`metadata::LEADER`] contains the leader's address if it is known.
//! - `DEADLINE_EXCEEDED` means that the change may or may not have happened.

use std::fmt;
use std::time::Duration;

use minfs_daemon::connections::Exhausted;
use minfs_proto::data::heartbeat::LACKS_SERVED_STATE;
use minfs_proto::dfs::SimpleResponse;
use minfs_proto::errors::causes::FailureKind;
use minfs_proto::path::InvalidPath;
use minfs_proto::transport::metadata;
use minfs_proto::v1;
use minfs_security::SecretsError;
use minfs_security::transport::old_clients::address_for_old_clients;
use minfs_state::domain::command::{Outcome, Refusal, RefusalKind};
use minfs_state::storage::StorageError;
use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

use crate::data_servers::messages::HeartbeatError;
use crate::raft_node::messages::{Leader, ProposeError, ReadError};

/// The maximum length of an error message after encoding, in bytes. gRPC sends the message in a header, and clients
/// limit headers to 8 KiB.
const MAX_MESSAGE: usize = 2048;

/// Why an actor of this node has not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NoAnswer {
    /// The actor had already stopped when the message was to be sent, so the message had no effect.
    #[error("{0} has stopped")]
    NotAsked(&'static str),
    /// The actor stopped after the message was sent, and before it replied.
    #[error("{0} stopped before it answered")]
    Stopped(&'static str),
    /// The request's deadline passed before the actor replied.
    #[error("{actor} did not answer within {} s", .timeout.as_millis() as f64 / 1000.0)]
    TimedOut {
        /// The name of the actor.
        actor: &'static str,
        /// The total time that the request was allowed to take.
        timeout: Duration,
    },
}

/// Why a request fails.
#[derive(Debug)]
pub(super) enum Failure {
    /// The request is invalid or not allowed, for the reason in the `Refusal`.
    Refused(Refusal),
    /// A proposal failed.
    Propose(ProposeError),
    /// The Raft node does not permit a read now.
    Read(ReadError),
    /// The registry refused a heartbeat.
    Heartbeat(HeartbeatError),
    /// The calling DataServer has seen a version of the state that this node never had, so this node may be running on
    /// an outdated copy.
    OutdatedState,
    /// The state cannot be read.
    Storage(StorageError),
    /// Only the leader can answer. This node does not lead and may not forward the request.
    NotLeader(Option<Leader>),
    /// The request was forwarded, and the leader did not answer.
    LeaderUnreachable {
        /// The leader.
        leader: Box<Leader>,
        /// What went wrong.
        why: String,
    },
    /// The request was forwarded, and the leader answered with this status.
    LeaderRefused(Status),
    /// An actor of this node did not answer; nothing was changed.
    NoAnswer(NoAnswer),
    /// This node cannot answer yet, for the given reason. For example, a new leader may still be waiting for block
    /// reports.
    NotReady(&'static str),
    /// Too many requests are under way.
    TooManyRequests,
    /// The request or its answer does not fit into the memory that is free for them.
    NoMemory,
    /// Too many connections are open.
    TooManyConnections,
    /// The request or its response took too long.
    TooSlow,
    /// The RPC is deprecated, and is not implemented.
    Deprecated,
    /// The caller has presented no valid credentials.
    Unauthenticated(&'static str),
    /// Too many invalid tokens have come from the caller's address.
    TooManyGuesses,
}

impl From<InvalidPath> for Failure {
    fn from(error: InvalidPath) -> Self {
        Refusal::from(error).into()
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Failure::Refused(refusal)
    }
}

impl From<v1::Refusal> for Failure {
    fn from(refusal: v1::Refusal) -> Self {
        Failure::Refused(refusal.into())
    }
}

impl From<StorageError> for Failure {
    fn from(error: StorageError) -> Self {
        Failure::Storage(error)
    }
}

impl From<SecretsError> for Failure {
    /// Logs the error, which an operator must fix. The client gets a retryable failure, because another node may have
    /// the right key.
    fn from(error: SecretsError) -> Self {
        log::error!("a key cannot be used: {error}");
        Failure::NotReady("this MetaServer cannot decrypt keys: see its log")
    }
}

impl From<Exhausted> for Failure {
    fn from(_: Exhausted) -> Self {
        Failure::NoMemory
    }
}

impl From<NoAnswer> for Failure {
    fn from(no_answer: NoAnswer) -> Self {
        Failure::NoAnswer(no_answer)
    }
}

impl Failure {
    /// Returns the failure for an outcome that does not match the kind of request. This happens if the client has
    /// already used its request id for a different request.
    pub(super) fn reused_request_id(outcome: &Outcome) -> Self {
        let message = format!("the request id was used for another request, whose outcome was {outcome:?}");
        Refusal::invalid_argument(message).into()
    }

    /// Whether the caller may not do what it asked for.
    pub(super) fn is_denial(&self) -> bool {
        matches!(describe(self).0, Code::PermissionDenied | Code::Unauthenticated)
    }

    /// Returns the detail that clients need, in addition to the status code, to react to this failure.
    fn cause(&self) -> Option<FailureKind<'_>> {
        match self {
            Failure::Propose(ProposeError::NoSpace(_)) => Some(FailureKind::MetadataFull),
            Failure::OutdatedState => Some(FailureKind::OutdatedState),
            Failure::LeaderRefused(status) => FailureKind::of(status),
            _ => None,
        }
    }

    /// The address of the leader, when the failure names one.
    fn leader_addr(&self) -> Option<&str> {
        match self {
            Failure::Propose(ProposeError::NotLeader(leader))
            | Failure::Read(ReadError::NoLeader(leader))
            | Failure::NotLeader(leader) => leader.as_ref().map(|leader| leader.node.grpc_addr.as_str()),
            Failure::LeaderUnreachable { leader, .. } => Some(&leader.node.grpc_addr),
            Failure::LeaderRefused(status) => status.metadata().get(metadata::LEADER)?.to_str().ok(),
            _ => None,
        }
    }
}

/// Returns the response for a successful change that has no result. Failures are always reported as gRPC statuses,
/// never as `success: false`.
pub(super) fn success() -> SimpleResponse {
    SimpleResponse {
        success: true,
        message: String::new(),
    }
}

/// Converts a failure into a gRPC status. `leader` is the address of the leader that this node knows. If the failure
/// itself names a leader, that leader takes precedence.
pub(super) fn status_of(failure: Failure, leader: Option<&str>) -> Status {
    let (code, message) = describe(&failure);
    let mut status = Status::from(v1::Refusal::new(code, shortened(&message)));
    if let Some(cause) = failure.cause() {
        status = cause.mark(status);
    }
    // Do not redirect after `NotReady`. It typically comes from the leader itself, so an immediate retry at the leader
    // would not help.
    if code == Code::Unavailable && !matches!(failure, Failure::NotReady(_)) {
        let address = failure.leader_addr().or(leader);
        let address = address.filter(|address| !address.is_empty());
        if let Some(Ok(value)) = address.map(MetadataValue::try_from) {
            status.metadata_mut().insert(metadata::LEADER, value);
        }
    }
    status
}

/// Replaces the leader's address in a status with the leader's address for old clients.
pub(super) fn for_old_clients(mut status: Status) -> Status {
    let leader = status.metadata().get(metadata::LEADER);
    let leader = leader
        .and_then(|leader| leader.to_str().ok())
        .map(address_for_old_clients);
    if let Some(Ok(leader)) = leader.map(MetadataValue::try_from) {
        status.metadata_mut().insert(metadata::LEADER, leader);
    }
    status
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        describe(self).1.fmt(f)
    }
}

/// Returns the gRPC status code for a kind of refusal.
pub(super) fn code_of(kind: RefusalKind) -> Code {
    match kind {
        RefusalKind::InvalidArgument => Code::InvalidArgument,
        RefusalKind::NotFound => Code::NotFound,
        RefusalKind::AlreadyExists => Code::AlreadyExists,
        RefusalKind::FailedPrecondition => Code::FailedPrecondition,
        RefusalKind::PermissionDenied => Code::PermissionDenied,
    }
}

fn describe(failure: &Failure) -> (Code, String) {
    match failure {
        Failure::Refused(refusal)
        | Failure::Propose(ProposeError::Refused(refusal))
        | Failure::Heartbeat(HeartbeatError::Refused(refusal)) => {
            (code_of(refusal.kind), refusal.message.clone())
        }
        Failure::Propose(error @ (ProposeError::NotLeader(_) | ProposeError::Unavailable(_))) => {
            (Code::Unavailable, error.to_string())
        }
        Failure::Propose(error @ ProposeError::Unknown(_)) => (Code::DeadlineExceeded, error.to_string()),
        Failure::Propose(error @ (ProposeError::Overloaded | ProposeError::NoSpace(_))) => {
            (Code::ResourceExhausted, error.to_string())
        }
        Failure::Read(error @ (ReadError::NoLeader(_) | ReadError::Unavailable(_))) => {
            (Code::Unavailable, error.to_string())
        }
        Failure::Read(error @ ReadError::Overloaded) => (Code::ResourceExhausted, error.to_string()),
        Failure::Heartbeat(
            error @ (HeartbeatError::NotLeader
            | HeartbeatError::Unavailable(_)
            | HeartbeatError::NewProcess(_)),
        ) => (Code::Unavailable, error.to_string()),
        Failure::OutdatedState => (Code::Unavailable, LACKS_SERVED_STATE.to_owned()),
        // Only reads fail this way, so nothing was changed. The fault lies with this node's disk, not with the request,
        // so the client should try another node.
        Failure::Storage(error) => (
            Code::Unavailable,
            format!("the state of this node cannot be read: {error}"),
        ),
        Failure::NotLeader(_) => (Code::Unavailable, "not the leader".to_owned()),
        Failure::LeaderUnreachable { leader, why } => (
            Code::Unavailable,
            format!("the leader {} cannot be reached: {why}", leader.node.name),
        ),
        Failure::LeaderRefused(status) => (status.code(), status.message().to_owned()),
        Failure::NoAnswer(no_answer) => (Code::Unavailable, no_answer.to_string()),
        Failure::NotReady(why) => (Code::Unavailable, (*why).to_owned()),
        Failure::TooManyRequests => (Code::ResourceExhausted, "too many requests in flight".to_owned()),
        Failure::NoMemory => (
            Code::ResourceExhausted,
            "the answer needs more memory than is free for answers".to_owned(),
        ),
        Failure::TooManyConnections => (Code::ResourceExhausted, "too many connections".to_owned()),
        Failure::TooSlow => (Code::DeadlineExceeded, "the request took too long".to_owned()),
        Failure::Unauthenticated(why) => (Code::Unauthenticated, (*why).to_owned()),
        Failure::TooManyGuesses => (
            Code::ResourceExhausted,
            "too many wrong tokens came from this address: try again in some seconds".to_owned(),
        ),
        // FAILED_PRECONDITION would suggest that the client can fix something. Clients retry neither of the two codes.
        Failure::Deprecated => (
            Code::Unimplemented,
            "deprecated, Raft handles log replication automatically".to_owned(),
        ),
    }
}

/// Truncates a message so that it fits into a header. The calculation allows for tonic's percent-encoding, which turns
/// one byte into up to three.
fn shortened(message: &str) -> String {
    let encoded_len = |c: char| {
        if c.is_ascii_alphanumeric() {
            1
        } else {
            3 * c.len_utf8()
        }
    };
    if message.chars().map(encoded_len).sum::<usize>() <= MAX_MESSAGE {
        return message.to_owned();
    }
    let mut taken = 0;
    let shown: String = message
        .chars()
        .take_while(|&c| {
            taken += encoded_len(c);
            taken <= MAX_MESSAGE - 64
        })
        .collect();
    format!("{shown}… ({} bytes)", message.len())
}

#[cfg(test)]
mod tests {
    use minfs_raft::types::Node;

    use super::*;

    fn leader() -> Leader {
        Leader {
            id: 7,
            node: Node {
                name: "meta-9091".into(),
                raft_addr: "localhost:10091".into(),
                grpc_addr: "localhost:9091".into(),
                ..Node::default()
            },
        }
    }

    fn hint(status: &Status) -> Option<&str> {
        status
            .metadata()
            .get(metadata::LEADER)
            .map(|value| value.to_str().unwrap())
    }

    fn no_answer() -> Failure {
        Failure::NoAnswer(NoAnswer::TimedOut {
            actor: "the scheduler",
            timeout: Duration::from_millis(2500),
        })
    }

    #[test]
    fn a_cause_is_in_a_trailer_also_if_the_request_was_forwarded() {
        for (failure, word) in [
            (
                Failure::Propose(ProposeError::NoSpace("x".into())),
                Some("metadata_full"),
            ),
            (Failure::OutdatedState, Some("outdated_state")),
            (Failure::Propose(ProposeError::Overloaded), None),
        ] {
            let status = status_of(Failure::LeaderRefused(status_of(failure, None)), None);
            let found = status.metadata().get(metadata::CAUSE);
            assert_eq!(found.map(|word| word.to_str().unwrap()), word);
        }
    }

    #[test]
    fn every_failure_has_its_status() {
        use Code::*;
        let refusal = |kind| Refusal {
            kind,
            message: "m".into(),
        };
        let refused = |kind| Failure::Refused(refusal(kind));
        let storage = || StorageError::Corrupt("entry: no".into());
        for (failure, code, message) in [
            (refused(RefusalKind::InvalidArgument), InvalidArgument, "m"),
            (refused(RefusalKind::NotFound), NotFound, "m"),
            (refused(RefusalKind::AlreadyExists), AlreadyExists, "m"),
            (refused(RefusalKind::FailedPrecondition), FailedPrecondition, "m"),
            (
                Failure::Propose(ProposeError::Refused(refusal(RefusalKind::FailedPrecondition))),
                FailedPrecondition,
                "m",
            ),
            (
                Failure::Propose(ProposeError::NotLeader(None)),
                Unavailable,
                "not the leader",
            ),
            (
                Failure::Propose(ProposeError::Unavailable("x".into())),
                Unavailable,
                "x",
            ),
            (
                Failure::Propose(ProposeError::Unknown("x".into())),
                DeadlineExceeded,
                "outcome unknown: x",
            ),
            (
                Failure::Propose(ProposeError::Overloaded),
                ResourceExhausted,
                "too many proposals in flight",
            ),
            (
                Failure::Propose(ProposeError::NoSpace("x".into())),
                ResourceExhausted,
                "x",
            ),
            (
                Failure::Read(ReadError::NoLeader(None)),
                Unavailable,
                "no leader can be reached",
            ),
            (
                Failure::Read(ReadError::Unavailable("x".into())),
                Unavailable,
                "x",
            ),
            (
                Failure::Read(ReadError::Overloaded),
                ResourceExhausted,
                "too many reads in flight",
            ),
            (
                Failure::Heartbeat(HeartbeatError::NotLeader),
                Unavailable,
                "not the leader",
            ),
            (
                Failure::Heartbeat(HeartbeatError::Unavailable("x".into())),
                Unavailable,
                "x",
            ),
            (
                Failure::Heartbeat(HeartbeatError::Refused(refusal(RefusalKind::InvalidArgument))),
                InvalidArgument,
                "m",
            ),
            (
                Failure::Storage(storage()),
                Unavailable,
                "the state of this node cannot be read: entry: no",
            ),
            (Failure::NotLeader(None), Unavailable, "not the leader"),
            (
                Failure::LeaderUnreachable {
                    leader: Box::new(leader()),
                    why: "x".into(),
                },
                Unavailable,
                "the leader meta-9091 cannot be reached: x",
            ),
            (Failure::LeaderRefused(Status::not_found("/a")), NotFound, "/a"),
            (
                no_answer(),
                Unavailable,
                "the scheduler did not answer within 2.5 s",
            ),
            (Failure::NotReady("not yet"), Unavailable, "not yet"),
            (
                Failure::TooManyRequests,
                ResourceExhausted,
                "too many requests in flight",
            ),
            (Failure::TooSlow, DeadlineExceeded, "the request took too long"),
            (
                Failure::Deprecated,
                Unimplemented,
                "deprecated, Raft handles log replication automatically",
            ),
        ] {
            let status = status_of(failure, None);
            assert_eq!((status.code(), status.message()), (code, message));
        }
    }

    #[test]
    fn an_unavailable_status_names_the_leader() {
        assert_eq!(hint(&status_of(no_answer(), Some("h:1"))), Some("h:1"));
        assert_eq!(hint(&status_of(no_answer(), Some("bad\nvalue"))), None);

        let named = Failure::Propose(ProposeError::NotLeader(Some(leader())));
        assert_eq!(hint(&status_of(named, Some("h:1"))), Some("localhost:9091"));

        let mistake = Failure::Refused(Refusal::not_found("m"));
        assert_eq!(hint(&status_of(mistake, Some("h:1"))), None);
        let from_the_leader = Failure::NotReady("not yet");
        assert_eq!(hint(&status_of(from_the_leader, Some("h:1"))), None);

        let mut forwarded = Status::unavailable("m");
        let value = "h:2".parse().unwrap();
        forwarded.metadata_mut().insert(metadata::LEADER, value);
        let forwarded = Failure::LeaderRefused(forwarded);
        assert_eq!(hint(&status_of(forwarded, Some("h:1"))), Some("h:2"));
    }

    #[test]
    fn a_long_message_is_cut_to_what_a_header_holds() {
        for c in ["a", "%", "ä", "😀"] {
            let long = format!("not found: /{}", c.repeat(5000));
            let status = status_of(Failure::Refused(Refusal::not_found(&long)), None);
            assert!(status.message().starts_with("not found: /"));
            assert!(status.message().ends_with(&format!("… ({} bytes)", long.len())));
            let headers = status.into_http::<()>().into_parts().0.headers;
            assert!(headers["grpc-message"].len() <= MAX_MESSAGE);
        }
        assert_eq!(
            shortened("directory not empty: /a/b"),
            "directory not empty: /a/b"
        );
    }
}
