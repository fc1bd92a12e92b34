//! Derives warnings and recommended actions for operators from the status of the servers.

use std::fmt;

use minfs_proto::admin::{DataServerUpkeep, Encryption, GetUpkeepResponse};
use serde::Serialize;

use super::Statuses;

/// Something that an operator must know or do. `Display` gives the whole advice, with the command to type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Advice {
    /// The leader has refused a DataServer, because another DataServer already uses its id or address.
    Conflict { description: String },
    /// A DataServer holds `blocks` of another cluster. See [`Client::admit_data_server`](crate::Client::admit_data_server).
    NotAdmitted {
        id: String,
        address: String,
        blocks: u64,
    },
    /// A DataServer has started with an empty data directory. Its disk may not be mounted.
    EmptyDirectory { id: String, address: String },
    /// The disk of a DataServer has failed, and accepts no new blocks.
    DiskFailed {
        id: String,
        address: String,
        why: String,
    },
    /// A server's key file cannot unlock its encrypted data directory any more, so the server will not start again.
    KeyLost { server: String, why: String },
    /// A DataServer is not encrypted, although the cluster requires encryption at rest.
    NotEncrypted { id: String },
    /// These MetaServers do not authenticate clients, so anyone who reaches them has all rights.
    Open { meta_servers: Vec<String> },
    /// Everybody in these networks has the rights of `user`.
    OldClients { networks: Vec<String>, user: String },
    /// These DataServers serve their blocks to everybody.
    OldDataServers { ids: Vec<String> },
    /// The leader is new, and not all DataServers have sent it their block reports yet.
    WaitingForReports,
    /// DataServers hold `blocks` blocks that belong to another cluster.
    ForeignBlocks { blocks: u64 },
    /// The leader holds back `deletes` block deletions until an operator calls
    /// [`Client::allow_mass_delete`](crate::Client::allow_mass_delete).
    HeldBack { deletes: u64, data_servers: usize },
    /// A server keeps failing at a task, such as using a disk or applying a configuration file, and is retrying it.
    Problem { what: String },
}

impl Advice {
    /// Returns the advice that `fsck` shows about DataServers, repairs and deletes.
    pub fn for_upkeep(upkeep: &GetUpkeepResponse) -> Vec<Advice> {
        let servers = || upkeep.data_servers.iter();
        let blocks = servers().map(|server| server.foreign_blocks).sum();
        let deletes = servers().map(|server| server.held_back).sum();
        let data_servers = servers().filter(|server| server.held_back > 0).count();
        let mut advice = Vec::from_iter(upkeep.waiting_for_reports.then_some(Advice::WaitingForReports));
        advice.extend(Advice::for_data_servers(upkeep));
        advice.extend((blocks > 0).then_some(Advice::ForeignBlocks { blocks }));
        advice.extend((deletes > 0).then_some(Advice::HeldBack {
            deletes,
            data_servers,
        }));
        advice
    }

    /// Returns the advice about DataServers that the leader has rejected or that need an operator's action.
    pub(super) fn for_data_servers(upkeep: &GetUpkeepResponse) -> Vec<Advice> {
        let conflicts = upkeep.conflicts.iter().cloned();
        let mut advice = Vec::from_iter(conflicts.map(|description| Advice::Conflict { description }));
        let servers = |holds: fn(&DataServerUpkeep) -> bool| {
            let servers = upkeep.data_servers.iter().filter(move |server| holds(server));
            servers.map(|server| (server, server.id.clone(), server.addr.clone()))
        };
        for (server, id, address) in servers(|server| server.not_admitted) {
            let blocks = server.foreign_blocks;
            advice.push(Advice::NotAdmitted { id, address, blocks });
        }
        for (_, id, address) in servers(|server| server.blank) {
            advice.push(Advice::EmptyDirectory { id, address });
        }
        for (server, id, address) in servers(|server| !server.disk_failure.is_empty() && !server.blank) {
            let why = server.disk_failure.clone();
            advice.push(Advice::DiskFailed { id, address, why });
        }
        for (server, id, _) in servers(|_| true) {
            advice.extend(Advice::for_key(&id, server.encryption.as_ref()));
            advice.extend(
                (upkeep.encryption_required && server.encryption.is_none())
                    .then_some(Advice::NotEncrypted { id }),
            );
        }
        advice
    }

