//! Defines [`Moment`], a point in the history of the file system, and converts between moments and wall-clock times.

use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};
use std::time::{SystemTime, UNIX_EPOCH};

use minfs_proto::cluster::clock::{
    CORRECTED_STAMPS_PER_MS as CORRECTED_PER_MS, STAMPS_PER_MS as PER_MS, corrected_stamp, uncorrected_ms,
};
use minfs_proto::limits::MAX_CLOCK_SKEW_MS;
use minfs_proto::objects::object_keys::VERSION_MOMENTS;
use minfs_proto::transport::metadata;
use minfs_proto::v1::{ClockCorrection, ListSnapshotsResponse, Node};
use prost::Message;
use tonic::metadata::MetadataMap;

use crate::{Client, Result};

/// The clock corrections that servers have sent in response headers, keyed by the first stamp (change number) that each
/// covers. They are global because a `Moment` has no reference to its client. They affect only the time that is
/// displayed for a stamp, and never which data is read.
static CORRECTIONS: RwLock<BTreeMap<u64, ClockCorrection>> = RwLock::new(BTreeMap::new());

/// Adds the clock corrections from a response's gRPC headers to `CORRECTIONS`.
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

/// Converts a stamp (the number of a change) to Unix milliseconds, applying the known corrections for server clocks
/// that ran ahead.
fn time_of(stamp: u64) -> i64 {
    correction_of(stamp).map_or(uncorrected_ms(stamp), |correction| correction.time_of(stamp))
}

/// Returns the position of a stamp within its millisecond, and the number of stamps in that millisecond.
fn position_of(stamp: u64) -> (u64, u64) {
    match correction_of(stamp) {
        Some(correction) => ((stamp - correction.first) % CORRECTED_PER_MS, CORRECTED_PER_MS),
        None => (stamp % PER_MS, PER_MS),
    }
}

fn correction_of(stamp: u64) -> Option<ClockCorrection> {
    let all = CORRECTIONS.read().unwrap_or_else(PoisonError::into_inner);
    // The client receives clock corrections only at the start of a call. A long call, such as a watch, may later
    // deliver stamps beyond the correction's known end (`last`), to which that correction still applies.
    let goes_on = |it: &ClockCorrection| {
        uncorrected_ms(it.last) > now_ms() && it.time_of(stamp) <= now_ms().saturating_add(MAX_CLOCK_SKEW_MS)
    };
    let latest = all.range(..=stamp).next_back().map(|(_, correction)| *correction);
    latest.filter(|correction| stamp <= correction.last || goes_on(correction))
}

impl Client {
    /// Converts a time in Unix milliseconds to a moment that includes all changes up to the end of that millisecond.
    /// Unlike [`Moment::time`], it asks the servers, and so is also correct after a server's clock has run ahead.
    ///
    /// # Errors
    /// Returns [`Error::Unavailable`](crate::Error::Unavailable) if no MetaServer answers in time.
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
    /// The current state of the file system.
    pub const PRESENT: Moment = Moment(0);

    /// Returns the moment at the end of the millisecond `unix_ms`, according to the servers' clocks.
    ///
    /// After a server's clock has run ahead, changes get numbers that are later than their real times, and this moment
    /// misses them. [`Client::moment_at`] corrects for that.
    pub fn time(unix_ms: i64) -> Self {
        let ms = u64::try_from(unix_ms).unwrap_or(0);
        Moment(ms.saturating_add(1).saturating_mul(PER_MS) - 1)
    }

    /// Converts a time to a moment like [`Client::moment_at`], but uses a response of [`Client::snapshots`] that the
    /// caller already has.
    pub fn corrected(unix_ms: i64, history: &ListSnapshotsResponse) -> Self {
        let corrected = corrected_stamp(&history.corrections, unix_ms, now_ms());
        Moment(Self::time(unix_ms).0.max(corrected.unwrap_or(0)))
    }

    /// Returns the moment of the change with this `number`, as found in `Node::version`, `Version::until` and
    /// `Snapshot::at`.
    pub fn of_change(number: u64) -> Self {
        Moment(number)
    }

    /// Returns a special moment that selects one version of a file instead of a time. Reading a path at this moment
    /// gives the version whose `ObjectVersion::stored` equals `stored`, however old it is.
    ///
    /// To select a version from a file's history, pass `Version::until - 1`. That works even if the file's parent
    /// directories have been renamed since.
    pub fn of_version(stored: u64) -> Self {
        Moment(VERSION_MOMENTS.start.saturating_add(stored))
    }

    /// If this moment was created by [`Self::of_version`], returns the number that was passed to it.
    pub fn version(self) -> Option<u64> {
        VERSION_MOMENTS
            .contains(&self.0)
            .then(|| self.0 - VERSION_MOMENTS.start)
    }

    /// Returns the moment immediately before this one. For the moment of a change, that is the state without the
    /// change.
    pub fn before(self) -> Self {
        Moment(self.0.saturating_sub(1))
    }

    /// Checks whether `node`, which was read at this moment, is a *stand-in*, and if so returns the moment of the
    /// version that was actually read.
    ///
    /// The history keeps neither the steps within one save, nor every version of a file that is saved very often. A read
    /// that would need such a version returns a later version, the stand-in. Reads at whole minutes, and at snapshots that were taken of the present,
    /// never return stand-ins.
    pub fn stand_in(self, node: &Node) -> Option<Moment> {
        (self != Self::PRESENT && node.version > self.0).then_some(Moment(node.version))
    }

    /// The time in Unix milliseconds; 0 for the present.
    pub fn unix_ms(self) -> i64 {
        time_of(self.version().unwrap_or(self.0))
    }

    /// Returns the nanoseconds that name this moment exactly when they are added to [`Self::unix_ms`]: the number of its
    /// change within that millisecond, or 0 for the end of the millisecond.
    pub fn nanoseconds(self) -> u32 {
        let (position, stamps) = position_of(self.version().unwrap_or(self.0));
        ((position + 1) % stamps) as u32
    }

    /// Moves the end of a millisecond back to the change in it that has these [`Self::nanoseconds`].
    pub fn with_nanoseconds(self, nanoseconds: u32) -> Self {
        let (position, _) = position_of(self.0);
        match nanoseconds.checked_sub(1) {
            Some(wanted) => Moment(self.0 - position.saturating_sub(wanted.into())),
            None => self,
        }
    }

    /// Returns the number that represents this moment in protocol messages.
    pub fn number(self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nanoseconds_name_each_change_of_a_millisecond() {
        for position in [0, 1, 999, 65_534, 65_535] {
            let moment = Moment::of_change(1000 * PER_MS + position);
            assert_eq!(
                Moment::time(moment.unix_ms()).with_nanoseconds(moment.nanoseconds()),
                moment
            );
        }
        assert_eq!(Moment::time(1000).with_nanoseconds(456_789), Moment::time(1000));
    }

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
