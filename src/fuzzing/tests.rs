//! Runs the inputs in `fuzz/seeds/`, and generates those that are named `seed-*`.

use std::fs;
use std::path::{Path, PathBuf};

use minfs_proto::ids::{BlockId, InodeId, ServerId};
use minfs_proto::raft as pb;
use minfs_proto::v1;
use minfs_state::storage::testing::command_at;

use super::*;
use crate::domain::command::{AttributeChange, ClientOp, Command, Condition, Group, Op, Orphan, UpkeepOp};
use crate::domain::state::{Checksums, Stamp};
use crate::encoding::{FORMAT, encode_batch};
use crate::storage::fuzzing::{sample_commands, target};

fn seeds_dir(target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("fuzz/seeds")
        .join(target)
}

/// `MINFS_WRITE_SEEDS=1 cargo test --lib fuzzing` writes the generated inputs.
#[test]
fn every_input_in_the_repository_passes() {
    let write = std::env::var_os("MINFS_WRITE_SEEDS").is_some();
    for (name, target) in TARGETS {
        for (n, seed) in seeds(name).into_iter().enumerate() {
            target(&seed);
            if write {
                fs::create_dir_all(seeds_dir(name)).unwrap();
                fs::write(seeds_dir(name).join(format!("seed-{n:02}")), seed).unwrap();
            }
        }
        let files: Vec<_> = fs::read_dir(seeds_dir(name)).unwrap().collect();
        assert!(files.len() >= 5, "{name} has {} inputs", files.len());
        for file in files {
            let path = file.unwrap().path();
            println!("{}", path.display());
            target(&fs::read(path).unwrap());
        }
    }
}

#[test]
fn a_target_can_fail() {
    let differs =
        std::panic::catch_unwind(|| assert_eq!(clean_slowly("/a/../b").as_deref(), Some("/a/../b")));
    assert!(differs.is_err());
}

fn seeds(target: &str) -> Vec<Vec<u8>> {
    match target {
        "path" => paths(),
        "command" => commands(),
        "snapshot" => snapshots(),
        "peer_messages" => peer_messages_seeds(),
        "client_requests" => requests(),
        "log_tail" => log_tails(),
        other => panic!("no seeds for {other}"),
    }
}

/// Each seed encodes the lost sectors, the bits to flip and their position, followed by a vote and by log entries in
/// one or two writes.
fn log_tails() -> Vec<Vec<u8>> {
    let writes = [0, 0, 0, 0, 1, 7, 200, 1, 2, 0, 0, 3, 1, 9, 40, 4];
    let damaged = |n: u8| [&[1 << n, 1, 50 * n, n][..], &writes[..4 * usize::from(n)]].concat();
    (0..5).map(damaged).collect()
}

fn paths() -> Vec<Vec<u8>> {
    let long = format!("/{}", "x/".repeat(2047)) + "y";
    let texts = [
        "/",
        "/a/b",
        "//a/./b/../c/",
        "/../..",
        "/ä/ö",
        "a",
        "/a\0",
        &long,
        &"/x".repeat(300),
    ];
    let part = format!("/{}/..", "p".repeat(255));
    texts
        .into_iter()
        .chain([part.as_str()])
        .map(|text| text.as_bytes().to_vec())
        .collect()
}

