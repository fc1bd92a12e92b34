//! The child process for one disk, which runs that disk's DataServer and, if the disk has one, its MetaServer.
//!
//! The child reads [`DiskAssignment`]s from the parent on stdin, and writes [`Event`]s to stdout, one JSON document per line. An
//! empty line on stdin tells it to stop.
//!
//! Invariant: the child exits when its disk fails, and immediately when its parent is gone. So no leftover process
//! keeps the disk busy or locked.

use std::fs;
use std::future::pending;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::{BorrowedFd, RawFd};
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use minfs_client::view::Shortage;
use minfs_client::{Client, Options, Source};
use minfs_daemon::at_rest;
use minfs_daemon::disk::durable;
use minfs_daemon::settings::tuning::Tuning;
use minfs_dataserver::DataServer;
use minfs_proto::admin::Role;
use minfs_proto::ids::BlockId;
use minfs_security::Tls;
use rustix::fs::{Mode, OFlags};
use rustix::net::{Shutdown, getsockname, shutdown};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::HANGS_AFTER;
use super::set::{DirectoryKind, Disk, Label, SharedFiles};
use crate::actors::proposer::Proposer;
use crate::config::NodeSettings;
use crate::domain::command::UpkeepOp;
use crate::domain::state::Piece;
use crate::domain::tables::ReadTables;
use crate::node::NodeError;
use crate::node::recover::Remains;
use crate::standalone::directory::{Directory, FORMER_META};
use crate::standalone::disk::{Reserve, Watch};
use crate::standalone::meta_server::{Ended, MetaServer};
use crate::standalone::{REFILL, Result, data_server_settings, open, ports};
use crate::storage::StateReader;

/// The interval between checks of the disk, and between attempts to raise the replication factor.
const INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of block runs whose replication factor is changed in one Raft command.
const RUNS_PER_COMMAND: usize = 512;

/// The configuration that the parent sends to a disk's child process: when the child starts, and again whenever the
/// disk's label (`disks.json`) must change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct DiskAssignment {
    pub label: Label,
    pub files: SharedFiles,
    /// The replication factor of new files.
    pub replication: u32,
    pub zone: String,
    /// The identity of the parent process. The MetaServers use it to recognize the parent's S3 gateway and console,
    /// which may act on behalf of users.
    pub process: String,
    pub meta_servers: Vec<String>,
    /// How to prepare the MetaServer's data before starting it. If `None`, the child runs a MetaServer only if the disk
    /// already holds a MetaServer's data, or is the first disk of a new server.
    pub preparation: Option<Preparation>,
    pub tuning: Tuning,
}

/// What a child does with its MetaServer's data before it starts that MetaServer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Preparation {
    Nothing,
    /// Makes this MetaServer the only voter, as `metaserver recover` does.
    Recover,
    /// Moves the MetaServer's data aside, so that it gets a fresh copy from the leader.
    Refill,
}

/// A message from a child process to the parent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Event {
    Ready {
        has_meta: bool,
    },
    /// A heartbeat, which shows that the disk still responds.
    Alive,
    /// All existing files have been raised to the replication factor that the parent asked for.
    Raised,
    /// There is too little space to raise the replication factor of existing files.
    LacksSpace(String),
    /// The disk's MetaServer was removed from the cluster, so the child must be restarted without one.
    Removed,
    Failed {
        why: String,
        is_of_meta: bool,
    },
}

/// The command that starts the process of the disk at `path`.
pub(super) fn command(path: &Path) -> Command {
    // `/proc/self/exe` refers to the running binary, even after a package upgrade has replaced the file.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("minfs")
        .args(["server", "--as-disk", "--data"])
        .arg(path);
    // Use a separate process group, so that Ctrl-C does not reach the child. The parent stops the child itself, after
    // S3 and the mount have stopped.
    command.process_group(0).stdout(Stdio::piped()).kill_on_drop(true);
    command
}

