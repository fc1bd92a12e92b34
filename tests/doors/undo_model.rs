//! Compares the timeline and restores with an oracle that copies the whole tree after each change. Two users make random
//! changes to a few names, so that paths are reused, and files and folders are renamed.

use std::collections::{BTreeMap, BTreeSet};

use minfs_client::proto::v1::{Change, SetRules};
use minfs_client::tree::{Restore, Summary};
use minfs_client::{Client, Kind, Moment, Operation, Options, Replace, Version};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use crate::servers::{Cluster, connect, file};

const USERS: [&str; 2] = ["anna", "bert"];
const FOLDERS: [&str; 4] = ["/a", "/b", "/a/a", "/b/a"];

/// The paths below the top folder. Each write has its own size, which stands for its content. A folder has none.
type Tree = BTreeMap<String, Option<u64>>;

struct World {
    cluster: Cluster,
    clients: Vec<Client>,
    top: String,
    random: StdRng,
    writes: usize,
    /// The tree after each change, with the moment and the user of that change.
    states: Vec<(Moment, usize, Tree)>,
}

impl World {
    async fn of(cluster: Cluster, seed: u64) -> World {
        let mut clients = Vec::new();
        for user in USERS {
            let user = user.to_owned();
            clients.push(
                connect(
                    &cluster.addr,
                    Options {
                        user,
                        ..Options::default()
                    },
                )
                .await,
            );
        }
        let top = format!("/top{seed}");
        clients[0].create(top.as_str(), Kind::Directory).await.unwrap();
        let rules = SetRules {
            target: Some(top.as_str().into()),
            keeps_versions: Some(true),
            ..SetRules::default()
        };
        clients[0].change(Operation::SetRules(rules)).await.unwrap();
        let mut world = World {
            cluster,
            clients,
            top,
            random: StdRng::seed_from_u64(seed),
            writes: 0,
            states: Vec::new(),
        };
        world.record(0).await;
        while world.states.len() < 40 {
            world.change().await;
        }
        world
    }

    fn tree(&self) -> Tree {
        let nodes = self.cluster.tree(&self.top).into_iter();
        let nodes = nodes.map(|(path, node)| {
            (
                format!("/{path}"),
                (node.kind() == Kind::File).then_some(node.size),
            )
        });
        nodes.collect()
    }

    async fn now(&self) -> Moment {
        self.clients[0].present_moment(&self.top).await.unwrap()
    }

    async fn record(&mut self, user: usize) {
        self.states.push((self.now().await, user, self.tree()));
    }

    fn folder(&mut self) -> String {
        format!("{}{}", self.top, FOLDERS.choose(&mut self.random).unwrap())
    }

    fn file(&mut self) -> String {
        let folder = if self.random.random_bool(0.2) {
            self.top.clone()
        } else {
            self.folder()
        };
        format!("{folder}/{}", ["f", "g"].choose(&mut self.random).unwrap())
    }

    /// Tries one random change.
    async fn change(&mut self) {
        let user = self.random.random_range(0..USERS.len());
        let client = self.clients[user].clone();
        self.writes += 1;
        let done = match self.random.random_range(0..12) {
            0..=2 => client.create(self.folder().as_str(), Kind::Directory).await,
            3..=7 => client
                .change(file(&self.file(), &vec![0; self.writes], ""))
                .await
                .map(drop),
            8 => client.delete(self.file().as_str(), false).await,
            9 => {
                client
                    .rename(self.file().as_str(), self.file().as_str(), Replace::Yes)
                    .await
            }
            10 => {
                client
                    .rename(self.folder().as_str(), self.folder().as_str(), Replace::No)
                    .await
            }
            _ => client.delete(self.folder().as_str(), true).await,
        };
        match done {
            Ok(()) => self.record(user).await,
            Err(error) => assert!(error.is_user_mistake(), "{error}"),
        }
    }

    /// Runs a dry run and the restore, which must agree.
    async fn restore(&self, restore: &Restore) -> Summary {
        let prepared = restore.prepare(&self.clients[0]).await.unwrap();
        let foreseen = prepared.run(true, &mut |_| ()).await.unwrap();
        let done = prepared.run(false, &mut |_| ()).await.unwrap();
        assert_eq!(done.failed.first(), None, "{}", self.top);
        let counts = |it: &Summary| [it.created, it.replaced, it.deleted, it.skipped];
        assert_eq!(counts(&foreseen), counts(&done), "{}", self.top);
        done
    }

    async fn restore_to(&self, at: Moment) {
        let mut restore = Restore::new(&self.top);
        restore.at = Some(at);
        restore.in_place = true;
        restore.deletes = true;
        self.restore(&restore).await;
    }

    /// Returns the numbers of the states after `from` in which `path` is not what it was in the state before.
    fn changes_of(&self, path: &str, from: usize) -> Vec<usize> {
        let differs = |state: &usize| self.states[*state].2.get(path) != self.states[state - 1].2.get(path);
        (from + 1..self.states.len()).filter(differs).collect()
    }

    fn paths(&self) -> BTreeSet<String> {
        self.states
            .iter()
            .flat_map(|(.., tree)| tree.keys().cloned())
            .collect()
    }
}