/// One batch for each operation, and batches that do not fit the state.
fn commands() -> Vec<Vec<u8>> {
    let sample_commands = sample_commands();
    let alone = sample_commands
        .iter()
        .map(|command| encode_batch([command]).to_vec());
    let more = [
        Op::Upkeep(UpkeepOp::MoveReplica {
            block: BlockId(1),
            from: ServerId(1),
            to: ServerId(3),
        }),
        Op::Upkeep(UpkeepOp::AbandonWrites {
            runs: vec![BlockId(4), BlockId(9), BlockId(u64::MAX)],
        }),
        Op::Upkeep(UpkeepOp::ReleaseGarbage {
            runs: vec![BlockId(1), BlockId(4)],
        }),
        Op::Upkeep(UpkeepOp::DiscardOrphans {
            orphans: vec![Orphan {
                block: BlockId(77),
                holders: vec![ServerId(1), ServerId(99)],
            }],
        }),
        Op::Upkeep(UpkeepOp::Reclaim {
            limit: 1000,
            horizon: Stamp::PRESENT,
        }),
        Op::Client(ClientOp::Finalize {
            target: target("/d/f"),
            inode: InodeId(7),
            size: 20,
            checksums: Checksums {
                md5: String::new(),
                crc32c: Some(3),
            },
            staged: Some(BlockId(4)),
            attributes: AttributeChange::default(),
            condition: Condition::Missing,
            block_checksums: Vec::new(),
        }),
        Op::Client(ClientOp::Restore {
            from: target("/gone/x"),
            to: target("/link"),
        }),
        Op::Client(ClientOp::Copy {
            from: target("/d"),
            at: Stamp(u64::MAX - 1),
            to: target("/copy"),
            replace: true,
            purpose: Default::default(),
        }),
        Op::Client(ClientOp::DeleteSnapshot {
            name: "before".to_owned(),
        }),
    ];
    let more = more.map(|op| Command {
        request_id: Some(RequestId::new(b"request").unwrap()),
        ..command_at(i64::MAX, op)
    });
    let group = [true, false].map(|atomic| Command {
        op: Op::Group(Group {
            ops: more
                .iter()
                .flat_map(|command| command.op.client_ops())
                .cloned()
                .collect(),
            atomic,
        }),
        ..more[0].clone()
    });
    let extreme = pb::CommandBatch {
        version: FORMAT,
        commands: vec![pb::Command {
            time_ms: i64::MIN,
            op: Some(pb::command::Op::Client(v1::Operation {
                operation: Some(v1::operation::Operation::Allocate(v1::Allocate {
                    target: Some(v1::Target {
                        directory: u64::MAX,
                        path: "/d/f".to_owned(),
                    }),
                    size: u64::MAX,
                    before: 0,
                    plain: false,
                    plan: Some(v1::AllocationPlan {
                        block_size: 0,
                        replication: u32::MAX,
                        servers: vec![0, 1, 1, u32::MAX],
                        scheme: 0,
                    }),
                    wishes: None,
                    block_checksums: Vec::new(),
                })),
            })),
            ..Default::default()
        }],
    };
    alone
        .chain(more.iter().map(|command| encode_batch([command]).to_vec()))
        .chain([
            encode_batch(&sample_commands).to_vec(),
            encode_batch(&more).to_vec(),
            encode_batch(&group).to_vec(),
            extreme.encode_to_vec(),
        ])
        .collect()
}

fn id(term: u64, index: u64) -> pb::LogId {
    pb::LogId {
        leader: Some(pb::LeaderId { term, node: 1 }),
        index,
    }
}

fn membership() -> pb::Membership {
    let node = |n: u64| pb::Node {
        name: format!("meta-{n}"),
        raft_addr: format!("meta-{n}:10090"),
        grpc_addr: format!("meta-{n}:9090"),
        ..pb::Node::default()
    };
    pb::Membership {
        configs: vec![pb::membership::Config { voters: vec![1, 2] }],
        nodes: (1..=3).map(|n| (n, node(n))).collect(),
    }
}

fn meta() -> pb::SnapshotMeta {
    pb::SnapshotMeta {
        last_log_id: Some(id(1, 1)),
        last_membership: Some(pb::StoredMembership {
            log_id: Some(id(1, 0)),
            membership: Some(membership()),
        }),
        bytes: 77,
        checksum: 78,
        version: FORMAT,
        state_hash: vec![7; 16],
    }
}

fn snapshots() -> Vec<Vec<u8>> {
    let described = |how: u8, rest: &[u8]| [&[how][..], rest].concat();
    vec![
        described(0, &[]),
        described(1, &meta().encode_to_vec()),
        described(1, &[]),
        described(2, &[0]),
        described(2, &[0x10, 0]),
        described(3, b"x"),
        described(4, &[0x01, 0x23, 0xff]),
    ]
}

