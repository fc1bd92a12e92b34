//! Applies a committed command to the state.
//!
//! Every node calls [`apply`] for every committed command, in the order of the log. The result depends only on the
//! state and the commands, so all nodes get the same state and the same answers.
//!
//! Invariants:
//! - A refused command changes nothing, except that its request id is recorded, and that a write which a quota refuses is
//!   abandoned.
//! - An entry takes a bounded amount of [`work`]. A change that needs more is reverted.
//!
//! `dispatch` calls the rule of each operation, [`requests`] keeps answers for repeats, `format` raises the format, and
//! [`state_hash`] finds a node that has applied differently.

mod dispatch;
mod format;
mod lease_guard;
pub mod requests;
pub mod state_hash;
pub mod work;

use minfs_leases::Need;
use minfs_leases::table;
use minfs_proto::ids::InodeId;
use minfs_proto::refusals;

use self::dispatch::{perform_client_op, perform_upkeep_op};
use self::lease_guard::guarded;
use self::work::{MAX_WORK, Metered, Stop, allowance};
use crate::domain::access::rights::Access;
use crate::domain::access::users;
use crate::domain::command::{Applied, ClientOp, Command, Condition, Expected, Group, Op, Outcome, Refusal};
use crate::domain::formats::{WITH_CLOCK_CORRECTIONS, WITH_LEASES, WITH_LIMITS};
use crate::domain::history::past::Cause;
use crate::domain::mounts::claims::Leases;
use crate::domain::mounts::{bookings, leases, sessions};
use crate::domain::names::expected;
use crate::domain::state::{Counters, Directory, Right, Stamp, Time};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::object_lock;
use crate::domain::tree::quotas::{Claim, Quotas};
use crate::domain::tree::walk::{LastLink, allowed, place_of};

/// Applies one command, unless it is a repeat. `spent`: the work of its log entry so far.
///
/// # Errors
/// Only errors of the tables. The caller must then discard the whole batch.
pub fn apply<T: Tables>(tables: &mut T, command: &Command, spent: &mut u64) -> Result<Applied, T::Error> {
    date_root(tables, command.time_ms)?;
    object_lock::tick(tables, command.tenure)?;
    read_clock(tables, command)?;
    if let Op::Session(group) = &command.op {
        let perform = |tables: &mut T| perform_bounded(tables, command, spent);
        return sessions::once(tables, command, group, perform);
    }
    let Some(id) = &command.request_id else {
        return perform_bounded(tables, command, spent);
    };
    if let Some(first) = tables.request(id)? {
        return Ok(first.answer(command.digest));
    }
    let applied = perform_bounded(tables, command, spent)?;
    if !matches!(applied, Ok(Outcome::Postponed | Outcome::Leased { .. })) {
        requests::record(tables, id, command, &applied)?;
    }
    Ok(applied)
}

/// Compares the stamps with the time of a command. Only a leader's command counts, which has a tenure: a restore also writes
/// commands into the log, by the clock of a single machine.
fn read_clock<T: Tables>(tables: &mut T, command: &Command) -> Result<(), T::Error> {
    let before = tables.counters()?;
    let mut counters = before;
    if counters.format >= WITH_CLOCK_CORRECTIONS && command.tenure.is_some() {
        counters.read_clock(command.time_ms);
    }
    match counters.corrections == before.corrections {
        true => Ok(()),
        false => tables.put_counters(counters),
    }
}

fn perform_bounded<T: Tables>(
    tables: &mut T,
    command: &Command,
    spent: &mut u64,
) -> Result<Applied, T::Error> {
    let has_limits = tables.counters()?.format >= WITH_LIMITS;
    let allowed = if has_limits { allowance(*spent) } else { u64::MAX };
    // Upkeep comes in small commands, and a change of a user reads each user at most once. Neither may fail.
    let limit = match &command.op {
        Op::Client(_) | Op::Group(_) | Op::Session(_) => allowed,
        Op::User(_) | Op::Upkeep(_) if allowed < MAX_WORK => return Ok(Ok(Outcome::Postponed)),
        Op::User(_) | Op::Upkeep(_) => u64::MAX,
    };
    let session = command.op.session();
    let has_leases = tables.counters()?.format >= WITH_LEASES
        && (session.is_some() || table::any(&Leases(&*tables), Need::Change)?);
    let mut metered = Metered::new(tables, limit, has_limits);
    (metered.claims.are_possible, metered.claims.session) = (has_leases, session.unwrap_or_default());
    let result = match limit {
        u64::MAX => perform(&mut metered, command),
        _ => metered.whole(|tables| perform(tables, command)),
    };
    *spent = spent.saturating_add(metered.spent());
    match result {
        Ok(applied) => Ok(applied),
        Err(Stop::Exhausted) if limit < MAX_WORK => Ok(Ok(Outcome::Postponed)),
        Err(Stop::Exhausted) => Ok(Err(refusals::too_much_work().into())),
        Err(Stop::Tables(error)) => Err(error),
    }
}

