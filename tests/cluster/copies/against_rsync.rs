//! `sync --delete` makes of random pairs of trees what `rsync -a --delete` makes: up, down and inside the cluster, as root and
//! as an ordinary user. Their links point into a tree beside them, which must not change.
//!
//!     MINFS_RSYNC_SEEDS=100..600 cargo test --test cluster against_rsync

use std::ffi::OsStr;
use std::fs;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::tree::{self, Content, Entry, Tree, assert_same};
use super::{Scene, User};
use crate::support::skip::{root_or_skip, skip};

const NAMES: [&[u8]; 16] = [
    b"a",
    b"b",
    b"d",
    b"f",
    b".hidden",
    b"-r",
    b"two words ",
    b"line\nbreak",
    b"*[a]\\",
    b"%self",
    "café".as_bytes(),
    b"caf\xe9",
    // What the name before it is in the cluster, and what looks like the escape of "café".
    "caf\u{efe9}".as_bytes(),
    "caf\u{efc3}\u{efa9}".as_bytes(),
    b"\xff\xfe",
    &[b'n'; 255],
];
/// Their owner can read all of them, as rsync must.
const FILE_MODES: [u32; 8] = [0o644, 0o644, 0o600, 0o400, 0o755, 0o666, 0o4755, 0o2711];
const DIRECTORY_MODES: [u32; 7] = [0o755, 0o755, 0o700, 0o555, 0o500, 0o1777, 0o2775];
/// They differ by seconds, which is all that rsync compares.
const TIMES: [i64; 4] = [1_000_000_000_123, 1_700_000_000_000, 5_999, -86_400_000];
/// Empty, with the request, in one small block, and more.
const SIZES: [usize; 8] = [0, 1, 1, 1, 900, 900, 20_000, 300_000];

struct Generator {
    random: StdRng,
    user: User,
    beside: PathBuf,
}

impl Generator {
    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())].clone()
    }

    /// A directory with random content.
    fn directory(&mut self, tree: &mut Tree, path: &Path) {
        tree.insert(path.to_owned(), self.entry(Content::Directory));
        for _ in 0..self.random.random_range(0..=10 - 3 * path.iter().count()) {
            self.add_to(tree, path);
        }
    }

    fn add_to(&mut self, tree: &mut Tree, directory: &Path) {
        let path = directory.join(OsStr::from_bytes(self.pick(&NAMES)));
        if !tree.contains_key(&path) {
            self.anything(tree, &path);
        }
    }

    fn anything(&mut self, tree: &mut Tree, path: &Path) {
        let depth = path.iter().count();
        let content = match self.random.random_range(0..3) {
            0 if depth <= 3 => return self.directory(tree, path),
            1 => {
                let name = PathBuf::from(OsStr::from_bytes(self.pick(&NAMES)));
                let beside = self.pick(&[
                    Path::new(&"../".repeat(depth)).join("beside"),
                    self.beside.clone(),
                ]);
                let outside = ["f", "f", "d", "d", "missing"].map(|name| beside.join(name));
                Content::Link(self.pick(&[&outside[..], &[name, ".".into()]].concat()))
            }
            _ => Content::File(self.pick(&SIZES), self.random.random()),
        };
        tree.insert(path.to_owned(), self.entry(content));
    }

    fn entry(&mut self, content: Content) -> Entry {
        Entry {
            mode: match content {
                Content::Directory => self.pick(&DIRECTORY_MODES),
                Content::File(..) => self.pick(&FILE_MODES),
                Content::Link(_) => 0o777,
            },
            owner: if self.user.is_root() {
                self.pick(&[(0, 0), (1234, 1234), (0, 77)])
            } else {
                self.user.ids()
            },
            mtime_ms: self.pick(&TIMES),
            content,
        }
    }

    /// Each entry stays, goes, gets other attributes or other bytes, or gives way to something of any type.
    fn changed(&mut self, old: &Tree) -> Tree {
        let mut new = old.clone();
        for (path, entry) in old.iter().rev() {
            let is_root = path.as_os_str().is_empty();
            match (self.random.random_range(0..10), &entry.content) {
                (fate @ 0..4, _) if !is_root => {
                    new.retain(|other, _| !other.starts_with(path));
                    if fate > 0 {
                        self.anything(&mut new, path);
                    }
                }
                (4, &Content::File(length, seed)) => {
                    new.insert(path.clone(), self.entry(Content::File(length, !seed)));
                }
                (5 | 6, content) => drop(new.insert(path.clone(), self.entry(content.clone()))),
                (_, Content::Directory) => self.add_to(&mut new, path),
                _ => (),
            }
        }
        new
    }
}

async fn compare(scene: &Scene, seed: u64) {
    let user = [User::Root, User::Ordinary][seed as usize % 2];
    let mut generator = Generator {
        random: StdRng::seed_from_u64(seed),
        user,
        beside: scene.local("beside"),
    };
    let mut old = Tree::new();
    generator.directory(&mut old, Path::new(""));
    let new = generator.changed(&old);
    for (name, tree) in [("new", &new), ("expected", &old), ("down", &old)] {
        tree::make(&scene.local(name), tree);
    }
    scene.done(user, "sync down :up").await;
    scene.done(user, "cp -a :up :inside").await;
    scene.done(user, "cp -a new :new").await;
    // For an ordinary user, rsync cannot replace a read-only directory by something else. It sets all modes again.
    super::unlock(&scene.local("expected"));
    scene.shell(user, "rsync -a --delete new/ expected/");
    let expected = scene.tree("expected").await;
    for (from, to) in [("new", ":up"), (":new", ":inside"), (":new", "down")] {
        let line = format!("sync --delete {from} {to}");
        scene.done(user, &line).await;
        let mut found = scene.tree(to).await;
        // In the cluster, only root gives files away.
        if to.starts_with(':') && !user.is_root() {
            found.values_mut().for_each(|entry| entry.owner = user.ids());
        }
        assert_same(&found, &expected, &format!("seed {seed}: {line}"));
        let again = scene.done(user, &line).await;
        let is_idle =
            again.starts_with("0 files, 0 directories") && again.contains(" 0 entries were deleted");
        assert!(is_idle, "seed {seed}: {line} again: {again}");
    }
    for name in ["new", "expected", "down"] {
        super::unlock(&scene.local(name));
        fs::remove_dir_all(scene.local(name)).unwrap();
    }
    for name in ["new", "up", "inside"] {
        scene
            .client()
            .delete(scene.remote(name).as_str(), true)
            .await
            .unwrap();
    }
}

fn seeds() -> Range<u64> {
    let Ok(typed) = std::env::var("MINFS_RSYNC_SEEDS") else {
        return 0..12;
    };
    let (first, end) = typed.split_once("..").expect("MINFS_RSYNC_SEEDS is FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

#[tokio::test]
async fn random_trees_become_what_rsync_makes() {
    if Command::new("rsync").arg("--version").output().is_err() {
        return skip("rsync is missing (scripts/setup.sh rsync)");
    }
    // Half of the trees have other owners.
    root_or_skip();
    let scene = Scene::start().await;
    // Both users could change it.
    scene.shell(
        User::Ordinary,
        "mkdir -p beside/d; echo keep | tee beside/f beside/d/a beside/d/f",
    );
    scene.done(User::Ordinary, "sync beside :beside").await;
    let beside = [scene.tree("beside").await, scene.tree(":beside").await];
    for seed in seeds() {
        compare(&scene, seed).await;
        for (name, before) in ["beside", ":beside"].iter().zip(&beside) {
            assert_same(&scene.tree(name).await, before, &format!("seed {seed}: {name}"));
        }
    }
}
