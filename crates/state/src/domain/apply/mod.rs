//! Applies a committed command to the state.
//!
//! Every node calls [`apply`] for every committed command, in the order of the Raft log. The result depends only on the
//! state and the commands, so all nodes get the same state and the same answers.
//!
//! Invariants:
//!
//! - A refused command changes nothing, with two exceptions: its request id is recorded, and a write that exceeds a
//!   quota is abandoned.
//! - Each log entry may use only a bounded amount of [`work`]. A change that needs more is rolled back.
//!
//! Begin with [`apply`], and continue with `dispatch`, which calls the rule for each operation. [`requests`] stores
//! answers for retried requests, `lease_guard` rolls back changes that conflict with a lease, `format` raises the
//! format version, and [`state_hash`] detects a node whose state has diverged.

mod dispatch;
mod format;
mod lease_guard;
pub mod requests;
pub mod state_hash;
pub mod work;

use minfs_leases::Need;
use minfs_leases::table;
use minfs_proto::errors::refusals;
use minfs_proto::ids::InodeId;

use self::dispatch::{perform_client_op, perform_upkeep_op};
use self::lease_guard::guarded;
use self::work::{MAX_WORK, Metered, Stop, allowance};
use crate::domain::access::rights::Access;
use crate::domain::access::users;
use crate::domain::command::{Applied, ClientOp, Command, Condition, Expected, Group, Op, Outcome, Refusal};
use crate::domain::formats::{WITH_CLOCK_CORRECTIONS, WITH_EVERY_SAVE, WITH_LEASES, WITH_LIMITS};
use crate::domain::history::past::ChangeContext;
use crate::domain::mounts::claims::Leases;
use crate::domain::mounts::{bookings, leases, sessions};
use crate::domain::names::expected;
use crate::domain::state::{Counters, Directory, Right, Stamp, Time};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::object_lock;
use crate::domain::tree::quotas::{Claim, Quotas};
use crate::domain::tree::walk::{LastLink, allowed, place_of};

/// Applies one command. If the command is a retry of a recorded request, returns the recorded answer instead. `spent`
/// is the work that the current log entry has used so far; the work of this command is added to it.
///
/// # Errors
/// Fails only if the tables cannot be read or written. The caller must then discard the whole batch.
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
    // A postponed or blocked command is proposed again with the same id, so its answer must not be recorded.
    if !matches!(applied, Ok(Outcome::Postponed | Outcome::Leased { .. })) {
        requests::record(tables, id, command, &applied)?;
    }
    Ok(applied)
}

/// Starts or extends a clock correction if the state's stamps (the ever-increasing timestamps of changes) are ahead of
/// the command's time. Only commands from a leader are used for this; they are recognized by their `tenure`. A restore
/// from a backup also writes commands into the log, but their time comes from the clock of a single machine.
fn read_clock<T: Tables>(tables: &mut T, command: &Command) -> Result<(), T::Error> {
    let before = tables.counters()?;
    let mut counters = before;
    if counters.format >= WITH_CLOCK_CORRECTIONS && command.tenure.is_some() {
        counters.read_clock(command.time_ms);
    }
    if counters.corrections == before.corrections {
        Ok(())
    } else {
        tables.put_counters(counters)
    }
}

