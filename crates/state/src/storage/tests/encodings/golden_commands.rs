//! The exact bytes of commands in log entries, and of outcomes in the table of requests. See [`golden`](super::golden).

use super::golden::BUMP;
use crate::domain::command::{Credential, Limit, Orphan, Part, Refusal, Subject, UserChange, UserOp};
use crate::domain::state::{ALL_OWN, BlockRun, Erasure, Quota, Right, ServerMode, ServerStatus};
use crate::domain::tables::RequestRecord;
use crate::storage::codec;
use crate::storage::tests::*;

pub fn joined(parts: &[&[u8]]) -> Vec<u8> {
    parts.concat()
}

/// The encoding of a nested message: tag, length, fields.
pub fn nested(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = joined(parts);
    assert!(body.len() < 128, "one byte of length");
    [&[tag, body.len() as u8][..], &body].concat()
}

pub fn run() -> BlockRun {
    BlockRun {
        scheme: None,
        first: BlockId(300),
        count: 5,
        block_size: 4,
        replication: 2,
        servers: vec![ServerId(9), ServerId(200)],
    }
}

/// The encoding of a `BlockRun` field with this tag.
pub fn run_bytes(tag: u8) -> Vec<u8> {
    nested(
        tag,
        &[
            b"\x08\xac\x02",         // 1 first: 300
            b"\x10\x05",             // 2 count: 5
            b"\x18\x04",             // 3 block_size: 4
            b"\x20\x02",             // 4 replication: 2
            b"\x2a\x03\x09\xc8\x01", // 5 servers, packed: 9, 200
        ],
    )
}

/// The encoding of a target with this tag: { 2 path }. The root directory is left out.
fn target_bytes(tag: u8, path: &str) -> Vec<u8> {
    nested(tag, &[&nested(0x12, &[path.as_bytes()])])
}

/// A stamp, and its eight bytes.
const AT: (Stamp, &[u8]) = (Stamp(0x0102_0304_0506_0708), b"\x08\x07\x06\x05\x04\x03\x02\x01");

/// The changes of names and attributes, and their encodings.
fn changes() -> Vec<(ClientOp, Vec<u8>)> {
    let a = || target("/a");
    let b = || target("/b");
    let first = &target_bytes(0x0a, "/a");
    let second = &target_bytes(0x12, "/b");
    let attributes = AttributeChange {
        mode: Some(0),
        uid: Some(1),
        gid: Some(300),
        mtime_ms: Some(150),
        extended: [("x".to_owned(), Some(b"v".to_vec())), ("y".to_owned(), None)].into(),
    };
    // 1 mode, 2 uid, 3 gid, 4 mtime_ms, 5 set_extended { 1 name, 2 value }, 6 remove_extended
    let attributes_bytes = |tag| {
        let extended = nested(0x2a, &[b"\x0a\x01x", b"\x12\x01v"]);
        let numbers = b"\x08\x00\x10\x01\x18\xac\x02\x20\x96\x01";
        nested(tag, &[numbers, &extended, b"\x32\x01y"])
    };
    vec![
        (
            ClientOp::Create {
                target: below(300, "/a"),
                kind: NewKind::File,
                attributes: AttributeChange::default(),
            },
            // 1 create { 1 target { 1 directory, 2 path } }
            nested(0x0a, &[&nested(0x0a, &[b"\x08\xac\x02", b"\x12\x02/a"])]),
        ),
        (
            ClientOp::Create {
                target: a(),
                kind: NewKind::Directory,
                attributes: attributes.clone(),
            },
            // 1 create { 1 target, 2 kind, 4 attributes }
            nested(0x0a, &[first, b"\x10\x01", &attributes_bytes(0x22)]),
        ),
        (
            ClientOp::Create {
                target: a(),
                kind: NewKind::Symlink("b".to_owned()),
                attributes: AttributeChange::default(),
            },
            // 1 create { 1 target, 2 kind, 3 link_to }
            nested(0x0a, &[first, b"\x10\x02", b"\x1a\x01b"]),
        ),
        (
            ClientOp::Delete {
                target: a(),
                recursive: true,
            },
            // 2 delete { 1 target, 2 recursive }
            nested(0x12, &[first, b"\x10\x01"]),
        ),
        (
            ClientOp::Rename {
                from: a(),
                to: b(),
                replace: Replace::No,
            },
            // 3 rename { 1 from, 2 to, 3 replace }
            nested(0x1a, &[first, second]),
        ),
        (
            ClientOp::Rename {
                from: a(),
                to: b(),
                replace: Replace::Yes,
            },
            nested(0x1a, &[first, second, b"\x18\x01"]),
        ),
        (
            ClientOp::Rename {
                from: a(),
                to: b(),
                replace: Replace::Exchange,
            },
            nested(0x1a, &[first, second, b"\x18\x02"]),
        ),
        (
            ClientOp::SetAttributes {
                target: a(),
                attributes,
            },
            // 4 set_attributes { 1 target, 2 attributes }
            nested(0x22, &[first, &attributes_bytes(0x12)]),
        ),
        (
            ClientOp::SetRules {
                target: a(),
                quota: Some(Quota {
                    bytes: Some(0),
                    files: Some(300),
                }),
                keeps_versions: Some(false),
            },
            // 5 set_rules { 1 target, 2 quota { 1 bytes, 2 files }, 3 keeps_versions }
            nested(
                0x2a,
                &[first, &nested(0x12, &[b"\x08\x00\x10\xac\x02"]), b"\x18\x00"],
            ),
        ),
        (
            ClientOp::SetReplicas {
                target: a(),
                replicas: 5,
            },
            // 15 set_replicas { 1 target, 2 replicas }
            nested(0x7a, &[first, b"\x10\x05"]),
        ),
    ]
}

