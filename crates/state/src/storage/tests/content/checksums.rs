//! How the writers' checksums of blocks are recorded, kept and removed.

use minfs_proto::v1::BlockChecksums;

use crate::domain::blocks::checksums::ChecksumReader;
use crate::domain::formats::WITH_BLOCK_CHECKSUMS;
use crate::domain::state::ChecksumPage;
use crate::domain::state::Seal::{Disputed, Sealed, Unsealed};
use crate::storage::tests::encodings::golden::BUMP;
use crate::storage::tests::encodings::golden_commands::{joined, nested};
use crate::storage::tests::*;

fn of_format(dir: &Path, format: u32) -> Storage {
    let mut storage = with_servers(dir);
    apply_op(&mut storage, UpkeepOp::RaiseFormat { format }.into()).unwrap();
    storage
}

fn list(first_block: u64, crc32c: impl IntoIterator<Item = u32>) -> Vec<BlockChecksums> {
    vec![BlockChecksums {
        guard: None,
        first_block,
        crc32c: crc32c.into_iter().collect(),
    }]
}

/// Adds a writer's checksums of the blocks from `first` on to `op`.
pub fn with_checksums(mut op: Op, first: u64, crc32c: impl IntoIterator<Item = u32>) -> Op {
    match &mut op {
        Op::Client(
            ClientOp::Allocate { block_checksums, .. }
            | ClientOp::Finalize { block_checksums, .. }
            | ClientOp::Compose { block_checksums, .. },
        ) => *block_checksums = list(first, crc32c),
        other => panic!("{other:?} has no checksums"),
    }
    op
}

fn seal(first: u64, crc32c: impl IntoIterator<Item = u32>) -> Op {
    UpkeepOp::SealBlocks {
        checksums: list(first, crc32c),
    }
    .into()
}

fn recorded(storage: &Storage, blocks: std::ops::Range<u64>) -> Vec<Option<u32>> {
    let read = |view: &StateView<'_>| {
        blocks
            .map(|block| ChecksumReader::default().of(view, BlockId(block)))
            .collect()
    };
    storage.read(read)
}

#[test]
fn a_dispute_ends_with_a_seal_and_never_replaces_one() {
    let (_dir, mut storage) = temporary(|dir| of_format(dir, WITH_BLOCK_CHECKSUMS));
    let (inode, first) = allocated(apply_op(&mut storage, stage("/f", 3, 1, &[1, 2])));
    let blocks = Vec::from_iter((first..first + 4).map(BlockId));
    let mut after = |op: Op| {
        apply_op(&mut storage, op).unwrap();
        let read = |view: &StateView<'_>| {
            blocks
                .iter()
                .map(|block| ChecksumReader::default().seal_of(view, *block))
                .collect::<Result<Vec<_>, _>>()
        };
        storage.read(read)
    };
    let dispute = || {
        UpkeepOp::DisputeBlocks {
            blocks: blocks.clone(),
        }
        .into()
    };
    assert_eq!(after(dispute()), [Unsealed; 4], "the write is open");
    after(finalize_staged("/f", inode, 3, first));
    after(seal(first + 1, [7]));
    assert_eq!(after(dispute()), [Disputed, Sealed(7), Disputed, Unsealed]);
    assert_eq!(
        after(seal(first, [5])),
        [Sealed(5), Sealed(7), Disputed, Unsealed]
    );
}

#[test]
fn a_checksum_stays_as_long_as_its_block_and_never_changes() {
    let (_dir, mut storage) = temporary(|dir| of_format(dir, WITH_BLOCK_CHECKSUMS));
    // The blocks fill more than two pages.
    let (inode, first) = allocated(apply_op(&mut storage, stage("/f", 150, 1, &[1, 2])));
    let right = Vec::from_iter((0..150).map(Some));
    apply_op(
        &mut storage,
        with_checksums(finalize_staged("/f", inode, 150, first), first, 0..200),
    )
    .unwrap();
    assert_eq!(recorded(&storage, first..first + 150), right);
    assert_eq!(recorded(&storage, first + 150..first + 151), [None]);

    apply_op(&mut storage, seal(first, [7; 150])).unwrap();
    let (inode, other) = allocated(apply_op(&mut storage, stage("/g", 1, 1, &[1, 2])));
    apply_op(
        &mut storage,
        with_checksums(finalize_staged("/g", inode, 1, other), first, [7]),
    )
    .unwrap();
    apply_op(&mut storage, remove("/f", false)).unwrap();
    assert_eq!(recorded(&storage, first..first + 150), right);

    apply_op(&mut storage, reclaim(1000, Stamp::PRESENT)).unwrap();
    apply_op(&mut storage, release(&[first])).unwrap();
    assert_eq!(dump(&storage)["checksums"], []);
    assert_hashed(&storage);
}

