//! The identity of a data directory.

use std::path::Path;
use std::{fs, io};

use tempfile::TempDir;

use crate::identity::{ClaimOutcome, ClusterId, Identity, refuse_first_server};
use crate::log_dir;
use crate::log_store::{LogLimits, LogStore};

#[test]
fn a_directory_keeps_its_incarnation() {
    let one = TempDir::new().unwrap();
    let two = TempDir::new().unwrap();
    let first = Identity::open(one.path(), "meta-1").unwrap();
    let incarnation = first.incarnation();
    assert!((1..1 << 63).contains(&incarnation));
    assert_eq!(first.cluster(), None);
    drop(first);
    assert_eq!(
        Identity::open(one.path(), "meta-1").unwrap().incarnation(),
        incarnation
    );
    assert_ne!(
        Identity::open(two.path(), "meta-1").unwrap().incarnation(),
        incarnation
    );
}

#[test]
fn a_directory_with_data_of_the_first_server_is_refused() {
    for file in ["MANIFEST", "KEYREGISTRY", "000001.vlog", "000002.sst"] {
        let dir = TempDir::new().unwrap();
        let node = dir.path().join("meta-9090");
        refuse_first_server(&node, dir.path()).unwrap();
        fs::write(dir.path().join(file), b"").unwrap();
        for (data, shared) in [(dir.path(), dir.path()), (&node, dir.path())] {
            let error = refuse_first_server(data, shared).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
            assert!(error.to_string().contains(file), "{error}");
            assert!(error.to_string().contains("docs/guides/migrating.md"), "{error}");
        }
        assert!(!node.exists());
        let elsewhere = TempDir::new().unwrap();
        refuse_first_server(elsewhere.path(), dir.path()).unwrap();
        // An existing node may continue.
        drop(Identity::open(&node, "meta-9090").unwrap());
        refuse_first_server(&node, dir.path()).unwrap();
    }
}

#[test]
fn a_directory_belongs_to_one_cluster_for_ever() {
    let dir = TempDir::new().unwrap();
    let ours = ClusterId::random();
    let theirs = ClusterId::random();
    {
        let identity = Identity::open(dir.path(), "meta-1").unwrap();
        assert_eq!(identity.claim(ours).unwrap(), ClaimOutcome::Claimed);
        assert_eq!(identity.claim(ours).unwrap(), ClaimOutcome::AlreadyOurs);
        assert_eq!(identity.clone().cluster(), Some(ours));
        drop(LogStore::open(&log_dir(dir.path()), LogLimits::default()).unwrap());
    }
    let identity = Identity::open(dir.path(), "meta-1").unwrap();
    assert_eq!(identity.claim(theirs).unwrap(), ClaimOutcome::Refused(ours));
    assert_eq!(identity.cluster(), Some(ours));
}

#[test]
fn a_directory_of_another_node_is_refused() {
    let dir = TempDir::new().unwrap();
    drop(Identity::open(dir.path(), "meta-1").unwrap());
    let error = Identity::open(dir.path(), "meta-2").unwrap_err();
    let message = error.to_string();
    assert!(
        message.contains("belongs to node meta-1, this is node meta-2"),
        "{message}"
    );
    assert!(message.contains(dir.path().to_str().unwrap()), "{message}");
}

#[test]
fn only_one_process_can_use_a_directory() {
    let dir = TempDir::new().unwrap();
    let first = Identity::open(dir.path(), "meta-1").unwrap();
    let error = Identity::open(dir.path(), "meta-1").unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
    let message = error.to_string();
    assert!(message.contains(dir.path().to_str().unwrap()), "{message}");
    assert!(message.contains(&std::process::id().to_string()), "{message}");
    drop(first);
    Identity::open(dir.path(), "meta-1").unwrap();
}

#[test]
fn damaged_identity_files_are_refused() {
    let dir = TempDir::new().unwrap();
    drop(Identity::open(dir.path(), "meta-1").unwrap());
    let path = dir.path().join("raft/identity");
    let good = fs::read_to_string(&path).unwrap();
    assert!(good.starts_with("version=5\nname=meta-1\nincarnation="), "{good}");
    for bad in [
        String::new(),
        good.replace("version=5", "version=6"),
        good.replace("incarnation=", "incarnation=-"),
        good.replace("cluster=", "cluster=xyz"),
        good.replace("\nchecksum", "\nCHECKSUM"),
        good.trim_end().to_owned(),
    ] {
        fs::write(&path, &bad).unwrap();
        is_refused(dir.path(), &bad);
    }
    for at in 0..good.len() {
        let mut bad = good.clone().into_bytes();
        bad[at] ^= 1;
        fs::write(&path, &bad).unwrap();
        is_refused(dir.path(), &String::from_utf8_lossy(&bad));
    }
}

fn is_refused(dir: &Path, bad: &str) {
    let error = Identity::open(dir, "meta-1").unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{bad:?}");
    let message = error.to_string();
    assert!(message.contains("raft/identity"), "{message}");
    assert!(message.contains("move its data directory away"), "{message}");
}

#[test]
fn a_directory_in_another_format_is_refused_and_not_changed() {
    let dir = TempDir::new().unwrap();
    drop(Identity::open(dir.path(), "meta-1").unwrap());
    let path = dir.path().join("raft/identity");
    for version in [1, 4, 6] {
        let other = format!("version={version}\nname=meta-1\nincarnation=7\ncluster=\n");
        fs::write(&path, &other).unwrap();
        is_refused(dir.path(), &other);
        let message = Identity::open(dir.path(), "meta-1").unwrap_err().to_string();
        let why = format!("written in format {version}");
        assert!(message.contains(&why), "{message}");
        assert_eq!(fs::read_to_string(&path).unwrap(), other);
    }
}

#[test]
fn a_node_of_a_cluster_without_its_log_is_refused() {
    let dir = TempDir::new().unwrap();
    let identity = Identity::open(dir.path(), "meta-1").unwrap();
    identity.claim(ClusterId::random()).unwrap();
    drop(identity);
    let message = Identity::open(dir.path(), "meta-1").unwrap_err().to_string();
    assert!(message.contains("raft/log: the log is missing"), "{message}");
}

#[test]
fn a_log_without_an_identity_is_refused() {
    let dir = TempDir::new().unwrap();
    fs::create_dir_all(dir.path().join("raft/log")).unwrap();
    let error = Identity::open(dir.path(), "meta-1").unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::InvalidData);
}

#[test]
fn cluster_ids_are_32_hex_digits() {
    let id = ClusterId::random();
    assert_eq!(id.to_string().len(), 32);
    assert_eq!(id.to_string().parse(), Ok(id));
    for bad in ["", "0", &"g".repeat(32), &"0".repeat(33), &"A".repeat(32)] {
        assert!(bad.parse::<ClusterId>().is_err(), "{bad}");
    }
}
