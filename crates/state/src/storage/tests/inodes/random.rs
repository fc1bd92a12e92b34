//! Random changes of names beside a model of POSIX inodes, and random locks beside a table of who has each byte.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::domain::command::{Source, Write, WriteRange};

const DIRECTORIES: [&str; 3] = ["", "/d", "/q"];

/// One of nine names.
fn name(number: u8) -> String {
    let number = usize::from(number % 9);
    format!("{}/{}", DIRECTORIES[number / 3], ["x", "y", "z"][number % 3])
}

struct File {
    /// As it was first seen.
    handle: Handle,
    size: u64,
    mode: u32,
    is_pinned: bool,
    /// Whether the file had a name in a tree that was deleted in one step. That name may still count as a link.
    is_shadowed: bool,
}

/// The size and the mode at each name.
type Tree = BTreeMap<String, (u64, u32)>;

#[derive(Default)]
struct Model {
    names: BTreeMap<String, usize>,
    files: Vec<File>,
    snapshots: Vec<(Stamp, Tree)>,
}

impl Model {
    fn add(&mut self, rig: &Rig, raw: &str, size: u64, mode: u32) {
        self.names.insert(raw.to_owned(), self.files.len());
        self.files.push(File {
            handle: rig.handle(raw),
            size,
            mode,
            is_pinned: false,
            is_shadowed: false,
        });
    }

    fn links(&self, file: usize) -> u64 {
        self.names.values().filter(|found| **found == file).count() as u64
    }

    fn tree(&self) -> Tree {
        let shown =
            |(raw, file): (&String, &usize)| (raw.clone(), (self.files[*file].size, self.files[*file].mode));
        self.names.iter().map(shown).collect()
    }

    /// Changes names, in the state and in the model.
    fn change_names(&mut self, rig: &mut Rig, session: SessionId, kind: u8, from: String, to: String) {
        let source = self.names.get(&from).copied();
        let old = self.names.get(&to).copied();
        match (kind, source) {
            (0, None) => {
                rig.step(session, touch(&from)).unwrap();
                self.add(rig, &from, 0, 0o644);
            }
            (1, _) => {
                rig.ok(put(&from, b"new", &[1]));
                self.add(rig, &from, 3, source.map_or(0o644, |file| self.files[file].mode));
            }
            (2 | 3, Some(file)) if old.is_none() => {
                rig.step(session, hard_link(&rig.handle(&from), &to)).unwrap();
                self.names.insert(to, file);
            }
            (4, Some(file)) => {
                rig.step(session, rename(&from, &to, Replace::Yes)).unwrap();
                if old != source {
                    self.names.remove(&from);
                    self.names.insert(to, file);
                }
            }
            (5, Some(file)) if old.is_some() => {
                rig.ok(rename(&from, &to, Replace::Exchange));
                self.names.extend([(from, old.unwrap()), (to, file)]);
            }
            (6, Some(_)) => {
                rig.step(session, remove(&from, false)).unwrap();
                self.names.remove(&from);
            }
            (7, Some(file)) if self.files[file].size < 100 => {
                rig.ok(join(&from, &[&from, &from]));
                self.files[file].size *= 2;
            }
            (8, Some(file)) => {
                rig.ok(chmod(&from, 0o400));
                self.files[file].mode = 0o400;
            }
            (9, Some(file)) => {
                // A mount pins a file while it still has the name that it has opened.
                self.files[file].handle = rig.handle(&from);
                rig.step(session, pin(&self.files[file].handle)).unwrap();
                self.files[file].is_pinned = true;
            }
            _ => {}
        }
    }

    /// Changes a pinned file through its handle, or the cluster around it.
    fn change_more(&mut self, rig: &mut Rig, session: SessionId, kind: u8, number: u8) {
        let pinned = self
            .files
            .iter_mut()
            .filter(|file| file.is_pinned && !file.is_shadowed);
        match (kind, pinned.take(1 + usize::from(number % 4)).last()) {
            (10, Some(file)) => {
                let size = u64::from(number % 20);
                let write = Write {
                    truncate: Some(size),
                    ranges: vec![WriteRange {
                        offset: None,
                        source: Source::Content("ab".into()),
                    }],
                    amends: !number.is_multiple_of(3),
                    plan: Some(plan_of(8, 1, &[1])),
                    ..empty_write(file.handle.clone())
                };
                let written = rig.step(session, ClientOp::Write(Box::new(write)).into());
                match written.map_err(reason_of) {
                    Ok(_) => file.size = size + 2,
                    Err(reason) => assert_eq!(reason, Reason::Fragmented),
                }
            }
            (11, Some(file)) => {
                file.mode = u32::from(number);
                rig.step(session, set_mode(&file.handle, file.mode)).unwrap();
            }
            (12, Some(file)) => {
                file.is_pinned = false;
                rig.step(session, mount(MountOp::Unpin(file.handle.inode)))
                    .unwrap();
            }
            (13, _) => rig.tidy(&[]),
            (14, _) => rig.expire_all(),
            (15, _) => {
                let name = self.snapshots.len().to_string();
                let Outcome::SnapshotCreated { at } = rig.ok(snapshot_of(&name, Stamp::PRESENT)) else {
                    panic!("no snapshot");
                };
                self.snapshots.push((at, self.tree()));
            }
            (16, _) if number < 100 => {
                rig.ok(remove("/d", true));
                rig.ok(mkdir("/d"));
                for (_, file) in self.names.extract_if(.., |raw, _| raw.starts_with("/d/")) {
                    self.files[file].is_shadowed = true;
                }
            }
            _ => rig.now += 100 * i64::from(number),
        }
    }

