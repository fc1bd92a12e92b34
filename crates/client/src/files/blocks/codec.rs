//! The erasure codec: splits a block into shards, and reconstructs the block from shards. It uses Reed-Solomon over
//! GF(2^8) with ISA-L's Cauchy matrix, and is the only such codec in MinFS.
//!
//! A shard holds data or parity. All shards of a block end with the same trailer, which contains the CRC-32C of each
//! data part without its padding, the block's length, a version and the scheme. The trailer is computed without the
//! Reed-Solomon code, so it is an independent check of decoded data.
//!
//! Invariants:
//!
//! - Parity is returned only after the data was successfully decoded from it, and after an implementation without
//!   vector instructions has verified a sample of it.
//! - Decoded bytes are returned only if they match the checksums in a trailer, and that trailer matches the writer's
//!   checksum of a sealed block.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use minfs_proto::data::checksum::combined;
use minfs_proto::data::direct_writes::Place;
use minfs_proto::data::shards::{Scheme, Trailer};
use rusty_erasure::{Coder, Matrix};

use crate::data_servers::shared_memory::{SharedMemory, Slot};
use crate::files::hash::BlockData;

/// The number of bytes per shard that are verified again without vector instructions. Verifying every byte would double
/// a write's CPU time.
const SAMPLE: usize = 2 << 10;

/// The number of bytes per shard that are encoded and verified together, while they are in the CPU's cache.
const STRIP: usize = 64 << 10;

/// A freshly encoded shard of an erasure-coded block.
pub(in crate::files) struct NewShard {
    /// The shard's bytes without the trailer: either a part of the block's data, or parity.
    pub part: Bytes,
    pub trailer: Bytes,
    /// The CRC-32C of `part` followed by `trailer`.
    pub crc32c: u32,
    /// Where `part` and `trailer` are in shared memory, if they are.
    pub place: Option<Place>,
}

impl NewShard {
    /// Returns the shard as it is stored: `part` followed by `trailer`.
    pub fn bytes(&self) -> Bytes {
        [&self.part[..], &self.trailer].concat().into()
    }
}

/// Returns two Reed-Solomon coders for `scheme`. The first uses the fastest instructions of this CPU, and the second
/// uses no vector instructions.
fn coders(scheme: Scheme) -> Option<(Coder, Coder)> {
    let matrix = Matrix::cauchy(scheme.data(), scheme.parity()).ok()?;
    Some((
        rusty_erasure::coder(matrix.clone()).ok()?,
        Coder::new(matrix).ok()?,
    ))
}

fn unpadded(scheme: Scheme, size: u64, index: usize) -> usize {
    scheme.unpadded_bytes(size, index) as usize
}

/// Encodes a non-empty block into all its shards. `crc32c` is the checksum that the block had when it arrived. Returns
/// `None` if the block does not match that checksum, or if the parity fails its self-check.
pub(in crate::files) fn encode_all(scheme: Scheme, block: &Bytes, crc32c: u32) -> Option<Vec<NewShard>> {
    encode_into(None, scheme, block, crc32c)
}

/// Like [`encode_all`], but puts the shards into `memory` as far as it has room.
pub(in crate::files) fn encode_into(
    memory: Option<&Arc<SharedMemory>>,
    scheme: Scheme,
    block: &Bytes,
    crc32c: u32,
) -> Option<Vec<NewShard>> {
    encode_all_with(&coders(scheme)?, memory, scheme, block, crc32c)
}

/// The memory of a shard that is being encoded.
enum Room {
    /// A slot for the part and the trailer.
    Shared(Slot),
    Own(Vec<u8>),
    /// A part of the block that needs no padding.
    InBlock(Bytes),
}

impl Room {
    fn part(&self, length: usize) -> &[u8] {
        match self {
            Room::Shared(slot) => &slot.as_ref()[..length],
            Room::Own(part) => part,
            Room::InBlock(part) => part,
        }
    }

    /// Returns the bytes `range` of the part, unless the part is in the block already.
    fn writable(&mut self, range: Range<usize>) -> Option<&mut [u8]> {
        match self {
            Room::Shared(slot) => Some(&mut slot.as_mut()[range]),
            Room::Own(part) => Some(&mut part[range]),
            Room::InBlock(_) => None,
        }
    }

