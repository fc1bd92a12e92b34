//! Lists of objects: they must be those of a sorted list of keys, whatever directories the keys make.

use std::collections::BTreeSet;

use minfs_proto::objects::object_keys::{IMPLICIT, ITSELF, path_of};
use proptest::prelude::*;

use super::*;
use crate::domain::access::rights::Access;
use crate::domain::objects::listing::{ListItemKind, Position, Question, list};

/// The directory `/b`.
fn bucket(view: &StateView<'_>) -> Result<Entry, StorageError> {
    let found = tree::find(
        view,
        Demand::UNCHECKED,
        &target("/b"),
        Stamp::PRESENT,
        LastLink::Keep,
    )?;
    Ok(found.unwrap().unwrap())
}

/// A directory that exists only for the keys below it.
fn implicit() -> AttributeChange {
    AttributeChange {
        extended: [(IMPLICIT.to_owned(), Some(Vec::new()))].into(),
        ..AttributeChange::default()
    }
}

/// Puts empty objects with these keys below `/b`.
fn filled(dir: &Path, keys: &BTreeSet<String>) -> Storage {
    let mut storage = with_servers(dir);
    let mut commands = vec![at(1, mkdir("/b"))];
    let mut made = BTreeSet::new();
    for key in keys {
        let mut path = format!("/b{}", path_of(key));
        let is_directory = |other: &String| format!("/b{}", path_of(other)).starts_with(&format!("{path}/"));
        if keys.iter().any(is_directory) {
            path = format!("{path}/{ITSELF}");
        }
        for (end, _) in path.match_indices('/').skip(2) {
            if made.insert(path[..end].to_owned()) {
                let directory = create_with(&path[..end], NewKind::Directory, implicit());
                commands.push(at(1, directory));
            }
        }
        commands.push(at(1, touch(&path)));
    }
    for answer in apply(&mut storage, &commands) {
        answer.unwrap();
    }
    storage
}

pub(super) fn question(prefix: &str, delimiter: &str, limit: usize) -> Question {
    Question {
        access: Access::EVERYTHING.clone(),
        at: Some(Stamp::PRESENT),
        view: None,
        prefix: prefix.to_owned(),
        delimiter: delimiter.to_owned(),
        after: Position::default(),
        limit,
        records: usize::MAX,
    }
}

/// All pages together. Common prefixes have a `*` behind them.
fn listed(storage: &Storage, mut question: Question) -> Vec<String> {
    let mut all = Vec::new();
    loop {
        let page = storage.read(|view| list(view, bucket(view)?.inode, &question));
        assert!(page.found.len() <= question.limit);
        let named = page.found.into_iter().map(|found| match found.what {
            ListItemKind::Stood(_) | ListItemKind::Listed(_) => found.key,
            ListItemKind::Prefix => found.key + "*",
        });
        all.extend(named);
        match page.next {
            Some(next) => {
                assert_ne!(next, question.after, "no progress");
                question.after = next;
            }
            None => return all,
        }
    }
}

fn expected(keys: &BTreeSet<String>, prefix: &str, delimiter: &str) -> Vec<String> {
    let mut all: Vec<String> = Vec::new();
    for key in keys.iter().filter(|key| key.starts_with(prefix)) {
        let ends = key[prefix.len()..]
            .find(delimiter)
            .filter(|_| !delimiter.is_empty());
        let found = match ends {
            Some(at) => format!("{}*", &key[..prefix.len() + at + delimiter.len()]),
            None => key.clone(),
        };
        if all.last() != Some(&found) {
            all.push(found);
        }
    }
    all
}

fn keys(all: &[&str]) -> BTreeSet<String> {
    all.iter().map(|key| (*key).to_owned()).collect()
}

