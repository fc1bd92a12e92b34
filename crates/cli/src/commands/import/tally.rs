//! Counts the events of an import, shows its progress, and prints its result.

use std::sync::{Mutex, MutexGuard, PoisonError};

use minfs_s3::import::Event;
use serde::Serialize;

use crate::shared::failure::Exit;
use crate::shared::terminal::output::{Output, Raw, amount, counted, printable};
use crate::shared::terminal::progress::Progress;

/// The result names this many dropped ACLs. If every object has one, they would bury all other failures.
const NAMED_ACLS: u64 = 20;

#[derive(Serialize, PartialEq, Eq, PartialOrd, Ord)]
struct Failed {
    what: String,
    reason: String,
}

/// The result, as `--json` prints it.
#[derive(Default, Serialize)]
struct Counts {
    dry_run: bool,
    copied: u64,
    bytes: u64,
    unproven: u64,
    updated: u64,
    unchanged: u64,
    verified: u64,
    deleted: u64,
    deleted_only_at_source: u64,
    dropped_acls: u64,
    failed: Vec<Failed>,
    notes: Vec<String>,
}

pub(super) struct Tally {
    counts: Mutex<Counts>,
    progress: Progress,
    /// Where a dry run lists its steps.
    plan: Option<Raw>,
}

impl Tally {
    pub(super) fn new(out: &Output, dry_run: bool) -> Self {
        Tally {
            counts: Mutex::new(Counts {
                dry_run,
                ..Counts::default()
            }),
            progress: if dry_run {
                Progress::with_bar(indicatif::ProgressBar::hidden())
            } else {
                Progress::new(out)
            },
            plan: (dry_run && !out.json()).then(|| out.raw()),
        }
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn fail(&self, what: String, reason: String) {
        self.counts().failed.push(Failed { what, reason });
    }

    pub(super) fn note(&self, note: String) {
        self.counts().notes.push(note);
    }

    fn step(&self, count: &mut u64, verb: &str, what: &str) {
        *count += 1;
        let line = || format!("{verb} {}", printable(what));
        match &self.plan {
            Some(plan) => plan.say(&line()),
            None => self.progress.detail(line),
        }
    }

    pub(super) fn add(&self, event: Event) {
        let counts = &mut *self.counts();
        match event {
            Event::Listed(bytes) => self.progress.expect(bytes),
            Event::Passed(bytes) => self.progress.moved(bytes.cast_signed()),
            Event::Copied(what, bytes) => {
                counts.bytes += bytes;
                self.step(&mut counts.copied, "copy", &what);
            }
            Event::Unproven(what) => self.step(&mut counts.unproven, "cannot check", &what),
            Event::Updated(what) => self.step(&mut counts.updated, "update", &what),
            Event::Deleted(what) => self.step(&mut counts.deleted, "delete", &what),
            Event::Kept(what) => self.step(&mut counts.deleted_only_at_source, "keep", &what),
            Event::DroppedAcl { what, grants } => {
                self.step(&mut counts.dropped_acls, "drop the ACL of", &what);
                if counts.dropped_acls <= NAMED_ACLS {
                    counts.failed.push(Failed {
                        what: format!("{what}: ACL"),
                        reason: format!("it gives {grants}: use `minfs public`, a policy or grants"),
                    });
                }
            }
            Event::Unchanged => counts.unchanged += 1,
            Event::Verified => counts.verified += 1,
            Event::Note(note) if counts.notes.contains(&note) => (),
            Event::Note(note) => counts.notes.push(note),
            Event::Failed { what, why } => counts.failed.push(Failed { what, reason: why }),
        }
    }

    pub(super) fn print(&self, out: &mut Output) -> Exit {
        let mut counts = std::mem::take(&mut *self.counts());
        let rate = self.progress.finish(counts.bytes);
        counts.failed.sort();
        counts.failed.dedup();
        let versions = |count| counted(count, "object or version", "objects and versions");
        if counts.dropped_acls > NAMED_ACLS {
            counts.failed.push(Failed {
                what: "further ACLs".to_owned(),
                reason: format!(
                    "--verbose names all {} that have one",
                    versions(counts.dropped_acls)
                ),
            });
        }
        if counts.unproven > 0 {
            counts.notes.push(format!(
                "no ETag or checksum could prove {}: --verify compares the bytes",
                versions(counts.unproven)
            ));
        }
        if counts.deleted_only_at_source > 0 {
            counts.notes.push(format!(
                "the source has deleted {} that MinFS still has: see --delete",
                versions(counts.deleted_only_at_source)
            ));
        }
        let exit = if counts.failed.is_empty() {
            Exit::Ok
        } else {
            Exit::Differences
        };
        if out.json() {
            out.document(&counts);
            return exit;
        }
        let Counts {
            updated,
            unchanged,
            deleted,
            verified,
            ..
        } = counts;
        let copied = format!("{} ({})", versions(counts.copied), amount(counts.bytes));
        out.summary(if counts.dry_run {
            format!("would copy {copied}, update {updated} and delete {deleted}; {unchanged} unchanged, {verified} verified")
        } else {
            format!("copied {copied} {rate}; {updated} updated, {deleted} deleted, {unchanged} unchanged, {verified} verified")
        });
        counts.notes.iter().for_each(|note| out.note(printable(note)));
        for Failed { what, reason } in &counts.failed {
            out.line(printable(&format!("NOT IMPORTED: {what}: {reason}")));
        }
        exit
    }
}
