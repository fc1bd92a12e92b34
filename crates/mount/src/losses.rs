//! Remembers lost writes until a program has asked for them. A plain state machine, after the `errseq` of Linux.
//!
//! A loss counts for its file and for each directory above it. Each descriptor keeps a time of [`Losses::now`].
//!
//! Invariant: a loss fails one `fsync` of each descriptor that is opened before an `fsync` of the same inode has reported it.
//! An `fsync` by another account than the file's owner counts only for that account.
//! `write` and `close` report a loss, too, but that does not count: shells ignore `close`.

use std::collections::HashMap;

use fuser::Errno;

use crate::fs::Fs;
use crate::inodes::ROOT;

/// Stands for every inode. Any `fsync` vouches for the whole queue, so the first one after its loss fails.
pub(crate) const ANY: u64 = 0;

/// With so many inodes, the older half is forgotten. Each loss renews the directories above it, so the root keeps the newest.
const MAX_INODES: usize = 1 << 18;

/// An account, if it is known.
pub(crate) type Uid = Option<u32>;

#[derive(Clone)]
struct Loss {
    errno: Errno,
    at: u64,
    /// Of the file that has lost the writes.
    owner: Uid,
    /// When the first `fsync` of this inode by each account reported it.
    seen: Vec<(Uid, u64)>,
}

impl Loss {
    fn seen_by(&self, uid: Uid) -> Option<u64> {
        let seen = self.seen.iter().find(|(by, _)| [uid, self.owner].contains(by));
        seen.map(|(_, at)| *at)
    }
}

/// By the kernel's numbers.
#[derive(Default)]
pub(crate) struct Losses {
    clock: u64,
    last: HashMap<u64, Loss>,
    /// What has lost writes that no `fsync` has reported, with the directories whose `fsync` would.
    unreported: HashMap<u64, Vec<u64>>,
}

impl Losses {
    pub(crate) fn now(&self) -> u64 {
        self.clock
    }

    pub(crate) fn record(&mut self, number: u64, above: Vec<u64>, (errno, owner): (Errno, Uid)) {
        self.mark([number].iter().chain(&above), (errno, owner));
        self.unreported.insert(number, above);
    }

    fn mark<'n>(&mut self, numbers: impl IntoIterator<Item = &'n u64>, (errno, owner): (Errno, Uid)) {
        if self.last.len() >= MAX_INODES {
            let mut times = Vec::from_iter(self.last.values().map(|loss| loss.at));
            let (_, &mut middle, _) = times.select_nth_unstable(MAX_INODES / 2);
            self.last.retain(|_, loss| loss.at >= middle);
            self.unreported.retain(|number, _| self.last.contains_key(number));
        }
        self.clock += 1;
        let (at, seen) = (self.clock, Vec::new());
        let loss = Loss {
            errno,
            at,
            owner,
            seen,
        };
        self.last
            .extend(numbers.into_iter().map(|number| (*number, loss.clone())));
    }

    /// An inode is below other directories now. `new` gives those that were not above it.
    fn moved(&mut self, number: u64, new: impl FnOnce() -> Vec<u64>) {
        if let Some(loss) = self
            .last
            .get(&number)
            .filter(|loss| loss.seen_by(loss.owner).is_none())
        {
            let new = new();
            self.mark(&new, (loss.errno, loss.owner));
            self.unreported
                .entry(number)
                .and_modify(|above| above.extend(new));
        }
    }

    /// The loss of a file after `time`, for `write` and `close`.
    pub(crate) fn since(&self, number: u64, time: u64) -> Option<Errno> {
        self.last
            .get(&number)
            .filter(|loss| loss.at > time)
            .map(|loss| loss.errno)
    }

    /// An `fsync` by a descriptor that was opened, or synced last, at `time`.
    pub(crate) fn sync(&mut self, number: u64, uid: Uid, time: u64) -> Option<Errno> {
        let loss = self.last.get_mut(&number)?;
        if loss.seen_by(uid).is_none() {
            self.clock += 1;
            loss.seen.push((uid, self.clock));
            self.unreported
                .retain(|lost, above| *lost != number && !above.contains(&number));
        }
        (loss.seen_by(uid) > Some(time)).then_some(loss.errno)
    }

    /// Whether an `fsync` must report the loss of a queue, whatever it syncs.
    pub(crate) fn sync_any(&mut self) -> bool {
        self.sync(ANY, None, self.clock).is_some()
    }

    /// Whether an `fsync` of the root by `uid` would report a loss.
    pub(crate) fn has_news_for(&self, uid: Uid) -> bool {
        let is_unseen = |number, uid| {
            self.last
                .get(&number)
                .is_some_and(|loss| loss.seen_by(uid).is_none())
        };
        is_unseen(ROOT, uid) || is_unseen(ANY, None)
    }

    /// The number of files and directories whose loss no `fsync` has reported.
    pub(crate) fn unreported(&self) -> usize {
        self.unreported.len()
    }
}

