//! Handles `FollowState` and `ReportFollower`, the calls of `minfs backup follow`.
//!
//! Invariant: a follower changes nothing. This node creates, renews and deletes the one snapshot that keeps the blocks
//! of the follower's step.

use futures::stream::{self, StreamExt};
use minfs_backup::Hold;
use minfs_proto::admin::read_state_response::Content;
use minfs_proto::admin::{
    FollowStateRequest, ReadStateResponse, ReportFollowerRequest, ReportFollowerResponse, StateSummary,
};
use minfs_proto::cluster::state_hash::{StateHash, record_hash};
use minfs_state::domain::access::rights::{ADMIN, is_follower};
use minfs_state::domain::command::{ClientOp, Refusal, Subject};
use minfs_state::domain::state::Stamp;
use minfs_state::domain::tables::ReadTables;
use minfs_state::storage::tables::DeliveredContents;
use tonic::Status;
use tonic::codegen::BoxStream;

use super::read_state::{RecordSender, capture, new_name, stream_of, stream_whole};
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::status::Failure;
use crate::surveyor::messages::FollowerReported;

const FORGOTTEN: &str = "this MetaServer does not know the changes since that state";

fn user_of(call: &Call) -> &str {
    match &call.requester.subject {
        Subject::User(credential) => &credential.user,
        Subject::Anyone | Subject::DataServer => ADMIN,
    }
}

/// Returns the label in the names of the caller's snapshots.
fn copier_of(call: &Call) -> String {
    format!(
        "follower{:016x}",
        xxhash_rust::xxh3::xxh3_64(user_of(call).as_bytes())
    )
}

/// Returns the caller's snapshots, with their moments.
fn holds_of(backend: &Backend, call: &Call) -> Result<Vec<(Hold, Stamp)>, Failure> {
    let snapshots = backend.scanner.state.read(|view| view.snapshots())?;
    let holds = snapshots
        .iter()
        .filter_map(|it| Some((Hold::parse(&it.name)?, it.at)));
    Ok(holds
        .filter(|(hold, _)| hold.copier() == copier_of(call))
        .collect())
}

async fn release(backend: &Backend, own: &Call, hold: &Hold) {
    // A failure is harmless, because the snapshot expires when it is not renewed.
    let _ = backend
        .neighbours
        .raft_node
        .propose(
            own,
            ClientOp::DeleteSnapshot {
                name: hold.to_string(),
            },
        )
        .await;
}

pub(super) async fn follow_state(
    backend: &Backend,
    call: &Call,
    request: FollowStateRequest,
) -> Result<BoxStream<ReadStateResponse>, Failure> {
    let state = &backend.scanner.state;
    state.journal().keep();
    backend.neighbours.raft_node.await_confirmed(call, true).await?;
    let before = StateHash::from_bytes(&request.since_hash);
    let has_news = state.journal().has_news_since(request.since_index);
    if before.is_some() && has_news.is_none() {
        return Err(Refusal::not_found(FORGOTTEN).into());
    }
    let own = Call::within(call.deadline);
    for (hold, _) in holds_of(backend, call)? {
        release(backend, &own, &hold).await;
    }
    // The hash shows that the follower's state is this cluster's, and not that of a copy with the same log index.
    if has_news == Some(false)
        && before.is_some()
        && before
            == state
                .read(|view| view.hashes(request.since_index, 1))?
                .into_values()
                .next()
    {
        let content = Some(Content::Summary(StateSummary {
            is_unchanged: true,
            ..StateSummary::default()
        }));
        return Ok(stream::iter([Ok(ReadStateResponse {
            content,
            blocks: Vec::new(),
        })])
        .boxed());
    }
    let (view, mut summary) = capture(
        backend,
        &own,
        Hold::new(new_name(backend), copier_of(call)).to_string(),
    )
    .await?;
    summary.whole_hash = summary.hash.clone();
    let Some(before) = before else {
        return stream_whole(backend, call, view, summary, request.key_id, true);
    };
    let excerpt = state
        .journal()
        .excerpt(request.since_index)
        .ok_or_else(|| Refusal::not_found(FORGOTTEN))?;
    Ok(stream_of(backend, move |client| {
        let Some(changes) = view.changes(&excerpt, before)? else {
            let _ = client.blocking_send(Err(Status::not_found(FORGOTTEN)));
            return Ok(());
        };
        let mut scratch = Vec::new();
        let hashes = changes
            .records
            .iter()
            .map(|(table, key, value)| record_hash(*table, key, value, &mut scratch));
        summary.hash = StateHash(hashes.fold(0, u128::wrapping_add)).to_bytes().to_vec();
        summary.hash_change = changes.hash_change.to_bytes().to_vec();
        let mut sender = RecordSender::begin(&view, summary, true, client);
        for record in changes.records {
            if !sender.add(record, &DeliveredContents::default())? {
                break;
            }
        }
        sender.flush();
        Ok(())
    }))
}

pub(super) async fn report_follower(
    backend: &Backend,
    call: &Call,
    report: ReportFollowerRequest,
) -> Result<ReportFollowerResponse, Failure> {
    let state = &backend.scanner.state;
    state.journal().keep();
    let has_right = state.read(|view| is_follower(view, user_of(call)))?;
    let reported = FollowerReported {
        user: user_of(call).to_owned(),
        copy: report.copy,
        has_right,
        behind_ms: report.behind_ms,
        problem: report.problem,
    };
    backend
        .neighbours
        .surveyor
        .report_follower(call, reported)
        .await?;
    if let Some(named) = Hold::parse(&report.snapshot).filter(|_| backend.leadership.current().is_leader()) {
        let own = Call::within(call.deadline);
        for (hold, at) in holds_of(backend, call)?
            .iter()
            .filter(|(hold, _)| hold.backup() == named.backup())
        {
            if report.is_copying {
                let Some(later) = hold.renewed(backend.clock.unix_ms()) else {
                    continue;
                };
                let renew = ClientOp::CreateSnapshot {
                    name: later.to_string(),
                    at: *at,
                };
                backend.neighbours.raft_node.propose(&own, renew).await?;
            }
            release(backend, &own, hold).await;
        }
    }
    Ok(ReportFollowerResponse {
        cluster_id: backend.cluster_id(call).await,
    })
}
