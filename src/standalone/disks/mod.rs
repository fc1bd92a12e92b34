//! `minfs server` with several disks: a small cluster on one machine. `standalone.rs` calls `serve`; begin there.
//!
//! The server must survive the loss of any one disk. Replicating the blocks is not enough, because they are useless
//! without the metadata. Also, a failing disk can crash LMDB or block a thread forever, and only a separate process can
//! contain that. So each disk gets a child process with a DataServer, and up to five of these processes also run a
//! MetaServer. They form an ordinary cluster on localhost. The parent process serves S3, the console and the mount, and
//! supervises the children. For example, with four disks:
//!
//! ```text
//! parent      S3 gateway, console, mount
//! child /d1   DataServer + MetaServer
//! child /d2   DataServer + MetaServer
//! child /d3   DataServer + MetaServer
//! child /d4   DataServer
//! ```
//!
//! Suppose that /d2 hangs. Its child fails or stops reporting, and the parent marks the disk as down. The MetaServers
//! on /d1 and /d3 still form a majority, and the cluster repairs the missing replicas. If the disk recovers, the parent
//! recognizes it by its label file, and starts a new child. If an empty directory appears instead, the parent waits for
//! `minfs replace-disk`, because that directory may be a mount point whose disk is not mounted.
//!
//! - `set` defines the label file, which identifies each disk.
//! - `start` matches the directories to the known disks at startup.
//! - `keeper` starts, watches and restarts the child process of one disk. `child` is the code of that process.
//! - `seats` decides which disks run a MetaServer.
//! - `witness` decides whether one of only two disks may serve alone.
//! - `stand_in` occupies the ports of a missing disk.
//! - `shards` passes the children the memory in which the parent encodes shards.
//!
//! Invariant: once the server is ready, the parent's serving never waits for a data disk. So a disk that fails or hangs
//! cannot stop the parent.
//!
//! Trade-off: every change needs a round of Raft between processes. With three MetaServers, the metadata survives only
//! one lost disk, even if the content would survive two. See also `docs/decisions/0044-several-disks.md`.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use minfs_cli::{ServerArguments, Startup};
use minfs_client::{Client, Options, Source};
use minfs_daemon::observability::logging::{self, Logging};
use minfs_daemon::observability::problems::Problems;
use minfs_daemon::settings::tuning::Tuning;
use minfs_proto::admin::Condition;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::directory::Inherited;
use super::frontends::{Backend, Frontends};
use super::relay::Targets;
use super::restore::Restore;
use super::{Result, owner_by, say};

mod child;
mod keeper;
mod seats;
mod set;
mod shards;
mod stand_in;
mod start;
mod witness;

pub(super) use self::child::serve as serve_one;
use self::child::{DiskAssignment, Preparation};
use self::set::{Disk, DiskSet, SharedFiles};
use self::start::OpenedDisks;
pub(super) use self::start::is_single;
use self::witness::Witness;
use crate::domain::blocks::failure_domains::DISK_ZONE;

/// A disk counts as failed when the disk or its child process has not responded for this long.
const HANGS_AFTER: Duration = Duration::from_secs(15);
const HANGS: &str = "its disk hangs: it has completed no write for 15 s";

/// The state that the tasks of the parent process share. They can also wait for it to change.
type Shared = watch::Sender<State>;

struct State {
    set: DiskSet,
    files: SharedFiles,
    /// The replication factor of new files.
    replication: u32,
    slots: Vec<Slot>,
    encryption: minfs_daemon::at_rest::Arguments,
    tuning: Tuning,
    /// The record of which of two disks is up to date, or `None` if there is no such record.
    witness: Option<Witness>,
    /// Whether the witness file, which records which of two disks is up to date, is unwritable. In that case neither
    /// disk may serve alone.
    needs_both_disks: bool,
    /// Whether `--alone` allows a possibly outdated disk to serve. It is reset once the cluster is serving.
    may_be_outdated: bool,
    problems: Problems,
    has_leader: bool,
    is_stopping: bool,
}

