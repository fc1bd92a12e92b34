//! Records which cluster owns the blocks, in `<data dir>/cluster`.
//!
//! The id is taken from the first MetaServer that reports one. The heartbeat task checks every response against it, and
//! never executes the orders of another cluster. That cluster would delete all blocks here, because none of its files
//! use them.
//!
//! Each recovery or restore of a cluster starts a new *epoch*, which is part of the id. Epoch numbers come from clocks,
//! so they do not reliably show which epoch is newer. Therefore `<data dir>/former-epochs` lists the epochs that this
//! DataServer has left.
//!
//! Invariant: a DataServer returns to an epoch that it has left only if the operator passes `--return-to`.

use std::io;
use std::path::{Path, PathBuf};

use minfs_daemon::disk::durable;
use minfs_proto::cluster::cluster_id::{may_be_later_epoch, without_epoch};

/// The maximum length of a cluster name, in characters. Longer names are truncated.
const MAX_NAME_CHARS: usize = 256;

/// The name of the file that lists the cluster epochs that this DataServer has left.
const FORMER_EPOCHS: &str = "former-epochs";

/// Whether a MetaServer belongs to the cluster that owns the blocks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ClusterCheck {
    /// The MetaServer belongs to the owning cluster, or does not know its cluster's id yet.
    Same,
    /// The MetaServer belongs to another cluster. `own` is the id of the cluster that owns the blocks.
    Other { own: String },
}

/// The cluster of a data directory, if it is known.
#[derive(Debug)]
pub(crate) struct OwningCluster {
    path: PathBuf,
    cluster: Option<String>,
    /// The cluster ids of the epochs that this DataServer has left, one per line.
    former: String,
}

impl OwningCluster {
    /// Reads the stored cluster name.
    ///
    /// # Errors
    /// Fails with an I/O error that names the file.
    pub fn open(dir: &Path) -> io::Result<OwningCluster> {
        let path = dir.join("cluster");
        let cluster = Some(read_or_empty(&path)?.trim().to_owned()).filter(|name| !name.is_empty());
        let former = read_or_empty(&dir.join(FORMER_EPOCHS))?;
        Ok(OwningCluster {
            path,
            cluster,
            former,
        })
    }

    /// Returns whether MetaServers with the cluster id `named` may order this DataServer to copy or delete blocks.
    pub fn accepts(&self, named: &str) -> bool {
        self.cluster()
            .is_none_or(|own| own == named || !self.has_left(named) && may_be_later_epoch(named, own))
    }

    /// Returns whether this DataServer once belonged to the epoch `named`, and has since switched to another.
    pub fn has_left(&self, named: &str) -> bool {
        self.cluster() != Some(named) && self.former.lines().any(|former| former == named)
    }

    /// Switches back to an epoch that this DataServer has left, and records the current epoch as left.
    ///
    /// # Errors
    /// Fails if this DataServer never belonged to that epoch, or if the files cannot be written.
    pub fn return_to(&mut self, named: &str) -> io::Result<()> {
        if self.cluster() == Some(named) {
            return Ok(());
        }
        if !self.has_left(named) {
            let former = Vec::from_iter(self.former.lines()).join(", ");
            let former = if former.is_empty() { "none" } else { &former };
            return Err(io::Error::other(format!(
                "--return-to: this DataServer has not left a cluster {named:?}; it has left these: {former}"
            )));
        }
        self.follow(named.to_owned())
    }

    fn follow(&mut self, named: String) -> io::Result<()> {
        // Record the current cluster id as left, so that MetaServers from before the recovery or restore cannot order
        // copies or deletions.
        if let Some(own) = &self.cluster {
            let former = format!("{}{own}\n", self.former);
            durable::replace_file(&self.path.with_file_name(FORMER_EPOCHS), former.as_bytes())?;
            self.former = former;
        }
        durable::replace_file(&self.path, format!("{named}\n").as_bytes())?;
        log::info!("these blocks belong to cluster {named} from now on");
        self.cluster = Some(named);
        Ok(())
    }

    /// Returns the id of the owning cluster, or `None` if no MetaServer has reported one yet.
    pub fn cluster(&self) -> Option<&str> {
        self.cluster.as_deref()
    }

