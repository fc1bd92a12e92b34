//! Decodes the tables, and checks what must hold between their records after every history.

use std::collections::{BTreeMap, BTreeSet};

use super::soundness_of_mounts::Mounts;
use super::*;
use crate::domain::formats::WITH_LIMITS;
use crate::domain::state::{
    BlockRun, DataServer, Directory, EntryKind, Extent, HIDDEN, OpenWrite, PastEntry, Quota, Reserved,
    Snapshot, Totals, WriteState,
};
use crate::domain::tables::{ExpiryKey, RequestRecord};
use crate::storage::codec;
use crate::storage::tables::view::{FileSummary, Listed};

/// A directory and a name in it.
type Name = (u64, String);

/// The tables, decoded but not interpreted.
#[derive(Clone, Default)]
pub struct Decoded {
    pub entries: BTreeMap<Name, Entry>,
    /// The past of each name, oldest first.
    pub past: BTreeMap<Name, Vec<PastEntry>>,
    pub expiry: Vec<ExpiryKey>,
    pub directories: BTreeMap<u64, Directory>,
    /// Written and open ones.
    pub runs: BTreeMap<u64, UsedRun>,
    pub extents: BTreeMap<u64, Vec<Extent>>,
    /// What the unreleased lists name.
    unreleased: Vec<crate::domain::state::Piece>,
    pub moved: BTreeMap<u64, Vec<u32>>,
    /// How many bytes of content each of these blocks has.
    pub contents: BTreeMap<u64, u64>,
    pub servers: Vec<DataServer>,
    pub garbage: BTreeMap<u64, Garbage>,
    /// Expired directories, and when each was deleted.
    pub expired: BTreeMap<u64, Stamp>,
    pub snapshots: Vec<Snapshot>,
    mounts: Mounts,
    requests: BTreeMap<Vec<u8>, RequestRecord>,
    order: Vec<(u64, i64, Vec<u8>)>,
    pub counters: Counters,
    position: ExpiryKey,
}

