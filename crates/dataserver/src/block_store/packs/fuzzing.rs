//! The fuzz target for packs. A fuzzer cannot guess valid checksums, so its input is not the pack itself. The input
//! describes which records to write and how to damage them.

use std::sync::Arc;

use minfs_proto::ids::BlockId;

use super::super::CHUNK;
use super::super::index::{Index, State};
use super::format::{self, HEADER, Head};
use super::{file, read, replay};

const NUMBER: u32 = 1;
const NONCE: u64 = 0x0123_4567_89ab_cdef;

/// A pack in memory.
#[derive(Default)]
struct Draft {
    bytes: Vec<u8>,
    heads: Vec<Head>,
    /// The offset of the first record of the current flush.
    group: u32,
    is_damaged: bool,
}

/// Returns the test data of a block, which is derived from its id and length.
fn data_of(block: BlockId, length: u32) -> Vec<u8> {
    vec![block.0 as u8 + 1; length as usize]
}

impl Draft {
    /// Appends a record. `forge` can tamper with the header before its checksum is computed.
    fn add(&mut self, block: u8, length: Option<u32>, forge: impl FnOnce(&mut Head)) {
        let block = BlockId(u64::from(block % 8) + 1);
        let offset = self.bytes.len() as u32;
        let data = data_of(block, length.unwrap_or(0));
        let checksums = data
            .chunks(CHUNK)
            .flat_map(|chunk| crc32c::crc32c(chunk).to_le_bytes());
        let checksums: Vec<_> = checksums.collect();
        let mut head = Head {
            block,
            offset,
            length,
            group: self.group,
            replaces: 0,
            before: (NUMBER, offset),
            checksum: crc32c::crc32c(&checksums),
        };
        forge(&mut head);
        self.bytes
            .extend([&head.encode(NONCE)[..], &checksums, &data].concat());
        self.bytes.resize(self.bytes.len().next_multiple_of(8), 0);
        self.heads.push(head);
    }

    fn write(&mut self, [kind, block, number @ ..]: [u8; 6]) {
        let number = u32::from_le_bytes(number);
        match kind % 16 {
            0 | 1 => self.add(block, Some(number % 300), |_| ()),
            2 => self.add(block, Some(number % (2 * CHUNK as u32)), |_| ()),
            3 => self.add(block, None, |_| ()),
            4 => self.group = self.bytes.len() as u32,
            5 => self.add(block, Some(8), |head| {
                head.length = Some(number.min(u32::MAX - 1))
            }),
            6 => self.add(block, Some(8), |head| {
                (head.offset, head.before.1) = (number, number)
            }),
            7 => self.add(block, Some(8), |head| head.group = number),
            _ => {}
        }
        self.is_damaged |= (5..=7).contains(&(kind % 16));
    }

    fn damage(&mut self, [kind, value, number @ ..]: [u8; 6]) {
        let at = u32::from_le_bytes(number) as usize % self.bytes.len();
        match kind % 16 {
            8 => self.bytes[at] ^= value,
            9 => self.bytes.truncate(at + 1),
            10 => self
                .bytes
                .iter_mut()
                .skip(at)
                .take(value.into())
                .for_each(|byte| *byte = 0),
            11 => self.bytes.extend(std::iter::repeat_n(value, at % 100)),
            _ => return,
        }
        self.is_damaged = true;
    }
}

/// Builds a pack from `data`, opens it as at startup, and reads all its blocks. Asserts that an undamaged pack yields
/// all its records, and that no pack yields wrong data.
pub fn fuzz_pack(data: &[u8]) {
    let Some((is_sealed, steps)) = data.split_first() else {
        return;
    };
    let steps = steps.as_chunks().0.iter().copied().take(24);
    let mut draft = Draft {
        bytes: format::header(NUMBER, NONCE).to_vec(),
        group: HEADER,
        ..Draft::default()
    };
    steps.clone().for_each(|step| draft.write(step));
    if is_sealed % 2 == 1 {
        let heads: Vec<_> = draft.heads.iter().flat_map(|head| head.encode(NONCE)).collect();
        let end = draft.bytes.len() as u32;
        draft.bytes.extend(format::footer(&heads, end, NONCE));
    }
    steps.for_each(|step| draft.damage(step));

    let folder = tempfile::tempdir().expect("cannot make a directory");
    std::fs::write(file::path(folder.path(), NUMBER), &draft.bytes).expect("cannot write the pack");
    let Some((pack, contents)) = read(folder.path(), NUMBER).expect("damage does not prevent a start") else {
        return assert!(draft.is_damaged);
    };
    assert!(draft.is_damaged || contents.heads == draft.heads);
    assert!(contents.heads.iter().all(|head| draft.heads.contains(head)));
    // Startup sets the file's length to `end`, which must not extend the file.
    assert!(contents.end as usize <= draft.bytes.len().max(HEADER as usize));
    let pack = Arc::new(pack);
    let mut index = Index::default();
    replay(&mut index, &pack, &contents);
    assert!(index.packs[&NUMBER].live <= contents.end);
    for block in index.select(|_| true) {
        let Some(State::Packed(place)) = index.get(block) else {
            continue;
        };
        match pack.read(
            block,
            place,
            &super::super::WHOLE,
            super::super::footer::read_part,
        ) {
            Ok(content) => assert!(content.pieces.concat() == data_of(block, place.length)),
            Err(_) => assert!(draft.is_damaged && pack.read_damaged(place).len() <= draft.bytes.len()),
        }
    }
}
