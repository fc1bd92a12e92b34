//! A seeded simulation that tests this crate's state machines with mounts, clients without leases, and changing
//! leaders. Begin with `run`.
//!
//! Messages are lost, repeated and delayed. Mounts take turns, pause and crash, and clocks drift. The content of each
//! directory is modelled as one value. The simulation checks three properties:
//!
//! - **No stale read:** a read sees every change that had returned before the read began, unless that change was lost
//!   with its session. No cache outlives its lease.
//! - **A prefix:** the servers commit the queued changes of a session in order, and have committed all of them when a
//!   sync returns.
//! - **No deadlock:** some time after the last fault, every call finishes quickly, and no lease has to be revoked.
//!
//! `MINFS_SEEDS=100000 cargo test --release -p minfs-leases` runs more seeds.

mod limits;
mod mount;
mod servers;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use self::mount::Mount;
use self::servers::{Servers, Step};
use crate::table::Revocation;
use crate::{Renewal, Verdict, Watchdog};

/// The time after which no more faults are injected. All times in the simulation are in milliseconds.
const FAULTS_END: u64 = 40_000;
const HEALED: u64 = FAULTS_END + 36_000;
const END: u64 = HEALED + 10_000;
const TICK: u64 = 20;

/// The number of clients. The first `MOUNTS` of them take leases.
const CLIENTS: usize = 5;
const MOUNTS: usize = 3;

/// The number of directories. They form a binary tree, in which the parent of directory `n` is `n / 2`.
const DIRECTORIES: u64 = 6;

macro_rules! bugs {
    ($($bug:ident: $finding:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq)]
        pub(crate) enum Bug { $($bug),* }
        const BUGS: &[(Bug, &str)] = &[$((Bug::$bug, $finding)),*];
    };
}

bugs! {
    ReadersPassWriteLeases: "stale",
    MovesIgnoreLeasesBelow: "stale",
    LeasesEndWithTheirSession: "stale",
    LateRevocation: "stale",
    RenewedThoughRecalled: "stale",
    RevokedEarly: "stale",
    LateGrant: "stale",
    RevocationUnnoticed: "stale",
    NoBarrier: "synced",
    GoesOnAfterRefusal: "prefix",
    WaitsInTheQueue: "stuck",
    NoBackoff: "stuck",
    EndlessTurn: "stuck",
}

thread_local!(static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) });

impl Bug {
    pub(crate) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }
}

type Checked<T = ()> = Result<T, String>;

/// A directory's content: the number of the change that has written it.
type Value = u64;

#[derive(Clone, Debug)]
enum Message {
    Renew { sent: Duration },
    Steps { number: u64, steps: Vec<(Step, bool)> },
    Read { number: u64, directory: u64 },
    Revoke(Revocation),
    Answer(Answer),
}

#[derive(Clone, Debug)]
enum Answer {
    Renewed {
        sent: Duration,
        renewal: Renewal,
    },
    Verdicts {
        number: u64,
        verdicts: Vec<Verdict>,
    },
    /// The answer to a read. `value` is `None` if a lease blocked the read, so that the client must retry.
    Value {
        number: u64,
        value: Option<Value>,
    },
    Ended,
}

struct Change {
    session: u64,
    /// The position of the change in the log, or `None` while it is not committed.
    position: Option<u64>,
}

/// The simulated time and network, and the history of reads and changes that the checks use.
struct World {
    now: u64,
    dice: SmallRng,
    /// The messages in flight, ordered by arrival time. Each comes with the session that sends or receives it.
    messages: BTreeMap<(u64, u64), (u64, Message)>,
    sent: u64,
    /// The probability that a message is lost, which is also the probability that it is delayed.
    trouble: f64,
    changes: Vec<Change>,
    /// For each directory, the changes whose calls have returned.
    returned: BTreeMap<u64, Vec<Value>>,
    /// For each read: the directory, how many changes there had returned before the read began, and the value that was
    /// read.
    reads: Vec<(u64, usize, Value)>,
    cached_reads: usize,
    queued_changes: usize,
}

impl World {
    fn fault(&mut self, chance: f64) -> bool {
        self.now < FAULTS_END && self.dice.random_bool(chance)
    }

    fn send(&mut self, session: u64, message: Message) {
        if !self.fault(self.trouble) {
            let most = if self.fault(self.trouble) { 4000 } else { 30 };
            let delay = self.dice.random_range(1..most);
            self.deliver_at(self.now + delay, session, message);
        }
    }

    fn deliver_at(&mut self, time: u64, session: u64, message: Message) {
        self.sent += 1;
        self.messages.insert((time, self.sent), (session, message));
    }

    /// Checks that no read returned a stale value. Values that were never committed are skipped, because only their own
    /// session has seen them.
    fn check_reads(&self) -> Checked {
        let position = |value: &Value| self.changes[*value as usize].position;
        for (directory, before, value) in &self.reads {
            let newest = self.returned[directory][..*before]
                .iter()
                .filter_map(position)
                .max();
            if position(value).is_some() && position(value) < newest {
                let session = self.changes[*value as usize].session;
                return Err(format!(
                    "stale: change {value} of session {session} was read in directory {directory}"
                ));
            }
        }
        Ok(())
    }
}

