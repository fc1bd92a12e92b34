//! Symbolic links, and targets that begin at a directory that a client holds open.

use RefusalKind::{AlreadyExists, FailedPrecondition, NotFound};

use super::*;
use crate::domain::tree::walk::{Dentry, Missing, place_of};

/// A storage with these paths: directories end with a slash, links have a target.
fn tree(dir: &Path, paths: &[(&str, Option<&str>)]) -> Storage {
    let mut storage = open(dir);
    for (raw, to) in paths {
        let op = match to {
            Some(to) => link(raw, to),
            None if raw.ends_with('/') => mkdir(raw),
            None => touch(raw),
        };
        apply_op(&mut storage, op).unwrap();
    }
    storage
}

fn walk(storage: &Storage, target: &Target, last_link: LastLink) -> Result<Dentry, Missing> {
    walk_at(storage, target, Stamp::PRESENT, last_link)
}

fn walk_at(storage: &Storage, target: &Target, at: Stamp, last_link: LastLink) -> Result<Dentry, Missing> {
    let place = |view: &StateView<'_>| place_of(view, Demand::UNCHECKED, target, at, last_link);
    storage.read(place)
}

#[test]
fn links_are_followed() {
    let dir = tempfile::tempdir().unwrap();
    let long = "x".repeat(256);
    let storage = tree(
        dir.path(),
        &[
            ("/a/", None),   // inode 2
            ("/a/b/", None), // inode 3
            ("/a/b/f", None),
            ("/relative", Some("a/b")),
            ("/a/absolute", Some("/a/./b/")),
            ("/a/b/up", Some("../../a/b/../b")),
            ("/above", Some("../../..")),
            ("/root", Some("/")),
            ("/here", Some(".")),
            ("/file", Some("a/b/f")),
            ("/chain", Some("relative/up/f")),
            ("/missing", Some("a/none")),
            ("/far", Some("none/f")),
            ("/behind", Some("file/f")),
            ("/loop", Some("a/../loop")),
            ("/long", Some(&long)),
        ],
    );
    let at = |directory, name: &str, exists| Ok((directory, name.to_owned(), exists));
    for (raw, found) in [
        ("/relative/f", at(3, "f", true)),
        ("/a/absolute/f", at(3, "f", true)),
        ("/a/b/up", at(2, "b", true)),
        ("/above/a", at(1, "a", true)),
        ("/root", at(0, "", true)),
        ("/here/here/a", at(1, "a", true)),
        ("/file", at(3, "f", true)),
        ("/chain", at(3, "f", true)),
        ("/relative/new", at(3, "new", false)),
        ("/missing", at(2, "none", false)),
        ("/far", Err(Missing::NoSuchEntry("/far".to_owned()))),
        ("/behind", Err(Missing::NotADirectory("/behind".to_owned()))),
        ("/a/none/f/g", Err(Missing::NoSuchEntry("/a/none".to_owned()))),
        ("/a/b/f/g/h", Err(Missing::NotADirectory("/a/b/f".to_owned()))),
        ("/loop", Err(Missing::TooManyLinks("/loop".to_owned()))),
        ("/loop/f", Err(Missing::TooManyLinks("/loop/f".to_owned()))),
        ("/long", Err(Missing::NoSuchEntry("/long".to_owned()))),
    ] {
        let place = walk(&storage, &target(raw), LastLink::Follow);
        let place = place.map(|place| (place.directory.0, place.name, place.entry.is_some()));
        assert_eq!(place, found, "{raw}");
    }
    let itself = walk(&storage, &target("/relative"), LastLink::Keep).unwrap();
    assert_eq!(
        (itself.directory, itself.name.as_str()),
        (InodeId::ROOT, "relative")
    );
}

#[test]
fn links_lead_to_where_a_directory_was_before_it_was_renamed() {
    let dir = tempfile::tempdir().unwrap();
    let links = [("/b/here", Some(".")), ("/b/c/up", Some(".."))];
    let mut storage = tree(dir.path(), &[("/b/", None), ("/b/c/", None), links[0], links[1]]);
    let counters = storage.read(|view| view.counters());
    // What stood for a minute stays readable.
    let renamed = at(200_000, rename("/b", "/a", Replace::No));
    apply(&mut storage, &[renamed]).remove(0).unwrap();
    for (raw, _) in links {
        let place = walk_at(&storage, &target(raw), counters.last_stamp, LastLink::Follow).unwrap();
        assert_eq!(
            (place.directory, place.name.as_str()),
            (InodeId::ROOT, "b"),
            "{raw}"
        );
        assert!(place.entry.unwrap().is_directory(), "{raw}");
    }
}