/// Waits until the disk at `path` completes or rejects a test write. The write runs in a separate process, because a
/// process with a thread that hangs in a disk can neither exit nor release its ports.
pub(super) async fn probe(path: &Path) {
    // With an empty stdin, the child tests the disk, reports one event, and exits.
    let child = command(path).stdin(Stdio::null()).stderr(Stdio::null()).spawn();
    if let Ok(mut child) = child
        && let Some(events) = &mut child.stdout
    {
        let _ = events.read_u8().await;
    }
}

/// Makes a test write, and sends [`Event::Alive`] once it has succeeded or failed. The test file is unnamed, so an
/// empty mount point stays empty.
fn test_disk(path: &Path) {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let _ = match rustix::fs::open(path, flags, Mode::RUSR).map(fs::File::from) {
        Ok(mut file) => file.write_all(b"probe").and_then(|()| file.sync_all()),
        Err(_) => durable::sync_dir(path),
    };
    tell(&Event::Alive);
}

/// Tests the disk regularly until the returned sender is dropped. A start with a large state can take any amount of
/// time, so the parent needs these heartbeats to tell a slow start from a hung disk.
fn keep_testing(path: &Path) -> io::Result<std::sync::mpsc::Sender<()>> {
    let (testing, ended) = std::sync::mpsc::channel();
    let path = path.to_owned();
    std::thread::Builder::new().spawn(move || {
        while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            test_disk(&path);
        }
    })?;
    Ok(testing)
}

fn tell(event: &Event) {
    // Ignore write errors. If the parent is gone, stdin closes too, and that ends this process.
    let _ = writeln!(
        io::stdout(),
        "{}",
        serde_json::to_string(event).unwrap_or_default()
    );
}

/// Reads the parent's `DiskAssignment` messages from stdin on a new thread. An empty line closes the returned channel.
/// When stdin ends, the process exits.
fn orders() -> mpsc::UnboundedReceiver<DiskAssignment> {
    let (sender, orders) = mpsc::unbounded_channel();
    std::thread::spawn(move || {
        let mut sender = Some(sender);
        for line in io::stdin().lines().map_while(io::Result::ok) {
            let order = serde_json::from_str(&line).ok();
            sender = sender.filter(|sender| order.is_some_and(|order| sender.send(order).is_ok()));
        }
        give_up_ports();
        std::process::exit(1);
    });
    orders
}

/// Shuts down all TCP sockets of this process. The process cannot exit while one of its threads hangs in the disk. Its
/// ports would then keep accepting connections that nobody answers, and the parent could not take them over.
fn give_up_ports() {
    let open = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let numbers = open.filter_map(|entry| entry.file_name().to_str()?.parse::<RawFd>().ok());
    // Skip stdin, stdout and stderr, because they are shared with the parent.
    for number in numbers.filter(|number| *number > 2) {
        // SAFETY: Another thread may close the descriptor meanwhile. The calls below then fail, or, if the descriptor
        // was reused, shut down another socket of this process, which must be closed anyway.
        let socket = unsafe { BorrowedFd::borrow_raw(number) };
        if getsockname(socket).is_ok_and(|address| SocketAddr::try_from(address).is_ok()) {
            let _ = shutdown(socket, Shutdown::Both);
        }
    }
}

/// Renames `meta/` to `meta.former/`, and deletes any previous `meta.former/`.
pub(super) fn set_meta_aside(dir: &Path) -> io::Result<()> {
    let meta = dir.join("meta");
    let former = dir.join(FORMER_META);
    if meta.try_exists()? {
        if former.try_exists()? {
            fs::remove_dir_all(&former)?;
        }
        fs::rename(meta, former)?;
    }
    durable::sync_dir(dir)
}