/// One data directory from the command line, and the status of the disk in it.
struct Slot {
    path: PathBuf,
    /// The random id of the disk that is in this directory, or that is expected there.
    token: Option<u64>,
    /// The block device under this directory, or `None` while no disk is there.
    device: Option<String>,
    status: Status,
    /// How long to wait for the other disks to elect a leader before starting this disk for the first time.
    delay: Duration,
    /// If set, the child process must be restarted with a MetaServer, which is first prepared in this way.
    restart: Option<Preparation>,
    /// The time since which the child process has been running without the leader hearing from its DataServer.
    unreported_since: Option<Instant>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Status {
    Starting,
    /// The directory is empty. It is added as a disk once the other disks have a leader.
    Waiting,
    Running {
        has_meta: bool,
    },
    Down {
        since: Instant,
        why: String,
    },
}

impl Slot {
    fn new(path: PathBuf, token: Option<u64>, device: Option<String>) -> Slot {
        Slot {
            path,
            token,
            device,
            status: Status::Starting,
            delay: Duration::ZERO,
            restart: None,
            unreported_since: None,
        }
    }
}

impl State {
    fn disk_of(&self, slot: &Slot) -> Option<&Disk> {
        self.set.disk(slot.token?)
    }

    /// The disks whose MetaServers run.
    fn meta_servers(&self) -> impl Iterator<Item = &Disk> {
        let running = self
            .slots
            .iter()
            .filter(|slot| slot.status == Status::Running { has_meta: true });
        running.filter_map(|slot| self.disk_of(slot))
    }

    /// Returns the addresses of the running MetaServers, plus the first disk's address. If the first disk is down, the
    /// parent answers at that address.
    fn addresses(&self) -> Vec<String> {
        let disks = self.set.disks.first().into_iter().chain(self.meta_servers());
        let mut addresses = Vec::from_iter(disks.map(|disk| disk.grpc_addr.clone()));
        addresses.sort();
        addresses.dedup();
        addresses
    }

    /// Returns the addresses to which the relay may forward connections. They include missing disks, whose ports the
    /// parent holds.
    fn targets(&self) -> Targets {
        let disks = || self.set.disks.iter().filter(|disk| disk.is_used);
        Targets {
            meta_servers: self
                .meta_servers()
                .chain(disks())
                .map(|disk| disk.grpc_addr.clone())
                .collect(),
            data_servers: disks().map(Disk::data_addr).collect(),
        }
    }

    /// Returns the first data directory that is on the same block device as `slot`. That may be `slot` itself.
    fn first_on_device<'s>(&'s self, slot: &'s Slot) -> &'s Slot {
        let same = self
            .slots
            .iter()
            .find(|other| other.device.is_some() && other.device == slot.device);
        same.unwrap_or(slot)
    }

    fn devices(&self) -> usize {
        self.slots
            .iter()
            .filter(|slot| self.first_on_device(slot).path == slot.path)
            .count()
    }

    /// Returns the zone for this directory's DataServer. If some directories share a device, each device becomes a
    /// zone, so that replicas are spread across devices. Otherwise the zone is empty.
    fn zone_of(&self, slot: &Slot) -> String {
        if self.devices() == self.slots.len() {
            return String::new();
        }
        let name = slot
            .device
            .clone()
            .unwrap_or_else(|| slot.path.display().to_string());
        let zone = format!("{DISK_ZONE}{name}");
        zone[..zone.floor_char_boundary(255)].to_owned()
    }

    fn order_for(&self, slot: &Slot, preparation: Option<Preparation>) -> Option<DiskAssignment> {
        Some(DiskAssignment {
            label: set::Label {
                own: slot.token?,
                set: self.set.clone(),
            },
            files: self.files.clone(),
            replication: self.replication,
            zone: self.zone_of(slot),
            process: minfs_security::this_process(),
            meta_servers: self.addresses(),
            preparation,
            tuning: self.tuning,
        })
    }

    /// Warns the operator about directories that share a device, and about known disks that are not on the command
    /// line.
    fn warn(&self) {
        for slot in &self.slots {
            let first = &self.first_on_device(slot).path;
            let own = &slot.path;
            if first != own {
                let first = first.display();
                let own = own.display();
                say(&format!(
                    "warning: {first} and {own} are on one device, and count as one disk: they would be lost together"
                ));
            }
        }
        self.note_absent();
    }

    /// Sets or clears the problem that is stored under the key `subject`, and prints it if it is new.
    fn note(&self, subject: &str, problem: Option<String>) {
        self.problems
            .set(subject, problem.into_iter().collect())
            .iter()
            .for_each(|new| say(new));
    }

