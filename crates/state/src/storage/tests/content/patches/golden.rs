//! The exact bytes of the records and commands.

use super::*;
use crate::domain::state::Extent;
use crate::storage::codec;
use crate::storage::tests::encodings::golden::BUMP;
use crate::storage::tests::encodings::golden_commands::{joined, nested};

#[test]
fn the_records_of_patched_blocks_do_not_change() {
    let mut mount = Mount::new(4 * MIB);
    mount
        .write(mount.change("/f", [(2, inline(b"ab")), (9, inline(b"c"))]))
        .unwrap();
    mount.reserve("/f", 5).unwrap();
    let server = ServerId(1);
    let assembles = true;
    let op = Op::from(UpkeepOp::SetDataServerAssembles {
        server,
        assembles,
        wide: false,
    });
    mount.apply(op.clone()).unwrap();
    let tables = dump(&mount.storage);
    let key = PATCHED_FROM.to_be_bytes().to_vec();
    // 1 gaps, 2 lengths, 3 stored, 4 stored_offsets
    let extents = joined(&[
        b"\x0a\x02\x02\x05",
        b"\x12\x02\x02\x01",
        b"\x1a\x02\x01\x01",
        b"\x22\x02\x00\x02",
    ]);
    assert_eq!(tables["extents"], [(key.clone(), extents.clone())], "{BUMP}");
    let last = Extent {
        offset: 9,
        length: 1,
        stored: BlockId(1),
        stored_offset: 2,
    };
    assert_eq!(codec::decode_extents(&extents).unwrap()[1], last);
    assert!(codec::decode_extents(&extents[..12]).is_err());
    // 3 replication, 5 written_ms, 6 size
    assert_eq!(
        tables["runs"][1],
        (key, b"\x18\x02\x28\xd2\x0f\x30\x0a".to_vec()),
        "{BUMP}"
    );
    let (_, counters) = tables["meta"].iter().find(|(key, _)| key == b"counters").unwrap();
    // 10 for_write of an open write, 8 assembles, 24 patched_blocks
    assert!(tables["writes"][0].1.ends_with(b"\x50\x01"), "{BUMP}");
    assert!(tables["servers"][0].1.ends_with(b"\x40\x01"), "{BUMP}");
    assert!(counters.ends_with(b"\xc0\x01\x01"), "{BUMP}");
    // 1 version, 2 command { 1 time_ms, 4 caller, 50 set_data_server_assembles { 1 server, 2 assembles } }
    let golden = joined(&[
        b"\x08\x0d",
        &nested(0x12, &[b"\x08\x01\x22\x04anna", b"\x92\x03\x04\x08\x01\x10\x01"]),
    ]);
    let commands = [at(1, op)];
    assert_eq!(batch_of_format(13, &commands), golden, "{BUMP}");
    assert_eq!(encoding::decode_batch(&golden).unwrap(), commands);
}

#[test]
fn the_commands_of_patched_blocks_do_not_change() {
    let file = Handle {
        target: target("/f"),
        inode: InodeId(7),
    };
    let plan = Some(AllocationPlan {
        block_size: 4,
        replication: 2,
        servers: vec![ServerId(3)],
        scheme: None,
    });
    // 1 target { 2 path }, 2 inode
    let handle = nested(0x0a, &[&nested(0x0a, &[b"\x12\x02/f"]), b"\x10\x07"]);
    let of_plan: &[u8] = b"\x08\x04\x10\x02\x1a\x01\x03";
    let sources = [
        inline(b"x"),
        Source::Staged {
            first: BlockId(1),
            offset: 2,
            length: 3,
        },
        Source::Zeros(4),
        Source::Shared {
            file: file.clone(),
            at: Stamp::PRESENT,
            offset: 5,
            length: 6,
        },
    ];
    let offsets = [None, Some(0), Some(1), Some(2)].into_iter();
    let write = Write {
        truncate: Some(0),
        ranges: offsets
            .zip(sources)
            .map(|(offset, source)| WriteRange { offset, source })
            .collect(),
        extend_to: 9,
        amends: true,
        compacts: true,
        expected: vec![(1, BlockId(2))],
        plan: plan.clone(),
        ..empty_write(file.clone())
    };
    // 1 file, 2 truncate, 3 ranges { 1 offset, 2 content, 3 staged, 4 zeros, 5 shared }, 4 extend_to, 5 amends, 6 compacts,
    // 7 expected, 8 plan
    let of_write = joined(&[
        &handle,
        b"\x10\x00",
        &nested(0x1a, &[b"\x12\x01x"]),
        &nested(
            0x1a,
            &[b"\x08\x00", &nested(0x1a, &[b"\x08\x01\x10\x02\x18\x03"])],
        ),
        &nested(0x1a, &[b"\x08\x01\x20\x04"]),
        &nested(
            0x1a,
            &[b"\x08\x02", &nested(0x2a, &[&handle, b"\x18\x05\x20\x06"])],
        ),
        b"\x20\x09\x28\x01\x30\x01",
        &nested(0x3a, &[b"\x08\x01\x10\x02"]),
        &nested(0x42, &[of_plan]),
    ]);
    // 1 file, 2 size, 3 plan
    let of_stage = joined(&[&handle, b"\x10\x05", &nested(0x1a, &[of_plan])]);
    // 27 stage, 28 write
    let stage = ClientOp::Stage {
        ahead: false,
        file,
        size: 5,
        plan,
        wishes: Default::default(),
    }
    .into();
    let guarded = Write {
        expected_size: Some(7),
        seen_version: Some(Stamp(8)),
        seen_mtime_ms: 9,
        clock_offset_ms: -1,
        ..write.clone()
    };
    // 13 expected_size, 15 seen_version, 16 clock_offset_ms, 17 seen_mtime_ms
    let of_guarded = joined(&[
        &of_write,
        b"\x68\x07\x79\x08\0\0\0\0\0\0\0\x80\x01\x01\x88\x01\x09",
    ]);
    for (op, format, tag, bytes) in [
        (stage, 13, b"\xda", of_stage),
        (plain(write), 13, b"\xe2", of_write),
        (plain(guarded), 17, b"\xe2", of_guarded),
    ] {
        let client = nested(0x2a, &[tag, &nested(0x01, &[&bytes])]);
        let golden = joined(&[
            &[0x08, format],
            &nested(0x12, &[b"\x08\x01\x22\x04anna", &client]),
        ]);
        let commands = [at(1, op)];
        assert_eq!(batch_of_format(format, &commands), golden, "{BUMP}");
        assert_eq!(encoding::decode_batch(&golden).unwrap(), commands);
    }
}
