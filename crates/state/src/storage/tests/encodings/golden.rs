//! The exact bytes of records, keys, `STATE` and `.meta` files. [`golden_commands`](super::golden_commands) has those
//! of log entries and outcomes. Another build must read them or refuse their format. So a change that fails here
//! needs a new [`FORMAT`] and new golden data (`tests/cluster/releases/golden_data.rs`).

use std::fs;

use prost::Message;

use super::golden_commands::{joined, nested, run, run_bytes};
use crate::domain::command::Refusal;
use crate::domain::state::{
    ALL_OWN, Adoption, Attributes, Change, Counters, DataServer, Directory, Entry, EntryKind, Garbage,
    GarbageReason, Key, OpenWrite, PastEntry, Piece, Quota, Reservation, Reserved, Right, Role, ServerMode,
    ServerStatus, Totals, User, WriteState,
};
use crate::encoding::FORMAT;
use crate::storage::codec;
use crate::storage::state_dir::StateDir;
use crate::storage::tests::*;

pub const BUMP: &str = "the encoding changed: docs/formats.md says what to do";

#[test]
fn enum_numbers_do_not_change() {
    for (status, number) in [
        (ServerStatus::Healthy, 0),
        (ServerStatus::Unhealthy, 1),
        (ServerStatus::Down, 2),
    ] {
        assert_eq!(encoding::status_to_proto(status) as i32, number);
    }
    for (reason, number) in [
        (GarbageReason::Expired, 1),
        (GarbageReason::Truncated, 3),
        (GarbageReason::Abandoned, 4),
        (GarbageReason::Orphaned, 5),
    ] {
        let garbage = Garbage {
            run: run(),
            reason,
            since_ms: 0,
            was_inline: false,
        };
        assert_eq!(
            codec::encode_garbage(&garbage).last(),
            Some(&number),
            "{reason:?}"
        );
    }
    for (refusal, number) in [
        (Refusal::invalid_argument(""), 1),
        (Refusal::not_found(""), 2),
        (Refusal::already_exists(""), 3),
        (Refusal::about_servers(""), 4),
        (Refusal::permission_denied(""), 5),
    ] {
        assert_eq!(encoding::refusal_to_proto(&refusal).kind, number);
    }
}

/// 2023-11-14T22:13:20Z, and its bytes in a record.
const SINCE: (Stamp, &[u8]) = (
    Stamp(1_700_000_000_000 << 16),
    b"\x11\x00\x00\x00\x68\xe5\xcf\x8b\x01",
);

fn entry_of(kind: EntryKind) -> Entry {
    Entry {
        inode: InodeId(7),
        attributes: Attributes::new_for(&kind),
        kind,
        ..Entry::nothing(SINCE.0)
    }
}

