//! `minfs server` with several disks: a small cluster on one machine. `docs/decisions/0044-several-disks.md` has the reasons.
//!
//! Each disk has a process with its DataServer, and some have a MetaServer in it, too. This process has the doors, and watches them.
//!
//! - `set`: the label on each disk. `start`: which directory is which disk.
//! - `keeper`: runs the process of one disk, whenever the disk is there. `child`: that process.
//! - `seats`: which disks have MetaServers. `witness`: which of two may serve alone. `stand_in`: the ports of a disk that is away.
//!
//! Invariant: once it is ready, this process touches no disk. So none that fails or hangs can stop it.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use minfs_cli::{ServerArguments, Startup};
use minfs_client::{Client, Options, Source};
use minfs_daemon::logging::{self, Logging};
use minfs_daemon::problems::Problems;
use minfs_daemon::tuning::Tuning;
use minfs_proto::admin::Condition;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::doors::{Backend, Doors};
use super::relay::Targets;
use super::restore::Restore;
use super::{Result, owner_by, say};

mod child;
mod keeper;
mod seats;
mod set;
mod stand_in;
mod start;
mod witness;

pub(super) use self::child::serve as serve_one;
use self::child::{Order, Preparation};
use self::set::{Disk, DiskSet, SharedFiles};
use self::start::Opened;
pub(super) use self::start::is_single;
use self::witness::Witness;
use crate::domain::blocks::failure_domains::DISK_ZONE;

/// A disk has failed when it, or its process, does not answer for so long.
const HANGS_AFTER: Duration = Duration::from_secs(15);
const HANGS: &str = "its disk hangs: it has completed no write for 15 s";

/// What the tasks of this process know, and wait on.
type Shared = watch::Sender<State>;

struct State {
    set: DiskSet,
    files: SharedFiles,
    /// The factor of new files.
    replication: u32,
    slots: Vec<Slot>,
    encryption: minfs_daemon::at_rest::Arguments,
    tuning: Tuning,
    /// `None`: nothing shows which of two disks has all changes.
    witness: Option<Witness>,
    /// The file of the witness cannot be written, so no disk may go on alone.
    needs_both_disks: bool,
    /// `--alone`, until the cluster has served.
    may_be_outdated: bool,
    problems: Problems,
    has_leader: bool,
    is_stopping: bool,
}

/// A directory of the command line.
struct Slot {
    path: PathBuf,
    /// Of the disk that is there, or is expected there.
    token: Option<u64>,
    /// `None` while no disk is there.
    device: Option<String>,
    status: Status,
    /// How long its first start waits for a leader.
    delay: Duration,
    /// Its process must start again, with a MetaServer.
    restart: Option<Preparation>,
    /// Since when its process runs, although the leader has no report of its DataServer.
    unreported_since: Option<Instant>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Status {
    Starting,
    /// It is empty, and is added when the others serve.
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

    /// Their addresses. While none runs, that of the first disk, where a stand-in answers if the disk does not.
    fn addresses(&self) -> Vec<String> {
        let disks = self.set.disks.first().into_iter().chain(self.meta_servers());
        let mut addresses = Vec::from_iter(disks.map(|disk| disk.grpc_addr.clone()));
        addresses.sort();
        addresses.dedup();
        addresses
    }

    /// Where the relay may connect. A stand-in holds the ports of a disk that is away.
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

    /// The first directory on the device of `slot`.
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

    /// Zones stand for devices, if some directories share one.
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

    fn order_for(&self, slot: &Slot, preparation: Option<Preparation>) -> Option<Order> {
        Some(Order {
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

    /// Says what an operator may not expect.
    fn warn(&self) {
        for slot in &self.slots {
            let (first, own) = (&self.first_on_device(slot).path, &slot.path);
            if first != own {
                let (first, own) = (first.display(), own.display());
                say(&format!(
                    "warning: {first} and {own} are on one device, and count as one disk: they would be lost together"
                ));
            }
        }
        self.note_absent();
    }

    /// Replaces the problem of a subject, and tells the operator if it is new.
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

    /// What the MetaServers cannot know: where each disk is or is expected, and whether one of two may go on alone.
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

    /// The disks that the command line does not name.
    fn absent(&self) -> impl Iterator<Item = &Disk> {
        let is_named = |disk: &Disk| self.slots.iter().any(|slot| slot.token == Some(disk.token));
        self.set
            .disks
            .iter()
            .filter(move |disk| disk.is_used && !is_named(disk))
    }
}

/// Adds what an operator can do to the reason why the disk at `path` is not used.
fn with_advice(path: &Path, why: &str) -> String {
    let path = path.display();
    format!("{why}. If that cannot be mended, mount an empty disk there, and run `minfs replace-disk {path}`")
}

/// Runs the server with these directories, until `stop`. New ones get the `secret` of a backup.
pub(super) async fn serve(
    (arguments, startup): (&ServerArguments, Startup),
    paths: Vec<PathBuf>,
    secret: Option<&[u8]>,
    is_ready: &AtomicBool,
    stop: oneshot::Receiver<()>,
) -> Result<()> {
    let Opened {
        state,
        mut home,
        mut settings,
        credentials,
    } = start::open(&paths, arguments, secret, startup.problems.clone()).await?;
    // `say` has told the operator already. Each disk has the log of its own servers.
    let level = "warn,minfs::standalone=off".to_owned();
    logging::init(&Logging {
        level,
        file: None,
        stderr: true,
    })?;
    let owner = owner_by(&settings)?;
    let restore = Restore::begin(arguments, &home).await?;
    let doors = Doors::listen((arguments, startup), &settings, credentials).await?;
    if let Some(restore) = &restore {
        if state.set.disks.len() > 1 && !home.has_state()? {
            return Err("these disks have data already: restore into new directories".into());
        }
        restore.make_state(&home, &settings).await?;
    }
    home.unlock();
    drop(std::mem::take(&mut settings.at_rest));
    state.warn();
    let (shared, mut keepers) = (Shared::new(state), JoinSet::new());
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
    let unmounted = doors.serve(backend, is_ready, until).await?;
    seats::tell_witness(&shared).await;
    shared.send_modify(|state| state.is_stopping = true);
    keepers.join_all().await;
    unmounted
}
