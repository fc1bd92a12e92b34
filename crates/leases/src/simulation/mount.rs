//! A simulated client: one program that makes one call at a time. It drives `Holder` and `Queue` in the same way as the
//! real mount.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;

use super::servers::{Step, written};
use super::{Answer, Change, Checked, DIRECTORIES, HEALED, Message, Value, World};
use crate::{Duties, Holder, Manner, Mode, Need, Queue, Verdict};

/// A message without an answer is sent again after this time.
const REPEAT: u64 = 200;

/// A call that another session's lease has blocked is retried after this many milliseconds.
const RETRY: u64 = 100;

/// Without faults, each call ends within this time.
const QUICKLY: u64 = 2500;

enum Call {
    /// A read. `may_cache` is set if the lease has been held for the whole time since the read began.
    Read {
        directory: u64,
        before: usize,
        may_cache: bool,
    },
    /// A write call. The variant holds the change while that change is not in the queue.
    Write(Option<Step>),
    Sync,
}

#[derive(Default)]
pub struct Mount {
    pub session: u64,
    takes_leases: bool,
    /// The client's usual directory, the probability that it uses another one, and the probability that a call is a
    /// write.
    habits: (u64, f64, f64),
    /// Whether the client locks the files that it writes. `locks` holds each lock with the time at which it is
    /// released.
    takes_turns: bool,
    locks: Vec<(u64, Arc<()>)>,
    rate: f64,
    paused_until: u64,
    holder: Holder,
    queue: Queue<Step>,
    cache: BTreeMap<u64, Value>,
    /// The kernel's cached value of each directory, with its expiry time. The kernel answers from this cache even while
    /// the mount is paused.
    kernel: BTreeMap<u64, (Value, Duration)>,
    /// For each directory whose lease is being given up, the time at which the kernel will have dropped its cache.
    leaving: BTreeMap<u64, u64>,
    call: Option<Call>,
    began: u64,
    last_returned: Value,
    requests: u64,
    under_way: Option<Message>,
}

impl Mount {
    pub fn new(world: &mut World, session: u64, takes_leases: bool) -> Self {
        let mut one_of = |shares: [f64; 3]| shares[world.dice.random_range(0..3)];
        let roams = one_of([0.005, 0.05, 0.5]);
        let writes = one_of([0.0, 0.05, 0.5]);
        Mount {
            session,
            takes_leases,
            habits: (world.dice.random_range(1..=DIRECTORIES), roams, writes),
            takes_turns: world.dice.random_bool(0.4),
            rate: world.dice.random_range(0.94..1.06),
            ..Mount::default()
        }
    }

    pub fn has_ended(&self) -> bool {
        self.queue.has_ended()
    }

    fn clock(&self, world: &World) -> Duration {
        Duration::from_millis(world.now).mul_f64(self.rate)
    }

    /// Returns whether the mount or its kernel would answer a read of `directory` from a cache.
    pub fn relies_on(&self, world: &World, directory: u64) -> bool {
        let now = self.clock(world);
        self.holder.valid_for(directory, now).is_some()
            || self.kernel.get(&directory).is_some_and(|(_, until)| now < *until)
    }

    pub fn tick(&mut self, world: &mut World) -> Checked {
        let now = self.clock(world);
        self.kernel.retain(|_, (_, until)| now < *until);
        for (directory, (value, _)) in self.kernel.iter().filter(|_| world.now.is_multiple_of(100)) {
            world
                .reads
                .push((*directory, world.returned[directory].len(), *value));
            world.cached_reads += 1;
        }
        if world.fault(0.0007) {
            self.paused_until = world.now + world.dice.random_range(0..14_000);
        }
        if world.now < self.paused_until {
            return Ok(());
        }
        self.locks.retain(|(until, _)| world.now < *until);
        let duties = self.holder.obey_if_due(now);
        self.carry_out(world, duties);
        let repeats = world.now.is_multiple_of(REPEAT);
        if repeats {
            world.send(self.session, Message::Renew { sent: now });
            let duties = self.holder.downgrade_idle(now);
            self.carry_out(world, duties);
        }
        for (directory, _) in self.leaving.extract_if(.., |_, done| *done <= world.now) {
            self.kernel.remove(&directory);
            self.holder.left(directory);
            self.queue.push(Step::GiveBack {
                directory,
                keeps_reading: false,
            });
        }
        if self.call.is_none()
            && world
                .dice
                .random_bool(if self.takes_leases { 0.3 } else { 0.005 })
        {
            (self.began, self.call) = (world.now, self.begin(world));
        }
        self.go_on(world, world.now.is_multiple_of(RETRY) || self.began == world.now)?;
        let is_new = self.under_way.is_none() && self.queue.steps().len() > 0;
        if is_new {
            self.requests += 1;
            let steps = self
                .queue
                .steps()
                .map(|(step, has_returned)| (step.clone(), has_returned))
                .collect();
            self.under_way = Some(Message::Steps {
                number: self.requests,
                steps,
            });
        }
        if let Some(request) = self.under_way.as_ref().filter(|_| is_new || repeats) {
            world.send(self.session, request.clone());
        }
        Ok(())
    }