    fn for_key(server: &str, encryption: Option<&Encryption>) -> Option<Advice> {
        let server = server.to_owned();
        let why = encryption?.problem.clone();
        (!why.is_empty()).then_some(Advice::KeyLost { server, why })
    }

    /// Returns the advice about unauthenticated access and lost encryption keys. Identical advice from several
    /// MetaServers appears once.
    pub(super) fn for_security(statuses: &Statuses) -> Vec<Advice> {
        let mut advice = Vec::from_iter(
            statuses
                .answered()
                .filter_map(|it| Advice::for_key(&it.name, it.encryption.as_ref())),
        );
        for status in statuses.answered().filter(|it| !it.legacy_networks.is_empty()) {
            let networks = status.legacy_networks.clone();
            let user = status.legacy_user.clone();
            advice.push(Advice::OldClients { networks, user });
            let ids = status.legacy_data_servers.clone();
            advice.extend((!ids.is_empty()).then_some(Advice::OldDataServers { ids }));
        }
        advice.sort_by_cached_key(Advice::to_string);
        advice.dedup();
        let open = statuses.answered().filter(|status| status.open);
        let meta_servers: Vec<_> = open.map(|status| status.name.clone()).collect();
        if !meta_servers.is_empty() {
            advice.insert(0, Advice::Open { meta_servers });
        }
        advice
    }
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&match self {
            Advice::Conflict { description } => format!("CONFLICT: {description}"),
            Advice::Problem { what } => format!("PROBLEM: {what}"),
            Advice::NotAdmitted { id, address, blocks } => format!(
                "NOT ADMITTED: DataServer {id} at {address} holds {blocks} blocks of another cluster and gets no new \
                 ones. If the MetaServers have lost their data or use a wrong data directory, stop them and correct \
                 that. Otherwise run `minfs cluster --admit {id}`: the old blocks stay on the DataServer unchanged."
            ),
            Advice::EmptyDirectory { id, address } => format!(
                "EMPTY DIRECTORY: DataServer {id} at {address} has started with an empty data directory and takes no \
                 blocks. If its disk is not mounted, mount it. If the disk is new, run `minfs cluster --admit {id}`."
            ),
            Advice::DiskFailed { id, address, why } => format!(
                "DISK FAILED: DataServer {id} at {address} takes no blocks, and its replicas are made again on \
                 others: {why}"
            ),
            Advice::KeyLost { server, why } => format!("KEY LOST: {server} will not start again. Put its key back: {why}"),
            Advice::NotEncrypted { id } => format!(
                "NOT ENCRYPTED: DataServer {id} breaks the rule of encryption, so it gets no blocks and is drained. Convert it \
                 with `minfs encrypt`."
            ),
            Advice::Open { meta_servers } => format!(
                "OPEN: everybody who reaches these MetaServers can read, change and delete all files: {}. See \
                 `minfs security`.",
                meta_servers.join(", ")
            ),
            Advice::OldClients { networks, user } => format!(
                "OLD CLIENTS: everybody in {} has the rights of the user {user}, and can read and overwrite all \
                 blocks. Their connections are not encrypted.",
                networks.join(", ")
            ),
            Advice::OldDataServers { ids } => format!(
                "OLD DATASERVERS: {}. Everybody who reaches them can read, change and delete their blocks. Their \
                 connections are not encrypted, and they do not prove their names.",
                ids.join(", ")
            ),
            Advice::WaitingForReports => String::from(
                "NOTE: the leader is new, and not all DataServers have reported yet. Replicas that are missing above \
                 may exist. Repairs and deletes start after the reports.",
            ),
            Advice::ForeignBlocks { blocks } => {
                format!("NOTE: {blocks} blocks on DataServers belong to another cluster; they are never deleted")
            }
            Advice::HeldBack { deletes, data_servers } => format!(
                "HELD BACK: {deletes} deletes on {data_servers} DataServers wait for an operator: no file has these \
                 blocks, and so many at once may be a mistake. `minfs fsck --allow-mass-delete` allows these \
                 {deletes} deletes; the DataServers then delete the replicas, which cannot be undone."
            ),
        })
    }
}
