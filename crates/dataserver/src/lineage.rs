//! The addresses at which the cluster may know this data directory, stored in `<data dir>/known-at`.
//!
//! They are the address of the last accepted heartbeat, and those of later starts. Each heartbeat names them. If the leader has
//! recorded another address for this id, then another directory has served since, and this one lacks its blocks. So the leader
//! can refuse a directory that a move has left behind, also while the moved DataServer is off.

use std::fs;
use std::path::{Path, PathBuf};

use minfs_daemon::durable;

const FILE: &str = "known-at";

/// The most addresses that are kept. The first one is among them.
const MAX_ADDRESSES: usize = 64;

pub(super) struct Lineage {
    path: PathBuf,
    /// Empty: they are not known.
    pub addresses: Vec<String>,
}

impl Lineage {
    /// For a start at `addr`. `former` is the address of the last start, which is all that release 0.5.0 has stored.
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

    /// The leader has accepted a heartbeat from `addr`, so its record has no earlier address.
    pub fn accepted_at(&mut self, addr: &str) {
        if self.addresses != [addr] {
            let was_stored = self.addresses.len() > 1;
            self.addresses = vec![addr.to_owned()];
            // Without the file, the address of the last start counts.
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
