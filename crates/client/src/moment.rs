//! Moments in the history of the files.

use minfs_proto::object_keys::VERSION_MOMENTS;
use minfs_proto::v1::Node;

/// A moment at which files and directories can be read: now, or an earlier time.
///
/// The servers number all changes. The number of a change is its time in milliseconds, times 65,536, plus its position
/// within the millisecond.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Moment(u64);

/// The changes that one millisecond can have.
const PER_MS: u64 = 1 << 16;

impl Moment {
    /// Now.
    pub const PRESENT: Moment = Moment(0);

    /// A time by the servers' clocks, in Unix milliseconds. It includes all changes of that millisecond.
    pub fn time(unix_ms: i64) -> Self {
        let ms = u64::try_from(unix_ms).unwrap_or(0);
        Moment(ms.saturating_add(1).saturating_mul(PER_MS) - 1)
    }

    /// The moment of a change, as messages have it: `Node::version`, `Version::until`, `Snapshot::at`.
    pub fn of_change(number: u64) -> Self {
        Moment(number)
    }

    /// Not a time: to stat or read a file at this moment gives the version of an object that has this
    /// `ObjectVersion::stored`, however old it is. The number before a `Version::until` names that version of a file, whatever
    /// its folders were called then.
    pub fn of_version(stored: u64) -> Self {
        Moment(VERSION_MOMENTS.start.saturating_add(stored))
    }

    /// What [`Self::of_version`] was given, if it has made this moment.
    pub fn version(self) -> Option<u64> {
        VERSION_MOMENTS
            .contains(&self.0)
            .then(|| self.0 - VERSION_MOMENTS.start)
    }

    /// Directly before this moment: before the change, if it is that of a change.
    pub fn before(self) -> Self {
        Moment(self.0.saturating_sub(1))
    }

    /// Whether `node`, which was read at this moment, is a stand-in. If so, returns the moment of the version that it is.
    ///
    /// The past thins out versions of a file that stood for less than a minute. A read at a moment of such a version
    /// gives a later version instead. Whole minutes and snapshots have no stand-ins.
    pub fn stand_in(self, node: &Node) -> Option<Moment> {
        (self != Self::PRESENT && node.version > self.0).then_some(Moment(node.version))
    }

    /// The time in Unix milliseconds; 0 for the present.
    pub fn unix_ms(self) -> i64 {
        let stored = self.version().unwrap_or(self.0);
        i64::try_from(stored / PER_MS).unwrap_or(i64::MAX)
    }

    /// The number in messages.
    pub fn number(self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_includes_all_changes_of_its_millisecond() {
        let last = Moment::of_change(1000 * PER_MS + 65_535);
        assert_eq!(Moment::time(1000), last);
        assert_eq!(last.unix_ms(), 1000);
        assert_eq!(Moment::of_change(1001 * PER_MS).before(), last);
        assert_eq!(Moment::time(-5).unix_ms(), 0);
        assert_eq!(Moment::PRESENT.before(), Moment::PRESENT);
    }
}
