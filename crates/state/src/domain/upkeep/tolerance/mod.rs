//! Computes the current fault tolerance: how many zones, hosts or disks the cluster can lose.
//!
//! The surveyor actor adds the blocks of all files to an [`Exposure`], and then calls [`Tolerance::of`], which is the
//! place to begin reading. `summary` puts the result into words.
//!
//! Invariant: after any loss within the tolerance, every counted file is readable and the MetaServers still have a
//! majority.

mod summary;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use minfs_proto::data::shards::Scheme;
use minfs_proto::ids::ServerId;

use super::judge::{Health, Judgement};
use super::replica_map::ReplicaMap;
use crate::domain::blocks::failure_domains::{DISK_ZONE, bearable, counts_of};

/// A kind of failure domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Zone,
    Host,
    /// One DataServer.
    Disk,
}

const LEVELS: [Level; 3] = [Level::Zone, Level::Host, Level::Disk];

impl Level {
    /// Returns the number that identifies the DataServer's failure domain at this level: its zone, its host or its
    /// disk.
    fn of(self, replica_map: &ReplicaMap, server: ServerId) -> Option<u32> {
        let place = replica_map.server(server)?.place;
        Some(match self {
            Level::Zone => place.zone,
            Level::Host => place.host,
            Level::Disk => server.0,
        })
    }
}

/// The reason why a block would not survive the loss of one failure domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ColocationReason {
    Placement,
    /// No placement would help, because the cluster has too few failure domains for this erasure coding scheme.
    Scheme(Scheme),
    ReplicationOfOne,
    MissingReplicas,
}

/// The number of files that would become unreadable if one failure domain were lost, and the reason.
#[derive(Clone, Copy, Debug)]
struct Loss {
    files: u64,
    /// A DataServer in the domain.
    server: ServerId,
    cause: ColocationReason,
}

/// The exposure of a set of files to failures: which zones, hosts and disks they need in order to stay readable.
#[derive(Clone, Debug, Default)]
pub struct Exposure {
    /// For zones, hosts and disks: the smallest number of them whose loss would make some readable block unreadable.
    fewest: [Option<usize>; 3],
    losses: BTreeMap<(Level, u32), Loss>,
    unreadable: u64,
    /// The number of files with a new replica that is assumed to exist although no report has confirmed it yet.
    unreported: u64,
}

impl Exposure {
    /// Adds the failure domains that one block depends on. All blocks added to one `Exposure` must belong to the same
    /// file.
    pub fn add_block(&mut self, replica_map: &ReplicaMap, block: Judgement<'_>) {
        self.unreadable |= u64::from(block.health == Health::Missing);
        self.unreported |= u64::from(block.is_pending);
        let sources = Vec::from_iter(block.sources());
        if sources.len() < block.view.needed() {
            return;
        }
        let cause = match block.view.wanted {
            _ if block.health == Health::UnderReplicated => ColocationReason::MissingReplicas,
            _ if let Some(scheme) = block.view.scheme.filter(|it| !replica_map.can_spread(*it)) => {
                ColocationReason::Scheme(scheme)
            }
            1 => ColocationReason::ReplicationOfOne,
            _ => ColocationReason::Placement,
        };
        for (level, fewest) in LEVELS.into_iter().zip(&mut self.fewest) {
            let domains = sources
                .iter()
                .filter_map(|server| Some((level.of(replica_map, *server)?, *server)));
            let counts = counts_of(domains.clone().map(|(domain, _)| domain));
            let bears = bearable(&counts, block.view.needed());
            *fewest = fewest.iter().copied().chain([bears + 1]).min();
            let left = |domain: &u32| counts.values().sum::<usize>() - counts[domain];
            for (domain, server) in domains.filter(|(domain, _)| left(domain) < block.view.needed()) {
                self.losses.entry((level, domain)).or_insert(Loss {
                    files: 1,
                    server,
                    cause,
                });
            }
        }
    }

    /// Merges the exposure of other files into this one.
    pub fn add(&mut self, other: Exposure) {
        self.unreadable += other.unreadable;
        self.unreported += other.unreported;
        for (fewest, other) in self.fewest.iter_mut().zip(other.fewest) {
            *fewest = fewest.iter().copied().chain(other).min();
        }
        for (domain, loss) in other.losses {
            let sum = self.losses.entry(domain).or_insert(Loss { files: 0, ..loss });
            (sum.files, sum.cause) = (sum.files + loss.files, sum.cause.max(loss.cause));
        }
    }
}