    /// Starts a random call. Returns `None` if the call has completed immediately.
    fn begin(&mut self, world: &mut World) -> Option<Call> {
        let (home, roams, writes) = if self.takes_leases {
            self.habits
        } else {
            (1, 1.0, 0.5)
        };
        let [any, other] = [(); 2].map(|()| world.dice.random_range(1..=DIRECTORIES));
        let directory = if world.dice.random_bool(roams) { any } else { home };
        let now = self.clock(world);
        if world.dice.random_bool(0.05) {
            return Some(Call::Sync);
        }
        let mode = if world.dice.random_bool(writes) {
            Mode::Write
        } else {
            Mode::Read
        };
        if self.takes_leases
            && let Some(request) = self.holder.ask(directory, mode, now)
        {
            let manner = match (self.takes_turns, mode) {
                (true, Mode::Write) => Manner::InTurn,
                (true, Mode::Read) if world.dice.random_bool(0.5) => Manner::IfFree,
                _ => Manner::Plain,
            };
            self.queue.push(Step::Take(request, manner));
        }
        if self.takes_turns && mode == Mode::Write {
            let until = world.now + world.dice.random_range(0..1500);
            self.locks
                .extend(self.holder.turn(directory, now).map(|turn| (until, turn)));
        }
        if mode == Mode::Read {
            let left = self.holder.valid_for(directory, now);
            let before = world.returned[&directory].len();
            let Some((left, value)) = left.zip(self.cache.get(&directory)) else {
                return Some(Call::Read {
                    directory,
                    before,
                    may_cache: left.is_some(),
                });
            };
            world.reads.push((directory, before, *value));
            world.cached_reads += 1;
            self.kernel.insert(directory, (*value, now + left));
            return None;
        }
        let needs = if world.dice.random_bool(roams / 2.0) {
            if other % 2 == 0 && directory > 1 {
                vec![(directory, Need::Move)]
            } else {
                vec![(directory, Need::Change), (other, Need::Change)]
            }
        } else {
            vec![(directory, Need::Change)]
        };
        for directory in written(&needs) {
            self.cache.remove(&directory);
            self.kernel.remove(&directory);
        }
        let is_covered = needs == [(directory, Need::Change)] && self.holder.may_queue(directory, now);
        let value = world.changes.len() as Value;
        world.changes.push(Change {
            session: self.session,
            position: None,
        });
        let step = Step::Write {
            needs,
            value,
            after: self.last_returned,
        };
        if !is_covered || !self.queue.has_room(now) {
            return Some(Call::Write(Some(step)));
        }
        self.queue.push_returned(step, 0, now);
        self.cache.insert(directory, value);
        self.last_returned = value;
        world.returned.entry(directory).or_default().push(value);
        world.queued_changes += 1;
        None
    }

    fn go_on(&mut self, world: &mut World, sends: bool) -> Checked {
        let is_drained = self.queue.committed() == self.queue.returned();
        match &mut self.call {
            Some(_) if world.now > self.began.max(HEALED) + QUICKLY => {
                return Err(format!(
                    "stuck: a call of session {} waits since {}",
                    self.session, self.began
                ));
            }
            Some(Call::Read { directory, .. }) if sends && is_drained => {
                world.send(
                    self.session,
                    Message::Read {
                        number: self.began,
                        directory: *directory,
                    },
                );
            }
            Some(Call::Write(step)) if sends => {
                step.take().into_iter().for_each(|step| self.queue.push(step))
            }
            Some(Call::Sync) if is_drained => {
                self.call = None;
                if world.changes[self.last_returned as usize].position.is_none() {
                    return Err(format!("synced: change {} is not committed", self.last_returned));
                }
            }
            Some(_) | None => {}
        }
        Ok(())
    }

    fn carry_out(&mut self, world: &mut World, duties: Duties) {
        for directory in duties.downgrade {
            self.queue.push(Step::GiveBack {
                directory,
                keeps_reading: true,
            });
        }
        for left in duties.leave {
            self.cache.remove(&left);
            let most = if world.fault(0.2) { 4000 } else { 40 };
            self.leaving
                .insert(left, world.now + world.dice.random_range(0..most));
            if let Some(Call::Read {
                directory, may_cache, ..
            }) = &mut self.call
            {
                *may_cache &= *directory != left;
            }
        }
    }

    pub fn receive(&mut self, world: &mut World, answer: Answer) {
        if world.now < self.paused_until {
            return world.deliver_at(self.paused_until, self.session, Message::Answer(answer));
        }
        match answer {
            Answer::Ended => drop(self.queue.end()),
            Answer::Renewed { sent, renewal } => {
                let duties = self.holder.renewed(sent, &renewal);
                self.carry_out(world, duties);
            }
            Answer::Value {
                number,
                value: Some(value),
            } if number == self.began => {
                if let Some(Call::Read {
                    directory,
                    before,
                    may_cache,
                }) = self.call.take()
                {
                    world.reads.push((directory, before, value));
                    self.cache.extend(may_cache.then_some((directory, value)));
                }
            }
            Answer::Verdicts { number, verdicts } if number == self.requests && self.under_way.is_some() => {
                self.under_way = None;
                verdicts.into_iter().for_each(|verdict| self.take(world, verdict));
            }
            Answer::Value { .. } | Answer::Verdicts { .. } => {}
        }
    }

    fn take(&mut self, world: &mut World, verdict: Verdict) {
        let was_awaited = self
            .queue
            .steps()
            .next()
            .is_some_and(|(_, has_returned)| !has_returned);
        match self.queue.answer(verdict).filter(|_| was_awaited) {
            Some(Step::Take(request, _)) => drop(self.holder.answered(
                request,
                verdict == Verdict::Done,
                self.clock(world),
            )),
            Some(Step::Write { needs, value, .. }) if verdict == Verdict::Done => {
                written(&needs)
                    .for_each(|directory| world.returned.entry(directory).or_default().push(value));
                self.call = None;
            }
            Some(step @ Step::Write { .. }) => self.call = Some(Call::Write(Some(step))),
            Some(Step::GiveBack { .. }) | None => {}
        }
    }
}