/// The changes that need or keep the past, and their encodings.
fn changes_of_the_past() -> Vec<(ClientOp, Vec<u8>)> {
    let a = || target("/a");
    let b = || target("/b");
    let first = &target_bytes(0x0a, "/a");
    vec![
        (
            ClientOp::Copy {
                from: a(),
                at: AT.0,
                to: b(),
                replace: true,
                purpose: Default::default(),
            },
            // 6 copy { 1 from, 2 at, 3 to, 4 replace }
            nested(
                0x32,
                &[first, b"\x11", AT.1, &target_bytes(0x1a, "/b"), b"\x20\x01"],
            ),
        ),
        (
            ClientOp::Restore { from: a(), to: b() },
            // 7 restore { 1 from, 2 to }
            nested(0x3a, &[first, &target_bytes(0x12, "/b")]),
        ),
        (
            ClientOp::CreateSnapshot {
                name: "s".to_owned(),
                at: AT.0,
            },
            // 8 create_snapshot { 1 name, 2 at }
            nested(0x42, &[b"\x0a\x01s", b"\x11", AT.1]),
        ),
        (
            ClientOp::CreateSnapshot {
                name: "s".to_owned(),
                at: Stamp::PRESENT,
            },
            nested(0x42, &[b"\x0a\x01s"]),
        ),
        (
            ClientOp::DeleteSnapshot { name: "s".to_owned() },
            // 9 delete_snapshot { 1 name }
            nested(0x4a, &[b"\x0a\x01s"]),
        ),
        (
            ClientOp::DeleteForever {
                target: a(),
                recursive: true,
            },
            // 13 delete_forever { 1 target, 2 recursive }
            nested(0x6a, &[first, b"\x10\x01"]),
        ),
        (
            ClientOp::Require {
                target: a(),
                version: Stamp(300),
            },
            // 17 require { 1 target, 2 version }; its key has two bytes
            [
                vec![0x8a],
                nested(0x01, &[first, b"\x11\x2c\x01\x00\x00\x00\x00\x00\x00"]),
            ]
            .concat(),
        ),
        (
            ClientOp::ForgetChange {
                target: a(),
                change: Stamp(300),
            },
            // 14 forget_change { 1 target, 2 change }
            nested(0x72, &[first, b"\x11\x2c\x01\x00\x00\x00\x00\x00\x00"]),
        ),
        // 18 move_inside { 1 target }
        (
            ClientOp::MoveInside { target: a() },
            [vec![0x92], nested(0x01, &[first])].concat(),
        ),
        (
            ClientOp::DeleteObject {
                bucket: a(),
                key: "k".to_owned(),
                condition: Condition::Missing,
                imported: Vec::new(),
            },
            // 19 delete_object { 1 bucket, 2 key, 3 condition }
            [vec![0x9a], nested(0x01, &[first, b"\x12\x01k\x1a\x00"])].concat(),
        ),
        (
            ClientOp::DeleteObject {
                bucket: a(),
                key: "k".to_owned(),
                condition: Condition::Any,
                imported: b"0 5 m id".to_vec(),
            },
            // 19 delete_object { 1 bucket, 2 key, 4 imported }
            [vec![0x9a], nested(0x01, &[first, b"\x12\x01k\x22\x080 5 m id"])].concat(),
        ),
        (
            ClientOp::DeleteVersion {
                bucket: a(),
                key: "k".to_owned(),
                id: "v".to_owned(),
                expired: true,
                bypass_governance: false,
            },
            // 20 delete_version { 1 bucket, 2 key, 3 id, 4 expired }
            [vec![0xa2], nested(0x01, &[first, b"\x12\x01k\x1a\x01v\x20\x01"])].concat(),
        ),
    ]
}

