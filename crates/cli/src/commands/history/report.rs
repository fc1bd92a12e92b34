//! Describes what `minfs restore` has done: the moment, the warnings, the other choices, and the command that reverses it.
//!
//! Invariant: the exit code is 0 only if the restore did all that it was asked to.

use std::collections::{BTreeMap, BTreeSet};

use minfs_client::proto::objects::object_keys::VERSIONING;
use minfs_client::tree::{Action, Alternative, Pair, Prepared, Step, Summary, is_folder};
use minfs_client::{Error, Moment};
use minfs_s3::exposure::Exposure;
use serde_json::{Value, json};

use crate::shared::arguments::pattern::WILDCARDS;
use crate::shared::failure::{Exit, Failure};
use crate::shared::remote::batch::Problem;
use crate::shared::terminal::output::{Output, Style, counted, parent_of, print_error, printable};

/// The permission bits that let the group and the others enter a directory.
const SEARCH_BITS: u32 = 0o011;

/// Returns a line that runs `minfs` with these arguments in a shell.
pub(super) fn command(arguments: &[&str]) -> String {
    // No argument can contain a NUL, which is the only thing that cannot be quoted.
    format!(
        "minfs {}",
        shlex::try_join(arguments.iter().copied()).unwrap_or_default()
    )
}

/// What the steps of a restore have shown.
#[derive(Default)]
pub(super) struct Seen {
    pub(super) exposure: Exposure,
    root: String,
    to: String,
    is_copy: bool,
    is_dry_run: bool,
    /// The actions of a dry run, each with its path.
    changes: Vec<(&'static str, String)>,
    /// The missing directories above the restored path, from the top down. The history does not record their quotas.
    parents: Vec<String>,
    /// The directories above restored entries that more Linux accounts may enter than at the restored moment.
    wider: BTreeSet<String>,
    /// The reverted files that have several hard links, by inode: the number of links, and the reverted ones.
    linked: BTreeMap<u64, (u64, Vec<String>)>,
    /// The number of entries that stay although they were added after the restored moment.
    added: u64,
    has_files: bool,
    /// The deleted buckets with versioning that come back.
    versioned: Vec<String>,
    /// A path that the restore has changed.
    pub(super) changed: Option<String>,
}

impl Seen {
    pub(super) fn new(root: &str, to: &str, is_copy: bool, is_dry_run: bool) -> Self {
        Seen {
            root: root.to_owned(),
            to: to.to_owned(),
            is_copy,
            is_dry_run,
            ..Seen::default()
        }
    }

    pub(super) fn add(&mut self, step: &Step) {
        let effect = step.effect();
        let path = &step.to.path;
        self.has_files |= step.pair.then().is_some_and(|then| !is_folder(then));
        if effect == Action::Keep {
            let is_inside_undeleted = step
                .above
                .as_ref()
                .is_some_and(|it| it.effect() == Action::Create);
            self.added += u64::from(step.pair.then().is_none() && !is_inside_undeleted);
            return;
        }
        if effect == Action::Create && self.to.starts_with(&format!("{path}/")) {
            self.parents.push(path.clone());
        }
        if !self.is_copy {
            self.exposure.add(&self.root, step);
            if effect == Action::Create && step.pair.node().extended.contains_key(VERSIONING) {
                self.versioned.push(path.clone());
            }
        }
        if effect != Action::Skip && (self.changed.is_none() || !is_folder(step.pair.node())) {
            self.changed = Some(path.clone());
        }
        if self.is_dry_run {
            self.changes.push((effect.word(), path.clone()));
        }
        if let (Action::Replace, Pair::Both(then, now)) = (effect, &step.pair)
            && !is_folder(now)
            && then.inode == now.inode
            && let Some(links) = now.links.filter(|links| *links > 1)
        {
            let (_, paths) = self.linked.entry(now.inode).or_insert((links, Vec::new()));
            paths.push(path.clone());
        }
        for above in step.and_above().skip(1).filter(|_| effect != Action::Delete) {
            if let (Action::Keep, Pair::Both(then, now)) = (above.effect(), &above.pair)
                && now.mode & !then.mode & SEARCH_BITS != 0
            {
                self.wider.insert(above.to.path.clone());
            }
        }
    }
}

/// A finished restore, or dry run.
pub(super) struct Report<'a> {
    /// The destination as the user typed it.
    pub(super) typed: &'a str,
    /// The normalized path whose history was restored.
    pub(super) path: &'a str,
    pub(super) prepared: &'a Prepared,
    pub(super) summary: Summary,
    pub(super) seen: Seen,
    /// A moment at which the destination was as the restore has found it. `None` if it was missing.
    pub(super) before: Option<Moment>,
    /// Whether the command has chosen the moment.
    pub(super) is_default: bool,
    /// Whether the beginning of the deletion may have expired early from the history.
    pub(super) may_lack_files: bool,
    pub(super) only_missing: bool,
    pub(super) by: Option<&'a str>,
    /// The name under which the history has recorded a restore with `by`.
    pub(super) restorer: Option<String>,
    pub(super) accepts_stand_ins: bool,
}

