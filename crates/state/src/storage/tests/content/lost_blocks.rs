//! Blocks that have lost their replicas get other DataServers.

use crate::domain::blocks::replicas::replicas_of;
use crate::domain::upkeep::replica_map::testing;
use crate::storage::tests::encodings::golden::BUMP;
use crate::storage::tests::encodings::golden_commands::{joined, nested};
use crate::storage::tests::*;

fn place(first: u64, count: u64, servers: &[u32]) -> Op {
    let run = testing::run(first, count, 2, servers);
    UpkeepOp::PlaceBlocks { runs: vec![run] }.into()
}

#[test]
fn a_whole_run_stays_one_record_and_only_written_blocks_are_placed() {
    let (_dir, mut storage) = state_after([touch("/f")]);
    let (inode, first) = allocated(apply_op(&mut storage, allocate("/f", 12, 4, &[1, 2])));
    let placed = |storage: &Storage| {
        let run = run_at(storage, first).unwrap().run;
        let of_block = |block| storage.read(|view| replicas_of(view, &run, block));
        let servers = run.blocks().flat_map(of_block).map(|server| server.0.to_string());
        (servers.collect::<String>(), dump(storage)["moved"].len())
    };
    apply_op(&mut storage, place(first, 3, &[3, 1])).unwrap();
    assert_eq!(placed(&storage), ("122112".to_owned(), 0), "it is open");
    apply_op(&mut storage, finalize("/f", inode, 12)).unwrap();
    for (op, servers, moved) in [
        (place(first + 1, 3, &[3, 1]), "122112", 0),
        (place(first + 1, 2, &[3, 1]), "123113", 2),
        (place(first, 3, &[2, 3]), "233223", 0),
    ] {
        apply_op(&mut storage, op).unwrap();
        assert_eq!(placed(&storage), (servers.to_owned(), moved));
    }
}

#[test]
fn the_command_does_not_change() {
    // 1 version, 2 command { 1 time_ms, 4 caller, 51 place_blocks { 1 run { 1 first, 2 count, 3 block_size, 4 replication, 5 servers } } }
    let run = nested(0x0a, &[b"\x08\x05\x10\x06\x18\x04\x20\x02\x2a\x01\x03"]);
    let golden = joined(&[
        b"\x08\x0d",
        &nested(0x12, &[b"\x08\x01\x22\x04anna\x9a\x03\x0d", &run]),
    ]);
    let commands = [at(1, place(5, 6, &[3]))];
    assert_eq!(batch_of_format(13, &commands), golden, "{BUMP}");
    assert_eq!(encoding::decode_batch(&golden).unwrap(), commands);
}

#[test]
fn the_command_that_sets_the_replication_does_not_change() {
    // 70 set_replication { 1 runs { 1 first, 2 count }, 2 replicas }
    let command = b"\x08\x01\x22\x04anna\xb2\x04\x08\x0a\x04\x08\x05\x10\x06\x10\x03";
    let golden = joined(&[b"\x08\x0f", &nested(0x12, &[command])]);
    let runs = vec![crate::domain::state::Piece {
        first: BlockId(5),
        count: 6,
    }];
    let commands = [at(1, UpkeepOp::SetReplication { runs, replicas: 3 }.into())];
    assert_eq!(batch_of_format(15, &commands), golden, "{BUMP}");
    assert_eq!(encoding::decode_batch(&golden).unwrap(), commands);
}