#[test]
fn objects_come_in_the_order_of_whole_keys() {
    let dir = tempfile::tempdir().unwrap();
    let long = "x".repeat(300);
    let keys = keys(&[
        "a", "a-1", "a-1/b", "a.txt", "a/b", "a/b/c", "a0", "b//c", "b/", "c/./d", "c/..", "%", "%self",
        "%~", "/x", &long,
    ]);
    let storage = filled(dir.path(), &keys);
    for (prefix, delimiter) in [
        ("", ""),
        ("", "/"),
        ("a", ""),
        ("a/", "/"),
        ("", "-"),
        ("x", ""),
        ("b/", "/"),
        ("", "b"),
        ("", "."),
    ] {
        for limit in [1, 2, 1000] {
            let found = listed(&storage, question(prefix, delimiter, limit));
            assert_eq!(
                found,
                expected(&keys, prefix, delimiter),
                "{prefix:?} {delimiter:?} {limit}"
            );
        }
    }
}

#[test]
fn only_directories_that_users_made_are_objects() {
    let (_dir, mut storage) = temporary(|dir| filled(dir, &keys(&["put/x"])));
    for op in [
        mkdir("/b/made"),
        mkdir("/b/made/empty"),
        touch("/b/made/y"),
        remove("/b/put/x", false),
    ] {
        apply_op(&mut storage, op).unwrap();
    }
    let all = listed(&storage, question("", "", 1000));
    assert_eq!(all, ["made/", "made/empty/", "made/y"]);
    assert_eq!(
        listed(&storage, question("", "/", 1000)),
        ["made/*"],
        "put/ has nothing"
    );
    assert_eq!(
        listed(&storage, question("made/", "/", 1)),
        ["made/", "made/empty/*", "made/y"]
    );
}

#[test]
fn a_page_that_reads_too_much_is_short() {
    let dir = tempfile::tempdir().unwrap();
    let all: BTreeSet<String> = (0..500).map(|n| format!("{n:03}/x")).collect();
    let storage = filled(dir.path(), &all);
    let records = 50;
    let question = Question {
        records,
        ..question("", "", 1000)
    };
    let page = storage.reader().read(|view| {
        let directory = bucket(view)?;
        list(view, directory.inode, &question)
    });
    let page = page.unwrap();
    assert!(
        page.found.len() < 100 && page.next.is_some(),
        "{}",
        page.found.len()
    );
    assert_eq!(listed(&storage, question), Vec::from_iter(all));
}

#[test]
fn versions_are_those_of_the_past() {
    let (_dir, mut storage) = temporary(|dir| filled(dir, &keys(&["a/x"])));
    const MINUTE: i64 = 60_000;
    for (minute, op) in [
        (1, remove("/b/a/x", false)),
        (2, touch("/b/a/x")),
        (3, remove("/b/a", true)),
        (4, mkdir("/b/a")),
        (5, touch("/b/a/x")),
    ] {
        apply(&mut storage, &[at(minute * MINUTE, op)]).remove(0).unwrap();
    }
    let mut question = question("a/x", "", 2);
    question.at = None;
    let mut all = Vec::new();
    loop {
        let page = storage.read(|view| list(view, bucket(view)?.inode, &question));
        all.extend(page.found.into_iter().map(|found| {
            let ListItemKind::Stood(version) = found.what else {
                panic!("{found:?}")
            };
            let minute = |at: Stamp| {
                if at == Stamp::PRESENT {
                    -1
                } else {
                    at.ms() / MINUTE
                }
            };
            (found.key, minute(version.since), minute(version.until))
        }));
        match page.next {
            Some(next) => question.after = next,
            None => break,
        }
    }
    let versions = [(5, -1), (2, 3), (0, 1)];
    assert_eq!(
        all,
        versions.map(|(since, until)| ("a/x".to_owned(), since, until))
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]
    #[test]
    fn lists_are_those_of_sorted_keys(
        keys in prop::collection::btree_set("[a%./-]{1,5}|[ab]{1,2}/[a-c.%]{1,2}|a{254,257}/?b?", 0..25),
        prefix in "[a%./-]{0,3}",
        delimiter in "|/|-|a|\\./",
        limit in 1..5_usize,
    ) {
        let (_dir, storage) = temporary(|dir| filled(dir, &keys));
        let found = listed(&storage, question(&prefix, &delimiter, limit));
        prop_assert_eq!(found, expected(&keys, &prefix, &delimiter));
    }
}
