//! Remembers lost writes until a program has asked for them. A plain state machine, after the `errseq` of Linux.
//!
//! A loss counts for its file and for each directory above it. Each descriptor keeps a time of [`Losses::now`].
//!
//! Invariant: a loss fails one `fsync` of each descriptor that is opened before an `fsync` of the same inode has reported it.
//! `write` and `close` report a loss, too, but that does not count: shells ignore `close`.

use std::collections::HashMap;

use fuser::Errno;

use crate::fs::Fs;
use crate::inodes::ROOT;

/// Stands for every inode. Any `fsync` vouches for the whole queue, so the first one after its loss fails.
pub(crate) const ANY: u64 = 0;

/// With so many inodes, the older half is forgotten. Each loss renews the directories above it, so the root keeps the newest.
const MAX_INODES: usize = 1 << 18;

#[derive(Clone, Copy)]
struct Loss {
    errno: Errno,
    at: u64,
    /// When the first `fsync` of this inode reported it.
    seen: Option<u64>,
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

    pub(crate) fn record(&mut self, number: u64, above: Vec<u64>, errno: Errno) {
        self.mark([number].iter().chain(&above), errno);
        self.unreported.insert(number, above);
    }

    fn mark<'n>(&mut self, numbers: impl IntoIterator<Item = &'n u64>, errno: Errno) {
        if self.last.len() >= MAX_INODES {
            let mut times = Vec::from_iter(self.last.values().map(|loss| loss.at));
            let (_, &mut middle, _) = times.select_nth_unstable(MAX_INODES / 2);
            self.last.retain(|_, loss| loss.at >= middle);
            self.unreported.retain(|number, _| self.last.contains_key(number));
        }
        self.clock += 1;
        let (at, seen) = (self.clock, None);
        self.last.extend(
            numbers
                .into_iter()
                .map(|number| (*number, Loss { errno, at, seen })),
        );
    }

    /// An inode is below other directories now. `new` gives those that were not above it.
    fn moved(&mut self, number: u64, new: impl FnOnce() -> Vec<u64>) {
        if let Some(loss) = self.last.get(&number).copied().filter(|loss| loss.seen.is_none()) {
            let new = new();
            self.mark(&new, loss.errno);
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
    pub(crate) fn sync(&mut self, number: u64, time: u64) -> Option<Errno> {
        let loss = self.last.get_mut(&number)?;
        if loss.seen.is_none() {
            self.clock += 1;
            loss.seen = Some(self.clock);
            self.unreported
                .retain(|lost, above| *lost != number && !above.contains(&number));
        }
        (loss.seen > Some(time)).then_some(loss.errno)
    }

    /// Whether an `fsync` must report the loss of a queue, whatever it syncs.
    pub(crate) fn sync_any(&mut self) -> bool {
        self.sync(ANY, self.clock).is_some()
    }

    /// The number of files and directories whose loss no `fsync` has reported.
    pub(crate) fn unreported(&self) -> usize {
        self.unreported.len()
    }
}

impl Fs {
    /// The directories above an inode, as far as they are known, and the root.
    pub(crate) fn above(&self, number: u64) -> Vec<u64> {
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
    const LOST: Option<Errno> = Some(Errno::EDQUOT);

    fn after_a_loss() -> Losses {
        let mut losses = Losses::default();
        losses.record(FILE, vec![DIRECTORY, ROOT], Errno::EDQUOT);
        losses
    }

    fn open_and_sync(losses: &mut Losses, number: u64) -> Option<Errno> {
        losses.sync(number, losses.now())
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
                losses.sync(FILE, opened),
                losses.sync(FILE, opened),
                losses.sync(FILE, 0)
            ],
            [LOST; 3]
        );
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
        losses.record(FILE, vec![ROOT, ANY], Errno::EIO);
        assert!(losses.sync_any() && !losses.sync_any());
        assert_eq!(open_and_sync(&mut losses, FILE), Some(Errno::EIO));
    }

    #[test]
    fn the_root_outlasts_any_number_of_losses() {
        let mut losses = Losses::default();
        (0..MAX_INODES as u64 + 9).for_each(|n| losses.record(FILE + n, vec![ROOT], Errno::EDQUOT));
        assert!(losses.last.len() <= MAX_INODES && losses.unreported() > 0);
        assert_eq!(open_and_sync(&mut losses, ROOT), LOST);
    }
}
