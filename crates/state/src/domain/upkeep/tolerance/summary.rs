//! A [`Tolerance`] in words: what the cluster survives, what it does not, and what to do.

use super::{Backup, ColocationReason, Defect, Disk, Exposure, Level, Obstacle, Site, Tolerance};
use crate::domain::blocks::failure_domains::DISK_ZONE;

/// The advice for bringing back the servers on a missing disk of `minfs server`.
const REPLACE_DISK: &str = "mount its disk, or run `minfs replace-disk` for a new one";

pub(super) fn line(tolerance: &Tolerance, site: &Site, files: &Exposure) -> String {
    let mut sentences = Vec::new();
    if files.unreadable > 0 {
        let files = count(files.unreadable, "file");
        sentences.push(format!(
            "{files} cannot be read: start the DataServers that are down, or run `minfs backup repair`"
        ));
    }
    if site.is_single_server() {
        sentences.push(single_server(site.backup).to_owned());
    } else {
        sentences.extend(files_at_risk(site, files));
        sentences.extend(majority_at_risk(site));
        sentences.extend(survives(tolerance));
        if let Some(voter) = site
            .voters
            .first()
            .filter(|_| site.has_one_host() && site.voters.len() > 1)
        {
            sentences.push(format!(
                "All files would be lost with host {}, which has all servers: keep a backup elsewhere",
                voter.host
            ));
        }
        if files.unreported > 0 {
            let files = count(files.unreported, "new file");
            sentences.push(format!("The replicas of {files} are not confirmed yet"));
        }
    }
    let prefix = if tolerance.at_risk { "AT RISK: " } else { "" };
    format!("{prefix}{}.", sentences.join(". "))
}

fn single_server(backup: Backup) -> &'static str {
    match backup {
        Backup::Unknown => {
            "This is a single server, and no backup is known: all files would be lost with its disk. \
                            Schedule backups to another disk with `backup.to`"
        }
        Backup::MetadataOnly => {
            "This is a single server, and its scheduled backups are metadata only: all files would be lost with its disk. \
             Remove `backup.with_content: false` from its settings"
        }
        Backup::Failing => {
            "This is a single server, and its last scheduled backup has failed: all that no earlier backup has \
             would be lost with its disk. See its log, and `minfs backup list`"
        }
        Backup::SameDisk => {
            "This is a single server, and its backups are on its own disk: all files would be lost with it. \
                             Set `backup.to` to another disk, or to S3"
        }
        Backup::Elsewhere => {
            "This is a single server: the changes since its last backup would be lost with its disk"
        }
    }
}

fn survives(tolerance: &Tolerance) -> Option<String> {
    let Tolerance {
        zones,
        hosts,
        disks,
        meta_servers,
        ..
    } = *tolerance;
    let losses = [(zones, "zone"), (hosts, "host"), (disks, "disk")]
        .into_iter()
        .filter(|(most, _)| *most > 0);
    let losses = Vec::from_iter(losses.map(|(most, what)| count(most as u64, what)));
    let limit = if disks > meta_servers {
        format!(" (at most {})", count(meta_servers as u64, "MetaServer"))
    } else {
        String::new()
    };
    (disks > 0).then(|| format!("Survives the loss of any {}{limit}", losses.join(" or ")))
}

/// Describes the single host or zone whose loss would cost the most files, if there is one. For a cluster on one host,
/// describes the worst disk instead.
fn files_at_risk(site: &Site, files: &Exposure) -> Option<String> {
    let smallest = if site.has_one_host() {
        (Level::Disk, "DataServer")
    } else {
        (Level::Host, "host")
    };
    let (level, kind) = match site.files_bear(files, smallest.0) {
        _ if site.has_disks_as_zones() => (Level::Zone, "disk"),
        1.. if site.domains(Level::Zone, |_| true).len() > 1 => (Level::Zone, "zone"),
        _ => smallest,
    };
    let losses = files
        .losses
        .iter()
        .filter(|((of, _), _)| *of == level)
        .map(|(_, loss)| loss);
    let Some(worst) = losses.clone().rev().max_by_key(|loss| loss.files) else {
        let advice = if site.replication == 1 {
            "raise `cluster.default_replication`"
        } else {
            "start or add DataServers"
        };
        let is_exposed = files.unreadable == 0 && site.files_bear(files, level) == 0;
        return is_exposed.then(|| format!("New files would depend on one {kind}: {advice}"));
    };
    let disk = site
        .data_servers
        .iter()
        .find(|disk| disk.server == worst.server)?;
    let name = disk.domain(level);
    let mut others = site
        .data_servers
        .iter()
        .filter(|other| other.domain(level) != name);
    let advice = match (worst.cause, others.clone().next()) {
        (_, None) if site.has_disks_as_zones() => "add a directory on another disk".to_owned(),
        (_, None) if level == Level::Disk => "add DataServers".to_owned(),
        (_, None) => "add DataServers on another host".to_owned(),
        (ColocationReason::ReplicationOfOne, _) => {
            let replicas = site.data_servers.len().min(3);
            format!("raise the replication factor with `minfs replicas --set {replicas} /`")
        }
        (_, Some(other)) if !others.any(|other| other.runs && other.obstacle.is_none()) => {
            remedy(site, other)
        }
        (ColocationReason::Scheme(scheme), _) => format!(
            "erasure coding with {scheme} does not fit these hosts and zones, so add some, or choose a scheme that \
             `minfs erasure` lists"
        ),
        (ColocationReason::MissingReplicas, _) if site.recovers => {
            "bring back the disks that `minfs cluster` shows as not used, or wait for the repair".to_owned()
        }
        (ColocationReason::MissingReplicas, _) => {
            "start the DataServers that are down, or wait for the repair".to_owned()
        }
        (ColocationReason::Placement, _) => {
            "wait for rebalancing, which needs a `scheduler.balance_rate` above 0".to_owned()
        }
    };
    let more = match losses.count() as u64 - 1 {
        0 => String::new(),
        more => format!(", and others with {}", count(more, &format!("more {kind}"))),
    };
    let name = match name
        .strip_prefix(DISK_ZONE)
        .or((level == Level::Disk).then_some(name))
    {
        Some(name) => format!("{name}{}", directory_of(site, &disk.id)),
        None if name.is_empty() => "(unnamed)".to_owned(),
        None => name.to_owned(),
    };
    Some(format!(
        "{} would be lost with {kind} {name}{more}: {advice}",
        count(worst.files, "file")
    ))
}

