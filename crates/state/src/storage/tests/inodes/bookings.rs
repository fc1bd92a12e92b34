//! Write leases below nested quotas, with sessions that keep to their room and a client that knows nothing of them.

use minfs_leases::records::Room;
use minfs_leases::{Manner, Mode, bookings, table};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::domain::command::{LeaseOp, Source, Write, WriteRange};
use crate::domain::formats::{WITH_BOOKINGS, WITH_SOFT_RECALLS};
use crate::domain::mounts::claims::Leases;
use crate::domain::state::Totals;

const QUOTAS: [(&str, Room); 2] = [("/q", room_for(3000, 90)), ("/q/inner", room_for(1500, 40))];

static CONTENT: [u8; 120] = [7; 120];

/// A mount that works in one directory. `room`: it has the write lease.
struct Mount {
    session: SessionId,
    path: &'static str,
    room: Option<Room>,
}

fn cluster(format: u32) -> (Rig, Vec<Mount>) {
    let mut rig = Rig::new();
    rig.ok(UpkeepOp::RaiseFormat { format });
    for path in [
        "/q",
        "/q/inner",
        "/q/a",
        "/q/inner/b",
        "/q/inner/c",
        "/q/x",
        "/q/inner/x",
    ] {
        rig.ok(mkdir(path));
    }
    for (path, Room { bytes, files }) in QUOTAS {
        let bytes = Some(bytes);
        let files = Some(files);
        rig.ok(set_quota(path, bytes, files));
    }
    let mounts = ["/q/a", "/q/inner/b", "/q/inner/c"].map(|path| {
        let session = rig.open_session();
        let reserve = LeaseOp::Reserve { lacks_space: false };
        rig.step(session, mount(MountOp::Lease(reserve))).unwrap();
        let room = None;
        Mount { session, path, room }
    });
    (rig, mounts.into())
}

impl Mount {
    fn ask(&self, rig: &mut Rig, books: bool) -> Applied {
        let take = LeaseOp::Take {
            directory: rig.handle(self.path).inode,
            mode: Mode::Write,
            generation: 0,
            books,
            manner: Manner::Plain,
        };
        rig.step(self.session, mount(MountOp::Lease(take)))
    }

    fn take(&mut self, rig: &mut Rig) {
        // Behind all back-offs.
        rig.now += 60_000;
        let Ok(Outcome::Booked { room, .. }) = self.ask(rig, true) else {
            panic!("no lease")
        };
        assert!(room.without(self.room.unwrap_or_default()).is_some());
        self.room = Some(room);
    }

    fn give_back(&mut self, rig: &mut Rig) {
        let back = LeaseOp::GiveBack {
            directories: vec![rig.handle(self.path).inode],
            keeps_reading: true,
        };
        rig.step(self.session, mount(MountOp::Lease(back))).unwrap();
        self.room = None;
    }

    fn returned(&self, rig: &mut Rig, op: ClientOp) {
        rig.number += 1;
        let Op::Session(mut group) = rig.request(self.session, rig.number, &[op.into()]) else {
            unreachable!()
        };
        group.returned = [0].into();
        let answer = rig.ok(Op::Session(group));
        let is_done = |it: &Applied| matches!(it, Ok(Outcome::Created { .. } | Outcome::Written { .. }));
        std::assert_matches!(&answer, Outcome::Group(all) if is_done(&all[0]));
    }

    /// Returns whether it had the room.
    fn create(&mut self, rig: &mut Rig, name: &str, bytes: usize) -> bool {
        let adds = room_for(bytes as u64, 1);
        let Some(left) = self.room.and_then(|room| room.without(adds)) else {
            return false;
        };
        self.room = Some(left);
        let directory = rig.handle(self.path).inode;
        let target = Target {
            directory,
            ..target(name)
        };
        let create = ClientOp::Create {
            target: target.clone(),
            kind: NewKind::File,
            attributes: AttributeChange::default(),
        };
        self.returned(rig, create);
        let inode = rig.handle(&format!("{}{name}", self.path)).inode;
        let source = Source::Content(CONTENT[..bytes].into());
        let write = Write {
            ranges: vec![WriteRange {
                offset: Some(0),
                source,
            }],
            plan: Some(plan_of(1 << 20, 2, &[1, 2])),
            ..empty_write(Handle { target, inode })
        };
        self.returned(rig, ClientOp::Write(Box::new(write)));
        true
    }
}

fn put_whole(path: &str, bytes: usize) -> Op {
    let mut op = put(path, &CONTENT[..bytes], &[1, 2]);
    if let Op::Client(ClientOp::Put { plan: Some(plan), .. }) = &mut op {
        plan.block_size = 1 << 20;
    }
    op
}

/// What is free of a quota, and what is booked of that. It fails if the quota is exceeded.
fn free(rig: &Rig, (path, limit): (&str, Room)) -> (Room, Room) {
    let inode = rig.handle(path).inode;
    let read = rig
        .storage
        .reader()
        .read(|view| Ok((view.directory(inode)?, bookings::booked(&Leases(view), inode.0)?)));
    let (record, booked) = read.unwrap();
    let Totals { bytes, files } = record.unwrap().totals;
    (limit.without(Room { bytes, files }).unwrap(), booked)
}

