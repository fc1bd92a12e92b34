//! Replicates the log to one follower. Many append requests are in flight on one stream, and their responses arrive in
//! the same order.
//!
//! [`PeerClient`](super::network::PeerClient) runs the pipeline for openraft, which polls the stream of results.
//!
//! openraft puts the commit index into every request with entries. If the index advances while there are no new
//! entries, it sends an empty request just for that. The pipeline briefly delays such empty requests, and merges them
//! into the next request with entries. It also limits how often the follower is told a new commit index ([`Commits`]).
//! A follower that must serve a read meanwhile learns the commit index from the heartbeat that confirms the read.
//!
//! Invariants:
//!
//! - The stream of results owns openraft's stream of requests, and the transport never does. So dropping the results
//!   releases openraft's log reader at once, whatever the connection is doing.
//! - The number and size of the requests in flight are limited.
//! - Each request that is sent has exactly one result, in order.

use std::collections::VecDeque;
use std::pin::Pin;
use std::time::Duration;

use futures::{Stream, StreamExt};
use minfs_proto::raft as pb;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};
use tonic::{Status, Streaming};

use super::convert::{DecodeError, Span, ToProto, append_result};
use super::read_index::{Confirmations, Sent};
use super::types::{EntryPayload, NodeId, TypeConfig};

/// The maximum number of requests in flight.
pub(super) const MAX_REQUESTS: usize = 64;

/// No further request is sent while this many bytes of entries are in flight. This is enough to keep the follower's
/// disk busy. More would delay the responses, which shortens the leader's lease, because the lease counts from when a
/// request was sent.
const MAX_BYTES: usize = 8 << 20;

/// How long the newest commit index may be withheld from a follower that serves no reads. The follower then applies all
/// newly committed entries in one transaction, which costs little more than applying one. And while a client writes
/// sequentially, no extra requests are needed just for the commit index.
const COMMIT_DELAY: Duration = Duration::from_millis(10);

/// The follower is told the commit index early once this many bytes of entries were sent. Applying this much takes it a
/// few milliseconds, during which it does not answer the leader.
const COMMIT_BYTES: usize = 32 << 10;

/// The reason why replication on a stream failed before all requests were answered.
#[derive(Debug, thiserror::Error)]
pub(super) enum PipelineError {
    #[error("{0}")]
    Refused(Status),
    #[error("no response for {0:?}")]
    Timeout(Duration),
    #[error("the peer closed the stream")]
    Closed,
    #[error("response without a request")]
    Unexpected,
    #[error("{0}")]
    Malformed(#[from] DecodeError),
}

/// One stream of append requests and its responses.
pub(super) struct Pipeline<S> {
    /// openraft's requests. `None` after the last one.
    input: Option<S>,
    /// The channel that feeds the gRPC stream. `None` after the last request.
    requests: Option<mpsc::Sender<pb::AppendRequest>>,
    responses: Streaming<pb::AppendResponse>,
    /// The newest request without entries that is not sent yet. It has the highest commit index, so it replaces earlier ones.
    delayed: Option<AppendEntriesRequest<TypeConfig>>,
    /// The timer after which `delayed` is sent. It is reused, because resetting a timer is cheaper than creating one
    /// for each entry.
    delay: Pin<Box<Sleep>>,
    /// The requests that are sent and not answered, oldest first.
    under_way: VecDeque<UnderWay>,
    bytes_under_way: usize,
    commits: Commits,
    /// How long the follower may take for the next response.
    timeout: Duration,
    /// Since when the pipeline waits for the oldest request under way.
    waiting_since: Instant,
    follower: NodeId,
    confirmations: Confirmations,
}

struct UnderWay {
    span: Span,
    sent: Sent,
    bytes: usize,
}

/// Decides which requests tell the follower a commit index.
#[derive(Default)]
pub(super) struct Commits {
    /// When the follower was last sent a commit index.
    told: Option<Instant>,
    /// The bytes of entries that were sent since the follower last got a commit index.
    bytes: usize,
}

impl Commits {
    /// Removes the commit index from a request with entries, if the follower got a commit index less than
    /// [`COMMIT_DELAY`] ago and fewer than `COMMIT_BYTES` bytes were sent since. openraft sends another request with a
    /// commit index as soon as these entries are committed. `bytes` is the size of the request's entries.
    pub(super) fn limit(
        &mut self,
        request: &mut AppendEntriesRequest<TypeConfig>,
        bytes: usize,
        now: Instant,
    ) {
        let is_early = self.told.is_some_and(|told| now - told < COMMIT_DELAY) && self.bytes < COMMIT_BYTES;
        if is_early && !request.entries.is_empty() {
            request.leader_commit = None;
        } else {
            (self.told, self.bytes) = (Some(now), 0);
        }
        self.bytes += bytes;
    }
}

impl<S> Pipeline<S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    /// Sends the requests of `input` into `requests`, which has a capacity of [`MAX_REQUESTS`]. Takes their responses from
    /// `responses`.
    pub(super) fn new(
        input: S,
        requests: mpsc::Sender<pb::AppendRequest>,
        responses: Streaming<pb::AppendResponse>,
        timeout: Duration,
        follower: NodeId,
        confirmations: Confirmations,
    ) -> Self {
        Pipeline {
            input: Some(input),
            requests: Some(requests),
            responses,
            delayed: None,
            delay: Box::pin(tokio::time::sleep(COMMIT_DELAY)),
            under_way: VecDeque::new(),
            bytes_under_way: 0,
            commits: Commits::default(),
            timeout,
            waiting_since: Instant::now(),
            follower,
            confirmations,
        }
    }

