//! The undelivered events for one target, and the loop that sends them at the receiver's [`Pace`].
//!
//! Each event is retried separately, so an event that the receiver refuses does not delay the events of other keys. A
//! newer event for the same key replaces the waiting one. The buckets take turns, and so do new events and retries.
//!
//! Invariant: an event leaves the outbox only when it has been delivered, when it is replaced, or when its loss is
//! reported. The stored cursor stays before each event in the outbox, unless that event is itself stored beside the
//! cursor.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use minfs_net::{Backoff, with_jitter};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use crate::events::pace::{DeliveryFailure, Pace};

/// The capacity of the outbox. The sender stops reading changes while this many events wait.
const MAX_EVENTS: usize = 10_000;

/// A bucket with this many refused events is *troubled*. Its events do not count toward the capacity of the outbox, so
/// that they hold back no other bucket. It may have [`MAX_EVENTS`] of its own.
const TROUBLED_FROM: usize = 16;

/// The maximum number of events of all troubled buckets together.
const MAX_TROUBLED_EVENTS: usize = 4 * MAX_EVENTS;

/// The pauses between the retries of an event: (first pause, maximum, maximum during an outage). The pause doubles
/// after each failure. The lower maximum applies while the receiver accepts no other event either, because it may come
/// back at any moment.
const RETRIES: (Duration, Duration, Duration) = (
    Duration::from_millis(200),
    Duration::from_secs(45),
    Duration::from_secs(10),
);

/// The limits for storing refused events beside the cursor: (how long an event must have been refused, maximum total
/// bytes). Storing such an event lets the cursor move past it. Otherwise each restart would repeat all later events.
const PARKED: (Duration, usize) = (Duration::from_mins(1), 32 << 10);

/// A newly refused event is logged only while fewer than this many refused events wait.
const MAX_LOGGED: usize = 1000;

/// The object or version that an event is about. The field names are part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Subject {
    pub(crate) bucket: String,
    pub(crate) key: String,
    /// The id of a version that was deleted.
    pub(crate) erased: Option<String>,
}

struct Event {
    message: Bytes,
    /// A position (stamp) in the cluster's changes. While this event is undelivered, the stored cursor must stay before
    /// that position, so that a restart finds the event again. `None` if the event itself was stored in the cluster and
    /// loaded from there, and so does not hold the cursor back.
    stamp: Option<u64>,
    /// The event's key in its lane of [`Queue::due`]. The event is absent from there while it is being sent.
    due: (Instant, u64),
    failures: Option<Failures>,
}

struct Failures {
    since: Instant,
    backoff: Backoff,
    /// The total number of delivered events at the time when this event first failed.
    arrived: u64,
    /// Whether the failure is specific to this event: the receiver has refused it, or has accepted other events in the
    /// meantime.
    is_refused: bool,
}

/// A bucket, and whether the events in the lane have failed before.
type Lane = (String, bool);

#[derive(Default, Clone, Copy)]
struct Counts {
    events: usize,
    refused: usize,
}

/// Whether the outbox takes another event of a bucket.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Room {
    Free,
    /// The receiver is slow or away, so all buckets must wait.
    Full,
    /// Only this bucket must wait, because the receiver refuses its events.
    FullOfRefused,
}

#[derive(Default)]
struct Queue {
    events: HashMap<Subject, Event>,
    /// The events that wait to be sent, ordered by due time and sequence number.
    due: BTreeMap<Lane, BTreeMap<(Instant, u64), Subject>>,
    /// The lane from which the last event was sent.
    turn: Lane,
    buckets: HashMap<String, Counts>,
    /// The subjects with a request in flight, each with the value of `arrived` when the request began. A newer event
    /// for such a subject waits until the request ends, so the events of a key arrive in order.
    under_way: BTreeMap<Subject, u64>,
    numbers: u64,
    arrived: u64,
    refused: usize,
}

