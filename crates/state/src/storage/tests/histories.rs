//! Random histories of commands ([`drafts`](super::drafts)). After each command the state must answer as the
//! [`model`](super::model) does, and show the same tree, at present and at earlier moments. In the end everything expires,
//! and no record of the past is left. The tables must have the same bytes for every division of the log into transactions,
//! and after a snapshot.
//!
//! `PROPTEST_CASES=10000 cargo test -p minfs-state --lib random_histor` tests more.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::{TestError, TestRunner};

use super::comparison::{assert_same_records, assert_shows};
use super::drafts::{Item, Step, a_history, a_split, resolve};
use super::hashes::kept_hashes;
use super::model::rights::{USERS, caller};
use super::model::{Answer, Model, answers_of, minute_end};
use super::soundness::decoded;
use super::*;
use crate::domain::command::{Caller, UserChange, UserOp};

/// The users of every history. They own what they create like those who are none, so the model needs no numbers.
fn users() -> Vec<(&'static str, UserChange)> {
    let mut changes = Vec::new();
    for (user, grants) in USERS {
        let uid = Some(0);
        let groups = Vec::new();
        changes.push((user, UserChange::Add { uid, groups }));
        changes.extend(grants.iter().map(|(at, right)| {
            let path = path(at);
            let right = *right;
            (user, UserChange::Grant { path, right })
        }));
    }
    changes
}

/// A state and the model beside it.
struct Player {
    storage: Storage,
    _dir: tempfile::TempDir,
    model: Model,
    tables: Dump,
    records: Vec<LogRecord>,
    now: i64,
    /// Prints the commands.
    is_verbose: bool,
    /// How often something happened.
    seen: BTreeMap<String, u32>,
}

impl Player {
    fn new() -> Self {
        let (dir, storage) = temporary(open);
        let tables = dump(&storage);
        Player {
            _dir: dir,
            model: Model::new(decoded(&tables)),
            storage,
            tables,
            records: Vec::new(),
            now: 1_700_000_000_000,
            is_verbose: false,
            seen: BTreeMap::new(),
        }
    }

    fn play(history: &[Item], is_verbose: bool) -> Player {
        let mut player = Player::new();
        player.is_verbose = is_verbose;
        let format = encoding::FORMAT;
        player.command(None, Caller::default(), UpkeepOp::RaiseFormat { format }.into());
        for (user, change) in users() {
            let user = user.to_owned();
            player.command(None, Caller::default(), Op::User(UserOp { user, change }));
        }
        for item in history {
            let index = player.records.len() as u64 + 1;
            match item {
                Item::Blank => drop(player.apply(blank(index))),
                Item::Membership(voter) => drop(player.apply(membership(index, *voter))),
                Item::Command(step) => player.step(step),
            }
        }
        player.finish();
        player
    }

    fn apply(&mut self, record: LogRecord) -> Vec<Applied> {
        let answers = self
            .storage
            .apply(std::slice::from_ref(&record))
            .unwrap()
            .remove(0);
        self.records.push(record);
        self.tables = dump(&self.storage);
        answers
    }

    fn step(&mut self, step: &Step) {
        self.now = (self.now + step.after).max(1);
        let request_id = step.request.map(|number| id(&format!("request {number}")));
        let first = request_id.as_ref().filter(|_| step.again);
        let first = first.and_then(|id| self.model.asked_under(id));
        let op = first.unwrap_or_else(|| resolve(&step.order, &self.model));
        // The model does not know who may restore what.
        let restores = op
            .client_ops()
            .iter()
            .any(|op| matches!(op, ClientOp::Restore { .. }));
        self.command(request_id, caller(step.user.filter(|_| !restores)), op);
        let present = Stamp::PRESENT;
        let limit = 1 + self.records.len() % 4;
        let moments = self.model.trees.iter().map(|(since, _)| *since);
        let moments: Vec<_> = moments.chain(self.model.exact_moments()).collect();
        self.storage.read(|view| {
            assert_shows(view, &self.model, present, limit);
            assert_shows(view, &self.model, *step.look.get(&moments), limit);
            Ok(())
        });
    }