/// A new state has a root without a time, because no clock is read. The first command sets the time.
fn date_root<T: Tables>(tables: &mut T, now: i64) -> Result<(), T::Error> {
    if let Some(root) = root_without_time(tables)? {
        let root = Directory {
            mtime_ms: now,
            ..root
        };
        tables.put_directory(InodeId::ROOT, &root)?;
    }
    Ok(())
}

/// The root, if no command was applied to the state yet. The next command, of any kind, sets its time.
///
/// # Errors
/// Those of the tables.
pub fn root_without_time<T: ReadTables>(tables: &T) -> Result<Option<Directory>, T::Error> {
    if tables.counters()? != Counters::default() {
        return Ok(None);
    }
    let root = tables.directory(InodeId::ROOT)?;
    Ok(root.filter(|root| root.mtime_ms == 0))
}

fn perform<T: Tables>(tables: &mut Metered<'_, T>, command: &Command) -> Result<Applied, Stop<T::Error>> {
    let access = match Access::of(tables, &command.caller.subject, command.time_ms)? {
        Ok(access) => access,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let (counters, now) = (tables.counters()?, command.time_ms);
    let (began, first) = (counters.last_stamp, counters.next_stamp(now, 0));
    match &command.op {
        Op::Client(op) => guarded(tables, now, |tables| {
            perform_with_stamp(tables, command, &access, (began, first, None), op)
        }),
        Op::Group(Group { ops, atomic }) => {
            let first = counters.next_stamp(now, ops.len() as u64);
            let change = |tables: &mut Metered<'_, T>, op: &ClientOp| {
                perform_with_stamp(tables, command, &access, (began, first, None), op)
            };
            match atomic {
                true => {
                    let deferred = deferred_quotas(tables, command, &access, ops)?;
                    guarded(tables, now, |tables| perform_all(tables, ops, change, deferred))
                }
                false => {
                    let is_leased = |answer: &Applied| matches!(answer, Ok(Outcome::Leased { .. }));
                    let change = |tables: &mut Metered<'_, T>, n| change(tables, &ops[n]);
                    let mut answers =
                        perform_each(tables, (now, ops.len()), change, |_, answer| is_leased(answer))?;
                    // That change goes into the next command, with those behind it.
                    let leased = answers
                        .pop_if(|last| is_leased(last))
                        .filter(|_| answers.is_empty());
                    Ok(leased.unwrap_or(Ok(Outcome::Group(answers))))
                }
            }
        }
        Op::Session(group) => {
            let change = |tables: &mut Metered<'_, T>, n: usize| {
                let step = Some((
                    group.times[n],
                    group.returned.contains(&n),
                    group.expected.get(&n),
                ));
                perform_with_stamp(tables, command, &access, (began, first, step), &group.ops[n])
            };
            let is_last = |n, answer: &Applied| {
                group.returned.contains(&n)
                    && matches!(
                        answer,
                        Err(_) | Ok(Outcome::Leased { .. } | Outcome::LockConflict { .. })
                    )
            };
            Ok(Ok(Outcome::Group(perform_each(
                tables,
                (now, group.ops.len()),
                change,
                is_last,
            )?)))
        }
        Op::Upkeep(op) => perform_upkeep_op(tables, command.time_ms, op),
        Op::User(op) => {
            let may_recall = tables.claims.are_possible && !users::takes_nothing(tables, op)?;
            let flush = |tables: &mut _, paths: &[&str]| leases::flush_of_user(tables, now, &op.user, paths);
            let outcome = allowed!(users::change(tables, now, &access, op, flush)?);
            if let Some(user) = command.op.restricted_user()
                && may_recall
                && outcome == Outcome::Changed
            {
                leases::recall_of_user(tables, user)?;
            }
            Ok(Ok(outcome))
        }
    }
}

type Step<'s> = (Time, bool, Option<&'s Expected>);