/// Returns the server's data directory in parentheses, to append to its name. Returns an empty string if the directory
/// is unknown.
fn directory_of(site: &Site, server: &str) -> String {
    let directory = site.directories.get(server);
    directory.map(|it| format!(" ({it})")).unwrap_or_default()
}

/// Returns advice on how to make a DataServer accept blocks again.
fn remedy(
    site: &Site,
    Disk {
        id, host, obstacle, ..
    }: &Disk,
) -> String {
    let server = format!("DataServer {id} on {host}{}", directory_of(site, id));
    let why = match obstacle {
        None if site.recovers => format!("is away; {REPLACE_DISK}"),
        None => return format!("start {server}"),
        Some(Obstacle::NoDisk) => "has no working disk; mount or replace it".to_owned(),
        Some(Obstacle::NotAdmitted) => "is not admitted; see `minfs cluster`".to_owned(),
        Some(Obstacle::Drained) => {
            format!("is drained; add a DataServer, or run `minfs node drain {id} --cancel`")
        }
        Some(Obstacle::Maintenance) => {
            format!("is in maintenance; end it with `minfs node maintenance {id} --end`")
        }
        Some(Obstacle::Full) => "is full; free space there, or add a disk".to_owned(),
    };
    format!("{server} {why}")
}

/// Describes a host or zone whose loss would cost the MetaServers their majority, if there is one. For a cluster on one
/// host, names a single MetaServer instead.
fn majority_at_risk(site: &Site) -> Option<String> {
    if let [only] = &site.voters[..] {
        let advice = if site.recovers {
            "give the server all its disks, or further ones (--data)"
        } else {
            "add two with `minfs node add`"
        };
        return Some(format!(
            "All files would be lost with the only MetaServer, {} on host {}: {advice}",
            only.name, only.host
        ));
    }
    let level = if site.has_one_host() {
        Level::Disk
    } else {
        Level::Host
    };
    let named = |name: &str| format!("{name}{}", directory_of(site, name));
    let mut defects = site
        .voters
        .iter()
        .filter_map(|voter| Some((voter.defect?, named(&voter.name))));
    let remedy = defects.next().map(|(defect, name)| match defect {
        Defect::Silent if site.recovers => format!("MetaServer {name} is away; {REPLACE_DISK}"),
        Defect::Silent => format!("start MetaServer {name}"),
        Defect::Full => format!("the disk of MetaServer {name} is full; free space there"),
        Defect::Behind => {
            format!("MetaServer {name} lacks recent changes; if it does not catch up, check its disk")
        }
    });
    let advice = |places: &str| {
        remedy
            .clone()
            .unwrap_or_else(|| format!("run three MetaServers {places}"))
    };
    if site.majority_bears(level) > 0 {
        let zone = site.zone_of_majority()?;
        let advice = advice("in three zones");
        let zone = if zone.is_empty() { "(unnamed)" } else { zone };
        return Some(format!(
            "The MetaServers would have no majority without zone {zone}: {advice}"
        ));
    }
    let advice = advice("on three hosts");
    let Some(&(voters, name)) = site.voters_by(level).first() else {
        return Some(format!("No MetaServer can take changes: {advice}"));
    };
    Some(if voters == site.voters.len() {
        format!("All files would be lost with host {name}, which has all MetaServers: {advice}")
    } else if level == Level::Host {
        format!("The MetaServers would have no majority without host {name}: {advice}")
    } else {
        format!(
            "The MetaServers would have no majority without MetaServer {}: {advice}",
            named(name)
        )
    })
}

fn count(number: u64, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}
