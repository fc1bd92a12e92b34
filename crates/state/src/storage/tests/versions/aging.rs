//! The work for a key with many versions.

use super::*;
use crate::domain::formats::WITH_STEADY_WRITES;
use crate::domain::history::read_versions::Versions;

/// The work of the first page of versions, of a page in the middle, of finding an old version, and of finding that a key is absent.
fn work_with(count: usize) -> [u64; 4] {
    let mut bucket = Bucket::new(WITH_STEADY_WRITES);
    bucket.apply(setting("/b", VERSIONING, Some("Enabled")));
    let mut stamps = Vec::new();
    for _ in 0..count {
        for op in [of_size("/b/key", 1), mkdir("/b/d"), remove("/b/d", false)] {
            apply_op(&mut bucket.storage, op).unwrap();
        }
        stamps.push(find(&bucket.storage, "/b/key").unwrap().stored());
    }
    let inode = find(&bucket.storage, "/b").unwrap().inode;
    let work = |read: &dyn Fn(&StateView<'_>)| {
        let left = bucket.storage.reader().read(|view| {
            read(view);
            Ok(view.budget().work)
        });
        u64::MAX - left.unwrap()
    };
    let page = |after: Position, first: Stamp| {
        let question = Question {
            at: None,
            view: Some(View::KEPT),
            after,
            records: 1000,
            ..objects::question("k", "", 5)
        };
        work(&|view| {
            let found = list(view, inode, &question).unwrap().found;
            assert!(
                found.len() == 5 && matches!(&found[0].what, ListItemKind::Listed(it) if it.stored == first)
            );
        })
    };
    let behind = Position {
        key: "key".to_owned(),
        whole_prefix: false,
        version: Some(stamps[10]),
    };
    let versions = |key| Versions::of_key(inode, key, View::KEPT);
    let old = |view: &StateView<'_>| {
        let found = versions("key").find(view, &version_id(stamps[1].0)).unwrap();
        assert_eq!(
            found.map(|it| (it.stored, it.is_latest)),
            Some((stamps[1], false))
        );
    };
    [
        page(Position::default(), stamps[count - 1]),
        page(behind, stamps[9]),
        work(&old),
        work(&|view| assert_eq!(versions("d/x").present(view).unwrap(), None)),
    ]
}

#[test]
fn a_hundred_times_the_versions_take_at_most_twice_the_work() {
    let young = work_with(20);
    let old = work_with(2000);
    assert!(
        young.iter().zip(old).all(|(young, old)| old <= 2 * young),
        "{young:?}, then {old:?}"
    );
}