/// Carries out one change of a command. If it is not refused, it gets the next stamp from `first` on. `step`: the time of a
/// step of a session, whether it has returned, and what it expects.
fn perform_with_stamp<T: Tables>(
    tables: &mut Metered<'_, T>,
    command: &Command,
    access: &Access,
    (began, first, step): (Stamp, Stamp, Option<Step<'_>>),
    op: &ClientOp,
) -> Result<Applied, Stop<T::Error>> {
    tables.begin_change(op.size_hint())?;
    if access.only_rewrites() && !is_rewrite(op) {
        return Ok(Err(Refusal::permission_denied(
            "a DataServer may only replace the content of files that need it",
        )));
    }
    let Counters {
        last_stamp, format, ..
    } = tables.counters()?;
    let stamp = last_stamp.next(0).max(first);
    let (time, has_returned, expects) = step.unwrap_or((Time::of_ms(command.time_ms), false, None));
    if tables.claims.are_possible {
        tables.claims.counted = leases::counted(op, has_returned);
        tables.claims.wants_turn = leases::wants_turn(op);
    }
    let mut cause = Cause {
        stamp,
        began,
        now_ms: command.time_ms,
        time,
        format,
        session: command.op.session(),
        inode: None,
        claim: Claim::New,
        caller: &command.caller.name,
        access,
    };
    if let Some(expects) = expects {
        allowed!(expected::check(tables, cause, op, expects)?);
    }
    tables.claims.is_booked = has_returned && bookings::use_room(tables, cause, op)?;
    if tables.claims.is_booked {
        cause.claim = Claim::Reserved;
    }
    let applied = match has_returned {
        true => leases::returned(tables, cause, op, |tables, cause| {
            perform_client_op(tables, cause, op, command)
        })?,
        false => perform_client_op(tables, cause, op, command)?,
    };
    if applied.is_ok() {
        let mut counters = tables.counters()?;
        counters.record_stamp(stamp, command.time_ms);
        tables.put_counters(counters)?;
    }
    Ok(applied)
}

/// Whether it is a part of what a DataServer does to write a file anew. It replaces the version that it has read, or none.
fn is_rewrite(op: &ClientOp) -> bool {
    match op {
        ClientOp::Allocate { staged, .. } => *staged,
        ClientOp::Abandon { .. } => true,
        ClientOp::Finalize { condition, .. } | ClientOp::Put { condition, .. } => {
            matches!(condition, Condition::Version(_))
        }
        _ => false,
    }
}

/// Carries out all changes, or none.
fn perform_all<'t, T: Tables>(
    tables: &mut Metered<'t, T>,
    ops: &[ClientOp],
    change: impl Fn(&mut Metered<'t, T>, &ClientOp) -> Result<Applied, Stop<T::Error>>,
    deferred: Option<Quotas>,
) -> Result<Applied, Stop<T::Error>> {
    tables.begin_part()?;
    let mut answers = Vec::with_capacity(ops.len());
    for op in ops {
        let failure = match change(tables, op) {
            Ok(Ok(Outcome::Unfinished)) => Err(Stop::Exhausted),
            Ok(done @ Ok(_)) => {
                answers.push(done);
                continue;
            }
            failure => failure,
        };
        tables.roll_back()?;
        return failure;
    }
    match deferred.map_or(Ok(Ok(())), |before| before.check_since(tables)) {
        Ok(Ok(())) => tables.keep_part(),
        failure => {
            tables.roll_back()?;
            return failure.map(|refused| refused.map(|()| Outcome::Changed));
        }
    }
    Ok(Ok(Outcome::Group(answers)))
}

/// Whether a command composes a file and deletes something, all or none: that is how a multipart upload ends. The quotas judge
/// both together, because the parts and the file have the same blocks.
fn replaces_parts(command: &Command) -> bool {
    let is_join = |ops: &[ClientOp]| {
        matches!(
            ops,
            [
                ClientOp::Compose { .. },
                ClientOp::Delete { .. } | ClientOp::DeleteForever { .. }
            ] | [
                ClientOp::Compose { .. },
                ClientOp::Delete { .. } | ClientOp::DeleteForever { .. },
                ClientOp::ChangeVersion(_)
            ]
        )
    };
    // Only commands of a format with limits have a largest file.
    command.max_file_size.is_some()
        && matches!(&command.op, Op::Group(Group { ops, atomic: true }) if is_join(ops))
}

/// The quotas above the composed file as they are now, if the command [`replaces_parts`].
fn deferred_quotas<T: ReadTables>(
    tables: &T,
    command: &Command,
    access: &Access,
    ops: &[ClientOp],
) -> Result<Option<Quotas>, T::Error> {
    let Some(ClientOp::Compose { target, .. }) = ops.first().filter(|_| replaces_parts(command)) else {
        return Ok(None);
    };
    let place = place_of(
        tables,
        access.to(Right::Write),
        target,
        Stamp::PRESENT,
        LastLink::Follow,
    )?;
    place
        .ok()
        .map(|place| Quotas::at(tables, place.directory))
        .transpose()
}

/// Carries out `count` changes each by itself, as many as the work allows, and none behind one that `is_last`.
fn perform_each<'t, T: Tables>(
    tables: &mut Metered<'t, T>,
    (now, count): (i64, usize),
    change: impl Fn(&mut Metered<'t, T>, usize) -> Result<Applied, Stop<T::Error>>,
    is_last: impl Fn(usize, &Applied) -> bool,
) -> Result<Vec<Applied>, Stop<T::Error>> {
    let mut answers = Vec::with_capacity(count);
    for n in 0..count {
        if tables.should_pause() || answers.last().is_some_and(|last| is_last(n - 1, last)) {
            break;
        }
        match tables.whole(|tables| guarded(tables, now, |tables| change(tables, n))) {
            Ok(Ok(Outcome::Unfinished)) => break,
            Ok(answer) => answers.push(answer),
            Err(Stop::Exhausted) if tables.limit() == MAX_WORK => {
                // The first change had all the work that a change can get.
                if answers.is_empty() {
                    answers.push(Err(refusals::too_much_work().into()));
                }
                break;
            }
            Err(stop) => return Err(stop),
        }
    }
    Ok(answers)
}
