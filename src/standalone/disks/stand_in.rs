//! Occupies the ports of a disk that is down or has no MetaServer, so that no other account can listen on them.
//!
//! Clients use the first disk's address by default. Connections to that address are therefore proxied or redirected to
//! a running MetaServer.
//!
//! Invariant: only connections of the server's owner are proxied, because the MetaServer treats every proxied
//! connection as the owner's. Other accounts get a redirect.

use std::io;
use std::time::Duration;

use minfs_daemon::host::listener;
use minfs_proto::transport::address::{HostPort, localhost};
use minfs_proto::transport::metadata;
use minfs_security::callers::accounts::{Account, Owner};
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::Status;

use super::Shared;
use super::set::Disk;
use crate::standalone::ports::answer_grpc_with;

/// The pause before retrying after a bind or accept has failed.
const PAUSE: Duration = Duration::from_millis(500);

/// The maximum number of connections from other accounts that are answered concurrently.
const STRANGERS: usize = 64;

/// Occupies the ports of `disk` until the returned tasks are dropped. If `runs` is set, the disk's DataServer is
/// running, so its port is skipped.
pub(super) fn stand_in(shared: &Shared, disk: &Disk, runs: bool, owner: Option<Owner>) -> JoinSet<()> {
    let is_first = shared
        .borrow()
        .set
        .disks
        .first()
        .is_some_and(|first| first.token == disk.token);
    let addresses = [
        (disk.grpc_addr.clone(), is_first),
        (disk.raft_addr.clone(), false),
        (disk.data_addr(), false),
    ];
    let ports = addresses
        .into_iter()
        .take(if runs { 2 } else { 3 })
        .filter_map(|(addr, answers)| Some((HostPort::split(&addr)?.port, answers)));
    ports
        .map(|(port, answers)| hold(port, answers.then(|| shared.clone()), owner))
        .collect()
}

/// Listens on `port` forever. With `shared`, sends clients on to a running MetaServer; without it, closes each
/// connection.
async fn hold(port: u16, shared: Option<Shared>, owner: Option<Owner>) {
    let listener = loop {
        match listener::bind((localhost(), port).into()).await {
            Ok(listener) => break listener,
            Err(_) => sleep(PAUSE).await,
        }
    };
    let mut of_owner = JoinSet::new();
    let mut of_others = JoinSet::new();
    loop {
        let Ok((client, _)) = listener.accept().await else {
            sleep(PAUSE).await;
            continue;
        };
        while of_owner.try_join_next().is_some() || of_others.try_join_next().is_some() {}
        let other = shared
            .as_ref()
            .and_then(|shared| Some(shared.borrow().meta_servers().next()?.grpc_addr.clone()));
        match other {
            Some(other) if owner.is_none_or(|owner| owner.account_of(&client) == Account::Owner) => {
                of_owner.spawn(pass_on(client, other));
            }
            Some(other) if of_others.len() < STRANGERS => drop(of_others.spawn(redirect(client, other))),
            Some(_) | None => {}
        }
    }
}

/// Proxies a connection to the MetaServer `to`. Unlike a redirect, this also works for old clients.
async fn pass_on(mut client: TcpStream, to: String) -> io::Result<()> {
    let port = HostPort::split(&to).ok_or(io::ErrorKind::InvalidInput)?.port;
    let mut server = TcpStream::connect((localhost(), port)).await?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    copy_bidirectional(&mut client, &mut server).await.map(drop)
}

async fn redirect(client: TcpStream, to: String) {
    let mut status = Status::unavailable(format!("this disk has no MetaServer now: ask {to}"));
    if let Ok(to) = to.parse() {
        status.metadata_mut().insert(metadata::LEADER, to);
    }
    answer_grpc_with(client, status).await;
}
