//! `minfs node`: adds, removes and checks the servers of a cluster. Begin with `run`.
//!
//! This file has the subcommands for MetaServers. [`drain`] removes DataServers, and [`stop`] has the subcommands for
//! stopping servers temporarily.
//!
//! A membership change is a single request. The cluster completes the change even if this command is interrupted; the
//! command only polls until the change is done.

mod drain;
mod stop;

use std::time::{Duration, Instant};

use clap::Subcommand;
use minfs_client::view::{self, MemberState, NODE_TIMEOUT, Statuses};
use minfs_client::{Client, Error};
use minfs_daemon::settings::addresses::{META_SERVER, parse_server};
use minfs_proto::admin::{ChangeMembersRequest, GetNodeStatusResponse, Member};
use serde_json::json;

use self::drain::{Wait, report};
use self::stop::Selection;
use crate::shared::arguments::options::{duration, server_name};
use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, fields, printable};

/// The interval at which the list of members is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Add, replace and decommission servers, and check whether one can be stopped
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List the MetaServers, and show which of them are voting members
    List,
    /// Add a MetaServer
    ///
    /// First start the new MetaServer with an empty data directory. In its configuration, raft.peers must list the
    /// current members and the new MetaServer itself. It receives a copy of the metadata, and then becomes a voting
    /// member.
    Add {
        #[command(flatten)]
        wait: Wait,
        /// The new MetaServer's address for clients, host:port
        address: String,
    },
    /// Remove a MetaServer
    ///
    /// The command is refused if the remaining MetaServers would have no quorum. The removed MetaServer serves its
    /// clients for a few more seconds, and then stops by itself.
    Remove {
        #[command(flatten)]
        wait: Wait,
        /// The name of the MetaServer, such as meta-9090
        name: String,
    },
    /// Replace a MetaServer with a new one
    ///
    /// The old MetaServer is removed as soon as the new one has become a voting member. The old MetaServer does not
    /// need to be running.
    Replace {
        #[command(flatten)]
        wait: Wait,
        /// The name of the MetaServer to remove
        name: String,
        /// The new MetaServer's address for clients, host:port
        address: String,
    },
    /// Decommission a DataServer by moving all its blocks to other DataServers
    ///
    /// While it is drained, the DataServer gets no new blocks, but still serves reads. The command waits until the
    /// DataServer can be shut down; if you interrupt the command, run it again to continue waiting. The drain is
    /// refused if the other DataServers are too few or have too little space.
    Drain {
        #[command(flatten)]
        wait: Wait,
        /// Cancel the drain, so that the DataServer gets new blocks again
        #[arg(long, conflicts_with = "no_wait")]
        cancel: bool,
        /// The id or address of the DataServer
        #[arg(value_parser = server_name)]
        name: String,
    },
    /// Put DataServers into maintenance, so that you can stop them for a while without triggering repairs
    ///
    /// During the maintenance, these DataServers get no new blocks, and their replicas are not recreated elsewhere. A
    /// block that also loses a replica on another DataServer is repaired as usual.
    Maintenance {
        /// How long the maintenance lasts, such as 30m or 2h; at most 24h
        #[arg(long = "for", value_name = "TIME", value_parser = duration, required_unless_present = "end")]
        lasts: Option<Duration>,
        /// End the maintenance now
        #[arg(long, conflicts_with = "lasts")]
        end: bool,
        #[command(flatten)]
        selection: Selection,
    },
    /// Remove a DataServer that is permanently gone from the cluster's lists
    ///
    /// The command is refused if the DataServer is still running, or if it holds the last replica of any block. If the
    /// DataServer does start again, it is registered again.
    Forget {
        /// Forget the DataServer even if some blocks have no good replica elsewhere. Those blocks are lost
        #[arg(long)]
        lose_blocks: bool,
        /// The id or address of the DataServer
        #[arg(value_parser = server_name)]
        name: String,
    },
    /// Check whether some servers, a host or a zone can be stopped safely
    ///
    /// The command shows what would become unavailable or less redundant if all the named servers stopped at the same
    /// time. The exit code is 0 if they can be stopped, and 1 otherwise. With only two replicas or one parity shard,
    /// any stop leaves some blocks without redundancy. The command reports that only as a warning, provided that those
    /// blocks are currently healthy.
    SafeToStop {
        /// Fail only if files would become unreadable. Accept that writes may stop, and that blocks may be left without
        /// redundancy
        #[arg(long)]
        allow_degraded: bool,
        #[command(flatten)]
        selection: Selection,
    },
}