    fn compare(&self, rig: &Rig) {
        for (raw, &file) in &self.names {
            let handle = rig.handle(raw);
            let expected = &self.files[file];
            assert_eq!(handle.inode, expected.handle.inode, "{raw}");
            assert!(
                expected.is_shadowed || rig.follow(&handle).unwrap().1 == self.links(file),
                "{raw}"
            );
        }
        for (number, file) in self.files.iter().enumerate() {
            if file.is_pinned && (!file.is_shadowed || self.links(number) > 0) {
                let (entry, links) = rig.follow(&file.handle).unwrap();
                assert_eq!((entry.size, entry.attributes.mode), (file.size, file.mode));
                assert!(file.is_shadowed || links == self.links(number));
            }
        }
        for (at, tree) in self.snapshots.iter().chain([&(Stamp::PRESENT, self.tree())]) {
            let read = |view: &StateView<'_>, raw: String| {
                let found = tree::find(view, Demand::UNCHECKED, &target(&raw), *at, LastLink::Keep);
                let entry = found.unwrap().unwrap()?;
                Some((raw, (entry.size, entry.attributes.mode)))
            };
            let found = rig
                .storage
                .reader()
                .read(|view| Ok((0..9).filter_map(|n| read(view, name(n))).collect::<Tree>()));
            assert_eq!(found.unwrap(), *tree, "at {at:?}");
        }
        decoded(&dump(&rig.storage)).assert_sound(&BTreeSet::new());
    }
}

/// The bytes that locks are tried on.
const BYTES: usize = 8;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(std::env::var("PROPTEST_CASES").map_or(40, |cases| cases.parse().unwrap())))]

    #[test]
    fn names_and_open_files_agree_with_posix(steps in prop::collection::vec((0..18_u8, any::<u8>(), any::<u8>()), 1..120)) {
        let mut rig = Rig::new();
        let mut model = Model::default();
        let session = rig.open_session();
        for op in [mkdir("/d"), mkdir("/q"), quota("/q", 1 << 20)] {
            rig.ok(op);
        }
        for (kind, from, to) in steps {
            match kind {
                ..10 => model.change_names(&mut rig, session, kind, name(from), name(to)),
                _ => model.change_more(&mut rig, session, kind, from),
            }
            model.compare(&rig);
        }
        // Nothing is left in the end.
        let snapshots = (0..model.snapshots.len()).map(|number| delete_snapshot(&number.to_string()));
        for op in model.names.keys().map(|raw| remove(raw, false)).chain(snapshots) {
            rig.ok(op);
        }
        rig.expire_all();
        rig.tidy(&[session]);
        rig.expire_all();
        let left = dump(&rig.storage);
        decoded(&left).assert_sound(&BTreeSet::new());
        prop_assert_eq!((left["mounts"].len(), left["runs"].len(), left["entries"].len()), (0, 0, 3));
    }

    #[test]
    fn locks_agree_with_a_table_of_bytes(
        steps in prop::collection::vec((0..4_usize, any::<bool>(), 0..3_u8, 0..BYTES, 0..BYTES), 1..80),
    ) {
        let mut rig = Rig::new();
        rig.ok(touch("/a"));
        let file = rig.handle("/a");
        let sessions = [rig.open_session(), rig.open_session()];
        // For each kind of lock, each of four owners and each byte: 0 is free, 1 shared, 2 exclusive.
        let mut table = [[[0_u8; BYTES]; 4]; 2];
        for (owner, is_flock, mode, a, b) in steps {
            let bytes = a.min(b)..=a.max(b);
            let owners = &mut table[usize::from(is_flock)];
            let start = *bytes.start() as u64;
            let end = *bytes.end() as u64;
            let lock = Lock { owner: owner as u64 / 2, is_flock, is_exclusive: mode == 2, start, end, pid: owner as u32 };
            let action = if mode == 0 { LockAction::Release } else { LockAction::Take };
            let is_in_the_way = |other: usize| other != owner && owners[other][bytes.clone()].iter().any(|had| had + mode > 2);
            match rig.step(sessions[owner % 2], lock_op(&file, lock, action)).unwrap() {
                Outcome::LockConflict { session, lock, .. } => {
                    let other = lock.pid as usize;
                    let had = 1 + u8::from(lock.is_exclusive);
                    prop_assert!(is_in_the_way(other) && session == sessions[other % 2]);
                    // The reported range is the whole lock: the adjacent bytes have a different mode.
                    let start = lock.start as usize;
                    let end = lock.end as usize;
                    prop_assert!(owners[other][start..=end].iter().all(|mode| *mode == had));
                    prop_assert!([start.wrapping_sub(1), end + 1].iter().all(|next| owners[other].get(*next) != Some(&had)));
                }
                outcome => {
                    prop_assert!(outcome == Outcome::Changed && !(0..4).any(is_in_the_way));
                    owners[owner][bytes].fill(mode);
                }
            }
        }
        decoded(&dump(&rig.storage)).assert_sound(&BTreeSet::new());
    }
}