/// The interface through which the outbox sends events to a target.
pub(crate) trait Receiver: Sync {
    /// Sends one event, and waits at most `limit` for the answer. An error includes a description of the cause.
    fn post(
        &self,
        message: Bytes,
        limit: Duration,
    ) -> impl Future<Output = Result<(), (DeliveryFailure, String)>> + Send;

    /// Returns the receiver's name for log messages.
    fn name(&self) -> &str;
}

#[derive(Default)]
pub(crate) struct Outbox {
    queue: Mutex<Queue>,
    added: Notify,
}

impl Queue {
    fn remove(&mut self, subject: &Subject) -> Option<Event> {
        let event = self.events.remove(subject)?;
        self.unschedule(&event.lane(subject), event.due);
        let counts = self.buckets.get_mut(&subject.bucket)?;
        counts.events -= 1;
        counts.refused -= usize::from(event.is_refused());
        if counts.events == 0 {
            self.buckets.remove(&subject.bucket);
        }
        self.refused -= usize::from(event.is_refused());
        Some(event)
    }

    fn unschedule(&mut self, lane: &Lane, due: (Instant, u64)) -> Option<Subject> {
        let waiting = self.due.get_mut(lane)?;
        let subject = waiting.remove(&due);
        if waiting.is_empty() {
            self.due.remove(lane);
        }
        subject
    }

    /// Returns the earliest event of each lane.
    fn heads(&self) -> impl Iterator<Item = (&Lane, (Instant, u64))> {
        self.due
            .iter()
            .filter_map(|(lane, waiting)| Some((lane, *waiting.keys().next()?)))
    }

    fn is_troubled(&self, bucket: &str) -> bool {
        self.buckets
            .get(bucket)
            .is_some_and(|counts| counts.refused >= TROUBLED_FROM)
    }

    fn insert(&mut self, subject: Subject, event: Event) {
        if !self.under_way.contains_key(&subject) {
            self.due
                .entry(event.lane(&subject))
                .or_default()
                .insert(event.due, subject.clone());
        }
        let counts = self.buckets.entry(subject.bucket.clone()).or_default();
        counts.events += 1;
        counts.refused += usize::from(event.is_refused());
        self.refused += usize::from(event.is_refused());
        self.events.insert(subject, event);
    }

    /// Marks the next event as in flight and returns it. Returns `None` if no event is due at `now`.
    fn begin(&mut self, now: Instant) -> Option<(Subject, u64, Bytes)> {
        let ready = self.heads().filter(|(_, due)| due.0 <= now);
        let (lane, due @ (_, number)) = ready.min_by_key(|(lane, _)| **lane <= self.turn)?;
        let lane = lane.clone();
        let subject = self.unschedule(&lane, due)?;
        self.turn = lane;
        self.under_way.insert(subject.clone(), self.arrived);
        let message = self.events.get(&subject)?.message.clone();
        Some((subject, number, message))
    }

    /// Records the outcome of an attempt to send an event. Returns whether the event has just turned out to be refused,
    /// which the caller should log.
    fn end(
        &mut self,
        subject: &Subject,
        number: u64,
        outcome: Result<(), DeliveryFailure>,
        now: Instant,
    ) -> bool {
        let arrived_before = self.under_way.remove(subject);
        self.arrived += u64::from(outcome.is_ok());
        let Some(mut event) = self.remove(subject) else {
            return false;
        };
        let was_refused = event.is_refused();
        match outcome {
            // A newer event has replaced the one that was sent, so the outcome does not apply to it.
            _ if event.due.1 != number => {}
            Ok(()) => return false,
            Err(trouble) => {
                let first = Failures {
                    since: now,
                    backoff: Backoff::new(RETRIES.0, RETRIES.1),
                    // After a timeout, count from the start of the request: all other events may have been delivered
                    // while it hung.
                    arrived: arrived_before
                        .filter(|_| trouble == DeliveryFailure::TimedOut)
                        .unwrap_or(self.arrived),
                    is_refused: false,
                };
                let failures = event.failures.get_or_insert(first);
                let others_arrive = self.arrived > failures.arrived;
                failures.is_refused |= others_arrive || trouble == DeliveryFailure::Refused;
                failures.backoff.longest = if others_arrive { RETRIES.1 } else { RETRIES.2 };
                event.due.0 = now + with_jitter(failures.backoff.pause());
            }
        }
        let is_news = event.is_refused() && !was_refused && self.refused < MAX_LOGGED;
        self.insert(subject.clone(), event);
        is_news
    }
}

