//! The disturbance by a large tree that is deleted and expires.

use std::time::{Duration, Instant};

use futures::future::join_all;
use minfs_proto::dfs::FileType;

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