/// Entries and their encodings.
fn entries() -> Vec<(Entry, Vec<u8>)> {
    let file = |digest: &str, pieces: &[(u64, u64)], open| EntryKind::File {
        checksums: md5(digest),
        pieces: pieces
            .iter()
            .map(|&(first, count)| Piece {
                first: BlockId(first),
                count,
            })
            .collect(),
        uneven: pieces.len() > 1,
        open,
    };
    let usual = Entry {
        size: 300,
        ..entry_of(file("00ff0000000000000000000000000001", &[(5, 1)], vec![]))
    };
    let mut verified = entry_of(file("", &[], vec![]));
    if let EntryKind::File { checksums, .. } = &mut verified.kind {
        checksums.crc32c = Some(0x0102_0304);
    }
    let composed = entry_of(file("", &[(5, 2), (300, 1)], vec![]));
    let mut unusual = Entry {
        mtime_ms: 150,
        ..entry_of(file("D4", &[], vec![BlockId(6), BlockId(300)]))
    };
    unusual.attributes = Attributes {
        mode: 0,
        uid: 1,
        gid: 300,
        extended: [("x".to_owned(), b"v".to_vec())].into(),
        ..unusual.attributes
    };
    let link = EntryKind::Symlink {
        target: "/b".to_owned(),
    };
    let inode = b"\x08\x07"; // 1 inode
    let since = SINCE.1; // 2 since
    vec![
        // 3 size, 5 md5, 7 first_block
        (
            usual,
            joined(&[
                inode,
                since,
                b"\x18\xac\x02",
                b"\x2a\x10\x00\xff\0\0\0\0\0\0\0\0\0\0\0\0\0\x01",
                b"\x38\x05",
            ]),
        ),
        // 17 crc32c
        (verified, joined(&[inode, since, b"\x8d\x01\x04\x03\x02\x01"])),
        // 6 unusual_md5, 8 open, packed, 10 mtime_ms, 11 mode, 12 uid, 13 gid, 14 extended { 1 name, 2 value }
        (
            unusual,
            joined(&[
                inode,
                since,
                b"\x32\x02D4",
                b"\x42\x03\x06\xac\x02",
                b"\x50\x96\x01",
                b"\x58\x00\x60\x01\x68\xac\x02",
                &nested(0x72, &[b"\x0a\x01x", b"\x12\x01v"]),
            ]),
        ),
        // 7 first_block, 15 pieces, packed: a count, a first block and its count, 16 uneven
        (
            composed,
            joined(&[
                inode,
                since,
                b"\x38\x05",
                b"\x7a\x04\x02\xac\x02\x01",
                b"\x80\x01\x01",
            ]),
        ),
        // 4 kind, 9 link_to
        (
            entry_of(EntryKind::Directory),
            joined(&[inode, since, b"\x20\x01"]),
        ),
        (
            entry_of(link),
            joined(&[inode, since, b"\x20\x02", b"\x4a\x02/b"]),
        ),
    ]
}

#[test]
fn the_encoding_of_entries_does_not_change() {
    for (entry, golden) in entries() {
        assert_eq!(codec::encode_entry(&entry), golden, "{entry:?}: {BUMP}");
        assert_eq!(codec::decode_entry(&golden).unwrap(), entry);
        for (ended_by, number) in [
            (Change::Deleted, None),
            (Change::Replaced, Some(1)),
            (Change::Renamed, Some(2)),
            (Change::Modified, Some(3)),
        ] {
            let past = PastEntry {
                entry: entry.clone(),
                until: Stamp(9),
                ended_by,
                caller: "anna".to_owned(),
                role: Role::default(),
            };
            // 1 entry, 2 ended_by, 3 caller
            let ended_by = number.map_or(vec![], |number| vec![0x10, number]);
            let golden = joined(&[&nested(0x0a, &[&golden]), &ended_by, b"\x1a\x04anna"]);
            assert_eq!(codec::encode_past(&past), golden, "{past:?}: {BUMP}");
            assert_eq!(codec::decode_past(Stamp(9), &golden).unwrap(), past);
        }
    }
}

#[test]
fn the_encoding_of_directories_does_not_change() {
    let new = Directory::new(InodeId(300), "d", 150);
    // 1 parent, 2 name, 4 mtime_ms
    let golden = joined(&[b"\x08\xac\x02", b"\x12\x01d", b"\x20\x96\x01"]);
    assert_eq!(codec::encode_directory(&new), golden, "{BUMP}");
    assert_eq!(codec::decode_directory(&golden).unwrap(), new);
    let full = Directory {
        deleted: Some(SINCE.0),
        totals: Totals { bytes: 300, files: 5 },
        quota: Quota {
            bytes: Some(0),
            files: Some(300),
        },
        keeps_versions: true,
        ..new
    };
    // 3 deleted, 5 bytes, 6 files, 7 quota_bytes, 8 quota_files, 9 keeps_versions
    let golden = joined(&[
        b"\x08\xac\x02\x12\x01d\x19",
        &SINCE.1[1..],
        b"\x20\x96\x01",
        b"\x28\xac\x02\x30\x05",
        b"\x38\x00\x40\xac\x02",
        b"\x48\x01",
    ]);
    assert_eq!(codec::encode_directory(&full), golden, "{BUMP}");
    assert_eq!(codec::decode_directory(&golden).unwrap(), full);
}

