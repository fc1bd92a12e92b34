//! Moments in the history of the files.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};
use std::time::{SystemTime, UNIX_EPOCH};

use minfs_proto::clock::{STAMPS_PER_MS as PER_MS, corrected_stamp, uncorrected_ms};
use minfs_proto::limits::MAX_CLOCK_SKEW_MS;
use minfs_proto::metadata;
use minfs_proto::object_keys::VERSION_MOMENTS;
use minfs_proto::v1::{ClockCorrection, ListSnapshotsResponse, Node};
use prost::Message;
use tonic::metadata::MetadataMap;

use crate::{Client, Result};

/// The corrections of the clock that servers have sent with their answers, by their first stamps. A moment does not know its
/// client, so they belong to the process. They only decide which time is shown for a stamp, and never what is read.
static CORRECTIONS: RwLock<BTreeMap<u64, ClockCorrection>> = RwLock::new(BTreeMap::new());

/// Records the corrections in the metadata of an answer.
pub(crate) fn learn_corrections(answer: &MetadataMap) {
    for value in answer.get_all_bin(metadata::CORRECTION) {
        if let Ok(Ok(correction)) = value.to_bytes().map(ClockCorrection::decode) {
            let mut all = CORRECTIONS.write().unwrap_or_else(PoisonError::into_inner);
            let known = all.entry(correction.first).or_insert(correction);
            known.last = known.last.max(correction.last);
        }
    }
}

/// This machine's clock, in Unix milliseconds.
pub(crate) fn now_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}

/// The real time of a stamp, in Unix milliseconds.
fn time_of(stamp: u64) -> i64 {
    let all = CORRECTIONS.read().unwrap_or_else(PoisonError::into_inner);
    // This client learns of a correction only at the start of a call. A long call, such as a watch, then delivers later stamps, which
    // still belong to that correction.
    let goes_on = |it: &ClockCorrection| {
        uncorrected_ms(it.last) > now_ms() && it.time_of(stamp) <= now_ms().saturating_add(MAX_CLOCK_SKEW_MS)
    };
    match all.range(..=stamp).next_back() {
        Some((_, correction)) if stamp <= correction.last || goes_on(correction) => correction.time_of(stamp),
        Some(_) | None => uncorrected_ms(stamp),
    }
}

impl Client {
    /// The moment of a time in Unix milliseconds. It includes all changes of that millisecond. Unlike [`Moment::time`], it
    /// also finds the changes that were made after a server's clock was ahead.
    ///
    /// # Errors
    /// The errors of [`Client::snapshots`].
    pub async fn moment_at(&self, unix_ms: i64) -> Result<Moment> {
        Ok(Moment::corrected(unix_ms, &self.snapshots().await?))
    }
}

/// A moment at which files and directories can be read: now, or an earlier time.
///
/// The servers number all changes. The number of a change is its time in milliseconds, times 65,536, plus its position
/// within the millisecond.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Moment(u64);

impl Moment {
    /// Now.
    pub const PRESENT: Moment = Moment(0);

    /// A time by the servers' clocks, in Unix milliseconds. It includes all changes of that millisecond.
    ///
    /// After a server's clock was ahead, the numbers of changes are ahead of their times. Only [`Client::moment_at`] finds those changes.
    pub fn time(unix_ms: i64) -> Self {
        let ms = u64::try_from(unix_ms).unwrap_or(0);
        Moment(ms.saturating_add(1).saturating_mul(PER_MS) - 1)
    }

    /// What [`Client::moment_at`] returns, for a caller that has the answer of [`Client::snapshots`] already.
    pub fn corrected(unix_ms: i64, history: &ListSnapshotsResponse) -> Self {
        let corrected = corrected_stamp(&history.corrections, unix_ms, now_ms());
        Moment(Self::time(unix_ms).0.max(corrected.unwrap_or(0)))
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
        time_of(self.version().unwrap_or(self.0))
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
