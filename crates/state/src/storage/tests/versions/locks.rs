//! Tests object lock: compares random operations of every interface with a model of which versions must stay.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::super::encodings::golden_commands::{joined, nested};
use super::super::limits::raise;
use super::*;
use crate::domain::blocks::pieces::runs_of_file;
use crate::domain::command::{
    Handle, MountOp, Purpose, SessionGroup, Source, VersionChange, Write, WriteRange,
};
use crate::domain::formats::{WITH_OBJECT_LOCK, WITH_SAFE_UNDO};
use crate::domain::state::{
    BucketLock, Directory, LockClock, LockTime, ObjectLock, Period, RetentionMode, SessionId, Tenure, Time,
};
use crate::domain::tables::ExpiryKey;

const DAY_MS: i64 = 86_400_000;
const KEYS: [&str; 6] = ["a", "a/b", "d/", "d/e/f", "d/g", "k"];
const PATHS: [&str; 13] = [
    "/b",
    "/b/a",
    "/b/a/%self",
    "/b/a/b",
    "/b/d",
    "/b/d/e",
    "/b/d/e/f",
    "/b/d/g",
    "/b/k",
    "/link/k",
    "/link/d",
    "/out",
    "/out/x",
];

/// What must not change: the size, the blocks, and the metadata.
type Substance = (u64, Vec<BlockId>, Option<Vec<u8>>);

/// A version that has, or had, a lock.
#[derive(Debug, Clone, Default)]
struct Protected {
    substance: Substance,
    /// The mode, its date, and for how long leaders must have led.
    retention: Option<(RetentionMode, i64, i64)>,
    has_hold: bool,
    /// A default retention of the newest format, which a wrong clock cannot make longer.
    ends_with_length: bool,
}

struct World {
    bucket: Bucket,
    random: StdRng,
    session: (SessionId, u64),
    /// The leader's clock, which may jump, and for how long leaders have led.
    date_ms: i64,
    led_ms: i64,
    tenure: Tenure,
    default: Option<RetentionMode>,
    protected: BTreeMap<(String, String), Protected>,
    /// How often a lock has refused something, and a version has gone after its lock.
    refused: usize,
    released: usize,
}

pub(super) fn change(key: &str, id: &str) -> VersionChange {
    VersionChange {
        bucket: target("/b"),
        key: key.to_owned(),
        id: id.to_owned(),
        retention: None,
        legal_hold: None,
        bypass_governance: false,
        field: None,
    }
}

pub(super) fn configure(default: Option<RetentionMode>) -> Op {
    Op::Client(ClientOp::ConfigureBucket {
        bucket: target("/b"),
        access: None,
        object_lock: Some(BucketLock {
            default: default.map(|mode| (mode, Period::Days(1))),
        }),
    })
}

impl World {
    fn new(seed: u64) -> Self {
        let mut bucket = Bucket::enabled();
        raise(
            &mut bucket.storage,
            [WITH_OBJECT_LOCK, WITH_SAFE_UNDO][seed as usize % 2],
        );
        for op in [
            mkdir("/out"),
            link("/link", "/b"),
            of_size("/out/x", 3),
            configure(None),
        ] {
            bucket.apply(op);
        }
        let Ok(Outcome::Created { inode }) =
            apply_op(&mut bucket.storage, ClientOp::Mount(MountOp::OpenSession).into())
        else {
            panic!("no session");
        };
        World {
            bucket,
            random: StdRng::seed_from_u64(seed),
            session: (SessionId(inode.0), 0),
            date_ms: DAY_MS,
            led_ms: 0,
            tenure: Tenure::default(),
            default: None,
            protected: BTreeMap::new(),
            refused: 0,
            released: 0,
        }
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all.choose(&mut self.random).unwrap().clone()
    }

    fn retention_of(&self, version: &Protected) -> Option<(RetentionMode, i64, i64)> {
        version
            .retention
            .map(|(mode, date, led)| {
                if version.ends_with_length {
                    (mode, date.min(self.date_ms + led - self.led_ms), led)
                } else {
                    (mode, date, led)
                }
            })
            .filter(|(_, date, led)| *date > self.date_ms || *led > self.led_ms)
    }