    /// Applies a command and checks its answers.
    fn command(&mut self, request_id: Option<RequestId>, caller: Caller, op: Op) {
        let command = Command {
            request_id,
            digest: encoding::digest(&op),
            caller,
            ..command_at(self.now, op)
        };
        let record = entry(self.records.len() as u64 + 1, std::slice::from_ref(&command));
        let before = self.tables.clone();
        if self.is_verbose {
            println!("{} {:?}", self.now, command.op);
        }
        let answers = answers_of(&self.apply(record)[0]);
        if self.is_verbose {
            println!("    {answers:?}");
        }
        let restored = match &command.op {
            Op::Client(ClientOp::Restore { to, .. }) if answers[0].is_ok() => {
                let place = |view: &StateView<'_>| {
                    tree::place_of(view, Demand::UNCHECKED, to, Stamp::PRESENT, LastLink::Keep)
                };
                self.storage.read(place).ok().and_then(|place| place.entry)
            }
            _ => None,
        };
        let writes = self.model.present.writes.len();
        let (is_repeat, expected) = self.model.apply(&command, &answers, restored.as_ref());
        assert_eq!(answers, expected, "{command:?}");
        self.count(is_repeat, &command.op, &answers);

        // A quota that refuses a write ends it.
        if command.request_id.is_none()
            && self.model.present.writes.len() == writes
            && answers.len() == 1
            && answers[0].is_err()
            && self.model.trees.len() > 1
        {
            let changed = differences(&before, &self.tables);
            assert_eq!(changed, [("meta", 1)].into(), "{command:?} is refused");
        }
        let tables = decoded(&self.tables);
        tables.assert_sound(&self.model.gone_forever);
        self.model.observe(tables);
    }

    fn count(&mut self, is_repeat: bool, op: &Op, answers: &[Answer]) {
        let mut count = |what: String| *self.seen.entry(what).or_default() += 1;
        if is_repeat {
            return count("repeat".to_owned());
        }
        let first_word = |text: String| text.split([' ', '{', '(']).next().unwrap_or_default().to_owned();
        let ops = op.client_ops().iter().map(|op| first_word(format!("{op:?}")));
        let ops: Vec<_> = match op {
            Op::Upkeep(op) => vec![first_word(format!("{op:?}"))],
            _ => ops.collect(),
        };
        for (op, answer) in ops.into_iter().zip(answers) {
            match answer {
                Ok(Outcome::Restored { complete, .. }) => count(format!("{op}, complete: {complete}")),
                Ok(Outcome::Reclaimed { more: true, .. }) => count("Reclaim in part".to_owned()),
                Ok(_) => count(op),
                Err(kind) => count(format!("{op}: {kind:?}")),
            }
        }
    }

    /// Reads every moment, and lets everything expire. In every other history, the snapshots go last.
    fn finish(&mut self) {
        self.read_every_moment();
        assert_same_records(&self.model.seen, &self.model);
        assert_hashed(&self.storage);
        if self.records.len().is_multiple_of(2) {
            self.reclaim_all(Stamp::PRESENT);
            self.read_every_moment();
        }
        for name in self.model.snapshots.clone().into_keys() {
            self.command(None, "anna".into(), delete_snapshot(&name));
        }
        self.reclaim_all(Stamp(0));
        self.assert_all_can_be_read();
        self.reclaim_all(Stamp::PRESENT);
        let tables = &self.model.seen;
        tables.assert_no_past();
        let count = self.model.present.tree.all().len() + 1;
        assert_eq!(tables.entries.len(), count);
    }

    fn read_every_moment(&self) {
        self.storage.read(|view| {
            let changes = self
                .model
                .trees
                .iter()
                .flat_map(|(since, _)| [since.before(), *since]);
            for at in changes.chain(self.model.exact_moments()).collect::<BTreeSet<_>>() {
                assert_shows(view, &self.model, at, 3);
            }
            Ok(())
        });
    }

    fn reclaim_all(&mut self, horizon: Stamp) {
        let expires = |player: &Player| {
            let due = |view: &StateView<'_>| crate::domain::history::expiry::is_due(view, Stamp(0));
            player.storage.read(due)
        };
        self.command(None, "anna".into(), reclaim(0, horizon));
        while expires(self) {
            self.command(None, "anna".into(), reclaim(5, Stamp(0)));
        }
    }

    /// Checks that every run of blocks belongs to something that can be read.
    fn assert_all_can_be_read(&self) {
        let Model { horizon, trees, .. } = &self.model;
        // A version may take over the time of others within the minute.
        let from = if self.model.is_exact(1, *horizon) {
            *horizon
        } else {
            Stamp(minute_end(*horizon).0.saturating_sub(60_000 << 16))
        };
        let first = trees.partition_point(|(since, _)| *since <= from) - 1;
        for (block, used) in &self.model.seen.runs {
            let is_open = self.model.present.writes.contains_key(block);
            let mut trees = trees[first..].iter();
            let mut can_be_read = |block: BlockId| trees.any(|(_, tree)| tree.has_block(block.0));
            assert!(is_open || can_be_read(used.run.first), "nobody can read {used:?}");
        }
    }
}

