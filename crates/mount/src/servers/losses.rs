//! Remembers lost writes until they have been reported to a program. This is a state machine without I/O, modelled on
//! `errseq` in Linux.
//!
//! A loss is recorded for the file and for each directory above it. Each descriptor stores a value of the logical clock
//! [`Losses::now`], which tells which losses are new to it.
//!
//! Invariant: a loss stays pending on an inode until an `fsync` of that inode reports it. Every descriptor that was
//! opened before that report gets the error from one `fsync`. An `fsync` clears the error only for the calling
//! account, unless all the lost writes were that account's own. `write` and `close` also report a loss, but do not
//! clear it, because shells ignore errors from `close`.

use std::collections::HashMap;

use fuser::Errno;

use crate::fs::Fs;
use crate::inodes::ROOT;

/// A pseudo inode number that matches every inode. A successful `fsync` of any file promises that all queued changes
/// are durable, so each account's first `fsync` after the queue is lost must fail.
pub(crate) const ANY: u64 = 0;

/// When losses are recorded for this many inodes, the older half is forgotten. Each loss also updates its ancestor
/// directories, so the root always keeps the newest loss.
const MAX_INODES: usize = 1 << 18;

/// A local user id, or `None` if it is unknown.
pub(crate) type Uid = Option<u32>;

#[derive(Clone)]
struct Loss {
    errno: Errno,
    at: u64,
    /// The account whose writes were lost, or `None` if they may be those of several accounts.
    owner: Uid,
    /// The users to whom an `fsync` of this inode has reported the loss, each with the time of the first report.
    seen: Vec<(Uid, u64)>,
    /// Whether the file was saved anew after a refused save. Descriptors that were opened since then have lost nothing.
    is_superseded: bool,
}

impl Loss {
    fn seen_by(&self, uid: Uid) -> Option<u64> {
        let seen = self
            .seen
            .iter()
            .find(|(by, _)| *by == uid || by.is_some() && *by == self.owner);
        seen.map(|(_, at)| *at)
    }
}

/// The lost writes of one mount, keyed by the kernel's inode numbers.
#[derive(Default)]
pub(crate) struct Losses {
    clock: u64,
    last: HashMap<u64, Loss>,
    /// The inodes with a loss that no `fsync` has reported yet, each with the directories whose `fsync` would also
    /// report it.
    unreported: HashMap<u64, Vec<u64>>,
}

impl Losses {
    pub(crate) fn now(&self) -> u64 {
        self.clock
    }

    pub(crate) fn record(&mut self, number: u64, above: Vec<u64>, errno: Errno, owner: Uid) {
        self.mark([number].iter().chain(&above), errno, owner);
        self.unreported.insert(number, above);
    }

    fn mark<'n>(&mut self, numbers: impl IntoIterator<Item = &'n u64>, errno: Errno, owner: Uid) {
        if self.last.len() >= MAX_INODES {
            let mut times = Vec::from_iter(self.last.values().map(|loss| loss.at));
            let (_, &mut middle, _) = times.select_nth_unstable(MAX_INODES / 2);
            self.last.retain(|_, loss| loss.at >= middle);
            self.unreported.retain(|number, _| self.last.contains_key(number));
        }
        self.clock += 1;
        for &number in numbers {
            let hides_another = self
                .last
                .get(&number)
                .is_some_and(|old| old.owner != owner && old.seen_by(old.owner).is_none());
            let owner = owner.filter(|_| !hides_another);
            self.last.insert(
                number,
                Loss {
                    errno,
                    at: self.clock,
                    owner,
                    seen: Vec::new(),
                    is_superseded: false,
                },
            );
        }
    }

    /// If a moved inode has lost writes that are still to be reported, records that loss for its new ancestors too.
    /// `new` returns the directories that were not its ancestors before.
    fn moved(&mut self, number: u64, new: impl FnOnce() -> Vec<u64>) {
        let Some(loss) = self
            .last
            .get(&number)
            .filter(|loss| loss.seen_by(loss.owner).is_none())
            .cloned()
        else {
            return;
        };
        let new = new();
        for directory in &new {
            // An account that has had this error does not get it again, unless the directory has another one for it.
            let mut seen = loss.seen.clone();
            seen.retain(|(uid, _)| {
                self.last
                    .get(directory)
                    .is_none_or(|old| old.seen_by(*uid).is_some())
            });
            self.mark([directory], loss.errno, loss.owner);
            self.last.entry(*directory).and_modify(|moved| moved.seen = seen);
        }
        self.unreported
            .entry(number)
            .and_modify(|above| above.extend(new));
    }

    pub(crate) fn note_emptied(&mut self, number: u64) {
        if let Some(loss) = self.last.get_mut(&number) {
            loss.is_superseded = loss.errno == Errno::ESTALE;
        }
    }

    /// Returns the error if the file has lost writes after `time`, without clearing it. Used by `write` and `close`.
    pub(crate) fn since(&self, number: u64, time: u64) -> Option<Errno> {
        self.last
            .get(&number)
            .filter(|loss| loss.at > time)
            .map(|loss| loss.errno)
    }

    /// Returns the error that an `fsync` must report, and marks it as seen by `uid`. `time` is when the descriptor was
    /// opened or last synced.
    pub(crate) fn sync(&mut self, number: u64, uid: Uid, time: u64) -> Option<Errno> {
        let loss = self.last.get_mut(&number)?;
        if loss.is_superseded && loss.at <= time {
            return None;
        }
        if loss.seen_by(uid).is_none() {
            self.clock += 1;
            loss.seen.push((uid, self.clock));
            self.unreported
                .retain(|lost, above| *lost != number && !above.contains(&number));
        }
        (loss.seen_by(uid) > Some(time)).then_some(loss.errno)
    }

    /// Returns whether the session's queue was lost, which the next `fsync` of any file must report. Marks that loss as
    /// reported to `uid`.
    pub(crate) fn sync_any(&mut self, uid: Uid) -> bool {
        self.sync(ANY, uid, self.clock).is_some()
    }

    /// Returns the error that an `fsync` of the mount's root by the user `uid` would report, without clearing it.
    pub(crate) fn news_for(&self, uid: Uid) -> Option<Errno> {
        let mut losses = [ROOT, ANY]
            .into_iter()
            .filter_map(|number| self.last.get(&number));
        losses
            .find(|loss| loss.seen_by(uid).is_none())
            .map(|loss| loss.errno)
    }

    /// Returns the number of files and directories with lost writes that no `fsync` has reported yet.
    pub(crate) fn unreported(&self) -> usize {
        self.unreported.len()
    }
}

