//! The requests and responses between peers: append, vote and leadership transfer.

use minfs_proto::raft as pb;
use openraft::LogIdOptionExt;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};

use super::{DecodeError, FromProto, ToProto, entry, optional_log_id, require};
use crate::types::{LogId, TypeConfig, Vote};

// --- append ---

/// The log ids of an append request: the one before its entries, and the last one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub prev: Option<LogId>,
    pub last: Option<LogId>,
}

impl Span {
    pub(crate) fn of(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        let last = request
            .entries
            .last()
            .map(|entry| entry.log_id)
            .or(request.prev_log_id);
        Span {
            prev: request.prev_log_id,
            last,
        }
    }
}

impl ToProto for AppendEntriesRequest<TypeConfig> {
    type Proto = pb::AppendRequest;

    fn to_proto(self) -> pb::AppendRequest {
        let entries = Vec::from_iter(self.entries.into_iter().map(ToProto::to_proto));
        pb::AppendRequest {
            clock_ms: 0,
            crc32c: crc32c_of(&entries),
            vote: Some(self.vote.to_proto()),
            prev_log_id: self.prev_log_id.map(ToProto::to_proto),
            entries,
            leader_commit: self.leader_commit.map(ToProto::to_proto),
        }
    }
}

/// Returns the checksum of the batches in `entries`, or `None` for a heartbeat.
fn crc32c_of(entries: &[pb::Entry]) -> Option<u32> {
    if entries.is_empty() {
        return None;
    }
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    for entry in entries {
        if let Some(pb::entry::Payload::Batch(batch)) = &entry.payload {
            digest.update(batch);
        }
    }
    Some(digest.finalize() as u32)
}

impl FromProto<pb::AppendRequest> for AppendEntriesRequest<TypeConfig> {
    fn from_proto(request: pb::AppendRequest) -> Result<Self, DecodeError> {
        // A leader whose release is too old sends no checksum. Its entries are accepted, so that this node can still
        // authenticate its clients, and tell them why it refuses their changes.
        if request.crc32c.is_some() && request.crc32c != crc32c_of(&request.entries) {
            return Err(DecodeError::Damaged);
        }
        let vote: Vote = FromProto::from_proto(require(request.vote, "AppendRequest", "vote")?)?;
        let prev_log_id = optional_log_id(request.prev_log_id)?;
        let mut entries = Vec::with_capacity(request.entries.len());
        let mut previous = prev_log_id;
        for message in request.entries {
            let entry = entry(message)?;
            let follows = entry.log_id.index == previous.next_index()
                && previous.is_none_or(|previous| previous.leader_id <= entry.log_id.leader_id);
            if !follows {
                return Err(DecodeError::Gap {
                    previous: previous.map_or_else(|| "none".to_owned(), |id| id.to_string()),
                    found: entry.log_id.to_string(),
                });
            }
            previous = Some(entry.log_id);
            entries.push(entry);
        }
        let older = |id: LogId| id.leader_id > vote.leader_id;
        if !vote.committed || previous.is_some_and(older) {
            return Err(DecodeError::NotALeader(vote.to_string()));
        }
        let leader_commit = optional_log_id(request.leader_commit)?;
        Ok(AppendEntriesRequest {
            vote,
            prev_log_id,
            entries,
            leader_commit,
        })
    }
}

impl From<AppendResult<TypeConfig>> for AppendOutcome {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        let outcome = match result {
            Ok(Some(matching)) => pb::append_response::Outcome::PartialSuccess(matching.to_proto()),
            Ok(None) => pb::append_response::Outcome::Success(true),
            // The message has no field for the hint. Without one, the leader finds the common entry by a binary search.
            Err(AppendError::Conflict { log_id, hint: _ }) => {
                pb::append_response::Outcome::Conflict(log_id.to_proto())
            }
            Err(AppendError::HigherVote(vote)) => pb::append_response::Outcome::HigherVote(vote.to_proto()),
        };
        AppendOutcome(pb::AppendResponse {
            clock_ms: 0,
            outcome: Some(outcome),
        })
    }
}

/// The response to an append request.
pub(crate) struct AppendOutcome(pub pb::AppendResponse);