    /// Forgets the owning cluster if `named` is a different cluster that was restored or recovered. A cluster that was
    /// newly formed by mistake does not qualify, because its id has no epoch.
    pub fn leave_for(&mut self, named: &str) {
        let other = without_epoch(named);
        self.cluster
            .take_if(|own| other != named && without_epoch(own) != other);
    }

    /// Compares the cluster id `named`, which a MetaServer reported, with the stored id. Stores `named` if no id is
    /// stored yet, or if it may be a later epoch (a recovery or restore) of the same cluster. A MetaServer that does not
    /// know its cluster's id yet sends an empty id, which is accepted.
    ///
    /// # Errors
    /// Fails if the name cannot be written to disk. The recorded cluster is then unchanged.
    pub fn check(&mut self, named: &str) -> io::Result<ClusterCheck> {
        let named: String = named.trim().chars().take(MAX_NAME_CHARS).collect();
        match &self.cluster {
            _ if named.is_empty() => Ok(ClusterCheck::Same),
            Some(own) if *own == named => Ok(ClusterCheck::Same),
            Some(own) if !self.accepts(&named) => Ok(ClusterCheck::Other { own: own.clone() }),
            Some(_) | None => self.follow(named).map(|()| ClusterCheck::Same),
        }
    }
}

fn read_or_empty(path: &Path) -> io::Result<String> {
    match std::fs::read_to_string(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(|e| durable::with_path(path, &e)),
    }
}

#[cfg(test)]
mod tests {
    use minfs_proto::cluster::cluster_id::FIRST_UNIQUE_EPOCH;

    use super::*;

    #[test]
    fn the_first_named_cluster_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let mut owning_cluster = OwningCluster::open(dir.path()).unwrap();
        assert_eq!(owning_cluster.check("").unwrap(), ClusterCheck::Same);
        assert_eq!(owning_cluster.cluster(), None);
        assert_eq!(owning_cluster.check("c1").unwrap(), ClusterCheck::Same);
        for mut owning_cluster in [owning_cluster, OwningCluster::open(dir.path()).unwrap()] {
            assert_eq!(owning_cluster.cluster(), Some("c1"));
            assert_eq!(owning_cluster.check("c1").unwrap(), ClusterCheck::Same);
            assert_eq!(owning_cluster.check("").unwrap(), ClusterCheck::Same);
            let other = ClusterCheck::Other { own: "c1".into() };
            assert_eq!(owning_cluster.check("c2").unwrap(), other);
        }
    }

    #[test]
    fn after_a_recovery_only_the_later_epoch_counts() {
        let dir = tempfile::tempdir().unwrap();
        let mut owning_cluster = OwningCluster::open(dir.path()).unwrap();
        for epoch in ["c1", "c1.7", "c1.8"] {
            assert_eq!(owning_cluster.check(epoch).unwrap(), ClusterCheck::Same);
        }
        let other = ClusterCheck::Other { own: "c1.8".into() };
        assert_eq!(owning_cluster.check("c1.7").unwrap(), other);
    }

    #[test]
    fn an_epoch_with_a_lower_number_is_followed_unless_it_was_left() {
        let dir = tempfile::tempdir().unwrap();
        let [behind, right, ahead] = [1, 2, 3].map(|n| format!("c1.{}", n * FIRST_UNIQUE_EPOCH));
        let mut owning_cluster = OwningCluster::open(dir.path()).unwrap();
        for epoch in ["c1", &right, &ahead, &behind] {
            assert_eq!(owning_cluster.check(epoch).unwrap(), ClusterCheck::Same);
        }
        let mut owning_cluster = OwningCluster::open(dir.path()).unwrap();
        assert!(owning_cluster.accepts(&behind));
        for refused in ["c1", "c1.7", &right, &ahead, &ahead.replace("c1", "c2")] {
            assert!(!owning_cluster.accepts(refused), "{refused}");
        }
        assert!(owning_cluster.return_to("c1.7").is_err());
        owning_cluster.return_to(&right).unwrap();
        let owning_cluster = OwningCluster::open(dir.path()).unwrap();
        assert!(owning_cluster.accepts(&right) && !owning_cluster.accepts(&behind));
    }

    #[test]
    fn a_name_that_cannot_be_stored_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        let gone = dir.path().join("gone");
        let mut owning_cluster = OwningCluster::open(&gone).unwrap();
        assert!(owning_cluster.check("c1").is_err());
        assert_eq!(owning_cluster.cluster(), None);
    }
}