    fn note_absent(&self) {
        let problems = self.absent().map(|Disk { path, data_server, .. }| {
            format!(
                "the disk {data_server}, which was at {path}, is not among the directories (--data). If it is gone for good, run \
                 `minfs node forget {data_server}`"
            )
        });
        for new in self.problems.set("absent", problems.collect()) {
            say(&format!("warning: {new}"));
        }
    }

    /// Returns the facts that only the parent knows, for reporting to the MetaServers: each disk's directory, and
    /// whether both of two disks are needed.
    fn condition(&self) -> Condition {
        let named = self.set.disks.iter().flat_map(|disk| {
            let slot = self.slots.iter().find(|slot| slot.token == Some(disk.token));
            let path = slot.map_or_else(|| disk.path.clone(), |slot| slot.path.display().to_string());
            [&disk.data_server, &disk.meta_server].map(|name| (name.clone(), path.clone()))
        });
        Condition {
            directories: named.collect(),
            needs_both_disks: self.needs_both_disks,
            ..Condition::default()
        }
    }

    /// Returns the disks that the labels list as in use, but that belong to no directory on the command line.
    fn absent(&self) -> impl Iterator<Item = &Disk> {
        let is_named = |disk: &Disk| self.slots.iter().any(|slot| slot.token == Some(disk.token));
        self.set
            .disks
            .iter()
            .filter(move |disk| disk.is_used && !is_named(disk))
    }
}

/// Appends advice on replacing the disk at `path` to the error message `why`.
fn with_advice(path: &Path, why: &str) -> String {
    let path = path.display();
    format!("{why}. If that cannot be mended, mount an empty disk there, and run `minfs replace-disk {path}`")
}

/// Runs the server on the directories `paths` until `stop` completes. New directories adopt what is `inherited`
/// from the backup being restored.
pub(super) async fn serve(
    arguments: &ServerArguments,
    startup: Startup,
    paths: Vec<PathBuf>,
    inherited: &Inherited,
    is_ready: &AtomicBool,
    stop: oneshot::Receiver<()>,
) -> Result<()> {
    let OpenedDisks {
        state,
        mut home,
        mut settings,
        credentials,
    } = start::open(&paths, arguments, inherited, startup.problems.clone()).await?;
    // The parent logs to stderr, where `say` already prints, so silence this module to avoid duplicates. Each child
    // logs to its own disk.
    let level = "warn,minfs::standalone=off".to_owned();
    logging::init(&Logging {
        level,
        file: None,
        stderr: true,
    })?;
    let owner = owner_by(&settings)?;
    let restore = Restore::begin(arguments, &home).await?;
    let frontends = Frontends::listen(arguments, startup, &settings, credentials).await?;
    if let Some(restore) = &restore {
        if state.set.disks.len() > 1 && !home.has_state()? {
            return Err("these disks have data already: restore into new directories".into());
        }
        restore.make_state(&home, &settings).await?;
    }
    home.unlock();
    drop(std::mem::take(&mut settings.at_rest));
    state.warn();
    let shared = Shared::new(state);
    shards::create();
    let mut keepers = JoinSet::new();
    let absent = Vec::from_iter(shared.borrow().absent().cloned());
    let _stand_ins = Vec::from_iter(
        absent
            .iter()
            .map(|disk| stand_in::stand_in(&shared, disk, false, owner)),
    );
    for at in 0..paths.len() {
        keepers.spawn(keeper::keep(shared.clone(), at, owner));
    }
    seats::until_ready(&shared).await?;
    let servers = shared.borrow().addresses().join(",");
    let client = Client::connect(Source::servers(&servers)?, Options::default()).await?;
    if let Some(restore) = restore {
        restore.fill(&home, &client).await?;
    }
    let until = async {
        tokio::select! {
            _ = stop => Ok(()),
            why = seats::keep(&shared) => Err(why),
        }
    };
    let state = shared.subscribe();
    let backend = Backend {
        client: &client,
        servers: &servers,
        directories: &paths,
        condition: &|| shared.borrow().condition(),
        targets: Box::new(move || state.borrow().targets()),
    };
    let unmounted = frontends.serve(backend, is_ready, until).await?;
    seats::tell_witness(&shared).await;
    shared.send_modify(|state| state.is_stopping = true);
    keepers.join_all().await;
    unmounted
}