/// The two steps of a write, and their encodings.
fn writes() -> Vec<(ClientOp, Vec<u8>)> {
    let first = &target_bytes(0x0a, "/a");
    let replicas = AllocationPlan {
        block_size: 4,
        replication: 2,
        servers: vec![ServerId(9), ServerId(200)],
        scheme: None,
    };
    let allocate = |staged| allocation(target("/a"), 300, Some(replicas.clone()), staged);
    // 4 plan { 1 block_size, 2 replication, 3 servers, packed }
    let plan = &nested(0x22, &[b"\x08\x04", b"\x10\x02", b"\x1a\x03\x09\xc8\x01"]);
    let finalize = |staged, condition| ClientOp::Finalize {
        target: target("/a"),
        inode: InodeId(7),
        size: 300,
        checksums: md5("d4"),
        staged,
        attributes: AttributeChange {
            mode: Some(7),
            ..AttributeChange::default()
        },
        condition,
        block_checksums: Vec::new(),
    };
    // 2 inode, 3 size, 4 md5
    let content = b"\x10\x07\x18\xac\x02\x22\x02d4";
    let attributes = b"\x32\x02\x08\x07";
    vec![
        // 10 allocate { 1 target, 2 size, 3 plain, 4 plan }
        (allocate(true), nested(0x52, &[first, b"\x10\xac\x02", plan])),
        (
            allocate(false),
            nested(0x52, &[first, b"\x10\xac\x02", b"\x18\x01", plan]),
        ),
        // 11 finalize { 1 target, ..., 5 first_block, 6 attributes, 7 condition { 1 version } }
        (
            finalize(None, Condition::Any),
            nested(0x5a, &[first, content, attributes]),
        ),
        (
            finalize(Some(BlockId(300)), Condition::Missing),
            nested(0x5a, &[first, content, b"\x28\xac\x02", attributes, b"\x3a\x00"]),
        ),
        (
            finalize(Some(BlockId(300)), Condition::Version(AT.0)),
            nested(
                0x5a,
                &[
                    first,
                    content,
                    b"\x28\xac\x02",
                    attributes,
                    &nested(0x3a, &[b"\x09", AT.1]),
                ],
            ),
        ),
        composition(),
        verified(),
        with_content(),
        coded(),
    ]
}

/// An allocation of shards, and its encoding.
fn coded() -> (ClientOp, Vec<u8>) {
    let shards = AllocationPlan {
        block_size: 4,
        replication: 2,
        servers: [1, 2, 3].map(ServerId).to_vec(),
        scheme: "2+1".parse().ok(),
    };
    let allocate = allocation(target("/a"), 1, Some(shards), true);
    // 4 plan { ..., 4 scheme }
    let plan = &nested(0x22, &[b"\x08\x04\x10\x02\x1a\x03\x01\x02\x03", b"\x20\x21"]);
    (
        allocate,
        nested(0x52, &[&target_bytes(0x0a, "/a"), b"\x10\x01", plan]),
    )
}

/// A write with a CRC-32C, and its encoding.
fn verified() -> (ClientOp, Vec<u8>) {
    let finalize = ClientOp::Finalize {
        target: target("/a"),
        inode: InodeId(7),
        size: 0,
        checksums: Checksums {
            md5: String::new(),
            crc32c: Some(0x0102_0304),
        },
        staged: None,
        attributes: AttributeChange::default(),
        condition: Condition::Any,
        block_checksums: Vec::new(),
    };
    // 2 inode, 8 crc32c
    let bytes = nested(
        0x5a,
        &[&target_bytes(0x0a, "/a"), b"\x10\x07", b"\x45\x04\x03\x02\x01"],
    );
    (finalize, bytes)
}

