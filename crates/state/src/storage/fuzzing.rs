//! Fuzz targets of the storage, see `minfs::fuzzing`.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

use minfs_proto::ids::{InodeId, ServerId};
use minfs_proto::raft as pb;
use prost::Message;
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_64;

use super::snapshot::{SnapshotFile, decode_meta, encode_meta};
pub use super::testing::target;
use super::testing::{
    allocation, command_at, link, log_record, mkdir, plan_of, register_server, remove, rename, snapshot_of,
    storage_options, touch,
};
use super::{RecordContent, Storage};
use crate::domain::command::{AttributeChange, ClientOp, Command, Condition, Op, Replace, UpkeepOp};
use crate::domain::state::{Checksums, ServerStatus, Stamp};
use crate::encoding::{decode_batch, encode_batch};

/// Decodes a batch of the log. Checks that encoding and decoding it again gives the same commands, and that the storage
/// applies it twice without an error.
pub fn command(data: &[u8]) {
    let Ok(commands) = decode_batch(data) else { return };
    let again = decode_batch(&encode_batch(&commands));
    assert_eq!(again.as_ref(), Ok(&commands));
    let (_dir, mut storage) = sample_state();
    for index in 2..4 {
        let mut record = log_record(index, &[]);
        record.content = RecordContent::Batch(data.to_vec().into());
        let answers = storage.apply(&[record]);
        let answers =
            answers.unwrap_or_else(|error| panic!("a committed entry must not stop the node: {error}"));
        assert_eq!(answers[0].len(), commands.len());
    }
}

/// Installs a received snapshot. The first input byte, modulo 5, selects the case: a valid snapshot (0), the rest of
/// the input as the snapshot's metadata (1), or data that is truncated (2), extended (3) or altered (4). Checks that
/// the storage installs a valid snapshot, and that it refuses an invalid snapshot without leaving files behind.
pub fn snapshot(data: &[u8]) {
    let Some((how, rest)) = data.split_first() else {
        return;
    };
    meta_file(rest);
    if how % 5 == 1 && pb::SnapshotMeta::decode(rest).is_err() {
        return;
    }
    let (built, mut content) = good_snapshot().clone();
    let mut meta = built.clone();
    let (dir, mut storage) = empty();
    let path = dir.path().join("raft/snapshots/incoming-1.tmp");
    let at = rest
        .iter()
        .take(8)
        .fold(0, |at, byte| at * 256 + usize::from(*byte))
        % content.len();
    match how % 5 {
        0 => {}
        1 => meta = pb::SnapshotMeta::decode(rest).expect("decoded before"),
        2 => content.truncate(at),
        3 => content.extend_from_slice(&rest[..rest.len().min(1)]),
        _ => content[at] ^= rest.last().copied().unwrap_or_default(),
    }
    let matches_meta = (content.len() as u64, xxh3_64(&content)) == (meta.bytes, meta.checksum);
    fs::write(&path, &content).expect("cannot write the snapshot");
    let received = SnapshotFile { meta, path };
    let before = names(&dir.path().join("raft/snapshots"));
    match storage.prepare_install(received.clone()).run() {
        Ok(prepared) => {
            assert!(matches_meta);
            storage
                .install(prepared)
                .expect("cannot install a verified snapshot");
            assert!(!received.path.exists(), "the snapshot must have its final name");
        }
        Err(_) => {
            assert!(
                received.meta != built || !matches_meta,
                "a sound snapshot is refused"
            );
            assert_eq!(names(&dir.path().join("raft/snapshots")), before);
        }
    }
    // Whether the snapshot was installed or refused, the storage must still be able to apply entries.
    let answers = storage.apply(&[log_record(2, &sample_commands())]);
    assert!(answers.is_ok(), "{answers:?}");
}

/// Returns the metadata and the data of a valid snapshot.
fn good_snapshot() -> &'static (pb::SnapshotMeta, Vec<u8>) {
    static GOOD: OnceLock<(pb::SnapshotMeta, Vec<u8>)> = OnceLock::new();
    GOOD.get_or_init(|| {
        let (_dir, storage) = sample_state();
        let built = storage.build_snapshot().run().expect("cannot build a snapshot");
        let content = fs::read(built.path).expect("cannot read the snapshot");
        (built.meta, content)
    })
}

/// Decodes the `.meta` file of a snapshot. Checks that encoding and decoding give the same metadata, and that a changed
/// byte is an error.
fn meta_file(bytes: &[u8]) {
    let path = Path::new("snapshot.meta");
    let _ = decode_meta(path, bytes);
    if let Ok(meta) = pb::SnapshotMeta::decode(bytes) {
        let mut file = encode_meta(&meta);
        assert!(decode_meta(path, &file).is_ok_and(|again| again == meta));
        let middle = file.len() / 2;
        file[middle] ^= 1;
        assert!(decode_meta(path, &file).is_err());
    }
}

fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("cannot read the directory");
    let mut names: Vec<_> = entries
        .map(|entry| {
            entry
                .expect("cannot read the directory")
                .file_name()
                .to_string_lossy()
                .into_owned()
        })
        .collect();
    names.sort();
    names
}

/// Creates an empty state. Its files are in memory if the system has `/dev/shm`.
fn empty() -> (TempDir, Storage) {
    let memory = Path::new("/dev/shm");
    let dir = if memory.is_dir() {
        TempDir::new_in(memory)
    } else {
        TempDir::new()
    };
    let dir = dir.expect("cannot create a directory");
    let options = storage_options(dir.path(), 16 << 20);
    let storage = Storage::open(&options).expect("cannot open an empty directory");
    (dir, storage)
}

/// Creates a state and applies [`sample_commands`] to it.
fn sample_state() -> (TempDir, Storage) {
    let (dir, mut storage) = empty();
    let applied = storage.apply(&[log_record(1, &sample_commands())]);
    applied.expect("cannot apply valid commands");
    (dir, storage)
}

/// Commands that create at least one record in most tables.
pub fn sample_commands() -> Vec<Command> {
    let mut ops = vec![register(1), register(2), register(3)];
    ops.push(Op::Upkeep(UpkeepOp::SetDataServerStatus {
        server: ServerId(3),
        status: ServerStatus::Unhealthy,
    }));
    ops.extend([
        mkdir("/d"),
        mkdir("/d/e"),
        touch("/d/f"),
        link("/link", "d/../d/f"),
        allocate("/d/f", 10, false),
        Op::Client(ClientOp::Finalize {
            target: target("/link"),
            inode: InodeId(4),
            size: 9,
            checksums: Checksums {
                md5: "5".repeat(32),
                crc32c: Some(3),
            },
            staged: None,
            attributes: AttributeChange::default(),
            condition: Condition::Any,
            block_checksums: Vec::new(),
        }),
        snapshot_of("before", Stamp::PRESENT),
        rename("/d/f", "/d/e/g", Replace::Yes),
        allocate("/d/f", 20, true),
        allocate("/open", 5, false),
        mkdir("/gone"),
        touch("/gone/x"),
        remove("/gone", true),
        Op::Upkeep(UpkeepOp::AddServedTime { ms: 600_000 }),
    ]);
    ops.into_iter()
        .map(|op| Command {
            caller: "anna".into(),
            ..command_at(1_700_000_000_000, op)
        })
        .collect()
}

fn register(n: u32) -> Op {
    register_server(&format!("ds-{n}"), &format!("ds-{n}:8000"))
}

fn allocate(raw: &str, size: u64, staged: bool) -> Op {
    let plan = plan_of(4, 2, &[1, 2, 3]);
    Op::Client(allocation(target(raw), size, Some(plan), staged))
}
