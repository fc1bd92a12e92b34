//! Tests the expiry of history, and the freeing of the records of deleted directories.

use minfs_state::domain::history::expiry::is_due;
use minfs_state::space::Measurement;
use minfs_state::storage::testing::snapshot_of;

use super::super::reclaim::RECLAIM_LIMIT;
use super::*;

/// Lets everything expire that ended until `horizon`.
fn reclaim(horizon: Stamp) -> Op {
    Op::Upkeep(UpkeepOp::Reclaim {
        limit: RECLAIM_LIMIT,
        horizon,
    })
}

/// Returns the command that continues to free what has already expired, without expiring more.
fn go_on() -> Op {
    reclaim(Stamp::default())
}

/// The size of a tree that needs four commands.
const FILES: u64 = 3 * RECLAIM_LIMIT as u64 + 100;

impl Harness {
    /// Deletes a directory with `files` files.
    fn delete_a_tree(&self, files: u64) {
        self.state.apply(mkdir("/tree")).unwrap();
        for n in 0..files {
            self.state.apply(create(&format!("/tree/{n}"))).unwrap();
        }
        self.state.apply(delete("/tree")).unwrap();
    }

    /// The records of files below the deleted directory.
    fn files_left(&self) -> u64 {
        let tree = InodeId(2);
        let files = self
            .state
            .reader()
            .read(|view| view.children(tree, "", usize::MAX));
        files.unwrap().len() as u64
    }

    /// Whether every record is freed that can be.
    fn is_clean(&self) -> bool {
        !self
            .state
            .reader()
            .read(|view| is_due(view, Stamp::PRESENT))
            .unwrap()
    }

    /// Creates and deletes a file. Returns the stamp of the deletion.
    pub(super) fn delete_a_file(&self, path: &str) -> Stamp {
        self.state.apply(create(path)).unwrap();
        self.state.apply(delete(path)).unwrap();
        self.last_stamp()
    }

    fn last_stamp(&self) -> Stamp {
        let counters = self.state.reader().read(|view| view.counters());
        counters.unwrap().last_stamp
    }

    /// The names of deleted files in the root.
    fn past(&self) -> Vec<String> {
        let mut names = Vec::new();
        let mut name = String::new();
        let mut after = Stamp::default();
        let reader = self.state.reader();
        while let Some((next, past)) = reader
            .read(|view| view.next_past(InodeId::ROOT, &name, after))
            .unwrap()
        {
            names.push(next.clone());
            (name, after) = (next, past.until);
        }
        names
    }

    /// Lets the actor look for something that has expired. Returns what it proposed, when that is carried out.
    pub(super) async fn reclaims(&mut self) -> Vec<Op> {
        self.actor.send(ReclaimDue).await.unwrap();
        while self.actor.send(GetActivity).await.unwrap().reclaiming {
            tokio::task::yield_now().await;
        }
        self.proposed().await
    }

    /// Reports that this node's state has `state` bytes, out of a maximum of `limit`.
    fn state_has(&self, state: u64, limit: u64) {
        let measured = Measurement {
            dir: "/data".into(),
            free: u64::MAX,
            disk: u64::MAX,
            state,
            state_limit: limit,
        };
        self.space.send_replace(SpaceStatus::evaluate(None, measured, 0));
    }

    /// The DataServers have this share of their space free.
    pub(super) fn free_space(&self, share: f64) {
        let servers = self.reported.borrow().servers.len() as u32;
        for server in 1..=servers {
            self.change(server, |report| {
                report.free_space = (report.total_capacity as f64 * share) as u64;
            });
        }
    }
}

#[actix::test]
async fn followers_reclaim_nothing() {
    let mut harness = Harness::new(settings());
    harness.delete_a_tree(1);
    harness.becomes(1, Role::Follower).await;
    harness.actor.send(ReclaimDue).await.unwrap();
    assert!(harness.raft.so_far().await.is_empty());
}

#[actix::test]
async fn a_deleted_tree_is_reclaimed_by_one_command_after_the_other() {
    let mut harness = Harness::new(settings());
    harness.becomes(1, Role::Leader).await;
    assert_eq!(harness.reclaims().await, [], "no directory is deleted");

    harness.delete_a_tree(FILES);
    harness.gate.add_permits(3);
    harness.actor.send(ReclaimDue).await.unwrap();
    for expected in [reclaim(Stamp::PRESENT), go_on(), go_on(), go_on()] {
        assert_eq!(harness.next_proposal().await, expected);
        harness.actor.send(ReclaimDue).await.unwrap();
    }
    assert!(
        harness.raft.so_far().await.is_empty(),
        "the fourth command is under way"
    );
    // The first record was that of the directory.
    assert_eq!(harness.files_left(), FILES - (3 * u64::from(RECLAIM_LIMIT) - 1));
    harness.gate.add_permits(1);
    wait_until("all records are freed", || harness.is_clean()).await;
    assert_eq!(harness.files_left(), 0);
    assert_eq!(harness.reclaims().await, [], "nothing is left");
}

