//! Tracks the addresses by which the cluster may know this data directory, in `<data dir>/known-at`.
//!
//! The list contains the address of the last accepted heartbeat, and the addresses of all later starts. Each heartbeat
//! includes the list. If the leader has recorded a different address for this id, then another copy of the directory
//! has served in the meantime, and this copy lacks its newer blocks. So the leader can reject a directory that was left
//! behind by a move, even while the moved DataServer is down.

use std::fs;
use std::path::{Path, PathBuf};

use minfs_daemon::durable;

const FILE: &str = "known-at";

/// The maximum length of the list. The oldest address is always kept.
const MAX_ADDRESSES: usize = 64;

pub(super) struct Lineage {
    path: PathBuf,
    /// The addresses, oldest first. The list is empty if they are unknown.
    pub addresses: Vec<String>,
}

impl Lineage {
    /// Loads the list, and adds the current address `addr`. `former` is the address of the last start, which is the
    /// only address that release 0.5.0 stored.
    pub fn open(dir: &Path, former: Option<String>, addr: &str) -> Lineage {
        let path = dir.join(FILE);
        let stored = fs::read_to_string(&path).unwrap_or_default();
        let mut addresses = Vec::from_iter(stored.lines().map(str::to_owned));
        let stored = addresses.len();
        for next in former
            .iter()
            .map(String::as_str)
            .chain(former.as_ref().map(|_| addr))
        {
            if addresses.iter().all(|known| known != next) {
                addresses.push(next.to_owned());
            }
        }
        if addresses.len() > MAX_ADDRESSES {
            addresses.remove(1);
        }
        let lineage = Lineage { path, addresses };
        if lineage.addresses.len() > stored.max(1) || lineage.addresses.len() == MAX_ADDRESSES {
            lineage.store();
        }
        lineage
    }

    /// Reduces the list to `addr`. The leader has accepted a heartbeat from that address, so the earlier addresses are
    /// obsolete.
    pub fn accepted_at(&mut self, addr: &str) {
        if self.addresses != [addr] {
            let was_stored = self.addresses.len() > 1;
            self.addresses = vec![addr.to_owned()];
            // A single address needs no file, because the address of the last start is stored separately.
            if was_stored && let Err(error) = fs::remove_file(&self.path) {
                log::debug!("{}", durable::with_path(&self.path, &error));
            }
        }
    }

    fn store(&self) {
        if let Err(error) = durable::replace_file(&self.path, (self.addresses.join("\n") + "\n").as_bytes()) {
            log::warn!("the former addresses of this DataServer are not stored: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_has_the_addresses_since_the_last_accepted_heartbeat() {
        let dir = tempfile::tempdir().unwrap();
        let start = |former: &str, addr| Lineage::open(dir.path(), Some(former.to_owned()), addr);
        assert!(Lineage::open(dir.path(), None, "a").addresses.is_empty());
        assert_eq!(start("a", "b").addresses, ["a", "b"]);
        let mut moved_again = start("b", "c");
        assert_eq!(moved_again.addresses, ["a", "b", "c"]);
        moved_again.accepted_at("c");
        assert_eq!(start("c", "c").addresses, ["c"]);
    }
}
