//! At startup, matches the data directories to the known disks, and decides which disk's copy of the settings to use.
//!
//! Invariant: a new server is initialized only if every directory is readable and none contains data.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::join_all;
use minfs_cli::ServerArguments;
use minfs_daemon::at_rest::{self, data_in, disk_of};
use minfs_daemon::disk::durable;
use minfs_daemon::observability::problems::Problems;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::xxh3_64;

use super::child::probe;
use super::set::{DirectoryKind, Disk, DiskSet, Label, SHARED, SharedFiles, read};
use super::{HANGS, HANGS_AFTER, Slot, State, Status, witness};
use crate::config::NodeSettings;
use crate::space::can_start_in;
use crate::standalone::credentials::Credentials;
use crate::standalone::directory::{CONFIG, CREDENTIALS, Directory, Inherited, ONE_REPLICA};
use crate::standalone::{Result, say};

/// How long to wait for the child processes of a killed server to exit and release their locks.
const UNLOCKED_WITHIN: Duration = Duration::from_secs(2);

/// How long a majority of the MetaServers may take to start and elect a leader.
const ELECTS_WITHIN: Duration = Duration::from_secs(10);
const MAX_VOTERS: u32 = 5;

/// The result of inspecting all data directories at startup.
pub(super) struct OpenedDisks {
    pub state: State,
    /// The directory from which the settings and keys were read. This process still holds its lock.
    pub home: Directory,
    pub settings: NodeSettings,
    pub credentials: Credentials,
}

/// The result of inspecting one data directory at startup.
struct ProbedDirectory {
    path: PathBuf,
    found: Result<DirectoryKind>,
    device: Option<String>,
    hangs: bool,
}

/// Returns whether `path`, the only directory on the command line, has no disk label, and so belongs to a single-disk
/// server.
pub(in crate::standalone) async fn is_single(path: &Path, encryption: &at_rest::Arguments) -> Result<bool> {
    if timeout(HANGS_AFTER, probe(path)).await.is_err() {
        return Err(format!("{}: {HANGS}", path.display()).into());
    }
    Ok(!matches!(
        DirectoryKind::at(path, encryption)?,
        DirectoryKind::Disk(_)
    ))
}

impl ProbedDirectory {
    /// Inspects one directory. Disk errors are stored in the result, so that the server can start without this disk.
    /// But the call fails if another server uses the directory or the encryption key is wrong, because neither means a
    /// lost disk.
    async fn at(path: PathBuf, encryption: &at_rest::Arguments) -> Result<ProbedDirectory> {
        if timeout(HANGS_AFTER, probe(&path)).await.is_err() {
            return Ok(ProbedDirectory {
                path,
                found: Err(HANGS.into()),
                device: None,
                hangs: true,
            });
        }
        let until = Instant::now() + UNLOCKED_WITHIN;
        loop {
            let dir = path.clone();
            let encryption = encryption.clone();
            let look = spawn_blocking(move || {
                let found = DirectoryKind::at(&dir, &encryption);
                let lock = matches!(found, Ok(DirectoryKind::Disk(_) | DirectoryKind::Single))
                    .then(|| durable::lock_directory(&data_in(&dir)));
                (found, lock.and_then(std::io::Result::err), disk_of(&dir))
            });
            let (found, device) = match timeout(HANGS_AFTER, look).await {
                Ok(Ok((_, Some(error), _))) if error.kind() == std::io::ErrorKind::WouldBlock => {
                    if Instant::now() > until {
                        return Err(error.into());
                    }
                    sleep(UNLOCKED_WITHIN / 40).await;
                    continue;
                }
                Ok(Ok((Err(error), ..))) if matches!(error.downcast_ref(), Some(at_rest::Error::Key(_))) => {
                    return Err(format!("{error}. To start without this disk, unmount it").into());
                }
                Ok(Ok((found, error, device))) => (error.map_or(found, |error| Err(error.into())), device),
                Ok(Err(_)) | Err(_) => (Err(HANGS.into()), None),
            };
            return Ok(ProbedDirectory {
                path,
                found,
                device,
                hangs: false,
            });
        }
    }

    fn label(&self) -> Option<&Label> {
        match &self.found {
            Ok(DirectoryKind::Disk(label)) => Some(label),
            Ok(DirectoryKind::Single | DirectoryKind::Blank { .. }) | Err(_) => None,
        }
    }
}

