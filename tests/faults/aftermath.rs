//! Checks after the last fault: reads the namespace through each node and compares it with what was acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::dfs::{GetNodeInfoRequest, StatInfo};
use tonic::transport::Channel;

use crate::clients::{Ground, attributes, name};
use crate::history::{Answer, History, Op, Outcome, Record, Refused};
use crate::support::cluster::Cluster;
use crate::support::minfs::{ended, minfs};
use crate::support::requests;

/// The final state is also written into the history. Its records have this number plus the node's number as their
/// client.
const OBSERVER: u32 = 90;

type Node = MetaServerServiceClient<Channel>;

/// Everything that one node shows, by path: attributes, times, inode numbers, block numbers and block locations.
pub type Tree = BTreeMap<String, Seen>;

/// One entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Seen {
    listed: StatInfo,
    /// Only for a file that several clients changed.
    more: Option<Details>,
}

/// The answer to a stat, the inode number, and the locations of the blocks.
type Details = (StatInfo, u64, Vec<(u64, Vec<String>)>);

/// Reads everything through one node and writes it into the history.
pub async fn survey(cluster: &Cluster, n: usize, ground: &Ground, history: &History) -> Tree {
    let mut tree = Tree::new();
    let mut node = cluster.raw(n).max_decoding_message_size(usize::MAX);
    let process = OBSERVER + n as u32;
    for unit in &ground.units {
        let mut directories = vec![String::new()];
        while let Some(below) = directories.pop() {
            let op = Op::List { path: below.clone() };
            let pending = history.invoke(process, n, &unit.base, &unit.base, op);
            let listed = list(&mut node, &join(&unit.base, &below)).await;
            let seen = listed
                .iter()
                .map(|info| (name(&info.path).to_owned(), attributes(info, false)));
            let answer = Answer::Entries(seen.collect());
            history.complete(pending, Outcome::Ok(answer), String::new());
            for info in listed {
                let inside = info.path[unit.base.len() + 1..].to_owned();
                let mut seen = Seen {
                    listed: info,
                    more: None,
                };
                if attributes(&seen.listed, false).directory {
                    directories.push(inside);
                } else {
                    seen.more = Some(look_closely(&mut node, n, &unit.base, &inside, history).await);
                }
                tree.insert(seen.listed.path.clone(), seen);
            }
        }
    }
    for base in &ground.ledgers {
        for listed in list(&mut node, base).await {
            tree.insert(listed.path.clone(), Seen { listed, more: None });
        }
    }
    tree
}

async fn look_closely(node: &mut Node, n: usize, base: &Arc<str>, path: &str, history: &History) -> Details {
    let process = OBSERVER + n as u32;
    let full = join(base, path);
    let path = path.to_owned();
    let pending = history.invoke(process, n, base, base, Op::Stat { path: path.clone() });
    let request = GetNodeInfoRequest { path: full.clone() };
    let answer = node.get_node_info(request).await;
    let info = answer.unwrap().into_inner().stat_info.unwrap();
    let found = Answer::Found(attributes(&info, true));
    history.complete(pending, Outcome::Ok(found), String::new());

    let pending = history.invoke(process, n, base, base, Op::Blocks { path });
    let request = requests::locations(&full, 0);
    let answer = node.get_block_locations(request).await;
    let located = answer.unwrap().into_inner();
    let numbers = located.block_locations.iter().map(|block| block.block_id);
    let blocks = Answer::Blocks {
        inode: located.inode,
        blocks: numbers.collect(),
    };
    history.complete(pending, Outcome::Ok(blocks), String::new());
    let places = located
        .block_locations
        .into_iter()
        .map(|block| (block.block_id, block.locations));
    (info, located.inode, places.collect())
}

async fn list(node: &mut Node, path: &str) -> Vec<StatInfo> {
    let request = requests::list(path);
    node.list_directory(request).await.unwrap().into_inner().nodes
}

fn join(base: &str, path: &str) -> String {
    match path {
        "" => base.to_owned(),
        path => format!("{base}/{path}"),
    }
}