/// Converts a follower's response to an append request into openraft's result. `span` contains the log ids of that
/// request.
///
/// # Errors
/// The response is invalid, or impossible for this request.
pub(crate) fn append_result(
    response: pb::AppendResponse,
    span: Span,
) -> Result<AppendResult<TypeConfig>, DecodeError> {
    use pb::append_response::Outcome;
    match require(response.outcome, "AppendResponse", "outcome")? {
        Outcome::Success(true) => Ok(Ok(span.last)),
        Outcome::Success(false) => Err(DecodeError::Mismatch("neither success nor a refusal")),
        Outcome::PartialSuccess(matching) => {
            let matching = LogId::from_proto(matching)?;
            if Some(matching) < span.prev || Some(matching) > span.last {
                return Err(DecodeError::Mismatch("success for entries that were not sent"));
            }
            Ok(Ok(Some(matching)))
        }
        // A request without `prev_log_id` matches every log, so it cannot conflict. openraft relies on that.
        Outcome::Conflict(_) => match span.prev {
            Some(log_id) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            None => Err(DecodeError::Mismatch("conflict without a predecessor")),
        },
        Outcome::HigherVote(vote) => Ok(Err(AppendError::HigherVote(Vote::from_proto(vote)?))),
    }
}

// --- votes ---

impl ToProto for VoteRequest<TypeConfig> {
    type Proto = pb::VoteRequest;

    fn to_proto(self) -> pb::VoteRequest {
        pb::VoteRequest {
            vote: Some(self.vote.to_proto()),
            last_log_id: self.last_log_id.map(ToProto::to_proto),
            transferred_by: self.leadership_transfer_from.map(ToProto::to_proto),
        }
    }
}

impl FromProto<pb::VoteRequest> for VoteRequest<TypeConfig> {
    fn from_proto(request: pb::VoteRequest) -> Result<Self, DecodeError> {
        let vote = FromProto::from_proto(require(request.vote, "VoteRequest", "vote")?)?;
        let mut decoded = VoteRequest::new(vote, optional_log_id(request.last_log_id)?);
        decoded.leadership_transfer_from = request.transferred_by.map(Vote::from_proto).transpose()?;
        Ok(decoded)
    }
}

impl ToProto for VoteResponse<TypeConfig> {
    type Proto = pb::VoteResponse;

    fn to_proto(self) -> pb::VoteResponse {
        pb::VoteResponse {
            vote: Some(self.vote.to_proto()),
            granted: self.vote_granted,
            last_log_id: self.last_log_id.map(ToProto::to_proto),
        }
    }
}

impl FromProto<pb::VoteResponse> for VoteResponse<TypeConfig> {
    fn from_proto(response: pb::VoteResponse) -> Result<Self, DecodeError> {
        let vote: Vote = FromProto::from_proto(require(response.vote, "VoteResponse", "vote")?)?;
        Ok(VoteResponse::new(
            vote,
            optional_log_id(response.last_log_id)?,
            response.granted,
        ))
    }
}

// --- leadership transfer ---

impl ToProto for TransferLeaderRequest<TypeConfig> {
    type Proto = pb::TransferLeaderRequest;

    fn to_proto(self) -> pb::TransferLeaderRequest {
        pb::TransferLeaderRequest {
            from_leader: Some((*self.from_leader()).to_proto()),
            to: *self.to_node_id(),
            last_log_id: self.last_log_id().copied().map(ToProto::to_proto),
        }
    }
}

impl FromProto<pb::TransferLeaderRequest> for TransferLeaderRequest<TypeConfig> {
    fn from_proto(request: pb::TransferLeaderRequest) -> Result<Self, DecodeError> {
        let from = FromProto::from_proto(require(
            request.from_leader,
            "TransferLeaderRequest",
            "from_leader",
        )?)?;
        Ok(TransferLeaderRequest::new(
            from,
            request.to,
            optional_log_id(request.last_log_id)?,
        ))
    }
}

impl From<TransferLeaderResponse<TypeConfig>> for TransferOutcome {
    fn from(response: TransferLeaderResponse<TypeConfig>) -> Self {
        TransferOutcome(match response {
            Ok(()) => pb::TransferLeaderResponse {
                accepted: true,
                reason: String::new(),
            },
            Err(e) => pb::TransferLeaderResponse {
                accepted: false,
                reason: e.to_string(),
            },
        })
    }
}

/// The response to a leadership transfer.
pub(crate) struct TransferOutcome(pub pb::TransferLeaderResponse);
