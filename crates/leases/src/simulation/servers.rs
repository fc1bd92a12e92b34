//! The simulated MetaServers. Raft is not simulated: every request that arrives counts as committed.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::RangeInclusive;

use super::{Answer, Checked, DIRECTORIES, Message, Value, World};
use crate::records::{Key, Store, StoreMut, obstacle};
use crate::table::{self, By, Standing};
use crate::{Manner, Need, Request, Verdict, turns};

#[derive(Clone, Default)]
pub struct Records(pub BTreeMap<Key, Vec<u8>>);

impl Store for Records {
    type Error = Infallible;

    fn scan(&self, keys: RangeInclusive<Key>, limit: usize) -> Result<Vec<(Key, Vec<u8>)>, Infallible> {
        Ok(self
            .0
            .range(keys)
            .take(limit)
            .map(|(key, value)| (*key, value.clone()))
            .collect())
    }

    fn damaged(error: prost::DecodeError) -> Infallible {
        panic!("{error}")
    }
}

impl StoreMut for Records {
    fn set(&mut self, key: Key, value: Option<&[u8]>) -> Result<(), Infallible> {
        match value {
            Some(value) => self.0.insert(key, value.to_vec()),
            None => self.0.remove(&key),
        };
        Ok(())
    }
}

#[derive(Clone, Debug)]
pub enum Step {
    Take(Request, Manner),
    GiveBack {
        directory: u64,
        keeps_reading: bool,
    },
    /// Writes `value` to the directories in `needs`, and with [`Need::Move`] to all directories below them, too.
    /// `after` is the session's last change that returned before its commit.
    Write {
        needs: Vec<(u64, Need)>,
        value: Value,
        after: Value,
    },
}

pub fn way(directory: u64) -> Vec<u64> {
    (0..=directory.ilog2()).map(|level| directory >> level).collect()
}

/// The directories that a write changes.
pub fn written(needs: &[(u64, Need)]) -> impl Iterator<Item = u64> {
    (1..=DIRECTORIES).filter(|it| {
        needs
            .iter()
            .any(|(top, need)| it == top || *need == Need::Move && way(*it).contains(top))
    })
}

#[derive(Default)]
struct Session {
    has_ended: bool,
    heard: u64,
    last: (u64, Vec<Verdict>),
}

#[derive(Default)]
pub struct Servers {
    records: Records,
    values: BTreeMap<u64, Value>,
    sessions: BTreeMap<u64, Session>,
    position: u64,
    pub clock_offset: i64,
}

impl Servers {
    pub fn open(&mut self) -> u64 {
        let session = self.sessions.len() as u64 + 1;
        self.sessions.insert(session, Session::default());
        session
    }

    fn session(&mut self, session: u64) -> &mut Session {
        self.sessions.get_mut(&session).unwrap()
    }

    pub fn end(&mut self, session: u64) {
        self.session(session).has_ended = true;
        table::end(&mut self.records, session).unwrap();
    }

    pub fn end_silent(&mut self, since: u64) {
        for session in 1..=self.sessions.len() as u64 {
            if self.heard(session) < since {
                self.end(session);
            }
        }
    }

    pub fn heard(&self, session: u64) -> u64 {
        self.sessions[&session].heard
    }

    pub fn has_lease(&self, session: u64, directory: u64) -> bool {
        self.records
            .0
            .contains_key(&(obstacle(Need::Change), directory, session))
    }

    pub fn standing(&self) -> Vec<Standing> {
        table::standing(&self.records).unwrap()
    }

    pub fn serve(&mut self, world: &mut World, session: u64, request: Message) -> Checked {
        let by = By {
            session,
            now_ms: 10_000 + world.now as i64 + self.clock_offset,
        };
        let answer = match request {
            Message::Revoke(revocation) => {
                if table::revoke(&mut self.records, revocation, by.now_ms).unwrap() && revocation.ends {
                    self.end(revocation.session);
                }
                return Ok(());
            }
            Message::Read { number, directory } => {
                let is_free = self.is_free(by, &[(directory, Need::Read)]);
                Answer::Value {
                    number,
                    value: is_free.then(|| self.values.get(&directory).copied().unwrap_or(0)),
                }
            }
            _ if self.session(session).has_ended => Answer::Ended,
            Message::Renew { sent } => {
                self.session(session).heard = world.now;
                Answer::Renewed {
                    sent,
                    renewal: table::renewal(&self.records, session).unwrap(),
                }
            }
            Message::Steps { number, steps } => {
                if number > self.session(session).last.0 {
                    self.session(session).last = (number, self.apply_all(world, by, steps)?);
                }
                let (number, verdicts) = self.session(session).last.clone();
                Answer::Verdicts { number, verdicts }
            }
            Message::Answer(_) => unreachable!("clients get it"),
        };
        world.send(session, Message::Answer(answer));
        Ok(())
    }

    fn apply_all(&mut self, world: &mut World, by: By, steps: Vec<(Step, bool)>) -> Checked<Vec<Verdict>> {
        let mut verdicts = Vec::new();
        for (step, has_returned) in steps {
            // Simulate a rare refusal of a queued change, as if the user had lost a right or the disks were full.
            let verdict = if has_returned && world.fault(0.005) {
                Verdict::Refused
            } else {
                self.apply(world, by, step)?
            };
            if has_returned && verdict == Verdict::Leased {
                return Err("lost: a lease is in the way of a change that has returned".to_owned());
            }
            verdicts.push(verdict);
            let waits = verdict == Verdict::Leased && planted!(WaitsInTheQueue);
            if waits || has_returned && verdict != Verdict::Done || world.fault(0.1) {
                break;
            }
        }
        Ok(verdicts)
    }

    fn is_free(&mut self, by: By, needs: &[(u64, Need)]) -> bool {
        let is_free = needs.iter().all(|need| {
            table::in_the_way(&self.records, by.session, *need)
                .unwrap()
                .is_none()
        });
        for need in needs.iter().filter(|_| !is_free) {
            table::recall(&mut self.records, by, *need).unwrap();
        }
        is_free
    }

    fn apply(&mut self, world: &mut World, by: By, step: Step) -> Checked<Verdict> {
        match step {
            Step::Take(Request { directory, .. }, Manner::InTurn)
                if turns::is_of_other(&self.records, by, directory).unwrap() =>
            {
                return Ok(Verdict::Leased);
            }
            Step::Take(
                Request {
                    directory,
                    mode,
                    generation,
                    ..
                },
                manner,
            ) => {
                let mut with_it = self.records.clone();
                match table::take(&mut with_it, by, generation, &way(directory), mode, manner).unwrap() {
                    Some(need) if self.is_free(by, &[need]) => self.records = with_it,
                    Some(_) if manner == Manner::InTurn => {
                        turns::wait(&mut self.records, by, directory).unwrap();
                        return Ok(Verdict::Leased);
                    }
                    Some(_) => return Ok(Verdict::Leased),
                    None => return Ok(Verdict::Refused),
                }
            }
            Step::GiveBack {
                directory,
                keeps_reading,
            } => table::give_back(&mut self.records, by, directory, keeps_reading).unwrap(),
            Step::Write { needs, .. } if !self.is_free(by, &needs) => return Ok(Verdict::Leased),
            Step::Write { needs, value, after } => {
                if world.changes[after as usize].position.is_none() {
                    return Err(format!("prefix: change {value} is committed without {after}"));
                }
                self.position += 1;
                world.changes[value as usize].position = Some(self.position);
                self.values
                    .extend(written(&needs).map(|directory| (directory, value)));
            }
        }
        Ok(Verdict::Done)
    }
}
