//! ChangeInSession and RenewSession: the requests of mounts.

use minfs_proto::v1;
use minfs_proto::v1::file_system_client::FileSystemClient;
use minfs_proto::v1::operation_result::Result as P;

use super::changes::{allocated_size, check_ops, results_of};
use crate::actors::gateway::backend::Backend;
use crate::actors::gateway::call::Call;
use crate::actors::gateway::status::Failure;
use crate::actors::scheduler::messages::SessionRenewed;
use crate::actors::unix_ms;
use crate::domain::command::{Op, Outcome};
use crate::domain::sessions;
use crate::domain::state::{SessionId, Stamp};
use crate::domain::tables::ReadTables;
use crate::encoding::session_group_from_proto;

/// Carries out as many steps as one command can.
pub(super) async fn change(
    backend: &Backend,
    call: &Call,
    request: v1::SessionRequest,
) -> Result<v1::ChangeResponse, Failure> {
    let group = session_group_from_proto(request)?;
    check_ops(backend, &group.ops)?;
    let (session, sizes) = (group.session.0, group.ops.iter().map(allocated_size).collect());
    let outcomes = match backend.propose(call, Op::Session(group)).await? {
        Outcome::Group(outcomes) => outcomes,
        other => return Err(Failure::reused_request_id(&other)),
    };
    let mut response = results_of(backend, call, outcomes, sizes).await?;
    let (mut asked, mut has_ended) = (session, false);
    for result in &mut response.results {
        if let Some(P::LockConflict(conflict)) = &mut result.result
            && conflict.session != session
        {
            if std::mem::replace(&mut asked, conflict.session) != asked {
                let request = v1::RenewSessionRequest {
                    session,
                    acknowledged: 0,
                    wants_lock_of: asked,
                };
                // The steps have happened, so their results must get out. The next conflict asks again.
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
    let (session, subject) = (SessionId(request.session), &call.asker.subject);
    let read = || {
        let state = &backend.scanner.state;
        state.read(|view| {
            Ok((
                sessions::check(view, session, subject, unix_ms())?,
                view.counters()?.last_stamp,
            ))
        })
    };
    let scheduler = &backend.neighbours.scheduler;
    // It counts also while no majority answers: that is not the session's fault.
    if let (Ok(()), last_stamp) = read()? {
        let acknowledged = Stamp(request.acknowledged).min(last_stamp);
        scheduler
            .renew(
                call,
                SessionRenewed {
                    session,
                    acknowledged,
                },
            )
            .await?;
    }
    backend.neighbours.raft_node.await_confirmed(call, true).await?;
    let (is_alive, last_stamp) = read()?;
    is_alive?;
    let holder_has_ended = match request.wants_lock_of {
        0 => false,
        holder => scheduler.want_lock(call, SessionId(holder)).await?,
    };
    Ok(v1::RenewSessionResponse {
        stamp: last_stamp.0,
        holder_has_ended,
        max_file_size: backend.settings.max_file_size,
        plan: Some(v1::AllocationPlan {
            block_size: backend.settings.block_size,
            replication: backend.settings.replication,
            servers: Vec::new(),
        }),
    })
}