    fn is_locked(&self, version: &Protected) -> bool {
        version.has_hold || self.retention_of(version).is_some()
    }

    /// All versions with content, by key and id, each with when it was stored.
    fn versions(&self) -> BTreeMap<(String, String), (Stamp, Substance)> {
        let versions = self.bucket.list(true, 50).into_iter().filter_map(|(key, what)| {
            let ListItemKind::Listed(version) = what else {
                return None;
            };
            let entry = version
                .entry()
                .filter(|entry| entry.is_file() && entry.size > 0)?;
            let runs = self.bucket.storage.read(|view| runs_of_file(view, entry));
            let blocks = runs.iter().flat_map(|used| used.run.blocks()).collect();
            let substance = (
                entry.size,
                blocks,
                entry.attributes.extended.get(ATTRIBUTES).cloned(),
            );
            Some(((key, version_id(version.stored.0)), (version.stored, substance)))
        });
        versions.collect()
    }

    fn pass_time(&mut self) {
        let (date, led) = match self.random.random_range(0..40) {
            0 => (3650 * DAY_MS, 1),
            1 => (-self.date_ms / 2, 1),
            2..=4 => (DAY_MS / 2, DAY_MS / 2),
            _ => (1, 1),
        };
        if self.random.random_ratio(1, 20) {
            self.tenure = Tenure {
                term: self.tenure.term + 1,
                ms: 0,
            };
        }
        (self.date_ms, self.led_ms) = (self.date_ms + date, self.led_ms + led);
        self.tenure.ms += led.unsigned_abs();
    }

    /// What S3 asks about a version.
    fn of_version(&mut self, (key, id): (String, String)) -> Op {
        let bypass_governance = self.random.random_bool(0.3);
        let mode = self.pick(&[RetentionMode::Governance, RetentionMode::Compliance]);
        let until = self.date_ms + self.pick(&[1000, DAY_MS, 3 * DAY_MS]);
        let change = VersionChange {
            bypass_governance,
            ..change(&key, &id)
        };
        let change = match self.random.random_range(0..9) {
            0..=1 => VersionChange {
                retention: Some(Some((mode, until))),
                ..change
            },
            2 => VersionChange {
                retention: Some(None),
                ..change
            },
            3..=4 => VersionChange {
                legal_hold: Some(self.random.random_bool(0.4)),
                ..change
            },
            _ => {
                let bucket = target("/b");
                let expired = self.random.random_bool(0.3);
                return ClientOp::DeleteVersion {
                    bucket,
                    key,
                    id,
                    expired,
                    bypass_governance,
                }
                .into();
            }
        };
        ClientOp::ChangeVersion(Box::new(change)).into()
    }

    /// What a mount asks.
    fn of_mount(&mut self, raw: &str) -> Option<Op> {
        let file = Handle {
            target: target(raw),
            inode: find(&self.bucket.storage, raw)?.inode,
        };
        let op = match self.random.random_range(0..5) {
            0 => ClientOp::Mount(MountOp::Link {
                file,
                to: target("/out/hard"),
            }),
            1 => ClientOp::Mount(MountOp::SetInode {
                file,
                attributes: extended(ATTRIBUTES, Some("{\"metadata\":{}}")),
                mtime: None,
                atime: None,
            }),
            _ => ClientOp::Write(Box::new(Write {
                truncate: self.pick(&[None, None, Some(0), Some(1)]),
                ranges: vec![WriteRange {
                    offset: Some(0),
                    source: Source::Content("x".into()),
                }],
                amends: self.random.random_bool(0.7),
                plan: Some(plan_of(8, 2, &[1, 2])),
                ..empty_write(file)
            })),
        };
        self.session.1 += 1;
        let (session, number) = self.session;
        Some(Op::Session(SessionGroup {
            sent_ms: 0,
            returned: Default::default(),
            expected: Default::default(),
            session,
            number,
            ops: vec![op],
            times: vec![Time::of_ms(self.date_ms)],
        }))
    }