impl Event {
    fn lane(&self, subject: &Subject) -> Lane {
        (subject.bucket.clone(), self.failures.is_some())
    }

    fn is_refused(&self) -> bool {
        self.failures.as_ref().is_some_and(|it| it.is_refused)
    }

    fn is_refused_for(&self, time: Duration) -> bool {
        self.failures
            .as_ref()
            .is_some_and(|it| it.is_refused && it.since.elapsed() >= time)
    }
}

impl Outbox {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues `message` in place of any waiting event about `subject`. `message` is `None` if no rule matches the new
    /// change. The stored cursor stays before `stamp` while the event waits.
    pub(crate) fn replace(&self, subject: Subject, message: Option<Bytes>, stamp: Option<u64>) {
        let mut queue = self.queue();
        let old = queue.remove(&subject);
        // If no rule matches the new change, keep the earlier event, unless the receiver has refused it.
        let (message, stamp) = match (message, old) {
            (Some(message), _) => (message, stamp),
            (None, Some(old)) if !old.is_refused() => return queue.insert(subject, old),
            (None, _) => return,
        };
        queue.numbers += 1;
        let due = (Instant::now(), queue.numbers);
        queue.insert(
            subject,
            Event {
                message,
                stamp,
                due,
                failures: None,
            },
        );
        self.added.notify_one();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue().events.is_empty()
    }

    pub(crate) fn has_events_of(&self, bucket: &str) -> bool {
        self.queue().buckets.contains_key(bucket)
    }

    pub(crate) fn room_for(&self, bucket: &str) -> Room {
        let queue = self.queue();
        if queue.events.len() < MAX_EVENTS {
            return Room::Free;
        }
        let troubled = queue
            .buckets
            .values()
            .filter(|counts| counts.refused >= TROUBLED_FROM);
        let of_troubled: usize = troubled.map(|counts| counts.events).sum();
        if queue.is_troubled(bucket)
            && (queue.buckets[bucket].events >= MAX_EVENTS || of_troubled >= MAX_TROUBLED_EVENTS)
        {
            Room::FullOfRefused
        } else if queue.events.len() - of_troubled >= MAX_EVENTS {
            Room::Full
        } else {
            Room::Free
        }
    }

    /// Removes the refused events of `bucket` whose key and message `has_rule` does not accept, and returns their
    /// number. In a troubled bucket, such events are not even tried first.
    pub(crate) fn end_without_rule(&self, bucket: &str, has_rule: impl Fn(&str, &[u8]) -> bool) -> usize {
        let mut queue = self.queue();
        let is_troubled = queue.is_troubled(bucket);
        let ended = queue.events.iter().filter(|(subject, event)| {
            subject.bucket == bucket
                && (is_troubled || event.is_refused())
                && !has_rule(&subject.key, &event.message)
        });
        let ended = Vec::from_iter(ended.map(|(subject, _)| subject.clone()));
        ended.iter().filter_map(|subject| queue.remove(subject)).count()
    }

    /// Returns the number of events that the receiver refuses, and the longest time for which any event has been
    /// failing.
    pub(crate) fn failures(&self) -> (usize, Duration) {
        let queue = self.queue();
        let ages = queue
            .events
            .values()
            .filter_map(|it| Some(it.failures.as_ref()?.since.elapsed()));
        (queue.refused, ages.max().unwrap_or_default())
    }

    /// Discards all events. The next sending gateway finds them again, starting from the stored cursor.
    pub(crate) fn clear(&self) {
        *self.queue() = Queue::default();
    }

