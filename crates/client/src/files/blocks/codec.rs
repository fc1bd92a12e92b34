//! The only codec: makes the shards of a block, and the block of its shards. Reed-Solomon over GF(2^8) with ISA-L's Cauchy matrix.
//!
//! A shard holds data or parity. All shards of a block end with the same trailer. It has the CRC-32C of each part
//! without its padding, the block's length, and [`VERSION`] with the scheme. The codec has no hand in the trailer.
//!
//! Invariants: parity is returned only if other code than the one that made it gets the data back from it. Decoded bytes are
//! returned only if they match the trailer.

use bytes::{BufMut, Bytes};
use minfs_proto::shards::Scheme;
use rusty_erasure::{Coder, Matrix};

use crate::files::hash::BlockData;

const VERSION: u8 = 1;

/// A coder with the best instructions of this processor, and one without any vector instructions.
fn coders(scheme: Scheme) -> Option<(Coder, Coder)> {
    let matrix = Matrix::cauchy(scheme.data(), scheme.parity()).ok()?;
    Some((
        rusty_erasure::coder(matrix.clone()).ok()?,
        Coder::new(matrix).ok()?,
    ))
}

/// How many bytes of the block the data shard `index` has.
fn unpadded(scheme: Scheme, size: u64, index: usize) -> usize {
    let part = scheme.part_bytes(size);
    size.saturating_sub(index as u64 * part).min(part) as usize
}

fn trailer(scheme: Scheme, size: u64, checksums: impl Iterator<Item = u32>) -> Vec<u8> {
    let mut trailer = Vec::from_iter(checksums.flat_map(u32::to_le_bytes));
    trailer.put_u32_le(size as u32);
    trailer.extend([VERSION, scheme.data() as u8, scheme.parity() as u8, 0]);
    trailer
}

/// One shard of a block that is not empty. `None`: the codec has failed its check.
pub(in crate::files) fn encode(scheme: Scheme, index: usize, block: Vec<u8>) -> Option<Bytes> {
    encode_with(&coders(scheme)?, scheme, index, block)
}

fn encode_with(
    (fast, plain): &(Coder, Coder),
    scheme: Scheme,
    index: usize,
    mut block: Vec<u8>,
) -> Option<Bytes> {
    let size = block.len() as u64;
    let part = scheme.part_bytes(size) as usize;
    block.resize(part * scheme.data(), 0);
    let parts = block.chunks(part).enumerate();
    let checksums = parts.map(|(index, part)| crc32c::crc32c(&part[..unpadded(scheme, size, index)]));
    let mut shard = Vec::with_capacity(scheme.shard_bytes(size) as usize);
    match block.chunks(part).nth(index) {
        Some(own) => shard.extend_from_slice(own),
        None => {
            let mut known = Vec::from_iter(block.chunks(part).map(Some));
            known.resize(scheme.width(), None);
            shard.resize(part, 0);
            fast.recover(&known, &[index], &mut [&mut shard]).ok()?;
            // No coefficient of a Cauchy matrix is 0, so each wrong byte of the parity shows here.
            let (first, mut again) = (known[0].take()?, vec![0; part]);
            known[index] = Some(&shard);
            plain.recover(&known, &[0], &mut [&mut again]).ok()?;
            (again == first).then_some(())?;
        }
    }
    shard.extend(trailer(scheme, size, checksums));
    Some(shard.into())
}

/// The block of `size` bytes that these shards have, by index. `None`: too few of them agree.
pub(in crate::files) fn decode(scheme: Scheme, size: u64, shards: &[Option<Bytes>]) -> Option<BlockData> {
    let (coder, part) = (coders(scheme)?.0, scheme.part_bytes(size) as usize);
    let is_whole = |shard: &&Bytes| shard.len() as u64 == scheme.shard_bytes(size);
    let mut trailers = Vec::from_iter(
        shards
            .iter()
            .flatten()
            .filter(is_whole)
            .map(|shard| &shard[part..]),
    );
    trailers.dedup();
    let end = trailer(scheme, size, std::iter::empty());
    trailers
        .into_iter()
        .filter(|found| found.ends_with(&end))
        .find_map(|trailer| {
            let checksums = trailer.as_chunks::<4>().0;
            let verified = |index: usize, bytes: Bytes| {
                let mut data = BlockData::default();
                data.push(bytes.slice(..unpadded(scheme, size, index)));
                (data.crc32c.to_le_bytes() == checksums[index]).then_some(data)
            };
            let agrees = |index: usize| {
                shards[index]
                    .as_ref()
                    .filter(|shard| shard.get(part..) == Some(trailer))
            };
            let found =
                Vec::from_iter((0..scheme.data()).map(|index| verified(index, agrees(index)?.clone())));
            let missing = Vec::from_iter((0..scheme.data()).filter(|index| found[*index].is_none()));
            // Wrong parity shows only in the result, so each choice of parity shards is tried.
            let mut choices =
                (0..1_u32 << scheme.parity()).filter(|set| set.count_ones() as usize == missing.len());
            choices.find_map(|set| {
                let is_used = |index: &usize| match index.checked_sub(scheme.data()) {
                    Some(parity) => set >> parity & 1 == 1,
                    None => found[*index].is_some(),
                };
                let known =
                    (0..scheme.width()).map(|index| Some(&agrees(Some(index).filter(is_used)?)?[..part]));
                let mut made = Vec::from_iter(missing.iter().map(|_| vec![0; part]));
                if !missing.is_empty() {
                    let mut into = Vec::from_iter(made.iter_mut().map(Vec::as_mut_slice));
                    coder.recover(&Vec::from_iter(known), &missing, &mut into).ok()?;
                }
                let (mut made, mut block) = (made.into_iter(), BlockData::default());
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

    fn content(size: usize) -> Vec<u8> {
        (0..size).map(|n| (n * n / 3 + 7 * n + 1) as u8).collect()
    }

    fn shards(scheme: Scheme, block: &[u8]) -> Vec<Option<Bytes>> {
        (0..scheme.width())
            .map(|index| encode(scheme, index, block.to_vec()))
            .collect()
    }

    fn decoded(scheme: Scheme, size: usize, shards: &[Option<Bytes>]) -> Option<Vec<u8>> {
        let block = decode(scheme, size as u64, shards)?;
        assert_eq!(block.crc32c, crc32c::crc32c(&block.chunks.concat()));
        Some(block.chunks.concat())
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
            let (all, part) = (
                shards(scheme, &content(100_003)),
                scheme.part_bytes(100_003) as usize,
            );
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
            let (scheme, block): (Scheme, _) = (scheme.parse().unwrap(), content(size));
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
    fn a_wrong_shard_counts_as_a_lost_one() {
        let (scheme, block): (Scheme, _) = ("4+2".parse().unwrap(), content(4000));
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

    #[test]
    fn the_parity_of_a_lying_codec_is_refused() {
        let scheme = "4+2".parse().unwrap();
        let lying = Coder::new(Matrix::reed_solomon(4, 2).unwrap()).unwrap();
        let coders = (lying, coders(scheme).unwrap().1);
        let made = |index| encode_with(&coders, scheme, index, content(4000));
        assert_eq!(
            (made(3), made(4), made(5)),
            (encode(scheme, 3, content(4000)), None, None)
        );
    }
}
