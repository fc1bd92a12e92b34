//! Tests of the auditor. Each test sets the state hashes that the peers send.

use std::cell::RefCell;

use futures::FutureExt;
use minfs_proto::cluster::state_hash::StateHash;
use minfs_state::storage::Storage;
use minfs_state::storage::testing::{command_at, log_record, storage_options};
use tempfile::TempDir;

use super::*;
use crate::testing::{create, member, node_status, wait_until};

/// A stand-in for the Raft node, whose status lists these members.
struct Status(Vec<MemberStatus>);

impl Actor for Status {
    type Context = Context<Self>;
}

impl Handler<GetStatus> for Status {
    type Result = MessageResult<GetStatus>;

    fn handle(&mut self, _: GetStatus, _: &mut Self::Context) -> Self::Result {
        MessageResult(node_status(self.0.clone()))
    }
}

/// The hashes that peers send, by their ids. Peers without an entry do not answer.
#[derive(Default)]
struct FakePeers {
    hashes: RefCell<BTreeMap<u64, Hashes>>,
    asked: RefCell<Vec<(u64, u64)>>,
}

impl PeerHashes for FakePeers {
    fn state_hashes(
        &self,
        member: &MemberStatus,
        from: u64,
        limit: u32,
        _: Duration,
    ) -> LocalBoxFuture<'static, Result<Hashes, String>> {
        self.asked.borrow_mut().push((member.incarnation, from));
        let hashes = self.hashes.borrow();
        let answer = match hashes.get(&member.incarnation) {
            Some(hashes) => Ok(hashes
                .range(from..from + u64::from(limit))
                .map(|(i, h)| (*i, *h))
                .collect()),
            None => Err("no answer".to_owned()),
        };
        std::future::ready(answer).boxed_local()
    }
}

struct Fixture {
    dir: TempDir,
    storage: Storage,
    auditor: Addr<AuditorActor>,
    peers: Rc<FakePeers>,
    stopped: mpsc::Receiver<String>,
}

fn open(dir: &TempDir) -> Result<Storage, minfs_state::storage::StorageError> {
    Storage::open(&storage_options(dir.path(), 1 << 26))
}

/// One node of three. It has applied the log up to `last`.
fn fixture(last: u64) -> Fixture {
    let dir = TempDir::new().unwrap();
    let mut storage = open(&dir).unwrap();
    for index in 1..=last {
        let command = command_at(1, create(&format!("/{index}")));
        let record = log_record(index, &[command]);
        storage.apply(&[record]).unwrap();
    }
    let peers = Rc::<FakePeers>::default();
    let (stop, stopped) = mpsc::channel(1);
    let auditor = AuditorActor::new(
        Duration::from_hours(1),
        storage.reader(),
        Status((1..=3).map(member).collect()).start().recipient(),
        peers.clone(),
        stop,
    );
    Fixture {
        dir,
        storage,
        auditor: auditor.start(),
        peers,
        stopped,
    }
}

impl Fixture {
    fn own(&self) -> Hashes {
        self.storage
            .reader()
            .read(|view| view.hashes(0, 100_000))
            .unwrap()
    }

    fn tell(&self, peer: u64, hashes: Hashes) {
        self.peers.hashes.borrow_mut().insert(peer, hashes);
    }

    /// Runs a comparison until every peer was asked `times` times.
    async fn compare(&self, times: usize) {
        self.peers.asked.borrow_mut().clear();
        self.auditor.send(CompareDue).await.unwrap();
        wait_until("all peers were asked", || {
            self.peers.asked.borrow().len() >= 2 * times
        })
        .await;
        // The actor has handled the result of the comparison when these messages are answered.
        for _ in 0..4 {
            self.auditor.send(VerifyState { begin: false }).await.unwrap();
        }
    }

    fn asked_from(&self) -> Vec<u64> {
        self.peers.asked.borrow().iter().map(|(_, from)| *from).collect()
    }
}

fn from(hashes: &Hashes, first: u64, value: u128) -> Hashes {
    let changed = hashes.iter().map(|(index, hash)| {
        if *index >= first {
            (*index, StateHash(value + u128::from(*index)))
        } else {
            (*index, *hash)
        }
    });
    changed.collect()
}

#[actix::test]
async fn a_comparison_begins_where_the_last_one_agreed() {
    let mut fixture = fixture(20);
    let own = fixture.own();
    fixture.tell(2, own.clone());
    fixture.tell(3, own.clone());
    // The first page has new hashes, the second page shows that there are no more.
    fixture.compare(2).await;
    assert_eq!(fixture.asked_from(), [0, 0, 20, 20]);
    fixture.compare(1).await;
    assert_eq!(fixture.asked_from(), [20, 20]);
    assert!(fixture.stopped.try_recv().is_err());
}

#[actix::test]
async fn a_node_that_differs_from_the_majority_stops_and_does_not_start_again() {
    let mut fixture = fixture(20);
    let others = from(&fixture.own(), 7, 1);
    fixture.tell(2, others.clone());
    fixture.tell(3, others);
    fixture.compare(1).await;
    let why = fixture.stopped.recv().await.unwrap();
    for part in [
        "differs from that of a majority at index 7",
        "meta-2 is",
        "meta-3 is",
        "move its data",
    ] {
        assert!(why.contains(part), "{part}: {why}");
    }
    drop(fixture.storage);
    let error = open(&fixture.dir).err().unwrap().to_string();
    assert!(
        error.contains("REFUSED") && error.contains("at index 7"),
        "{error}"
    );
}

