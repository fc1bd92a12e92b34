//! Tests of the store actor. One runs openraft's test suite for state machines on it.

use std::path::Path;

use actix::prelude::*;
use minfs_raft::log_store::{LogLimits, LogStore};
use minfs_raft::ports::{ApplyEntries, BuildSnapshot, GetAppliedState, GetCurrentSnapshot, InstallSnapshot};
use minfs_raft::recovery::snapshot_if_ahead_of_log;
use minfs_raft::types::{Batch, Entry, EntryPayload, LeaderId, LogId};
use minfs_state::domain::access::rights::Demand;
use minfs_state::domain::command::Outcome;
use minfs_state::domain::state::Stamp;
use minfs_state::domain::tables::ReadTables;
use minfs_state::domain::tree::walk::{LastLink, find};
use minfs_state::encoding::encode_batch;
use minfs_state::storage::testing::{command_at, snapshot_of, storage_options};
use minfs_state::storage::{StateReader, Storage};
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use tempfile::TempDir;

use super::state_port;
use super::{AppliedIndex, CloseStore, CopyAtSnapshot, StoreActor};
use crate::testing::{create, target};

const MAP_SIZE: u64 = 1 << 30;

fn start(dir: &Path) -> (Addr<StoreActor>, AppliedIndex, StateReader) {
    let storage = Storage::open(&storage_options(dir, MAP_SIZE)).unwrap();
    let reader = storage.reader();
    let (store, applied) = StoreActor::new(storage).unwrap();
    (store.start(), applied, reader)
}

fn entry(index: u64, paths: &[&str]) -> Entry {
    let commands: Vec<_> = paths.iter().map(|path| command_at(1, create(path))).collect();
    let log_id = LogId {
        leader_id: LeaderId { term: 1, node_id: 1 },
        index,
    };
    Entry {
        log_id,
        payload: EntryPayload::Normal(Batch(encode_batch(&commands))),
    }
}

/// An entry that creates a snapshot and nothing else.
fn snapshot_entry(index: u64, name: &str) -> Entry {
    let command = command_at(1, snapshot_of(name, Stamp::PRESENT));
    Entry {
        payload: EntryPayload::Normal(Batch(encode_batch(&[command]))),
        ..entry(index, &[])
    }
}

#[actix::test]
async fn a_backup_gets_the_state_as_it_was_at_its_snapshot() {
    let dir = TempDir::new().unwrap();
    let (store, applied, reader) = start(dir.path());
    let name = "mine".to_owned();
    let copied = store.send(CopyAtSnapshot { name }).await.unwrap();
    let entries = vec![
        entry(0, &["/before"]),
        snapshot_entry(1, "another"),
        snapshot_entry(2, "mine"),
        entry(3, &["/after"]),
    ];
    let outcomes = store.send(ApplyEntries(entries)).await.unwrap().unwrap();
    assert_eq!(outcomes.len(), 4);
    assert_eq!(*applied.borrow(), Some(3));
    assert!(exists(&reader, "/after"));

    let copy = copied.await.unwrap();
    let found = |path| {
        let found = find(
            &copy,
            Demand::UNCHECKED,
            &target(path),
            Stamp::PRESENT,
            LastLink::Keep,
        );
        found.unwrap().unwrap()
    };
    assert!(found("/before").is_some() && found("/after").is_none());
    assert_eq!(copy.progress().unwrap().applied.unwrap().index, 2);
    assert_eq!(
        copy.snapshots().unwrap()[1].at,
        copy.counters().unwrap().last_stamp
    );

    // Loading the copied records produces an identical state.
    let other = TempDir::new().unwrap();
    let mut storage = Storage::open(&storage_options(other.path(), MAP_SIZE)).unwrap();
    let mut records = Vec::new();
    let collect = |(table, key, value): minfs_proto::cluster::state_hash::Record<'_>| {
        records.push((table, key.to_vec(), value.to_vec()));
        Ok(true)
    };
    copy.for_each_record(collect).unwrap();
    for part in records.chunks(3) {
        let part = part
            .iter()
            .map(|(table, key, value)| (*table, &key[..], &value[..]));
        storage.put_records(part).unwrap();
    }
    let (progress, scan) = storage.reader().scan(|_| ()).unwrap();
    assert_eq!(progress, copy.progress().unwrap());
    assert_eq!(
        (scan.recorded, Some(scan.computed)),
        (copy.state_hash().unwrap(), scan.recorded)
    );
}

async fn apply(store: &Addr<StoreActor>, entry: Entry) {
    store.send(ApplyEntries(vec![entry])).await.unwrap().unwrap();
}

fn exists(reader: &StateReader, path: &str) -> bool {
    let found = reader.read(|view| {
        find(
            view,
            Demand::UNCHECKED,
            &target(path),
            Stamp::PRESENT,
            LastLink::Keep,
        )
    });
    found.unwrap().unwrap().is_some()
}

