//! Tells the servers which commits of a file belong to one save, so that the history keeps one version for each save.
//! `write` calls this module for every commit.

use std::time::{Duration, Instant};

use fuser::Errno;
use minfs_client::files::Patch;

use super::pending::bytes_of;
use super::prefetch::SMALL;

/// A program that keeps its document open pauses at least this long between two saves.
const BETWEEN_SAVES: Duration = Duration::from_secs(1);

/// What the earlier commits of one file say about the next commit.
#[derive(Default)]
pub(super) struct Saves {
    /// Whether the next commit may amend the previous one, instead of adding another version to the file's history.
    amends: bool,
    /// Whether a program called `fsync` after the last commit. The history then treats the next commit as a separate
    /// save of the file.
    is_synced: bool,
    /// When the file last got content, or was synced after that. `None` after it was emptied.
    written: Option<Instant>,
    /// The size that the file must have while a program writes it from start to end, unless somebody else writes, too.
    saved_to: Option<u64>,
    /// The offset at which the content of the last commit ended.
    last_end: Option<u64>,
    /// Whether somebody else's save has come between the parts of this one. Its buffered parts must fail, too.
    pub(super) is_overtaken: bool,
    /// How many commits have failed for that reason.
    pub(super) refusals: u64,
    /// The version and the mtime that this mount's last commit has given the file.
    last_commit: (u64, i64),
}

impl Saves {
    /// Notes that a program has opened the file for writing.
    pub(super) fn note_opened(&mut self, is_created: bool) {
        self.amends = is_created;
        self.is_overtaken = false;
        self.saved_to = is_created.then_some(0);
    }

    pub(super) fn note_overtaken(&mut self) {
        self.is_overtaken = true;
        self.refusals += 1;
    }

    /// Fails for a descriptor that was open when a save was overtaken. It was opened after `refusals` refusals.
    pub(super) fn check(&self, refusals: u64) -> Result<(), Errno> {
        if refusals != self.refusals {
            return Err(Errno::ESTALE);
        }
        Ok(())
    }

    pub(super) fn note_committed(&mut self, patch: &Patch, version: u64) {
        self.last_commit = (version, patch.time.ms);
    }

    /// Sets the version that `patch` is based on to this mount's last commit, if that commit ended while the patch was
    /// waiting. If the file was renamed meanwhile, the servers would otherwise mistake that commit for a colleague's save.
    pub(super) fn include_own_commits(&self, patch: &mut Patch) {
        let (version, mtime_ms) = self.last_commit;
        if patch.write.seen_version.is_some_and(|seen| seen < version) {
            patch.write.seen_version = Some(version);
            patch.write.seen_mtime_ms = mtime_ms;
        }
    }

    pub(super) fn note_synced(&mut self, now: Instant) {
        self.is_synced = true;
        self.written = self.written.map(|_| now);
    }

    /// Lets the next commit succeed whatever size the file has.
    pub(super) fn expect_any_size(&mut self) {
        self.saved_to = None;
    }

    /// Notes `patch` as the next part of a person's document, which has `size` bytes. Call it before [`Self::mark`].
    pub(super) fn follow_document(&mut self, patch: &mut Patch, size: u64, now: Instant) {
        self.amends &= !self.begins_save(patch, size, now);
        let last = patch.content.last();
        self.last_end = last.map(|(offset, data)| offset + data.len() as u64);
        if patch.write.truncate == Some(0) {
            self.written = None;
            self.is_overtaken = false;
            self.saved_to = Some(patch.write.extend_to);
            return;
        }
        if !patch.content.is_empty() || self.written.is_some() {
            self.written = Some(now);
        }
        // The rest of a save can arrive minutes later, after an outage. It must not mix with a colleague's newer save.
        patch.write.expected_size = self.saved_to.filter(|end| start_of(patch) == Some(*end));
        self.saved_to = patch.write.expected_size.and(self.last_end);
    }

    /// Records in `patch` whether it continues the previous commit.
    pub(super) fn mark(&mut self, patch: &mut Patch) {
        patch.write.amends = std::mem::replace(&mut self.amends, true);
        patch.write.is_same_save = !std::mem::take(&mut self.is_synced);
    }

    /// Returns whether `patch` begins another save of a file that has stayed open. A pause alone does not show that,
    /// because a slow save has pauses, too, after which it goes on or fills in a header. The file has `size` bytes.
    fn begins_save(&self, patch: &Patch, size: u64, now: Instant) -> bool {
        let start = start_of(patch);
        let starts_over =
            start == Some(0) && bytes_of(patch) > SMALL.min(size / 2) || patch.write.truncate == Some(0);
        let edits_synced =
            self.is_synced && start != self.last_end && start.is_some_and(|start| start < size);
        (starts_over || edits_synced) && self.written.is_some_and(|at| now >= at + BETWEEN_SAVES)
    }
}

/// Returns the offset of the first byte of `patch`, unless it appends or has no content.
fn start_of(patch: &Patch) -> Option<u64> {
    let first = patch.content.first().filter(|_| !patch.appends);
    first.map(|(offset, _)| *offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiting_patch_has_seen_the_earlier_commits_of_its_own_mount() {
        let mut committed = Patch::default();
        committed.time.ms = 500;
        let mut saves = Saves::default();
        saves.note_committed(&committed, 7);
        for (seen, expected) in [
            (None, (None, 100)),
            (Some(6), (Some(7), 500)),
            (Some(8), (Some(8), 100)),
        ] {
            let mut patch = Patch::default();
            patch.write.seen_version = seen;
            patch.write.seen_mtime_ms = 100;
            saves.include_own_commits(&mut patch);
            assert_eq!((patch.write.seen_version, patch.write.seen_mtime_ms), expected);
        }
    }
}