fn content(version: &Version) -> Option<u64> {
    let node = version.node.as_ref().unwrap();
    (node.kind() == Kind::File).then_some(node.size)
}

/// Runs `check` on several random histories.
async fn for_each_world(check: impl AsyncFn(&mut World)) {
    let mut cluster = Cluster::own(|_| ());
    for seed in 0..12 {
        let mut world = World::of(cluster, seed).await;
        check(&mut world).await;
        cluster = world.cluster;
    }
}

#[tokio::test]
async fn the_timeline_lists_exactly_what_reads_of_the_past_return() {
    for_each_world(async |world| {
        let client = &world.clients[0];
        for path in world.paths() {
            let whole = format!("{}{path}", world.top);
            let timeline = client.timeline(whole.as_str().into(), 0).await.unwrap();
            for (at, _, tree) in &world.states {
                let is_then =
                    |it: &&Version| it.since <= at.number() && (it.until == 0 || at.number() < it.until);
                let listed = timeline
                    .iter()
                    .filter(is_then)
                    .filter(|it| !it.is_former)
                    .map(content);
                assert_eq!(
                    Vec::from_iter(listed),
                    Vec::from_iter(tree.get(&path).copied()),
                    "{whole}"
                );
            }
            for version in &timeline {
                let read = client
                    .at(Moment::of_change(version.at))
                    .stat_link(&version.path)
                    .await;
                assert_eq!(
                    read.unwrap().version,
                    version.node.as_ref().unwrap().version,
                    "{whole}"
                );
            }
            let (folder, name) = whole.rsplit_once('/').unwrap();
            let deleted = client.deleted(folder).await.unwrap();
            let listed = deleted.iter().find(|it| it.node.as_ref().unwrap().name == name);
            let last = timeline.iter().find(|it| !it.is_former).unwrap();
            let is_deleted = last.until != 0 && last.ended_by() == Change::Deleted;
            assert_eq!(listed.map(content), is_deleted.then(|| content(last)), "{whole}");
            if let Ok(prepared) = Restore::new(&whole).prepare(client).await
                && prepared.then.kind() == Kind::File
            {
                assert!(timeline.iter().any(|it| it.at == prepared.at.number()), "{whole}");
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_restore_gives_the_tree_of_its_moment_and_can_be_reversed() {
    for_each_world(async |world| {
        let (before, _, present) = world.states.last().cloned().unwrap();
        for _ in 0..3 {
            let (at, _, tree) = world.states.choose(&mut world.random).cloned().unwrap();
            world.restore_to(at).await;
            assert_eq!(world.tree(), tree, "{}", world.top);
        }
        world.restore_to(before).await;
        assert_eq!(world.tree(), present, "{}", world.top);
    })
    .await;
}

#[tokio::test]
async fn a_tree_that_was_deleted_in_any_order_by_any_users_comes_back() {
    for_each_world(async |world| {
        let last_write = file(&format!("{}/last", world.top), b"x", "");
        world.clients[0].change(last_write).await.unwrap();
        let tree = world.tree();
        let mut paths = Vec::from_iter(tree.keys());
        paths.shuffle(&mut world.random);
        for path in paths.into_iter().chain([&String::new()]) {
            let client = world.clients.choose(&mut world.random).unwrap();
            let whole = format!("{}{path}", world.top);
            if client.find(&whole).await.unwrap().is_some() {
                client.delete(&whole, !path.is_empty()).await.unwrap();
            }
        }
        world.restore(&Restore::new(&world.top)).await;
        let back = world.tree();
        for (path, content) in &tree {
            assert_eq!(back.get(path), Some(content), "{}{path}", world.top);
        }
    })
    .await;
}

#[tokio::test]
async fn the_undo_of_one_user_spares_the_other() {
    for_each_world(async |world| {
        let from = world.random.random_range(10..30);
        let mut restore = Restore::new(&world.top);
        restore.at = Some(world.states[from].0);
        restore.by = Some(USERS[1].to_owned());
        let before = world.now().await;
        let spared = restore.prepare(&world.clients[0]).await.unwrap().spared;
        world.restore(&restore).await;
        let after = world.tree();
        let present = &world.states.last().unwrap().2;
        for path in world.paths().iter().filter(|path| !path.ends_with(['a', 'b'])) {
            let whole = format!("{}{path}", world.top);
            let changes = world.changes_of(path, from);
            let other = changes.iter().rposition(|state| world.states[*state].1 == 0);
            let own = changes.get(other.map_or(0, |other| other + 1));
            let is_left = spared
                .iter()
                .any(|it| it.path == whole && it.is_conflict && !it.why.ends_with("back"));
            let expected = own
                .filter(|_| !is_left)
                .map_or(present, |first| &world.states[first - 1].2);
            assert_eq!(after.get(path), expected.get(path), "{whole}");
            assert!(
                other.is_none() || spared.iter().any(|it| it.path == whole),
                "{whole}"
            );
        }
        world.restore_to(before).await;
        assert_eq!(&world.tree(), present, "{}", world.top);
    })
    .await;
}