pub(super) async fn open(
    paths: &[PathBuf],
    arguments: &ServerArguments,
    inherited: &Inherited,
    problems: Problems,
) -> Result<OpenedDisks> {
    let encryption = &arguments.encryption;
    let seen = join_all(
        paths
            .iter()
            .map(|path| ProbedDirectory::at(path.clone(), encryption)),
    )
    .await;
    let seen = seen.into_iter().collect::<Result<Vec<_>>>()?;
    let environment = Credentials::from_environment()?;
    let labels = seen.iter().filter_map(|it| Some((it.label()?, &*it.path)));
    let newest = labels.max_by_key(|(label, _)| (label.set.recoveries.len(), label.set.generation));
    let (home, mut label) = match newest {
        Some((label, path)) => open_known(&seen, label, path, environment.is_none(), encryption)?,
        None => open_first(&seen, environment.is_none(), encryption, inherited)?,
    };
    let read_settings = home.settings(label.set.disk(label.own).map(Disk::peer));
    let (mut settings, warnings) =
        read_settings.map_err(
            |error| match label.edited_config(&home.path, &SharedFiles::new()) {
                Ok(Some(_)) if label.set.disks.len() > 1 => {
                    format!("{error}\nDelete that file to go on with the settings of the other disks").into()
                }
                Ok(_) | Err(_) => error,
            },
        )?;
    warnings
        .iter()
        .for_each(|warning| say(&format!("warning: {warning}")));
    let credentials = Credentials::of(environment, &home.path)?;
    let set = &mut label.set;
    let mut files = SharedFiles::new();
    for name in SHARED {
        files.extend(read(&home.path, name)?.map(|content| (name.to_owned(), content)));
    }
    let digests = files
        .iter()
        .map(|(name, content)| (name.clone(), xxh3_64(content)))
        .collect();
    let cluster = &mut settings.config.cluster;
    cluster.default_replication = cluster
        .default_replication
        .min(paths.len().max(set.disks.len().min(2)) as u32);
    if cluster.default_replication == 1 && paths.len() > 1 {
        say(&format!(
            "warning: each file is on one disk only: remove cluster.default_replication from {CONFIG}"
        ));
    }
    (set.digests, set.replication) = (digests, set.replication.min(cluster.default_replication));
    set.generation += 1;
    let slots = slots_of(&seen, set, &home.top, label.own);
    // A write error is fatal only for the very first label. Otherwise each disk's child process stores the label later
    // anyway.
    label
        .store(&home, &files)
        .or_else(|error| newest.map(drop).ok_or(error))?;
    let state = State {
        witness: witness::read(&label.set),
        needs_both_disks: false,
        may_be_outdated: arguments.alone,
        tuning: arguments.tuning,
        problems,
        set: label.set,
        files,
        replication: cluster.default_replication,
        slots,
        encryption: encryption.clone(),
        has_leader: false,
        is_stopping: false,
    };
    Ok(OpenedDisks {
        state,
        home,
        settings,
        credentials,
    })
}

fn slots_of(all: &[ProbedDirectory], set: &mut DiskSet, home: &Path, own: u64) -> Vec<Slot> {
    let newest = all.iter().filter_map(|it| Some(it.label()?.set.generation)).max();
    let mut slots = Vec::new();
    let mut outdated = 0;
    for seen in all {
        let label = seen.label().map(|label| label.own);
        let token = label
            .or((seen.path == home).then_some(own))
            .filter(|token| set.disk(*token).is_some());
        token.inspect(|token| set.move_to(*token, &seen.path));
        let is_new = matches!(seen.found, Ok(DirectoryKind::Blank { .. })) && !set.knows(&seen.path);
        let mut slot = Slot::new(
            seen.path.clone(),
            token,
            seen.device.clone().filter(|_| token.is_some() || is_new),
        );
        // Start disks with outdated labels one at a time. If most disks were restored from old images and started
        // together, they could elect one of themselves and undo the newer disks' changes.
        if seen.label().is_some_and(|it| Some(it.set.generation) < newest) {
            slot.delay = ELECTS_WITHIN * outdated.min(MAX_VOTERS);
            outdated += 1;
        }
        if seen.hangs {
            slot.status = Status::Down {
                since: Instant::now(),
                why: HANGS.to_owned(),
            };
        }
        slots.push(slot);
    }
    // Assign the missing disks to the directories that have no disk. A directory first expects the disk that was last
    // there. If that disk has moved elsewhere, the directory expects any missing disk.
    for has_moved in [false, true] {
        for at in 0..slots.len() {
            let path = &slots[at].path;
            let is_missing = |disk: &&Disk| slots.iter().all(|it| it.token != Some(disk.token));
            let expected = if has_moved {
                set.disks
                    .iter()
                    .filter(is_missing)
                    .find(|disk| disk.is_used && set.knows(path))
            } else {
                set.at(path).find(is_missing)
            };
            slots[at].token = slots[at].token.or(expected.map(|disk| disk.token));
        }
    }
    slots
}