/// A small file with its content, and its encoding.
fn with_content() -> (ClientOp, Vec<u8>) {
    let put = ClientOp::Put {
        target: target("/a"),
        content: b"xyz".as_slice().into(),
        checksums: Checksums {
            md5: "d4".to_owned(),
            crc32c: Some(0x0102_0304),
        },
        attributes: AttributeChange {
            mode: Some(7),
            ..AttributeChange::default()
        },
        condition: Condition::Missing,
        plan: Some(AllocationPlan {
            block_size: 4,
            replication: 2,
            servers: vec![ServerId(9), ServerId(200)],
            scheme: None,
        }),
    };
    // 1 target, 2 content, 3 md5, 4 crc32c, 5 attributes, 6 condition, 7 plan
    let fields = joined(&[
        &target_bytes(0x0a, "/a"),
        b"\x12\x03xyz\x1a\x02d4\x25\x04\x03\x02\x01",
        b"\x2a\x02\x08\x07\x32\x00",
        &nested(0x3a, &[b"\x08\x04", b"\x10\x02", b"\x1a\x03\x09\xc8\x01"]),
    ]);
    // 16 put
    (put, joined(&[b"\x82\x01", &[fields.len() as u8], &fields]))
}

/// A file of three parts, and its encoding.
fn composition() -> (ClientOp, Vec<u8>) {
    let file = |at, blocks| Part::File {
        file: target("/b"),
        at,
        blocks,
    };
    let written = Part::Write {
        inode: InodeId(7),
        first: BlockId(300),
        size: 4,
    };
    let compose = ClientOp::Compose {
        target: target("/a"),
        parts: vec![file(AT.0, 1..3), written, file(Stamp::PRESENT, 0..u64::MAX)],
        checksums: md5("d4"),
        attributes: AttributeChange {
            mode: Some(7),
            ..AttributeChange::default()
        },
        condition: Condition::Missing,
        block_checksums: Vec::new(),
    };
    let source = &target_bytes(0x0a, "/b");
    let parts = [
        // 1 file { 1 file, 2 at, 3 first, 4 count }
        nested(0x0a, &[source, b"\x11", AT.1, b"\x18\x01\x20\x02"]),
        // 2 write { 1 inode, 2 first_block, 3 size }
        nested(0x12, &[b"\x08\x07\x10\xac\x02\x18\x04"]),
        nested(0x0a, &[source]),
    ];
    let [one, two, three] = parts.map(|part| nested(0x12, &[&part]));
    let rest = b"\x1a\x02d4\x22\x02\x08\x07\x2a\x00";
    // 12 compose { 1 target, 2 parts, 3 md5, 4 attributes, 5 condition }
    let bytes = nested(0x62, &[&target_bytes(0x0a, "/a"), &one, &two, &three, rest]);
    (compose, bytes)
}

