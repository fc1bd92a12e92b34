//! Reads a file: fetches the committed version, and overlays the buffered writes.
//!
//! Caching is left to the kernel, and this module only reads ahead. For a sequential reader, it prefetches four times
//! the amount that the reader consumed in about the last second, up to [`WINDOW`]. So little of a slow link is wasted
//! on data that is never read. All files share one memory budget. When the budget is exhausted, a read fetches only the
//! requested bytes.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use fuser::Errno;
use futures::future::{FutureExt, RemoteHandle, Shared};
use futures::stream::TryStreamExt;
use minfs_client::Reason;
use minfs_client::files::{Opened, Patch, TransferError};
use tokio::sync::OwnedSemaphorePermit;

use super::prefetch::Prefetched;
use super::ranges::{Ranges, within};
use super::show::Correction;
use super::{File, OpenFile};
use crate::errno::{PAUSE, Result, errno, gone, patiently};
use crate::fs::{Fs, locked};

/// The maximum read-ahead for one reader (`WINDOW`), and the maximum size of one prefetch request (`FETCH`), in bytes.
const WINDOW: u64 = 32 << 20;
const FETCH: u64 = 4 << 20;

/// Read-ahead starts after this many bytes have been read sequentially.
const SEQUENTIAL: u64 = 128 << 10;

/// Prefetched data is discarded when its reader has been idle for this long.
const IDLE: Duration = Duration::from_secs(5);

/// A file's cached block locations are discarded once this mount has overwritten more than this many separate ranges.
const MAX_WRITTEN: usize = 1024;

/// The cached block locations of a file. They remain valid except for the ranges in `written`, which this mount has
/// overwritten since.
pub(super) struct View {
    opened: Arc<Opened>,
    written: Ranges,
}

impl View {
    fn new(opened: Arc<Opened>) -> View {
        let written = Ranges::default();
        View { opened, written }
    }

    /// Updates the view after `patch` was committed to a file of `size` bytes. Returns `None` if the blocks must be
    /// located again.
    pub(super) fn after(mut self, patch: &Patch, size: u64) -> Option<View> {
        if patch.appends {
            self.written.insert(size..u64::MAX);
        } else {
            for (at, data) in &patch.content {
                self.written.insert(*at..at + data.len() as u64);
            }
        }
        (!patch.content.is_empty() && self.written.len() <= MAX_WRITTEN).then_some(self)
    }
}

/// A running or finished prefetch. It yields `None` on failure, and dropping it cancels the transfer.
type Fetch = Shared<RemoteHandle<Option<Arc<(Vec<Bytes>, OwnedSemaphorePermit)>>>>;

#[derive(Default)]
pub(super) struct ReadAhead {
    /// The range that has been read sequentially so far.
    streak: Range<u64>,
    used: Option<Instant>,
    /// The number of recently read bytes, as of the time `used`. The count decays by a factor of e per second.
    recent: f64,
    /// The prefetches, which cover consecutive ranges of the file version in the field `of`.
    fetches: VecDeque<(Range<u64>, Fetch)>,
    of: Option<Arc<Opened>>,
}

impl ReadAhead {
    pub(super) fn clear_if_idle(&mut self) {
        // A reader that is waiting for a prefetch does not count as idle.
        let is_awaited = |fetch: &Fetch| fetch.strong_count() > Some(1);
        if self.fetches.iter().any(|(_, fetch)| is_awaited(fetch)) {
            self.used = Some(Instant::now());
        }
        if self.used.is_some_and(|used| used.elapsed() > IDLE) {
            *self = Self::default();
        }
    }

