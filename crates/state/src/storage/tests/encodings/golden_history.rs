//! The exact bytes of the commands and fields with which format 18 thins out, sheds and erases history.

use prost::Message;

use super::super::*;
use crate::domain::state::{Directory, ExpiryKey};
use crate::storage::codec;

#[test]
fn the_commands_keep_their_bytes_and_need_format_18() {
    let entries = vec![ExpiryKey {
        until: Stamp(7),
        directory: InodeId(2),
        name: "f".to_owned(),
    }];
    let erase = ClientOp::ErasePast {
        target: below(2, "/f"),
        until: Stamp(7),
    };
    let keep = ClientOp::SetRetention {
        target: below(2, "/f"),
        keep_ms: Some(0),
    };
    let shed = UpkeepOp::ShedContent {
        entries: entries.clone(),
    };
    let cases: [(Op, &[u8]); 4] = [
        // 100 thin { 1 entries { 1 until, 2 directory, 3 name } }
        (
            UpkeepOp::Thin { entries }.into(),
            b"\xa2\x06\x10\x0a\x0e\x09\x07\0\0\0\0\0\0\0\x10\x02\x1a\x01f",
        ),
        // 101 shed_content
        (
            shed.into(),
            b"\xaa\x06\x10\x0a\x0e\x09\x07\0\0\0\0\0\0\0\x10\x02\x1a\x01f",
        ),
        // 5 client { 50 erase_past { 1 target { 1 directory, 2 path }, 2 until } }
        (
            erase.into(),
            b"\x2a\x14\x92\x03\x11\x0a\x06\x08\x02\x12\x02/f\x11\x07\0\0\0\0\0\0\0",
        ),
        // 5 client { 51 set_retention { 1 target, 2 keep_ms } }
        (
            keep.into(),
            b"\x2a\x0d\x9a\x03\x0a\x0a\x06\x08\x02\x12\x02/f\x10\x00",
        ),
    ];
    for (op, golden) in cases {
        let command = command_at(0, op);
        let message = encoding::command_to_proto(&command);
        assert_eq!(message.encode_to_vec(), golden, "{command:?}");
        assert_eq!(encoding::command_from_proto(message).unwrap(), command);
        assert_eq!(encoding::format_of(&command), 18);
    }
}

#[test]
fn the_retention_keeps_its_bytes() {
    let mut record = Directory::new(InodeId::ROOT, "d", 1);
    // 40 keep_ms
    let golden = [&codec::encode_directory(&record)[..], b"\xc0\x02\x00"].concat();
    record.keep_ms = Some(0);
    assert_eq!(codec::encode_directory(&record), golden);
    assert_eq!(codec::decode_directory(&golden).unwrap(), record);

    let mut counters = Counters::default();
    // 40 last_retention
    let golden = [
        &codec::encode_counters(counters)[..],
        b"\xc1\x02\x07\0\0\0\0\0\0\0",
    ]
    .concat();
    counters.last_retention = Stamp(7);
    assert_eq!(codec::encode_counters(counters), golden);
    assert_eq!(codec::decode_counters(&golden).unwrap(), counters);
}
