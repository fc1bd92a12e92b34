//! The process of one disk: its DataServer, and its MetaServer if it has one.
//!
//! It reads [`Order`]s from stdin, one in each line, and writes [`Event`]s to stdout. An empty line stops it.
//!
//! Invariant: it ends when its disk fails, and at once when its parent is gone. So nothing keeps the disk busy or locked.

use std::fs;
use std::future::pending;
use std::io::{self, Write};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use minfs_client::{Client, Options, Source};
use minfs_daemon::{at_rest, durable};
use minfs_dataserver::DataServer;
use minfs_proto::admin::Role;
use minfs_proto::ids::BlockId;
use minfs_security::Tls;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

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
    /// Its MetaServer was removed, so it must start again without.
    Removed,
    Failed {
        why: String,
        is_of_meta: bool,
    },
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
        std::process::exit(1);
    });
    orders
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
    let mut orders = orders();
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
    );
    of_blocks.id = dir.data_server_id()?.is_empty().then(|| disk.data_server.clone());
    of_blocks.zone.clone_from(&order.zone);
    let mut data_server = DataServer::start_beside(of_blocks, settings.owner, siblings.subscribe()).await?;
    Reserve::of(&dir.path).refill()?;
    let (watch, store) = (Watch::begin(&dir.path), data_server.store().clone());
    is_ready.store(true, Ordering::SeqCst);
    tell(&Event::Ready {
        has_meta: meta_server.is_some(),
    });

    let obey = async {
        while let Some(Order { label, files, .. }) = orders.recv().await {
            siblings.send_replace(addresses(&label));
            // The rest of the order holds from the next start on.
            if label.set.recoveries == set.recoveries {
                tokio::task::block_in_place(|| label.store(&dir, &files))?;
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
            while set.replication < order.replication && raise(&order, disk, &parts).await.is_err() {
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
async fn raise(order: &Order, disk: &Disk, (state, proposer): &(StateReader, Proposer)) -> Result<()> {
    let client = Client::connect(Source::servers(&disk.grpc_addr)?, Options::default()).await?;
    let status = client.node_status(&disk.grpc_addr, INTERVAL).await?;
    if status.role() != Role::Leader {
        return Err("another MetaServer leads".into());
    }
    // After this, the state has all that earlier leaders have acknowledged.
    client.upkeep().await?;
    let (factors, mut next) = (order.label.set.replication..order.replication, BlockId(0));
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
            let replicas = order.replication;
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
