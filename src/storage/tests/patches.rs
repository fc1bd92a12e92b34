//! `Stage` and `Write` by example. [`random`] compares them with a model of bytes.

use std::collections::BTreeSet;

use RefusalKind::{FailedPrecondition, InvalidArgument, NotFound};
use minfs_proto::ids::PATCHED_FROM;
use minfs_proto::limits::{MAX_EXTENTS, MAX_PIECES};

use super::golden::BUMP;
use super::golden_commands::{joined, nested};
use super::limits::{raise, reclaim_all};
use super::users::{assert_denied, with_users};
use super::*;
use crate::domain::command::{Handle, MountOp, Refusal, SessionGroup, Source, Write, WriteRange};
use crate::domain::patches::extents_of;
use crate::domain::pieces::runs_of_file;
use crate::domain::state::{EntryKind, Extent, Quota, SessionId, Time, WITH_MOUNTS, WriteState};
use crate::storage::codec;

mod random;

const MIB: u64 = 1 << 20;

/// A state with one session, and what DataServers would hold.
struct Mount {
    storage: Storage,
    session: SessionId,
    requests: u64,
    now_ms: i64,
    block_size: u64,
    stored: BTreeMap<BlockId, Vec<u8>>,
    dir: tempfile::TempDir,
}

impl Mount {
    /// It has the empty file `/f`.
    fn new(block_size: u64) -> Mount {
        let dir = tempfile::tempdir().unwrap();
        let mut storage = with_servers(dir.path());
        raise(&mut storage, WITH_MOUNTS);
        let opened = apply_op(&mut storage, ClientOp::Mount(MountOp::OpenSession).into());
        let Ok(Outcome::Created { inode }) = opened else {
            panic!("{opened:?}");
        };
        let mut mount = Mount {
            storage,
            session: SessionId(inode.0),
            requests: 0,
            now_ms: 2000,
            block_size,
            stored: BTreeMap::new(),
            dir,
        };
        mount.apply(touch("/f")).unwrap();
        mount
    }

    fn apply(&mut self, op: Op) -> Applied {
        self.now_ms += 1;
        let command = Command {
            max_file_size: op.decides_size().then_some(1 << 44),
            ..at(self.now_ms, op)
        };
        apply(&mut self.storage, &[command]).remove(0)
    }

    fn file(&self, raw: &str) -> Entry {
        find(&self.storage, raw).unwrap()
    }

    fn handle(&self, raw: &str) -> Handle {
        let (target, inode) = (target(raw), self.file(raw).inode);
        Handle { target, inode }
    }

    fn plan(&self) -> Option<AllocationPlan> {
        Some(AllocationPlan {
            block_size: self.block_size,
            replication: 2,
            servers: [1, 2, 3].map(ServerId).into(),
        })
    }

    /// An allocation whose bytes nobody reads.
    fn reserve(&mut self, raw: &str, length: u64) -> Result<Source, Refusal> {
        let (file, size, plan) = (self.handle(raw), length, self.plan());
        let (_, first) = allocated(Ok(self.apply(ClientOp::Stage { file, size, plan }.into())?));
        let (first, offset) = (BlockId(first), 0);
        Ok(Source::Staged {
            first,
            offset,
            length,
        })
    }

    /// Stages these bytes, and stores them.
    fn stage(&mut self, raw: &str, bytes: &[u8]) -> Source {
        let source = self.reserve(raw, bytes.len() as u64).unwrap();
        self.store(counters(&self.storage).next_block - 1, bytes);
        source
    }

    /// Stores the bytes of the run that has `block`.
    fn store(&mut self, block: u64, bytes: &[u8]) {
        let used = self.storage.reader().read(|view| view.run_of(BlockId(block)));
        let run = used.unwrap().unwrap().run;
        let blocks = bytes.chunks(run.block_size as usize).map(<[u8]>::to_vec);
        self.stored.extend(run.blocks().zip(blocks));
    }

