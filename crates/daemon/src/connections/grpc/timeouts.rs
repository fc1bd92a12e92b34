//! Decides when a gRPC connection has timed out. This code does no I/O: it only looks at the connection's state and at
//! the time that the caller passes in.

use std::time::{Duration, Instant};

use super::responses::PerConnection;
use super::{Connection, ConnectionLimits};

/// How long a connection may stay open after the server has sent GOAWAY.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(5);

/// What the server does with a connection now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Keep the connection open. If a time is given, check again no later than then.
    CheckAgain(Option<Instant>),
    /// Send GOAWAY, so that the connection closes after the requests in progress. This action is returned only once.
    GoAway,
    /// Close the connection immediately.
    Close,
}

/// The deadlines of one connection. A deadline is `None` while it does not apply.
pub(super) struct Timeouts {
    preface: Option<Instant>,
    verification: Option<Instant>,
    excess: Option<Instant>,
    /// How long a connection over the port's limit may stay open. This field becomes `None` once the deadline `excess`
    /// has been set from it.
    excess_timeout: Option<Duration>,
    after_goaway: Option<Instant>,
    /// The time of the next check for responses that the client has not read in time. See
    /// [`PerConnection::next_period`].
    response_period: Option<Instant>,
    response_timeout: Duration,
    responses: Option<PerConnection>,
}

impl Timeouts {
    pub(super) fn new(limits: &ConnectionLimits, responses: Option<PerConnection>, now: Instant) -> Self {
        Timeouts {
            preface: Some(now + limits.preface_timeout),
            verification: limits.verify_timeout.map(|time| now + time),
            excess: None,
            excess_timeout: Some(limits.excess_timeout),
            responses,
            after_goaway: None,
            response_period: None,
            response_timeout: limits.response_timeout,
        }
    }

    pub(super) fn check(&mut self, connection: &Connection, now: Instant) -> Action {
        let passed = |end: Option<Instant>| end.is_some_and(|end| end <= now);
        if self.preface.is_some() && connection.progress.received_preface() {
            self.preface = None;
        }
        if self.verification.is_some() && connection.is_verified() {
            self.verification = None;
        }
        if connection.is_excess()
            && let Some(time) = self.excess_timeout.take()
        {
            self.excess = Some(now + time);
        }
        let blocked = connection
            .progress
            .blocked_since()
            .map(|since| since + self.response_timeout);
        if passed(self.preface) || passed(self.after_goaway) || passed(blocked) {
            return Action::Close;
        }
        if passed(self.verification) || passed(self.excess) {
            (self.verification, self.excess) = (None, None);
            self.after_goaway = Some(now + GOAWAY_TIMEOUT);
            return Action::GoAway;
        }
        match (&self.responses, self.response_period) {
            (Some(responses), None) if responses.any_unsent() => {
                responses.next_period();
                self.response_period = Some(now + self.response_timeout);
            }
            (Some(responses), Some(end)) if end <= now => {
                if responses.next_period() {
                    return Action::Close;
                }
                self.response_period = responses.any_unsent().then(|| now + self.response_timeout);
            }
            _ => {}
        }
        let ends = [
            self.preface,
            self.verification,
            self.excess,
            self.after_goaway,
            self.response_period,
            blocked,
        ];
        Action::CheckAgain(ends.into_iter().flatten().min())
    }
}