#[test]
fn the_encoding_of_versions_does_not_change() {
    let mut entry = entry_of(EntryKind::empty_file());
    entry.origin = Origin {
        stored: Some(Stamp(SINCE.0.0 - 300)),
        has_id: true,
        stands_in_from: Some(SINCE.0.before()),
        ..Origin::default()
    };
    let past = PastEntry {
        entry,
        until: Stamp(9),
        ended_by: Change::Deleted,
        caller: String::new(),
        role: Role {
            kept: true,
            null_marker: true,
            ..Role::NONE
        },
    };
    // 1 entry { 18 stored_earlier, 19 has_id, 20 stands_in_earlier }, 4 kept, 5 no_version, 6 no_marker, 7 null_marker
    let entry = nested(
        0x0a,
        &[b"\x08\x07", SINCE.1, b"\x90\x01\xac\x02\x98\x01\x01\xa0\x01\x01"],
    );
    let golden = joined(&[&entry, b"\x20\x01\x28\x01\x30\x01\x38\x01"]);
    assert_eq!(codec::encode_past(&past), golden, "{BUMP}");
    assert_eq!(codec::decode_past(Stamp(9), &golden).unwrap(), past);

    let directory = Directory {
        versions: Totals { bytes: 300, files: 5 },
        retained: true,
        ..Directory::new(InodeId(1), "", 0)
    };
    // 10 version_bytes, 11 version_files, 12 retained
    let golden = b"\x08\x01\x50\xac\x02\x58\x05\x60\x01";
    assert_eq!(codec::encode_directory(&directory), golden, "{BUMP}");
    assert_eq!(codec::decode_directory(golden).unwrap(), directory);

    let counters = Counters {
        adoption: Adoption {
            done: Stamp(1),
            last: SINCE.0,
        },
        ..Counters::default()
    };
    // 13 adoption_done, 14 adoption_last
    let golden = joined(&[
        b"\x08\x02\x10\x01\x18\x01",
        b"\x69\x01\0\0\0\0\0\0\0\x71",
        &SINCE.1[1..],
    ]);
    assert_eq!(codec::encode_counters(counters), golden, "{BUMP}");
    assert_eq!(codec::decode_counters(&golden).unwrap(), counters);
}

#[test]
fn the_encoding_of_renames_and_clock_corrections_does_not_change() {
    let directory = Directory {
        renamed: Stamp(3),
        ..Directory::new(InodeId(1), "", 0)
    };
    // 26 renamed
    let golden = b"\x08\x01\xd1\x01\x03\0\0\0\0\0\0\0";
    assert_eq!(codec::encode_directory(&directory), golden, "{BUMP}");
    assert_eq!(codec::decode_directory(golden).unwrap(), directory);

    let directory = Directory {
        unapproved: Stamp(3),
        ..Directory::new(InodeId(1), "", 0)
    };
    // 75 unapproved
    let golden = b"\x08\x01\xd9\x04\x03\0\0\0\0\0\0\0";
    assert_eq!(codec::encode_directory(&directory), golden, "{BUMP}");
    assert_eq!(codec::decode_directory(golden).unwrap(), directory);

    let correction = minfs_proto::v1::ClockCorrection {
        from_ms: 5,
        first: 6,
        last: 7,
    };
    let counters = Counters {
        corrections: [correction].into_iter().collect(),
        ..Counters::default()
    };
    // 30 corrections { 1 from_ms, 2 first, 3 last }
    let golden = b"\x08\x02\x10\x01\x18\x01\xf2\x01\x14\x08\x05\x11\x06\0\0\0\0\0\0\0\x19\x07\0\0\0\0\0\0\0";
    assert_eq!(codec::encode_counters(counters), golden, "{BUMP}");
    assert_eq!(codec::decode_counters(golden).unwrap(), counters);
}