/// The operations of upkeep, and their encodings.
fn upkeep() -> Vec<(UpkeepOp, Vec<u8>)> {
    let register = |own_from| UpkeepOp::RegisterDataServer {
        id: "ds".to_owned(),
        addr: "h:1".to_owned(),
        own_from,
    };
    let runs = || vec![BlockId(5), BlockId(300)];
    let orphan = |block, holders: &[u32]| Orphan {
        block: BlockId(block),
        holders: holders.iter().copied().map(ServerId).collect(),
    };
    vec![
        (
            UpkeepOp::MoveReplica {
                block: BlockId(300),
                from: ServerId(9),
                to: ServerId(8),
            },
            // 7 move_replica { 1 block, 2 from, 3 to }
            nested(0x3a, &[b"\x08\xac\x02", b"\x10\x09", b"\x18\x08"]),
        ),
        // 8 register_data_server { 1 id, 2 addr, 3 own_from }
        (register(ALL_OWN), nested(0x42, &[b"\x0a\x02ds", b"\x12\x03h:1"])),
        (
            register(None),
            nested(
                0x42,
                &[
                    b"\x0a\x02ds",
                    b"\x12\x03h:1",
                    b"\x18\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
                ],
            ),
        ),
        (
            UpkeepOp::SetDataServerStatus {
                server: ServerId(9),
                status: ServerStatus::Down,
            },
            // 9 set_data_server_status { 1 server, 2 status: DOWN }
            nested(0x4a, &[b"\x08\x09", b"\x10\x02"]),
        ),
        // 10 release_garbage { 1 blocks, packed }
        (
            UpkeepOp::ReleaseGarbage { runs: runs() },
            nested(0x52, &[b"\x0a\x03\x05\xac\x02"]),
        ),
        // 11 reclaim { 1 limit, 2 horizon }
        (
            UpkeepOp::Reclaim {
                limit: 100,
                horizon: AT.0,
            },
            nested(0x5a, &[b"\x08\x64", b"\x11", AT.1]),
        ),
        // 12 abandon_writes { 1 blocks, packed }
        (
            UpkeepOp::AbandonWrites { runs: runs() },
            nested(0x62, &[b"\x0a\x03\x05\xac\x02"]),
        ),
        (
            UpkeepOp::DiscardOrphans {
                orphans: vec![orphan(300, &[9, 200]), orphan(5, &[])],
            },
            // 13 discard_orphans { 1 orphan { 1 block, 2 holders, packed } }
            nested(
                0x6a,
                &[
                    &nested(0x0a, &[b"\x08\xac\x02", b"\x12\x03\x09\xc8\x01"]),
                    &nested(0x0a, &[b"\x08\x05"]),
                ],
            ),
        ),
        (
            UpkeepOp::RecordDelivery {
                delivered: runs(),
                dropped: vec![BlockId(4)],
            },
            // 24 record_delivery { 1 delivered, packed, 2 dropped, packed }
            joined(&[b"\xc2\x01\x08", b"\x0a\x03\x05\xac\x02", b"\x12\x01\x04"]),
        ),
        // 14 add_served_time
        (UpkeepOp::AddServedTime { ms: 300 }, b"\x70\xac\x02".to_vec()),
        // 18 begin_epoch
        (UpkeepOp::BeginEpoch { skip: 300 }, b"\x90\x01\xac\x02".to_vec()),
        // 75 skip_blocks
        (UpkeepOp::SkipBlocks { skip: 300 }, b"\xd8\x04\xac\x02".to_vec()),
        // 73 require_encryption
        (UpkeepOp::RequireEncryption(true), b"\xc8\x04\x01".to_vec()),
        (
            UpkeepOp::SetDataServerEncryption {
                server: ServerId(3),
                encryption: Some(minfs_proto::admin::Encryption {
                    kind: "a".into(),
                    key_id: "b".into(),
                    problem: "c".into(),
                }),
            },
            // 74 set_data_server_encryption { 1 server, 2 encryption { 1 kind, 2 key_id, 3 problem } }
            b"\xd2\x04\x0d\x08\x03\x12\x09\x0a\x01a\x12\x01b\x1a\x01c".to_vec(),
        ),
        (
            UpkeepOp::SetErasure("4+2".parse().ok().map(|scheme| Erasure::new(scheme, 3))),
            // 71 set_erasure { 1 scheme, 2 replication }
            b"\xba\x04\x04\x08\x42\x10\x03".to_vec(),
        ),
        (
            UpkeepOp::SetStorage {
                runs: vec![BlockRun {
                    scheme: "2+1".parse().ok(),
                    servers: [9, 8, 7].map(ServerId).to_vec(),
                    ..run()
                }],
            },
            // 72 set_storage { 1 runs { 1 first, 2 count, 3 block_size, 4 replication, 5 servers, 6 scheme } }
            joined(&[
                b"\xc2\x04\x12",
                &nested(
                    0x0a,
                    &[
                        b"\x08\xac\x02\x10\x05\x18\x04\x20\x02",
                        b"\x2a\x03\x09\x08\x07",
                        b"\x30\x21",
                    ],
                ),
            ]),
        ),
        // 19 raise_format
        (UpkeepOp::RaiseFormat { format: 6 }, b"\x98\x01\x06".to_vec()),
        (
            UpkeepOp::AddReplica {
                block: BlockId(300),
                to: ServerId(8),
            },
            // 16 add_replica { 1 block, 2 to }
            joined(&[b"\x82\x01\x05", b"\x08\xac\x02", b"\x10\x08"]),
        ),
        (
            UpkeepOp::AdmitDataServer {
                server: ServerId(9),
                own_from: BlockId(300),
                next_block: BlockId(301),
            },
            // 17 admit_data_server { 1 server, 2 own_from, 3 next_block }
            joined(&[b"\x8a\x01\x08", b"\x08\x09", b"\x10\xac\x02", b"\x18\xad\x02"]),
        ),
        (
            UpkeepOp::SetDataServerZone {
                server: ServerId(9),
                zone: "z".to_owned(),
            },
            // 20 set_data_server_zone { 1 server, 2 zone }
            joined(&[b"\xa2\x01\x05", b"\x08\x09", b"\x12\x01z"]),
        ),
        (
            UpkeepOp::SetDataServerMode {
                server: ServerId(9),
                mode: ServerMode::Maintenance { until_ms: 150 },
            },
            // 21 set_data_server_mode { 1 server, 2 mode: MAINTENANCE, 3 until_ms }
            joined(&[b"\xaa\x01\x07", b"\x08\x09", b"\x10\x02", b"\x18\x96\x01"]),
        ),
    ]
}

