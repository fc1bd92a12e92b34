//! Random Writes, among the other changes of content, are compared with plain bytes: those of the present, and those of each
//! snapshot. After each step the references must be right, and in the end nothing may be left.

use proptest::prelude::*;
use proptest::sample::{Index, select};

use super::*;

const FILES: [&str; 3] = ["/f", "/g", "/h"];
const BLOCK: usize = 4;

type Files = BTreeMap<&'static str, Vec<u8>>;

#[derive(Clone, Debug)]
enum Bytes {
    Inline(usize),
    Staged(usize),
    Zeros(usize),
    /// From this block on, so many blocks: of the present, or of a snapshot.
    Shared(&'static str, Option<Index>, usize, usize),
}

#[derive(Clone, Debug)]
enum Step {
    Write {
        truncate: Option<usize>,
        ranges: Vec<(Option<usize>, Bytes)>,
        extend_to: usize,
        amends: bool,
    },
    Compact(Index, Index),
    /// So many bytes, in blocks of this size.
    Put(usize, u64),
    Join(&'static str, &'static str),
    CopyOf(&'static str),
    RemoveAndRestore,
    Snapshot,
    DeleteSnapshot(Index),
    Expire(u32),
    Wait,
}

fn a_range() -> impl Strategy<Value = (Option<usize>, Bytes)> {
    let offset = prop_oneof![0..30_usize, (0..8_usize).prop_map(|block| block * BLOCK)];
    let shared = (select(&FILES[..]), any::<Option<Index>>(), 0..3_usize, 1..4_usize);
    let bytes = prop_oneof![
        3 => (0..7_usize).prop_map(Bytes::Inline),
        3 => (1..14_usize).prop_map(Bytes::Staged),
        1 => (0..14_usize).prop_map(Bytes::Zeros),
        1 => shared.prop_map(|(file, at, first, count)| Bytes::Shared(file, at, first, count)),
    ];
    (prop::option::weighted(0.85, offset), bytes)
}

fn a_step() -> impl Strategy<Value = Step> {
    let file = || select(&FILES[..]);
    let size = || prop::option::weighted(0.2, 0..40_usize);
    let write = (
        size(),
        prop::collection::vec(a_range(), 0..4),
        size(),
        prop::bool::weighted(0.8),
    );
    prop_oneof![
        16 => write.prop_map(|(truncate, ranges, end, amends)| Step::Write { truncate, ranges, extend_to: end.unwrap_or(0), amends }),
        2 => any::<(Index, Index)>().prop_map(|(from, length)| Step::Compact(from, length)),
        1 => (1..20_usize, select(&[3, 4, 8][..])).prop_map(|(size, block)| Step::Put(size, block)),
        1 => (file(), file()).prop_map(|(first, second)| Step::Join(first, second)),
        1 => file().prop_map(Step::CopyOf),
        1 => Just(Step::RemoveAndRestore),
        1 => Just(Step::Snapshot),
        1 => any::<Index>().prop_map(Step::DeleteSnapshot),
        2 => (1..20_u32).prop_map(Step::Expire),
        1 => Just(Step::Wait),
    ]
}

struct Model {
    mount: Mount,
    files: Files,
    snapshots: Vec<(Stamp, Files)>,
    last_byte: u8,
}

impl Model {
    fn new_bytes(&mut self, count: usize) -> Vec<u8> {
        let next = |_| {
            self.last_byte = self.last_byte % 250 + 1;
            self.last_byte
        };
        (0..count).map(next).collect()
    }

    fn file_at(&self, raw: &str, at: Stamp) -> Entry {
        let find =
            |view: &StateView<'_>| tree::find(view, Demand::UNCHECKED, &target(raw), at, LastLink::Keep);
        self.mount.storage.read(find).unwrap().unwrap()
    }