    /// Removes and returns the events that the receiver has been refusing for at least `time`, and for which
    /// `is_wanted` is false.
    pub(crate) fn give_up(&self, time: Duration, is_wanted: impl Fn(&Subject) -> bool) -> Vec<Subject> {
        let mut queue = self.queue();
        let old = queue
            .events
            .iter()
            .filter(|(subject, event)| event.is_refused_for(time) && !is_wanted(subject));
        let old = Vec::from_iter(old.map(|(subject, _)| subject.clone()));
        old.iter().for_each(|subject| drop(queue.remove(subject)));
        old
    }

    /// Returns the highest cursor that can be stored without losing an event, and the JSON of the events that must be
    /// stored beside that cursor.
    pub(crate) fn checkpoint(&self) -> (u64, Vec<u8>) {
        let queue = self.queue();
        let mut cursor = u64::MAX;
        let mut parked = Vec::new();
        let mut bytes = 0;
        let mut events = Vec::from_iter(&queue.events);
        events.sort_unstable_by_key(|(subject, event)| (event.stamp, *subject));
        for (subject, event) in events {
            bytes += event.message.len() + subject.key.len();
            match event.stamp {
                Some(stamp) if bytes > PARKED.1 || !event.is_refused_for(PARKED.0) => {
                    cursor = stamp.saturating_sub(1);
                    break;
                }
                Some(_) | None => parked.push((subject, String::from_utf8_lossy(&event.message))),
            }
        }
        (cursor, serde_json::to_vec(&parked).unwrap_or_default())
    }

    /// Queues the events in `parked`, which is the JSON from an earlier [`Self::checkpoint`].
    pub(crate) fn restore(&self, parked: &[u8]) {
        for (subject, message) in serde_json::from_slice::<Vec<(Subject, String)>>(parked).unwrap_or_default()
        {
            self.replace(subject, Some(message.into()), None);
        }
    }

    /// Sends events forever. The future can be cancelled at any moment, but the caller must then call [`Self::clear`].
    pub(crate) async fn deliver(&self, receiver: &impl Receiver) -> Infallible {
        let mut pace = Pace::new(Instant::now());
        let mut requests = FuturesUnordered::new();
        // The time at which each running request becomes overdue. An overdue request does not count against the
        // concurrency limit, so a hanging request does not block other events.
        let mut timely = BTreeSet::<(Instant, u64)>::new();
        loop {
            let now = Instant::now();
            while timely.first().is_some_and(|(overdue, _)| *overdue <= now) {
                timely.pop_first();
                pace.note_overdue(now);
            }
            while timely.len() < pace.window
                && pace.resumes <= now
                && let Some((subject, number, message)) = self.queue().begin(now)
            {
                let place = (now + pace.patience, number);
                let limit = 2 * pace.patience;
                timely.insert(place);
                requests.push(async move { (subject, place, now, receiver.post(message, limit).await) });
            }
            let due = self
                .queue()
                .heads()
                .map(|(_, (due, _))| pace.resumes.max(due))
                .min();
            let wakes = [
                due.filter(|_| timely.len() < pace.window),
                timely.first().map(|it| it.0),
            ]
            .into_iter()
            .flatten()
            .min();
            tokio::select! {
                Some((subject, place, began, outcome)) = requests.next() => {
                    let now = Instant::now();
                    let trouble = outcome.as_ref().map_err(|(trouble, _)| *trouble).copied();
                    timely.remove(&place);
                    pace.note(trouble, now - began, now);
                    if let (true, Err((_, why))) = (self.queue().end(&subject, place.1, trouble, now), outcome) {
                        let Subject { bucket, key, .. } = subject;
                        log::warn!("{} does not take the event for {bucket}/{}, which is tried again later: {why}", receiver.name(), key.escape_debug());
                    }
                }
                () = self.added.notified() => {}
                () = sleep_until(wakes.unwrap_or(now)), if wakes.is_some() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests;