/// Applies log entries. `split` has the number of entries for each transaction.
fn apply_split(storage: &mut Storage, records: &[LogRecord], split: &[usize]) -> Vec<Vec<Applied>> {
    let mut answers = Vec::new();
    let mut rest = records;
    for wanted in split.iter().cycle() {
        if rest.is_empty() {
            break;
        }
        let (batch, after) = rest.split_at((*wanted).min(rest.len()));
        answers.extend(storage.apply(batch).unwrap());
        rest = after;
    }
    answers
}

/// Plays random histories, as many as `PROPTEST_CASES` says, and checks each. `extra` has more random values for the
/// check. Prints the commands of the shortest history that fails.
fn for_each_history<E: std::fmt::Debug>(
    usual_cases: u32,
    length: usize,
    extra: impl Strategy<Value = E>,
    check: impl Fn(&Player, &E),
) {
    let config = match std::env::var_os("PROPTEST_CASES") {
        Some(_) => ProptestConfig::default(),
        None => ProptestConfig::with_cases(usual_cases),
    };
    let config = ProptestConfig {
        failure_persistence: None,
        max_shrink_iters: 400,
        ..config
    };
    let result = TestRunner::new(config).run(&(a_history(length), extra), |(history, extra)| {
        check(&Player::play(&history, false), &extra);
        Ok(())
    });
    match result {
        Ok(()) => {}
        Err(TestError::Fail(why, (history, extra))) => {
            println!("{why}\nafter these commands:");
            check(&Player::play(&history, true), &extra);
            panic!("only once: {why}");
        }
        Err(TestError::Abort(why)) => panic!("{why}"),
    }
}

#[test]
fn after_random_histories_every_moment_is_as_in_the_model() {
    for_each_history(100, 80, Just(()), |_, ()| ());
}

#[test]
fn a_renamed_and_deleted_directory_is_restored_under_its_first_name() {
    let mut player = Player::play(&[], false);
    let renamed = rename("/a", "/b", Replace::No);
    for op in [mkdir("/a"), renamed, remove("/b", true), restore("/a", "/a")] {
        player.command(None, caller(None), op);
    }
    assert_eq!(player.seen["Restore, complete: true"], 1);
}

#[test]
fn a_restore_from_a_renamed_directory_takes_the_stand_in_of_an_empty_file() {
    let mut player = Player::play(&[], false);
    let renamed = [mkdir("/a"), join("/a/f", &[]), rename("/a", "/b", Replace::No)];
    for op in renamed
        .into_iter()
        .chain([join("/b/f", &[]), restore("/a/f", "/f")])
    {
        player.now += 1;
        player.command(None, caller(None), op);
    }
    assert_eq!(player.seen["Restore, complete: true"], 1);
}

#[test]
fn a_user_has_her_rights_in_a_directory_that_the_same_group_has_made() {
    let mut player = Player::play(&[], false);
    let changes = group(true, [mkdir("/a"), join("/a/missing/file", &[])]);
    player.command(None, caller(Some(0)), changes);
    assert_eq!(player.seen["Create: NotFound"], 1);
}