#[actix::test]
async fn reclaiming_stops_when_the_leadership_ends_and_the_next_leader_continues() {
    let mut harness = Harness::new(settings());
    harness.delete_a_tree(FILES);
    harness.becomes(1, Role::Leader).await;
    assert_eq!(
        harness.next_proposal().await,
        reclaim(Stamp::PRESENT),
        "a new leader begins at once"
    );
    harness.becomes(2, Role::Follower).await;
    harness.gate.add_permits(100);
    assert_eq!(harness.reclaims().await, []);
    assert_eq!(
        harness.files_left(),
        FILES - (u64::from(RECLAIM_LIMIT) - 1),
        "only the command under way was carried out"
    );

    harness.becomes(3, Role::Leader).await;
    wait_until("all records are freed", || harness.is_clean()).await;
}

#[actix::test]
async fn a_failed_reclaim_is_repeated_when_it_is_due_again() {
    let mut harness = Harness::new(SchedulerSettings {
        poll_interval: Duration::from_millis(1),
        ..settings()
    });
    harness.delete_a_tree(1);
    harness
        .answers
        .borrow_mut()
        .extend([ProposeError::Overloaded, ProposeError::Unknown("lost".to_owned())]);
    harness.gate.add_permits(100);
    harness.becomes(1, Role::Leader).await;
    for _ in 0..3 {
        assert_eq!(harness.next_proposal().await, reclaim(Stamp::PRESENT));
    }
    wait_until("all records are freed", || harness.is_clean()).await;
}

#[actix::test]
async fn without_a_past_deleted_files_are_freed_without_waiting_for_a_gc_pass() {
    let mut harness = Harness::new(SchedulerSettings {
        poll_interval: Duration::from_millis(1),
        ..settings()
    });
    harness.becomes(1, Role::Leader).await;
    harness.gate.add_permits(100);
    harness.delete_a_tree(3);
    assert_eq!(harness.next_proposal().await, reclaim(Stamp::PRESENT));
    wait_until("all records are freed", || harness.is_clean()).await;
}

fn keeping(keep: Duration) -> SchedulerSettings {
    SchedulerSettings {
        keep_past: keep,
        ..settings()
    }
}

const LONG: Duration = Duration::from_secs(1000);

#[actix::test]
async fn the_past_expires_when_leaders_have_served_for_the_whole_time_since() {
    let mut harness = Harness::leading(keeping(LONG), 0).await;
    let served = |ms| Op::Upkeep(UpkeepOp::AddServedTime { ms });
    let long = LONG.as_millis() as u64;
    let first = harness.delete_a_file("/first");
    harness.state.apply(served(1)).unwrap();
    harness.delete_a_file("/second");
    harness.state.apply(served(long - 1)).unwrap();
    assert_eq!(harness.reclaims().await, [], "one millisecond is missing");
    harness.state.apply(served(1)).unwrap();
    assert_eq!(harness.reclaims().await, [reclaim(first)]);
    assert_eq!(harness.past(), ["second"]);
    assert_eq!(harness.reclaims().await, []);
}

#[actix::test]
async fn the_snapshot_of_an_old_backup_or_of_a_crashed_copy_is_deleted_and_no_other() {
    let running = format!("copying-{}-7", minfs_raft::clock::own_ms());
    for left in [minfs_backup::name_at(1_000), "copying-1700000000000-7".to_owned()] {
        let mut harness = Harness::leading(keeping(LONG), 0).await;
        for name in ["backup", "copying-0001-01", &running, &left] {
            harness.state.apply(snapshot_of(name, Stamp::PRESENT)).unwrap();
        }
        for (ms, deletes) in [(0, None), (LONG.as_millis() as u64, Some(left))] {
            harness
                .state
                .apply(UpkeepOp::AddServedTime { ms }.into())
                .unwrap();
            harness.actor.send(ReclaimDue).await.unwrap();
            let delete = deletes.map(|name| ClientOp::DeleteSnapshot { name }.into());
            assert_eq!(harness.proposed().await, Vec::from_iter(delete));
        }
    }
    assert!(!minfs_client::tree::is_abandoned(
        &running,
        minfs_raft::clock::own_ms()
    ));
}

