//! Changed and missing bytes in a node's files. The storage must find them, log them and never serve them. It
//! replaces a damaged state by an empty one, which openraft then fills, and refuses a damaged snapshot.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::process::Command as Process;

use super::*;

/// A state with 500 files, whose names the tests find in the data file.
fn filled(dir: &Path) -> Storage {
    let mut storage = with_servers(dir);
    let many: Vec<_> = (0..500)
        .map(|n| at(n, touch(&format!("/a-file-whose-name-is-long-{n:05}"))))
        .collect();
    apply(&mut storage, &many);
    storage
}

fn data_of(storage: &Storage) -> PathBuf {
    storage.reader().file()
}

pub(super) fn edit(path: &Path, edit: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    edit(&mut bytes);
    fs::write(path, bytes).unwrap();
}

/// Checks that the state was replaced by an empty, sound one in a new generation.
#[track_caller]
fn assert_rebuilt(dir: &Path, what: &str) {
    let storage = open(dir);
    assert_eq!(storage.progress().unwrap().applied, None, "{what}");
    assert_eq!(paths(&storage), Vec::<String>::new(), "{what}");
    assert_hashed(&storage);
    let mut names: Vec<_> = fs::read_dir(dir.join("lmdb"))
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    assert_eq!(names, ["STATE", "generation-2"], "{what}");
}

type Damage<'a> = &'a dyn Fn(&mut Vec<u8>);