impl Fs {
    /// Records that an inode has lost writes or changes. `also`: where else that counts.
    pub(crate) fn lose(&self, losses: &mut Losses, number: u64, errno: Errno, also: Option<u64>) {
        let owner = self
            .inodes()
            .get(number)
            .map(|inode| self.owners.shown(inode.attr).uid);
        let mut above = self.above(number);
        above.extend(also);
        losses.record(number, above, (errno, owner));
    }

    /// The directories above an inode, as far as they are known, and the root.
    fn above(&self, number: u64) -> Vec<u64> {
        let parents = self.places_up_from(number).into_iter().map(|place| place.parent);
        parents.filter(|it| *it != ROOT).chain([ROOT]).collect()
    }

    /// Call it before the table of inodes learns that `number` is in `parent`.
    pub(crate) fn carry_loss(&self, number: u64, parent: u64) {
        self.losses().moved(number, || {
            let (old, mut new) = (self.above(number), self.above(parent));
            new.push(parent);
            new.retain(|it| !old.contains(it));
            new
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: u64 = 10;
    const DIRECTORY: u64 = 5;
    const OTHER: u64 = 6;
    const OWNER: Uid = Some(1000);
    const LOST: Option<Errno> = Some(Errno::EDQUOT);

    fn after_a_loss() -> Losses {
        let mut losses = Losses::default();
        losses.record(FILE, vec![DIRECTORY, ROOT], (Errno::EDQUOT, OWNER));
        losses
    }

    fn open_and_sync(losses: &mut Losses, number: u64) -> Option<Errno> {
        losses.sync(number, OWNER, losses.now())
    }

    #[test]
    fn the_file_and_each_directory_above_report_it_once_in_any_order() {
        for order in [[FILE, DIRECTORY, ROOT], [ROOT, DIRECTORY, FILE]] {
            let mut losses = after_a_loss();
            assert_eq!(
                (open_and_sync(&mut losses, OTHER), losses.sync_any()),
                (None, false)
            );
            assert_eq!(losses.unreported(), 1);
            for number in order {
                assert_eq!(open_and_sync(&mut losses, number), LOST);
                assert_eq!(
                    (open_and_sync(&mut losses, number), losses.unreported()),
                    (None, 0)
                );
            }
        }
    }

    #[test]
    fn each_descriptor_that_is_open_by_then_hears_it() {
        let mut losses = after_a_loss();
        let opened = losses.now();
        assert_eq!(
            [
                losses.sync(FILE, OWNER, opened),
                losses.sync(FILE, OWNER, opened),
                losses.sync(FILE, OWNER, 0)
            ],
            [LOST; 3]
        );
    }

    #[test]
    fn another_account_cannot_take_it_from_the_owner() {
        let mut losses = after_a_loss();
        let heard =
            [Some(7), Some(7), OWNER, OWNER, Some(8)].map(|uid| losses.sync(DIRECTORY, uid, losses.now()));
        assert_eq!(heard, [LOST, None, LOST, None, None]);
    }

    #[test]
    fn write_and_close_report_only_what_is_lost_after_the_open_and_use_nothing_up() {
        let mut losses = after_a_loss();
        assert_eq!(
            (losses.since(FILE, 0), losses.since(FILE, losses.now())),
            (LOST, None)
        );
        assert_eq!(open_and_sync(&mut losses, FILE), LOST);
    }

    #[test]
    fn a_loss_moves_with_its_file_until_that_has_reported_it() {
        let mut losses = after_a_loss();
        losses.moved(FILE, || vec![OTHER]);
        assert_eq!(
            (open_and_sync(&mut losses, OTHER), losses.unreported()),
            (LOST, 0)
        );
        assert_eq!(open_and_sync(&mut losses, FILE), LOST);
        losses.moved(FILE, || vec![OTHER]);
        assert_eq!(open_and_sync(&mut losses, OTHER), None);
    }

    #[test]
    fn the_first_fsync_after_a_lost_queue_fails_and_hides_nothing_from_others() {
        let mut losses = Losses::default();
        losses.record(FILE, vec![ROOT, ANY], (Errno::EIO, OWNER));
        assert!(losses.sync_any() && !losses.sync_any());
        assert_eq!(open_and_sync(&mut losses, FILE), Some(Errno::EIO));
    }

    #[test]
    fn the_root_outlasts_any_number_of_losses() {
        let mut losses = Losses::default();
        (0..MAX_INODES as u64 + 9).for_each(|n| losses.record(FILE + n, vec![ROOT], (Errno::EDQUOT, OWNER)));
        assert!(losses.last.len() <= MAX_INODES && losses.unreported() > 0);
        assert_eq!(open_and_sync(&mut losses, ROOT), LOST);
    }
}