fn peer_messages_seeds() -> Vec<Vec<u8>> {
    let vote = pb::Vote {
        leader: Some(pb::LeaderId { term: 3, node: 1 }),
        committed: true,
    };
    let entry = |index, payload| pb::Entry {
        log_id: Some(id(2, index)),
        payload,
    };
    let append = pb::AppendRequest {
        clock_ms: 0,
        vote: Some(vote),
        prev_log_id: Some(id(1, 6)),
        entries: vec![
            entry(7, None),
            entry(
                8,
                Some(pb::entry::Payload::Batch(encode_batch(&sample_commands()[..2]))),
            ),
            entry(9, Some(pb::entry::Payload::Membership(membership()))),
        ],
        leader_commit: Some(id(1, 6)),
        crc32c: None,
    };
    let request = pb::VoteRequest {
        vote: Some(vote),
        last_log_id: Some(id(2, 9)),
        transferred_by: None,
    };
    let response = pb::VoteResponse {
        vote: Some(vote),
        granted: true,
        last_log_id: None,
    };
    let transfer = pb::TransferLeaderRequest {
        from_leader: Some(vote),
        to: 2,
        last_log_id: Some(id(2, 9)),
    };
    let answer = pb::AppendResponse {
        clock_ms: 0,
        outcome: Some(pb::append_response::Outcome::PartialSuccess(id(3, 7))),
    };
    let messages = [
        append.encode_to_vec(),
        request.encode_to_vec(),
        response.encode_to_vec(),
        transfer.encode_to_vec(),
        vote.encode_to_vec(),
        meta().last_membership.unwrap().encode_to_vec(),
        meta().encode_to_vec(),
        answer.encode_to_vec(),
        vec![0; 24],
        [&[0; 16][..], &[1]].concat(),
        [
            &[2, 0, 0, 0][..],
            &[u8::try_from(membership().encoded_len()).unwrap()],
            &membership().encode_to_vec(),
        ]
        .concat(),
        b"\x01\x00\x00\x00\x02\x08\x02".to_vec(),
    ];
    let kinds = (0..11).chain([10]);
    kinds
        .zip(messages)
        .map(|(kind, message)| [&[kind][..], &message].concat())
        .collect()
}

fn requests() -> Vec<Vec<u8>> {
    let path = || "/a/b".to_owned();
    let heartbeat = dfs::HeartbeatRequest {
        data_server_id: "ds-1".to_owned(),
        data_server_addr: "0.0.0.0:8001".to_owned(),
        block_count: 3,
        free_space: 1 << 40,
        block_ids_report: vec![3, 1, 2, 3].into(),
        total_capacity: 1 << 41,
        cluster_id: "c".to_owned(),
        leaving: true,
        connection: 300,
        zone: "z".to_owned(),
        disk_failure: "EIO".to_owned(),
        blank: true,
        assembles: true,
        process: 7,
    };
    let finalize = dfs::FinalizeWriteRequest {
        path: path(),
        inode: 5,
        size: 9,
        md5: "5".repeat(32),
        staged_block: 4,
    };
    let messages = [
        dfs::CreateNodeRequest {
            path: path(),
            r#type: 3,
        }
        .encode_to_vec(),
        dfs::GetNodeInfoRequest { path: path() }.encode_to_vec(),
        b"\x0a\x05/a/\xffb".to_vec(),
        dfs::DeleteNodeRequest {
            path: path(),
            recursive: true,
        }
        .encode_to_vec(),
        dfs::GetBlockLocationsRequest {
            path: path(),
            size: -1,
            staged: true,
        }
        .encode_to_vec(),
        finalize.encode_to_vec(),
        dfs::GetReplicationInfoRequest { path: path() }.encode_to_vec(),
        heartbeat.encode_to_vec(),
        b"request-1".to_vec(),
        [0xa3, 0x06].repeat(200),
    ];
    (0..)
        .zip(messages)
        .map(|(kind, message)| [&[kind][..], &message].concat())
        .collect()
}
