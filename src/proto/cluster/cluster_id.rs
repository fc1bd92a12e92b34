//! Parses and compares cluster ids. An id consists of 32 hex digits. Each recovery of the cluster starts a new *epoch*,
//! whose number is appended after a dot.

/// Returns whether `later` identifies the same cluster as `earlier`, but in a later epoch. MetaServers of the earlier
/// epoch must then be ignored.
pub fn is_later_epoch(later: &str, earlier: &str) -> bool {
    let (cluster, epoch) = split(later);
    let (other, before) = split(earlier);
    cluster == other && epoch > before
}

/// Epoch numbers from this value upwards contain a random part, and DataServers remember which of these epochs they
/// have left. Lower numbers come from earlier releases, which used Unix seconds.
pub const FIRST_UNIQUE_EPOCH: u64 = 1 << 40;

/// Returns whether `other` is an epoch of the same cluster that may have begun after the epoch `own`. This includes
/// some lower numbers, because a wrong clock can give a later epoch a lower number.
pub fn may_be_later_epoch(other: &str, own: &str) -> bool {
    let (cluster, epoch) = split(other);
    let (own_cluster, own_epoch) = split(own);
    cluster == own_cluster && (epoch > own_epoch || epoch != own_epoch && epoch >= FIRST_UNIQUE_EPOCH)
}

/// Returns the id without its epoch. The result is equal for a cluster and for every cluster that was restored from it.
pub fn without_epoch(id: &str) -> &str {
    split(id).0
}

/// Splits an id into the cluster part and the epoch number, which is 0 for the first epoch.
pub fn split(text: &str) -> (&str, u64) {
    let split = text.split_once('.');
    split
        .and_then(|(cluster, epoch)| Some((cluster, epoch.parse().ok()?)))
        .unwrap_or((text, 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_epoch_of_the_same_cluster_counts() {
        assert!(is_later_epoch("ab.7", "ab"));
        assert!(is_later_epoch("ab.10", "ab.9"));
        for (later, earlier) in [
            ("ab", "ab"),
            ("ab.7", "ab.7"),
            ("ab", "ab.7"),
            ("ac.8", "ab"),
            ("ab.x", "ab"),
        ] {
            assert!(!is_later_epoch(later, earlier), "{later} {earlier}");
        }
    }
}