/// The in-memory state of one leader. A deposed leader keeps acting until it notices that it was replaced.
struct Leader {
    watchdog: Watchdog,
    rate: f64,
    since: u64,
    until: u64,
}

impl Leader {
    fn elected(world: &mut World, since: u64) -> Self {
        let watchdog = Watchdog::default();
        let rate = world.dice.random_range(0.94..1.06);
        Leader {
            watchdog,
            rate,
            since,
            until: u64::MAX,
        }
    }

    fn tick(&mut self, world: &mut World, servers: &Servers) -> Checked {
        let clock = |ms| Duration::from_millis(ms).mul_f64(self.rate);
        let silence = |session| clock(world.now - servers.heard(session).max(self.since));
        for due in self
            .watchdog
            .check(clock(world.now), &servers.standing(), silence)
        {
            if world.now > HEALED && servers.heard(due.session) > HEALED {
                return Err(format!("stuck: {due:?} without a fault"));
            }
            world.send(0, Message::Revoke(due));
        }
        Ok(())
    }
}

fn run(seed: u64) -> Checked<World> {
    let mut world = World {
        now: 0,
        dice: SmallRng::seed_from_u64(seed),
        messages: BTreeMap::new(),
        sent: 0,
        trouble: [0.0, 0.03, 0.1, 0.3][seed as usize % 4],
        changes: vec![Change {
            session: 0,
            position: Some(0),
        }],
        returned: (1..=DIRECTORIES)
            .map(|directory| (directory, Vec::new()))
            .collect(),
        reads: Vec::new(),
        cached_reads: 0,
        queued_changes: 0,
    };
    let mut servers = Servers::default();
    let mut clients =
        Vec::from_iter((0..CLIENTS).map(|n| Mount::new(&mut world, servers.open(), n < MOUNTS)));
    let mut leaders = vec![Leader::elected(&mut world, 0)];
    let mut elected = 0;
    while world.now < END {
        world.now += TICK;
        while let Some(next) = world
            .messages
            .first_entry()
            .filter(|next| next.key().0 <= world.now)
        {
            match next.remove() {
                (session, Message::Answer(answer)) => {
                    let to = clients.iter_mut().find(|client| client.session == session);
                    to.into_iter()
                        .for_each(|client| client.receive(&mut world, answer.clone()));
                }
                (session, request) if world.now >= elected => servers.serve(&mut world, session, request)?,
                _ => {}
            }
        }
        if world.fault(0.001) {
            elected = world.now + world.dice.random_range(0..1500);
            leaders
                .iter_mut()
                .for_each(|old| old.until = old.until.min(world.now + 3000));
            leaders.push(Leader::elected(&mut world, elected));
            servers.clock_offset = world.dice.random_range(-2000..2000);
        }
        for leader in &mut leaders {
            if world.now.is_multiple_of(100) && (leader.since..leader.until).contains(&world.now) {
                leader.tick(&mut world, &servers)?;
            }
        }
        for (n, client) in clients.iter_mut().enumerate() {
            if world.fault(0.0003) {
                servers.end(client.session);
            }
            if client.has_ended() || world.fault(0.0003) {
                *client = Mount::new(&mut world, servers.open(), n < MOUNTS);
            }
            client.tick(&mut world)?;
            if let Some(directory) = (1..=DIRECTORIES)
                .find(|it| client.relies_on(&world, *it) && !servers.has_lease(client.session, *it))
            {
                return Err(format!(
                    "stale: session {} caches directory {directory} without a lease",
                    client.session
                ));
            }
        }
        // A crashed mount delays the first client that conflicts with its leases. End such sessions before the checks
        // of call durations begin.
        if world.now == HEALED - 10_000 {
            servers.end_silent(world.now - 10_000);
        }
    }
    world.check_reads().map(|()| world)
}

#[test]
fn no_read_is_stale_no_call_is_stuck_and_a_crash_leaves_a_prefix() {
    let seeds = std::env::var("MINFS_SEEDS").map_or(200, |seeds| seeds.parse().unwrap());
    let mut reads = 0;
    let mut cached = 0;
    let mut changes = 0;
    let mut queued = 0;
    for seed in 0..seeds {
        let world = run(seed).unwrap_or_else(|finding| panic!("seed {seed}: {finding}"));
        (reads, cached) = (reads + world.reads.len(), cached + world.cached_reads);
        (changes, queued) = (changes + world.changes.len(), queued + world.queued_changes);
    }
    println!("{reads} reads, {cached} from caches; {changes} changes, {queued} under write leases");
    assert!(cached > reads / 5 && queued > changes / 10);
}

#[test]
fn each_planted_bug_is_found() {
    let is_missed = |(bug, finding): &&(Bug, &str)| {
        PLANTED.set(Some(*bug));
        let seed = (0..1000).find(|seed| run(*seed).is_err_and(|found| found.starts_with(finding)));
        println!("{bug:?}: seed {seed:?}");
        seed.is_none()
    };
    let missed = Vec::from_iter(BUGS.iter().filter(is_missed));
    PLANTED.set(None);
    assert!(missed.is_empty(), "{missed:?}");
}