#[actix::test]
async fn a_node_stops_only_if_a_majority_differs_from_it() {
    let mut fixture = fixture(20);
    let own = fixture.own();
    // One peer differs, the other does not answer.
    fixture.tell(2, from(&own, 7, 1));
    fixture.compare(1).await;
    assert!(fixture.stopped.try_recv().is_err());
    // The other peer agrees with this node.
    fixture.tell(3, own.clone());
    fixture.compare(1).await;
    assert!(fixture.stopped.try_recv().is_err());
    // The other peer agrees with the first one.
    fixture.tell(3, from(&own, 7, 1));
    fixture.compare(1).await;
    assert!(fixture.stopped.recv().await.unwrap().contains("at index 7"));
}

#[actix::test]
async fn many_hashes_are_compared_page_by_page() {
    let fixture = fixture(2 * u64::from(PAGE) + 100);
    let own = fixture.own();
    fixture.tell(2, own.clone());
    fixture.tell(3, own.clone());
    fixture.compare(4).await;
    let page = u64::from(PAGE) - 1;
    let last = *own.keys().last().unwrap();
    let pages = fixture.asked_from();
    assert_eq!(
        pages.iter().step_by(2).copied().collect::<Vec<_>>(),
        [0, page, 2 * page, last]
    );
}

/// A peer has only the newest hashes if it was filled from a snapshot of an older server, or if it removed the others.
#[actix::test]
async fn hashes_that_the_peers_do_not_have_are_skipped() {
    let mut fixture = fixture(u64::from(PAGE) + 100);
    let last = u64::from(PAGE) + 50;
    let newest: Hashes = fixture.own().split_off(&last);
    fixture.tell(2, newest.clone());
    fixture.tell(3, newest.clone());
    fixture.compare(3).await;
    let page = u64::from(PAGE);
    assert_eq!(
        fixture
            .asked_from()
            .iter()
            .step_by(2)
            .copied()
            .collect::<Vec<_>>(),
        [0, page, page + 100]
    );
    assert!(fixture.stopped.try_recv().is_err());
    fixture.compare(1).await;
    assert_eq!(fixture.asked_from(), [page + 100; 2], "it agreed up to there");
}

/// One peer has removed its hash at the first index that differs.
#[actix::test]
async fn later_hashes_can_show_which_side_has_the_majority() {
    let mut fixture = fixture(u64::from(PAGE) + 100);
    let others = from(&fixture.own(), 7, 1);
    fixture.tell(3, others.clone().split_off(&(u64::from(PAGE) + 50)));
    fixture.tell(2, others);
    fixture.compare(2).await;
    let why = fixture.stopped.recv().await.unwrap();
    let first = format!("differs from that of a majority at or before index {PAGE}: ");
    assert!(why.contains(&first), "{why}");
}

#[actix::test]
async fn a_comparison_covers_an_undecided_difference_again_until_it_is_gone() {
    let mut fixture = fixture(20);
    let own = fixture.own();
    fixture.tell(2, from(&own, 7, 1));
    fixture.tell(3, own.clone());
    fixture.compare(1).await;
    // The peer has stopped, and received a correct state again.
    fixture.tell(2, own);
    fixture.compare(2).await;
    assert_eq!(
        fixture.asked_from()[0],
        0,
        "the comparison began before the difference"
    );
    fixture.compare(1).await;
    assert_eq!(fixture.asked_from(), [20, 20]);
    assert!(fixture.stopped.try_recv().is_err());
}

#[actix::test]
async fn a_verification_accepts_an_intact_state_and_stops_a_node_with_a_damaged_one() {
    let mut intact = fixture(20);
    let begun = intact.auditor.send(VerifyState { begin: true }).await.unwrap();
    assert_eq!(begun.begun, 1);
    let last = verified(&intact).await;
    let found = last.found.unwrap();
    assert_eq!(
        (last.number, last.applied, found.recorded),
        (1, Some(20), found.computed)
    );
    assert_eq!(begun.recent.get(&20), Some(&found.computed));
    assert!(intact.stopped.try_recv().is_err());

    let mut damaged = fixture(20);
    let file = damaged.storage.reader().file();
    let bytes = std::fs::read(&file).unwrap();
    // Changes the name of the last file in the database file, without LMDB.
    let at = bytes.windows(3).rposition(|window| window == b"20\x08").unwrap();
    use std::os::unix::fs::FileExt;
    let handle = std::fs::File::options().write(true).open(&file).unwrap();
    handle.write_all_at(b"2X", at as u64).unwrap();
    damaged.auditor.send(VerifyState { begin: true }).await.unwrap();
    let why = damaged.stopped.recv().await.unwrap();
    assert!(
        why.contains(file.to_str().unwrap()) && why.contains("is damaged"),
        "{why}"
    );
    assert_ne!(
        verified(&damaged)
            .await
            .found
            .map(|found| found.recorded == found.computed),
        Ok(true)
    );
    drop(damaged.storage);
    assert_eq!(
        open(&damaged.dir).unwrap().progress().unwrap().applied,
        None,
        "the next start begins with an empty state, to rebuild it"
    );
}

async fn verified(fixture: &Fixture) -> Verification {
    for _ in 0..1000 {
        let status = fixture.auditor.send(VerifyState { begin: false }).await.unwrap();
        if let Some(last) = status.last {
            return last;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("the verification does not end");
}