/// Operations and their encodings.
fn ops() -> Vec<(Op, Vec<u8>)> {
    let client = [changes(), changes_of_the_past(), writes()].concat();
    // 6 group { 1 operations, 2 atomic }
    let (delete, delete_bytes) = client[3].clone();
    let delete_bytes = nested(0x0a, &[&delete_bytes]);
    let group = Group {
        ops: vec![delete.clone(), delete],
        atomic: true,
    };
    let group = (
        Op::Group(group),
        nested(0x32, &[&delete_bytes, &delete_bytes, b"\x10\x01"]),
    );
    // 5 client
    let client = client
        .into_iter()
        .map(|(op, golden)| (op.into(), nested(0x2a, &[&golden])));
    let upkeep = upkeep().into_iter().map(|(op, golden)| (op.into(), golden));
    client.chain([group]).chain(upkeep).collect()
}

#[test]
fn the_encoding_of_log_entries_does_not_change() {
    for (op, golden) in ops() {
        let version = match &op {
            Op::Upkeep(
                UpkeepOp::RaiseFormat { .. }
                | UpkeepOp::SetDataServerZone { .. }
                | UpkeepOp::SetDataServerMode { .. },
            ) => 6,
            Op::Client(ClientOp::Finalize { checksums, .. }) if checksums.crc32c.is_some() => 7,
            Op::Client(ClientOp::ForgetChange { .. } | ClientOp::SetReplicas { .. }) => 7,
            Op::Client(ClientOp::Put { .. }) | Op::Upkeep(UpkeepOp::RecordDelivery { .. }) => 9,
            Op::Client(ClientOp::Require { .. }) => 10,
            Op::Client(ClientOp::DeleteObject { imported, .. }) if !imported.is_empty() => 17,
            Op::Client(
                ClientOp::MoveInside { .. } | ClientOp::DeleteObject { .. } | ClientOp::DeleteVersion { .. },
            ) => 11,
            Op::Upkeep(UpkeepOp::SetErasure(_) | UpkeepOp::SetStorage { .. }) => 15,
            Op::Upkeep(UpkeepOp::RequireEncryption(_) | UpkeepOp::SetDataServerEncryption { .. }) => 15,
            Op::Client(ClientOp::Allocate { plan: Some(plan), .. }) if plan.scheme.is_some() => 16,
            Op::Upkeep(UpkeepOp::SkipBlocks { .. }) => 16,
            _ => 5,
        };
        let command = Command {
            request_id: Some(id("r1")),
            digest: AT.0.0,
            ..at(150, op)
        };
        // 2 command { 1 time_ms, 2 request_id, 3 digest, 4 caller, op }
        let common = joined(&[b"\x08\x96\x01", b"\x12\x02r1", b"\x19", AT.1, b"\x22\x04anna"]);
        let golden = joined(&[
            &[0x08, version], // 1 version
            &nested(0x12, &[&common, &golden]),
        ]);
        let encoded = batch_of_format(version, std::slice::from_ref(&command));
        assert_eq!(encoded, golden, "{command:?}: {BUMP}");
        assert_eq!(encoding::decode_batch(&golden).unwrap(), [command]);
    }
}

