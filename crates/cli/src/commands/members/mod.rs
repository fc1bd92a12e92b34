//! `node`: the MetaServers of the cluster. [`drain`] has the commands for DataServers, and [`stop`] those for
//! servers that stop for a while.
//!
//! A change is one request. The cluster carries it out by itself, also when this command is interrupted. The command waits
//! until the members are as wanted.

mod drain;
mod stop;

use std::time::{Duration, Instant};

use clap::Subcommand;
use minfs_client::view::{self, MemberState, NODE_TIMEOUT, Statuses};
use minfs_client::{Client, Error};
use minfs_daemon::addresses::{META_SERVER, parse_server};
use minfs_proto::admin::{ChangeMembersRequest, GetNodeStatusResponse, Member};
use serde_json::json;

use self::drain::{Wait, report};
use self::stop::Selection;
use crate::shared::failure::{Exit, Failure};
use crate::shared::options::{duration, server_name};
use crate::shared::output::{Output, fields, printable};

/// The pause between two looks at the members.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// Add, replace and decommission servers, and check whether one can be stopped
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Show the MetaServers, and whether they vote
    List,
    /// Add a MetaServer
    ///
    /// Start it first, with an empty data directory. In its configuration, raft.peers lists the members and
    /// itself. It is filled, and then it votes.
    Add {
        #[command(flatten)]
        wait: Wait,
        /// The new MetaServer's address for clients, host:port
        address: String,
    },
    /// Remove a MetaServer
    ///
    /// Refused if the others would have no quorum without it. The node serves its clients for some more seconds and stops by
    /// itself.
    Remove {
        #[command(flatten)]
        wait: Wait,
        /// Its name, such as meta-9090
        name: String,
    },
    /// Replace a MetaServer with a new one
    ///
    /// The old MetaServer leaves as soon as the new one votes. It may be dead already.
    Replace {
        #[command(flatten)]
        wait: Wait,
        /// The name of the MetaServer that leaves
        name: String,
        /// The new MetaServer's address for clients, host:port
        address: String,
    },
    /// Decommission a DataServer: move all its blocks to others
    ///
    /// It gets no new blocks, and still serves reads. The command waits until nothing needs it. Repeating it goes on. Refused if
    /// the others have too little space, or are too few.
    Drain {
        #[command(flatten)]
        wait: Wait,
        /// Cancel the drain: the DataServer takes blocks again
        #[arg(long, conflicts_with = "no_wait")]
        cancel: bool,
        /// Its id or address
        #[arg(value_parser = server_name)]
        name: String,
    },
    /// Put DataServers into maintenance for a while: their blocks are not copied to others meanwhile
    ///
    /// They get no new blocks until the time is over. Blocks that lose another replica are repaired as always.
    Maintenance {
        /// How long, such as 30m or 2h; at most 24h
        #[arg(long = "for", value_name = "TIME", value_parser = duration, required_unless_present = "end")]
        lasts: Option<Duration>,
        /// End it now
        #[arg(long, conflicts_with = "lasts")]
        end: bool,
        #[command(flatten)]
        selection: Selection,
    },
    /// Remove a DataServer that does not come back from all lists
    ///
    /// Refused while it is alive, and if it has the last replicas of blocks. If it comes back, it is known again.
    Forget {
        /// Give up blocks of which no other DataServer has a good replica
        #[arg(long)]
        lose_blocks: bool,
        /// Its id or address
        #[arg(value_parser = server_name)]
        name: String,
    },
    /// Say what would be unavailable or less safe without some servers, a host or a zone
    ///
    /// All servers are judged together. The exit code is 0 if they can be stopped, otherwise 1. With two replicas or one parity
    /// shard, every stop leaves blocks without redundancy. That is only a warning, as long as those blocks are healthy now.
    SafeToStop {
        /// Refuse only if files could not be read; accept that writes stop, or that blocks lose their last spare replica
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
            let done = match wait.no_wait {
                true => "is being removed",
                false => "is no member any more; its data directory can be deleted",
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
    change(client, request, wait, |members| {
        let votes = members
            .iter()
            .any(|member| member.incarnation == incarnation && member.voter);
        votes
            && replaces
                .as_ref()
                .is_none_or(|replaced| is_gone(members, replaced))
    })
    .await?;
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

/// Asks for a change, and waits until the leader's list of members is as wanted.
async fn change(
    client: &Client,
    request: ChangeMembersRequest,
    wait: Wait,
    wanted: impl Fn(&[Member]) -> bool,
) -> Result<(), Error> {
    if wait.no_wait {
        return client.change_members(request).await;
    }
    // The servers that the client was given may leave, so the others are remembered from before the change on.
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
        let (name, grpc, raft) = (&member.name, &member.grpc, &member.raft);
        lines.push([name, state(member), grpc, raft, reachable, release].map(printable));
    }
    out.table(&lines);
    Ok(Exit::Ok)
}
