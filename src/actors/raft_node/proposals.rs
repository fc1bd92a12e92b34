//! Proposals, and the rules for repeating and answering them.
//!
//! Invariant: each proposal gets exactly one answer, and the answer claims no more than is known. A proposal that was
//! sent and got no clear answer may be in the log. It is sent again only with a request id: the state remembers the id,
//! so the repeat changes nothing and gets the first answer.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

use minfs_state::domain::command::{Applied, Command, Outcome, RequestId};
use minfs_state::encoding::digest_by;
use tokio::sync::oneshot;

use super::messages::{Leader, Propose, ProposeError};

/// The maximum number of commands in one log entry, and also the maximum number of their operations.
pub const MAX_COMMANDS: usize = 1024;

/// How many bytes of commands share a log entry at most. A single larger command gets an entry of its own.
pub const MAX_BYTES: usize = 1 << 20;

/// What a proposal may have changed so far. The [`Waiter`] needs it when the deadline passes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The proposal has changed nothing. It was not sent yet, or every attempt failed before reaching the log.
    None,
    /// The proposal was sent, and may have been applied.
    Unknown,
}

/// A command that waits for its result.
pub struct Proposal {
    /// The command to apply. The leader completes it with [`Proposal::set_time`].
    pub command: Command,
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// If true, the proposal must not be forwarded to another node; see [`Propose::forwarded`].
    pub forwarded: bool,
    /// A token that lives while a throttled caller's log entry is in flight. The queue watches it through a weak
    /// reference.
    pub(super) under_way: Option<Rc<()>>,
    effect: Rc<Cell<Effect>>,
    /// Whether an earlier attempt may have been applied. Once set, this stays true whatever later attempts return.
    earlier_effect_unknown: bool,
    answer: oneshot::Sender<Result<Applied, ProposeError>>,
}

/// The receiver of a [`Proposal`]'s answer.
pub struct Waiter {
    effect: Rc<Cell<Effect>>,
    answer: oneshot::Receiver<Result<Applied, ProposeError>>,
    deadline: Instant,
}

impl Proposal {
    /// A proposal and its waiter.
    pub fn new(message: Propose) -> (Self, Waiter) {
        let Propose {
            op,
            request_id,
            caller,
            deadline,
            forwarded,
        } = message;
        let (sender, receiver) = oneshot::channel();
        let effect = Rc::new(Cell::new(Effect::None));
        let command = Command {
            time_ms: 0,
            request_id,
            digest: 0,
            caller,
            max_file_size: None,
            tenure: None,
            op,
        };
        let proposal = Proposal {
            command,
            deadline,
            forwarded,
            under_way: None,
            effect: effect.clone(),
            earlier_effect_unknown: false,
            answer: sender,
        };
        (
            proposal,
            Waiter {
                effect,
                answer: receiver,
                deadline,
            },
        )
    }

    /// Sends the result to the waiting caller.
    pub fn answer(self, answer: Result<Applied, ProposeError>) {
        let answer = match answer {
            // The state does not store the outcome `Leased` under the request id. So a delayed earlier attempt could
            // still be applied later, and the outcome is unknown.
            Ok(Ok(Outcome::Leased { .. })) if self.earlier_effect_unknown => Err(ProposeError::Unknown(
                "a lease was in the way of its repeat".to_owned(),
            )),
            answer => answer,
        };
        // The caller may have stopped waiting.
        let _ = self.answer.send(answer);
    }

    /// Answers with `error` after an attempt that changed nothing. The answer is `Unknown` if an earlier attempt may
    /// have changed something.
    pub fn reject(self, error: ProposeError) {
        let answer = if self.earlier_effect_unknown {
            ProposeError::Unknown(error.to_string())
        } else {
            error
        };
        self.answer(Err(answer));
    }

    /// Records that the proposal is being sent to openraft or to the leader, so that it may be applied from here on.
    pub fn mark_sent(&self) {
        self.effect.set(Effect::Unknown);
    }

    /// Records that the latest attempt to propose this command has changed nothing.
    pub fn mark_without_effect(&self) {
        self.effect.set(if self.earlier_effect_unknown {
            Effect::Unknown
        } else {
            Effect::None
        });
    }

    /// Records that the latest attempt to propose this command may have been applied, or may still be.
    pub fn mark_effect_unknown(&mut self) {
        self.earlier_effect_unknown = true;
        self.effect.set(Effect::Unknown);
    }

    /// Returns whether the proposal can be retried without the risk of applying it twice.
    pub fn may_be_sent_again(&self) -> bool {
        !self.earlier_effect_unknown || self.command.request_id.is_some()
    }

    /// Whether the caller has stopped waiting.
    pub fn is_abandoned(&self, now: Instant) -> bool {
        self.answer.is_closed() || self.deadline <= now
    }

    /// Sets the leader's time, in Unix milliseconds. If the command has a request id, also sets the digest with which
    /// the state detects that an id is reused for a different request.
    pub fn set_time(&mut self, time_ms: i64) {
        self.command.time_ms = time_ms;
        self.command.digest = match self.command.request_id {
            Some(_) => digest_by(&self.command.caller.subject, &self.command.op),
            None => 0,
        };
    }

    /// Adds a random request id if there is none, so that the command can be sent again.
    pub fn ensure_request_id(&mut self) {
        if self.command.request_id.is_none() {
            self.command.request_id = RequestId::new(&rand::random::<u128>().to_be_bytes()).ok();
        }
    }
}

impl Waiter {
    /// Waits for the answer until the deadline. After it, the error says whether something may have changed.
    pub async fn wait(self) -> Result<Applied, ProposeError> {
        let why = match tokio::time::timeout_at(self.deadline.into(), self.answer).await {
            Ok(Ok(answer)) => return answer,
            Ok(Err(_)) => "the server is stopping",
            Err(_) => "no answer within the request's time",
        };
        match self.effect.get() {
            Effect::None => Err(ProposeError::Unavailable(format!("nothing was changed: {why}"))),
            Effect::Unknown => Err(ProposeError::Unknown(why.to_owned())),
        }
    }
}

/// The destination of this node's proposals and reads, which depends on who the leader is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// This node leads.
    Local,
    /// Another node leads.
    Leader(Leader),
    /// No leader is known.
    NoLeader,
}
