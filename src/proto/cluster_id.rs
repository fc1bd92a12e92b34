//! The id of a cluster as text: 32 hex digits. After a recovery, a point and the number of its epoch follow.

/// Whether `later` is the cluster `earlier` in a later epoch. MetaServers of the earlier epoch must not be listened to any
/// more.
pub fn is_later_epoch(later: &str, earlier: &str) -> bool {
    let ((cluster, epoch), (other, before)) = (split(later), split(earlier));
    cluster == other && epoch > before
}

/// Epochs from this number on have a random part, and DataServers remember those that they have left. Lower numbers are the Unix
/// seconds of earlier releases.
pub const FIRST_UNIQUE_EPOCH: u64 = 1 << 40;

/// Whether `other` is an epoch of the cluster `own` that may have begun after it. A wrong clock gives such an epoch a lower number.
pub fn may_be_later_epoch(other: &str, own: &str) -> bool {
    let ((cluster, epoch), (own_cluster, own_epoch)) = (split(other), split(own));
    cluster == own_cluster && (epoch > own_epoch || epoch != own_epoch && epoch >= FIRST_UNIQUE_EPOCH)
}

/// The id without its epoch: the same for a cluster and all that were restored from it.
pub fn without_epoch(id: &str) -> &str {
    split(id).0
}

/// The cluster and its epoch, 0 for the first.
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
