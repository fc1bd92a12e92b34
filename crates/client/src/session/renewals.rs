//! Keeps a session alive, and publishes the state of its leases. A renewal is a long poll: the leader holds the request
//! until it has a lease to recall, or for half a second.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use minfs_leases::Renewal;
use minfs_proto::v1::{RenewSessionRequest, RenewSessionResponse};
use tokio::time::sleep;

use super::{INTERVAL, Session, State, locked, says_ended};
use crate::rpc;

/// How long a renewal waits for a hanging server before it tries another. This must be short, because the leader may
/// end a session that is silent for 10 s.
const ATTEMPT: Duration = Duration::from_millis(1500);

/// The longest pause between renewals while a lease is being recalled. Giving a lease back ends the pause early.
const WHILE_RECALLED: Duration = Duration::from_millis(50);

/// The maximum number of stamps (positions in the cluster's history) from renewal responses that are kept until
/// [`Session::acknowledge`] is called.
const MAX_STAMPS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Stamps {
    /// For each renewal response that is not acknowledged yet, its arrival time and its stamp (position in the
    /// cluster's history).
    answered: VecDeque<(Instant, u64)>,
    acknowledged: u64,
    clock_offset_ms: i64,
}

impl Stamps {
    pub(super) fn acknowledge(&mut self, time: Instant) {
        while let Some(&(_, stamp)) = self.answered.front().filter(|(arrived, _)| *arrived < time) {
            self.acknowledged = stamp;
            self.answered.pop_front();
        }
    }
}

impl Session {
    /// Returns how far the leader's clock was ahead of this machine's clock at the last renewal.
    pub fn clock_offset_ms(&self) -> i64 {
        locked(&self.state.stamps).clock_offset_ms
    }

    /// Waits up to half a second until this session has a good chance to get the write lease on `directory`, which
    /// mounts hold [in turn](minfs_leases::turns).
    pub async fn await_turn(&self, directory: u64, awaits_visitors: bool) {
        let request = RenewSessionRequest {
            session: self.id(),
            awaits_turn_in: directory,
            awaits_visitors,
            ..RenewSessionRequest::default()
        };
        // Ignore errors, because the lease request that follows will report them.
        let _ = rpc::renew_session(&self.state.client, request).await;
    }
}

impl State {
    pub(super) async fn renew(self: Arc<Self>) {
        let client = self.client.with_attempt_timeout(ATTEMPT);
        let mut waits = true;
        while !self.progress.borrow().has_ended {
            let request = RenewSessionRequest {
                session: self.id,
                acknowledged: locked(&self.stamps).acknowledged,
                waits,
                ..RenewSessionRequest::default()
            };
            let sent = Session::clock();
            let told = self.told.notified();
            let leases = match rpc::renew_session(&client, request).await {
                Ok(answer) => self.publish(sent, answer),
                Err(error) if says_ended(&error) => return self.end(),
                Err(error) => {
                    log::debug!("session {} is not renewed: {error}", self.id);
                    None
                }
            };
            // Use a long poll next time only if this renewal was granted promptly. Otherwise too little of the lease
            // period is left to wait.
            waits = leases.as_ref().is_some_and(|it| it.is_granted) && Session::clock() < sent + 2 * INTERVAL;
            match leases {
                Some(it) if it.give_back.is_empty() && it.downgrade.is_empty() => (),
                Some(_) => drop(tokio::time::timeout(WHILE_RECALLED, told).await),
                None => sleep(INTERVAL).await,
            }
        }
    }

    pub(super) fn publish(&self, sent: Duration, answer: RenewSessionResponse) -> Option<Renewal> {
        locked(&self.stamps).clock_offset_ms = answer.time_ms.saturating_sub(crate::moment::now_ms());
        let answered = &mut locked(&self.stamps).answered;
        answered.truncate(MAX_STAMPS - 1);
        answered.push_back((Instant::now(), answer.stamp));
        let renewal = answer.leases.map(|it| Renewal {
            is_granted: it.is_granted,
            generation: it.generation,
            give_back: it.give_back,
            downgrade: it.downgrade,
        })?;
        self.renewals.send_replace(Some((sent, renewal.clone())));
        Some(renewal)
    }
}
