//! The process of one disk: its DataServer, and its MetaServer if it has one.
//!
//! It reads [`Order`]s from stdin, one in each line, and writes [`Event`]s to stdout. An empty line stops it.
//!
//! Invariant: it ends when its disk fails, and at once when its parent is gone. So nothing keeps the disk busy or locked.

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
use minfs_daemon::tuning::Tuning;
use minfs_daemon::{at_rest, durable};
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
use super::set::{Disk, Found, Label, SharedFiles};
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

/// The time between two looks at the disk, and between two tries to raise the replication factor.
const INTERVAL: Duration = Duration::from_secs(1);

/// So many runs get their new factor with one command.
const RUNS_PER_COMMAND: usize = 512;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Order {
    pub label: Label,
    pub files: SharedFiles,
    /// The factor of new files.
    pub replication: u32,
    pub zone: String,
    /// By it the MetaServers know the doors, which act for users.
    pub process: String,
    pub meta_servers: Vec<String>,
    /// `None`: it runs a MetaServer only if the disk has the data of one.
    pub preparation: Option<Preparation>,
    pub tuning: Tuning,
}

/// What happens to a MetaServer before it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Preparation {
    Nothing,
    /// It becomes the only voter.
    Recover,
    /// Its data are set aside, and the leader fills it again.
    Refill,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Event {
    Ready {
        has_meta: bool,
    },
    /// The disk works.
    Alive,
    /// All files have the factor of the order.
    Raised,
    /// They cannot get it now.
    LacksSpace(String),
    /// Its MetaServer was removed, so it must start again without.
    Removed,
    Failed {
        why: String,
        is_of_meta: bool,
    },
}

/// The command that starts the process of the disk at `path`.
pub(super) fn command(path: &Path) -> Command {
    // This stays the same program when a package replaces the file.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("minfs")
        .args(["server", "--as-disk", "--data"])
        .arg(path);
    // Ctrl-C must not reach the child: the parent stops it after S3 and the mount.
    command.process_group(0).stdout(Stdio::piped()).kill_on_drop(true);
    command
}

/// Returns when the disk at `path` has completed a write, or has refused it. Another process waits for the disk, because a process
/// with such a thread can neither end nor give its ports back.
pub(super) async fn probe(path: &Path) {
    // Without an order, it ends after its first event.
    let child = command(path).stdin(Stdio::null()).stderr(Stdio::null()).spawn();
    if let Ok(mut child) = child
        && let Some(events) = &mut child.stdout
    {
        let _ = events.read_u8().await;
    }
}

/// Says [`Event::Alive`] when the disk has completed a write or refused it. The file has no name, so a mount point stays empty.
fn test_disk(path: &Path) {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    let _ = match rustix::fs::open(path, flags, Mode::RUSR).map(fs::File::from) {
        Ok(mut file) => file.write_all(b"probe").and_then(|()| file.sync_all()),
        Err(_) => durable::sync_dir(path),
    };
    tell(&Event::Alive);
}

/// Tests the disk regularly until the result is dropped. A start takes as long as the state is large, so only this shows a hang.
fn keep_testing(path: &Path) -> io::Result<std::sync::mpsc::Sender<()>> {
    let ((testing, ended), path) = (std::sync::mpsc::channel(), path.to_owned());
    std::thread::Builder::new().spawn(move || {
        while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            test_disk(&path);
        }
    })?;
    Ok(testing)
}

fn tell(event: &Event) {
    // Without a parent, stdin ends, too.
    let _ = writeln!(
        io::stdout(),
        "{}",
        serde_json::to_string(event).unwrap_or_default()
    );
}