    /// A Write that amends.
    fn change(&self, raw: &str, ranges: impl IntoIterator<Item = (u64, Source)>) -> Write {
        let range = |(offset, source)| WriteRange {
            offset: Some(offset),
            source,
        };
        Write {
            file: self.handle(raw),
            truncate: None,
            ranges: ranges.into_iter().map(range).collect(),
            extend_to: 0,
            amends: true,
            compacts: false,
            expected: Vec::new(),
            plan: self.plan(),
        }
    }

    fn cut(&self, raw: &str, size: u64) -> Write {
        let truncate = Some(size);
        Write {
            truncate,
            ..self.change(raw, [])
        }
    }

    /// Carries it out in the session.
    fn write(&mut self, write: Write) -> Applied {
        self.requests += 1;
        let group = SessionGroup {
            session: self.session,
            number: self.requests,
            ops: vec![ClientOp::Write(Box::new(write))],
            times: vec![Time::of_ms(self.now_ms)],
        };
        match self.apply(Op::Session(group)) {
            Ok(Outcome::Group(mut answers)) => answers.remove(0),
            other => panic!("{other:?}"),
        }
    }

    fn write_at(&mut self, raw: &str, offset: u64, source: Source) -> Applied {
        self.write(self.change(raw, [(offset, source)]))
    }

    fn runs(&self, file: &Entry) -> Vec<UsedRun> {
        self.storage
            .reader()
            .read(|view| runs_of_file(view, file))
            .unwrap()
    }

    /// The blocks of a file, as a reader gets them.
    fn blocks(&self, file: &Entry) -> Vec<Vec<u8>> {
        let read = |view: &StateView<'_>, used: &UsedRun, block: BlockId| {
            let stored = |block| {
                assert!(view.run_of(block).unwrap().is_some(), "block {block} is garbage");
                view.content(block)
                    .unwrap()
                    .unwrap_or_else(|| self.stored[&block].clone())
            };
            if !block.is_patched() {
                return stored(block);
            }
            let mut bytes = vec![0; used.bytes_of(block) as usize];
            for extent in extents_of(view, block).unwrap() {
                let (from, length) = (extent.stored_offset as usize, extent.length as usize);
                bytes[extent.offset as usize..][..length]
                    .copy_from_slice(&stored(extent.stored)[from..][..length]);
            }
            bytes
        };
        let runs = self.runs(file);
        let blocks = self.storage.reader().read(|view| {
            let of_run = |used| {
                UsedRun::clone(used)
                    .run
                    .blocks()
                    .map(move |block| read(view, used, block))
            };
            Ok(runs.iter().flat_map(of_run).collect())
        });
        blocks.unwrap()
    }

    fn read(&self, raw: &str) -> Vec<u8> {
        self.blocks(&self.file(raw)).concat()
    }

    /// The tables, which must be sound.
    fn tables(&self) -> soundness::Decoded {
        let tables = soundness::decoded(&dump(&self.storage));
        tables.assert_sound(&BTreeSet::new());
        tables
    }

    /// Deletes these files for good. Nothing may be left of any content.
    fn assert_all_goes(mut self, files: &[&str]) {
        for raw in files {
            let (target, recursive) = (target(raw), false);
            let _ = self.apply(ClientOp::DeleteForever { target, recursive }.into());
        }
        let (ended, through) = (vec![self.session], Stamp::PRESENT);
        self.apply(UpkeepOp::TidySessions { ended, through }.into())
            .unwrap();
        while let Ok(Outcome::Reclaimed { more: true, .. }) = self.apply(reclaim(100_000, Stamp::PRESENT)) {}
        let tables = soundness::decoded(&dump(&self.storage));
        let written = tables
            .runs
            .values()
            .find(|used| matches!(used.write, WriteState::Written { .. }));
        assert_eq!(
            (written, tables.extents.len(), tables.contents.len()),
            (None, 0, 0)
        );
        assert_hashed(&self.storage);
    }
}

