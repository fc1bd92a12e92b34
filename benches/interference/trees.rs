//! Disturbances with a large tree: it is deleted, and expires or is restored.

use std::time::{Duration, Instant};

use futures::future::join_all;
use minfs_proto::dfs::FileType;
use minfs_proto::v1;
use minfs_proto::v1::file_system_client::FileSystemClient;

use crate::cases::World;
use crate::disturbances::{Disturbance, Disturbed, until};
use crate::support::cluster::Setup;

/// The number of files in one directory of the tree.
const WIDTH: usize = 1000;

/// Makes a directory with `files` files two levels below.
async fn make(world: &World, tree: &str, files: usize) -> Result<(), String> {
    let client = world.cluster.client(world.leader).await;
    let make = async |path: String, kind| client.create(&path, kind).await.map_err(|e| e.to_string());
    make(tree.to_owned(), FileType::Directory).await?;
    let directories = files.div_ceil(WIDTH);
    for d in 0..directories {
        make(format!("{tree}/{d}"), FileType::Directory).await?;
    }
    // One task for each directory.
    let made = join_all((0..directories).map(async |d| {
        for n in d * WIDTH..((d + 1) * WIDTH).min(files) {
            make(format!("{tree}/{d}/{n}"), FileType::File).await?;
        }
        Ok::<(), String>(())
    }));
    made.await.into_iter().collect()
}

/// A tree is deleted. Nothing is kept, so its records are freed at once.
pub struct Reclaim {
    /// Its files.
    pub files: usize,
    /// Each round has a new tree.
    pub round: usize,
}

impl Reclaim {
    fn tree(&self) -> String {
        format!("/tree-{}", self.round)
    }
}

impl Disturbance for Reclaim {
    fn setup(&self) -> Setup {
        Setup {
            history: "{ keep: 0 }",
            ..Setup::default()
        }
    }

    fn phases(&self) -> Vec<&'static str> {
        vec!["undisturbed", "reclaiming"]
    }

    async fn make_ready(&mut self, world: &mut World, round: usize) -> Result<(), String> {
        self.round = round;
        make(world, &self.tree(), self.files).await
    }

    async fn disturb(&mut self, world: &mut World, _: usize, _: Duration) -> Result<Disturbed, String> {
        let client = world.cluster.client(world.leader).await;
        let begun = Instant::now();
        client
            .delete(&self.tree(), true)
            .await
            .map_err(|e| e.to_string())?;
        let answered = begun.elapsed();
        // Without a pause, the records are freed in one go.
        for (what, reclaiming) in [("reclaiming begins", true), ("the tree is reclaimed", false)] {
            until(what, async || {
                client
                    .upkeep()
                    .await
                    .is_ok_and(|upkeep| upkeep.reclaiming == reclaiming)
            })
            .await?;
        }
        Ok(Disturbed {
            remark: Some(format!(
                "answered after {answered:.1?}, reclaimed after {:.2?}",
                begun.elapsed()
            )),
            ..Disturbed::since(begun)
        })
    }
}

/// A tree is deleted and restored, again and again.
pub struct Restore {
    /// Its files.
    pub files: usize,
}

/// Where it is.
const TREE: &str = "/tree";

impl Disturbance for Restore {
    fn phases(&self) -> Vec<&'static str> {
        vec!["undisturbed", "deleting and restoring"]
    }

    async fn prepare(&mut self, world: &mut World) -> Result<(), String> {
        make(world, TREE, self.files).await
    }

    async fn disturb(&mut self, world: &mut World, _: usize, length: Duration) -> Result<Disturbed, String> {
        let client = world.cluster.client(world.leader).await;
        let mut files = FileSystemClient::new(world.cluster.channel(world.leader));
        let restore = v1::Restore {
            from: Some(v1::Target {
                directory: 0,
                path: TREE.to_owned(),
            }),
            to: None,
        };
        let request = v1::ChangeRequest {
            operations: vec![v1::Operation {
                operation: Some(v1::operation::Operation::Restore(restore)),
            }],
            atomic: false,
        };
        let begun = Instant::now();
        let (mut deletes, mut restores) = (Vec::new(), Vec::new());
        while begun.elapsed() < length {
            let asked = Instant::now();
            client.delete(TREE, true).await.map_err(|e| e.to_string())?;
            deletes.push(asked.elapsed());
            let asked = Instant::now();
            files.change(request.clone()).await.map_err(|e| e.to_string())?;
            restores.push(asked.elapsed());
        }
        let median = |times: &mut Vec<Duration>| {
            times.sort_unstable();
            times[times.len() / 2]
        };
        Ok(Disturbed {
            remark: Some(format!(
                "{} files, {} times: deleted in {:.1?}, restored in {:.1?} (medians)",
                self.files,
                deletes.len(),
                median(&mut deletes),
                median(&mut restores)
            )),
            ..Disturbed::since(begun)
        })
    }
}