#[test]
fn the_same_random_history_gives_the_same_bytes_however_batched_and_across_a_snapshot() {
    let extra = (a_history(9), a_split(), a_split(), any::<Index>());
    for_each_history(20, 60, extra, |played, (other, split, other_split, cut)| {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [mut one, mut two] = [0, 1].map(|i| open(dirs[i].path()));

        let (before, after) = played.records.split_at(cut.index(played.records.len() + 1));
        apply_split(&mut one, before, split);
        // The second storage has other content before; nothing of it may stay.
        apply_split(&mut two, &Player::play(other, false).records, other_split);
        let snapshot = one.build_snapshot().run().unwrap();
        assert_eq!(
            snapshot.meta.last_log_id,
            before.last().map(|record| record.log_id)
        );
        let prepared = two.prepare_install(snapshot).run().unwrap();
        two.install(prepared).unwrap();
        assert_eq!(dump(&two), dump(&one));

        let answers = apply_split(&mut one, after, split);
        assert_eq!(answers, apply_split(&mut two, after, other_split));
        assert_eq!(dump(&one), played.tables);
        assert_eq!(dump(&two), played.tables);
        // The hash after each entry is the same, too, also for entries before the snapshot.
        let kept = kept_hashes(&played.storage);
        assert_eq!(kept.len(), played.records.len());
        assert_eq!(kept_hashes(&one), kept);
        assert_eq!(kept_hashes(&two), kept);
        assert_eq!(assert_hashed(&two), assert_hashed(&played.storage));
    });
}

/// Checks the strategies: without these outcomes the tests above would prove little.
#[test]
fn random_histories_reach_every_outcome_and_refusal() {
    use proptest::strategy::ValueTree;

    let mut runner = TestRunner::deterministic();
    let mut seen: BTreeMap<String, u32> = BTreeMap::new();
    for _ in 0..135 {
        let history = a_history(100).new_tree(&mut runner).unwrap().current();
        for (what, times) in Player::play(&history, false).seen {
            *seen.entry(what).or_default() += times;
        }
    }
    for (what, least) in [
        ("Create", 90),
        ("Create: AlreadyExists", 60),
        ("Delete", 60),
        ("Delete: FailedPrecondition", 1),
        ("Rename", 60),
        ("Rename: AlreadyExists", 8),
        ("Rename: FailedPrecondition", 3),
        ("Rename: InvalidArgument", 10),
        ("SetAttributes", 50),
        ("SetRules", 30),
        ("SetReplicas", 3),
        ("SetReplicas: FailedPrecondition", 5),
        ("SetReplicas: InvalidArgument", 5),
        ("Copy", 15),
        ("Copy: FailedPrecondition", 1),
        ("Restore, complete: true", 25),
        ("Restore, complete: false", 2),
        ("Restore: AlreadyExists", 10),
        ("Restore: FailedPrecondition", 1),
        ("Restore: NotFound", 50),
        ("CreateSnapshot", 15),
        ("DeleteSnapshot", 15),
        ("Allocate", 120),
        ("Allocate: FailedPrecondition", 40),
        ("Finalize", 80),
        ("Finalize: AlreadyExists", 1),
        ("Finalize: FailedPrecondition", 50),
        ("Finalize: NotFound", 25),
        ("Put", 40),
        ("Put: FailedPrecondition", 3),
        ("Put: InvalidArgument", 3),
        ("RecordDelivery", 20),
        ("Compose", 60),
        ("Compose: FailedPrecondition", 5),
        ("Compose: NotFound", 5),
        ("DeleteForever", 10),
        ("DeleteForever: NotFound", 2),
        ("Require", 2),
        ("Require: FailedPrecondition", 2),
        ("ForgetChange", 10),
        ("ForgetChange: FailedPrecondition", 2),
        ("ForgetChange: NotFound", 2),
        ("AbandonWrites", 20),
        ("MoveReplica", 5),
        ("AddReplica: FailedPrecondition", 1),
        ("ReleaseGarbage", 20),
        ("DiscardOrphans", 10),
        ("Reclaim", 100),
        ("Reclaim in part", 50),
        ("repeat", 50),
    ] {
        let times = seen.get(what).copied().unwrap_or(0);
        assert!(times >= least, "{what}: {times} times in {seen:#?}");
    }
}