/// The final state of the ledger files as records for the checker: one read of each file through each node.
pub fn looks_at_ledgers(records: &[Record], trees: &[Tree], now: Duration) -> Vec<Record> {
    let is_create = |record: &&Record| is_of_ledger(record) && matches!(record.op, Op::Create { .. });
    let creates = records.iter().filter(is_create);
    let creates: BTreeMap<_, _> = creates.map(|create| (&create.unit, create)).collect();
    let looks = creates.into_values().flat_map(|create| {
        trees.iter().enumerate().map(|(n, tree)| {
            let outcome = match tree.get(&*create.unit) {
                Some(seen) => Outcome::Ok(Answer::Found(attributes(&seen.listed, true))),
                None => Outcome::Refused(Refused::NotFound),
            };
            Record {
                process: OBSERVER + n as u32,
                node: n,
                op: Op::Stat {
                    path: name(&create.unit).to_owned(),
                },
                invoked: now,
                completed: Some(now),
                outcome,
                note: "seen in the end".to_owned(),
                ..create.clone()
            }
        })
    });
    looks.collect()
}

fn is_of_ledger(record: &Record) -> bool {
    record.base.starts_with("/ledger/")
}

/// Acknowledged changes of the ledgers that are missing: a file that was created and not deleted does not exist, or a
/// deleted file exists. One line for each change and node.
pub fn lost(records: &[Record], trees: &[Tree]) -> Vec<String> {
    #[derive(Default)]
    struct Entry {
        created: bool,
        delete_asked: bool,
        deleted: bool,
    }
    let mut entries: BTreeMap<&str, Entry> = BTreeMap::new();
    for record in records.iter().filter(|record| is_of_ledger(record)) {
        let entry = entries.entry(&record.unit).or_default();
        match (&record.op, &record.outcome) {
            (Op::Create { .. }, Outcome::Ok(_)) => entry.created = true,
            (Op::Delete { .. }, Outcome::Ok(_)) => entry.deleted = true,
            (Op::Delete { .. }, Outcome::Unknown) => entry.delete_asked = true,
            _ => {}
        }
    }
    let mut lost = Vec::new();
    for (n, tree) in trees.iter().enumerate() {
        for (path, entry) in &entries {
            let there = tree.contains_key(*path);
            if entry.deleted && there {
                lost.push(format!("the acknowledged delete of {path} is undone on node {n}"));
            } else if entry.created && !entry.deleted && !entry.delete_asked && !there {
                lost.push(format!("the acknowledged create of {path} is lost on node {n}"));
            }
        }
    }
    lost
}

/// The differences between the nodes' trees: a few lines for each node.
pub fn differences(trees: &[Tree]) -> Vec<String> {
    let mut differences = Vec::new();
    for (n, tree) in trees.iter().enumerate().skip(1) {
        let paths = trees[0].keys().chain(tree.keys());
        let differing = paths.filter(|path| trees[0].get(*path) != tree.get(*path));
        let line = |path: &String| {
            let first = trees[0].get(path);
            let other = tree.get(path);
            format!("{path}: node 0 has {first:?}, node {n} has {other:?}")
        };
        differences.extend(differing.take(10).map(line));
    }
    differences
}

/// Runs `minfs cluster --verify`: every node reads all its records and computes their hash. Returns `None` when the
/// states are the same, byte for byte, and the output of the command otherwise.
pub async fn verification(cluster: &Cluster) -> Option<String> {
    let command = minfs(&cluster.servers(), &["cluster", "--verify"])
        .spawn()
        .unwrap();
    // The DataServers of the test continue to run at this time.
    let output = tokio::task::spawn_blocking(move || ended(command, "cluster --verify"));
    let output = output.await.unwrap();
    let [said, complaint] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text).trim_end().to_owned());
    println!("{said}");
    (!output.status.success()).then(|| format!("the states differ: {said}\n{complaint}"))
}