/// The servers of a cluster.
#[derive(Clone, Debug)]
pub struct Site {
    /// All DataServers, except those that an operator has forgotten.
    pub data_servers: Vec<Disk>,
    /// The MetaServers that vote.
    pub voters: Vec<Voter>,
    /// The setting `cluster.default_replication`.
    pub replication: usize,
    /// The state of the newest scheduled backup that includes file content.
    pub backup: Backup,
    /// Whether the cluster is run by `minfs server`, which can continue after losing one of two MetaServers.
    pub recovers: bool,
    /// The known data directories, keyed by server name.
    pub directories: BTreeMap<String, String>,
}

/// A DataServer.
#[derive(Clone, Debug)]
pub struct Disk {
    /// The number that the cluster has assigned to the DataServer.
    pub server: ServerId,
    /// The id from the DataServer's own configuration.
    pub id: String,
    /// The host on which the DataServer runs.
    pub host: String,
    /// The DataServer's zone, or an empty string if it has none.
    pub zone: String,
    /// Whether the DataServer is running and can answer readers.
    pub runs: bool,
    /// The reason, if any, why the DataServer gets no new replicas even while it runs.
    pub obstacle: Option<Obstacle>,
}

/// Why a DataServer gets no new replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The DataServer's disk has failed or is not mounted.
    NoDisk,
    /// The DataServer holds blocks of another cluster, and no operator has admitted it yet.
    NotAdmitted,
    /// An operator is draining the DataServer.
    Drained,
    /// An operator has put the DataServer into maintenance.
    Maintenance,
    /// The DataServer has no free space.
    Full,
}

impl Disk {
    fn domain(&self, level: Level) -> &str {
        match level {
            Level::Zone => &self.zone,
            Level::Host => &self.host,
            Level::Disk => &self.id,
        }
    }
}

/// A MetaServer that votes.
#[derive(Clone, Debug)]
pub struct Voter {
    /// The name of the MetaServer.
    pub name: String,
    /// The host on which the MetaServer runs.
    pub host: String,
    /// The reason why this MetaServer does not count toward a majority, or `None` if it works.
    pub defect: Option<Defect>,
}

/// Why a MetaServer does not count for a majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Defect {
    /// The MetaServer does not answer the leader.
    Silent,
    /// The MetaServer's disk has too little free space.
    Full,
    /// The MetaServer lacks committed changes, and is not catching up quickly.
    Behind,
}

impl Voter {
    fn works(&self) -> bool {
        self.defect.is_none()
    }
}

/// The state and location of the newest backup that includes file content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backup {
    /// No such backup is known.
    Unknown,
    /// The scheduled backups leave out the content of files.
    MetadataOnly,
    /// The last backup has failed or is incomplete. Earlier backups may exist.
    Failing,
    /// The backup is on the same file system as this MetaServer's data.
    SameDisk,
    /// The backup is on another file system, or in S3.
    Elsewhere,
}

impl Site {
    /// Returns how many of the working MetaServers can fail before the cluster loses its majority.
    fn spare_voters(&self) -> usize {
        let working = self.voters.iter().filter(|voter| voter.works()).count();
        match self.voters.len() {
            2 if self.recovers && self.has_one_host() => working.saturating_sub(1),
            all => working.saturating_sub(all / 2 + 1),
        }
    }

    /// Returns each failure domain with its number of working MetaServers, largest first. A MetaServer counts for the
    /// zones of the DataServers on its host. If its host has no DataServer, it counts for every zone, because its zone
    /// is unknown.
    fn voters_by(&self, level: Level) -> Vec<(usize, &str)> {
        let mut counts = BTreeMap::<&str, usize>::new();
        for voter in self.voters.iter().filter(|voter| voter.works()) {
            let zones = self.domains(Level::Zone, |disk| disk.host == voter.host);
            let domains = match level {
                Level::Zone if zones.is_empty() => self.domains(level, |_| true),
                Level::Zone => zones,
                Level::Host => [&*voter.host].into(),
                Level::Disk => [&*voter.name].into(),
            };
            domains
                .into_iter()
                .for_each(|domain| *counts.entry(domain).or_default() += 1);
        }
        let mut counts = Vec::from_iter(counts.into_iter().map(|(domain, count)| (count, domain)));
        counts.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
        counts
    }

    /// Returns how many failure domains of this level can be lost, in the worst case, while the MetaServers keep a
    /// majority.
    fn majority_bears(&self, level: Level) -> usize {
        let left = self
            .voters_by(level)
            .into_iter()
            .scan(self.spare_voters(), |spare, (count, _)| {
                spare.checked_sub(count).inspect(|left| *spare = *left)
            });
        left.count()
    }