fn inline(bytes: &[u8]) -> Source {
    Source::Content(bytes.to_vec().into())
}

fn plain(write: Write) -> Op {
    ClientOp::Write(Box::new(write)).into()
}

#[test]
fn a_hole_of_any_length_is_one_run() {
    let mut mount = Mount::new(4 * MIB);
    mount.write(mount.cut("/f", 1 << 40)).unwrap();
    assert_eq!(mount.runs(&mount.file("/f")).len(), 1);
    mount.write_at("/f", (1 << 39) + 5, inline(b"x")).unwrap();
    let (file, tables) = (mount.file("/f"), mount.tables());
    assert_eq!(
        (file.size, mount.runs(&file).len(), tables.extents.len()),
        (1 << 40, 3, 1)
    );
    let stored = mount.storage.reader().read(|view| view.runs_from(BlockId(0), 10));
    assert_eq!(stored.unwrap().len(), 1, "the upkeep sees only the stored block");
    assert!(!file.needs_rewrite());
    mount.assert_all_goes(&["/f"]);
}

#[test]
fn whole_blocks_stay_stored_and_make_one_piece() {
    let mut mount = Mount::new(4);
    for round in 0..20 {
        let source = mount.stage("/f", &[round; 12]);
        mount.write_at("/f", 12 * u64::from(round), source).unwrap();
    }
    let file = mount.file("/f");
    assert_eq!(
        (file.pieces().len(), file.is_patched(), file.size),
        (1, false, 240)
    );
}

#[test]
fn a_small_write_changes_few_records_until_its_block_is_fragmented() {
    let mut mount = Mount::new(4 * MIB);
    mount.write(mount.cut("/f", 8 * MIB)).unwrap();
    let offset = |index: usize| 4 * MIB + 2 * index as u64;
    for index in 1..MAX_EXTENTS {
        mount.write_at("/f", offset(index), inline(b"x")).unwrap();
    }
    let before = dump(&mount.storage);
    mount.write_at("/f", offset(0), inline(b"x")).unwrap();
    let changed = differences(&before, &dump(&mount.storage));
    // The new stored block, and the patched block before and after.
    assert_eq!(
        (changed["runs"], changed["extents"], changed.get("past")),
        (3, 2, None)
    );
    let one_more = mount.change("/f", [(offset(MAX_EXTENTS), inline(b"x"))]);
    let why = "the block at byte 4194304 has too many extents: /f";
    assert_refused(
        &mut mount.storage,
        vec![(plain(one_more.clone()), FailedPrecondition, why)],
    );

    let (old, whole) = (mount.file("/f"), mount.reserve("/f", 4 * MIB).unwrap());
    let mut compaction = Write {
        compacts: true,
        expected: vec![(4 * MIB, old.pieces()[0].first)],
        ..mount.change("/f", [(4 * MIB, whole)])
    };
    let why = "changed since the required version: /f";
    assert_refused(
        &mut mount.storage,
        vec![(plain(compaction.clone()), FailedPrecondition, why)],
    );
    compaction.expected[0].1 = old.pieces()[1].first;
    mount.write(compaction).unwrap();
    let new = mount.file("/f");
    assert_eq!((new.mtime(), new.stored()), (old.mtime(), old.stored()));
    assert_eq!(
        mount.tables().contents.len(),
        0,
        "an amendment frees blocks at once"
    );
    mount.write(one_more).unwrap();
}

#[test]
fn a_few_bytes_cannot_hold_a_whole_block() {
    let mut mount = Mount::new(4 * MIB);
    let whole = mount.reserve("/f", 4 * MIB).unwrap();
    mount.write_at("/f", 0, whole).unwrap();
    let mut cut = mount.cut("/f", 2);
    let why = "the block at byte 0 has too many extents: /f";
    assert_refused(
        &mut mount.storage,
        vec![(plain(cut.clone()), FailedPrecondition, why)],
    );
    cut.ranges = mount.change("/f", [(0, inline(b"ab"))]).ranges;
    mount.write(cut).unwrap();
    assert_eq!(mount.read("/f"), b"ab");
    // The short last block names a full one.
    let long = mount.reserve("/f", 4 * MIB).unwrap();
    mount.write_at("/f", 2, long).unwrap();
}

