//! The state's directory after restarts, crashes and snapshots. To simulate a crash of the process, the tests drop a
//! `Storage` without [`Storage::close`]. To simulate a crash of the machine, they change the boot id.

use std::fs;

use super::damage::edit;
use super::*;
use crate::encoding::{FORMAT, OLDEST_FORMAT};
use crate::storage::snapshot::SnapshotFile;
use crate::storage::state_dir::StateDir;

const MAP: u64 = 64 << 20;

fn names_in(dir: &Path) -> Vec<String> {
    let mut names: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

fn snapshots(dir: &Path) -> PathBuf {
    dir.join("raft/snapshots")
}

fn generations(dir: &Path) -> Vec<String> {
    let mut names = names_in(&dir.join("lmdb"));
    names.retain(|name| name.starts_with("generation-"));
    names
}

/// The snapshot after it was sent to another node: a new file with the same content.
fn received(snapshot: &SnapshotFile, dir: &Path) -> SnapshotFile {
    let path = snapshots(dir).join("received-1.tmp");
    fs::copy(&snapshot.path, &path).unwrap();
    SnapshotFile {
        meta: snapshot.meta.clone(),
        path,
    }
}

/// A storage with records in most tables, and with a membership.
fn filled(dir: &Path) -> Storage {
    let mut storage = open(dir);
    let register = |n: u32| register_server(&format!("ds-{n}"), &format!("localhost:800{n}"));
    let ops = vec![
        register(1),
        register(2),
        register(3),
        mkdir("/d"),
        mkdir("/d/e"),
        allocate("/d/e/f", 10, 4, &[1, 2]),
        finalize("/d/e/f", 4, 5),
        allocate("/g", 4, 4, &[2, 1]),
        move_replica(1, 1, 3),
        mkdir("/gone"),
        touch("/gone/x"),
        remove("/gone", true),
        snapshot_of("monday", Stamp::PRESENT),
        Op::Upkeep(UpkeepOp::AddServedTime { ms: 600_000 }),
        mkdir("/expired"),
        mkdir("/expired/e"),
        remove("/expired", true),
        // Everything up to here expires, and one directory is still to be removed.
        reclaim(2, Stamp::PRESENT),
        put("/small", b"abc", &[3, 1]),
        touch("/h"),
        remove("/h", false),
        join("/uneven", &["/d/e/f", "/d/e/f"]),
    ];
    let commands: Vec<_> = ops
        .into_iter()
        .zip(1..)
        .map(|(op, n)| Command {
            request_id: (n % 2 == 0).then(|| id(&format!("request {n}"))),
            ..at(1_000 + n, op)
        })
        .collect();
    let answers = storage
        .apply(&[membership(1, 9090), entry(2, &commands)])
        .unwrap();
    for answer in &answers[1] {
        assert!(answer.is_ok(), "{answer:?}");
    }
    let tables = dump(&storage);
    // These need a later format than the tests here begin with.
    let is_filled = |(name, table): (&&str, &Vec<_>)| {
        !table.is_empty() || ["mounts", "extents", "checksums"].contains(name)
    };
    assert!(tables.iter().all(is_filled), "{tables:?}");
    storage
}

// --- One directory, opened again ---

#[test]
fn a_new_state_contains_only_the_root() {
    let (_dir, storage) = temporary(open);
    assert_eq!(paths(&storage), Vec::<String>::new());
    assert_eq!(storage.progress().unwrap().applied, None);
    assert_eq!(storage.current_snapshot().unwrap(), None);
    let root = find(&storage, "/");
    assert!(root.unwrap().is_directory());
}

#[test]
fn the_state_survives_a_close_and_a_kill() {
    let (dir, storage) = temporary(filled);
    let all = dump(&storage);
    let progress = storage.progress().unwrap();
    drop(storage);

    let killed = open(dir.path());
    assert_eq!(dump(&killed), all);
    killed.close().unwrap();

    let closed = open(dir.path());
    assert_eq!(dump(&closed), all);
    assert_eq!(closed.progress().unwrap(), progress);
    assert_eq!(progress.applied, Some(log_id(2)));
    assert_eq!(progress.membership.unwrap().log_id, Some(log_id(1)));
}

#[test]
fn effects_index_and_membership_become_visible_together() {
    let (_dir, mut storage) = temporary(filled);
    let reader = storage.reader();
    let before = (dump(&storage), storage.progress().unwrap());
    reader
        .read(|view| {
            let records = [
                entry(3, &[at(1, mkdir("/n"))]),
                membership(4, 9091),
                entry(5, &[at(2, mkdir("/n/m"))]),
            ];
            storage.apply(&records)?;
            let seen: Dump = view.dump()?.into_iter().collect();
            assert_eq!((seen, view.progress()?), before, "a view does not change");
            Ok(())
        })
        .unwrap();
    reader
        .read(|view| {
            let found = paths_in(view);
            assert!(found.contains(&"/n".to_owned()) && found.contains(&"/n/m".to_owned()));
            let Progress {
                applied, membership, ..
            } = view.progress()?;
            assert_eq!(applied, Some(log_id(5)));
            let membership = membership.unwrap();
            assert_eq!(membership.log_id, Some(log_id(4)));
            assert!(membership.membership.unwrap().nodes.contains_key(&9091));
            Ok(())
        })
        .unwrap();
}

#[test]
fn a_failed_batch_changes_nothing() {
    let (dir, mut storage) = temporary(filled);
    let all = dump(&storage);
    let newer = pb::CommandBatch {
        version: FORMAT + 1,
        commands: vec![],
    };
    for (bad, why) in [
        (b"\xff\xff".to_vec(), "malformed message"),
        (
            prost::Message::encode_to_vec(&newer),
            "this server reads the formats",
        ),
    ] {
        let bad = LogRecord {
            log_id: log_id(5),
            content: RecordContent::Batch(bad.into()),
        };
        let good = || entry(3, &[at(1, mkdir("/n")), at(1, remove("/d", true))]);
        let error = storage.apply(&[good(), membership(4, 9091), bad]).unwrap_err();
        let text = error.to_string();
        assert!(text.contains("log entry 5") && text.contains(why), "{text}");
        assert_eq!(dump(&storage), all, "{why}");
    }
    drop(storage);
    let mut storage = open(dir.path());
    assert_eq!(dump(&storage), all);
    apply(&mut storage, &[at(1, mkdir("/n"))]).remove(0).unwrap();
}

// --- Which database is trusted ---

/// Opens `dir` with a boot id, returns whether the state still has its files, and creates a file.
fn still_there(dir: &Path, boot: &str, closed: bool) -> bool {
    let (state, generation) = StateDir::open_at_boot(dir, MAP, true, boot).unwrap();
    let found = generation.view().unwrap().progress().unwrap().applied.is_some();
    let mut txn = generation.write().unwrap();
    txn.end_entry(&log_id(1)).unwrap();
    txn.commit().unwrap();
    if closed {
        state.close_cleanly(&generation).unwrap();
    }
    found
}

#[test]
fn an_unclean_state_is_trusted_only_under_the_boot_that_wrote_it() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    assert!(!still_there(dir, "first", false), "new");
    assert!(still_there(dir, "first", false), "same boot, unclean");
    assert!(
        !still_there(dir, "second", false),
        "other boot, unclean: thrown away"
    );
    assert!(still_there(dir, "second", true), "same boot, unclean");
    assert!(still_there(dir, "third", true), "other boot, after a clean close");
    assert!(still_there(dir, "third", false), "same boot, after a clean close");
    assert!(
        !still_there(dir, "fourth", false),
        "other boot, unclean: a clean close is forgotten once it is open again"
    );
}