#[test]
fn the_encoding_of_limits_does_not_change() {
    let totals = |bytes, files| Totals { bytes, files };
    let directory = Directory {
        height: 1,
        quotas: 2,
        horizon: Stamp(3),
        reserved: Reserved {
            growth: totals(4, 5),
            all: totals(6, 7),
        },
        ..Directory::new(InodeId(1), "", 0)
    };
    // 13 height, 14 quotas, 15 horizon, 16 reserved_bytes, 17 reserved_files, 18 open_bytes, 19 open_writes
    let golden =
        b"\x08\x01\x68\x01\x70\x02\x79\x03\0\0\0\0\0\0\0\x80\x01\x04\x88\x01\x05\x90\x01\x06\x98\x01\x07";
    assert_eq!(codec::encode_directory(&directory), golden, "{BUMP}");
    assert_eq!(codec::decode_directory(golden).unwrap(), directory);

    let counters = Counters {
        uncounted_from: Some(InodeId(4)),
        latest_horizon: Stamp(5),
        ..Counters::default()
    };
    // 15 uncounted_from, 16 latest_horizon
    let golden = b"\x08\x02\x10\x01\x18\x01\x78\x04\x81\x01\x05\0\0\0\0\0\0\0";
    assert_eq!(codec::encode_counters(counters), golden, "{BUMP}");
    assert_eq!(codec::decode_counters(golden).unwrap(), counters);

    let write = WriteState::Open(OpenWrite {
        inode: InodeId(0),
        since_ms: 0,
        size: 0,
        parent: InodeId(0),
        name: String::new(),
        staged: false,
        for_write: false,
        reservation: Some(Reservation {
            directories: vec![InodeId(2), InodeId(3)],
            growth: totals(4, 1),
        }),
    });
    let open = UsedRun { run: run(), write };
    // 8 open { 7 reserved_in, packed, 8 growth_bytes, 9 growth_files }
    let golden = b"\x08\x04\x10\x04\x22\x03\x09\xc8\x01\x42\x08\x3a\x02\x02\x03\x40\x04\x48\x01";
    assert_eq!(codec::encode_run(&open), golden, "{BUMP}");
    assert_eq!(codec::decode_run(&300_u64.to_be_bytes(), golden).unwrap(), open);

    let pieces = [Piece {
        first: BlockId(7),
        count: 2,
    }];
    // 1 firsts, 2 counts, both packed
    let golden = b"\x0a\x01\x07\x12\x01\x02";
    assert_eq!(codec::encode_pieces(&pieces), golden, "{BUMP}");
    assert_eq!(codec::decode_pieces(golden).unwrap(), pieces);
}

#[test]
fn the_encoding_of_runs_and_garbage_does_not_change() {
    let key = 300_u64.to_be_bytes();
    let written = UsedRun {
        run: run(),
        write: WriteState::Written {
            at_ms: 150,
            size: 300,
            references: 3,
        },
    };
    // 1 more_blocks, 2 block_size, 4 servers, packed, 5 written_ms, 6 size, 7 more_references
    let place = b"\x08\x04\x10\x04\x22\x03\x09\xc8\x01";
    let golden = joined(&[place, b"\x28\x96\x01\x30\xac\x02\x38\x02"]);
    assert_eq!(codec::encode_run(&written), golden, "{BUMP}");
    assert_eq!(codec::decode_run(&key, &golden).unwrap(), written);

    let mut open = UsedRun {
        write: WriteState::Open(OpenWrite {
            for_write: false,
            reservation: None,
            inode: InodeId(7),
            since_ms: 150,
            size: 9,
            parent: InodeId(300),
            name: "f".to_owned(),
            staged: true,
        }),
        ..written
    };
    (open.run.block_size, open.run.count, open.run.replication) = (4 << 20, 1, 3);
    // 3 replication, 4 servers, 8 open { 1 since_ms, 2 parent, 3 name, 4 staged, 5 size, 6 inode }
    let golden = joined(&[
        b"\x18\x03\x22\x03\x09\xc8\x01",
        &nested(
            0x42,
            &[
                b"\x08\x96\x01",
                b"\x10\xac\x02",
                b"\x1a\x01f",
                b"\x20\x01\x28\x09\x30\x07",
            ],
        ),
    ]);
    assert_eq!(codec::encode_run(&open), golden, "{BUMP}");
    assert_eq!(codec::decode_run(&key, &golden).unwrap(), open);

    let garbage = Garbage {
        run: run(),
        reason: GarbageReason::Truncated,
        since_ms: 150,
        was_inline: false,
    };
    // 1 run, 2 reason, 3 since_ms
    let golden = joined(&[&run_bytes(0x0a), b"\x10\x03", b"\x18\x96\x01"]);
    assert_eq!(codec::encode_garbage(&garbage), golden, "{BUMP}");
    assert_eq!(codec::decode_garbage(&golden).unwrap(), garbage);
}