pub(in crate::standalone) async fn serve(
    (path, encryption): (&Path, &at_rest::Arguments),
    is_ready: &AtomicBool,
    stop: oneshot::Receiver<()>,
) -> Result<()> {
    super::shards::inherit();
    let mut is_of_meta = false;
    match run(path, encryption, is_ready, stop, &mut is_of_meta).await {
        Ok(()) => {}
        Err(why)
            if matches!(why.downcast_ref(), Some(Ended::Removed))
                && set_meta_aside(&at_rest::data_in(path)).is_ok() =>
        {
            tell(&Event::Removed)
        }
        Err(why) => {
            give_up_ports();
            let why = why
                .to_string()
                .split(REFILL)
                .next()
                .unwrap_or_default()
                .to_owned();
            tell(&Event::Failed {
                why: why.clone(),
                is_of_meta,
            });
            log::error!("{why}");
        }
    }
    Ok(())
}

/// Prepares the directory as the parent has ordered: updates the label and the shared files, and resets or recovers the
/// MetaServer if necessary. Returns the node's settings.
async fn prepare(dir: &Directory, order: &DiskAssignment, disk: &Disk) -> Result<NodeSettings> {
    let DiskAssignment {
        label, preparation, ..
    } = order;
    let has_missed_recovery = match DirectoryKind::of_data(&dir.path)? {
        DirectoryKind::Disk(before) if before.own != label.own => {
            return Err("another disk is there now".into());
        }
        DirectoryKind::Disk(before) => before.set.recoveries != label.set.recoveries,
        DirectoryKind::Single | DirectoryKind::Blank { .. } => false,
    };
    Reserve::of(&dir.path).make_room()?;
    let recovers = *preparation == Some(Preparation::Recover);
    if has_missed_recovery && !recovers || *preparation == Some(Preparation::Refill) {
        set_meta_aside(&dir.path)?;
    }
    label.store(dir, &order.files)?;
    let mut settings = open(dir, Some(disk.peer()))?;
    let config = &mut settings.config;
    config.raft.peers = label.set.disks.iter().map(Disk::peer).collect();
    config.cluster.default_replication = order.replication;
    config.cluster.min_write_replicas = config.cluster.min_write_replicas.min(order.replication);
    // Only the first disk uses a configured monitoring port, because the processes cannot share one port.
    config.monitoring.port = config
        .monitoring
        .port
        .filter(|port| *port == 0 || label.set.disks[0] == *disk);
    if recovers {
        let meta = settings.data_dir.clone();
        let tls = Tls::open(&settings.security())?;
        let recover = async move { Remains::open(&meta, &tls).await?.recover().await };
        let recovered = std::thread::spawn(move || actix_rt::System::new().block_on(recover));
        match spawn_blocking(|| recovered.join()).await? {
            Ok(Ok(cluster)) => log::warn!("this MetaServer goes on alone, as cluster {cluster}"),
            // Usually the other MetaServer has come back. If it has not, the parent orders the recovery again.
            Ok(Err(error)) => log::warn!("this MetaServer does not go on alone: {error}"),
            Err(_) => return Err("the recovery has failed".into()),
        }
    }
    Ok(settings)
}