fn perform_bounded<T: Tables>(
    tables: &mut T,
    command: &Command,
    spent: &mut u64,
) -> Result<Applied, T::Error> {
    let has_limits = tables.counters()?.format >= WITH_LIMITS;
    let allowed = if has_limits { allowance(*spent) } else { u64::MAX };
    // Upkeep commands and commands that change a user must not fail by exceeding the work budget, so they run without a
    // limit. Their work is bounded anyway: upkeep comes in small commands, and a change to a user reads each user
    // record at most once.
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

/// Sets the mtime of the root directory when the first command is applied. A new state is created without reading a
/// clock, so its root has no mtime yet.
fn date_root<T: Tables>(tables: &mut T, now: i64) -> Result<(), T::Error> {
    if tables.counters()? == Counters::default()
        && let Some(root) = tables.directory(InodeId::ROOT)?
        && root.mtime_ms == 0
    {
        let root = Directory {
            mtime_ms: now,
            ..root
        };
        tables.put_directory(InodeId::ROOT, &root)?;
    }
    Ok(())
}

fn perform<T: Tables>(tables: &mut Metered<'_, T>, command: &Command) -> Result<Applied, Stop<T::Error>> {
    let access = match Access::of(tables, &command.caller.subject, command.time_ms)? {
        Ok(access) => access,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let counters = tables.counters()?;
    let now = command.time_ms;
    let began = counters.last_stamp;
    let first = counters.next_stamp(now, 0);
    match &command.op {
        Op::Client(op) => guarded(tables, now, |tables| {
            perform_with_stamp(tables, command, &access, began, first, None, op)
        }),
        Op::Group(Group { ops, atomic }) => {
            let first = counters.next_stamp(now, ops.len() as u64);
            let change = |tables: &mut Metered<'_, T>, op: &ClientOp| {
                perform_with_stamp(tables, command, &access, began, first, None, op)
            };
            if *atomic {
                let deferred = deferred_quotas(tables, command, &access, ops)?;
                guarded(tables, now, |tables| perform_all(tables, ops, change, deferred))
            } else {
                let is_leased = |answer: &Applied| matches!(answer, Ok(Outcome::Leased { .. }));
                let change = |tables: &mut Metered<'_, T>, n| change(tables, &ops[n]);
                let mut answers =
                    perform_each(tables, now, ops.len(), change, |_, answer| is_leased(answer))?;
                // A change that a lease has blocked gets no answer here. It is retried in the next command,
                // together with the changes that follow it.
                let leased = answers
                    .pop_if(|last| is_leased(last))
                    .filter(|_| answers.is_empty());
                Ok(leased.unwrap_or(Ok(Outcome::Group(answers))))
            }
        }
        Op::Session(group) => {
            let change = |tables: &mut Metered<'_, T>, n: usize| {
                let step = Some((
                    group.times[n],
                    group.returned.contains(&n),
                    group.expected.get(&n),
                ));
                let first = if counters.format >= WITH_EVERY_SAVE {
                    counters.stamp_of_queued(now, group.waited_ms(n))
                } else {
                    first
                };
                perform_with_stamp(tables, command, &access, began, first, step, &group.ops[n])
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
                now,
                group.ops.len(),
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

/// Applies one change of a command. Unless it is refused, the change gets the next free stamp that is at least `first`.
///
/// `step` is set for a change from a mount's session. It contains the time by the mount's clock, whether the system
/// call has already returned to its program, and the preconditions of the change.
fn perform_with_stamp<T: Tables>(
    tables: &mut Metered<'_, T>,
    command: &Command,
    access: &Access,
    began: Stamp,
    first: Stamp,
    step: Option<Step<'_>>,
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
    let mut context = ChangeContext {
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
        allowed!(expected::check(tables, context, op, expects)?);
    }
    tables.claims.is_booked = has_returned && bookings::use_room(tables, context, op)?;
    if tables.claims.is_booked {
        context.claim = Claim::Reserved;
    }
    let applied = if has_returned {
        leases::returned(tables, context, op, |tables, context| {
            perform_client_op(tables, context, op, command)
        })?
    } else {
        perform_client_op(tables, context, op, command)?
    };
    if applied.is_ok() {
        let mut counters = tables.counters()?;
        counters.record_stamp(stamp, command.time_ms);
        tables.put_counters(counters)?;
    }
    Ok(applied)
}

/// Returns whether a DataServer may use `op` to rewrite a file. The write must be conditional, so that it can only
/// replace the version that the DataServer has read.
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

/// Applies `ops` atomically: if one change fails, all of them are rolled back.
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

/// Returns whether the command completes a multipart upload: it composes a file and deletes the parts in one atomic
/// group. Quotas are checked only after both changes, because the parts and the file share their blocks and must not
/// count twice.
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
    // `max_file_size` serves as a format check here: it is set only in formats that have limits.
    command.max_file_size.is_some()
        && matches!(&command.op, Op::Group(Group { ops, atomic: true }) if is_join(ops))
}

/// If the command completes a multipart upload ([`replaces_parts`]), returns the current usage of the quotas above the
/// composed file, for a comparison after the command.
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

/// Applies up to `count` changes independently of each other, and returns their answers. Stops early when the work
/// budget is used up, or after a change for which `is_last` returns `true`.
fn perform_each<'t, T: Tables>(
    tables: &mut Metered<'t, T>,
    now: i64,
    count: usize,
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
                // If this is the first change, it had the full work budget, so a retry cannot help. Refuse it.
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