#[test]
fn runs_beyond_the_limit_are_folded() {
    let mut mount = Mount::new(1);
    let mut bytes = Vec::new();
    for round in 0..22 {
        let start = bytes.len() as u64;
        let part: Vec<u8> = (0..250).map(|index| 1 + (index + round) as u8 % 200).collect();
        let Source::Staged { first, .. } = mount.stage("/f", &part) else {
            unreachable!()
        };
        let ranges = (0..250).map(|offset| {
            (
                start + 2 * offset + 1,
                Source::Staged {
                    first,
                    offset,
                    length: 1,
                },
            )
        });
        mount.write(mount.change("/f", ranges)).unwrap();
        bytes.extend(part.iter().flat_map(|byte| [0, *byte]));
    }
    // The first Write after an open has enough work for all runs, too.
    for _ in 0..3 {
        let amends = false;
        mount
            .write(Write {
                amends,
                ..mount.change("/f", [(0, Source::Zeros(1))])
            })
            .unwrap();
    }
    reclaim_all(&mut mount.storage, Stamp::PRESENT);
    assert!(bytes.len() > MAX_PIECES && mount.runs(&mount.file("/f")).len() <= MAX_PIECES);
    assert!(mount.read("/f") == bytes);
    mount.tables();
    mount.assert_all_goes(&["/f"]);
}

#[test]
fn a_write_takes_only_whole_allocations_of_its_file() {
    let mut mount = Mount::new(4);
    mount.apply(touch("/g")).unwrap();
    mount.apply(mkdir("/d")).unwrap();
    let (own, foreign) = (mount.stage("/f", b"abcde"), mount.stage("/g", b"x"));
    let (f, g) = (mount.file("/f").inode.0, mount.handle("/g"));
    let half = Source::Staged {
        first: BlockId(1),
        offset: 0,
        length: 4,
    };
    let shared = Source::Shared {
        file: g,
        at: Stamp::PRESENT,
        offset: 0,
        length: 4,
    };
    let mut full = mount.change("/f", [(0, inline(b"x"))]);
    full.plan.as_mut().unwrap().servers.clear();
    let once = "the ranges must have each byte of the allocation at block 1 once: /f";
    let not_open = |block| format!("no staged write of inode {f} begins with block {block}: /f");
    let (of_other, not_staged) = (not_open(3), not_open(1));
    let cases = vec![
        (
            plain(mount.change("/f", [(0, foreign)])),
            NotFound,
            of_other.as_str(),
        ),
        (finalize_staged("/f", f, 5, 1), NotFound, not_staged.as_str()),
        (plain(mount.change("/f", [(0, half)])), InvalidArgument, once),
        (
            plain(mount.change("/f", [(0, own.clone()), (9, own.clone())])),
            InvalidArgument,
            once,
        ),
        (
            plain(mount.change("/f", [(0, own.clone()), (8, shared)])),
            FailedPrecondition,
            "only whole blocks can be shared: /f",
        ),
        (
            plain(mount.cut("/d", 1)),
            FailedPrecondition,
            "is a directory: /d",
        ),
        (
            plain(full),
            FailedPrecondition,
            "the MetaServers take no content now: stage it",
        ),
    ];
    assert_refused(&mut mount.storage, cases);
    let too_large = mount.write_at("/f", (1 << 44) - 4, own.clone()).unwrap_err();
    assert!(too_large.message.contains("17592186044417"), "{too_large}");
    mount.apply(rename("/f", "/d/f", Replace::No)).unwrap();
    mount.write_at("/d/f", 0, own).unwrap();
    assert_eq!(mount.read("/d/f"), b"abcde");
}