#[test]
fn a_removed_state_leaves_no_files() {
    let dir = tempfile::tempdir().unwrap();
    still_there(dir.path(), "first", false);
    assert_eq!(names_in(dir.path()), ["STATE", "generation-1"]);
    still_there(dir.path(), "second", false);
    assert_eq!(names_in(dir.path()), ["STATE", "generation-2"]);
}

#[test]
fn a_state_in_another_format_is_refused_and_not_changed() {
    let dir = tempfile::tempdir().unwrap();
    drop(filled(dir.path()));
    let path = dir.path().join("lmdb/STATE");
    let text = fs::read_to_string(&path).unwrap();
    for format in [1, 2, FORMAT + 1] {
        let other = format!("minfs-state {format}");
        fs::write(&path, text.replace("minfs-state 5", &other)).unwrap();
        let error = Storage::open(&options(dir.path())).err().unwrap().to_string();
        assert!(
            error.contains(&format!("STATE: written in format {format}")),
            "{error}"
        );
    }
    fs::write(&path, text).unwrap();
    assert!(
        paths(&open(dir.path())).contains(&"/d".to_owned()),
        "nothing was lost"
    );
}

#[test]
fn the_state_has_the_format_that_all_members_can_read() {
    let dir = tempfile::tempdir().unwrap();
    let target = tempfile::tempdir().unwrap();
    let mut storage = filled(dir.path());
    let title = |dir: &Path| {
        let text = fs::read_to_string(dir.join("lmdb/STATE")).unwrap();
        text.lines().next().unwrap().to_owned()
    };
    assert_eq!(title(dir.path()), "minfs-state 5");
    let raise = UpkeepOp::RaiseFormat { format: FORMAT };
    apply(&mut storage, &[at(9, raise.into())]);
    assert_eq!(storage.format(), FORMAT);
    // That waits for the file.
    drop(storage);
    assert_eq!(title(dir.path()), format!("minfs-state {FORMAT}"));

    let storage = open(dir.path());
    let snapshot = storage.build_snapshot().run().unwrap();
    assert_eq!(snapshot.meta.version, FORMAT);
    let mut restored = open(&target.path().join("restored"));
    let mut records = Vec::new();
    let keep = |(table, key, value): minfs_proto::cluster::state_hash::Record<'_>| {
        records.push((table, key.to_vec(), value.to_vec()));
        Ok(true)
    };
    storage.owned_view().unwrap().for_each_record(keep).unwrap();
    let records = records
        .iter()
        .map(|(table, key, value)| (*table, &key[..], &value[..]));
    restored.put_records(records).unwrap();
    assert_eq!(restored.format(), FORMAT, "a state from a backup");

    let mut other = open(target.path());
    assert_eq!(other.format(), OLDEST_FORMAT);
    let prepared = other
        .prepare_install(received(&snapshot, target.path()))
        .run()
        .unwrap();
    other.install(prepared).unwrap();
    assert_eq!(
        (other.format(), title(target.path())),
        (FORMAT, format!("minfs-state {FORMAT}"))
    );
}