#[test]
fn nobody_seals_the_open_write_of_another() {
    let (_dir, mut storage) = temporary(|dir| of_format(dir, WITH_BLOCK_CHECKSUMS));
    let (inode, first) = allocated(apply_op(&mut storage, stage("/f", 1, 1, &[1, 2])));
    apply_op(
        &mut storage,
        with_checksums(stage("/other", 1, 1, &[1, 2]), first, [7]),
    )
    .unwrap();
    apply_op(&mut storage, seal(first, [7])).unwrap();
    apply_op(&mut storage, finalize_staged("/f", inode, 1, first)).unwrap();
    assert_eq!(recorded(&storage, first..first + 1), [None]);

    apply_op(&mut storage, seal(first, [8])).unwrap();
    assert_eq!(recorded(&storage, first..first + 1), [Some(8)]);
}

#[test]
fn inline_content_is_compared_with_its_checksum_and_sealed_from_format_17_on() {
    let right = crc32c::crc32c(b"abc");
    let declared = |crc32c| {
        let mut op = put("/f", b"abc", &[1, 2]);
        if let Op::Client(ClientOp::Put { checksums, .. }) = &mut op {
            checksums.crc32c = Some(crc32c);
        }
        op
    };
    for (format, sealed) in [
        (WITH_BLOCK_CHECKSUMS - 1, None),
        (WITH_BLOCK_CHECKSUMS, Some(right)),
    ] {
        let (_dir, mut storage) = temporary(|dir| of_format(dir, format));
        apply_op(&mut storage, declared(right)).unwrap();
        assert_eq!(recorded(&storage, 1..2), [sealed]);
        assert_eq!(
            apply_op(&mut storage, declared(right ^ 1)).is_err(),
            sealed.is_some()
        );
    }
}

#[test]
fn the_encoding_of_checksums_does_not_change() {
    let mut page = ChecksumPage::default();
    page.set(BlockId(64 + 9), Sealed(0x0403_0201));
    page.set(BlockId(64), Sealed(5));
    let golden = b"\x01\x02\0\0\0\0\0\0\x05\0\0\0\x01\x02\x03\x04";
    assert_eq!(codec::encode_checksum_page(&page), golden, "{BUMP}");
    assert_eq!(codec::decode_checksum_page(golden).unwrap(), page);
    assert!(codec::decode_checksum_page(&golden[..12]).is_err());
    page.set(BlockId(64 + 2), Disputed);
    let golden = [&golden[..], b"\x04\0\0\0\0\0\0\0"].concat();
    assert_eq!(codec::encode_checksum_page(&page), golden, "{BUMP}");
    assert_eq!(codec::decode_checksum_page(&golden).unwrap(), page);

    // 1 first_block, 2 crc32c
    let list: &[u8] = b"\x08\x03\x12\x04\x05\0\0\0";
    let last_fields = [
        (
            with_checksums(stage("/f", 1, 1, &[1]), 3, [5]),
            nested(0x3a, &[list]),
        ),
        (
            with_checksums(finalize("/f", 2, 1), 3, [5]),
            nested(0x4a, &[list]),
        ),
        (with_checksums(join("/f", &["/g"]), 3, [5]), nested(0x3a, &[list])),
        // 76 seal_blocks { 1 checksums }
        (
            seal(3, [5]),
            joined(&[b"\xe2", &nested(0x04, &[&nested(0x0a, &[list])])]),
        ),
    ];
    for (op, last_field) in last_fields {
        let commands = [at(1, op)];
        let encoded = encoding::encode_batch(&commands);
        assert!(
            encoded.starts_with(&[0x08, 17]) && encoded.ends_with(&last_field),
            "{commands:?}: {BUMP}"
        );
        assert_eq!(encoding::decode_batch(&encoded).unwrap(), commands);
    }
}
