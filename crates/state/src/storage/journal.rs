//! Remembers which records the recent log entries have changed, so that a follower can fetch only those.
//!
//! The journal is in memory, and runs only while somebody follows. It has each changed key with the hash of the record
//! that was there. So the state hash proves that a list of changes is complete.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use minfs_daemon::host::usable_memory::budget;
use tokio::sync::watch;

use crate::domain::command::{ClientOp, Op, UpkeepOp};

/// The memory of the journal, in bytes.
const MAX_BYTES: usize = 64 << 20;

/// The journal stops when no follower has been heard of for this long.
const KEPT_FOR: Duration = Duration::from_hours(24);

/// The changes of one transaction. Each is a table number, the length of a key, the hash of the old record or 0, and the
/// key. The table 0 marks the end of a log entry, whose index stands in place of the hash.
#[derive(Default)]
pub(super) struct Page(Vec<u8>);

impl Page {
    pub fn note(&mut self, table: u8, key: &[u8], old_hash: u128) {
        self.0.push(table);
        self.0.extend_from_slice(&(key.len() as u16).to_ne_bytes());
        self.0.extend_from_slice(&old_hash.to_ne_bytes());
        self.0.extend_from_slice(key);
    }

    pub fn end_entry(&mut self, index: u64) {
        self.note(0, &[], index.into());
    }

    fn changes(&self) -> impl Iterator<Item = (u8, &[u8], u128)> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let ([table, low, high, hash @ ..], behind) = rest.split_first_chunk::<19>()?;
            let (key, behind) = behind.split_at(u16::from_ne_bytes([*low, *high]).into());
            rest = behind;
            Some((*table, key, u128::from_ne_bytes(*hash)))
        })
    }
}

#[derive(Default)]
struct Pages {
    wanted_until: Option<Instant>,
    /// Each page, with the index of the log entry before it.
    pages: VecDeque<(u64, Arc<Page>)>,
    bytes: usize,
    /// No later log entry has changed anything that a backup needs.
    last_change: u64,
}

/// A handle to the journal of a state. Cheap to clone.
#[derive(Clone, Default)]
pub struct Journal(watch::Sender<Pages>);

/// The part of the journal after one log entry.
pub struct Excerpt {
    since: u64,
    pages: Vec<(u64, Arc<Page>)>,
}

impl Journal {
    /// Starts the journal, or keeps it running.
    pub fn keep(&self) {
        self.0
            .send_modify(|all| all.wanted_until = Some(Instant::now() + KEPT_FOR));
    }

    pub(super) fn new_page(&self) -> Option<Page> {
        self.0
            .borrow()
            .wanted_until
            .is_some_and(|until| Instant::now() < until)
            .then(Page::default)
    }

    /// Adds the `page` of the log entries after `before`. Without a page, the journal has a gap, and forgets everything.
    pub(super) fn add(&self, before: u64, page: Option<Page>, last_change: u64) {
        if page.is_none() && self.0.borrow().pages.is_empty() {
            return;
        }
        self.0.send_modify(|all| {
            let room = if page.is_some() { budget(MAX_BYTES) } else { 0 };
            if let Some(mut page) = page {
                page.0.shrink_to_fit();
                all.bytes += page.0.len();
                all.pages.push_back((before, Arc::new(page)));
            }
            while all.bytes > room
                && let Some((_, oldest)) = all.pages.pop_front()
            {
                all.bytes -= oldest.0.len();
            }
            all.last_change = all.last_change.max(last_change);
        });
    }

    /// Returns whether an entry after `index` has changed anything that a backup needs, or `None` if that is forgotten.
    pub fn has_news_since(&self, index: u64) -> Option<bool> {
        let all = self.0.borrow();
        (all.pages.front()?.0 <= index).then_some(all.last_change > index)
    }

    /// Returns the pages with the entries after `since`, or `None` if they are forgotten.
    pub fn excerpt(&self, since: u64) -> Option<Excerpt> {
        let all = self.0.borrow();
        let first = all
            .pages
            .partition_point(|(before, _)| *before <= since)
            .checked_sub(1)?;
        Some(Excerpt {
            since,
            pages: all.pages.range(first..).cloned().collect(),
        })
    }
}

impl Excerpt {
    /// Returns the keys that the entries up to `until` have changed in each table, in order and with their earlier hashes.
    pub(super) fn keys(&self, until: u64) -> BTreeMap<u8, Vec<(&[u8], u128)>> {
        let mut tables = BTreeMap::<_, Vec<_>>::new();
        for (before, page) in &self.pages {
            let mut applied = *before;
            for (table, key, hash) in page.changes() {
                if table == 0 {
                    applied = hash as u64;
                } else if (self.since..until).contains(&applied) {
                    tables.entry(table).or_default().push((key, hash));
                }
            }
        }
        for keys in tables.values_mut() {
            // The sort is stable, so the first change of each record stays.
            keys.sort_by_key(|(key, _)| *key);
            keys.dedup_by_key(|(key, _)| *key);
        }
        tables
    }
}

/// Returns whether a follower should fetch the effect of `op` even if it changes no name. The bookkeeping of backups,
/// mounts and repairs comes along with the next change, so that an idle site causes no steps.
pub(super) fn is_news(op: &Op) -> bool {
    match op {
        Op::Client(ClientOp::CreateSnapshot { name, .. } | ClientOp::DeleteSnapshot { name }) => {
            !(name.starts_with("backup-") && name.contains("-copy-"))
        }
        Op::Client(_) | Op::Group(_) | Op::User(_) => true,
        Op::Session(_) => false,
        Op::Upkeep(op) => matches!(
            op,
            UpkeepOp::RaiseFormat { .. }
                | UpkeepOp::SetErasure(_)
                | UpkeepOp::RequireEncryption(_)
                | UpkeepOp::SetSignOnRules(_)
                | UpkeepOp::RecordToken(_)
                | UpkeepOp::RevokePeople(_)
        ),
    }
}