#[test]
fn a_damaged_state_file_is_refused_and_named() {
    let dir = tempfile::tempdir().unwrap();
    drop(filled(dir.path()));
    let path = dir.path().join("lmdb/STATE");
    for damaged in [
        "",
        "something else\n",
        "minfs-state 5\n",
        "minfs-state 5\ngeneration x\nboot b\nclean no\n",
        "minfs-state 5\ngeneration 1\nclean no\n",
    ] {
        fs::write(&path, damaged).unwrap();
        let error = Storage::open(&options(dir.path())).err().unwrap().to_string();
        assert!(error.contains(path.to_str().unwrap()), "{error}");
    }
}

/// A node that was killed after it created a database from a snapshot, but before the switch.
fn killed_before_the_switch(dir: &Path) -> Dump {
    let other = tempfile::tempdir().unwrap();
    let snapshot = filled(other.path()).build_snapshot().run().unwrap();
    let mut storage = open(dir);
    apply_op(&mut storage, mkdir("/own")).unwrap();
    let all = dump(&storage);
    let prepared = storage.prepare_install(received(&snapshot, dir)).run().unwrap();
    drop(prepared);
    assert_eq!(generations(dir), ["generation-1", "generation-2"]);
    all
}

#[test]
fn a_kill_before_the_switch_leaves_the_old_state_and_no_files() {
    let dir = tempfile::tempdir().unwrap();
    let all = killed_before_the_switch(dir.path());
    let storage = open(dir.path());
    assert_eq!(dump(&storage), all);
    assert_eq!(generations(dir.path()), ["generation-1"]);
    assert!(
        storage.current_snapshot().unwrap().is_some(),
        "what was received is kept: openraft may install it now"
    );
}