#[test]
fn the_encoding_of_other_records_does_not_change() {
    let servers = [ServerId(9), ServerId(200)];
    let golden = b"\x0a\x03\x09\xc8\x01"; // 1 servers, packed
    assert_eq!(codec::encode_servers(&servers), golden, "{BUMP}");
    assert_eq!(codec::decode_servers(golden).unwrap(), servers);

    let server = DataServer {
        server: ServerId(9),
        id: "ds".to_owned(),
        addr: "h:1".to_owned(),
        status: ServerStatus::Unhealthy,
        own_from: ALL_OWN,
        zone: String::new(),
        assembles: false,
        assembles_wide: false,
        encryption: None,
        mode: ServerMode::Normal,
    };
    // 1 id, 2 addr, 3 status
    let golden = joined(&[b"\x0a\x02ds", b"\x12\x03h:1", b"\x18\x01"]);
    assert_eq!(codec::encode_data_server(&server), golden, "{BUMP}");
    assert_eq!(codec::decode_data_server(ServerId(9), &golden).unwrap(), server);
    let server = DataServer {
        zone: "z".to_owned(),
        mode: ServerMode::Maintenance { until_ms: 150 },
        ..server
    };
    // 5 zone, 6 mode, 7 until_ms
    let golden = joined(&[&golden, b"\x2a\x01z\x30\x02\x38\x96\x01"]);
    assert_eq!(codec::encode_data_server(&server), golden, "{BUMP}");
    assert_eq!(codec::decode_data_server(ServerId(9), &golden).unwrap(), server);

    let counters = Counters {
        next_inode: 2,
        next_block: 300,
        next_server: 4,
        first_request: 5,
        next_request: 6,
        last_stamp: SINCE.0,
        horizon: SINCE.0,
        served_ms: 8,
        quotas: true,
        keeps_versions: true,
        epoch_from: 9,
        format: 6,
        ..Counters::default()
    };
    // The fields in their order, 1 to 12.
    let stamp = &SINCE.1[1..];
    let golden = joined(&[
        b"\x08\x02\x10\xac\x02\x18\x04\x20\x05\x28\x06",
        b"\x31",
        stamp,
        b"\x39",
        stamp,
        b"\x40\x08\x48\x01\x50\x01\x58\x09\x60\x06",
    ]);
    assert_eq!(codec::encode_counters(counters), golden, "{BUMP}");
    assert_eq!(codec::decode_counters(&golden).unwrap(), counters);
}

#[test]
fn the_encoding_of_users_does_not_change() {
    let user = User {
        name: "anna".to_owned(),
        uid: 300,
        groups: vec![9],
        grants: [("/a".to_owned(), Right::Read), ("/b".to_owned(), Right::Write)].into(),
        keys: vec![Key {
            id: "K".to_owned(),
            sealed: b"s".to_vec(),
            since_ms: 150,
            ..Default::default()
        }],
    };
    // 1 uid, 2 groups, packed, 3 grants { 1 path, 2 right }, 4 keys { 1 id, 2 sealed, 3 since_ms }
    let golden = joined(&[
        b"\x08\xac\x02\x12\x01\x09",
        &nested(0x1a, &[b"\x0a\x02/a"]),
        &nested(0x1a, &[b"\x0a\x02/b", b"\x10\x01"]),
        &nested(0x22, &[b"\x0a\x01K", b"\x12\x01s", b"\x18\x96\x01"]),
    ]);
    assert_eq!(codec::encode_user(&user), golden, "{BUMP}");
    assert_eq!(codec::decode_user("anna", &golden).unwrap(), user);
}