impl Report<'_> {
    pub(super) fn print(&self, out: &mut Output) -> Exit {
        let failures = self.failures();
        let style = out.style();
        if out.json() {
            out.document(&self.document(&failures, style));
        } else {
            for (action, path) in &self.seen.changes {
                out.line(printable(&format!("{action} {path}")));
            }
            let failed = failures
                .iter()
                .map(|(path, failure)| format!("{path}: {failure}"));
            for warning in self.warnings().into_iter().chain(failed) {
                print_error(&printable(&warning));
            }
            let result = printable(&self.result(failures.is_empty(), style));
            if self.seen.is_dry_run {
                out.line(result);
            } else {
                out.summary(result);
            }
            for note in self.notes(style) {
                out.summary(printable(&note));
            }
        }
        failures.first().map_or(Exit::Ok, |(_, failure)| failure.exit())
    }

    fn failures(&self) -> Vec<(String, Failure)> {
        let summary = &self.summary;
        let mut failed = summary.failed.clone();
        let mut add = |path: &str, why| failed.push((path.to_owned(), Error::FailedPrecondition(why)));
        if summary.skipped > 0 {
            let why = "a later version would replace a file (see --stand-ins), or what was added has the name (see --delete)";
            add(&self.seen.to, format!("{} not restored: {why}", summary.skipped));
        } else if summary.stand_ins > 0 && !self.accepts_stand_ins {
            let files = counted(summary.stand_ins, "file has", "files have");
            add(
                &self.seen.to,
                format!(
                    "{files} a later version, because that of the moment was thinned out (see --stand-ins)"
                ),
            );
        }
        if self.may_lack_files {
            let why = "the history before that moment has expired early, so files that were deleted before it are missing, if there were any";
            add(&self.seen.to, why.to_owned());
        }
        for spared in self.prepared.spared.iter().filter(|spared| spared.is_conflict) {
            add(
                &spared.path,
                format!(
                    "a change of {} stays: {}",
                    self.by.unwrap_or_default(),
                    spared.why
                ),
            );
        }
        failed
            .into_iter()
            .map(|(path, error)| (path, error.into()))
            .collect()
    }

    fn is_empty(&self) -> bool {
        self.is_default
            && !self.seen.has_files
            && !self.summary.is_counted_in_part
            && self.summary.failed.is_empty()
    }

    fn result(&self, is_whole: bool, style: Style) -> String {
        let typed = self.typed;
        let at = style.moment(self.prepared.at);
        let Summary {
            created,
            replaced,
            deleted,
            ..
        } = self.summary;
        if self.seen.is_dry_run {
            let counts = format!("{created} to bring back, {replaced} to revert, {deleted} to delete");
            return format!("{typed}: {counts}, for the state of {at}; nothing was changed");
        }
        if !is_whole {
            return format!("{typed}: only in part as it was at {at}");
        }
        if let Some(user) = self.by {
            let counts = format!("{created} brought back, {replaced} reverted, {deleted} deleted");
            return format!("{typed}: {counts}, to take back what {user} did after {at}");
        }
        if self.only_missing {
            return format!("{typed}: {created} missing brought back from {at}");
        }
        if self.prepared.has_same_content {
            return format!("{typed}: only its attributes are as they were at {at}");
        }
        format!("{typed}: as it was at {at}")
    }

    fn warnings(&self) -> Vec<String> {
        let Seen { exposure, to, .. } = &self.seen;
        let mut warnings = Vec::from_iter(
            exposure
                .named
                .iter()
                .map(|(path, it)| format!("{path} becomes {it}")),
        );
        if exposure.others > 0 {
            warnings.push(format!("{} more become public", exposure.others));
        }
        let mut add = |paths: &mut dyn Iterator<Item = &String>, what: &str| {
            warnings.extend(paths.map(|path| format!("{path} {what}")));
        };
        add(
            &mut self.seen.parents.iter(),
            "was missing, too, and comes back without a quota",
        );
        add(
            &mut self.summary.without_versions.iter(),
            "comes back without its S3 versions, and without object lock",
        );
        let is_undeleted = |path: &&String| !self.summary.without_versions.contains(path);
        add(
            &mut self.seen.versioned.iter().filter(is_undeleted),
            "comes back without the older S3 versions that were deleted by their ids, if there were any",
        );
        add(
            &mut self.summary.with_other_access.iter(),
            "has other access settings than at its deletion, which also apply to the older versions of its objects",
        );
        add(
            &mut self.seen.wider.iter(),
            "has a wider mode than at that moment, so more Linux accounts may be able to read what comes back below it",
        );
        if exposure.grants > 0 {
            let grants = exposure.grants;
            warnings.push(format!(
                "{grants} get back an ACL or a policy, which may give access to users"
            ));
        }
        if self.summary.is_counted_in_part {
            warnings.push(format!(
                "{to} is back whole, but has too many entries to check them all: `minfs public` shows what is public"
            ));
        }
        if self.is_empty() {
            warnings.push(format!(
                "{} had no files at that time. `minfs log` shows earlier changes",
                self.path
            ));
        }
        if self.prepared.has_same_content {
            warnings.push(format!(
                "{}: the content is unchanged, because the history has no other content of this file",
                self.typed
            ));
        }
        warnings
    }

    /// Returns the lines that follow the result.
    fn notes(&self, style: Style) -> Vec<String> {
        let prepared = self.prepared;
        let mut notes = Vec::new();
        if prepared.from.path != self.path {
            notes.push(format!("under a former path: {}", prepared.from.path));
        }
        if self.by.is_none() && prepared.from_other_moments > 0 {
            let entries = counted(prepared.from_other_moments, "entry that was", "entries that were");
            notes.push(format!("plus {entries} deleted just before that moment"));
        }
        if self.by.is_none() && !self.only_missing && self.seen.added > 0 {
            let entries = counted(self.seen.added, "entry that was", "entries that were");
            notes.push(format!("plus {entries} added later, which --delete removes"));
        }
        notes.extend(
            prepared
                .deleted_earlier
                .iter()
                .map(|path| format!("deleted before the rest: {path}")),
        );
        for (links, paths) in self.seen.linked.values() {
            let others = links.saturating_sub(paths.len() as u64);
            let Some(path) = paths.first().filter(|_| others > 0) else {
                continue;
            };
            let others = counted(others, "other hard link", "other hard links");
            notes.push(if *path == self.seen.to {
                format!("{path}: this also applies to its {others}")
            } else {
                format!("{path}: separated from {others}, whose content stays as it is")
            });
        }
        let spared = prepared.spared.iter().filter(|spared| !spared.is_conflict);
        notes.extend(spared.map(|spared| format!("{}: {}", spared.path, spared.why)));
        notes.extend(
            self.alternative(style)
                .map(|(what, command)| format!("{what}: {command}")),
        );
        notes.extend(
            self.reversal(style)
                .map(|command| format!("to reverse this: {command}")),
        );
        notes
    }

    /// Returns what the user may have meant instead, and the command for it.
    fn alternative(&self, style: Style) -> Option<(String, String)> {
        let (what, at, option) = match self.prepared.alternative? {
            Alternative::EarlierContent(at) => ("for the content before that".to_owned(), at, "--in-place"),
            Alternative::MoreFiles(count, at) => {
                let files = counted(count, "file that was", "files that were");
                (format!("for {files} deleted before that moment"), at, "--missing")
            }
        };
        let at = style.moment(at);
        let mut arguments = vec!["restore", "--at", &at, option, self.path];
        if self.seen.is_copy {
            arguments.extend(["--to", &self.seen.to]);
        }
        Some((what, command(&arguments)))
    }

    fn reversal(&self, style: Style) -> Option<String> {
        let Summary {
            created,
            replaced,
            deleted,
            ..
        } = self.summary;
        if self.seen.is_dry_run || created + replaced + deleted == 0 {
            return None;
        }
        let before = || Some(style.moment(self.before.filter(|at| *at != Moment::PRESENT)?));
        let top = self.seen.parents.first().unwrap_or(&self.seen.to);
        if self.by.is_some() {
            // The others go on working, so the reversal must spare them, too. Its path must have existed before.
            let path = match self.prepared.now {
                Some(_) => top,
                None => parent_of(top),
            };
            return Some(command(&[
                "restore",
                "--at",
                &before()?,
                "--by",
                self.restorer.as_ref()?,
                path,
            ]));
        }
        if self.prepared.now.is_some() {
            return Some(command(&[
                "restore",
                "--at",
                &before()?,
                "--in-place",
                "--delete",
                &self.seen.to,
            ]));
        }
        let mut literal = String::new();
        for letter in top.chars() {
            literal.extend((letter == '\\' || WILDCARDS.contains(&letter)).then_some('\\'));
            literal.push(letter);
        }
        Some(command(&["rm", "-r", &literal]))
    }

    fn document(&self, failures: &[(String, Failure)], style: Style) -> Value {
        let Report {
            prepared,
            summary,
            seen,
            ..
        } = self;
        let exposure = &seen.exposure;
        let public = exposure.named.iter();
        let public = public
            .map(|(path, it)| json!({"path": path, "read": it.read, "list": it.list, "write": it.write}));
        let failed = failures
            .iter()
            .map(|(path, failure)| Problem::new(path.clone(), failure));
        let spared = prepared.spared.iter();
        let spared = spared.map(|it| json!({"path": it.path, "why": it.why, "conflict": it.is_conflict}));
        let mut document = json!({
            "restored": self.typed, "at": style.moment(prepared.at), "dry_run": seen.is_dry_run,
            "same_content": prepared.has_same_content, "failed": Vec::from_iter(failed),
            "brought_back": summary.created, "reverted": summary.replaced, "deleted": summary.deleted,
            "skipped": summary.skipped, "public": Vec::from_iter(public), "more_public": exposure.others,
            "without_versions": summary.without_versions, "without_quota": seen.parents,
            "was_emptied": self.is_empty(), "is_no_copy": false,
            "with_grants": exposure.grants, "with_other_access": summary.with_other_access,
        });
        document["from"] = json!(prepared.from.path);
        document["from_other_moments"] = json!(prepared.from_other_moments);
        document["deleted_earlier"] = json!(prepared.deleted_earlier);
        document["with_wider_mode"] = json!(seen.wider);
        document["counted_in_part"] = json!(summary.is_counted_in_part);
        document["spared"] = spared.collect();
        document["alternative"] = json!(self.alternative(style).map(|(_, command)| command));
        document["reverse"] = json!(self.reversal(style));
        if seen.is_dry_run {
            let changes = seen.changes.iter();
            document["changes"] = changes
                .map(|(action, path)| json!({"action": action, "path": path}))
                .collect();
        }
        document
    }
}
