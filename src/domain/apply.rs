//! Applies a committed command to the state.
//!
//! Every node calls [`apply`] for every committed command, in the order of the log. The result depends only on the
//! state and the command, so all nodes get the same state and the same answers.
//!
//! Invariant: a refused command changes nothing, except that its request id is recorded.

use minfs_proto::ids::InodeId;

use super::access::Access;
use super::command::{
    Applied, ClientOp, Command, Condition, Group, Op, Outcome, Refusal, RequestId, UpkeepOp,
};
use super::past::Cause;
use super::state::{Counters, Directory};
use super::tables::{ReadTables, RequestRecord, Tables};
use super::{
    compose, epoch, expiry, forget, format, inline, keys, namespace, replicas, restore, servers, users,
    writes,
};

/// How long the answer to a request with an id is kept, in milliseconds of the leaders' clocks.
pub const REQUEST_TTL_MS: i64 = 10 * 60 * 1000;

/// The most requests whose answers are kept.
pub const MAX_REQUESTS: u64 = 200_000;

/// Applies one committed command.
///
/// # Errors
/// Only errors of the tables. The caller must then discard the whole batch.
pub fn apply<T: Tables>(tables: &mut T, command: &Command) -> Result<Applied, T::Error> {
    date_root(tables, command.time_ms)?;
    let Some(id) = &command.request_id else {
        return perform(tables, command);
    };
    if let Some(first) = tables.request(id)? {
        return Ok(first.answer(command.digest));
    }
    let applied = perform(tables, command)?;
    record_request(tables, id, command, &applied)?;
    Ok(applied)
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

fn perform<T: Tables>(tables: &mut T, command: &Command) -> Result<Applied, T::Error> {
    let access = match Access::of(tables, &command.caller.subject, command.time_ms)? {
        Ok(access) => access,
        Err(refusal) => return Ok(Err(refusal)),
    };
    match &command.op {
        Op::Client(op) => perform_with_stamp(tables, command, &access, command.time_ms, op),
        Op::Group(group) => perform_group(tables, command, &access, group),
        Op::Upkeep(op) => perform_upkeep_op(tables, command.time_ms, op),
        Op::User(op) => users::change(tables, command.time_ms, &access, op),
    }
}

/// Carries out one change of a command. If it is not refused, it gets the next stamp after `time_ms`.
fn perform_with_stamp<T: Tables>(
    tables: &mut T,
    command: &Command,
    access: &Access,
    time_ms: i64,
    op: &ClientOp,
) -> Result<Applied, T::Error> {
    if access.only_rewrites() && !is_rewrite(op) {
        return Ok(Err(Refusal::permission_denied(
            "a DataServer may only replace the content of files that need it",
        )));
    }
    let stamp = tables.counters()?.last_stamp.next(time_ms);
    let cause = Cause {
        stamp,
        now_ms: command.time_ms,
        caller: &command.caller.name,
        access,
    };
    let applied = perform_client_op(tables, cause, op)?;
    if applied.is_ok() {
        let counters = tables.counters()?;
        tables.put_counters(Counters {
            last_stamp: stamp,
            ..counters
        })?;
    }
    Ok(applied)
}

/// Whether it is a part of what a DataServer does to write a file anew. It replaces the version that it has read, or none.
fn is_rewrite(op: &ClientOp) -> bool {
    match op {
        ClientOp::Allocate { staged, .. } => *staged,
        ClientOp::Finalize { condition, .. } | ClientOp::Put { condition, .. } => {
            matches!(condition, Condition::Version(_))
        }
        _ => false,
    }
}

/// Carries out several changes, each by itself or all or none.
fn perform_group<T: Tables>(
    tables: &mut T,
    command: &Command,
    access: &Access,
    group: &Group,
) -> Result<Applied, T::Error> {
    let Group { ops, atomic } = group;
    let last_stamp = tables.counters()?.last_stamp;
    let time_ms = last_stamp.ms_for_group(command.time_ms, ops.len() as u64);
    if *atomic {
        tables.begin_part()?;
    }
    let mut answers = Vec::with_capacity(ops.len());
    for op in ops {
        let answer = perform_with_stamp(tables, command, access, time_ms, op)?;
        if *atomic && answer.is_err() {
            tables.roll_back()?;
            return Ok(answer);
        }
        answers.push(answer);
    }
    if *atomic {
        tables.keep_part();
    }
    Ok(Ok(Outcome::Group(answers)))
}

fn perform_client_op<T: Tables>(
    tables: &mut T,
    cause: Cause<'_>,
    op: &ClientOp,
) -> Result<Applied, T::Error> {
    match op {
        ClientOp::Create {
            target,
            kind,
            attributes,
        } => namespace::create(tables, cause, target, kind, attributes),
        ClientOp::Delete { target, recursive } => namespace::delete(tables, cause, target, *recursive),
        ClientOp::Rename { from, to, replace } => namespace::rename(tables, cause, from, to, *replace),
        ClientOp::SetAttributes { target, attributes } => {
            namespace::set_attributes(tables, cause, target, attributes)
        }
        ClientOp::SetRules {
            target,
            quota,
            keeps_versions,
        } => namespace::set_rules(tables, cause, target, *quota, *keeps_versions),
        ClientOp::SetReplicas { target, replicas } => writes::set_replicas(tables, cause, target, *replicas),
        ClientOp::Copy {
            from,
            at,
            to,
            replace,
        } => restore::copy(tables, cause, from, *at, to, *replace),
        ClientOp::Restore { from, to } => restore::restore(tables, cause, from, to),
        ClientOp::CreateSnapshot { name, at } => expiry::create_snapshot(tables, cause, name, *at),
        ClientOp::DeleteSnapshot { name } => expiry::delete_snapshot(tables, cause, name),
        ClientOp::Allocate {
            target,
            size,
            plan,
            staged,
        } => writes::allocate(tables, cause, target, *size, plan.as_ref(), *staged),
        ClientOp::Finalize {
            target,
            inode,
            size,
            checksums,
            staged,
            attributes,
            condition,
        } => {
            let content = writes::Content {
                inode: *inode,
                size: *size,
                checksums,
                staged: *staged,
                attributes,
                condition: *condition,
            };
            writes::finalize(tables, cause, target, content)
        }
        ClientOp::Put {
            target,
            content,
            checksums,
            attributes,
            condition,
            plan,
        } => {
            let new = inline::NewContent {
                content,
                checksums,
                attributes,
                condition: *condition,
                plan: plan.as_ref(),
            };
            inline::put(tables, cause, target, new)
        }
        ClientOp::Compose {
            target,
            parts,
            checksums,
            attributes,
            condition,
        } => {
            let composition = compose::Composition {
                parts,
                checksums,
                attributes,
                condition: *condition,
            };
            compose::compose(tables, cause, target, composition)
        }
        ClientOp::DeleteForever { target, recursive } => {
            namespace::delete_forever(tables, cause, target, *recursive)
        }
        ClientOp::Require { target, version } => namespace::require(tables, cause, target, *version),
        ClientOp::ForgetChange { target, change } => forget::forget_change(tables, cause, target, *change),
        ClientOp::MoveInside { target } => keys::move_inside(tables, cause, target),
        ClientOp::DeleteObject {
            bucket,
            key,
            condition,
        } => keys::delete_object(tables, cause, (bucket, key), *condition),
        ClientOp::DeleteVersion {
            bucket,
            key,
            id,
            expired,
        } => keys::delete_version(tables, cause, (bucket, key), id, *expired),
    }
}

fn perform_upkeep_op<T: Tables>(tables: &mut T, now: i64, op: &UpkeepOp) -> Result<Applied, T::Error> {
    match op {
        UpkeepOp::AbandonWrites { runs } => writes::abandon(tables, now, runs),
        UpkeepOp::RecordDelivery { delivered, dropped } => {
            inline::record_delivery(tables, now, delivered, dropped)
        }
        UpkeepOp::MoveReplica { block, from, to } => replicas::move_replica(tables, *block, *from, *to),
        UpkeepOp::AddReplica { block, to } => replicas::add_replica(tables, *block, *to),
        UpkeepOp::RegisterDataServer { id, addr, own_from } => servers::register(tables, id, addr, *own_from),
        UpkeepOp::AdmitDataServer {
            server,
            own_from,
            next_block,
        } => servers::admit(tables, *server, *own_from, *next_block),
        UpkeepOp::SetDataServerStatus { server, status } => servers::set_status(tables, *server, *status),
        UpkeepOp::SetDataServerZone { server, zone } => servers::set_zone(tables, *server, zone),
        UpkeepOp::SetDataServerMode { server, mode } => servers::set_mode(tables, *server, *mode),
        UpkeepOp::ReleaseGarbage { runs } => replicas::release_garbage(tables, runs),
        UpkeepOp::DiscardOrphans { orphans } => replicas::discard_orphans(tables, now, orphans),
        UpkeepOp::Reclaim { limit, horizon } => expiry::reclaim(tables, now, *limit, *horizon),
        UpkeepOp::AddServedTime { ms } => expiry::add_served_time(tables, *ms),
        UpkeepOp::BeginEpoch { skip } => epoch::begin(tables, *skip),
        UpkeepOp::RaiseFormat { format } => format::raise(tables, *format),
    }
}

/// Records a request and its answer. Removes the oldest records beyond [`REQUEST_TTL_MS`] and [`MAX_REQUESTS`]: at
/// most two per call, so that the table shrinks as steadily as it grew.
fn record_request<T: Tables>(
    tables: &mut T,
    id: &RequestId,
    command: &Command,
    applied: &Applied,
) -> Result<(), T::Error> {
    let time_ms = command.time_ms;
    let mut counters = tables.counters()?;
    let sequence = counters.next_request;
    tables.put_request(
        id,
        &RequestRecord {
            sequence,
            time_ms,
            digest: command.digest,
            applied: applied.clone(),
        },
    )?;
    counters.next_request += 1;
    for _ in 0..2 {
        if counters.first_request + 1 >= counters.next_request {
            break;
        }
        let Some((oldest, recorded_ms)) = tables.request_at(counters.first_request)? else {
            break;
        };
        let too_many = counters.next_request - counters.first_request > MAX_REQUESTS;
        if !too_many && time_ms.saturating_sub(recorded_ms) < REQUEST_TTL_MS {
            break;
        }
        tables.remove_request(&oldest, counters.first_request)?;
        counters.first_request += 1;
    }
    tables.put_counters(counters)
}