    fn past(&self) -> Vec<ExpiryKey> {
        let past = decoded(&dump(&self.bucket.storage)).past.into_iter();
        let keys = past.flat_map(|((directory, name), records)| {
            records.into_iter().map(move |past| ExpiryKey {
                until: past.until,
                directory: InodeId(directory),
                name: name.clone(),
            })
        });
        keys.collect()
    }

    fn next_op(&mut self) -> Option<Op> {
        let raw = self.pick(&PATHS);
        let other = self.pick(&PATHS);
        let key = self.pick(&KEYS);
        let recursive = self.random.random_bool(0.7);
        let size = self.random.random_range(1..=8);
        let versions = Vec::from_iter(self.versions().into_keys());
        Some(match self.random.random_range(0..30) {
            0..=4 => of_size(&self.bucket.file_for(key), size),
            5..=11 => {
                let version = versions.choose(&mut self.random)?.clone();
                self.of_version(version)
            }
            12 => delete_object(key),
            13 => remove(raw, recursive),
            14..=15 => delete_forever(raw, recursive),
            16..=17 => rename(
                raw,
                other,
                self.pick(&[Replace::No, Replace::Yes, Replace::Exchange]),
            ),
            18 => self.pick(&[
                of_size(raw, size),
                join(raw, &[other]),
                allocate(raw, 8, 8, &[1, 2]),
                touch(raw),
                mkdir(raw),
            ]),
            19 => ClientOp::Copy {
                from: target(raw),
                at: Stamp::PRESENT,
                to: target(other),
                replace: true,
                purpose: match counters(&self.bucket.storage).format {
                    WITH_OBJECT_LOCK => Purpose::Copy,
                    _ => self.pick(&[Purpose::Copy, Purpose::Restore, Purpose::Undelete]),
                },
            }
            .into(),
            20 => self.pick(&[restore(raw, raw), restore(raw, other)]),
            21 | 28 => {
                let ((key, _), (change, _)) =
                    Vec::from_iter(self.versions()).choose(&mut self.random)?.clone();
                let target = target(&self.bucket.file_of(&key));
                ClientOp::ForgetChange { target, change }.into()
            }
            22 => self.pick(&[
                setting("/b", VERSIONING, Some("Suspended")),
                setting("/b", VERSIONING, None),
                setting("/b/d", VERSIONING, Some("Suspended")),
                rules("/b", None, Some(false)),
                rules("/b/d", None, Some(false)),
            ]),
            23 => self.pick(&[
                setting(raw, ATTRIBUTES, Some("{\"version\":\"x\"}")),
                setting(raw, MARKED, Some("")),
                chmod(raw, 0),
            ]),
            24..=25 => self.of_mount(raw)?,
            26 => reclaim(100, Stamp::PRESENT),
            // As a full cluster does.
            27 => UpkeepOp::ExpireEarly { entries: self.past() }.into(),
            _ => configure(self.pick(&[
                None,
                Some(RetentionMode::Governance),
                Some(RetentionMode::Compliance),
            ])),
        })
    }

    /// Follows an operation that the state has carried out, and fails if the rules of S3 forbid it.
    fn follow(&mut self, op: &Op, before: &BTreeMap<(String, String), (Stamp, Substance)>) {
        match op {
            Op::Client(ClientOp::ConfigureBucket { object_lock, .. }) => {
                self.default = object_lock.unwrap().default.map(|(mode, _)| mode);
            }
            Op::Client(ClientOp::DeleteVersion {
                key,
                id,
                bypass_governance: true,
                ..
            }) => {
                if let Some(version) = self.protected.get_mut(&(key.clone(), id.clone())) {
                    version
                        .retention
                        .take_if(|(mode, ..)| *mode == RetentionMode::Governance);
                }
            }
            Op::Client(ClientOp::ChangeVersion(change)) => {
                let name = (change.key.clone(), change.id.clone());
                let mut version = self.protected.remove(&name).unwrap_or_default();
                version.substance = before[&name].1.clone();
                version.has_hold = change.legal_hold.unwrap_or(version.has_hold);
                if let Some(wanted) = change.retention {
                    let mut wanted =
                        wanted.map(|(mode, date)| (mode, date, self.led_ms + date - self.date_ms));
                    match (self.retention_of(&version), &mut wanted) {
                        (None, _) => (),
                        (Some((mode, date, led)), Some(new)) if new.0 == mode && new.1 >= date => {
                            new.2 = new.2.max(led)
                        }
                        (Some((mode, ..)), _) => assert!(
                            mode == RetentionMode::Governance && change.bypass_governance,
                            "{op:?}"
                        ),
                    }
                    (version.retention, version.ends_with_length) = (wanted, false);
                }
                self.protected.insert(name, version);
            }
            _ => (),
        }
    }