    fn into_shard(self, length: usize, checksum: u32, trailer: &Bytes) -> NewShard {
        let (part, place) = match self {
            Room::Shared(mut slot) => {
                slot.as_mut()[length..].copy_from_slice(trailer);
                let (shard, place) = slot.freeze();
                (shard.slice(..length), Some(place))
            }
            Room::Own(part) => (part.into(), None),
            Room::InBlock(part) => (part, None),
        };
        NewShard {
            part,
            trailer: trailer.clone(),
            crc32c: crc32c::crc32c_append(checksum, trailer),
            place,
        }
    }
}

fn encode_all_with(
    (fast, plain): &(Coder, Coder),
    memory: Option<&Arc<SharedMemory>>,
    scheme: Scheme,
    block: &Bytes,
    crc32c: u32,
) -> Option<Vec<NewShard>> {
    let size = block.len() as u64;
    let data = scheme.data();
    let length = scheme.part_bytes(size) as usize;
    let own = Vec::from_iter((0..data).map(|index| {
        let start = block.len().min(index * length);
        block.slice(start..start + unpadded(scheme, size, index))
    }));
    let room = |index| {
        let slot = memory.and_then(|memory| memory.take(scheme.shard_bytes(size) as usize));
        let in_block = own.get(index).filter(|own: &&Bytes| own.len() == length).cloned();
        (slot.map(Room::Shared).or(in_block.map(Room::InBlock))).unwrap_or_else(|| Room::Own(vec![0; length]))
    };
    let mut rooms = Vec::from_iter((0..scheme.width()).map(room));

    // For each part, the CRC-32C without the padding.
    let mut checksums = vec![0; scheme.width()];
    let mut again = vec![vec![0; STRIP.min(length)]; scheme.parity()];
    for start in (0..length).step_by(STRIP) {
        let strip = start..length.min(start + STRIP);
        let (of_data, of_parity) = rooms.split_at_mut(data);
        for ((room, own), checksum) in of_data.iter_mut().zip(&own).zip(&mut checksums) {
            let own = &own[strip.start.min(own.len())..strip.end.min(own.len())];
            if let Some(target) = room.writable(strip.clone()) {
                target[..own.len()].copy_from_slice(own);
                target[own.len()..].fill(0);
            }
            *checksum = crc32c::crc32c_append(*checksum, &room.part(length)[strip.clone()][..own.len()]);
        }
        let mut parity = Vec::from_iter(of_parity.iter_mut().filter_map(|it| it.writable(strip.clone())));
        fast.encode(&slices(of_data, length, strip.clone()), &mut parity)
            .ok()?;
        // Checksum the parity before verifying it. If it is corrupted in memory after the verification, the DataServers
        // then reject it.
        for (part, checksum) in parity.iter().zip(&mut checksums[data..]) {
            *checksum = crc32c::crc32c_append(*checksum, part);
        }
        if !decodes(fast, &slices(&rooms, length, strip), &mut again) {
            return None;
        }
    }
    let parts = own.iter().zip(&checksums);
    let whole = parts.fold(0, |whole, (own, checksum)| {
        combined(whole, *checksum, own.len() as u64)
    });
    let start = rand::random_range(0..=length.saturating_sub(SAMPLE));
    let sample = slices(&rooms, length, start..length.min(start + SAMPLE));
    if whole != crc32c || !plain.verify(&sample[..data], &sample[data..]).ok()? {
        return None;
    }

    let trailer = Trailer {
        scheme,
        size,
        checksums: checksums[..data].to_vec(),
    };
    let trailer = Bytes::from(trailer.encode());
    for (checksum, own) in checksums.iter_mut().zip(&own) {
        *checksum = crc32c::crc32c_append(*checksum, &vec![0; length - own.len()]);
    }
    let shard = |(room, checksum): (Room, u32)| room.into_shard(length, checksum, &trailer);
    Some(rooms.into_iter().zip(checksums).map(shard).collect())
}

/// Verifies the parity in one strip of all `parts` by decoding into `again`. It leaves out as many data parts as there are
/// parity parts, so that every parity byte is used.
fn decodes(coder: &Coder, parts: &[&[u8]], again: &mut [Vec<u8>]) -> bool {
    let mut known = Vec::from_iter(parts.iter().copied().map(Some));
    known[..again.len()].fill(None);
    let missing = Vec::from_iter(0..again.len());
    let mut again = Vec::from_iter(again.iter_mut().map(|room| &mut room[..parts[0].len()]));
    coder.recover(&known, &missing, &mut again).is_ok()
        && again.iter().zip(parts).all(|(again, part)| again == part)
}

fn slices(rooms: &[Room], length: usize, range: Range<usize>) -> Vec<&[u8]> {
    rooms
        .iter()
        .map(|room| &room.part(length)[range.clone()])
        .collect()
}