/// As in POSIX: a change of a name is one of the link, a change of the content or the attributes is one of its target.
#[test]
fn changes_follow_links_or_not() {
    let dir = tempfile::tempdir().unwrap();
    let mut storage = tree(dir.path(), &[("/d/", None), ("/d/f", None), ("/l", Some("d/f"))]);
    let inode = |storage: &Storage, raw: &str| find(storage, raw).map(|entry| entry.inode.0);
    apply_op(&mut storage, chmod("/l", 0o600)).unwrap();
    assert_eq!(find(&storage, "/d/f").unwrap().attributes.mode, 0o600);
    apply_op(&mut storage, allocate("/l", 4, 4, &[1])).unwrap();
    apply_op(&mut storage, finalize("/l", 3, 4)).unwrap();
    assert_eq!(find(&storage, "/d/f").unwrap().size, 4);
    apply_op(&mut storage, rename("/l", "/m", Replace::No)).unwrap();
    apply_op(&mut storage, copy("/m", Stamp::PRESENT, "/n")).unwrap();
    assert_eq!((inode(&storage, "/m"), inode(&storage, "/n")), (Some(4), Some(5)));
    apply_op(&mut storage, remove("/m", false)).unwrap();
    assert_eq!(paths(&storage), ["/d", "/n", "/d/f"]);
    // A write through a link to nothing creates the target.
    apply_op(&mut storage, link("/new", "d/new")).unwrap();
    apply_op(&mut storage, allocate("/new", 4, 4, &[1])).unwrap();
    assert!(find(&storage, "/d/new").is_some());
    assert_refused(
        &mut storage,
        vec![(touch("/new"), AlreadyExists, "already exists: /new")],
    );
}

#[test]
fn a_client_does_not_lose_a_directory_that_is_renamed() {
    let dir = tempfile::tempdir().unwrap();
    let mut storage = tree(
        dir.path(),
        &[("/a/", None), ("/a/b/", None), ("/a/b/up", Some("../x"))],
    );
    let create = |raw| create_at(below(3, raw), NewKind::File);
    apply_op(&mut storage, create("/one")).unwrap();
    apply_op(&mut storage, rename("/a", "/c", Replace::No)).unwrap();
    apply_op(&mut storage, create("/two")).unwrap();
    apply_op(&mut storage, rename("/c/b", "/d", Replace::No)).unwrap();
    apply_op(&mut storage, create("/three")).unwrap();
    assert_eq!(
        paths(&storage),
        ["/c", "/d", "/d/one", "/d/three", "/d/two", "/d/up"]
    );
    // `..` is where the directory is now.
    let above = walk(&storage, &below(3, "/up"), LastLink::Follow).unwrap();
    assert_eq!((above.directory, above.name.as_str()), (InodeId::ROOT, "x"));
    let itself = walk(&storage, &below(3, "/"), LastLink::Follow).unwrap();
    assert_eq!(itself.name, "d");

    apply_op(&mut storage, remove("/d", true)).unwrap();
    let gone = "parent directory not found: directory 3";
    let delete = Op::Client(ClientOp::Delete {
        target: below(3, "/one"),
        recursive: false,
    });
    assert_refused(
        &mut storage,
        vec![
            (create("/four"), NotFound, gone),
            (delete, NotFound, "not found: one in directory 3"),
        ],
    );
    // The inode of a file is no directory.
    let in_file = create_at(below(5, "/x"), NewKind::File);
    let gone = "parent directory not found: directory 5";
    assert_refused(&mut storage, vec![(in_file, NotFound, gone)]);
    apply_op(&mut storage, restore("/d", "/e")).unwrap();
    apply_op(&mut storage, create("/four")).unwrap();
    assert!(find(&storage, "/e/four").is_some());
}

#[test]
fn a_loop_is_a_mistake_of_the_client() {
    let dir = tempfile::tempdir().unwrap();
    let mut storage = tree(dir.path(), &[("/l", Some("l"))]);
    let refused = "too many symbolic links: /l/f";
    assert_refused(&mut storage, vec![(touch("/l/f"), FailedPrecondition, refused)]);
}