async fn run(
    path: &Path,
    encryption: &at_rest::Arguments,
    is_ready: &AtomicBool,
    stop: oneshot::Receiver<()>,
    is_of_meta: &mut bool,
) -> Result<()> {
    // Test the disk before taking the lock and the ports, which a hung process could not release.
    test_disk(path);
    let testing = keep_testing(path)?;
    let mut orders = orders();
    let order = orders
        .recv()
        .await
        .ok_or("--as-disk is for `minfs server` itself")?;
    if !minfs_security::act_as_process(order.process.clone()) {
        return Err(
            "cannot adopt the process identity of `minfs server`, which the S3 gateway and the console use"
                .into(),
        );
    }
    let set = &order.label.set;
    let dir = Directory::lock(path, encryption)?;
    let disk = set.disk(order.label.own).ok_or("the order lacks this disk")?;
    let settings = prepare(&dir, &order, disk).await?;
    let _reserved = ports::reserve_for_servers(&disk.grpc_addr)?;
    // Only the first disk of a new server forms a cluster. The other disks are added once that cluster is serving.
    let is_first = set.disks.len() == 1 && dir.cluster_of_blocks()?.is_empty();
    let mut meta_server = None;
    if is_first || order.preparation.is_some() || dir.has_state()? {
        let started = MetaServer::start(settings.clone(), is_first).await;
        let is_damage = |error: &NodeError| matches!(error, NodeError::Data { .. } | NodeError::Raft(_));
        meta_server =
            Some(started.inspect_err(|why| *is_of_meta = why.downcast_ref().is_some_and(is_damage))?);
    }
    let addresses = |label: &Label| Vec::from_iter(label.set.disks.iter().map(Disk::data_addr));
    let siblings = watch::Sender::new(addresses(&order.label));
    let own = meta_server.as_ref().map(|_| disk.grpc_addr.clone());
    let mut of_blocks = data_server_settings(
        &dir,
        &disk.grpc_addr,
        own.into_iter().chain(order.meta_servers.clone()).collect(),
    )
    .tuned(order.tuning);
    // Take the id from the label, so that a damaged id file does not turn this into a different DataServer.
    of_blocks.id = Some(disk.data_server.clone());
    of_blocks.zone.clone_from(&order.zone);
    let mut data_server = DataServer::start_beside(of_blocks, settings.owner, siblings.subscribe()).await?;
    Reserve::of(&dir.path).refill()?;
    let watch = Watch::begin(&dir.path);
    let store = data_server.store().clone();
    drop(testing);
    is_ready.store(true, Ordering::SeqCst);
    tell(&Event::Ready {
        has_meta: meta_server.is_some(),
    });

    let obey = async {
        while let Some(DiskAssignment { label, mut files, .. }) = orders.recv().await {
            // The operator may be putting another secret on all disks for the next start.
            files.remove(crate::standalone::directory::SECRET);
            siblings.send_replace(addresses(&label));
            // Store only the disk's label and the shared files, such as `config.yaml`, now. The other fields of the
            // `DiskAssignment` take effect at the child's next start.
            if label.set.recoveries == set.recoveries {
                tokio::task::block_in_place(|| match DirectoryKind::of_data(&dir.path)? {
                    DirectoryKind::Disk(stored) if stored.own == label.own => label.store(&dir, &files),
                    DirectoryKind::Disk(_) | DirectoryKind::Single | DirectoryKind::Blank { .. } => {
                        Err("its disk was unmounted".into())
                    }
                })?;
            }
        }
        Ok(())
    };
    let check = async {
        loop {
            match store.failure() {
                Some(why) => return why,
                None => tell(&Event::Alive),
            }
            sleep(INTERVAL).await;
        }
    };
    let parts = meta_server
        .as_ref()
        .map(|it| (it.state.clone(), it.proposer.clone()));
    let of_meta = async {
        let (Some(meta_server), Some(parts)) = (&mut meta_server, parts) else {
            return pending().await;
        };
        let raise = async {
            let begun = Instant::now();
            while set.replication < order.replication && raise(&order, disk, &parts, begun).await.is_err() {
                sleep(INTERVAL).await;
            }
            tell(&Event::Raised);
            pending().await
        };
        tokio::select! {
            why = meta_server.failed() => why,
            never = raise => never,
        }
    };
    let ended: Result<()> = tokio::select! {
        biased;
        _ = stop => Ok(()),
        why = spawn_blocking(|| watch.run()) => Err(why?.into()),
        why = check => Err(why.into()),
        obeyed = obey => obeyed,
        why = data_server.failed() => Err(why.into()),
        why = of_meta => {
            *is_of_meta = true;
            Err(why.into())
        }
    };
    ended?;
    tokio::join!(
        data_server.stop(),
        futures::future::OptionFuture::from(meta_server.map(MetaServer::stop))
    );
    Ok(())
}