fn mutable(parts: &mut [Vec<u8>]) -> Vec<&mut [u8]> {
    parts.iter_mut().map(Vec::as_mut_slice).collect()
}

/// Reconstructs a block of `size` bytes from `shards`, which is indexed by shard number. Returns `None` if too few
/// shards are intact and consistent with each other. If the writer's checksum `crc32c` is given, the block must match it.
pub(in crate::files) fn decode(
    scheme: Scheme,
    size: u64,
    crc32c: Option<u32>,
    shards: &[Option<Bytes>],
) -> Option<BlockData> {
    let coder = coders(scheme)?.0;
    let part = scheme.part_bytes(size) as usize;
    let is_whole = |shard: &&Bytes| shard.len() as u64 == scheme.shard_bytes(size);
    let mut trailers = Vec::from_iter(
        shards
            .iter()
            .flatten()
            .filter(is_whole)
            .map(|shard| &shard[part..]),
    );
    trailers.dedup();
    let fits =
        |found: &Trailer| found.size == size && crc32c.is_none_or(|crc32c| crc32c == found.block_crc32c());
    trailers.into_iter().find_map(|trailer| {
        let checksums = Trailer::decode(scheme, trailer).filter(fits)?.checksums;
        let verified = |index: usize, bytes: Bytes| {
            let mut data = BlockData::default();
            data.push(bytes.slice(..unpadded(scheme, size, index)));
            (data.crc32c == checksums[index]).then_some(data)
        };
        let agrees = |index: usize| {
            shards[index]
                .as_ref()
                .filter(|shard| shard.get(part..) == Some(trailer))
        };
        let found = Vec::from_iter((0..scheme.data()).map(|index| verified(index, agrees(index)?.clone())));
        let missing = Vec::from_iter((0..scheme.data()).filter(|index| found[*index].is_none()));
        // A corrupt parity shard is detected only when the decoded data fails its checksum. So try each combination
        // of parity shards.
        let mut choices =
            (0..1_u32 << scheme.parity()).filter(|set| set.count_ones() as usize == missing.len());
        choices.find_map(|set| {
            let is_used = |index: &usize| match index.checked_sub(scheme.data()) {
                Some(parity) => set >> parity & 1 == 1,
                None => found[*index].is_some(),
            };
            let known = (0..scheme.width()).map(|index| Some(&agrees(Some(index).filter(is_used)?)?[..part]));
            let mut made = Vec::from_iter(missing.iter().map(|_| vec![0; part]));
            if !missing.is_empty() {
                coder
                    .recover(&Vec::from_iter(known), &missing, &mut mutable(&mut made))
                    .ok()?;
            }
            let mut made = made.into_iter();
            let mut block = BlockData::default();
            for (index, found) in found.iter().enumerate() {
                block.append(found.clone().or_else(|| verified(index, made.next()?.into()))?);
            }
            Some(block)
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_in_shared_memory_equal_the_others_whatever_their_slots_held_before() {
        let memory = SharedMemory::create(usize::MAX).unwrap();
        let disk = SharedMemory::attach(memory.descriptor().try_clone_to_owned().unwrap(), 0).unwrap();
        let scheme = "4+2".parse().unwrap();
        for size in [1 << 20, 700_001, 4 * STRIP + 1, 1] {
            let block = Bytes::from(content(size));
            let crc32c = crc32c::crc32c(&block);
            let shared = encode_into(Some(&memory), scheme, &block, crc32c).unwrap();
            for (shared, own) in shared.iter().zip(encode_all(scheme, &block, crc32c).unwrap()) {
                let read = disk
                    .read(&shared.place.unwrap(), own.bytes().len() as u64)
                    .unwrap();
                assert!(
                    read == own.bytes() && crc32c::crc32c(&read) == shared.crc32c,
                    "{size}"
                );
            }
        }
    }

    fn content(size: usize) -> Vec<u8> {
        (0..size).map(|n| (n * n / 3 + 7 * n + 1) as u8).collect()
    }

    fn encode(scheme: Scheme, index: usize, block: Vec<u8>) -> Option<Bytes> {
        let crc32c = crc32c::crc32c(&block);
        let made = encode_all(scheme, &block.into(), crc32c)?.swap_remove(index);
        assert_eq!(made.crc32c, crc32c::crc32c(&made.bytes()));
        Some(made.bytes())
    }

    fn shards(scheme: Scheme, block: &[u8]) -> Vec<Option<Bytes>> {
        (0..scheme.width())
            .map(|index| encode(scheme, index, block.to_vec()))
            .collect()
    }

    fn decoded(scheme: Scheme, size: usize, shards: &[Option<Bytes>]) -> Option<Vec<u8>> {
        let block = decode(scheme, size as u64, None, shards)?;
        assert_eq!(block.crc32c, crc32c::crc32c(&block.chunks.concat()));
        Some(block.chunks.concat())
    }

    #[test]
    fn changed_data_and_a_wrong_coder_are_noticed() {
        let scheme = "4+2".parse().unwrap();
        let block = Bytes::from(content(10_000));
        let crc32c = crc32c::crc32c(&block);
        assert!(encode_all(scheme, &block, crc32c ^ 1).is_none());
        // A coder with the wrong matrix can decode its own parity, so only the independent sample check detects it.
        let other = Coder::new(Matrix::reed_solomon(4, 2).unwrap()).unwrap();
        assert!(encode_all_with(&(other, coders(scheme).unwrap().1), None, scheme, &block, crc32c).is_none());
    }

    /// The checksums are of the parity from `gf_gen_cauchy1_matrix` and `ec_encode_data` of Intel's ISA-L.
    #[test]
    fn the_parity_is_that_of_isa_l() {
        let golden: [(&str, &[u32]); 4] = [
            ("2+1", &[0x57bd_5754]),
            ("4+2", &[0x6ac8_395a, 0xa28f_2ed6]),
            ("8+3", &[0xc1c9_8158, 0x4f9c_eba2, 0x0169_e2cd]),
            ("10+4", &[0x16f7_8767, 0xbe8e_6512, 0x841f_9375, 0xbc10_8638]),
        ];
        for (scheme, expected) in golden {
            let scheme: Scheme = scheme.parse().unwrap();
            let all = shards(scheme, &content(100_003));
            let part = scheme.part_bytes(100_003) as usize;
            let parity = all[scheme.data()..].iter().flatten();
            assert_eq!(
                Vec::from_iter(parity.map(|shard| crc32c::crc32c(&shard[..part]))),
                expected
            );
        }
        let second = encode("2+1".parse().unwrap(), 1, b"123456789a".to_vec()).unwrap();
        let checksums = [&b"12345"[..], b"6789a"].map(|part| crc32c::crc32c(part).to_le_bytes());
        assert_eq!(
            second,
            [&b"6789a"[..], &checksums.concat(), &[10, 0, 0, 0, 1, 2, 1, 0]].concat()
        );
    }

    #[test]
    fn any_loss_within_the_parity_is_decoded_and_no_other() {
        for (scheme, size) in [("2+1", 1), ("2+2", 999), ("4+2", 3), ("4+2", 4096), ("8+3", 1001)] {
            let scheme: Scheme = scheme.parse().unwrap();
            let block = content(size);
            let all = shards(scheme, &block);
            for lost in 0..1_u32 << scheme.width() {
                let left = all.iter().enumerate();
                let left = left.map(|(index, shard)| shard.clone().filter(|_| lost >> index & 1 == 0));
                let expected = (lost.count_ones() as usize <= scheme.parity()).then(|| block.clone());
                assert_eq!(
                    decoded(scheme, size, &Vec::from_iter(left)),
                    expected,
                    "{scheme} {lost:b}"
                );
            }
        }
    }

    #[test]
    fn shards_that_agree_must_match_the_writers_checksum() {
        let scheme: Scheme = "4+2".parse().unwrap();
        let block = content(1000);
        let crc32c = crc32c::crc32c(&block);
        let is_decoded = |crc32c| decode(scheme, 1000, Some(crc32c), &shards(scheme, &block)).is_some();
        assert_eq!([crc32c, crc32c ^ 1].map(is_decoded), [true, false]);
    }

    #[test]
    fn a_wrong_shard_counts_as_a_lost_one() {
        let scheme: Scheme = "4+2".parse().unwrap();
        let block = content(4000);
        for (wrong, at) in (0..6).flat_map(|wrong| [5, 1001, 1020].map(|at| (wrong, at))) {
            for lost in (0..6).filter(|lost| *lost != wrong) {
                let mut all = shards(scheme, &block);
                let mut bytes = all[wrong].take().unwrap().to_vec();
                bytes[at] ^= 1;
                (all[wrong], all[lost]) = (Some(bytes.into()), None);
                assert_eq!(decoded(scheme, 4000, &all).as_ref(), Some(&block));
                let another = (0..6).find(|index| ![wrong, lost].contains(index));
                all[another.unwrap()] = None;
                assert_eq!(decoded(scheme, 4000, &all), None);
            }
        }
    }
}
