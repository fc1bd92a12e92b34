//! Checks whether a history is linearizable. It is, when the operations can be put into one order with two
//! properties: an operation that ended before another one began also comes before it, and the model gives the same
//! answers as the servers.
//!
//! The search is that of Wing and Gong ("Testing and verifying concurrent objects", 1993) with the memoisation by
//! Lowe ("Testing for linearizability", 2016): it never visits a pair of (operations already in order, state) twice.
//! Each unit of the history is checked separately. This gives the same result as checking the whole history, because
//! linearizability is local (Herlihy and Wing). Two rules keep the search small:
//!
//! - The search takes an operation at once when it may come next, fits, and changes nothing. If a valid order exists,
//!   there is also one with the operation in this place: moving it to the front changes the state for no other
//!   operation, and no operation that is not in order yet ended before it began.
//! - An operation with an unknown outcome may be left out, and it has no latest time. So the search takes it only
//!   directly before an operation that it affects. An order that has it earlier stays valid when it is moved later,
//!   past operations on other paths. When two ways lead to the same state and the same answers, the search keeps the
//!   one that used fewer unknown operations.
//!
//! Stateright's `LinearizabilityTester` is too slow here: without memoisation it took 25 s to reject 20 operations of
//! five clients on a register. The checker of `todc-utils` has memoisation. But it needs a response for every
//! operation, and it does not report which operation does not fit.

use std::collections::{BTreeMap, HashMap};
use std::rc::Rc;
use std::sync::Arc;

use crate::history::{Outcome, Record};
use crate::model::{State, Step, step};

/// The checker gives up a unit after this number of visited states.
const PATIENCE: usize = 2_000_000;

/// The result for one unit.
#[derive(Debug)]
pub enum Verdict {
    /// A valid order exists.
    Linearizable {
        /// The number of states that were visited until it was found.
        visited: usize,
    },
    /// No valid order exists.
    NotLinearizable(Violation),
    /// The limit of visited states was reached.
    Undecided,
}

/// The end of the longest valid order that was found.
#[derive(Debug)]
pub struct Violation {
    /// The number of operations with a known outcome in this order.
    pub ordered: usize,
    /// The number of operations with a known outcome in the unit.
    pub of: usize,
    /// The state after this order.
    pub state: State,
    /// The operations that may come next. None of them fits.
    pub stuck: Vec<Record>,
    /// The operations shortly before, in the order in which they began.
    pub before: Vec<Record>,
}

/// The results for all units of a history.
#[derive(Debug, Default)]
pub struct Verdicts {
    /// The number of units that were checked.
    pub units: usize,
    /// The number of operations in these units.
    pub operations: usize,
    /// The largest number of states that were visited for one unit.
    pub most_visited: usize,
    /// The units that are not linearizable.
    pub violations: Vec<(Arc<str>, Violation)>,
    /// The units that the checker gave up.
    pub undecided: Vec<Arc<str>>,
}

impl Verdicts {
    /// Whether every unit is linearizable.
    pub fn linearizable(&self) -> bool {
        self.violations.is_empty() && self.undecided.is_empty()
    }
}

/// Checks each unit of a history.
pub fn check(records: &[Record]) -> Verdicts {
    let mut units: BTreeMap<Arc<str>, Vec<Record>> = BTreeMap::new();
    for record in records {
        units.entry(record.unit.clone()).or_default().push(record.clone());
    }
    let mut verdicts = Verdicts::default();
    for (unit, records) in units {
        verdicts.units += 1;
        verdicts.operations += records.len();
        match check_unit(&records) {
            Verdict::Linearizable { visited } => {
                verdicts.most_visited = verdicts.most_visited.max(visited);
            }
            Verdict::NotLinearizable(violation) => verdicts.violations.push((unit, violation)),
            Verdict::Undecided => verdicts.undecided.push(unit),
        }
    }
    verdicts
}

/// Checks one unit. The unit's directory is empty at the beginning.
pub fn check_unit(records: &[Record]) -> Verdict {
    let told = |record: &&Record| match record.outcome {
        Outcome::Ok(_) | Outcome::Refused(_) => true,
        Outcome::Unknown => record.op.mutates(),
        Outcome::NotDone => false,
    };
    let mut records: Vec<_> = records.iter().filter(told).cloned().collect();
    records.sort_by_key(|record| record.invoked);
    Search::new(records).run()
}