#[test]
fn the_encoding_of_keys_does_not_change() {
    let (_dir, mut storage) = temporary(open);
    let register = |n: u32| {
        Op::Upkeep(UpkeepOp::RegisterDataServer {
            id: format!("ds-{n}"),
            addr: format!("h:{n}"),
            own_from: ALL_OWN,
        })
    };
    let mut commands: Vec<_> = [
        register(1),
        register(2),
        register(3),
        mkdir("/d"),
        allocate("/d/f", 300, 1, &[1, 2]),
        allocate("/g", 1, 1, &[1, 2]),
        finalize("/g", 4, 0),
        allocate("/g", 1, 1, &[1, 2]),
        Op::Upkeep(UpkeepOp::MoveReplica {
            block: BlockId(302),
            from: ServerId(1),
            to: ServerId(3),
        }),
        mkdir("/e"),
        touch("/e/x"),
        remove("/e", true),
        snapshot_of("s", Stamp(9)),
        Op::Upkeep(UpkeepOp::AddServedTime { ms: 300 }),
        reclaim(1, Stamp::PRESENT),
        remove("/g", false),
    ]
    .into_iter()
    .map(|op| at(1, op))
    .collect();
    commands.push(Command {
        request_id: Some(id("r1")),
        ..at(150, mkdir("/d"))
    });
    storage
        .apply(&[membership(1, 9090), entry(2, &commands)])
        .unwrap();

    let tables = dump(&storage);
    let keys = |name: &str| -> Vec<&[u8]> { tables[name].iter().map(|(key, _)| key.as_slice()).collect() };
    let golden: [(&str, &[&[u8]]); 15] = [
        (
            "entries",
            &[
                b"\0\0\0\0\0\0\0\0", // the root: below no inode, with no name
                b"\0\0\0\0\0\0\0\x01d",
                b"\0\0\0\0\0\0\0\x02f",
                b"\0\0\0\0\0\0\0\x05x",
            ],
        ),
        // Directory, name, zero, stamp: the 10th change in millisecond 1.
        ("past", &[b"\0\0\0\0\0\0\0\x01g\0\0\0\0\0\0\x01\0\x09"]),
        // Stamp, directory, name.
        ("expiry", &[b"\0\0\0\0\0\x01\0\x09\0\0\0\0\0\0\0\x01g"]),
        ("directories", &[b"\0\0\0\0\0\0\0\x01", b"\0\0\0\0\0\0\0\x02"]),
        ("runs", &[]),
        ("writes", &[b"\0\0\0\0\0\0\0\x01"]),
        ("moved", &[b"\0\0\0\0\0\0\x01\x2e"]),
        ("servers", &[b"\0\0\0\x01", b"\0\0\0\x02", b"\0\0\0\x03"]),
        ("garbage", &[b"\0\0\0\0\0\0\x01\x2d", b"\0\0\0\0\0\0\x01\x2e"]),
        ("expired", &[b"\0\0\0\0\0\0\0\x05"]),
        // Stamp, name.
        ("snapshots", &[b"\0\0\0\0\0\0\0\x09s"]),
        ("marks", &[b"\0\0\0\0\0\0\x01\x2c"]),
        ("requests", &[b"r1"]),
        ("request_order", &[b"\0\0\0\0\0\0\0\0"]),
        ("meta", &[b"applied", b"counters", b"membership"]),
    ];
    for (name, golden) in golden {
        assert_eq!(keys(name), golden, "{name}: {BUMP}");
    }
    // Time, then id.
    assert_eq!(tables["request_order"][0].1, b"\0\0\0\0\0\0\0\x96r1", "{BUMP}");
    // Log id { 1 leader { 1 term, 2 node }, 2 index }
    assert_eq!(tables["meta"][0].1, b"\x0a\x04\x08\x03\x10\x07\x10\x02", "{BUMP}");
    let golden = joined(&[
        // 1 log_id
        b"\x0a\x08\x0a\x04\x08\x03\x10\x07\x10\x01",
        // 2 membership
        &nested(
            0x12,
            &[
                // 1 config { 1 voters, packed: 9090 }
                &nested(0x0a, &[b"\x0a\x02\x82\x47"]),
                // 2 node { 1 its id, 2 the node { 1 name, 2 raft_addr, 3 grpc_addr } }
                &nested(
                    0x12,
                    &[
                        b"\x08\x82\x47",
                        &nested(
                            0x12,
                            &[
                                b"\x0a\x09meta-9090",
                                b"\x12\x0flocalhost:19090",
                                b"\x1a\x0elocalhost:9090",
                            ],
                        ),
                    ],
                ),
            ],
        ),
    ]);
    assert_eq!(tables["meta"][2].1, golden, "{BUMP}");
}

