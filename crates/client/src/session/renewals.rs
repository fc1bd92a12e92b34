//! Keeps a session alive, and publishes what the servers say about its leases. A renewal waits at the leader for the next recall.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use minfs_leases::Renewal;
use minfs_proto::v1::{RenewSessionRequest, RenewSessionResponse};
use tokio::time::sleep;

use super::{INTERVAL, Session, State, locked, says_ended};
use crate::rpc;

/// A renewal leaves a server that hangs after this time. The leader may end a session that is silent for 10 s.
const ATTEMPT: Duration = Duration::from_millis(1500);

/// While a recall stands, the next renewal follows when something is given back, or after this time.
const WHILE_RECALLED: Duration = Duration::from_millis(50);

/// The most stamps that wait for [`Session::acknowledge`].
const MAX_STAMPS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Stamps {
    /// The stamps of renewals, each with the time of its arrival.
    answered: VecDeque<(Instant, u64)>,
    acknowledged: u64,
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
    /// Waits until it is worth asking for the write lease on `directory` [in turn](minfs_leases::turns), for half a second at most.
    /// Servers of the release 0.5.0 answer at once.
    pub async fn await_turn(&self, directory: u64, awaits_visitors: bool) {
        let request = RenewSessionRequest {
            session: self.id(),
            awaits_turn_in: directory,
            awaits_visitors,
            ..RenewSessionRequest::default()
        };
        // The request for the lease meets the same error.
        let _ = rpc::renew_session(&self.state.client, request).await;
    }
}

impl State {
    pub(super) async fn renew(self: Arc<Self>) {
        let (client, mut waits) = (self.client.with_attempt_timeout(ATTEMPT), true);
        while !self.progress.borrow().has_ended {
            let request = RenewSessionRequest {
                session: self.id,
                acknowledged: locked(&self.stamps).acknowledged,
                waits,
                ..RenewSessionRequest::default()
            };
            let (sent, told) = (Session::clock(), self.told.notified());
            let leases = match rpc::renew_session(&client, request).await {
                Ok(answer) => self.publish(sent, answer),
                Err(error) if says_ended(&error) => return self.end(),
                Err(error) => {
                    log::debug!("session {} is not renewed: {error}", self.id);
                    None
                }
            };
            // Else little of the term is left.
            waits = leases.as_ref().is_some_and(|it| it.is_granted) && Session::clock() < sent + 2 * INTERVAL;
            match leases {
                Some(it) if it.give_back.is_empty() && it.downgrade.is_empty() => (),
                Some(_) => drop(tokio::time::timeout(WHILE_RECALLED, told).await),
                None => sleep(INTERVAL).await,
            }
        }
    }

    pub(super) fn publish(&self, sent: Duration, answer: RenewSessionResponse) -> Option<Renewal> {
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