    fn step(&mut self) {
        self.pass_time();
        if find(&self.bucket.storage, "/b")
            .is_none_or(|bucket| !bucket.attributes.extended.contains_key(VERSIONING))
        {
            return;
        }
        let Some(op) = self.next_op() else { return };
        let before = self.versions();
        let last = counters(&self.bucket.storage).last_stamp;
        let command = Command {
            tenure: Some(self.tenure),
            max_file_size: op.decides_size().then_some(1 << 44),
            ..at(self.date_ms, op.clone())
        };
        match apply(&mut self.bucket.storage, &[command]).remove(0) {
            Ok(_) => self.follow(&op, &before),
            Err(refusal) if refusal.message.contains("a retention or a legal hold") => {
                assert!(
                    self.protected.values().any(|version| self.is_locked(version)),
                    "{op:?}: {refusal:?}"
                );
                self.refused += 1;
            }
            Err(_) => (),
        }
        let has_bucket = find(&self.bucket.storage, "/b").is_some_and(|bucket| bucket.is_directory());
        let after = if has_bucket {
            self.versions()
        } else {
            BTreeMap::new()
        };
        for (name, version) in std::mem::take(&mut self.protected) {
            let found = after.get(&name).map(|(_, substance)| substance);
            if self.is_locked(&version) {
                assert_eq!(found, Some(&version.substance), "{name:?} after {op:?}");
            }
            match found {
                Some(substance) => drop(self.protected.insert(
                    name,
                    Protected {
                        substance: substance.clone(),
                        ..version
                    },
                )),
                None => self.released += 1,
            }
        }
        let retention = self
            .default
            .map(|mode| (mode, self.date_ms + DAY_MS, self.led_ms + DAY_MS));
        for (name, (_, substance)) in after.into_iter().filter(|(_, (stored, _))| *stored > last) {
            self.protected.insert(
                name,
                Protected {
                    substance,
                    retention,
                    has_hold: false,
                    ends_with_length: counters(&self.bucket.storage).format >= WITH_SAFE_UNDO,
                },
            );
        }
    }
}

/// `MINFS_LOCK_SEEDS` has the number of sequences of a longer run.
#[test]
fn no_sequence_of_operations_loses_a_locked_version() {
    let seeds = std::env::var("MINFS_LOCK_SEEDS").map_or(6, |count| count.parse().unwrap());
    let mut refused = 0;
    let mut released = 0;
    for seed in 0..seeds {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..150 {
            world.step();
        }
        decoded(&dump(&world.bucket.storage)).assert_sound(&BTreeSet::new());
        (refused, released) = (refused + world.refused, released + world.released);
    }
    assert!(
        refused > 20 && released > 10,
        "{refused} were refused, and {released} have gone"
    );
}

#[test]
fn a_retention_ends_when_both_clocks_have_passed_it() {
    for (date_ms, led_ms, is_deleted) in [
        (9 * DAY_MS, DAY_MS - 1, false),
        (DAY_MS, 9 * DAY_MS, false),
        (2 * DAY_MS, DAY_MS, true),
    ] {
        let storage = &mut World::new(0).bucket.storage;
        let mut apply = |date_ms, ms: i64, op| {
            let tenure = Some(Tenure {
                term: 1,
                ms: ms.unsigned_abs(),
            });
            let applied = apply(
                storage,
                &[Command {
                    tenure,
                    ..at(date_ms, op)
                }],
            )
            .remove(0);
            applied.map(|_| version_id(counters(storage).last_stamp.0))
        };
        apply(DAY_MS, 0, configure(Some(RetentionMode::Compliance))).unwrap();
        let id = apply(DAY_MS, 0, of_size("/b/k", 1)).unwrap();
        assert_eq!(
            apply(date_ms, led_ms, delete_version("k", &id, false)).is_ok(),
            is_deleted
        );
    }
}