    /// The source of a range, and its bytes.
    fn source(&mut self, raw: &str, bytes: &Bytes) -> (Source, Vec<u8>) {
        match *bytes {
            Bytes::Inline(count) | Bytes::Staged(count) => {
                let new = self.new_bytes(count);
                match bytes {
                    Bytes::Inline(_) => (inline(&new), new),
                    _ => (self.mount.stage(raw, &new), new),
                }
            }
            Bytes::Zeros(count) => (Source::Zeros(count as u64), vec![0; count]),
            Bytes::Shared(other, moment, first, count) => {
                let snapshot = moment
                    .filter(|_| !self.snapshots.is_empty())
                    .map(|index| index.get(&self.snapshots));
                let (at, files) = snapshot.map_or((Stamp::PRESENT, &self.files), |(at, files)| (*at, files));
                let target = target(other);
                let inode = self.file_at(other, at).inode;
                let [start, end] = [first, first + count].map(|block| files[other].len().min(block * BLOCK));
                let file = Handle { target, inode };
                let offset = start as u64;
                let length = (end - start) as u64;
                (
                    Source::Shared {
                        file,
                        at,
                        offset,
                        length,
                    },
                    files[other][start..end].to_vec(),
                )
            }
        }
    }

    fn write(&mut self, raw: &'static str, mut write: Write, ranges: &[(Option<usize>, Bytes)]) {
        let mut expected = self.files[raw].clone();
        let old = self.mount.file(raw);
        expected.resize(write.truncate.unwrap_or(old.size) as usize, 0);
        // Whether the shared bytes would be whole blocks, if all blocks had one size.
        let mut is_aligned = true;
        for (offset, bytes) in ranges {
            let (source, mut new) = self.source(raw, bytes);
            let start = offset.unwrap_or(expected.len());
            match source {
                Source::Zeros(_) => new.truncate(expected.len().saturating_sub(start)),
                Source::Shared { .. } => {
                    is_aligned &=
                        start % BLOCK == 0 && (new.len() % BLOCK == 0 || start + new.len() >= expected.len());
                }
                Source::Content(_) | Source::Staged { .. } => {}
            }
            if !new.is_empty() {
                expected.resize(expected.len().max(start + new.len()), 0);
                expected[start..][..new.len()].copy_from_slice(&new);
            }
            let offset = offset.map(|offset| offset as u64);
            write.ranges.push(WriteRange { offset, source });
        }
        expected.resize(expected.len().max(write.extend_to as usize), 0);
        match self.mount.write(write) {
            Ok(outcome) => {
                let since = self.mount.file(raw).since;
                let size = expected.len() as u64;
                let replaced = old.since;
                assert_eq!(
                    outcome,
                    Outcome::Written {
                        since,
                        size,
                        replaced
                    }
                );
                assert!(
                    old.needs_rewrite() || !self.mount.file(raw).needs_rewrite(),
                    "it was even"
                );
                self.files.insert(raw, expected);
            }
            Err(refusal) => {
                assert!(refusal.message.starts_with("only whole blocks"), "{refusal}");
                let is_usual = |used: &UsedRun| used.run.block_size == BLOCK as u64;
                let tables = self.mount.tables();
                let mut all = tables
                    .entries
                    .values()
                    .chain(tables.past.values().flatten().map(|past| &past.entry));
                let all_are_alike =
                    all.all(|file| !file.needs_rewrite() && self.mount.runs(file).iter().all(is_usual));
                assert!(!(is_aligned && all_are_alike), "{refusal}");
            }
        }
    }