/// A set of operations, by their numbers.
type Set = Box<[u64]>;

/// A point of the search: the operations with a known outcome that are in order, and the owed operations (see
/// [`Frame`]).
type Point = (Set, Rc<State>, Vec<usize>);

struct Search {
    /// All operations, in the order in which they began.
    records: Vec<Record>,
    /// The operations in order whose outcome is known.
    done: Set,
    /// The operations in order whose outcome is unknown.
    used: Set,
    state: Rc<State>,
    /// The number of operations with a known outcome.
    of: usize,
    /// The number of these that are not in order yet.
    left: usize,
    /// For each visited point, the sets of unknown operations that were used to reach it.
    seen: HashMap<Point, Vec<Set>>,
    visited: usize,
    frames: Vec<Frame>,
    best: Option<Best>,
}

/// The longest order so far.
#[derive(Default)]
struct Best {
    ordered: usize,
    state: Rc<State>,
    stuck: Vec<usize>,
    done: Set,
    used: Set,
}

/// One point of the search that has several possible next operations.
struct Frame {
    /// The operation that led to this point, and the state before it.
    by: Option<(usize, Rc<State>)>,
    /// The owed operations: unknown operations that were taken and have not affected a later operation yet. They must
    /// affect the next operation with a known outcome.
    owed: Vec<usize>,
    /// The operations that were taken at once.
    absorbed: Vec<usize>,
    /// The operations that may change the state next, the last one first.
    choices: Vec<(usize, Rc<State>)>,
}

impl Search {
    fn new(records: Vec<Record>) -> Search {
        let none: Set = vec![0; records.len().div_ceil(64)].into();
        let of = records.iter().filter(|record| ends(record)).count();
        Search {
            done: none.clone(),
            used: none,
            state: Rc::new(State::before(&records)),
            of,
            left: of,
            records,
            seen: HashMap::new(),
            visited: 0,
            frames: Vec::new(),
            best: None,
        }
    }

    fn run(mut self) -> Verdict {
        self.enter(None, Vec::new());
        loop {
            if self.left == 0 {
                return Verdict::Linearizable {
                    visited: self.visited,
                };
            }
            if self.visited > PATIENCE {
                return Verdict::Undecided;
            }
            let Some(frame) = self.frames.last_mut() else {
                return Verdict::NotLinearizable(self.violation());
            };
            match frame.choices.pop() {
                Some((next, state)) => {
                    let owed = frame.owed.clone();
                    let before = std::mem::replace(&mut self.state, state);
                    self.enter(Some((next, before)), owed);
                }
                None => self.leave(),
            }
        }
    }

    /// Puts `by` in order, and then every operation that fits and changes nothing.
    fn enter(&mut self, by: Option<(usize, Rc<State>)>, mut owed: Vec<usize>) {
        if let Some((record, _)) = by {
            self.mark(record);
            owed.retain(|one| !self.concerns(*one, record));
            if !ends(&self.records[record]) {
                owed.push(record);
                owed.sort_unstable();
            }
        }
        let mut absorbed = Vec::new();
        let mut choices = Vec::new();
        let mut stuck;
        loop {
            stuck = Vec::new();
            choices.clear();
            let before = absorbed.len();
            for next in self.candidates() {
                let record = &self.records[next];
                // The next operation with a known outcome must depend on the owed operations.
                if ends(record) && !owed.iter().all(|one| self.concerns(*one, next)) {
                    continue;
                }
                match step(&self.state, &record.op, &record.outcome) {
                    Step::Same if ends(record) => {
                        owed.clear();
                        self.mark(next);
                        absorbed.push(next);
                    }
                    Step::Same => {}
                    Step::To(state) => choices.push((next, Rc::new(state))),
                    Step::Impossible => stuck.push(next),
                }
            }
            // When one operation is in order, others may become possible.
            if absorbed.len() == before {
                break;
            }
        }
        let ordered = self.of - self.left;
        if self.best.as_ref().is_none_or(|best| ordered > best.ordered) {
            self.best = Some(Best {
                ordered,
                state: self.state.clone(),
                stuck,
                done: self.done.clone(),
                used: self.used.clone(),
            });
        }
        let point = (self.done.clone(), self.state.clone(), owed.clone());
        let ways = self.seen.entry(point).or_default();
        let used = &self.used;
        if ways.iter().any(|way| is_part(way, used)) {
            choices.clear();
        } else {
            ways.retain(|way| !is_part(used, way));
            ways.push(used.clone());
            self.visited += 1;
            // The search takes them from the end of the list: first the operations that ended, the earliest first,
            // then the unknown ones.
            let records = &self.records;
            choices.sort_by_key(|(next, _)| {
                let record = &records[*next];
                std::cmp::Reverse((!ends(record), record.completed, record.invoked))
            });
        }
        self.frames.push(Frame {
            by,
            owed,
            absorbed,
            choices,
        });
    }