    /// Records a read of `range` and starts further prefetches. Returns the prefetches that overlap `range`.
    fn advance(&mut self, fs: &Fs, opened: &Arc<Opened>, range: &Range<u64>) -> Vec<(u64, Fetch)> {
        let is_same = self.of.as_ref().is_some_and(|of| Arc::ptr_eq(of, opened));
        let is_fetched = self
            .fetches
            .iter()
            .any(|(fetched, _)| fetched.contains(&range.start));
        if !is_same || !is_fetched && range.start != self.streak.end {
            *self = Self::default();
            self.of = Some(opened.clone());
            self.streak = range.clone();
        }
        let faded = self
            .used
            .map_or(0.0, |used| (-used.elapsed().as_secs_f64()).exp());
        self.recent = self.recent * faded + (range.end - range.start) as f64;
        self.streak.end = self.streak.end.max(range.end);
        self.used = Some(Instant::now());
        self.fetches.retain(|(fetched, _)| fetched.end > range.start);
        let taken = self.streak.end - self.streak.start;
        let window = if taken < SEQUENTIAL {
            0
        } else {
            (4 * taken.min(self.recent as u64)).clamp(4 * SEQUENTIAL, WINDOW)
        };
        let mut at = self.fetches.back().map_or(range.start, |(last, _)| last.end);
        while at < (range.start + window).min(opened.node().size) {
            let end = (at + 1).next_multiple_of(window.next_power_of_two().min(FETCH));
            let fetched = at..end.min(opened.node().size);
            let bytes = (fetched.end - at) as u32;
            let Ok(room) = fs.read_ahead.clone().try_acquire_many_owned(bytes) else {
                break;
            };
            let chunks = opened.stream(fetched.clone()).try_collect();
            let (task, fetch) = chunks
                .map(|chunks| Some(Arc::new((chunks.ok()?, room))))
                .remote_handle();
            tokio::spawn(task);
            at = fetched.end;
            self.fetches.push_back((fetched, fetch.shared()));
        }
        let needed = self
            .fetches
            .iter()
            .take_while(|(fetched, _)| fetched.start < range.end);
        needed
            .map(|(fetched, fetch)| (fetched.start, fetch.clone()))
            .collect()
    }
}

/// The next step of a read.
enum ReadStep {
    Flush,
    Locate,
    /// Read this range, which is clipped to the file's size. The other fields are the committed blocks, if they are
    /// needed, and the in-memory data to overlay.
    Read(Range<u64>, Option<Arc<Opened>>, Vec<(u64, Bytes)>),
}

impl File {
    /// Fetches the file's current attributes and block locations from the MetaServers.
    pub(super) async fn locate(&self, fs: &Fs) -> Result<()> {
        self.locate_by(fs, false).await
    }

    /// Implements `locate`. With `may_lag`, the result may miss changes that another mount has queued (see
    /// [`Fs::glance`]).
    pub(super) async fn locate_by(&self, fs: &Fs, may_lag: bool) -> Result<()> {
        let address = self.state().address.clone();
        let transfers = match address.tree.id {
            0 if may_lag => fs.transfers.with_client(fs.transfers.client().lagging()),
            0 => fs.transfers.clone(),
            _ => fs.transfers.with_client(fs.client(address.tree.moment)),
        };
        let mut handle = address.handle();
        // A file in the history cannot be renamed, so its directory and name are enough to identify it.
        if !address.is_present() {
            handle.inode = 0;
        }
        let _gate = self.gate.read().await;
        let tick = fs.leases.settled(address.inode).await;
        let asked = Instant::now();
        let opened = patiently(|| transfers.open_handle(handle.clone()))
            .await
            .map_err(gone)?;
        if opened.node().inode != address.inode {
            return Err(Errno::ESTALE);
        }
        let mut state = self.state();
        fs.leases.keep(&address, opened.node(), tick);
        state.accept(opened.node(), asked);
        if state.node.version == opened.node().version {
            state.view = Some(View::new(Arc::new(opened)));
        }
        Ok(())
    }

