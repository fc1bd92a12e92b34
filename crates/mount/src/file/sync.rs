//! Implements `fsync`: waits until writes are committed, and reports lost writes. [`Losses`](crate::servers::losses::Losses)
//! decides which call reports which loss.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fuser::Errno;
use futures::FutureExt;
use futures::future::join_all;
use minfs_client::Moment;
use minfs_client::proto::v1::Version;
use tokio::time::timeout;

use super::{File, OpenFile};
use crate::errno::{Result, patiently};
use crate::fs::Fs;
use crate::inodes::Inode;
use crate::servers::losses::Uid;

/// How long another client's change waits for this mount's buffered writes.
const BEFORE_OTHERS: Duration = Duration::from_millis(500);

impl File {
    /// Fails with `ESTALE` if a restore has replaced the file. Otherwise a person would believe that her document is saved,
    /// although it vanishes when she closes it. A personal mount also fails, as NFS does, if another client has deleted or
    /// replaced the file in any other way. In other mounts such a file stays usable, as POSIX demands.
    pub(super) async fn check_has_name(&self, fs: &Fs) -> Result<()> {
        if self.state().is_deleted_here || self.state().is_unnamed {
            return Ok(());
        }
        let has_new_commit = std::mem::take(&mut self.state().has_new_commit);
        let is_gone = if fs.owners.is_personal() {
            if has_new_commit {
                self.refresh(fs, Duration::ZERO).await?;
            }
            self.state().node.links == Some(0)
        } else {
            Box::pin(self.is_replaced_by_restore(fs, has_new_commit)).await
        };
        if is_gone {
            return Err(Errno::ESTALE);
        }
        Ok(())
    }

    /// This takes no lease, because other writers in the directory would have to recall it.
    async fn is_replaced_by_restore(&self, fs: &Fs, has_new_commit: bool) -> bool {
        if let Some(known) = self.state().is_replaced_by_restore {
            return known;
        }
        let is_removed_here = |inode: &mut Inode| inode.was_removed && inode.attr.nlink <= 1;
        if fs.inodes().get(self.number).is_some_and(is_removed_here) {
            return false;
        }
        let address = self.state().address.clone();
        let mut links = self.state().node.links;
        // A file that is cached under a lease has its name.
        if has_new_commit && fs.leases.version(address.inode).is_none() {
            links = fs.fetch(&address).await.map_or(links, |node| node.links);
        }
        if links != Some(0) {
            return false;
        }
        let is_own = |version: &Version| version.node.as_ref().is_some_and(|it| it.inode == address.inode);
        let client = fs.client(Moment::PRESENT);
        let read = || client.timeline_until(address.target.clone(), |versions| versions.iter().any(is_own));
        let versions = patiently(read).await.unwrap_or_default();
        let is_replaced = versions.iter().any(|it| is_own(it) && it.by_restore);
        self.state().is_replaced_by_restore = Some(is_replaced);
        is_replaced
    }
}

impl OpenFile {
    /// Returns the error `lost` of lost writes, if there is one. If that error is `EIO`, as after the end of the
    /// session, and this descriptor has written, all later calls on the descriptor fail too.
    pub(super) fn fail_with(&self, lost: Option<Errno>) -> Result<()> {
        if lost == Some(Errno::EIO) && self.has_written() {
            self.is_lost.store(true, Ordering::Relaxed);
        }
        if lost == Some(Errno::EDQUOT) {
            self.has_room.store(false, Ordering::Relaxed);
        }
        self.check().and(lost.map_or(Ok(()), Err))
    }

    pub(crate) async fn sync(&self, fs: &Arc<Fs>, uid: Uid) -> Result<()> {
        // The kernel holds the inode's lock during this call, and during a write that it splits.
        self.file.state().pending.note_not_writing(None);
        self.file.flush(fs).await;
        self.file.state().saves.note_synced(Instant::now());
        let drained = fs.leases.drained().await;
        let (own, any) = {
            let mut losses = fs.losses();
            let own = losses.sync(self.file.number, uid, self.told_fsync.load(Ordering::Relaxed));
            let any = losses.sync_any(uid);
            self.told_fsync.store(losses.now(), Ordering::Relaxed);
            self.told_write.store(losses.now(), Ordering::Relaxed);
            (own, any)
        };
        self.fail_with(own)?;
        if any {
            return Err(Errno::EIO);
        }
        if self.has_written() {
            self.file.check_has_name(fs).await?;
        }
        drained
    }
}