#[test]
fn the_encoding_of_state_and_meta_files_does_not_change() {
    let dir = tempfile::tempdir().unwrap();
    let lmdb = dir.path().join("lmdb");
    let (state, generation) = StateDir::open_at_boot(&lmdb, 1 << 20, true, "0b00").unwrap();
    let text = || fs::read_to_string(lmdb.join("STATE")).unwrap();
    assert_eq!(
        text(),
        "minfs-state 5\ngeneration 1\nboot 0b00\nclean no\n",
        "{BUMP}"
    );
    state.close_cleanly(&generation).unwrap();
    assert_eq!(
        text(),
        "minfs-state 5\ngeneration 1\nboot 0b00\nclean yes\n",
        "{BUMP}"
    );
    drop(generation);

    let mut storage = open(dir.path());
    storage.apply(&[membership(1, 9090)]).unwrap();
    let snapshot = storage.build_snapshot().run().unwrap();
    assert_eq!(
        snapshot.path.file_name().unwrap(),
        "snapshot-00000000000000000001-00000000000000000003-00000000000000000001.mdb",
        "{BUMP}"
    );
    let meta = fs::read(snapshot.path.with_extension("meta")).unwrap();
    let (checksum, body) = meta.split_at(8);
    assert_eq!(checksum, xxhash_rust::xxh3::xxh3_64(body).to_be_bytes(), "{BUMP}");
    assert_eq!(pb::SnapshotMeta::decode(body).unwrap(), snapshot.meta);
    let data = fs::read(&snapshot.path).unwrap();
    assert_eq!(
        snapshot.meta.checksum,
        xxhash_rust::xxh3::xxh3_64(&data),
        "{BUMP}"
    );

    let meta = pb::SnapshotMeta {
        last_log_id: Some(log_id(300)),
        last_membership: Some(pb::StoredMembership {
            log_id: Some(log_id(1)),
            membership: None,
        }),
        bytes: 301,
        checksum: 150,
        version: FORMAT,
        state_hash: vec![7; 16],
    };
    let version = u8::try_from(FORMAT).unwrap();
    let golden = joined(&[
        b"\x0a\x09\x0a\x04\x08\x03\x10\x07\x10\xac\x02", // 1 last_log_id
        &nested(0x12, &[b"\x0a\x08\x0a\x04\x08\x03\x10\x07\x10\x01"]), // 2 last_membership
        b"\x18\xad\x02",                                 // 3 bytes
        b"\x20\x96\x01",                                 // 4 checksum
        &[0x28, version],                                // 5 version
        &nested(0x32, &[&[7; 16]]),                      // 6 state_hash
    ]);
    assert_eq!(meta.encode_to_vec(), golden, "{BUMP}");
    assert_eq!(pb::SnapshotMeta::decode(&golden[..]).unwrap(), meta);
}