    async fn take_prefetched(&self, fs: &Arc<Fs>) -> Result<()> {
        let address = self.state().address.clone();
        let Some(prefetched) = fs.prefetched(&address).await else {
            return Ok(());
        };
        self.refresh(fs, Duration::ZERO).await?;
        let _gate = self.gate.read().await;
        let mut state = self.state();
        match prefetched {
            Prefetched::Content(version, data) if version == state.node.version => {
                state.known.add(fs, 0, &data)
            }
            Prefetched::Locations(opened) if opened.node().version == state.node.version => {
                state.view.get_or_insert(View::new(opened));
            }
            Prefetched::Content(..) | Prefetched::Locations(_) => (),
        }
        Ok(())
    }

    fn plan(&self, wanted: &Range<u64>) -> ReadStep {
        let state = self.state();
        let range = wanted.start..wanted.end.min(state.size());
        let Some(buffered) = state.pending.overlay(&range, state.node.size) else {
            return ReadStep::Flush;
        };
        let buffered = [state.known.bytes_in(&range), buffered].concat();
        let mut covered = Ranges::default();
        for (at, data) in &buffered {
            covered.insert(*at..at + data.len() as u64);
        }
        let committed = range.start..range.end.min(state.node.size);
        if committed.is_empty() || covered.covers(&committed) {
            return ReadStep::Read(range, None, buffered);
        }
        match state.view.as_ref().filter(|view| !view.written.overlaps(&range)) {
            Some(view) => ReadStep::Read(range, Some(view.opened.clone()), buffered),
            None => ReadStep::Locate,
        }
    }

    /// Handles a failed read by discarding the cached block locations `opened`. Returns `Ok` if the caller should retry
    /// the read, and the errno if `error` is permanent.
    async fn recover(&self, fs: &Fs, opened: &Arc<Opened>, error: TransferError) -> Result<()> {
        self.state()
            .view
            .take_if(|view| Arc::ptr_eq(&view.opened, opened));
        match error.reason() {
            Some(Reason::ConditionFailed | Reason::StaleHandle) => Ok(()),
            _ if error.may_pass() => {
                log::warn!("a read waits: {error}");
                fs.transfers.failed().note();
                tokio::time::sleep(PAUSE).await;
                Ok(())
            }
            _ => Err(gone(errno(error))),
        }
    }

    /// Implements `SEEK_HOLE` (if `wants_hole`) and `SEEK_DATA`, starting at `offset`. The end of the file counts as a
    /// hole.
    pub(crate) async fn seek(self: &Arc<Self>, fs: &Arc<Fs>, offset: u64, wants_hole: bool) -> Result<u64> {
        self.write_mapped_pages(fs).await;
        self.flush(fs).await;
        self.refresh(fs, Duration::ZERO).await?;
        loop {
            let view = self
                .state()
                .view
                .as_ref()
                .filter(|view| view.written.is_empty())
                .map(|view| view.opened.clone());
            let Some(opened) = view else {
                self.locate(fs).await?;
                continue;
            };
            match opened.seek_hole(offset, wants_hole).await {
                Ok(found) => return found.ok_or(Errno::ENXIO),
                Err(error) => self.recover(fs, &opened, error).await?,
            }
        }
    }

    /// Reads the range `wanted` from the last known version of the file, or from a newer one. The result is short at
    /// the end of the file.
    pub(super) async fn read(
        self: &Arc<Self>,
        fs: &Arc<Fs>,
        wanted: Range<u64>,
        by: Option<&OpenFile>,
    ) -> Result<Vec<Bytes>> {
        let mut may_be_prefetched = by.is_some_and(|open| !open.has_written());
        loop {
            match self.plan(&wanted) {
                ReadStep::Flush => self.flush(fs).await,
                ReadStep::Locate if std::mem::take(&mut may_be_prefetched) => {
                    self.take_prefetched(fs).await?
                }
                ReadStep::Locate => self.locate(fs).await?,
                ReadStep::Read(range, None, buffered) => return Ok(joined(&range, Vec::new(), buffered)),
                ReadStep::Read(range, Some(opened), buffered) => {
                    match Self::fetch(fs, by.map(|open| &open.read_ahead), &opened, &range).await {
                        Ok(chunks) => return Ok(joined(&range, chunks, buffered)),
                        Err(error) => self.recover(fs, &opened, error).await?,
                    }
                }
            }
        }
    }