impl Fs {
    /// Tells [`File::check_has_name`] that this mount is about to remove a name of the inode `number`.
    pub(crate) async fn note_removal(&self, number: Option<u64>) {
        if self.owners.is_personal()
            && let Some(file) = number.and_then(|number| self.open_file(number))
        {
            let is_known = file.refresh(self, Duration::ZERO).await.is_ok();
            let mut state = file.state();
            state.is_deleted_here |= !is_known || state.node.links.unwrap_or(1) == 1;
        }
    }

    /// Waits until the buffered writes of all files are committed or lost.
    pub(crate) async fn flush_all(self: &Arc<Self>) {
        join_all(self.all_files().iter().map(|file| file.flush(self))).await;
    }

    /// Commits the buffered writes in `directories`, whose leases another client wants for a change. A time, a setuid bit
    /// or a capability that it sets would otherwise be undone by writes that were made earlier.
    pub(crate) async fn commit_before_others(self: &Arc<Self>, directories: &[u64]) {
        let mut files = self.all_files();
        files.retain(|file| {
            let state = file.state();
            !state.pending.is_empty() && directories.contains(&state.address.target.directory)
        });
        // A running commit may be waiting for the other client's lease, and that client for this function.
        if files.iter().any(|file| file.state().pending.is_committing()) {
            return;
        }
        let _ = timeout(BEFORE_OTHERS, join_all(files.iter().map(|file| file.flush(self)))).await;
    }

    /// Waits until the buffered writes of all closed files, and all queued changes, are committed or lost. This runs
    /// whenever the mount's root is opened or passed to `statfs`, because `umount` and `sync -f` do that but may send
    /// no sync request to a FUSE mount.
    pub(crate) async fn store_closed(self: &Arc<Self>) {
        let open = HashSet::<u64>::from_iter(self.open_files.all().iter().map(|open| open.file.number));
        let mut closed = self.all_files();
        closed.retain(|file| !open.contains(&file.number));
        join_all(closed.iter().map(|file| file.flush(self))).await;
        let _ = self.leases.drained().await;
    }

    /// Returns whether no write is uncommitted and no loss remains to be reported to the user `uid`. An `fsync` of the
    /// mount's root would then succeed immediately.
    pub(crate) fn is_all_stored(&self, uid: Uid) -> bool {
        self.all_files()
            .iter()
            .all(|file| file.state().pending.is_empty())
            && self.leases.drained().now_or_never() == Some(Ok(()))
            && self.losses().news_for(uid).is_none()
    }

    /// Implements `syncfs`. It reports a loss without clearing it, because `sync` sends the same request for every mount
    /// and discards the answer.
    pub(crate) async fn sync_all(self: &Arc<Self>, uid: Uid) -> Result<()> {
        self.flush_all().await;
        let drained = self.leases.drained().await;
        self.losses().news_for(uid).map_or(drained, Err)
    }

    /// Implements `fsync` of a directory. It commits all writes of the whole mount, because not every kernel passes
    /// `syncfs` on.
    pub(crate) async fn sync_directory(self: &Arc<Self>, number: u64, handle: u64, uid: Uid) -> Result<()> {
        let open = self.listings.get(handle)?;
        self.flush_all().await;
        let drained = self.leases.drained().await;
        let mut losses = self.losses();
        let own = losses.sync(number, uid, open.synced.load(Ordering::Relaxed));
        let any = losses.sync_any(uid);
        open.synced.store(losses.now(), Ordering::Relaxed);
        own.or(any.then_some(Errno::EIO)).map_or(drained, Err)
    }
}
