//! Runs one survey: checks which failures each file can survive. It covers current files, files in snapshots and
//! earlier versions of objects.
//!
//! The survey works in pages. Each page uses a new read transaction and fresh block reports, because replicas move
//! while the survey runs.

use std::time::{Duration, Instant};

use actix::Recipient;
use minfs_proto::ids::InodeId;
use minfs_proto::path::CleanPath;
use minfs_state::background;
use minfs_state::domain::history::kept_files::{self, Position, Walk};
use minfs_state::domain::state::Entry;
use minfs_state::domain::upkeep::judge::judge_file;
use minfs_state::domain::upkeep::replica_map::ReplicaMap;
use minfs_state::domain::upkeep::tolerance::Exposure;
use minfs_state::storage::tables::StateView;
use minfs_state::storage::{StateReader, StorageError};

use crate::data_servers::messages::{DataServerReports, GetDataServerReports};

/// The time after which a page of the survey ends.
const PAGE: Duration = Duration::from_millis(50);

/// The address and zone of each DataServer, and whether it runs.
type Layout = Vec<(String, String, bool)>;

pub(super) fn layout_of(reports: &DataServerReports) -> Layout {
    let servers = reports.servers.iter();
    servers
        .map(|report| (report.addr.clone(), report.zone.clone(), report.runs()))
        .collect()
}

pub(super) struct Survey {
    pub begun: Instant,
    pub took: Duration,
    pub layout: Layout,
    pub files: Exposure,
}

/// The position after which the next page begins: among the current files, or among snapshot files and earlier
/// versions.
pub(super) enum Cursor {
    Present(CleanPath),
    Kept(Position),
}

/// Surveys all files. Returns `None` if this node stops leading, if the set of running DataServers changes meanwhile,
/// or if the state cannot be read.
pub(super) async fn survey(state: StateReader, registry: Recipient<GetDataServerReports>) -> Option<Survey> {
    let begun = Instant::now();
    let mut files = Exposure::default();
    let mut first_layout = None;
    let mut after = Cursor::Present(CleanPath::root());
    loop {
        let reports = registry.clone().send(GetDataServerReports).await.ok()?;
        let layout = layout_of(&reports);
        if !reports.complete || *first_layout.get_or_insert_with(|| layout.clone()) != layout {
            return None;
        }
        let state = state.clone();
        let replica_map = ReplicaMap::from(&reports);
        let page_begun = Instant::now();
        let read = move || state.read(|view| page(view, &replica_map, after, Instant::now() + PAGE));
        let read = tokio::task::spawn_blocking(read).await.ok()?;
        let (found, next) = read
            .inspect_err(|error| log::error!("the fault tolerance is not known: {error}"))
            .ok()?;
        files.add(found);
        match next {
            Some(next) => after = next,
            None => {
                return Some(Survey {
                    begun,
                    took: begun.elapsed(),
                    layout,
                    files,
                });
            }
        }
        tokio::time::sleep(background::pause_after(page_begun.elapsed())).await;
    }
}

/// Surveys the files after the position `after`, until the time `until`. Always examines at least one record, so that
/// the survey makes progress.
pub(super) fn page(
    view: &StateView<'_>,
    replica_map: &ReplicaMap,
    after: Cursor,
    until: Instant,
) -> Result<(Exposure, Option<Cursor>), StorageError> {
    let mut files = Exposure::default();
    let mut add = |entry: &Entry| {
        let mut file = Exposure::default();
        judge_file(view, replica_map, entry, |block, _, _| {
            file.add_block(replica_map, block);
            Ok(())
        })
        .map(|_| files.add(file))
    };
    let next = match after {
        Cursor::Present(after) => {
            let after = Vec::from_iter(after.names());
            let mut next = None;
            view.for_each_file_after(InodeId::ROOT, &CleanPath::root(), &after, &mut |path, file| {
                next = (Instant::now() >= until).then(|| Cursor::Present(path.clone()));
                add(file).map(|()| next.is_none())
            })?;
            next.or(kept_files::may_exist(view)?.then(|| Cursor::Kept(Position::before(InodeId::ROOT))))
        }
        Cursor::Kept(after) => {
            let mut walk = Walk::new(view, after)?;
            loop {
                walk.step()?.map_or(Ok(()), |file| add(&file.entry))?;
                if walk.position().is_none() || Instant::now() >= until {
                    break walk.position().cloned().map(Cursor::Kept);
                }
            }
        }
    };
    Ok((files, next))
}