#[test]
fn the_encoding_of_locks_does_not_change() {
    let end = LockTime {
        date_ms: 5,
        clock_ms: 6,
    };
    let mut entry = find(&World::new(0).bucket.storage, "/out").unwrap();
    let plain = codec::encode_entry(&entry);
    entry.origin.lock = ObjectLock {
        retention: Some((RetentionMode::Compliance, end)),
        legal_hold: Some(false),
        is_default: false,
    };
    entry.attributes.access = b"{}".to_vec();
    // 28 lock { 1 date_ms, 2 clock_ms, 3 mode, 4 legal_hold }, 29 access
    let golden = joined(&[
        &plain,
        b"\xe2\x01\x08\x08\x05\x10\x06\x18\x02\x20\x00",
        b"\xea\x01\x02{}",
    ]);
    assert_eq!(
        (codec::encode_entry(&entry), codec::decode_entry(&golden).unwrap()),
        (golden, entry)
    );

    let plain = Directory::new(InodeId(3), "d", 150);
    let lock = BucketLock {
        default: Some((RetentionMode::Governance, Period::Years(7))),
    };
    let locked = Directory {
        object_lock: Some(lock),
        locked_until: end,
        ..plain.clone()
    };
    // 23 object_lock { 1 mode, 3 years }, 24 locked_until
    let golden = joined(&[
        &codec::encode_directory(&plain),
        b"\xba\x01\x04\x08\x01\x18\x07",
        b"\xc2\x01\x04\x08\x05\x10\x06",
    ]);
    assert_eq!(
        (
            codec::encode_directory(&locked),
            codec::decode_directory(&golden).unwrap()
        ),
        (golden, locked)
    );

    let plain = counters(&World::new(0).bucket.storage);
    let read = Tenure { term: 2, ms: 3 };
    let [plain, ticking] =
        [None, Some(LockClock { ms: 1, read })].map(|lock_clock| Counters { lock_clock, ..plain });
    // 25 lock_clock { 1 ms, 2 term, 3 led_ms }
    let golden = joined(&[
        &codec::encode_counters(plain),
        b"\xca\x01\x06\x08\x01\x10\x02\x18\x03",
    ]);
    assert_eq!(codec::encode_counters(ticking), golden);

    let bucket: &[u8] = b"\x0a\x04\x12\x02/b";
    let change = VersionChange {
        retention: Some(Some((RetentionMode::Compliance, 5))),
        legal_hold: Some(true),
        bypass_governance: true,
        ..change("k", "v")
    };
    let ops = [
        // 32 configure_bucket { 1 bucket, 3 object_lock { 1 mode, 2 days } }
        (
            configure(Some(RetentionMode::Governance)),
            0x82,
            joined(&[bucket, b"\x1a\x04\x08\x01\x10\x01"]),
        ),
        // 33 change_version { 1 bucket, 2 key, 3 id, 4 lock { 1 retention { 1 mode, 2 until_ms }, 2 legal_hold }, 5 bypass_governance }
        (
            ClientOp::ChangeVersion(Box::new(change)).into(),
            0x8a,
            joined(&[
                bucket,
                b"\x12\x01k\x1a\x01v\x22\x08\x0a\x04\x08\x02\x10\x05\x10\x01\x28\x01",
            ]),
        ),
    ];
    for (op, tag, inner) in ops {
        let command = Command {
            tenure: Some(read),
            ..at(0, op)
        };
        // 5 client, 52 tenure { 1 term, 2 ms }
        let bytes = [
            &nested(0x2a, &[&[tag], &nested(0x02, &[&inner])])[..],
            b"\xa2\x03\x04\x08\x02\x10\x03",
        ];
        let golden = joined(&[b"\x08\x0d", &nested(0x12, &[b"\x22\x04anna", &bytes.concat()])]);
        assert_eq!(
            batch_of_format(13, std::slice::from_ref(&command)),
            golden,
            "{command:?}"
        );
        assert_eq!(encoding::decode_batch(&golden).unwrap(), [command]);
    }
}