impl Fs {
    /// Records that an inode has lost writes or queued changes. The loss is also recorded for its ancestors, and for
    /// the inode `also`.
    pub(crate) fn lose(&self, losses: &mut Losses, number: u64, errno: Errno, also: Option<u64>) {
        let owner = self
            .inodes()
            .get(number)
            // Any account may have queued a change of a name or of attributes.
            .filter(|inode| !inode.has_other_writer && also != Some(ANY))
            .map(|inode| self.owners.shown_uid(inode.attr.uid));
        let mut above = self.above(number);
        above.extend(also);
        losses.record(number, above, errno, owner);
    }

    /// Records that the account `uid` opens a file for writing, so that the owner cannot clear that account's error.
    pub(crate) fn note_writing_account(&self, number: u64, uid: Uid) {
        if let Some(inode) = self.inodes().get(number) {
            inode.has_other_writer |= uid != Some(self.owners.shown_uid(inode.attr.uid));
        }
    }

    /// Returns the inode numbers of the known ancestors of an inode. The mount's root is always included.
    fn above(&self, number: u64) -> Vec<u64> {
        let parents = self.places_up_from(number).into_iter().map(|place| place.parent);
        parents.filter(|it| *it != ROOT).chain([ROOT]).collect()
    }

    /// Called when an inode moves into `parent`, before the inode table is updated. If the inode has lost writes that
    /// are still to be reported, records that loss for its new ancestors too.
    pub(crate) fn carry_loss(&self, number: u64, parent: u64) {
        self.losses().moved(number, || {
            let old = self.above(number);
            let mut new = self.above(parent);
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
        losses.record(FILE, vec![DIRECTORY, ROOT], Errno::EDQUOT, OWNER);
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
                (open_and_sync(&mut losses, OTHER), losses.sync_any(OWNER)),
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
    fn a_later_loss_of_another_account_does_not_hide_it() {
        let mut losses = after_a_loss();
        losses.record(OTHER, vec![DIRECTORY, ROOT], Errno::EDQUOT, Some(7));
        let heard = [Some(7), None, OWNER, OWNER].map(|uid| losses.sync(DIRECTORY, uid, losses.now()));
        assert_eq!(heard, [LOST, LOST, LOST, None]);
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
    fn a_loss_of_several_accounts_moves_only_for_those_that_have_not_had_it() {
        let mut losses = Losses::default();
        losses.record(FILE, vec![ROOT], Errno::EDQUOT, None);
        assert_eq!(open_and_sync(&mut losses, FILE), LOST);
        losses.moved(FILE, || vec![OTHER]);
        assert_eq!(
            [OWNER, Some(7)].map(|uid| losses.sync(OTHER, uid, losses.now())),
            [None, LOST]
        );
    }

    #[test]
    fn the_first_fsync_after_a_lost_queue_fails_and_hides_nothing_from_others() {
        let mut losses = Losses::default();
        losses.record(FILE, vec![ROOT, ANY], Errno::EIO, OWNER);
        assert!(losses.sync_any(Some(7)));
        assert!(losses.sync_any(OWNER) && !losses.sync_any(OWNER));
        assert_eq!(open_and_sync(&mut losses, FILE), Some(Errno::EIO));
    }

    #[test]
    fn the_root_outlasts_any_number_of_losses() {
        let mut losses = Losses::default();
        (0..MAX_INODES as u64 + 9).for_each(|n| losses.record(FILE + n, vec![ROOT], Errno::EDQUOT, OWNER));
        assert!(losses.last.len() <= MAX_INODES && losses.unreported() > 0);
        assert_eq!(open_and_sync(&mut losses, ROOT), LOST);
    }
}