    /// The results in the order of the requests. Ends with the input, or after the first error.
    pub(super) fn results(self) -> impl Stream<Item = Result<AppendResult<TypeConfig>, PipelineError>> {
        futures::stream::unfold(Some(self), |pipeline| async move {
            let mut pipeline = pipeline?;
            match pipeline.next().await? {
                Ok(result) => Some((Ok(result), Some(pipeline))),
                Err(e) => Some((Err(e), None)),
            }
        })
    }

    async fn next(&mut self) -> Option<Result<AppendResult<TypeConfig>, PipelineError>> {
        enum Event {
            Response(Result<Option<pb::AppendResponse>, Status>),
            Request(Option<AppendEntriesRequest<TypeConfig>>),
            DelayEnded,
            Timeout,
        }
        loop {
            let room = self.under_way.len() < MAX_REQUESTS && self.bytes_under_way < MAX_BYTES;

            let event = tokio::select! {
                biased;
                response = self.responses.message() => Event::Response(response),
                request = next_of(&mut self.input), if room && self.input.is_some() => Event::Request(request),
                () = &mut self.delay, if room && self.delayed.is_some() => Event::DelayEnded,
                () = tokio::time::sleep_until(self.waiting_since + self.timeout),
                    if self.input.is_none() || !self.under_way.is_empty() => Event::Timeout,
            };
            match event {
                Event::Response(Ok(Some(response))) => return Some(self.receive(response)),
                Event::Response(Ok(None)) if self.input.is_none() && self.under_way.is_empty() => {
                    return None;
                }
                Event::Response(Ok(None)) => return Some(Err(PipelineError::Closed)),
                Event::Response(Err(status)) => return Some(Err(PipelineError::Refused(status))),
                Event::Request(Some(request)) => {
                    if self.send_or_delay(request).is_err() {
                        return Some(Err(PipelineError::Closed));
                    }
                }
                Event::DelayEnded => {
                    if self.send_delayed().is_err() {
                        return Some(Err(PipelineError::Closed));
                    }
                }
                Event::Request(None) => {
                    if self.send_delayed().is_err() {
                        return Some(Err(PipelineError::Closed));
                    }
                    self.input = None;
                    self.requests = None; // the follower sees the end and closes its side
                    if self.under_way.is_empty() {
                        self.waiting_since = Instant::now();
                    }
                }
                // All requests are answered: it does not matter that the follower keeps its side open.
                Event::Timeout if self.under_way.is_empty() => return None,
                Event::Timeout => return Some(Err(PipelineError::Timeout(self.timeout))),
            }
        }
    }

    /// Sends a request at once if it contains entries. A request without entries is delayed, so that it can be merged
    /// into the next request.
    fn send_or_delay(&mut self, request: AppendEntriesRequest<TypeConfig>) -> Result<(), PipelineError> {
        let can_merge =
            |delayed: &AppendEntriesRequest<TypeConfig>| delayed.prev_log_id == request.prev_log_id;
        if self.delayed.as_ref().is_some_and(|delayed| !can_merge(delayed)) {
            self.send_delayed()?;
        }
        let replaced = self.delayed.take();
        if !request.entries.is_empty() {
            return self.send(request);
        }
        if replaced.is_none() {
            self.delay.as_mut().reset(Instant::now() + COMMIT_DELAY);
        }
        self.delayed = Some(request);
        Ok(())
    }

    fn send_delayed(&mut self) -> Result<(), PipelineError> {
        match self.delayed.take() {
            Some(request) => self.send(request),
            None => Ok(()),
        }
    }

    fn send(&mut self, mut request: AppendEntriesRequest<TypeConfig>) -> Result<(), PipelineError> {
        let now = Instant::now();
        let entries = request.entries.iter();
        let bytes = entries.map(|entry| payload_bytes(&entry.payload)).sum();
        self.commits.limit(&mut request, bytes, now);
        if self.under_way.is_empty() {
            self.waiting_since = now;
        }
        self.under_way.push_back(UnderWay {
            span: Span::of(&request),
            sent: Sent::now(&request),
            bytes,
        });
        self.bytes_under_way += bytes;
        // The channel has room for all requests under way. So this fails only when the call has ended.
        let requests = self.requests.as_ref().ok_or(PipelineError::Closed)?;
        requests
            .try_send(request.to_proto())
            .map_err(|_| PipelineError::Closed)
    }

    /// Turns a response into the result of the oldest request under way.
    fn receive(&mut self, response: pb::AppendResponse) -> Result<AppendResult<TypeConfig>, PipelineError> {
        let UnderWay { span, sent, bytes } = self.under_way.pop_front().ok_or(PipelineError::Unexpected)?;
        self.bytes_under_way -= bytes;
        self.waiting_since = Instant::now();
        let result = append_result(response, span)?;
        self.confirmations.record(self.follower, sent, &result);
        Ok(result)
    }
}

async fn next_of<S: Stream + Unpin>(input: &mut Option<S>) -> Option<S::Item> {
    match input {
        Some(input) => input.next().await,
        None => None,
    }
}

fn payload_bytes(payload: &EntryPayload) -> usize {
    match payload {
        EntryPayload::Normal(batch) => batch.0.len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}