#[test]
fn a_generation_prepared_before_a_machine_crash_is_not_used() {
    let dir = tempfile::tempdir().unwrap();
    killed_before_the_switch(dir.path());
    // After a reboot the database cannot be trusted, because its pages may not have reached the disk.
    let (_state, generation) =
        StateDir::open_at_boot(&dir.path().join("lmdb"), MAP, true, "another boot").unwrap();
    let view = generation.view().unwrap();
    assert_eq!(view.progress().unwrap().applied, None);
    assert_eq!(paths_in(&view), Vec::<String>::new());
    assert_eq!(generations(dir.path()), ["generation-2"]);
}

#[test]
fn a_database_without_a_state_file_is_not_used() {
    let dir = tempfile::tempdir().unwrap();
    drop(filled(dir.path()));
    fs::remove_file(dir.path().join("lmdb/STATE")).unwrap();
    let storage = open(dir.path());
    assert_eq!(paths(&storage), Vec::<String>::new());
    assert_eq!(storage.progress().unwrap().applied, None);
}

// --- Snapshots: installing ---

#[test]
fn installing_a_snapshot_replaces_the_state() {
    let source = tempfile::tempdir().unwrap();
    let target = tempfile::tempdir().unwrap();
    let source = filled(source.path());
    let snapshot = source.build_snapshot().run().unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(log_id(2)));
    assert_eq!(snapshot.meta.version, OLDEST_FORMAT);
    assert_eq!(snapshot.meta.bytes, fs::metadata(&snapshot.path).unwrap().len());

    let mut storage = open(target.path());
    apply(
        &mut storage,
        &[
            at(1, mkdir("/old")),
            at(2, touch("/old/file")),
            at(3, mkdir("/d")),
        ],
    );
    let prepared = storage
        .prepare_install(received(&snapshot, target.path()))
        .run()
        .unwrap();
    assert!(
        paths(&storage).contains(&"/old".to_owned()),
        "not before it is installed"
    );
    storage.install(prepared).unwrap();
    assert_eq!(dump(&storage), dump(&source), "nothing of the old state is left");

    // The installed snapshot is the node's newest. Both the snapshot and the state survive a restart.
    drop(storage);
    let storage = open(target.path());
    assert_eq!(dump(&storage), dump(&source));
    let kept = storage.current_snapshot().unwrap().unwrap();
    assert_eq!(kept.meta, snapshot.meta);
    assert_eq!(fs::read(kept.path).unwrap(), fs::read(&snapshot.path).unwrap());
    assert_eq!(generations(target.path()), ["generation-2"]);
}

#[test]
fn a_node_can_install_its_own_snapshot() {
    let (_dir, mut storage) = temporary(filled);
    let all = dump(&storage);
    let own = storage.build_snapshot().run().unwrap();
    apply_op(&mut storage, mkdir("/after")).unwrap();
    let prepared = storage.prepare_install(own.clone()).run().unwrap();
    storage.install(prepared).unwrap();
    assert_eq!(dump(&storage), all);
    assert_eq!(storage.current_snapshot().unwrap(), Some(own));
}

#[test]
fn a_replaced_state_is_removed_after_its_last_reader() {
    let source = tempfile::tempdir().unwrap();
    let target = tempfile::tempdir().unwrap();
    let snapshot = filled(source.path()).build_snapshot().run().unwrap();
    let mut storage = open(target.path());
    apply_op(&mut storage, mkdir("/old")).unwrap();
    let prepared = storage
        .prepare_install(received(&snapshot, target.path()))
        .run()
        .unwrap();
    let reader = storage.reader();
    reader
        .read(|view| {
            storage.install(prepared)?;
            assert_eq!(paths_in(view), ["/old"]);
            assert_eq!(generations(target.path()), ["generation-1", "generation-2"]);
            reader.read(|other| {
                assert_eq!(
                    paths_in(other),
                    ["/d", "/g", "/small", "/uneven", "/d/e", "/d/e/f"],
                    "who comes later sees the new"
                );
                Ok(())
            })
        })
        .unwrap();
    assert_eq!(generations(target.path()), ["generation-2"]);
}

