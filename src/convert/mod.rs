//! `metaserver convert`: converts a stopped cluster of format 3 (revision 7fa99fd). Begin with [`Conversion`].
//!
//! No other module knows that format. `directory` and `log` read the files of each old MetaServer, and `messages`
//! defines their encodings. `replay` applies the newest Raft log to its snapshot, following the rules of that revision.
//! `export` writes the result in the oldest format that a current MetaServer can read. As after a restore, the cluster
//! then begins a new epoch with a single MetaServer.
//!
//! Invariants: the old directories are never modified. Among any majority of the voters, the newest log contains every
//! acknowledged change, so nothing is lost if the operator supplies a majority of the directories.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use self::directory::OldDirectory;
use crate::config::NodeSettings;
use crate::node::restore::FirstNode;
use crate::raft::clock::own_ms;
use crate::raft::identity::ClusterId;
use crate::storage::Storage;

mod directory;
mod export;
mod log;
mod messages;
mod replay;

/// A prepared conversion: the data directories of the old cluster, and the new MetaServer that receives their metadata.
pub struct Conversion {
    node: FirstNode,
    /// The old data directories, sorted so that the one with the newest log comes first.
    old: Vec<OldDirectory>,
}

impl Conversion {
    /// Reads the `old` data directories without changing them, and checks that the conversion can proceed.
    ///
    /// # Errors
    /// Fails if an old directory is in use, is damaged, or belongs to another format or cluster. Also fails if too few
    /// directories are given (unless `without_majority` is set), if the new data directory is not empty, or if a
    /// MetaServer with data is still running.
    pub async fn prepare(
        settings: NodeSettings,
        old: &[PathBuf],
        without_majority: bool,
    ) -> io::Result<Conversion> {
        let mut directories = Vec::new();
        for dir in old {
            refuse_inside(&settings.data_dir, dir)?;
            directories.push(OldDirectory::open(dir)?);
        }
        directories.sort_by_key(|directory| std::cmp::Reverse(directory.last));
        let newest = directories
            .first()
            .ok_or_else(|| refused("no directory is named"))?;
        if let Some(other) = directories.iter().find(|other| other.cluster != newest.cluster) {
            let a = newest.path.display();
            let b = other.path.display();
            return Err(refused(format!("{a} and {b} belong to different clusters")));
        }
        if !without_majority {
            check_majority(&directories)?;
        }
        let node = FirstNode::lock(settings)?;
        let members = newest.membership.nodes.values();
        let running = node
            .running(members.map(|member| (&member.raft_addr, &member.name)))
            .await?;
        if !running.is_empty() {
            let running = running.join(", ");
            return Err(refused(format!(
                "MetaServers with data answer: {running}. Stop all MetaServers first"
            )));
        }
        Ok(Conversion {
            node,
            old: directories,
        })
    }

    /// Writes the converted metadata into the new data directory. Returns the cluster's new id.
    ///
    /// # Errors
    /// Fails if the old data is damaged or the disk is full. The new directory is then left empty.
    pub async fn run(self) -> io::Result<ClusterId> {
        let newest = &self.old[0];
        let state = newest.state()?;
        let write = async |storage: &mut Storage, _| export::write(state, newest.last, own_ms(), storage);
        self.node.begin(newest.cluster, write).await
    }
}

impl fmt::Display for Conversion {
    /// Describes the conversion to the operator, who must confirm it.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for old in &self.old {
            let path = old.path.display();
            let name = old.name.escape_debug();
            let last = old.last.index;
            writeln!(
                f,
                "{path}: {name} of cluster {}; its log ends with entry {last}",
                old.cluster
            )?;
        }
        if check_majority(&self.old).is_err() {
            writeln!(
                f,
                "\nMay be missing: everything that the other MetaServers acknowledged after that."
            )?;
        }
        let NodeSettings { name, data_dir, .. } = &self.node.settings;
        write!(
            f,
            "\n{name} gets the state of {} in {}. The old directories stay as they are. The other MetaServers come back with \
             empty data directories and are refilled.",
            self.old[0].path.display(),
            data_dir.display()
        )
    }
}

/// Fails if an acknowledged change could be missing from all of `directories`. The first directory must have the newest
/// log.
fn check_majority(directories: &[OldDirectory]) -> io::Result<()> {
    let membership = &directories[0].membership;
    let present: BTreeSet<_> = directories
        .iter()
        .map(|directory| directory.incarnation)
        .collect();
    for voters in membership.configs.iter().map(|config| &config.voters) {
        let missing: Vec<_> = voters.iter().filter(|id| !present.contains(id)).collect();
        // A majority stored each acknowledged change. So a change can be lost only if the missing voters form a
        // majority by themselves.
        if missing.len() * 2 > voters.len() {
            let names = missing.iter().filter_map(|id| membership.nodes.get(id));
            let names: Vec<_> = names.map(|node| node.name.escape_debug().to_string()).collect();
            return Err(refused(format!(
                "{} may have acknowledged changes that these directories lack. Copy their data directories to this machine, and \
                 name them, too: a majority of the {} MetaServers is enough. If they are lost, add --without-majority",
                names.join(" and "),
                voters.len()
            )));
        }
    }
    Ok(())
}

/// Refuses a new directory that is the old one, or is inside it.
fn refuse_inside(new: &Path, old: &Path) -> io::Result<()> {
    let absolute = std::path::absolute(new)?;
    let existing = absolute.ancestors().find_map(|path| path.canonicalize().ok());
    match existing.zip(old.canonicalize().ok()) {
        Some((existing, real)) if existing.starts_with(&real) => Err(refused(format!(
            "the new data directory {} is in the old one, {}, which must stay as it is: rename the old one, or name another \
             --data-dir",
            new.display(),
            old.display()
        ))),
        Some(_) | None => Ok(()),
    }
}

fn refused(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why.into())
}

fn damaged(path: &Path, why: impl fmt::Display) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("{} is damaged: {why}", path.display()),
    )
}