    fn play(&mut self, raw: &'static str, step: &Step) {
        let had = self.files[raw].clone();
        let mount = &mut self.mount;
        match *step {
            Step::Write {
                truncate,
                ref ranges,
                extend_to,
                amends,
            } => {
                let truncate = truncate.map(|size| size as u64);
                let extend_to = extend_to as u64;
                let write = Write {
                    truncate,
                    extend_to,
                    amends,
                    ..mount.change(raw, [])
                };
                self.write(raw, write, ranges);
            }
            Step::Compact(from, length) if !had.is_empty() => {
                let from = from.index(had.len());
                let source = mount.stage(raw, &had[from..=from + length.index(had.len() - from)]);
                let compacts = true;
                mount
                    .write(Write {
                        compacts,
                        ..mount.change(raw, [(from as u64, source)])
                    })
                    .unwrap();
            }
            Step::Put(size, block_size) => {
                let bytes = self.new_bytes(size);
                let size = size as u64;
                let (inode, first) = allocated(self.mount.apply(stage(raw, size, block_size, &[1, 2])));
                self.mount.store(first, &bytes);
                self.mount
                    .apply(finalize_staged(raw, inode, size, first))
                    .unwrap();
                self.files.insert(raw, bytes);
            }
            Step::Join(first, second) => {
                mount.apply(join(raw, &[first, second])).unwrap();
                self.files
                    .insert(raw, [&self.files[first][..], &self.files[second]].concat());
            }
            Step::CopyOf(other) if other != raw => {
                mount.apply(remove(raw, false)).unwrap();
                mount.apply(copy(other, Stamp::PRESENT, raw)).unwrap();
                self.files.insert(raw, self.files[other].clone());
            }
            Step::RemoveAndRestore => {
                mount.apply(remove(raw, false)).unwrap();
                mount.apply(restore(raw, raw)).unwrap();
            }
            Step::Snapshot => {
                let at = counters(&mount.storage).last_stamp;
                mount.apply(snapshot_of(&at.0.to_string(), at)).unwrap();
                self.snapshots.push((at, self.files.clone()));
            }
            Step::DeleteSnapshot(index) if !self.snapshots.is_empty() => {
                let (at, _) = self.snapshots.remove(index.index(self.snapshots.len()));
                mount.apply(delete_snapshot(&at.0.to_string())).unwrap();
            }
            Step::Expire(limit) => drop(mount.apply(reclaim(limit, Stamp::PRESENT)).unwrap()),
            Step::Wait => mount.now_ms += 60_000,
            Step::Compact(..) | Step::CopyOf(_) | Step::DeleteSnapshot(_) => {}
        }
    }

    fn check(&self) {
        self.mount.tables();
        let snapshots = self.snapshots.iter().map(|(at, files)| (*at, files));
        for (at, files) in snapshots.chain([(Stamp::PRESENT, &self.files)]) {
            for (raw, bytes) in files {
                let file = self.file_at(raw, at);
                let blocks = self.mount.blocks(&file);
                assert_eq!(&blocks.concat(), bytes, "{raw} at {at:?}");
                let is_even = blocks.split_last().is_none_or(|(last, others)| {
                    others
                        .iter()
                        .all(|block| block.len() == blocks[0].len() && block.len() >= last.len())
                });
                assert!(is_even || file.needs_rewrite(), "{raw} at {at:?}: {blocks:?}");
            }
        }
    }
}

proptest! {
    #![proptest_config(match std::env::var_os("PROPTEST_CASES") {
        Some(_) => ProptestConfig::default(),
        None => ProptestConfig::with_cases(60),
    })]

    #[test]
    fn random_writes_give_the_bytes_of_the_model(steps in prop::collection::vec((select(&FILES[..]), a_step()), 1..60), is_steady: bool) {
        let mut mount = Mount::new(BLOCK as u64);
        if is_steady {
            raise(&mut mount.storage, crate::domain::formats::WITH_STEADY_WRITES);
        }
        for raw in &FILES[1..] {
            mount.apply(touch(raw)).unwrap();
        }
        let files = FILES.map(|raw| (raw, Vec::new())).into();
        let mut model = Model { mount, files, snapshots: Vec::new(), last_byte: 0 };
        for (raw, step) in &steps {
            model.play(raw, step);
            model.check();
        }
        model.mount.assert_all_goes(&FILES);
    }
}