#[test]
fn a_snapshot_that_does_not_match_its_metadata_is_refused_and_changes_nothing() {
    let source = tempfile::tempdir().unwrap();
    let target = tempfile::tempdir().unwrap();
    let snapshot = filled(source.path()).build_snapshot().run().unwrap();
    let mut storage = open(target.path());
    apply_op(&mut storage, mkdir("/own")).unwrap();
    let own = storage.build_snapshot().run().unwrap();
    let all = dump(&storage);

    let flip = |bytes: &mut Vec<u8>| {
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
    };
    type Damage<'a> = &'a dyn Fn(&mut SnapshotFile);
    let damages: [(&str, Damage<'_>); 9] = [
        ("and checksum", &|file| edit(&file.path, flip)),
        ("bytes and checksum", &|file| {
            edit(&file.path, |bytes| bytes.truncate(bytes.len() - 1))
        }),
        ("bytes and checksum", &|file| {
            edit(&file.path, |bytes| bytes.push(0))
        }),
        ("bytes and checksum", &|file| file.meta.bytes += 1),
        ("this server reads the formats", &|file| {
            file.meta.version = FORMAT + 1
        }),
        ("its .meta file says", &|file| {
            file.meta.last_log_id = Some(log_id(77))
        }),
        ("its .meta file says", &|file| file.meta.last_membership = None),
        ("its state hash is", &|file| file.meta.state_hash[0] ^= 1),
        ("its .meta file has no state hash", &|file| {
            file.meta.state_hash.clear()
        }),
    ];
    for (why, damage) in damages {
        let mut file = received(&snapshot, target.path());
        damage(&mut file);
        let error = storage.prepare_install(file).run().err().unwrap().to_string();
        assert!(error.contains(why), "{error} says {why}");
        assert_eq!(dump(&storage), all);
        assert_eq!(storage.current_snapshot().unwrap().as_ref(), Some(&own), "{why}");
    }
    drop(storage);
    let storage = open(target.path());
    assert_eq!(dump(&storage), all);
    assert_eq!(generations(target.path()), ["generation-1"]);
    assert_eq!(storage.current_snapshot().unwrap(), Some(own));
}

// --- Snapshots: the folder ---

#[test]
fn only_the_newest_snapshot_is_kept() {
    let (dir, mut storage) = temporary(filled);
    for round in 0..3 {
        let built = storage.build_snapshot().run().unwrap();
        assert_eq!(storage.current_snapshot().unwrap(), Some(built.clone()));
        let stem = built.path.file_stem().unwrap().to_str().unwrap().to_owned();
        assert_eq!(
            names_in(&snapshots(dir.path())),
            [format!("{stem}.mdb"), format!("{stem}.meta")]
        );
        // The second snapshot has the same log index as the first one.
        if round > 0 {
            apply_op(&mut storage, mkdir(&format!("/n{round}"))).unwrap();
        }
    }
    let last = storage.current_snapshot().unwrap();
    drop(storage);
    assert_eq!(open(dir.path()).current_snapshot().unwrap(), last);
}

#[test]
fn a_snapshot_after_a_restart_replaces_one_of_the_same_index() {
    let (dir, storage) = temporary(filled);
    for _ in 0..3 {
        storage.build_snapshot().run().unwrap();
    }
    let old = storage.current_snapshot().unwrap().unwrap();
    drop(storage);
    let storage = open(dir.path());
    let new = storage.build_snapshot().run().unwrap();
    assert_eq!(storage.current_snapshot().unwrap().as_ref(), Some(&new));
    // The new snapshot has a different name. Under the same name, a crash could leave new data with old metadata.
    assert_ne!(new.path, old.path);
    assert_eq!(names_in(&snapshots(dir.path())).len(), 2);
}

#[test]
fn incomplete_snapshot_files_are_removed_at_start() {
    let (dir, mut storage) = temporary(filled);
    let older = storage.build_snapshot().run().unwrap();
    let older_data = fs::read(&older.path).unwrap();
    let older_meta = fs::read(older.path.with_extension("meta")).unwrap();
    apply_op(&mut storage, mkdir("/n")).unwrap();
    let newest = storage.build_snapshot().run().unwrap();
    drop(storage);

    let folder = snapshots(dir.path());
    // Files after a kill at each step: before the removal of the older snapshot, while copying, while receiving, while
    // scanning the copy, and between the two renames.
    fs::write(&older.path, older_data).unwrap();
    fs::write(older.path.with_extension("meta"), older_meta).unwrap();
    fs::write(folder.join("building-123-0.tmp"), "half").unwrap();
    fs::write(folder.join("received-9.tmp"), "half").unwrap();
    fs::create_dir(folder.join("building-123-0.open")).unwrap();
    fs::write(folder.join("building-123-0.open/data.mdb"), "half").unwrap();
    let unnamed = "snapshot-00000000000000000099-00000000000000000003-000007";
    fs::write(folder.join(format!("{unnamed}.mdb")), "no meta").unwrap();
    fs::write(folder.join(format!("{unnamed}.new")), "half").unwrap();

    let storage = open(dir.path());
    assert_eq!(storage.current_snapshot().unwrap().as_ref(), Some(&newest));
    assert_eq!(names_in(&folder).len(), 2);
    let prepared = storage.prepare_install(newest).run().unwrap();
    drop(prepared);
}

#[test]
fn a_damaged_meta_file_is_an_error_that_names_the_file() {
    let (_dir, storage) = temporary(filled);
    let snapshot = storage.build_snapshot().run().unwrap();
    let path = snapshot.path.with_extension("meta");
    let whole = fs::read(&path).unwrap();
    let mut flipped = whole.clone();
    *flipped.last_mut().unwrap() ^= 1;
    for damaged in [&flipped[..], &whole[..whole.len() - 1], &whole[..4], &[]] {
        fs::write(&path, damaged).unwrap();
        let error = storage.current_snapshot().unwrap_err().to_string();
        assert!(error.contains(path.to_str().unwrap()), "{error}");
        assert!(error.contains("damaged"), "{error}");
    }
    fs::write(&path, whole).unwrap();
    assert_eq!(storage.current_snapshot().unwrap(), Some(snapshot));
}

#[test]
fn reading_the_newest_snapshot_never_fails_while_it_is_replaced() {
    let (_dir, storage) = temporary(filled);
    storage.build_snapshot().run().unwrap();
    std::thread::scope(|scope| {
        let builds: Vec<_> = (0..20).map(|_| storage.build_snapshot()).collect();
        let building = scope.spawn(|| {
            for build in builds {
                build.run().unwrap();
            }
        });
        while !building.is_finished() {
            assert!(storage.current_snapshot().unwrap().is_some());
        }
        building.join().unwrap();
    });
}

#[test]
fn concurrent_snapshot_builds_all_succeed() {
    let (_dir, storage) = temporary(filled);
    let builds = [storage.build_snapshot(), storage.build_snapshot()];
    let built: Vec<_> = std::thread::scope(|scope| {
        let threads = builds.map(|build| scope.spawn(|| build.run()));
        threads.map(|thread| thread.join().unwrap().unwrap()).into()
    });
    let current = storage.current_snapshot().unwrap().unwrap();
    assert!(built.contains(&current));
    assert_eq!(fs::metadata(&current.path).unwrap().len(), current.meta.bytes);
}

#[test]
fn a_snapshot_build_continues_when_the_state_is_replaced() {
    let (dir, mut storage) = temporary(filled);
    let all = dump(&storage);
    let own = storage.build_snapshot().run().unwrap();
    let late = storage.build_snapshot();
    let prepared = storage.prepare_install(own).run().unwrap();
    storage.install(prepared).unwrap();
    assert_eq!(generations(dir.path()), ["generation-1", "generation-2"]);
    assert_eq!(late.run().unwrap().meta.last_log_id, Some(log_id(2)));
    assert_eq!(generations(dir.path()), ["generation-2"]);
    assert_eq!(dump(&storage), all);
}
