//! Random histories. The checker accepts good ones of thousands of operations. On small ones, it gives the same result as
//! trying every order.

use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::model::{State, Step, step};

/// A history of clients and a server that runs one operation at a time. Every operation takes effect at some moment
/// between its beginning and its end. Some operations get no answer, and some of these never take effect.
fn simulate(random: &mut StdRng, clients: usize, operations: usize, unknown: f64) -> Vec<Record> {
    struct Running {
        op: Op,
        began: u64,
        outcome: Option<Outcome>,
    }
    // A restore knows nothing about renames: see `Op::Restore`.
    let restores = random.random_bool(0.5);
    let mut state = State::empty(restores);
    // What clients were told. They name no other versions.
    let mut versions = vec![0];
    let mut running: Vec<Option<Running>> = (0..clients).map(|_| None).collect();
    let mut numbers = 0;
    let mut records = Vec::new();
    let mut late: Vec<Op> = Vec::new();
    for now in 1.. {
        if records.len() >= operations && running.iter().all(Option::is_none) {
            break;
        }
        // An operation that its client gave up may still take effect.
        if !late.is_empty() && random.random_bool(0.05) {
            let op = late.swap_remove(random.random_range(0..late.len()));
            take_effect(&mut state, &op, &mut numbers);
        }
        let client = random.random_range(0..clients);
        running[client] = match running[client].take() {
            None if records.len() >= operations => None,
            None => Some(Running {
                op: any_op(random, &mut numbers, &versions, restores),
                began: now,
                outcome: None,
            }),
            Some(Running { op, began, outcome }) if op.mutates() && random.random_bool(unknown) => {
                records.push(record(op.clone(), Outcome::Unknown, began, now));
                // The operation may have taken effect, and only the answer is lost.
                late.extend(outcome.is_none().then_some(op));
                None
            }
            Some(Running {
                op,
                began,
                outcome: None,
            }) => {
                let outcome = Some(take_effect(&mut state, &op, &mut numbers));
                Some(Running { op, began, outcome })
            }
            Some(Running {
                op,
                began,
                outcome: Some(outcome),
            }) => {
                if let Outcome::Ok(Answer::Version(version)) = outcome {
                    versions.extend(version);
                }
                records.push(record(op, outcome, began, now));
                None
            }
        };
    }
    records
}

fn any_op(random: &mut StdRng, numbers: &mut u64, versions: &[u64], restores: bool) -> Op {
    const PATHS: [&str; 5] = ["a", "b", "a/x", "a/y", "b/x"];
    let path = PATHS[random.random_range(0..PATHS.len())];
    let other = PATHS[random.random_range(0..PATHS.len())];
    let top = ["a", "b"][random.random_range(0..2)];
    *numbers += 1;
    match random.random_range(0..16) {
        10 | 11 if restores => restore(top),
        10 | 11 => {
            let replace = [Replace::No, Replace::Yes, Replace::Exchange];
            rename(path, other, replace[random.random_range(0..3)])
        }
        12 => copy(path, other, random.random_bool(0.5)),
        13 => version(path),
        14 | 15 => {
            let known = versions[random.random_range(0..versions.len())];
            let condition = if random.random_bool(0.5) {
                Condition::Missing
            } else {
                Condition::Version(known)
            };
            // No other file has this number.
            write(top, 1_000_000 + *numbers, 7, condition)
        }
        0 => create(path),
        1 => mkdir(path),
        2 => delete(path),
        3 => rm_r(path),
        4 => stat(path),
        5 => list(["", "a"][random.random_range(0..2)]),
        6 => blocks(path),
        7 | 8 => allocate(path, random.random_range(1..3)),
        _ => finalize(path, random.random_range(1..=*numbers), 5, &format!("m{numbers}")),
    }
}

/// The answer of a server in this state: the one that the model accepts.
fn take_effect(state: &mut State, op: &Op, numbers: &mut u64) -> Outcome {
    *numbers += 2;
    let one = Outcome::Ok(Answer::Done);
    let refusals = [
        Refused::NotFound,
        Refused::AlreadyExists,
        Refused::FailedPrecondition,
        Refused::InvalidArgument,
    ];
    let mut possible = vec![one];
    possible.extend(state.answers(op, *numbers));
    possible.extend(refusals.map(Outcome::Refused));
    for outcome in possible {
        match step(state, op, &outcome) {
            Step::Impossible => {}
            Step::Same => return outcome,
            Step::To(next) => {
                *state = next;
                return outcome;
            }
        }
    }
    panic!("no answer to {op:?} in {state:?}");
}

/// Tries every order of the operations and every choice of the unknown ones.
fn some_order_fits(state: &State, left: &[Record]) -> bool {
    let ends = |record: &Record| record.outcome != Outcome::Unknown;
    if !left.iter().any(ends) {
        return true;
    }
    (0..left.len()).any(|next| {
        let mut rest = left.to_vec();
        let record = rest.remove(next);
        let too_late = rest
            .iter()
            .any(|other| other.completed.is_some_and(|end| end < record.invoked));
        !too_late
            && match step(state, &record.op, &record.outcome) {
                Step::Impossible => false,
                Step::Same => some_order_fits(state, &rest),
                Step::To(state) => some_order_fits(&state, &rest),
            }
    })
}

#[test]
fn thousands_of_operations_are_checked() {
    for seed in 0..4 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut records = simulate(&mut random, 6, 2000, 0.01);
        assert!(accepted(&records), "seed {seed}");
        // A refused operation is recorded as successful.
        let refused = records
            .iter()
            .position(|record| record.outcome == MISSING && matches!(record.op, Op::Delete { .. }));
        records[refused.unwrap()].outcome = DONE;
        let unknown = |record: &Record| record.outcome == Outcome::Unknown;
        records.retain(|record| !unknown(record));
        assert!(!accepted(&records), "seed {seed}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    /// Checks good histories, and the same histories with one changed answer. The checker must agree with the
    /// exhaustive search.
    #[test]
    fn the_checker_agrees_with_an_exhaustive_search_on_small_histories(seed: u64, spoil: bool) {
        let mut random = StdRng::seed_from_u64(seed);
        let mut records = simulate(&mut random, 3, 7, 0.1);
        if spoil {
            let at = random.random_range(0..records.len());
            let others = [DONE, MISSING, TAKEN, UNFIT, empty(), at_most(&records)];
            records[at].outcome = others[random.random_range(0..others.len())].clone();
            let end = records[at].invoked + Duration::from_millis(3);
            records[at].completed.get_or_insert(end);
        } else {
            prop_assert!(accepted(&records));
        }
        prop_assert_eq!(accepted(&records), some_order_fits(&State::before(&records), &records));
    }
}

/// The answer to another operation of the history.
fn at_most(records: &[Record]) -> Outcome {
    let known = records
        .iter()
        .rev()
        .find(|record| record.outcome != Outcome::Unknown);
    known.map_or(DONE, |record| record.outcome.clone())
}
