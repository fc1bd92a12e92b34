//! Handles `ChangeInSession` and `RenewSession`, the two RPCs of mounts.

use std::time::{Duration, Instant};

use minfs_leases::table;
use minfs_proto::ids::InodeId;
use minfs_proto::v1;
use minfs_proto::v1::file_system_client::FileSystemClient;
use minfs_proto::v1::operation_result::Result as P;
use minfs_state::domain::command::{Op, Outcome};
use minfs_state::domain::mounts::claims::Leases;
use minfs_state::domain::mounts::sessions;
use minfs_state::domain::state::{SessionId, Stamp};
use minfs_state::domain::tables::ReadTables;
use minfs_state::encoding::session_group_from_proto;

use super::changes::{allocated_size, check_ops, results_of};
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;
use crate::scheduler::messages::SessionRenewed;

/// How long the leader holds a mount's request to renew its session open, as a long poll for the next lease recall.
const POLL: Duration = Duration::from_millis(500);

/// How often the leader checks whether it is a waiting mount's turn to get a write lease. The pause is short, because
/// the lease may sit unused during it.
const TURN_PAUSE: Duration = Duration::from_millis(2);

/// Carries out as many of the operations (steps) in a mount's request as one Raft command can complete.
pub(super) async fn change(
    backend: &Backend,
    call: &Call,
    request: v1::SessionRequest,
) -> Result<v1::ChangeResponse, Failure> {
    let group = session_group_from_proto(request)?;
    check_ops(backend, &group.ops)?;
    let session = group.session.0;
    let sizes = group.ops.iter().map(allocated_size).collect();
    let outcomes = match backend.propose(call, Op::Session(group)).await? {
        Outcome::Group(outcomes) => outcomes,
        other => return Err(Failure::reused_request_id(&other)),
    };
    let mut response = results_of(backend, call, outcomes, sizes).await?;
    let mut asked = session;
    let mut has_ended = false;
    for result in &mut response.results {
        if let Some(P::LockConflict(conflict)) = &mut result.result
            && conflict.session != session
        {
            if std::mem::replace(&mut asked, conflict.session) != asked {
                let request = v1::RenewSessionRequest {
                    session,
                    wants_lock_of: asked,
                    ..Default::default()
                };
                // The steps are already applied, so their results must reach the mount even if this question about the
                // lock's holder fails. The question is repeated at the next lock conflict.
                let renewed =
                    tokio::time::timeout_at(call.deadline.halfway().into(), renew(backend, call, request));
                has_ended = matches!(renewed.await, Ok(Ok(renewed)) if renewed.holder_has_ended);
            }
            conflict.has_ended = has_ended;
        }
    }
    Ok(response)
}

/// Tells the leader that a session is alive.
pub(super) async fn renew(
    backend: &Backend,
    call: &Call,
    request: v1::RenewSessionRequest,
) -> Result<v1::RenewSessionResponse, Failure> {
    if let Some(leader) = backend.leadership.other_leader(call)? {
        let renew =
            |channel, request| async move { FileSystemClient::new(channel).renew_session(request).await };
        return backend.leadership.forward_on(call, leader, request, renew).await;
    }
    let session = SessionId(request.session);
    let subject = &call.requester.subject;
    let read = || {
        let state = &backend.scanner.state;
        state.read(|view| {
            Ok((
                sessions::check(view, session, subject, backend.clock.unix_ms())?,
                view.counters()?.last_stamp,
            ))
        })
    };
    let scheduler = &backend.neighbours.scheduler;
    // Count the renewal before leadership is confirmed. A session must not expire just because the MetaServers have no
    // majority.
    if let (Ok(()), last_stamp) = read()? {
        let renewed = SessionRenewed {
            session,
            acknowledged: Stamp(request.acknowledged).min(last_stamp),
            waits_for_space: waits_for_space(backend, call, session).await?,
        };
        scheduler.renew(call, renewed).await?;
    }
    backend.neighbours.raft_node.await_confirmed(call, true).await?;
    let (is_alive, last_stamp) = read()?;
    is_alive?;
    let holder = SessionId(request.wants_lock_of);
    let state = &backend.scanner.state;
    let holder_has_ended = request.wants_lock_of != 0
        && state.read(|view| sessions::has_met_lock_of(view, session, holder))?
        && scheduler.want_lock(call, holder).await?;
    if request.awaits_turn_in != 0 {
        await_turn(
            backend,
            call,
            session,
            (InodeId(request.awaits_turn_in), request.awaits_visitors),
        )
        .await?;
    }
    Ok(v1::RenewSessionResponse {
        stamp: last_stamp.0,
        holder_has_ended,
        leases: Some(renew_leases(backend, call, session, request.waits).await?),
        time_ms: backend.clock.unix_ms(),
        max_file_size: backend.settings.max_file_size,
        plan: Some(v1::AllocationPlan {
            block_size: backend.settings.block_size,
            replication: backend.settings.replication,
            ..v1::AllocationPlan::default()
        }),
    })
}

/// Returns whether the session has an open lease recall while the MetaServers refuse changes for lack of space. The
/// mount cannot give its lease back in that situation.
async fn waits_for_space(backend: &Backend, call: &Call, session: SessionId) -> Result<bool, Failure> {
    let state = &backend.scanner.state;
    let raft_node = &backend.neighbours.raft_node;
    let renewal = state.read(|view| table::renewal(&Leases(view), session.0))?;
    Ok(!renewal.is_granted
        && raft_node
            .status(call)
            .await
            .is_ok_and(|it| it.writes_refused.is_some()))
}

/// Waits, for at most `POLL`, until it is this session's turn to get the write lease on a directory. Waiting here is
/// cheaper than retries by the mount, each of which would be a Raft log entry.
async fn await_turn(
    backend: &Backend,
    call: &Call,
    session: SessionId,
    turn: (InodeId, bool),
) -> Result<(), Failure> {
    let state = &backend.scanner.state;
    let until = call.deadline.halfway().min(Instant::now() + POLL);
    let by = || table::By {
        session: session.0,
        now_ms: backend.clock.unix_ms(),
    };
    while Instant::now() < until
        && state.read(|view| sessions::awaits_turn(view, &call.requester.subject, by(), turn))?
    {
        tokio::time::sleep(TURN_PAUSE).await;
    }
    Ok(())
}

/// Renews the session's leases, and returns the leases that it must give back or downgrade. If `waits` is set, first
/// waits briefly for a recall. The caller must ensure that the state includes everything that was committed before the
/// request arrived.
async fn renew_leases(
    backend: &Backend,
    call: &Call,
    session: SessionId,
    waits: bool,
) -> Result<v1::LeaseRenewal, Failure> {
    let state = &backend.scanner.state;
    let until = call.deadline.halfway().min(Instant::now() + POLL);
    let mut is_granted = false;
    loop {
        let recalled = state.next_recall(session);
        let renewal = state.read(|view| table::renewal(&Leases(view), session.0))?;
        is_granted |= renewal.is_granted;
        let goes_on =
            waits && renewal.is_granted && tokio::time::timeout_at(until.into(), recalled).await.is_ok();
        if !goes_on {
            return Ok(v1::LeaseRenewal {
                is_granted,
                generation: renewal.generation,
                give_back: renewal.give_back,
                downgrade: renewal.downgrade,
            });
        }
    }
}