    fn leave(&mut self) {
        let Some(frame) = self.frames.pop() else { return };
        for record in frame.absorbed {
            self.unmark(record);
        }
        if let Some((record, before)) = frame.by {
            self.unmark(record);
            self.state = before;
        }
    }

    /// Whether the order of two operations may matter: a path of one is equal to a path of the other, or above or below it.
    fn concerns(&self, one: usize, other: usize) -> bool {
        let one = &self.records[one].op;
        let other = &self.records[other].op;
        one.paths()
            .any(|path| other.paths().any(|other| related(path, other)))
    }

    /// The operations that may come next: no other operation that is left ended before they began.
    fn candidates(&self) -> Vec<usize> {
        let mut candidates = Vec::new();
        let mut first_end = None;
        let words = self.done.iter().zip(&self.used);
        let first = words.take_while(|(done, used)| *done | *used == u64::MAX).count() * 64;
        for (number, record) in self.records.iter().enumerate().skip(first) {
            if first_end.is_some_and(|end| record.invoked > end) {
                break;
            }
            if has(&self.done, number) || has(&self.used, number) {
                continue;
            }
            candidates.push(number);
            if let Some(end) = record.completed.filter(|_| ends(record)) {
                first_end = Some(first_end.map_or(end, |first: std::time::Duration| first.min(end)));
            }
        }
        candidates
    }

    fn mark(&mut self, record: usize) {
        let ends = ends(&self.records[record]);
        let set = if ends { &mut self.done } else { &mut self.used };
        set[record / 64] |= 1 << (record % 64);
        self.left -= usize::from(ends);
    }

    fn unmark(&mut self, record: usize) {
        let ends = ends(&self.records[record]);
        let set = if ends { &mut self.done } else { &mut self.used };
        set[record / 64] &= !(1 << (record % 64));
        self.left += usize::from(ends);
    }

    fn violation(self) -> Violation {
        const SHOWN: usize = 25;
        let best = self.best.unwrap_or_default();
        let mut before: Vec<_> = (0..self.records.len())
            .rev()
            .filter(|at| has(&best.done, *at) || has(&best.used, *at))
            .take(SHOWN)
            .map(|at| self.records[at].clone())
            .collect();
        before.reverse();
        Violation {
            ordered: best.ordered,
            of: self.of,
            state: Rc::unwrap_or_clone(best.state),
            stuck: best
                .stuck
                .into_iter()
                .map(|at| self.records[at].clone())
                .collect(),
            before,
        }
    }
}

fn has(set: &Set, record: usize) -> bool {
    set[record / 64] & (1 << (record % 64)) != 0
}

fn is_part(part: &Set, of: &Set) -> bool {
    part.iter().zip(of).all(|(part, of)| part & !of == 0)
}

/// Whether two paths are equal, or one is above the other.
fn related(one: &str, other: &str) -> bool {
    let (above, below) = if one.len() < other.len() {
        (one, other)
    } else {
        (other, one)
    };
    let rest = below.strip_prefix(above);
    rest.is_some_and(|rest| above.is_empty() || rest.is_empty() || rest.starts_with('/'))
}

/// Whether the outcome is known, so that the operation must have a place in the order.
fn ends(record: &Record) -> bool {
    match record.outcome {
        Outcome::Ok(_) | Outcome::Refused(_) => true,
        Outcome::NotDone | Outcome::Unknown => false,
    }
}