#[test]
fn a_damaged_state_is_rebuilt_at_the_next_start() {
    let last_record = |bytes: &Vec<u8>| {
        let name = b"a-file-whose-name-is-long-00321";
        bytes
            .windows(name.len())
            .rposition(|window| window == name)
            .unwrap()
    };
    let damages: [(&str, Damage<'_>); 6] = [
        ("a flipped bit in a name", &|bytes| {
            let at = last_record(bytes);
            bytes[at + 20] ^= 1;
        }),
        ("a flipped bit in a value", &|bytes| {
            let at = last_record(bytes);
            bytes[at + 31 + 4] ^= 0x10;
        }),
        ("a meta page that is none", &|bytes| bytes[16] ^= 0xff),
        ("the second meta page, too", &|bytes| bytes[4096 + 16] ^= 0xff),
        ("half of the file", &|bytes| bytes.truncate(bytes.len() / 2)),
        ("nothing but the meta pages", &|bytes| bytes.truncate(8192)),
    ];
    for (what, damage) in damages {
        for clean in [false, true] {
            let (dir, storage) = temporary(filled);
            let data = data_of(&storage);
            if clean {
                storage.close().unwrap();
            } else {
                drop(storage);
            }
            edit(&data, damage);
            assert_rebuilt(dir.path(), what);
        }
    }
}

#[test]
fn without_verification_a_damaged_state_is_opened_but_has_no_snapshot() {
    let (dir, storage) = temporary(filled);
    let data = data_of(&storage);
    storage.close().unwrap();
    edit(&data, |bytes| {
        let name = b"a-file-whose-name-is-long-00321";
        let at = bytes.windows(name.len()).rposition(|window| window == name);
        bytes[at.unwrap()] = b'A';
    });
    let unverified = StorageOptions {
        verify: false,
        ..options(dir.path())
    };
    let storage = Storage::open(&unverified).unwrap();
    assert!(storage.progress().unwrap().applied.is_some());
    let (_, scan) = storage.reader().scan(|_| ()).unwrap();
    assert_ne!(scan.recorded, Some(scan.computed));
    // No snapshot is built from it, so the log is not purged. The next start does not use it.
    let error = storage.build_snapshot().run().unwrap_err().to_string();
    assert!(
        error.contains(data.to_str().unwrap()) && error.contains("is damaged: its records have the hash"),
        "{error}"
    );
    assert_eq!(storage.current_snapshot().unwrap(), None);
    drop(storage);
    let storage = Storage::open(&unverified).unwrap();
    assert_eq!(storage.progress().unwrap().applied, None);
}

/// Opens the state as a node does. Every state counts as a large one.
fn open_verify_later(dir: &Path) -> Result<(Storage, Option<UnverifiedState>), StorageError> {
    Storage::open_verify_later(&options(dir), 0)
}

#[test]
fn a_large_state_that_was_closed_is_verified_while_in_use() {
    let dir = tempfile::tempdir().unwrap();
    filled(dir.path()).close().unwrap();
    let size = fs::metadata(data_of(&open(dir.path()))).unwrap().len();
    // After a kill it is verified first.
    let (storage, unverified) = open_verify_later(dir.path()).unwrap();
    assert!(unverified.is_none());
    storage.close().unwrap();
    // A small state is verified first.
    let (storage, unverified) = Storage::open_verify_later(&options(dir.path()), size).unwrap();
    assert!(unverified.is_none());
    storage.close().unwrap();
    let (mut storage, unverified) = open_verify_later(dir.path()).unwrap();
    let unverified = unverified.unwrap();
    apply(&mut storage, &[at(1000, touch("/meanwhile"))]);
    unverified.verify().unwrap();
    // The verification also works after another state has replaced this one.
    let snapshot = storage.build_snapshot().run().unwrap();
    let prepared = storage.prepare_install(snapshot).run().unwrap();
    storage.install(prepared).unwrap();
    unverified.verify().unwrap();
    assert_hashed(&storage);
}

#[test]
fn a_large_damaged_state_is_found_while_in_use_and_rebuilt_at_the_next_start() {
    let (dir, storage) = temporary(filled);
    let data = data_of(&storage);
    storage.close().unwrap();
    let flip = |bytes: &mut Vec<u8>| {
        let name = b"a-file-whose-name-is-long-00321";
        let at = bytes.windows(name.len()).rposition(|window| window == name);
        bytes[at.unwrap()] ^= 1;
    };
    edit(&data, flip);
    let (storage, unverified) = open_verify_later(dir.path()).unwrap();
    let error = unverified.unwrap().verify().unwrap_err().to_string();
    assert!(
        error.contains(data.to_str().unwrap()) && error.contains("is damaged: its records have the hash"),
        "{error}"
    );
    // Also after a clean stop.
    storage.close().unwrap();
    let (storage, unverified) = open_verify_later(dir.path()).unwrap();
    assert!(unverified.is_none());
    assert_eq!(storage.progress().unwrap().applied, None);
}

#[test]
fn a_damaged_state_is_kept_while_its_snapshot_is_damaged() {
    let (dir, storage) = temporary(filled);
    let data = data_of(&storage);
    let snapshot = storage.build_snapshot().run().unwrap().path;
    storage.close().unwrap();
    let whole = fs::read(&snapshot).unwrap();
    edit(&snapshot, |bytes| bytes.truncate(4096));
    // The state is sound and is used. The verification then finds the damaged snapshot.
    let (storage, unverified) = open_verify_later(dir.path()).unwrap();
    let error = unverified.unwrap().verify().unwrap_err().to_string();
    assert!(
        error.contains(snapshot.to_str().unwrap()) && error.contains("move its data directory away"),
        "{error}"
    );
    storage.close().unwrap();
    // Now the state is damaged, too: the start fails, and the files stay.
    for page in [16, 4096 + 16] {
        edit(&data, |bytes| bytes[page] ^= 0xff);
    }
    let error = open_verify_later(dir.path()).err().unwrap().to_string();
    assert!(error.contains(snapshot.to_str().unwrap()), "{error}");
    assert!(data.exists());
    fs::write(&snapshot, whole).unwrap();
    let (storage, _) = open_verify_later(dir.path()).unwrap();
    assert_eq!(storage.progress().unwrap().applied, None);
    assert!(!data.exists());
}

#[test]
fn the_hashes_of_all_parts_add_up_to_the_state_hash() {
    let (_dir, storage) = temporary(filled);
    let whole = storage.reader().scan(|_| ()).unwrap().1;
    for parts in [1, 2, 3, 8, 1000] {
        let sum = storage.reader().read(|view| {
            let first = view.scan_part(0, parts, |_| ())?;
            (1..parts).try_fold(first, |sum, n| Ok(sum.merge(view.scan_part(n, parts, |_| ())?)))
        });
        assert_eq!(sum.unwrap(), whole, "{parts} parts");
    }
}

#[test]
fn a_crash_during_verification_counts_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    drop(filled(dir.path()));
    // Write the marker file that a crash during the verification would leave.
    fs::write(dir.path().join("lmdb/VERIFYING"), "generation-1\n").unwrap();
    assert_rebuilt(dir.path(), "marked");
}

#[test]
fn a_mark_of_a_removed_generation_is_ignored() {
    let (dir, storage) = temporary(filled);
    let all = dump(&storage);
    drop(storage);
    let mark = dir.path().join("lmdb/VERIFYING");
    fs::write(&mark, "generation-7\n").unwrap();
    assert_eq!(dump(&open(dir.path())), all);
    assert!(!mark.exists());
}

#[test]
fn a_diverged_state_is_not_opened_again() {
    let (dir, storage) = temporary(filled);
    storage
        .reader()
        .mark_diverged("it differs since index 7")
        .unwrap();
    storage.close().unwrap();
    for _ in 0..2 {
        let error = Storage::open(&options(dir.path())).err().unwrap().to_string();
        assert!(
            error.contains("lmdb/REFUSED: it differs since index 7"),
            "{error}"
        );
    }
    fs::remove_file(dir.path().join("lmdb/REFUSED")).unwrap();
    assert!(open(dir.path()).progress().unwrap().applied.is_some());
}