/// Numbers that were assigned twice: a block in two allocations, or an inode with two paths.
pub fn repeated_numbers(records: &[Record]) -> Vec<String> {
    let mut repeated = Vec::new();
    let mut blocks_of: BTreeMap<u64, &Record> = BTreeMap::new();
    let mut path_of: BTreeMap<u64, String> = BTreeMap::new();
    // There an inode may get another path.
    let renamed = records
        .iter()
        .filter(|record| matches!(record.op, Op::Rename { .. }));
    let renamed: BTreeSet<&Arc<str>> = renamed.map(|record| &record.unit).collect();
    for record in records {
        let (path, allocates) = match &record.op {
            Op::Allocate { path, .. } => (path, true),
            Op::Blocks { path } => (path, false),
            Op::Write { blocks, .. } => {
                for block in blocks {
                    if let Some(first) = blocks_of.insert(*block, record) {
                        repeated.push(format!("block {block} was allocated twice:\n{first}\n{record}"));
                    }
                }
                continue;
            }
            _ => continue,
        };
        let Outcome::Ok(Answer::Blocks { inode, blocks }) = &record.outcome else {
            continue;
        };
        let path = join(&record.base, path);
        let known = path_of.entry(*inode).or_insert_with(|| path.clone());
        if *known != path && !renamed.contains(&record.unit) {
            repeated.push(format!("inode {inode} is both {known} and {path}"));
        }
        for block in blocks.iter().filter(|_| allocates) {
            if let Some(first) = blocks_of.insert(*block, record) {
                repeated.push(format!("block {block} was allocated twice:\n{first}\n{record}"));
            }
        }
    }
    repeated
}

#[test]
fn lost_changes_differences_and_repeated_numbers_are_found() {
    let base: Arc<str> = Arc::from("/ledger/n0");
    let history = History::new();
    let create = |name: &str, outcome| {
        let path = name.to_owned();
        let directory = false;
        let unit = Arc::from(format!("/ledger/n0/{name}"));
        let pending = history.invoke(0, 0, &base, &unit, Op::Create { path, directory });
        history.complete(pending, outcome, String::new());
    };
    let delete = |name: &str, outcome| {
        let path = name.to_owned();
        let recursive = false;
        let unit = Arc::from(format!("/ledger/n0/{name}"));
        let pending = history.invoke(0, 0, &base, &unit, Op::Delete { path, recursive });
        history.complete(pending, outcome, String::new());
    };
    let done = || Outcome::Ok(Answer::Done);
    for name in ["kept", "gone", "maybe"] {
        create(name, done());
    }
    create("never", Outcome::NotDone);
    create("perhaps", Outcome::Unknown);
    delete("gone", done());
    delete("maybe", Outcome::Unknown);
    let tree = |names: &[&str]| -> Tree {
        let entries = names.iter().map(|name| {
            let path = format!("/ledger/n0/{name}");
            let listed = StatInfo {
                path: path.clone(),
                ..StatInfo::default()
            };
            (path, Seen { listed, more: None })
        });
        entries.collect()
    };
    let records = history.records();
    let good = [tree(&["kept"]), tree(&["kept"])];
    assert_eq!(lost(&records, &good), [""; 0]);
    assert_eq!(lost(&records, &[tree(&["kept", "maybe", "perhaps"])]), [""; 0]);
    assert_eq!(lost(&records, &[tree(&["kept"]), tree(&[])]).len(), 1);
    assert_eq!(lost(&records, &[tree(&["kept", "gone"])]).len(), 1);
    assert_eq!(differences(&good), [""; 0]);
    assert_eq!(differences(&[tree(&["a"]), tree(&["b"])]).len(), 2);
    let looks = looks_at_ledgers(&records, &good, history.now());
    assert_eq!(looks.len(), 5 * 2);

    let allocate = |path: &str, inode, block| {
        let path = path.to_owned();
        let pending = history.invoke(0, 0, &base, &base, Op::Allocate { path, size: 1 });
        let blocks = vec![block];
        history.complete(
            pending,
            Outcome::Ok(Answer::Blocks { inode, blocks }),
            String::new(),
        );
    };
    allocate("a", 1, 1);
    allocate("a", 1, 2);
    assert_eq!(repeated_numbers(&history.records()), [""; 0]);
    allocate("b", 1, 2);
    assert_eq!(repeated_numbers(&history.records()).len(), 2);
}
