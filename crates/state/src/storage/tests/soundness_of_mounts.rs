//! Decodes the table of mounts, and checks it against the entries.

use std::collections::{BTreeMap, BTreeSet};

use minfs_proto::ids::InodeId;

use super::soundness::Decoded;
use crate::domain::state::{Entry, HIDDEN, Hold, Names, Session, SessionId};
use crate::storage::codec;

/// The records of the table.
#[derive(Clone, Default)]
pub struct Mounts {
    sessions: BTreeMap<u64, Session>,
    answers: BTreeSet<u64>,
    /// By inode and session.
    holds: BTreeMap<(u64, u64), Hold>,
    /// The keys of `holds`, as read from the index by session.
    held: BTreeSet<(u64, u64)>,
    names: BTreeMap<u64, Names>,
    /// Stamp and inode.
    forwards: BTreeSet<(u64, u64)>,
}

impl Mounts {
    pub fn of(table: &[(Vec<u8>, Vec<u8>)]) -> Mounts {
        let mut mounts = Mounts::default();
        for (key, value) in table {
            let [a, b] = [&key[1..9], &key[9..]].map(|number| u64::from_be_bytes(number.try_into().unwrap()));
            match key[0] {
                1 => drop(
                    mounts
                        .sessions
                        .insert(a, codec::decode_session(SessionId(a), value).unwrap()),
                ),
                2 => drop(mounts.answers.insert(a)),
                3 => drop(mounts.holds.insert((a, b), codec::decode_hold(value).unwrap())),
                4 => drop(mounts.held.insert((b, a))),
                5 => drop(mounts.names.insert(a, codec::decode_names(value).unwrap())),
                6 => drop(mounts.forwards.insert((a, b))),
                other => panic!("record of kind {other}"),
            }
        }
        mounts
    }

    /// The bytes that deleted files have reserved of a directory's quota.
    pub fn reserved(&self, directory: u64) -> u64 {
        let deleted = self.names.values().filter_map(|names| names.deleted.as_ref());
        let below = deleted.filter(|deleted| deleted.quotas.contains(&InodeId(directory)));
        below.map(|deleted| deleted.reserved).sum()
    }

    pub fn assert_sound(&self, state: &Decoded) {
        let alive = self.sessions.values().filter(|session| !session.has_ended);
        assert_eq!(alive.count() as u64, state.counters.sessions);
        assert!(self.holds.keys().eq(&self.held));
        let users = self
            .answers
            .iter()
            .chain(self.held.iter().map(|(_, session)| session));
        assert!(
            users
                .into_iter()
                .all(|session| self.sessions.contains_key(session))
        );
        for (id, session) in &self.sessions {
            let holds = self.holds.iter().filter(|((_, of), _)| of == id);
            assert_eq!(
                session.holds,
                holds.map(|(_, hold)| 1 + hold.locks.len() as u64).sum::<u64>()
            );
        }
        let queued = self
            .names
            .iter()
            .filter_map(|(inode, names)| Some((names.queued?.0, *inode)));
        assert_eq!(self.forwards, queued.collect());
        self.assert_names(state);
        for (inode, record) in &state.directories {
            let below = state
                .entries
                .iter()
                .filter(|((parent, _), entry)| parent == inode && entry.is_directory());
            assert!(
                record
                    .subdirectories
                    .is_none_or(|count| count == below.count() as u64),
                "{record:?}"
            );
        }
    }

    fn assert_names(&self, state: &Decoded) {
        let mut files: BTreeMap<u64, BTreeMap<(InodeId, String), &Entry>> = BTreeMap::new();
        for ((directory, name), entry) in &state.entries {
            let places = files.entry(entry.inode.0).or_default();
            places.insert((InodeId(*directory), name.clone()), entry);
        }
        for (inode, places) in &files {
            let is_plain = places.len() == 1 && places.keys().all(|(directory, _)| *directory != HIDDEN);
            assert!(
                is_plain || self.names.contains_key(inode),
                "inode {inode}: {places:?}"
            );
            let shown = |entry: &Entry| {
                (
                    entry.size,
                    entry.mtime(),
                    entry.attributes.clone(),
                    entry.pieces().to_vec(),
                )
            };
            let shown: Vec<_> = places.values().map(|entry| shown(entry)).collect();
            assert!(shown.iter().all(|other| *other == shown[0]), "{places:?}");
        }
        for (inode, names) in &self.names {
            let hidden = names.deleted.iter().map(|_| (HIDDEN, inode.to_string()));
            let mut places: Vec<_> = names.places.iter().cloned().chain(hidden).collect();
            places.sort();
            assert!(files[inode].keys().eq(&places), "inode {inode}: {names:?}");
            assert_eq!(names.deleted.is_some(), names.places.is_empty());
            let is_held = self.held.iter().any(|(held, _)| held == inode);
            match names.places.len() {
                0 | 1 => assert!(names.queued.is_some() || is_held, "{names:?} never ends"),
                _ => assert_eq!(names.queued, None),
            }
        }
    }
}