#[actix::test]
async fn the_snapshot_of_a_copy_outlasts_the_past_and_goes_when_nobody_renews_it() {
    let mut harness = Harness::leading(keeping(LONG), 0).await;
    let hold = |ms| minfs_backup::Hold::new(minfs_backup::name_at(ms), "a".to_owned()).to_string();
    for name in [hold(minfs_raft::clock::own_ms()), hold(1_000)] {
        let at = Stamp::PRESENT;
        harness.state.apply(snapshot_of(&name, at)).unwrap();
    }
    for ms in [0, LONG.as_millis() as u64] {
        harness
            .state
            .apply(UpkeepOp::AddServedTime { ms }.into())
            .unwrap();
    }
    harness.actor.send(ReclaimDue).await.unwrap();
    assert_eq!(
        harness.proposed().await,
        [ClientOp::DeleteSnapshot { name: hold(1_000) }.into()]
    );
}

#[actix::test]
async fn the_time_served_is_recorded_when_that_is_due() {
    // The served time is recorded at intervals of a tenth of `keep`.
    let keep = Duration::from_millis(50);
    let mut harness = Harness::new(keeping(keep));
    let begun = Instant::now();
    harness.becomes(1, Role::Leader).await;
    let record = async |harness: &mut Harness| loop {
        harness.actor.send(ReclaimDue).await.unwrap();
        match harness.proposed().await[..] {
            [] => {}
            [Op::Upkeep(UpkeepOp::AddServedTime { ms })] => break Duration::from_millis(ms),
            ref other => panic!("{other:?}"),
        }
    };
    let first = record(&mut harness).await;
    assert!(first >= keep / 10 && first <= begun.elapsed(), "{first:?}");

    // The time until the record is in the log does not count.
    wait_until("another record would be due", || begun.elapsed() > first + keep).await;
    harness.actor.send(ReclaimDue).await.unwrap();
    assert_eq!(harness.proposed().await, [], "the record is under way");
    let answered = Instant::now();
    harness.gate.add_permits(1);
    let second = record(&mut harness).await;
    assert!(second >= keep / 10 && second <= answered.elapsed(), "{second:?}");

    // The time during which another node leads is not counted as served by this node.
    harness.becomes(2, Role::Follower).await;
    let left = Instant::now();
    wait_until("another record would be due", || left.elapsed() > keep).await;
    let elected = Instant::now();
    harness.becomes(3, Role::Leader).await;
    let third = record(&mut harness).await;
    assert!(third >= keep / 10 && third <= elected.elapsed(), "{third:?}");
}

#[actix::test]
async fn the_oldest_expires_early_when_the_data_servers_lack_space() {
    let mut harness = Harness::leading(keeping(LONG), 2).await;
    // Delete one file every two milliseconds.
    for name in 0..10 {
        harness.delete_a_file(&format!("/{name}"));
    }
    harness.free_space(0.16);
    harness.gc().await;
    assert_eq!(harness.reclaims().await, [], "there is enough");

    harness.free_space(0.075);
    harness.gc().await;
    assert_eq!(harness.reclaims().await.len(), 1);
    assert_eq!(harness.past(), ["5", "6", "7", "8", "9"]);
    harness.gc().await;
    assert_eq!(harness.reclaims().await, [], "the blocks are being deleted");

    harness.free_space(0.0);
    harness.gc().await;
    assert_eq!(harness.reclaims().await, [reclaim(harness.last_stamp())]);
    assert_eq!(harness.past(), [""; 0]);
}

#[actix::test]
async fn the_oldest_expires_early_when_the_past_takes_too_much_of_the_state() {
    let mut harness = Harness::leading(keeping(LONG), 0).await;
    for name in 0..9 {
        harness.delete_a_file(&format!("/{name}"));
    }
    let past = harness.state.reader().read(|view| view.past_bytes()).unwrap();
    harness.state_has(past, 4 * past);
    assert_eq!(harness.reclaims().await, [], "it takes a quarter");
    harness.state_has(past, 4 * past - 4);
    assert_eq!(harness.reclaims().await.len(), 1);
    assert_eq!(harness.past()[0], "1");

    // What is below deleted directories takes space, too.
    harness.state_has(7 << 37, 1 << 40);
    assert_eq!(harness.reclaims().await, []);
    harness.state_has((7 << 37) + 1, 1 << 40);
    assert_eq!(harness.reclaims().await.len(), 1);
    assert_eq!(harness.past()[0], "2");
}