#[test]
fn a_write_needs_the_right_to_write_its_file_and_to_read_what_it_shares() {
    let mut mount = Mount::new(4);
    mount.storage = with_users(&mount.dir.path().join("users"));
    let (foreign, size, plan) = (mount.handle("/b/f"), 4, mount.plan());
    let shared = Source::Shared {
        file: foreign.clone(),
        at: Stamp::PRESENT,
        offset: 0,
        length: 4,
    };
    let ops = vec![
        ClientOp::Stage {
            file: foreign,
            size,
            plan,
        }
        .into(),
        plain(mount.cut("/b/f", 1)),
        plain(mount.change("/a/f", [(0, inline(b"x")), (4, shared)])),
    ];
    assert_denied(&mut mount.storage, "anna", ops);
}

#[test]
fn a_full_quota_allows_overwrites_and_bounds_what_is_staged() {
    let mut mount = Mount::new(MIB);
    let (bytes, files) = (Some(2 * MIB), None);
    let rules = ClientOp::SetRules {
        target: target("/"),
        quota: Some(Quota { bytes, files }),
        keeps_versions: None,
    };
    mount.apply(rules.into()).unwrap();
    mount.write(mount.cut("/f", 2 * MIB)).unwrap();
    let [first, second] = [(); 2].map(|()| mount.reserve("/f", 2 * MIB).unwrap());
    assert!(
        mount
            .reserve("/f", 1)
            .unwrap_err()
            .message
            .starts_with("quota exceeded")
    );
    let grown = mount.write_at("/f", 1, first.clone());
    assert!(grown.unwrap_err().message.starts_with("quota exceeded"));
    for source in [first, second] {
        mount.write_at("/f", 0, source).unwrap();
    }
    assert_eq!(mount.tables().directories[&1].reserved.all.bytes, 0);
}

