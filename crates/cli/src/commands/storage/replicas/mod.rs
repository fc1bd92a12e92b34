//! `minfs replicas`: shows which DataServers store the blocks of each file, and changes the replication factor of
//! files.
//!
//! Begin with `Replicas::run`. Before a factor is lowered, the module `lowering` verifies the affected replicas.

mod lowering;

use clap::Args;
use futures::{StreamExt, TryStreamExt};
use minfs_client::proto::v1::SetReplicas;
use minfs_client::tree::walk;
use minfs_client::view::Shortage;
use minfs_client::{Client, Error, Kind, Operation, Reason};
use minfs_proto::dfs::{BlockReplicationInfo, GetReplicationInfoResponse, ReplicationStatus};
use serde_json::{Value, json};

use crate::shared::arguments::paths::{clean, target};
use crate::shared::failure::{Exit, Failure};
use crate::shared::remote::batch::Batch;
use crate::shared::remote::tree::pages_below;
use crate::shared::terminal::output::{Output, join, printable, table};

/// The maximum number of files whose replication status is requested concurrently.
const FILES_AT_ONCE: usize = 16;

/// Show the replicas of files, or change their replication factor
///
/// New files get the number of replicas that is set in `cluster.default_replication`. Use --set to change existing
/// files. The servers then create or delete replicas in the background, and `minfs fsck` shows their progress.
#[derive(Debug, Args)]
pub(crate) struct Replicas {
    /// Set the replication factor of the file, or of all files below the directory. This also applies to their S3
    /// versions, snapshots and history. If a snapshot holds a deleted directory that has expired from the history, only
    /// the path / includes its files
    #[arg(long, value_name = "N", requires = "path", conflicts_with = "blocks")]
    set: Option<u32>,
    /// For every block, show which DataServers store it and which ones should. This is always shown for a single file
    #[arg(short, long)]
    blocks: bool,
    /// Absolute path [default: every file]
    pub(crate) path: Option<String>,
}

impl Replicas {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let path = self.path.as_deref();
        let blocks = self.blocks;
        if let (Some(path), Some(replicas)) = (path, self.set) {
            return set(client, out, path, replicas).await;
        }
        let info = info(client, path.unwrap_or_default()).await?;
        let blocks = blocks || path.is_some() && info.files.len() == 1;
        if out.json() {
            out.document(&json!({
                "total_files": info.total_files,
                "healthy_files": info.healthy_files,
                "under_replicated_files": info.under_replicated_files,
                "over_replicated_files": info.over_replicated_files,
                "files": info.files.iter().map(|file| file_document(file, blocks)).collect::<Vec<_>>(),
            }));
            return Ok(Exit::Ok);
        }
        let mut rows = vec![["SIZE", "WANTED", "ACTUAL", "STATUS", "PATH"].map(str::to_string)];
        rows.extend(info.files.iter().map(|file| {
            [
                file.size.to_string(),
                file.expected_replicas.to_string(),
                file.actual_replicas.to_string(),
                printable(&file.status),
                printable(&file.path),
            ]
        }));
        let mut lines = table(&rows).into_iter();
        lines.by_ref().take(1).for_each(|heading| out.line(heading));
        for (file, line) in info.files.iter().zip(lines) {
            out.line(line);
            if blocks {
                file.blocks.iter().for_each(|block| out.line(block_line(block)));
            }
        }
        if path.is_none() && info.files.len() < info.total_files as usize {
            out.line("... give a directory to see the others");
        }
        out.line(format!(
            "{} files: {} healthy, {} under-replicated, {} over-replicated",
            info.total_files, info.healthy_files, info.under_replicated_files, info.over_replicated_files
        ));
        Ok(Exit::Ok)
    }
}