#[test]
fn no_returned_step_is_refused_and_nobody_is_refused_because_of_room_that_is_only_booked() {
    let mut queued = 0;
    let mut recalls = 0;
    let mut refusals = 0;
    for seed in 0..12 {
        let (mut rig, mut mounts) = cluster([WITH_BOOKINGS, WITH_SOFT_RECALLS][seed as usize % 2]);
        let mut dice = StdRng::seed_from_u64(seed);
        let mut stored = Vec::new();
        for n in 0..300 {
            let one = dice.random_range(0..mounts.len());
            let bytes = dice.random_range(1..CONTENT.len());
            match dice.random_range(0..10) {
                0 | 1 => mounts[one].take(&mut rig),
                2 => mounts[one].give_back(&mut rig),
                3..=5 => queued += u32::from(mounts[one].create(&mut rig, &format!("/{n}"), bytes / 8 + 1)),
                6 => stored
                    .pop()
                    .into_iter()
                    .for_each(|path: String| drop(rig.ok(remove(&path, false)))),
                _ => {
                    let above = &QUOTAS[..=n % 2];
                    let adds = room_for(bytes as u64, 1);
                    let fits = above
                        .iter()
                        .all(|quota| free(&rig, *quota).0.without(adds).is_some());
                    let path = format!("{}/x/{n}", QUOTAS[n % 2].0);
                    let mut answer = rig.apply(put_whole(&path, bytes));
                    if matches!(answer, Ok(Outcome::Leased { .. })) {
                        recalls += u32::from(fits);
                        mounts.iter_mut().for_each(|it| it.give_back(&mut rig));
                        answer = rig.apply(put_whole(&path, bytes));
                    }
                    assert_eq!(
                        matches!(answer, Ok(Outcome::Finalized { .. })),
                        fits,
                        "{seed} {n} {answer:?}"
                    );
                    refusals += u32::from(!fits);
                    stored.extend(fits.then_some(path));
                }
            }
            for quota in QUOTAS {
                let rooms = mounts
                    .iter()
                    .filter(|it| it.path.starts_with(quota.0))
                    .filter_map(|it| it.room);
                let (free, booked) = free(&rig, quota);
                assert_eq!(
                    booked,
                    rooms.fold(Room::default(), |sum, room| sum.each(room, u64::strict_add))
                );
                assert!(free.without(booked).is_some(), "{seed} {n}");
            }
        }
    }
    assert!(
        queued > 100 && recalls > 0 && refusals > 100,
        "{queued} {recalls} {refusals}"
    );
}

#[test]
fn a_mount_that_does_not_book_gets_no_write_lease_and_an_ended_session_keeps_no_room() {
    let (mut rig, mut mounts) = cluster(WITH_BOOKINGS);
    assert_eq!(refused(mounts[0].ask(&mut rig, false)), Reason::LimitReached);
    mounts[0].take(&mut rig);
    assert_eq!(free(&rig, QUOTAS[0]).1, Room { bytes: 187, files: 5 });
    let session = mounts[0].session;
    rig.step(session, mount(MountOp::CloseSession)).unwrap();
    rig.ok(UpkeepOp::RevokeLeases(table::Revocation {
        session: session.0,
        recall: 1,
        ends: true,
    }));
    assert_eq!(free(&rig, QUOTAS[0]).1, Room::default());
}

#[test]
fn a_quota_threatens_a_silent_session_only_for_room_that_nobody_else_has() {
    let threatened = |rig: &Rig| {
        let standing = rig.storage.reader().read(|view| table::standing(&Leases(view)));
        Vec::from_iter(standing.unwrap().iter().map(|it| SessionId(it.session)))
    };
    let is_leased = |answer: &Applied| matches!(answer, Ok(Outcome::Leased { .. }));
    let (mut rig, mut mounts) = cluster(WITH_SOFT_RECALLS);
    mounts[1..].iter_mut().for_each(|it| it.take(&mut rig));
    let [_, silent, awake] = &mut mounts[..] else {
        unreachable!()
    };
    let mut fill = |rig: &mut Rig, leave: u64| {
        while let more @ 1.. = (free(rig, QUOTAS[1]).0.bytes - leave).min(CONTENT.len() as u64) {
            let put = put_whole(
                &format!("/q/inner/x/{}", free(rig, QUOTAS[1]).0.bytes),
                more as usize,
            );
            if is_leased(&rig.apply(put)) && awake.room.is_some() {
                awake.give_back(rig);
            }
        }
    };
    // The room of the mount that answers is enough.
    let booked = silent.room.unwrap().bytes;
    fill(&mut rig, booked);
    assert_eq!(threatened(&rig), []);

    let too_large = || put_whole("/q/inner/x/large", booked as usize + 1);
    assert!(is_leased(&rig.apply(too_large())));
    rig.now += table::SOFT_MS;
    assert_eq!(refused(rig.apply(too_large())), Reason::QuotaExceeded);
    assert_eq!(threatened(&rig), []);
    assert!(silent.create(&mut rig, "/late", 1));

    assert!(is_leased(&rig.apply(put_whole("/q/inner/x/last", 1))));
    assert_eq!(threatened(&rig), [silent.session]);
}

const fn room_for(bytes: u64, files: u64) -> Room {
    Room { bytes, files }
}