#[test]
fn a_write_removes_what_was_computed_from_the_content() {
    let mut mount = Mount::new(8);
    let mut op = put("/f", b"abc", &[1, 2]);
    if let Op::Client(ClientOp::Put {
        checksums,
        attributes,
        ..
    }) = &mut op
    {
        let json = br#"{"tags":{"b":"1","a":"2"},"version":"v","content":{"etag":"e"}}"#;
        attributes.extended.insert("s3".to_owned(), Some(json.to_vec()));
        attributes.extended.insert("s3.parts".to_owned(), Some(vec![3]));
        *checksums = md5("5ca1ab1e");
    }
    mount.apply(op).unwrap();
    let about = |file: Entry| match file.kind {
        EntryKind::File { checksums, .. } => (checksums, file.attributes.extended),
        other => panic!("{other:?}"),
    };
    let (before, compacts) = (about(mount.file("/f")), true);
    mount
        .write(Write {
            compacts,
            ..mount.change("/f", [(0, inline(b"abc"))])
        })
        .unwrap();
    assert_eq!(about(mount.file("/f")), before);
    mount.write_at("/f", 1, inline(b"x")).unwrap();
    let rest = [("s3".to_owned(), br#"{"tags":{"b":"1","a":"2"}}"#.to_vec())];
    assert_eq!(about(mount.file("/f")), (Checksums::default(), rest.into()));
}

#[test]
fn old_clients_allocate_beside_a_mount_but_do_not_write_in_place() {
    let mut mount = Mount::new(4);
    mount.write_at("/f", 1, inline(b"ab")).unwrap();
    let inode = mount.file("/f").inode.0;
    let why = "a mount has changed it, so it cannot be overwritten in place: delete it first: /f";
    assert_refused(
        &mut mount.storage,
        vec![(finalize("/f", inode, 3), FailedPrecondition, why)],
    );
    let (_, first) = allocated(mount.apply(allocate("/f", 5, 4, &[1, 2])));
    mount.store(first, b"12345");
    mount.write_at("/f", 0, inline(b"x")).unwrap();
    assert_eq!(mount.read("/f"), b"xab");
    mount.apply(finalize("/f", inode, 5)).unwrap();
    assert_eq!(mount.read("/f"), b"12345");
    reclaim_all(&mut mount.storage, Stamp::PRESENT);
    assert_eq!(mount.tables().extents.len(), 0);
}

#[test]
fn the_replicas_of_a_file_are_those_of_its_extents() {
    let mut mount = Mount::new(4);
    let source = mount.stage("/f", b"abcdefgh");
    mount.write_at("/f", 1, source).unwrap();
    let (target, replicas) = (target("/f"), 3);
    mount
        .apply(ClientOp::SetReplicas { target, replicas }.into())
        .unwrap();
    let wanted: Vec<_> = mount
        .tables()
        .runs
        .values()
        .map(|used| used.run.replication)
        .collect();
    assert_eq!(wanted, [3; 3]);
    let why = format!("no file has block {PATCHED_FROM}");
    assert_refused(
        &mut mount.storage,
        vec![(move_replica(PATCHED_FROM, 1, 2), NotFound, &why)],
    );
}

#[test]
fn both_kinds_of_numbers_jump_with_an_epoch_and_never_meet() {
    let mut mount = Mount::new(4);
    let mut hole_after = |skip: u64, size: u64| {
        mount.apply(UpkeepOp::BeginEpoch { skip }.into()).unwrap();
        mount.apply(plain(mount.cut("/f", size))).unwrap();
        mount.file("/f").pieces().last().unwrap().first.0 - PATCHED_FROM
    };
    assert_eq!((hole_after(800, 4), hole_after(80, 8)), (100, 111));
    let skip = PATCHED_FROM - 2 - counters(&mount.storage).next_block;
    write_directly(&mount.storage, |tables| {
        let counters = tables.counters()?;
        let next_block = counters.next_block + skip;
        crate::domain::tables::Tables::put_counters(
            tables,
            Counters {
                next_block,
                ..counters
            },
        )
    });
    assert!(mount.apply(UpkeepOp::BeginEpoch { skip: 2 }.into()).is_err());
    assert!(mount.reserve("/f", 8).is_err() && mount.reserve("/f", 4).is_ok());
}

#[test]
fn the_records_of_patched_blocks_do_not_change() {
    let mut mount = Mount::new(4 * MIB);
    mount
        .write(mount.change("/f", [(2, inline(b"ab")), (9, inline(b"c"))]))
        .unwrap();
    mount.reserve("/f", 5).unwrap();
    let (server, assembles) = (ServerId(1), true);
    let op = Op::from(UpkeepOp::SetDataServerAssembles { server, assembles });
    mount.apply(op.clone()).unwrap();
    let (tables, key) = (dump(&mount.storage), PATCHED_FROM.to_be_bytes().to_vec());
    // 1 gaps, 2 lengths, 3 stored, 4 stored_offsets
    let extents = joined(&[
        b"\x0a\x02\x02\x05",
        b"\x12\x02\x02\x01",
        b"\x1a\x02\x01\x01",
        b"\x22\x02\x00\x02",
    ]);
    assert_eq!(tables["extents"], [(key.clone(), extents.clone())], "{BUMP}");
    let last = Extent {
        offset: 9,
        length: 1,
        stored: BlockId(1),
        stored_offset: 2,
    };
    assert_eq!(codec::decode_extents(&extents).unwrap()[1], last);
    assert!(codec::decode_extents(&extents[..12]).is_err());
    // 3 replication, 5 written_ms, 6 size
    assert_eq!(
        tables["runs"][1],
        (key, b"\x18\x02\x28\xd2\x0f\x30\x0a".to_vec()),
        "{BUMP}"
    );
    let (_, counters) = tables["meta"].iter().find(|(key, _)| key == b"counters").unwrap();
    // 10 for_write of an open write, 8 assembles, 24 patched_blocks
    assert!(tables["writes"][0].1.ends_with(b"\x50\x01"), "{BUMP}");
    assert!(tables["servers"][0].1.ends_with(b"\x40\x01"), "{BUMP}");
    assert!(counters.ends_with(b"\xc0\x01\x01"), "{BUMP}");
    // 1 version, 2 command { 1 time_ms, 4 caller, 50 set_data_server_assembles { 1 server, 2 assembles } }
    let golden = joined(&[
        b"\x08\x0d",
        &nested(0x12, &[b"\x08\x01\x22\x04anna", b"\x92\x03\x04\x08\x01\x10\x01"]),
    ]);
    let commands = [at(1, op)];
    assert_eq!(encoding::encode_batch(&commands), golden, "{BUMP}");
    assert_eq!(encoding::decode_batch(&golden).unwrap(), commands);
}

#[test]
fn the_commands_of_patched_blocks_do_not_change() {
    let file = Handle {
        target: target("/f"),
        inode: InodeId(7),
    };
    let plan = Some(AllocationPlan {
        block_size: 4,
        replication: 2,
        servers: vec![ServerId(3)],
    });
    // 1 target { 2 path }, 2 inode
    let handle = nested(0x0a, &[&nested(0x0a, &[b"\x12\x02/f"]), b"\x10\x07"]);
    let of_plan: &[u8] = b"\x08\x04\x10\x02\x1a\x01\x03";
    let sources = [
        inline(b"x"),
        Source::Staged {
            first: BlockId(1),
            offset: 2,
            length: 3,
        },
        Source::Zeros(4),
        Source::Shared {
            file: file.clone(),
            at: Stamp::PRESENT,
            offset: 5,
            length: 6,
        },
    ];
    let offsets = [None, Some(0), Some(1), Some(2)].into_iter();
    let write = Write {
        file: file.clone(),
        truncate: Some(0),
        ranges: offsets
            .zip(sources)
            .map(|(offset, source)| WriteRange { offset, source })
            .collect(),
        extend_to: 9,
        amends: true,
        compacts: true,
        expected: vec![(1, BlockId(2))],
        plan: plan.clone(),
    };
    // 1 file, 2 truncate, 3 ranges { 1 offset, 2 content, 3 staged, 4 zeros, 5 shared }, 4 extend_to, 5 amends, 6 compacts,
    // 7 expected, 8 plan
    let of_write = joined(&[
        &handle,
        b"\x10\x00",
        &nested(0x1a, &[b"\x12\x01x"]),
        &nested(
            0x1a,
            &[b"\x08\x00", &nested(0x1a, &[b"\x08\x01\x10\x02\x18\x03"])],
        ),
        &nested(0x1a, &[b"\x08\x01\x20\x04"]),
        &nested(
            0x1a,
            &[b"\x08\x02", &nested(0x2a, &[&handle, b"\x18\x05\x20\x06"])],
        ),
        b"\x20\x09\x28\x01\x30\x01",
        &nested(0x3a, &[b"\x08\x01\x10\x02"]),
        &nested(0x42, &[of_plan]),
    ]);
    // 1 file, 2 size, 3 plan
    let of_stage = joined(&[&handle, b"\x10\x05", &nested(0x1a, &[of_plan])]);
    // 27 stage, 28 write
    let stage = ClientOp::Stage { file, size: 5, plan }.into();
    for (op, tag, bytes) in [(stage, b"\xda", of_stage), (plain(write), b"\xe2", of_write)] {
        let client = nested(0x2a, &[tag, &nested(0x01, &[&bytes])]);
        let golden = joined(&[b"\x08\x0d", &nested(0x12, &[b"\x08\x01\x22\x04anna", &client])]);
        let commands = [at(1, op)];
        assert_eq!(encoding::encode_batch(&commands), golden, "{BUMP}");
        assert_eq!(encoding::decode_batch(&golden).unwrap(), commands);
    }
}