/// Changes how many replicas a file, or each file below a directory, should have.
async fn set(client: &Client, out: &mut Output, path: &str, replicas: u32) -> Result<Exit, Failure> {
    let kind = client.stat(path).await?.kind();
    // Skip the verification for a replication factor of 0, which the MetaServers will refuse anyway.
    let has_read_past = replicas == 0 || lowering::verify(client, out, path, replicas).await?;
    // Check the free space only for /, because the leader knows the size of the history only for the whole cluster.
    if clean(path)? == "/"
        && let Ok(upkeep) = client.upkeep().await
    {
        let coded = super::erasure::coded(client).await.unwrap_or_default();
        // Erasure-coded blocks are converted back to replicas if their replication factor changes.
        let stays_coded = coded.replaced_bytes == coded.coded_bytes.saturating_mul(replicas.into());
        if let Some(shortage) =
            Shortage::of_all(&upkeep, replicas, if stays_coded { coded.coded_bytes } else { 0 })
        {
            let why = format!(
                "for {replicas} replicas, {shortage}. Nothing was changed: add space, or name directories"
            );
            return Err(Error::FailedPrecondition(why).into());
        }
    }
    let mut batch = Batch::new(client, out, "changed");
    let set = |path: &str| {
        let target = Some(target(path)?);
        Ok::<_, Failure>(Operation::SetReplicas(SetReplicas { target, replicas }))
    };
    if kind == Kind::Directory {
        let mut tree = pages_below(client, path);
        while let Some((directory, nodes)) = tree.try_next().await? {
            for file in nodes.iter().filter(|node| node.kind() == Kind::File) {
                let path = join(&directory, &file.name);
                let operation = set(&path)?;
                batch.add(path, operation).await?;
            }
        }
    } else {
        batch.add(path.to_owned(), set(path)?).await?;
    }
    // Change the history last, so that it includes any file that was replaced while this command ran.
    batch.send().await?;
    if has_read_past {
        client.set_past_replicas(path, replicas).await?;
    } else {
        out.note("versions, snapshots and the history get no lower factor: only an administrator of / can check them first");
        client.raise_past_replicas(path, replicas).await?;
    }
    batch.finish(out).await
}

/// Returns the replication status of the file at `path`, or of every file below it if it is a directory.
async fn info(client: &Client, path: &str) -> Result<GetReplicationInfoResponse, Error> {
    match client.replication_info(path).await {
        // The servers answer for one file or for all files, but not for a directory.
        Err(error) if error.reason() == Some(Reason::IsADirectory) => below(client, path).await,
        info => info,
    }
}

/// Walks a directory tree, and collects the replication status of every file.
async fn below(client: &Client, path: &str) -> Result<GetReplicationInfoResponse, Error> {
    let visit = |directory: String| async move {
        let nodes = client.list(&directory).await?;
        let paths = |kind| {
            let nodes = nodes.iter().filter(move |node| node.kind() == kind);
            let paths = nodes.map(|node| join(&directory, &node.name));
            paths.collect::<Vec<String>>()
        };
        let files = paths(Kind::File);
        let directories = paths(Kind::Directory);
        let ask = |file: String| async move {
            match client.replication_info(&file).await {
                // The file was deleted meanwhile.
                Err(Error::NotFound(_)) => Ok(GetReplicationInfoResponse::default()),
                info => info,
            }
        };
        let infos = futures::stream::iter(files).map(ask).buffered(FILES_AT_ONCE);
        let infos: Vec<_> = infos.try_collect().await?;
        Ok::<_, Error>((infos, directories))
    };
    let mut all = GetReplicationInfoResponse::default();
    let mut directories = walk(path.to_owned(), 1, visit);
    while let Some(infos) = directories.try_next().await? {
        for info in infos {
            all.total_files += info.total_files;
            all.healthy_files += info.healthy_files;
            all.under_replicated_files += info.under_replicated_files;
            all.over_replicated_files += info.over_replicated_files;
            all.files.extend(info.files);
        }
    }
    Ok(all)
}

fn block_line(block: &BlockReplicationInfo) -> String {
    let list = |addresses: &[String]| match addresses {
        [] => "none".to_string(),
        addresses => addresses.join(" "),
    };
    printable(&format!(
        "  block {}: on {}; wanted on {}",
        block.block_id,
        list(&block.locations),
        list(&block.expected_locations)
    ))
}

fn file_document(file: &ReplicationStatus, blocks: bool) -> Value {
    let mut document = json!({
        "path": file.path,
        "inode": file.inode,
        "size": file.size,
        "expected_replicas": file.expected_replicas,
        "actual_replicas": file.actual_replicas,
        "status": file.status,
    });
    if blocks {
        let block = |block: &BlockReplicationInfo| {
            json!({
                "block": block.block_id,
                "locations": block.locations,
                "expected_locations": block.expected_locations,
                "replica_count": block.replica_count,
            })
        };
        document["blocks"] = file.blocks.iter().map(block).collect();
    }
    document
}