#[test]
fn the_encoding_of_limits_in_log_entries_does_not_change() {
    let key = crate::domain::tables::ExpiryKey {
        until: Stamp(3),
        directory: InodeId(4),
        name: "f".to_owned(),
    };
    let abandon = ClientOp::Abandon {
        inode: InodeId(7),
        first: BlockId(8),
    };
    let cases: [(Op, _, &[u8]); 4] = [
        // 5 client { 21 abandon { 1 inode, 2 first_block } }, 25 max_file_size
        (
            abandon.into(),
            Some(9),
            b"\x2a\x07\xaa\x01\x04\x08\x07\x10\x08\xc8\x01\x09",
        ),
        // 26 review_writes { 1 blocks, packed }
        (
            UpkeepOp::ReviewWrites {
                runs: vec![BlockId(7)],
            }
            .into(),
            None,
            b"\xd2\x01\x03\x0a\x01\x07",
        ),
        // 27 expire_early { 1 entries { 1 until, 2 directory, 3 name } }
        (
            UpkeepOp::ResealKey {
                user: "u".into(),
                id: "k".into(),
                sealed: vec![7],
            }
            .into(),
            None,
            b"\xf2\x01\x09\x0a\x01u\x12\x01k\x1a\x01\x07",
        ),
        (
            UpkeepOp::ExpireEarly { entries: vec![key] }.into(),
            None,
            b"\xda\x01\x10\x0a\x0e\x09\x03\0\0\0\0\0\0\0\x10\x04\x1a\x01f",
        ),
    ];
    for (op, max_file_size, golden) in cases {
        let command = Command {
            max_file_size,
            ..at(0, op)
        };
        let golden = joined(&[b"\x08\x0c", &nested(0x12, &[b"\x22\x04anna", golden])]);
        assert_eq!(
            batch_of_format(12, std::slice::from_ref(&command)),
            golden,
            "{command:?}: {BUMP}"
        );
        assert_eq!(encoding::decode_batch(&golden).unwrap(), [command]);
    }
}

/// Changes of users, with the rights of a limited token.
#[test]
fn the_encoding_of_users_in_log_entries_does_not_change() {
    let grant = UserChange::Grant {
        path: path("/a"),
        right: Right::Administer,
    };
    let add = UserChange::Add {
        uid: Some(0),
        groups: vec![9, 300],
    };
    let add_key = UserChange::AddKey {
        id: "K".to_owned(),
        sealed: b"s".to_vec(),
    };
    let changes: [(UserChange, Vec<u8>); 6] = [
        // 2 add { 1 uid, 2 groups, packed }, 3 delete, 4 grant { 1 path, 2 right }
        (add, nested(0x12, &[b"\x08\x00", b"\x12\x03\x09\xac\x02"])),
        (UserChange::Delete, b"\x18\x01".to_vec()),
        (grant, nested(0x22, &[b"\x0a\x02/a", b"\x10\x02"])),
        // 5 revoke, 6 add_key { 1 id, 2 sealed }, 7 delete_key
        (UserChange::Revoke { path: path("/a") }, b"\x2a\x02/a".to_vec()),
        (add_key, nested(0x32, &[b"\x0a\x01K", b"\x12\x01s"])),
        (
            UserChange::DeleteKey { id: "K".to_owned() },
            b"\x3a\x01K".to_vec(),
        ),
    ];
    let subject = Subject::User(Credential {
        user: "bert".to_owned(),
        key: Some("K".to_owned()),
        limits: vec![Limit::Below(path("/a")), Limit::ReadOnly, Limit::Until(150)],
        by_policy: Vec::new(),
    });
    // 23 subject { 1 user, 2 key, 3 limits { 1 below, 2 read_only, 3 until_ms } }
    let limits = [
        nested(0x1a, &[b"\x0a\x02/a"]),
        nested(0x1a, &[b"\x10\x01"]),
        nested(0x1a, &[b"\x18\x96\x01"]),
    ]
    .concat();
    let subject_bytes = joined(&[b"\x0a\x04bert", b"\x12\x01K", &limits]);
    let subject_bytes = joined(&[b"\xba\x01", &[subject_bytes.len() as u8], &subject_bytes]);
    for (change, golden) in changes {
        let user = "anna".to_owned();
        let mut command = at(150, Op::User(UserOp { user, change }));
        command.caller.subject = subject.clone();
        // 22 change_user { 1 user, the change }
        let golden = joined(&[b"\x0a\x04anna", &golden]);
        let golden = joined(&[b"\xb2\x01", &[golden.len() as u8], &golden]);
        let common = b"\x08\x96\x01\x22\x04anna";
        let golden = joined(&[b"\x08\x08", &nested(0x12, &[common, &golden, &subject_bytes])]);
        let encoded = batch_of_format(8, std::slice::from_ref(&command));
        assert_eq!(encoded, golden, "{command:?}: {BUMP}");
        assert_eq!(encoding::decode_batch(&golden).unwrap(), [command]);
    }
}