fn be(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(bytes.try_into().unwrap())
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

fn expiry_key(key: &[u8]) -> ExpiryKey {
    ExpiryKey {
        until: Stamp(be(&key[..8])),
        directory: InodeId(be(&key[8..16])),
        name: text(&key[16..]),
    }
}

fn past_of(table: &[(Vec<u8>, Vec<u8>)]) -> BTreeMap<Name, Vec<PastEntry>> {
    let mut past: BTreeMap<Name, Vec<PastEntry>> = BTreeMap::new();
    for (key, value) in table {
        let (name, until) = key.split_at(key.len() - 9);
        assert_eq!(until[0], 0);
        let until = Stamp(be(&until[1..]));
        let versions = past.entry((be(&name[..8]), text(&name[8..]))).or_default();
        versions.push(codec::decode_past(until, value).unwrap());
    }
    past
}

pub fn decoded(dump: &Dump) -> Decoded {
    let numbers = |servers: Vec<ServerId>| servers.into_iter().map(|server| server.0).collect();
    let table = |name: &str| dump[name].iter();
    let run = |(key, value): &(Vec<u8>, Vec<u8>)| (be(key), codec::decode_run(key, value).unwrap());
    let written: BTreeMap<_, _> = table("runs").map(run).collect();
    let open: BTreeMap<_, _> = table("writes").map(run).collect();
    let is_open = |used: &UsedRun| matches!(used.write, WriteState::Open(_));
    assert!(!written.values().any(is_open) && open.values().all(is_open));
    let meta = |name: &[u8]| table("meta").find(|(key, _)| key == name).map(|(_, value)| value);
    Decoded {
        entries: table("entries")
            .map(|(key, value)| ((be(&key[..8]), text(&key[8..])), entry_of(value)))
            .collect(),
        past: past_of(&dump["past"]),
        expiry: table("expiry").map(|(key, _)| expiry_key(key)).collect(),
        directories: table("directories")
            .map(|(key, value)| (be(key), codec::decode_directory(value).unwrap()))
            .collect(),
        runs: written.into_iter().chain(open).collect(),
        extents: table("extents")
            .map(|(key, value)| (be(key), codec::decode_extents(value).unwrap()))
            .collect(),
        unreleased: table("meta")
            .filter(|(key, _)| key.starts_with(b"~unreleased/"))
            .flat_map(|(_, value)| codec::decode_pieces(value).unwrap())
            .collect(),
        moved: table("moved")
            .map(|(key, value)| (be(key), numbers(codec::decode_servers(value).unwrap())))
            .collect(),
        contents: table("contents")
            .map(|(key, content)| (be(key), content.len() as u64))
            .collect(),
        servers: table("servers")
            .map(|(key, value)| {
                let number = u32::from_be_bytes(key.as_slice().try_into().unwrap());
                codec::decode_data_server(ServerId(number), value).unwrap()
            })
            .collect(),
        garbage: table("garbage")
            .map(|(key, value)| (be(key), codec::decode_garbage(value).unwrap()))
            .collect(),
        expired: table("expired")
            .map(|(key, value)| (be(key), Stamp(be(value))))
            .collect(),
        snapshots: table("snapshots")
            .map(|(key, _)| Snapshot {
                name: text(&key[8..]),
                at: Stamp(be(&key[..8])),
            })
            .collect(),
        mounts: Mounts::of(&dump["mounts"]),
        requests: table("requests")
            .map(|(key, value)| (key.clone(), codec::decode_request(value).unwrap()))
            .collect(),
        order: table("request_order")
            .map(|(key, value)| (be(key), be(&value[..8]) as i64, value[8..].to_vec()))
            .collect(),
        counters: meta(b"counters")
            .map_or_else(Counters::default, |value| codec::decode_counters(value).unwrap()),
        position: meta(b"expiry_position").map_or_else(ExpiryKey::default, |value| expiry_key(value)),
    }
}

impl Decoded {
    pub fn run(&self, first: u64) -> Option<&WriteState> {
        self.runs.get(&first).map(|used| &used.write)
    }

    /// The run of a block, if it has one.
    pub fn run_of(&self, block: u64) -> Option<&BlockRun> {
        let (_, used) = self.runs.range(..=block).next_back()?;
        Some(&used.run).filter(|run| run.contains(BlockId(block)))
    }

    fn stored_runs(&self) -> impl Iterator<Item = &BlockRun> {
        self.runs
            .values()
            .map(|used| &used.run)
            .filter(|run| !run.first.is_patched())
    }

    /// The DataServers of every block that a record names.
    pub fn replicas(&self) -> BTreeMap<u64, Vec<u32>> {
        let runs = self.stored_runs();
        let runs = runs.chain(self.garbage.values().map(|garbage| &garbage.run));
        let blocks = runs.flat_map(|run| {
            (0..run.count).map(move |i| {
                let block = run.first.0 + i;
                let placed = || {
                    let at = |j| run.servers[(i + j) as usize % run.servers.len()].0;
                    (0..u64::from(run.replication).min(run.servers.len() as u64))
                        .map(at)
                        .collect()
                };
                (block, self.moved.get(&block).cloned().unwrap_or_else(placed))
            })
        });
        blocks.collect()
    }

    /// The answers to requests that are still stored, in the order of the requests.
    pub fn stored_answers(&self) -> Vec<(Vec<u8>, i64, Vec<model::Answer>)> {
        let stored = |(_, time_ms, id): &(u64, i64, Vec<u8>)| {
            let answers = model::answers_of(&self.requests[id].applied);
            (id.clone(), *time_ms, answers)
        };
        self.order.iter().map(stored).collect()
    }

    /// Checks everything that must hold between the records.
    pub fn assert_sound(&self, gone_forever: &BTreeSet<u64>) {
        self.assert_each_directory_has_its_place();
        self.assert_the_past_has_its_directories(gone_forever);
        self.assert_totals();
        self.mounts.assert_sound(self);
        self.assert_limits();
        self.assert_the_past_is_in_order();
        self.assert_one_place_at_a_moment();
        self.assert_references();
        self.assert_extents();
        self.assert_open_writes();
        self.assert_blocks();
        self.assert_contents();
        self.assert_numbers();
    }

    fn assert_each_directory_has_its_place(&self) {
        let mut inodes = BTreeSet::new();
        for ((parent, name), entry) in &self.entries {
            let inode = entry.inode.0;
            assert!(
                inodes.insert(inode) || !entry.is_directory(),
                "directory {inode} has two names"
            );
            assert_eq!(name.is_empty(), inode == 1, "only the root has no name");
            let has_parent = self.directories.contains_key(parent) || self.expired.contains_key(parent);
            assert!(
                has_parent || inode == 1 || *parent == HIDDEN.0,
                "{name} is in no directory"
            );
            let record = self.directories.get(&inode);
            assert_eq!(record.is_some(), entry.is_directory(), "{name}");
            if let Some(record) = record {
                let place = (record.parent.0, &record.name, record.deleted);
                assert_eq!(place, (*parent, name, None), "place of directory {inode}");
            }
        }
        for (inode, record) in &self.directories {
            assert!(!self.expired.contains_key(inode), "{record:?} has expired");
            let Some(deleted) = record.deleted else {
                assert!(inodes.contains(inode), "{record:?} has no entry");
                continue;
            };
            assert!(!inodes.contains(inode), "{record:?} has an entry");
            let place = (record.parent.0, record.name.clone());
            let ended = self.past[&place].iter().find(|past| past.until == deleted);
            assert_eq!(ended.unwrap().entry.inode.0, *inode, "{record:?}");
        }
        for (inode, record) in &self.directories {
            let mut above = record.parent.0;
            for step in 0.. {
                assert!(step <= self.directories.len(), "directory {inode} is in a circle");
                match self.directories.get(&above) {
                    Some(record) => above = record.parent.0,
                    None => break,
                }
            }
        }
    }

    /// What was in a directory after the horizon can be read and restored, so it has a record.
    fn assert_the_past_has_its_directories(&self, gone_forever: &BTreeSet<u64>) {
        for PastEntry { entry, until, .. } in self.past.values().flatten() {
            let is_gone = gone_forever.contains(&entry.inode.0);
            let is_needed = entry.is_directory() && *until > self.counters.horizon && !is_gone;
            let exists = self.directories.contains_key(&entry.inode.0);
            assert!(exists || !is_needed, "{entry:?} until {until:?} has no record");
        }
    }

    fn assert_totals(&self) {
        for (inode, record) in &self.directories {
            let mut sum = Totals::default();
            let mut versions = Totals::default();
            let past = self.past.iter().filter(|((parent, _), _)| parent == inode);
            for past in past.flat_map(|(_, past)| past).filter(|past| past.role.kept) {
                assert!(past.is_version() || past.is_marker(), "{past:?}");
                versions.bytes += if past.is_version() { past.entry.size } else { 0 };
                versions.files += 1;
            }
            for below in self.directories.values().filter(|below| below.parent.0 == *inode) {
                if below.deleted.is_none() || below.retained {
                    versions.bytes += below.versions.bytes;
                    versions.files += below.versions.files;
                }
                if below.retained {
                    versions.bytes += below.totals.bytes;
                    versions.files += below.totals.files + 1;
                }
            }
            assert_eq!(record.versions, versions, "directory {inode}: {record:?}");
            assert!(record.deleted.is_some() || !record.retained, "{record:?}");
            for (_, entry) in self.entries.iter().filter(|((parent, _), _)| parent == inode) {
                let below = self.directories.get(&entry.inode.0).map(|record| record.totals);
                let below = below.unwrap_or_default();
                sum.bytes += entry.size + below.bytes;
                sum.files += 1 + below.files;
            }
            assert_eq!(record.totals, sum, "directory {inode}: {record:?}");
        }
    }

    /// What directories record for their limits.
    fn assert_limits(&self) {
        let is_counted = self.counters.format >= WITH_LIMITS && self.counters.uncounted_from.is_none();
        for (inode, record) in &self.directories {
            let below = self
                .directories
                .values()
                .filter(|below| below.parent.0 == *inode && below.deleted.is_none());
            let quotas =
                u64::from(record.quota != Quota::default()) + below.map(|below| below.quotas).sum::<u64>();
            assert!(
                !is_counted || record.quotas == quotas,
                "directory {inode}: {record:?}"
            );
            let mut reserved = Reserved::default();
            reserved.growth.bytes = self.mounts.reserved(*inode);
            for used in self.runs.values() {
                if let WriteState::Open(OpenWrite {
                    reservation: Some(reservation),
                    size,
                    ..
                }) = &used.write
                    && reservation.directories.contains(&InodeId(*inode))
                {
                    reserved.growth = reserved.growth.plus(reservation.growth);
                    reserved.all = reserved.all.plus(Totals {
                        bytes: *size,
                        files: 1,
                    });
                }
            }
            assert_eq!(record.reserved, reserved, "directory {inode}");
        }
    }

    fn assert_the_past_is_in_order(&self) {
        let mut keys = Vec::new();
        for ((directory, name), versions) in &self.past {
            let mut free_from = Stamp(0);
            for past @ PastEntry { entry, until, .. } in versions {
                // Only versions of objects and delete markers can have stood at no moment.
                let has_time =
                    entry.since < *until || (entry.since == *until && entry.is_file() && entry.size == 0);
                assert!(free_from <= entry.first() && has_time, "{name}: {versions:?}");
                free_from = *until;
                keys.push(ExpiryKey {
                    until: *until,
                    directory: InodeId(*directory),
                    name: name.clone(),
                });
                let is_retained = self
                    .directories
                    .get(&entry.inode.0)
                    .is_some_and(|record| record.retained);
                let is_kept = self.is_in_snapshot(entry.first(), *until) || past.role.kept || is_retained;
                let is_due = keys.last().unwrap() > &self.position;
                assert!(is_kept || is_due, "{name} until {until:?} never expires");
            }
            let present = self.entries.get(&(*directory, name.clone()));
            assert!(
                present.is_none_or(|present| free_from <= present.first()),
                "{name}"
            );
        }
        keys.sort();
        assert_eq!(self.expiry, keys);
        assert!(self.counters.horizon <= self.counters.last_stamp);
    }

    fn is_in_snapshot(&self, since: Stamp, until: Stamp) -> bool {
        self.snapshots
            .iter()
            .any(|snapshot| (since..until).contains(&snapshot.at))
    }

    /// Every view of the past rests on this.
    fn assert_one_place_at_a_moment(&self) {
        let mut places: BTreeMap<u64, Vec<(Stamp, Stamp)>> = BTreeMap::new();
        let past = self.past.values().flatten().map(|past| (&past.entry, past.until));
        let present = self.entries.values().map(|entry| (entry, Stamp::PRESENT));
        for (entry, until) in past.chain(present).filter(|(entry, _)| entry.is_directory()) {
            places
                .entry(entry.inode.0)
                .or_default()
                .push((entry.since, until));
        }
        for (inode, mut times) in places {
            times.sort();
            let overlap = times.windows(2).find(|pair| pair[0].1 > pair[1].0);
            assert_eq!(overlap, None, "directory {inode} had two places");
        }
    }

    fn assert_references(&self) {
        let mut references: BTreeMap<u64, u64> = BTreeMap::new();
        let past = self.past.values().flatten().map(|past| &past.entry);
        for entry in past.chain(self.entries.values()) {
            let mut size = 0;
            for piece in entry.pieces() {
                let mut next = piece.first.0;
                while next < piece.blocks().end {
                    *references.entry(next).or_default() += 1;
                    let used = &self.runs[&next];
                    let WriteState::Written { size: of_run, .. } = used.write else {
                        panic!("{entry:?} has {used:?}");
                    };
                    assert_eq!(used.run.count, of_run.div_ceil(used.run.block_size), "{used:?}");
                    size += of_run;
                    next += used.run.count;
                }
                assert_eq!(next, piece.blocks().end, "{entry:?} ends within a run");
            }
            assert_eq!(size, entry.size, "{entry:?}");
        }
        for extent in self.extents.values().flatten() {
            *references.entry(extent.stored.0).or_default() += 1;
        }
        let written = self.runs.iter().filter_map(|(first, used)| match used.write {
            WriteState::Written { references, .. } => Some((*first, references)),
            WriteState::Open(_) => None,
        });
        assert_eq!(written.collect::<BTreeMap<_, _>>(), references);
    }

    /// Extents lie within both of their blocks, and are released in the end.
    fn assert_extents(&self) {
        for (&block, extents) in &self.extents {
            let size = match self.run_of(block) {
                Some(run) => self.runs[&run.first.0].bytes_of(BlockId(block)),
                None if self
                    .unreleased
                    .iter()
                    .any(|piece| piece.blocks().contains(&block)) =>
                {
                    u64::MAX
                }
                None => panic!("the extents of block {block} are never released"),
            };
            let mut end = 0;
            for extent in extents {
                let stored = &self.runs[&extent.stored.0];
                assert!(
                    stored.run.count == 1 && stored.storage() != crate::domain::state::Storage::Patched,
                    "{stored:?}"
                );
                let fits = extent.stored_offset + extent.length <= stored.bytes_of(extent.stored);
                assert!(fits && extent.length > 0 && extent.offset >= end, "{extents:?}");
                end = extent.offset + extent.length;
            }
            assert!(
                BlockId(block).is_patched() && (1..=size).contains(&end),
                "{extents:?}"
            );
        }
    }

    fn assert_open_writes(&self) {
        let mut open: BTreeMap<u64, (u64, Name)> = BTreeMap::new();
        for (place, entry) in &self.entries {
            if let EntryKind::File { open: of_file, .. } = &entry.kind {
                assert!(of_file.len() <= 8, "{entry:?}");
                open.extend(
                    of_file
                        .iter()
                        .map(|first| (first.0, (entry.inode.0, place.clone()))),
                );
            }
        }
        let of_past = |past: &PastEntry| match &past.entry.kind {
            EntryKind::File { open, .. } => open.len(),
            EntryKind::Directory | EntryKind::Symlink { .. } => 0,
        };
        assert_eq!(self.past.values().flatten().map(of_past).sum::<usize>(), 0);
        let mut plain = BTreeMap::new();
        for (first, used) in &self.runs {
            if let WriteState::Open(OpenWrite {
                inode,
                parent,
                name,
                staged: false,
                ..
            }) = &used.write
            {
                plain.insert(*first, (inode.0, (parent.0, name.clone())));
            }
        }
        assert_eq!(plain, open);
    }

    fn assert_blocks(&self) {
        let mut runs: Vec<_> = self.stored_runs().collect();
        runs.extend(self.garbage.values().map(|garbage| &garbage.run));
        runs.sort_by_key(|run| run.first);
        let mut free = 1;
        for run in runs {
            assert!(run.first.0 >= free, "block {} is in two runs", run.first);
            free = run.first.0 + run.count;
        }
        assert!(free <= self.counters.next_block, "a block was never allocated");
        let replicas = self.replicas();
        for (block, replicas) in &replicas {
            let distinct: BTreeSet<_> = replicas.iter().collect();
            assert_eq!(distinct.len(), replicas.len(), "block {block}: {replicas:?}");
        }
        for block in self.moved.keys() {
            assert!(replicas.contains_key(block), "block {block} does not exist");
        }
    }

    /// Only blocks of files have a content, and all that DataServers lack have one.
    fn assert_contents(&self) {
        for (block, bytes) in &self.contents {
            let used = &self.runs[block];
            let is_whole = matches!(used.write, WriteState::Written { size, .. } if size == *bytes);
            assert!(used.run.count == 1 && is_whole, "{bytes} bytes for {used:?}");
        }
        let undelivered = self
            .runs
            .iter()
            .filter(|(_, used)| used.storage() == crate::domain::state::Storage::Inline);
        for (first, used) in undelivered {
            assert!(self.contents.contains_key(first), "{used:?} is lost");
        }
    }

    fn assert_numbers(&self) {
        let Counters {
            next_inode,
            next_server,
            first_request,
            next_request,
            ..
        } = self.counters;
        assert!(self.entries.values().all(|entry| entry.inode.0 < next_inode));
        let numbers: Vec<_> = self.servers.iter().map(|known| known.server.0).collect();
        assert_eq!(numbers, (1..next_server).collect::<Vec<_>>());
        let sequences: Vec<_> = self.order.iter().map(|(sequence, _, _)| *sequence).collect();
        assert_eq!(sequences, (first_request..next_request).collect::<Vec<_>>());
        assert_eq!(self.order.len(), self.requests.len());
        for (sequence, time_ms, id) in &self.order {
            let stored = &self.requests[id];
            assert_eq!((stored.sequence, stored.time_ms), (*sequence, *time_ms));
        }
    }

    /// Checks that no record of the past is left: everything has expired.
    pub fn assert_no_past(&self) {
        assert_eq!((self.past.len(), self.expired.len()), (0, 0));
        let deleted = self
            .directories
            .values()
            .find(|directory| directory.deleted.is_some());
        assert_eq!(deleted, None);
    }
}

/// Decodes an entry. A short list must show the same.
fn entry_of(record: &[u8]) -> Entry {
    let entry = codec::decode_entry(record).unwrap();
    let listed = match &entry.kind {
        EntryKind::File { checksums, .. } => Listed::File(FileSummary {
            size: entry.size,
            mtime_ms: entry.mtime_ms,
            md5: checksums.md5.clone(),
        }),
        EntryKind::Directory | EntryKind::Symlink { .. } => Listed::Other(Box::new(entry.clone())),
    };
    assert_eq!(codec::decode_listed(record).unwrap(), listed);
    entry
}