#[actix::test]
async fn the_store_passes_openrafts_storage_suite() {
    minfs_raft::testing::storage_suite(|dir| state_port(&start(dir).0)).await;
}

#[actix::test]
async fn entries_that_only_the_state_has_are_in_a_snapshot_before_the_log_is_purged() {
    let dir = TempDir::new().unwrap();
    let (store, ..) = start(dir.path());
    let mut log = LogStore::open(&minfs_raft::log_dir(dir.path()), LogLimits::default()).unwrap();
    let covered = async || {
        let snapshot = store.send(GetCurrentSnapshot).await.unwrap().unwrap();
        snapshot
            .and_then(|snapshot| snapshot.meta.last_log_id)
            .map(|id| id.index)
    };
    let port = state_port(&store);
    assert!(
        !snapshot_if_ahead_of_log(&mut log, &port).await.unwrap(),
        "both are empty"
    );

    let entries = [entry(0, &["/a"]), entry(1, &["/b"]), entry(2, &["/c"])];
    log.blocking_append(entries.clone()).await.unwrap();
    store.send(ApplyEntries(entries.to_vec())).await.unwrap().unwrap();
    assert!(
        !snapshot_if_ahead_of_log(&mut log, &port).await.unwrap(),
        "the log has it all"
    );
    assert_eq!(covered().await, None);

    apply(&store, entry(3, &["/d"])).await;
    assert!(snapshot_if_ahead_of_log(&mut log, &port).await.unwrap());
    assert_eq!(covered().await, Some(3));
    assert!(
        !snapshot_if_ahead_of_log(&mut log, &port).await.unwrap(),
        "once is enough"
    );

    // The log is purged without a snapshot.
    apply(&store, entry(4, &["/e"])).await;
    log.purge(entry(4, &[]).log_id).await.unwrap();
    assert!(snapshot_if_ahead_of_log(&mut log, &port).await.unwrap());
    assert_eq!(covered().await, Some(4));
}

#[actix::test]
async fn applying_entries_answers_every_command_and_updates_the_applied_index() {
    let dir = TempDir::new().unwrap();
    let (store, applied, reader) = start(dir.path());
    assert_eq!(*applied.borrow(), None);
    let entries = vec![entry(0, &["/a", "/a"]), entry(1, &["/b"])];
    let outcomes = store.send(ApplyEntries(entries)).await.unwrap().unwrap();
    assert_eq!(outcomes.len(), 2, "one answer an entry");
    std::assert_matches!(
        outcomes[0].0[..],
        [Ok(Outcome::Created { .. }), Err(_)],
        "{outcomes:?}"
    );
    assert_eq!(*applied.borrow(), Some(1));
    assert!(exists(&reader, "/a") && exists(&reader, "/b"));
    let state = store.send(GetAppliedState).await.unwrap().unwrap();
    assert_eq!(state.last_applied.map(|id| id.index), Some(1));
}

#[actix::test]
async fn an_installed_snapshot_replaces_the_whole_state() {
    let one = TempDir::new().unwrap();
    let other = TempDir::new().unwrap();
    let (source, ..) = start(one.path());
    apply(&source, entry(0, &["/new"])).await;
    let snapshot = source.send(BuildSnapshot).await.unwrap().unwrap();
    assert_eq!(snapshot.meta.last_log_id.map(|id| id.index), Some(0));

    let (target, applied, reader) = start(other.path());
    apply(&target, entry(0, &["/old"])).await;
    target
        .send(InstallSnapshot(snapshot.clone()))
        .await
        .unwrap()
        .unwrap();
    assert!(
        exists(&reader, "/new") && !exists(&reader, "/old"),
        "replaced, not merged"
    );
    assert_eq!(*applied.borrow(), Some(0));
    let current = target.send(GetCurrentSnapshot).await.unwrap().unwrap().unwrap();
    assert_eq!(
        (current.meta, current.data.checksum),
        (snapshot.meta, snapshot.data.checksum)
    );
}

#[actix::test]
async fn a_closed_store_applies_nothing_and_the_next_one_has_the_whole_state() {
    let dir = TempDir::new().unwrap();
    let (store, _, reader) = start(dir.path());
    apply(&store, entry(0, &["/a"])).await;
    store.send(CloseStore).await.unwrap().unwrap();
    let error = store
        .send(ApplyEntries(vec![entry(1, &["/b"])]))
        .await
        .unwrap()
        .unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::NotConnected);
    drop(reader);
    let (_, applied, reader) = start(dir.path());
    assert_eq!(*applied.borrow(), Some(0));
    assert!(exists(&reader, "/a") && !exists(&reader, "/b"));
}
