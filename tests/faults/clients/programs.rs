//! The requests of programs that use the service `minfs.v1`, without retries.

use minfs_proto::v1::file_system_client::FileSystemClient;
use minfs_proto::v1::operation::Operation as Change;
use minfs_proto::v1::operation_result::Result as Done;
use minfs_proto::v1::*;
use rand::RngExt;
use tonic::Status;
use tonic::transport::Channel;

use super::{Client, DEADLINE, Line, PATHS, TOP, Unit, timed};
use crate::history::{self, Answer, Op};
use crate::model::BLOCK;
use crate::support::requests;

fn target(path: &str) -> Option<Target> {
    Some(path.into())
}

/// Every version of everything below `directory` can be restored.
pub async fn keep_all_versions(files: &mut FileSystemClient<Channel>, directory: &str) {
    let rules = SetRules {
        target: target(directory),
        keeps_versions: Some(true),
        ..SetRules::default()
    };
    files
        .change(requests::change([Change::SetRules(rules)]))
        .await
        .unwrap();
}

async fn change(files: &mut FileSystemClient<Line>, operation: Change) -> Result<Done, Status> {
    let answer = files
        .change(timed(requests::change([operation])))
        .await?
        .into_inner();
    Ok(answer.results.into_iter().next().unwrap().result.unwrap())
}

/// Allocates blocks for a new version of a file. Returns its inode and the blocks. Nobody sees it yet.
pub async fn allocate(
    files: &mut FileSystemClient<Line>,
    path: &str,
    size: u64,
) -> Result<(u64, Vec<u64>), Status> {
    let allocate = Allocate {
        target: target(path),
        size,
        ..Allocate::default()
    };
    match change(files, Change::Allocate(allocate)).await? {
        Done::Allocated(Allocated { inode, blocks, .. }) => {
            Ok((inode, blocks.into_iter().map(|block| block.id).collect()))
        }
        other => panic!("the answer to an allocation is {other:?}"),
    }
}

/// Sends one of the operations that old clients do not have. `full` makes an absolute path.
pub async fn send(
    files: &mut FileSystemClient<Line>,
    full: impl Fn(&str) -> String,
    op: &Op,
) -> Result<Answer, Status> {
    let target = |path: &str| target(&full(path));
    let operation = match op {
        Op::Rename { from, to, replace } => Change::Rename(Rename {
            from: target(from),
            to: target(to),
            replace: match replace {
                history::Replace::No => Replace::No,
                history::Replace::Yes => Replace::Yes,
                history::Replace::Exchange => Replace::Exchange,
            }
            .into(),
        }),
        Op::Copy { from, to, replace } => Change::Copy(Copy {
            from: target(from),
            to: target(to),
            replace: *replace,
            ..Copy::default()
        }),
        Op::Restore { path } => Change::Restore(Restore {
            from: target(path),
            to: None,
        }),
        Op::Write {
            path,
            inode,
            blocks,
            size,
            md5,
            condition,
        } => Change::Finalize(Finalize {
            block_checksums: Vec::new(),
            target: target(path),
            inode: *inode,
            size: *size,
            md5: md5.clone(),
            first_block: blocks[0],
            attributes: None,
            crc32c: None,
            condition: Some(match condition {
                history::Condition::Missing => Condition::MISSING,
                history::Condition::Version(version) => Condition { version: *version },
            }),
        }),
        Op::Version { path } => {
            let request = StatRequest {
                target: target(path),
                ..StatRequest::default()
            };
            let node = files.stat(timed(request)).await?.into_inner();
            let version = (node.kind() == Kind::File).then_some(node.version);
            return Ok(Answer::Version(version));
        }
        other => unreachable!("an operation of old clients: {other:?}"),
    };
    Ok(match change(files, operation).await? {
        Done::Done(_) => Answer::Done,
        Done::Created(Created { inode }) => Answer::Copied { inode },
        // Nothing that is restored here was renamed, or has expired.
        Done::Restored(Restored { complete, .. }) => {
            assert!(complete, "{op:?} brought back only a part");
            Answer::Done
        }
        Done::Finalized(Finalized { version }) => Answer::Version(Some(version)),
        other => panic!("the answer to {op:?} is {other:?}"),
    })
}

impl Client {
    /// An operation that old clients do not have.
    pub(super) fn any_new_op(&mut self, unit: &Unit) -> Op {
        let random = &mut self.random;
        // More of the requests succeed with a file that was there a moment ago, and with a new place that is likely to
        // have a parent.
        let most = [TOP.len(), PATHS.len()][random.random_range(0..2)];
        let to = PATHS[random.random_range(0..most)].to_owned();
        let mut from = PATHS[random.random_range(0..PATHS.len())].to_owned();
        let versions = unit.versions.lock().unwrap();
        let written: Vec<_> = PATHS
            .iter()
            .filter(|path| versions.contains_key(**path))
            .collect();
        if !written.is_empty() && random.random_bool(0.8) {
            from = (*written[random.random_range(0..written.len())]).to_owned();
        }
        match random.random_range(0..10) {
            0..3 => Op::Version { path: from },
            3..5 => Op::Copy {
                from,
                to,
                replace: random.random_bool(0.5),
            },
            _ if unit.restores => Op::Restore {
                path: TOP[random.random_range(0..TOP.len())].to_owned(),
            },
            _ => Op::Rename {
                from,
                to,
                replace: match random.random_range(0..4) {
                    0 => history::Replace::No,
                    1 | 2 => history::Replace::Yes,
                    _ => history::Replace::Exchange,
                },
            },
        }
    }

    /// A write whose blocks are allocated, on top of a version that some client has seen.
    pub(super) async fn prepared_write(&mut self, node: usize, unit: &Unit) -> Op {
        let path = TOP[self.random.random_range(0..TOP.len())].to_owned();
        let size = self.random.random_range(1..3 * BLOCK / 4) * 4;
        let files = &mut self.nodes[node].files;
        let full = format!("{}/{path}", unit.base);
        let allocated = tokio::time::timeout(DEADLINE, allocate(files, &full, size)).await;
        let Ok(Ok((inode, blocks))) = allocated else {
            // The path is a directory, or there is no leader.
            return Op::Version { path };
        };
        let known = unit.versions.lock().unwrap().get(&path).copied();
        Op::Write {
            path,
            inode,
            blocks,
            size: self.random.random_range(1..=size / 4) * 4,
            md5: format!("{:032x}", self.random.random::<u128>()),
            condition: match known {
                Some(version) if self.random.random_bool(0.8) => history::Condition::Version(version),
                _ => history::Condition::Missing,
            },
        }
    }
}