#[test]
fn a_damaged_snapshot_prevents_the_start_and_the_state_stays() {
    let (dir, storage) = temporary(filled);
    let all = dump(&storage);
    let snapshot = storage.build_snapshot().run().unwrap();
    storage.close().unwrap();
    let whole = fs::read(&snapshot.path).unwrap();
    let damages: [Damage<'_>; 3] = [
        &|bytes| {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
        },
        &|bytes| bytes.truncate(4096),
        &|bytes| bytes.clear(),
    ];
    // The damage must also be detected when the state has to be rebuilt from the snapshot.
    fs::write(dir.path().join("lmdb/VERIFYING"), "generation-1\n").unwrap();
    for damage in damages {
        edit(&snapshot.path, damage);
        let error = Storage::open(&options(dir.path())).err().unwrap().to_string();
        assert!(error.contains(snapshot.path.to_str().unwrap()), "{error}");
        assert!(
            error.contains("is damaged") && error.contains("move its data directory away"),
            "{error}"
        );
        fs::write(&snapshot.path, &whole).unwrap();
    }
    fs::remove_file(dir.path().join("lmdb/VERIFYING")).unwrap();
    assert_eq!(dump(&open(dir.path())), all);
}

/// A snapshot with a correct checksum and damaged records, as from a server that does not verify them.
#[test]
fn a_snapshot_of_a_damaged_state_is_refused() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let snapshot = filled(dirs[0].path()).build_snapshot().run().unwrap();
    let path = dirs[1].path().join("received");
    fs::copy(&snapshot.path, &path).unwrap();
    edit(&path, |bytes| {
        let name = b"a-file-whose-name-is-long-00321";
        let at = bytes.windows(name.len()).position(|window| window == name);
        bytes[at.unwrap()] = b'A';
    });
    let mut meta = snapshot.meta;
    meta.checksum = xxhash_rust::xxh3::xxh3_64(&fs::read(&path).unwrap());
    let storage = open(dirs[1].path());
    let received = snapshot::SnapshotFile {
        meta,
        path: path.clone(),
    };
    let error = storage.prepare_install(received).run().err().unwrap().to_string();
    assert!(
        error.contains(path.to_str().unwrap()) && error.contains("is damaged: its records have the hash"),
        "{error}"
    );
    assert!(path.exists() && !dirs[1].path().join("lmdb/generation-2").exists());
    assert_eq!(storage.current_snapshot().unwrap(), None);
}

/// In the process that [`a_node_recovers_from_any_flipped_byte`] starts: opens the directory and checks the state.
fn open_and_check(dir: &Path) {
    let storage = open(dir);
    let applied = storage.progress().unwrap().applied.map_or(0, |last| last.index);
    assert_hashed(&storage);
    // The state has either all files of the test or none.
    let names = paths(&storage);
    assert_eq!(names.len(), if applied == 0 { 0 } else { 500 });
    // The storage still applies commands.
    let mut storage = storage;
    apply_op(&mut storage, mkdir("/more")).unwrap();
    assert_hashed(&storage);
    storage.build_snapshot().run().unwrap();
}

/// Flips single bytes in all parts of the file, each in a new copy. LMDB can crash on them, so each copy is opened in a
/// process of its own. After a crash the next start must rebuild the state.
#[test]
fn a_node_recovers_from_any_flipped_byte() {
    if let Some(dir) = std::env::var_os("MINFS_TEST_DAMAGED") {
        return open_and_check(Path::new(&dir));
    }
    let (dir, storage) = temporary(filled);
    let data = data_of(&storage);
    storage.close().unwrap();
    let whole = fs::read(&data).unwrap();
    let relative = data.strip_prefix(dir.path()).unwrap();
    let start = |dir: &Path| {
        Process::new(std::env::current_exe().unwrap())
            .args(["--exact", std::thread::current().name().unwrap()])
            .env("MINFS_TEST_DAMAGED", dir)
            .env_remove("RUST_LOG")
            .output()
            .unwrap()
    };
    let mut crashed = 0;
    let mut refused = 0;
    let pages = whole.len() / 4096;
    assert!(pages > 10, "{pages} pages");
    // In each page: the header, the list of records, and the records.
    let places =
        (0..pages).flat_map(|page| [10, 12, 18, 2_300 + 97 * page % 1_700].map(|at| page * 4096 + at));
    for at in places {
        let copy = tempfile::tempdir().unwrap();
        fs::create_dir_all(copy.path().join(relative).parent().unwrap()).unwrap();
        fs::copy(dir.path().join("lmdb/STATE"), copy.path().join("lmdb/STATE")).unwrap();
        let mut bytes = whole.clone();
        bytes[at] ^= 0x55;
        fs::write(copy.path().join(relative), bytes).unwrap();
        let first = start(copy.path());
        if first.status.success() {
            continue;
        }
        match first.status.signal() {
            Some(_) => crashed += 1,
            None => refused += 1,
        }
        // The first start crashed or could not build a snapshot. The second start must rebuild the state.
        let second = start(copy.path());
        assert!(
            second.status.success(),
            "byte {at}: first {first:?}, then {second:?}"
        );
    }
    println!(
        "{crashed} crashes over {} flipped bytes, {refused} snapshots refused",
        pages * 4
    );
}