/// Creates the first label, when no directory has one. The first disk is the directory of an existing single-disk
/// server if there is one, and otherwise the first directory.
fn open_first(
    seen: &[ProbedDirectory],
    needs_credentials: bool,
    encryption: &at_rest::Arguments,
    inherited: &Inherited,
) -> Result<(Directory, Label)> {
    if let Some((path, Err(error))) = seen
        .iter()
        .map(|it| (&it.path, &it.found))
        .find(|(_, found)| found.is_err())
    {
        return Err(format!("{}: {error}", path.display()).into());
    }
    let mut singles = seen
        .iter()
        .filter(|it| matches!(it.found, Ok(DirectoryKind::Single)));
    let home = Directory::lock(&singles.next().unwrap_or(&seen[0]).path, encryption)?;
    if let Some(other) = singles.next() {
        let one = home.top.display();
        let other = other.path.display();
        return Err(
            format!("{one} and {other} are two servers: only empty directories can be added to one").into(),
        );
    }
    home.check_parts(needs_credentials)?;
    home.adopt(inherited)?;
    let (settings, _) = home.settings(None)?;
    home.check_owner(&settings)?;
    if settings.config.raft.peers.len() > 1 {
        let why = "belongs to a cluster: start a dataserver for each further disk";
        return Err(format!("{} {why}", home.path.display()).into());
    }
    let mut set = DiskSet {
        id: rand::random(),
        // An existing single-disk server has only one replica of each file, whatever its settings say.
        replication: if home.has_state()? { 1 } else { u32::MAX },
        ..DiskSet::default()
    };
    let own = set.add(&home.top);
    let id = home.data_server_id()?;
    set.change(own, |disk| {
        let peer = settings.peer;
        (disk.meta_server, disk.raft_addr, disk.grpc_addr) = (peer.id, peer.raft_addr, peer.grpc_addr);
        disk.data_server = if id.is_empty() {
            disk.data_server.clone()
        } else {
            id
        };
    });
    let config = std::fs::read(home.path.join(CONFIG))?;
    if let Some(text) = str::from_utf8(&config)
        .ok()
        .filter(|text| text.contains(ONE_REPLICA))
    {
        durable::replace_file(&home.path.join(CONFIG), text.replace(ONE_REPLICA, "").as_bytes())?;
    }
    Ok((home, Label { own, set }))
}

/// Checks that the labelled directories belong to the same server. Then chooses one of them, updates its shared files,
/// and returns it locked.
fn open_known(
    seen: &[ProbedDirectory],
    newest: &Label,
    path: &Path,
    needs_credentials: bool,
    encryption: &at_rest::Arguments,
) -> Result<(Directory, Label)> {
    let set = &newest.set;
    let mut tokens = BTreeMap::new();
    let mut edited = None::<(&Label, &Path, Vec<u8>)>;
    let mut with_room = None;
    let mut files = SharedFiles::new();
    for (name, digest) in set
        .digests
        .iter()
        .filter(|(name, _)| SHARED.contains(&name.as_str()))
    {
        let disks = seen.iter().filter(|it| it.label().is_some());
        let copies = Vec::from_iter(disks.filter_map(|it| read(&data_in(&it.path), name).ok()?));
        if name == crate::standalone::directory::SECRET && copies.iter().any(|copy| *copy != copies[0]) {
            say(&format!(
                "warning: the disks have different copies of {name}, and all get the one that was in use. To replace it, put the new file on all disks"
            ));
        }
        // Prefer a copy that matches the recorded hash, so that a damaged copy does not replace the good ones.
        match copies
            .into_iter()
            .min_by_key(|content| xxh3_64(content) != *digest)
        {
            Some(content) => drop(files.insert(name.clone(), content)),
            None if name == CREDENTIALS && !needs_credentials => {}
            None => return Err(format!("{name} is missing on all disks: put it back on one").into()),
        }
    }
    for ProbedDirectory { path: dir, found, .. } in seen {
        let refuse =
            |why: &str| Err(format!("{} does not go with {}: {why}", dir.display(), path.display()).into());
        let label = match found {
            // Data without a label at a known path is a disk that has lost its label. At an unknown path, it belongs to
            // another server.
            Ok(DirectoryKind::Single) if !set.knows(dir) => {
                return refuse("it has the data of another server");
            }
            Ok(DirectoryKind::Disk(label)) => label,
            Ok(DirectoryKind::Single | DirectoryKind::Blank { .. }) | Err(_) => continue,
        };
        match set.accepts(label) {
            Err(_) if label.set.id == set.id && set.disk(label.own).is_none() => continue,
            Err(why) => return refuse(why),
            Ok(()) => {}
        }
        if let Some(other) = tokens.insert(label.own, dir) {
            return Err(format!("{} and {} are copies of one disk", other.display(), dir.display()).into());
        }
        if can_start_in(dir) && label.set.recoveries == set.recoveries {
            with_room = with_room.or(Some((label, &**dir)));
        }
        match (label.edited_config(&data_in(dir), &files).ok().flatten(), &edited) {
            (Some(config), Some((_, other, known))) if config != *known => {
                let one = dir.display();
                let other = other.display();
                return Err(format!(
                    "{CONFIG} was changed in two ways, in {one} and in {other}: delete one of them"
                )
                .into());
            }
            (Some(config), _) => edited = Some((label, dir, config)),
            (None, _) => {}
        }
    }
    let (label, home) = edited.map_or(with_room.unwrap_or((newest, path)), |(label, dir, _)| {
        (label, dir)
    });
    let home = Directory::lock(home, encryption)?;
    // Use this disk's own label, not the newest one, because only its own hashes show whether its `config.yaml` was
    // edited.
    label.store(&home, &files)?;
    let mut set = set.clone();
    if label.set.recoveries != set.recoveries {
        super::child::set_meta_aside(&home.path)?;
    }
    set.generation += 1;
    Ok((home, Label { own: label.own, set }))
}