/// Outcomes and their encodings.
fn answers() -> Vec<(Applied, Vec<u8>)> {
    let refusal = (
        Err(Refusal::not_found("no")),
        // 1 refusal { 1 kind, 2 message }
        nested(0x0a, &[b"\x08\x02", b"\x12\x02no"]),
    );
    // 2 created, 3 deleted {}
    let created = (Ok(Outcome::Created { inode: InodeId(7) }), b"\x10\x07".to_vec());
    // 18 group { 1 outcomes }
    let group = (
        Ok(Outcome::Group(vec![created.0.clone(), refusal.0.clone()])),
        joined(&[
            b"\x92\x01\x0e",
            &nested(0x0a, &[&created.1]),
            &nested(0x0a, &[&refusal.1]),
        ]),
    );
    let at = |tag: &[u8]| joined(&[tag, AT.1]);
    let stamp = AT.0;
    vec![
        refusal,
        created,
        group,
        (Ok(Outcome::Deleted), nested(0x1a, &[])),
        // 4 allocated { 1 inode, 2 blocks }
        (
            Ok(Outcome::Allocated {
                inode: InodeId(7),
                blocks: run(),
            }),
            nested(0x22, &[b"\x08\x07", &run_bytes(0x12)]),
        ),
        // 5 finalized, 6 replica_moved {}, 7 data_server_registered
        (Ok(Outcome::Finalized { since: stamp }), at(b"\x29")),
        (Ok(Outcome::ReplicaMoved), nested(0x32, &[])),
        (
            Ok(Outcome::DataServerRegistered { server: ServerId(9) }),
            b"\x38\x09".to_vec(),
        ),
        // 8 status_set {}, 9 garbage_released {}
        (Ok(Outcome::StatusSet), nested(0x42, &[])),
        (Ok(Outcome::GarbageReleased), nested(0x4a, &[])),
        // 10 reclaimed { 1 records, 2 more }
        (
            Ok(Outcome::Reclaimed {
                records: 100,
                more: true,
            }),
            nested(0x52, &[b"\x08\x64", b"\x10\x01"]),
        ),
        // 11 writes_abandoned, 12 orphans_discarded
        (
            Ok(Outcome::WritesAbandoned { writes: 300 }),
            b"\x58\xac\x02".to_vec(),
        ),
        (Ok(Outcome::WritesAbandoned { writes: 0 }), b"\x58\x00".to_vec()),
        (
            Ok(Outcome::OrphansDiscarded { blocks: 300 }),
            b"\x60\xac\x02".to_vec(),
        ),
        // 13 changed {}, 14 restored { 1 at, 2 complete }
        (Ok(Outcome::Changed), nested(0x6a, &[])),
        (
            Ok(Outcome::Restored {
                at: stamp,
                complete: true,
            }),
            nested(0x72, &[&at(b"\x09"), b"\x10\x01"]),
        ),
        // 15 snapshot_created, 16 snapshot_deleted {}, 17 served_time_added {}
        (Ok(Outcome::SnapshotCreated { at: stamp }), at(b"\x79")),
        (Ok(Outcome::SnapshotDeleted), b"\x82\x01\x00".to_vec()),
        (Ok(Outcome::ServedTimeAdded), b"\x8a\x01\x00".to_vec()),
        // 20 unfinished {}
        (Ok(Outcome::Unfinished), b"\xa2\x01\x00".to_vec()),
    ]
}

#[test]
fn the_encoding_of_stored_outcomes_does_not_change() {
    for (applied, golden) in answers() {
        let request = RequestRecord {
            sequence: 300,
            time_ms: 150,
            digest: AT.0.0,
            applied,
        };
        // 1 sequence, 2 time_ms, 3 outcome, 4 digest
        let golden = joined(&[
            b"\x08\xac\x02",
            b"\x10\x96\x01",
            &nested(0x1a, &[&golden]),
            b"\x21",
            AT.1,
        ]);
        assert_eq!(codec::encode_request(&request), golden, "{BUMP}");
        assert_eq!(codec::decode_request(&golden).unwrap(), request);
    }
}