/// Raises the replication factor of the files, and their history, that were written when the server had fewer disks.
/// Fails unless this MetaServer is the leader.
///
/// If space is short, the files get the highest factor that fits. A higher factor would fill the disks, and make the
/// history expire early.
async fn raise(
    order: &DiskAssignment,
    disk: &Disk,
    parts: &(StateReader, Proposer),
    begun: Instant,
) -> Result<()> {
    let client = Client::connect(Source::servers(&disk.grpc_addr)?, Options::default()).await?;
    let status = client.node_status(&disk.grpc_addr, INTERVAL).await?;
    if status.role() != Role::Leader {
        return Err("another MetaServer leads".into());
    }
    // Once this request returns, the local state includes every change that earlier leaders acknowledged.
    let upkeep = client.upkeep().await?;
    let reported = upkeep
        .data_servers
        .iter()
        .filter(|it| it.alive && it.silent_ms.is_some());
    let is_known = upkeep.stored_bytes.is_some() && reported.count() >= order.replication as usize;
    if !is_known && begun.elapsed() < HANGS_AFTER {
        return Err("the space of the new disks is not known yet".into());
    }
    let coded = client
        .erasure_coding()
        .await?
        .progress
        .unwrap_or_default()
        .coded_bytes;
    let lowest = order.label.set.replication;
    let shortage = |replicas| Shortage::of_all(&upkeep, replicas, coded);
    if let Some(fits) = (lowest + 1..=order.replication).rfind(|replicas| shortage(*replicas).is_none()) {
        set_factors(parts, lowest..fits).await?;
    }
    let Some(shortage) = shortage(order.replication) else {
        return Ok(());
    };
    let why = format!(
        "older files do not get {} replicas, because {shortage}: add a disk, or delete files",
        order.replication
    );
    tell(&Event::LacksSpace(why.clone()));
    // Wait before the caller retries. The leader's next check of the blocks may find that less space is needed.
    sleep(5 * INTERVAL).await;
    Err(why.into())
}

/// Raises every block run whose replication factor is in the range `factors` to the factor `factors.end`.
async fn set_factors((state, proposer): &(StateReader, Proposer), factors: Range<u32>) -> Result<()> {
    let replicas = factors.end;
    let mut next = BlockId(0);
    loop {
        let state = state.clone();
        let factors = factors.clone();
        let runs = spawn_blocking(move || state.read(|view| runs_with(view, &factors, next))).await??;
        // Stop only after a scan of all block runs finds nothing. A concurrent in-place write can pass the old
        // replication factor on to new block runs that lie before `next`.
        next = match runs.last() {
            Some(last) => BlockId(last.blocks().end),
            None if next == BlockId(0) => return Ok(()),
            None => BlockId(0),
        };
        if !runs.is_empty() {
            proposer
                .propose(UpkeepOp::SetReplication { runs, replicas })
                .await?
                .map_err(|refusal| refusal.message)?;
        }
    }
}

/// Returns the next batch of block runs, starting at `next`, whose replication factor is in `factors`. Runs of patched
/// blocks (blocks composed of ranges of other blocks) have no replicas of their own. They are included anyway, because
/// later writes inherit their factor.
fn runs_with<T: ReadTables>(
    tables: &T,
    factors: &Range<u32>,
    mut next: BlockId,
) -> std::result::Result<Vec<Piece>, T::Error> {
    let mut found = Vec::new();
    while found.is_empty() {
        let page = tables.all_runs_within(next.0..u64::MAX, RUNS_PER_COMMAND)?;
        let Some(last) = page.last() else { break };
        next = BlockId(last.run.first.0 + last.run.count);
        let low = page.iter().filter(|used| factors.contains(&used.run.replication));
        found.extend(low.map(|used| Piece {
            first: used.run.first,
            count: used.run.count,
        }));
    }
    Ok(found)
}