    async fn fetch(
        fs: &Fs,
        ahead: Option<&Mutex<ReadAhead>>,
        opened: &Arc<Opened>,
        range: &Range<u64>,
    ) -> Result<Vec<Bytes>, TransferError> {
        let fetches = ahead
            .map(|it| locked(it).advance(fs, opened, range))
            .unwrap_or_default();
        let mut chunks = Vec::new();
        let mut rest = range.start..range.end.min(opened.node().size);
        for (mut start, fetch) in fetches {
            let Some(fetched) = fetch.await.filter(|_| start <= rest.start) else {
                break;
            };
            for chunk in &fetched.0 {
                if let Some((_, part)) = within(start, chunk.len(), &rest) {
                    rest.start += part.len() as u64;
                    chunks.push(chunk.slice(part));
                }
                start += chunk.len() as u64;
            }
        }
        if !rest.is_empty() {
            chunks.extend(opened.stream(rest).try_collect::<Vec<_>>().await?);
        }
        Ok(chunks)
    }
}

impl OpenFile {
    /// Serves a FUSE read of the range `wanted`. The result is short at the end of the file.
    ///
    /// A direct read (`is_direct`) first checks for a newer version. A page cache read skips that check, because the
    /// kernel has already revalidated the attributes.
    pub(crate) async fn read(&self, fs: &Arc<Fs>, wanted: Range<u64>, is_direct: bool) -> Result<Vec<Bytes>> {
        self.check()?;
        let file = &self.file;
        fs.note_use(file.state().address.tree);
        file.refresh(fs, if is_direct { Duration::ZERO } else { Duration::MAX })
            .await?;
        if is_direct {
            return file.read(fs, wanted, Some(self)).await;
        }
        file.state().kernel.fill();
        let mut _shrinking = None;
        loop {
            let chunks = file.read(fs, wanted.clone(), Some(self)).await?;
            let end = wanted.start + chunks.iter().map(|chunk| chunk.len() as u64).sum::<u64>();
            if end == wanted.end {
                return Ok(chunks);
            }
            // The kernel pads a short reply with zeros, which must lie beyond its size.
            if end < file.state().kernel.ceiling && file.state().has_shrunk() {
                match file.correct_kernel(fs, false).await {
                    Correction::Confirmed(guard) => _shrinking = Some(guard),
                    Correction::Assumed => (),
                    // The error unlocks the pages. It reaches the program only if the kernel's retry fails, too.
                    Correction::Blocked => return Err(Errno::EINTR),
                    Correction::Impossible => return Err(Errno::ESTALE),
                }
            }
            // A truncating thread sets the kernel's size before it blocks on a page.
            let is_truncating = file.state().kernel.awaits_setattr();
            let applied = if is_truncating { file.settle().await } else { None };
            let kernel = &mut file.state().kernel;
            if end >= kernel.ceiling && (!kernel.awaits_setattr() || kernel.last_call == applied) {
                kernel.fill();
                return Ok(chunks);
            }
        }
    }
}

/// Assembles the content of `range`: starts with `committed`, pads it with zeros, and overlays `buffered`.
fn joined(range: &Range<u64>, committed: Vec<Bytes>, buffered: Vec<(u64, Bytes)>) -> Vec<Bytes> {
    let length = range.end.saturating_sub(range.start) as usize;
    if buffered.is_empty() && committed.iter().map(Bytes::len).sum::<usize>() == length {
        return committed;
    }
    let mut all = committed.concat();
    all.resize(length, 0);
    for (at, data) in buffered {
        all[(at - range.start) as usize..][..data.len()].copy_from_slice(&data);
    }
    vec![all.into()]
}