pub(crate) async fn run(client: &Client, out: &mut Output, command: NodeCommand) -> Result<Exit, Failure> {
    match command {
        NodeCommand::List => list(client, out).await,
        NodeCommand::Add { wait, address } => add(client, out, wait, None, &address).await,
        NodeCommand::Replace { wait, name, address } => add(client, out, wait, Some(name), &address).await,
        NodeCommand::Remove { wait, name } => {
            let request = ChangeMembersRequest {
                remove: name.clone(),
                ..ChangeMembersRequest::default()
            };
            change(client, request, wait, |members| is_gone(members, &name)).await?;
            let done = if wait.no_wait {
                "is being removed"
            } else {
                "is no member any more; its data directory can be deleted"
            };
            report(out, &name, "removed", done)
        }
        NodeCommand::Drain { wait, cancel, name } => drain::drain(client, out, wait, cancel, &name).await,
        NodeCommand::Maintenance {
            lasts,
            end: _,
            selection,
        } => stop::maintenance(client, out, lasts, selection).await,
        NodeCommand::Forget { lose_blocks, name } => drain::forget(client, out, lose_blocks, &name).await,
        NodeCommand::SafeToStop {
            selection,
            allow_degraded,
        } => stop::safe_to_stop(client, out, selection, allow_degraded).await,
    }
}

async fn add(
    client: &Client,
    out: &mut Output,
    wait: Wait,
    replaces: Option<String>,
    address: &str,
) -> Result<Exit, Failure> {
    let address = &parse_server(address, META_SERVER).map_err(Failure::Usage)?;
    client.await_dns(address).await;
    let new = client.node_status(address, NODE_TIMEOUT).await.map_err(|error| {
        Error::Unavailable(format!(
            "no MetaServer answers at {address}, start it first: {error}"
        ))
    })?;
    let GetNodeStatusResponse {
        name,
        incarnation,
        raft_addr,
        ..
    } = new;
    let request = ChangeMembersRequest {
        add: raft_addr,
        remove: replaces.clone().unwrap_or_default(),
    };
    let is_done = |members: &[Member]| {
        let votes = members
            .iter()
            .any(|member| member.incarnation == incarnation && member.voter);
        votes
            && replaces
                .as_ref()
                .is_none_or(|replaced| is_gone(members, replaced))
    };
    let changed = change(client, request, wait, &is_done).await;
    if let (Err(Error::NotFound(_)), Some(replaced)) = (&changed, &replaces) {
        let statuses = Statuses::of_members(client, None).await;
        if statuses.leader().is_some_and(|leader| is_done(&leader.members)) {
            let done = format!("votes already, and {replaced} is not a member");
            return report(out, &name, "added", &done);
        }
    }
    changed?;
    let done = match (wait.no_wait, &replaces) {
        (true, _) => "is being filled and votes then".to_owned(),
        (false, None) => "votes".to_owned(),
        (false, Some(replaced)) => format!("votes in the place of {replaced}"),
    };
    report(out, &name, "added", &done)
}

fn is_gone(members: &[Member], name: &str) -> bool {
    members.iter().all(|member| member.name != name)
}

/// Requests a membership change. Unless `--no-wait` was given, waits until the leader's list of members satisfies
/// `wanted`.
async fn change(
    client: &Client,
    request: ChangeMembersRequest,
    wait: Wait,
    wanted: impl Fn(&[Member]) -> bool,
) -> Result<(), Error> {
    if wait.no_wait {
        return client.change_members(request).await;
    }
    // Learn the addresses of all members before the change, because it may remove the only servers that the client
    // knows.
    let mut statuses = Statuses::of_members(client, None).await;
    client.change_members(request).await?;
    let mut led = Instant::now();
    loop {
        statuses = Statuses::of_members(client, Some(statuses)).await;
        match statuses.leader() {
            Some(status) if wanted(&status.members) => return Ok(()),
            Some(_) => led = Instant::now(),
            None if led.elapsed() > client.timeout() => {
                let why =
                    "the change is recorded, but no leader answers: `minfs node list` shows when it is done";
                return Err(Error::Unavailable(why.to_owned()));
            }
            None => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn list(client: &Client, out: &mut Output) -> Result<Exit, Failure> {
    let members = Statuses::of_members(client, None).await.members()?;
    let state = |member: &view::Member| match member.state {
        MemberState::Leader => "votes, leads",
        MemberState::Voter => "votes",
        MemberState::Learner => "has no vote yet",
        MemberState::Leaving => "leaves",
    };
    if out.json() {
        let nodes = members.iter().map(|member| {
            let mut node = fields(member, "name voter grpc raft release");
            node["state"] = json!(state(member));
            node["leaving"] = json!(member.state == MemberState::Leaving);
            node["reachable"] = json!(member.release.is_some());
            node
        });
        out.document(&json!({ "nodes": nodes.collect::<Vec<_>>() }));
        return Ok(Exit::Ok);
    }
    let mut lines = vec![["NODE", "STATE", "GRPC", "RAFT", "REACHABLE", "RELEASE"].map(str::to_owned)];
    for member in &members {
        let (reachable, release) = member.release.as_deref().map_or(("no", "-"), |it| ("yes", it));
        let name = &member.name;
        let grpc = &member.grpc;
        let raft = &member.raft;
        lines.push([name, state(member), grpc, raft, reachable, release].map(printable));
    }
    out.table(&lines);
    Ok(Exit::Ok)
}
