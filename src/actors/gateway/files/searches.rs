//! Handles the requests that may read the whole state: `PlanErasure` and `MeasureHistory`.
//!
//! Such a search runs in many short transactions on a background thread. The client gets an empty page after each of
//! them, so that it can tell a long search from a dead server. The search ends when the client hangs up.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::stream::{self, StreamExt, TryStreamExt};
use minfs_proto::limits::MAX_OPERATIONS;
use minfs_proto::v1;
use minfs_proto::v1::erasure_step::Step as P;
use minfs_state::domain::command::Refusal;
use minfs_state::domain::history::erasure::{Search, Step};
use minfs_state::domain::history::holdings::{Holdings, add_to_sums};
use minfs_state::domain::state::{Right, Stamp};
use minfs_state::domain::tree::walk::{LastLink, Missing, place_of};
use minfs_state::encoding::{operation_to_proto, target_from_proto};
use minfs_state::storage::tables::StateView;
use tonic::Status;
use tonic::codegen::BoxStream;

use super::reads::directory_at;
use super::refused;
use crate::gateway::backend::Backend;
use crate::gateway::call::Call;
use crate::gateway::scanner::ScanError;
use crate::gateway::status::{Failure, status_of};

/// The number of steps in one page. Even with long paths, the page stays below the 4 MiB that clients accept.
const STEPS_PER_PAGE: usize = 200;

/// The number of directories in one page of sizes.
const SIZES_PER_PAGE: usize = 20_000;

/// Streams the plan for an erasure.
pub(super) async fn plan_erasure(
    backend: &Arc<Backend>,
    call: &Call,
    request: v1::PlanErasureRequest,
) -> Result<BoxStream<v1::ErasurePage>, Failure> {
    if !(1..=MAX_OPERATIONS).contains(&request.targets.len()) {
        return Err(
            Refusal::invalid_argument(format!("an erasure must have 1 to {MAX_OPERATIONS} paths")).into(),
        );
    }
    let targets = request
        .targets
        .into_iter()
        .map(|target| target_from_proto(Some(target)));
    let targets = targets.collect::<Result<Vec<_>, _>>()?;
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    // A request without any right is refused as a whole, so that the audit log shows it.
    let asked = (reader.clone(), targets.clone());
    let check = move |view: &StateView<'_>| {
        let look = asked.0.look(view)?;
        let demand = look.access.to(Right::Administer);
        let mut denial = None;
        for target in &asked.1 {
            match place_of(view, demand, target, Stamp::PRESENT, LastLink::Keep)? {
                Err(Missing::Denied(refusal)) => denial = denial.or(Some(refusal)),
                Ok(_) | Err(_) => return Ok(()),
            }
        }
        denial.map_or(Ok(()), |refusal| Err(refusal.into()))
    };
    backend.scanner.scan(call, check).await?;
    let read = move |view: &StateView<'_>, search: &mut Search| {
        let look = reader.look(view)?;
        let Some(steps) = search.read(view, &look.access, look.now_ms)? else {
            return Ok(None);
        };
        let steps = Vec::from_iter(steps.into_iter().map(step_to_proto));
        let page = |steps: &[_]| v1::ErasurePage {
            steps: steps.to_vec(),
        };
        Ok(Some(steps.chunks(STEPS_PER_PAGE).map(page).collect()))
    };
    // Changes that a mount has queued at the paths belong to the erasure. The scan for copies disturbs no mount.
    let search = Search::new(targets, request.recursive);
    Ok(searched(backend, call, search, Search::reads_paths, read))
}

fn step_to_proto((target, step): (usize, Step)) -> v1::ErasureStep {
    v1::ErasureStep {
        target: target as u32,
        step: Some(match step {
            Step::Operation(op) => P::Operation(operation_to_proto(&op)),
            Step::Holder(holder) => P::Holder(holder),
            Step::Refused(refusal) => P::Refusal(refused(refusal)),
        }),
    }
}

/// Streams the bytes that only the history holds, for a directory and those below it.
pub(super) async fn measure_history(
    backend: &Arc<Backend>,
    call: &Call,
    request: v1::MeasureHistoryRequest,
) -> Result<BoxStream<v1::HistorySizePage>, Failure> {
    let target = target_from_proto(request.target)?;
    backend.neighbours.raft_node.await_read(call).await?;
    let reader = call.reader(&backend.clock);
    let asked = (reader.clone(), target.clone());
    let find = move |view: &StateView<'_>| directory_at(view, &asked.0, &asked.1, Stamp::PRESENT);
    let top = backend.scanner.scan(call, find).await?.inode;
    let read = move |view: &StateView<'_>, (scan, sums): &mut (Holdings, BTreeMap<_, _>)| {
        reader.check(view, top, "", &target)?;
        let mut found = Vec::new();
        let has_more = scan.read(view, &mut found)?;
        for holding in &found {
            add_to_sums(view, top, holding, sums)?;
        }
        if has_more {
            return Ok(None);
        }
        let sums = Vec::from_iter(sums.iter().map(|(directory, bytes)| (directory.0, *bytes)));
        let page = |sums: &[(u64, u64)]| v1::HistorySizePage {
            bytes: sums.iter().copied().collect(),
        };
        Ok(Some(sums.chunks(SIZES_PER_PAGE).map(page).collect()))
    };
    let search = (Holdings::new(true), BTreeMap::new());
    Ok(searched(backend, call, search, |_| false, read))
}

/// Calls `read` until it returns the pages of the result. `recalls` says whether the next call must see the changes that
/// mounts have queued.
fn searched<S: Send + 'static, P: Default + Send + 'static>(
    backend: &Arc<Backend>,
    asked_by: &Call,
    search: S,
    recalls: fn(&S) -> bool,
    read: impl Fn(&StateView<'_>, &mut S) -> Result<Option<Vec<P>>, ScanError> + Send + Sync + 'static,
) -> BoxStream<P> {
    let backend = backend.clone();
    let read = Arc::new(read);
    let tenant = asked_by.tenant;
    let session = asked_by.session;
    let parts = stream::try_unfold(Some(search), move |search| {
        let backend = backend.clone();
        let read = read.clone();
        async move {
            let Some(mut search) = search else {
                return Ok(None);
            };
            let session = session.filter(|_| recalls(&search));
            let call = Call::of_tenant(tenant, backend.settings.request_timeout).reading_as(session);
            let scan = move |view: &StateView<'_>| Ok((read(view, &mut search)?, search));
            match backend.scanner.scan_large(&call, scan).await {
                Ok((Some(pages), _)) => Ok(Some((pages, None))),
                Ok((None, search)) => Ok(Some((vec![P::default()], Some(search)))),
                Err(failure) => Err(status_of(failure, None)),
            }
        }
    });
    let pages = parts.map_ok(|pages| stream::iter(pages).map(Ok::<P, Status>));
    pages.try_flatten().boxed()
}
