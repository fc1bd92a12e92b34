//! `Stage` and `Write`: [`examples`], [`random`] ones beside a model of bytes, and their [`golden`] bytes. This file has what they share.

use std::collections::BTreeSet;

use minfs_proto::ids::PATCHED_FROM;

use crate::domain::blocks::extents::extents_of;
use crate::domain::blocks::pieces::runs_of_file;
use crate::domain::command::{Handle, MountOp, Refusal, SessionGroup, Source, Write, WriteRange};
use crate::domain::formats::WITH_MOUNTS;
use crate::domain::state::{SessionId, Time, WriteState};
use crate::storage::tests::limits::raise;
use crate::storage::tests::*;

mod aging;
mod aligned;
mod examples;
mod golden;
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
    /// Creates a mount on a new state that contains the empty file `/f`.
    fn new(block_size: u64) -> Mount {
        let (dir, mut storage) = temporary(with_servers);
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
        let target = target(raw);
        let inode = self.file(raw).inode;
        Handle { target, inode }
    }

    fn plan(&self) -> Option<AllocationPlan> {
        Some(plan_of(self.block_size, 2, &[1, 2, 3]))
    }

    /// An allocation whose bytes nobody reads.
    fn reserve(&mut self, raw: &str, length: u64) -> Result<Source, Refusal> {
        let file = self.handle(raw);
        let size = length;
        let plan = self.plan();
        let (_, first) = allocated(Ok(self.apply(
            ClientOp::Stage {
                ahead: false,
                file,
                size,
                plan,
                wishes: Default::default(),
            }
            .into(),
        )?));
        let first = BlockId(first);
        let offset = 0;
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
            ranges: ranges.into_iter().map(range).collect(),
            amends: true,
            plan: self.plan(),
            ..empty_write(self.handle(raw))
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
            sent_ms: 0,
            returned: Default::default(),
            expected: Default::default(),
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
        self.storage.read(|view| runs_of_file(view, file))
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
                let from = extent.stored_offset as usize;
                let length = extent.length as usize;
                bytes[extent.offset as usize..][..length]
                    .copy_from_slice(&stored(extent.stored)[from..][..length]);
            }
            bytes
        };
        let runs = self.runs(file);
        self.storage.read(|view| {
            let of_run = |used| {
                UsedRun::clone(used)
                    .run
                    .blocks()
                    .map(move |block| read(view, used, block))
            };
            Ok(runs.iter().flat_map(of_run).collect())
        })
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
            let target = target(raw);
            let recursive = false;
            let _ = self.apply(ClientOp::DeleteForever { target, recursive }.into());
        }
        let ended = vec![self.session];
        let through = Stamp::PRESENT;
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