/// The orders on stdin. They end with an empty line.
fn orders() -> mpsc::UnboundedReceiver<Order> {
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

/// Shuts all TCP sockets of this process down. While one of its threads waits for the disk, the process cannot end. Its ports would
/// go on taking connections that nobody answers, and the parent could not stand in there.
fn give_up_ports() {
    let open = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let numbers = open.filter_map(|entry| entry.file_name().to_str()?.parse::<RawFd>().ok());
    // The parent shares the standard streams.
    for number in numbers.filter(|number| *number > 2) {
        // SAFETY: If another thread closes the descriptor meanwhile, the calls fail, or shut another socket down that must end, too.
        let socket = unsafe { BorrowedFd::borrow_raw(number) };
        if getsockname(socket).is_ok_and(|address| SocketAddr::try_from(address).is_ok()) {
            let _ = shutdown(socket, Shutdown::Both);
        }
    }
}

/// Moves the data of the MetaServer out of its way. They stay until this happens again.
pub(super) fn set_meta_aside(dir: &Path) -> io::Result<()> {
    let (meta, former) = (dir.join("meta"), dir.join(FORMER_META));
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
    let mut is_of_meta = false;
    match run((path, encryption), is_ready, stop, &mut is_of_meta).await {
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

/// Brings the directory up to date, and reads its settings.
async fn prepare(dir: &Directory, order: &Order, disk: &Disk) -> Result<NodeSettings> {
    let Order {
        label, preparation, ..
    } = order;
    let has_missed_recovery = match Found::of_data(&dir.path)? {
        Found::Disk(before) if before.own != label.own => return Err("another disk is there now".into()),
        Found::Disk(before) => before.set.recoveries != label.set.recoveries,
        Found::Single | Found::Blank { .. } => false,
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
    // A configured port is that of the first disk.
    config.monitoring.port = config
        .monitoring
        .port
        .filter(|port| *port == 0 || label.set.disks[0] == *disk);
    if recovers {
        let (meta, tls) = (settings.data_dir.clone(), Tls::open(&settings.security())?);
        let recover = async move { Remains::open(&meta, &tls).await?.recover().await };
        let recovered = std::thread::spawn(move || actix_rt::System::new().block_on(recover));
        match spawn_blocking(|| recovered.join()).await? {
            Ok(Ok(cluster)) => log::warn!("this MetaServer goes on alone, as cluster {cluster}"),
            // The other one is back. If it is not, the parent orders this again.
            Ok(Err(error)) => log::warn!("this MetaServer does not go on alone: {error}"),
            Err(_) => return Err("the recovery has failed".into()),
        }
    }
    Ok(settings)
}

async fn run(
    (path, encryption): (&Path, &at_rest::Arguments),
    is_ready: &AtomicBool,
    stop: oneshot::Receiver<()>,
    is_of_meta: &mut bool,
) -> Result<()> {
    // Before it takes the lock and the ports, which it could not give back.
    test_disk(path);
    let (testing, mut orders) = (keep_testing(path)?, orders());
    let order = orders
        .recv()
        .await
        .ok_or("--as-disk is for `minfs server` itself")?;
    if !minfs_security::act_as_process(order.process.clone()) {
        return Err("the MetaServer would not know the doors".into());
    }
    let (set, dir) = (&order.label.set, Directory::lock(path, encryption)?);
    let disk = set.disk(order.label.own).ok_or("the order lacks this disk")?;
    let settings = prepare(&dir, &order, disk).await?;
    let _reserved = ports::reserve_for_servers(&disk.grpc_addr)?;
    // Further disks are added only to a cluster that serves.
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
    // A damaged id must not make it another disk.
    of_blocks.id = Some(disk.data_server.clone());
    of_blocks.zone.clone_from(&order.zone);
    let mut data_server = DataServer::start_beside(of_blocks, settings.owner, siblings.subscribe()).await?;
    Reserve::of(&dir.path).refill()?;
    let (watch, store) = (Watch::begin(&dir.path), data_server.store().clone());
    drop(testing);
    is_ready.store(true, Ordering::SeqCst);
    tell(&Event::Ready {
        has_meta: meta_server.is_some(),
    });

    let obey = async {
        while let Some(Order { label, files, .. }) = orders.recv().await {
            siblings.send_replace(addresses(&label));
            // The rest of the order holds from the next start on.
            if label.set.recoveries == set.recoveries {
                tokio::task::block_in_place(|| match Found::of_data(&dir.path)? {
                    Found::Disk(stored) if stored.own == label.own => label.store(&dir, &files),
                    Found::Disk(_) | Found::Single | Found::Blank { .. } => {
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

/// Gives the files from the time of fewer disks the factor of today, with their history. Fails unless this MetaServer leads.
/// If space is missing, they get the highest factor that fits: more would fill the disks, and the history would expire.
async fn raise(order: &Order, disk: &Disk, parts: &(StateReader, Proposer), begun: Instant) -> Result<()> {
    let client = Client::connect(Source::servers(&disk.grpc_addr)?, Options::default()).await?;
    let status = client.node_status(&disk.grpc_addr, INTERVAL).await?;
    if status.role() != Role::Leader {
        return Err("another MetaServer leads".into());
    }
    // After this, the state has all that earlier leaders have acknowledged.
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
    let (lowest, shortage) = (order.label.set.replication, |replicas| {
        Shortage::of_all(&upkeep, replicas, coded)
    });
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
    // The next pass over the blocks may find less.
    sleep(5 * INTERVAL).await;
    Err(why.into())
}

/// Gives all runs with one of these `factors` the factor behind them.
async fn set_factors((state, proposer): &(StateReader, Proposer), factors: Range<u32>) -> Result<()> {
    let (replicas, mut next) = (factors.end, BlockId(0));
    loop {
        let (state, factors) = (state.clone(), factors.clone());
        let runs = spawn_blocking(move || state.read(|view| runs_with(view, &factors, next))).await??;
        // A write in place passes the old factor on to new runs, which may lie before `next`. So only a whole pass can end this.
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

/// The first runs from `next` on that have one of these factors, for one command. Patched blocks count: writes inherit
/// their factor.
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