    /// Returns a zone whose loss would cost the MetaServers their majority. A MetaServer counts only if all DataServers
    /// on its host are in that zone. Returns `None` with two zones or fewer, because then one zone is always essential
    /// and no operator can change that.
    fn zone_of_majority(&self) -> Option<&str> {
        let zones = self.domains(Level::Zone, |_| true);
        let is_needed = |zone: &&str| {
            let is_inside =
                |voter: &&Voter| self.domains(Level::Zone, |disk| disk.host == voter.host) == [*zone].into();
            self.voters
                .iter()
                .filter(|voter| voter.works())
                .filter(is_inside)
                .count()
                > self.spare_voters()
        };
        zones.iter().copied().find(is_needed).filter(|_| zones.len() > 2)
    }

    /// Returns how many failure domains of this level can be lost while all files stay readable. If the cluster has no
    /// blocks yet, the answer applies to a newly written block.
    fn files_bear(&self, files: &Exposure, level: Level) -> usize {
        let takes =
            |disk: &Disk| disk.runs && !matches!(disk.obstacle, Some(Obstacle::Full | Obstacle::NoDisk));
        let of_next = || self.domains(level, takes).len().min(self.replication);
        match files.unreadable {
            0 => files.fewest[level as usize]
                .unwrap_or_else(of_next)
                .saturating_sub(1),
            _ => 0,
        }
    }

    fn domains(&self, level: Level, counts: impl Fn(&Disk) -> bool) -> BTreeSet<&str> {
        // Ignore the disk zone of a stopped DataServer. A data directory that was removed from `minfs server` keeps
        // that zone in its record, even if the remaining DataServers use no zones.
        let is_stale = |disk: &Disk| level == Level::Zone && !disk.runs && disk.zone.starts_with(DISK_ZONE);
        let disks = self
            .data_servers
            .iter()
            .filter(|disk| counts(disk) && !is_stale(disk));
        disks.map(|disk| disk.domain(level)).collect()
    }

    fn has_one_host(&self) -> bool {
        let mut hosts = self.domains(Level::Host, |_| true);
        hosts.extend(self.voters.iter().map(|voter| &*voter.host));
        hosts.len() == 1
    }

    /// Whether some DataServers share a disk, so that the zones stand for the disks.
    fn has_disks_as_zones(&self) -> bool {
        let zones = self.domains(Level::Zone, |disk| disk.runs);
        !zones.is_empty() && zones.iter().all(|zone| zone.starts_with(DISK_ZONE))
    }

    fn is_single_server(&self) -> bool {
        self.voters.len() == 1 && self.data_servers.len() == 1 && self.has_one_host()
    }
}

/// The losses that the cluster survives. The numbers are alternatives, and cannot be combined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tolerance {
    /// The number of arbitrary zones that can be lost at the same time.
    pub zones: usize,
    /// The number of arbitrary hosts that can be lost at the same time.
    pub hosts: usize,
    /// The number of arbitrary disks that can be lost at the same time, provided that at most `meta_servers` of them
    /// hold a MetaServer.
    pub disks: usize,
    /// The number of arbitrary MetaServers that can be lost at the same time.
    pub meta_servers: usize,
    /// Whether an operator should act. A cluster is not at risk merely because it has only one host or one zone.
    pub at_risk: bool,
    /// A one-line summary of the tolerance, with advice for the operator.
    pub summary: String,
}

impl Tolerance {
    /// Computes the fault tolerance of the cluster from its servers (`site`) and the placement of its `files`.
    pub fn of(site: &Site, files: &Exposure) -> Tolerance {
        let [zones, hosts, disks] = LEVELS.map(|level| site.files_bear(files, level));
        let (zones, disks) = if site.has_disks_as_zones() {
            (0, zones)
        } else {
            (zones, disks)
        };
        let meta_servers = site.spare_voters();
        let mut found = Tolerance {
            zones: zones.min(site.majority_bears(Level::Zone)),
            hosts: hosts.min(site.majority_bears(Level::Host)),
            // In a `minfs server`, each MetaServer shares its disk with a DataServer.
            disks: if site.recovers || meta_servers == 0 {
                disks.min(meta_servers)
            } else {
                disks
            },
            meta_servers,
            at_risk: zones == 0
                && !site.has_disks_as_zones()
                && site.domains(Level::Zone, |_| true).len() > 1,
            summary: String::new(),
        };
        found.at_risk |= site.zone_of_majority().is_some();
        found.at_risk |= if site.has_one_host() {
            if site.is_single_server() {
                files.unreadable > 0 || site.backup != Backup::Elsewhere
            } else {
                found.disks == 0
            }
        } else {
            found.hosts == 0
        };
        found.summary = summary::line(&found, site, files);
        found
    }
}
