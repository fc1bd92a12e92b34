//! Verifies the replicas of files before `minfs replicas --set` lowers their replication factor.
//!
//! The leader decides from block reports which replicas to keep. Those reports are a few seconds old, and do not show
//! undetected damage. Without this check, the leader could keep a damaged replica and delete the good ones.
//!
//! Invariant: the command proceeds only if every replica that the leader might keep was read successfully.

use futures::{StreamExt, stream};
use minfs_client::files::{Files, TransferError, TransferOptions, Verifier};
use minfs_client::view::{CheckPages, FileReport};
use minfs_client::{Client, Error, Reason};
use minfs_proto::admin::{BlockProblem, CheckFilesRequest, FileProblem, FileState};
use minfs_proto::dfs::{BlockReplicationInfo, ReplicationStatus};

use crate::commands::storage::fsck::deep::{FILES_AT_ONCE, place_of};
use crate::commands::storage::fsck::label;
use crate::shared::failure::Failure;
use crate::shared::terminal::output::{Output, printable};
use crate::shared::terminal::progress::Progress;

/// Reads all replicas of the files at or below `path` whose replication factor is above `replicas`. Returns whether
/// their S3 versions, snapshots and history were read as well.
pub(super) async fn verify(
    client: &Client,
    out: &Output,
    path: &str,
    replicas: u32,
) -> Result<bool, Failure> {
    let verifier = Verifier::new(Files::new(client.clone(), TransferOptions::default())).repairing();
    let progress = Progress::new(out);
    let read = async |size: u64, _: u64| progress.moved(i64::try_from(size).unwrap_or(i64::MAX));
    let mut pages = CheckPages::new(CheckFilesRequest {
        path: path.to_owned(),
        max_problems: u32::MAX,
        describe_all: true,
        with_history: true,
        ..CheckFilesRequest::default()
    });
    let mut refusal = None;
    let mut is_last = false;
    while !is_last {
        let (files, servers) = match pages.next(client).await {
            Ok(Some((page, _))) => (page.problems, client.upkeep().await?.data_servers),
            Ok(None) => break,
            // Only an administrator of / may use this request. For other users, verify just the current files,
            // without the history.
            Err(Error::Denied(_)) => {
                is_last = true;
                let files = super::info(client, path).await?.files;
                (files.into_iter().map(described).collect(), Vec::new())
            }
            Err(error) => return Err(error.into()),
        };
        let is_dead = |addr: &String| servers.iter().any(|it| it.addr == *addr && !it.alive);
        // After a restore from a backup, the history can contain files whose blocks are gone. Skip them, because they
        // have nothing left to lose.
        let is_lost = |file: &FileProblem| file.kept.is_some() && file.state() == FileState::FileMissing;
        let lowered = files
            .iter()
            .filter(|file| file.expected_replicas > replicas && !is_lost(file));
        let verified = lowered.map(async |file| {
            let (target, at) = place_of(file);
            let name = label(&FileReport::from(file));
            progress.expect(u64::try_from(file.size).unwrap_or(0));
            progress.name(&printable(&name));
            let verified = verifier.verify(target, at, &name, &read).await;
            (file, name, verified)
        });
        let mut verified = stream::iter(verified).buffer_unordered(FILES_AT_ONCE);
        // Keep reading after the first problem, because each read lets a DataServer discover a damaged replica, which
        // is then repaired.
        while let Some((file, name, verified)) = verified.next().await {
            let why = match verified {
                Ok(found) => {
                    let mut bad = found.damaged_replicas.iter().chain(&found.unread);
                    let bad = bad.find(|(block, addr)| !is_dead(addr) && !is_known(file, *block, addr));
                    let bad =
                        bad.map(|(block, addr)| format!("{name}: block {block} cannot be read on {addr}"));
                    found.dispute.or(bad)
                }
                Err(TransferError::Damaged(why) | TransferError::DataServers(why)) => Some(why),
                // The file was deleted or replaced in the meantime, or has expired from the history.
                Err(TransferError::Changed(_) | TransferError::Meta(Error::NotFound(_))) => None,
                Err(error) if error.reason() == Some(Reason::PastExpired) => None,
                Err(error) => return Err(error.into()),
            };
            refusal = refusal.or(why);
        }
    }
    progress.finish(0);
    match refusal {
        Some(why) => Err(Failure::NotMoved(format!(
            "{why}; no factor was changed: try again when `minfs fsck` shows the problem or the repair is done"
        ))),
        None => Ok(!is_last),
    }
}

/// Returns whether the leader already knows that the replica of `block` on `addr` is missing, and knows of a good
/// replica elsewhere.
fn is_known(file: &FileProblem, block: u64, addr: &String) -> bool {
    let mut blocks = file.blocks.iter();
    blocks.any(|it| it.block_id == block && it.missing.contains(addr) && !it.live.is_empty())
}

fn described(file: ReplicationStatus) -> FileProblem {
    let block = |mut block: BlockReplicationInfo| {
        block
            .expected_locations
            .retain(|addr| !block.locations.contains(addr));
        BlockProblem {
            block_id: block.block_id,
            live: block.locations,
            missing: block.expected_locations,
            ..BlockProblem::default()
        }
    };
    FileProblem {
        path: file.path,
        size: file.size,
        expected_replicas: file.expected_replicas,
        blocks: file.blocks.into_iter().map(block).collect(),
        ..FileProblem::default()
    }
}
