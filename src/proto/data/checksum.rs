//! Arithmetic on CRC-32C values, with which a reader compares any part of a block with its writer's checksum.
//!
//! The checksums of consecutive byte strings combine into the checksum of the whole, without reading any data. So the
//! four bytes that the metadata hold for a block also verify the chunk checksums in a replica's footer, and the
//! checksums in a shard's trailer.

use std::sync::LazyLock;

use crate::blocks::CHUNK;
use crate::v1::BlockChecksums;
use crate::v1::operation::Operation;

/// The polynomial of CRC-32C. As in the checksum itself, the highest bit stands for x^0.
const POLYNOMIAL: u32 = 0x82F6_3B78;

/// x^8, x^16, x^32 and so on: one factor for each bit of a length.
static FACTORS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let squares = std::iter::successors(Some(1 << 23), |power| Some(product(*power, *power)));
    squares.take(u64::BITS as usize).collect()
});

/// For each byte of a checksum and each value of that byte, its product with x^(8 * [`CHUNK`]). Nearly all lengths are
/// one chunk, and four lookups are ten times as fast as a multiplication.
static BY_CHUNK: LazyLock<[[u32; 256]; 4]> = LazyLock::new(|| {
    let factor = FACTORS[CHUNK.ilog2() as usize];
    std::array::from_fn(|byte| std::array::from_fn(|value| product((value as u32) << (8 * byte), factor)))
});

/// The product of two polynomials, modulo [`POLYNOMIAL`].
fn product(a: u32, mut b: u32) -> u32 {
    (0..32).rev().fold(0, |sum, bit| {
        let term = b * (a >> bit & 1);
        b = (b >> 1) ^ (POLYNOMIAL * (b & 1));
        sum ^ term
    })
}

/// Returns the CRC-32C of two concatenated byte strings. `before` and `next` are their checksums, and `length` is the
/// length of the second string. As polynomials, the result is `before * x^(8 * length) + next`.
///
/// The library function `crc32c_combine` is not used, because it takes longer than checksumming 64 KiB.
pub fn combined(before: u32, next: u32, length: u64) -> u32 {
    if before == 0 {
        return next;
    }
    if length == CHUNK as u64 {
        let terms = BY_CHUNK.iter().zip(before.to_le_bytes());
        return terms.fold(next, |sum, (products, byte)| sum ^ products[usize::from(byte)]);
    }
    let bits = (0..u64::BITS - length.leading_zeros()).filter(|bit| length >> bit & 1 == 1);
    bits.fold(before, |crc32c, bit| product(crc32c, FACTORS[bit as usize])) ^ next
}

/// Returns the CRC-32C of `length` bytes, given the checksum of each [`CHUNK`] of them.
pub fn of_chunks(checksums: impl IntoIterator<Item = u32>, length: u64) -> u32 {
    of_parts(checksums, CHUNK as u64, length)
}

/// Returns the CRC-32C of `length` bytes, given the checksums of their parts. All parts have `part` bytes, as far as
/// the length allows.
pub fn of_parts(checksums: impl IntoIterator<Item = u32>, part: u64, length: u64) -> u32 {
    let mut left = length;
    checksums.into_iter().fold(0, |before, next| {
        let bytes = left.min(part);
        left -= bytes;
        combined(before, next, bytes)
    })
}

/// Returns the *remainder* of a read: what the bytes outside the range that was read contribute to the checksum `whole`
/// of the block. `range` is the checksum of the bytes that were read, and `after` is the number of bytes that follow
/// them in the replica or shard.
///
/// A DataServer computes the remainder from its stored checksums, and a reader computes it from the writer's checksum
/// and the bytes that arrived. The two differ if the replica has other content than the writer sent, if the DataServer
/// sent another range, or if the bytes were damaged on their way.
pub fn remainder(whole: u32, range: u32, after: u64) -> u32 {
    combined(range, whole, after)
}

/// Calls `visit` with each list of block checksums in `operation`, and with the right value of its `guard`.
fn for_each_list(operation: &mut Operation, mut visit: impl FnMut(&mut BlockChecksums, u32)) {
    let (lists, of_file) = match operation {
        Operation::Allocate(allocate) => (&mut allocate.block_checksums, None),
        Operation::Finalize(finalize) => (&mut finalize.block_checksums, finalize.crc32c),
        Operation::Compose(compose) => (&mut compose.block_checksums, compose.crc32c),
        Operation::Write(write) => (&mut write.block_checksums, None),
        _ => return,
    };
    for list in lists {
        let values = [list.first_block, of_file.unwrap_or(0).into()].into_iter();
        let values = values.chain(list.crc32c.iter().copied().map(u64::from));
        let guard = xxhash_rust::xxh3::xxh3_64(&Vec::from_iter(values.flat_map(u64::to_le_bytes)));
        visit(list, guard as u32);
    }
}

/// Protects the checksums in `operation` against damage on their way to a MetaServer.
pub fn protect(operation: &mut Operation) {
    for_each_list(operation, |list, guard| list.guard = Some(guard));
}

/// Removes what [`protect`] has added. Returns whether the checksums have arrived intact.
pub fn unprotect(operation: &mut Operation) -> bool {
    let mut is_intact = true;
    for_each_list(operation, |list, guard| {
        is_intact &= list.guard.take().is_none_or(|sent| sent == guard)
    });
    is_intact
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_remainder_ties_a_range_to_its_place_in_the_block() {
        let block = Vec::from_iter((0..3 * CHUNK + 5).map(|n| (n * n / 7) as u8));
        let whole = crc32c::crc32c(&block);
        let length = block.len() as u64;
        assert_eq!(of_chunks(block.chunks(CHUNK).map(crc32c::crc32c), length), whole);

        let of = |block: &[u8], end: usize| {
            remainder(whole, crc32c::crc32c(&block[end - 100..end]), length - end as u64)
        };
        let mut other = block.clone();
        other[CHUNK - 1] ^= 1;
        assert_ne!(of(&block, CHUNK), of(&other, CHUNK));
        assert_ne!(of(&block, CHUNK), of(&block, 2 * CHUNK));
        assert_eq!(remainder(whole, whole, 0), 0);
    }

    #[test]
    fn a_flipped_bit_in_a_protected_checksum_is_noticed() {
        let list = BlockChecksums {
            first_block: 5,
            crc32c: vec![7],
            guard: None,
        };
        let plain = Operation::Finalize(crate::v1::Finalize {
            crc32c: Some(7),
            block_checksums: vec![list],
            ..Default::default()
        });
        for (of_block, of_file, of_number) in [(0, 0, 0), (1, 0, 0), (0, 1, 0), (1, 1, 0), (0, 0, 1)] {
            let mut sent = plain.clone();
            protect(&mut sent);
            if let Operation::Finalize(finalize) = &mut sent {
                finalize.block_checksums[0].crc32c[0] ^= of_block;
                finalize.block_checksums[0].first_block ^= of_number;
                finalize.crc32c = Some(7 ^ of_file);
            }
            assert_eq!(unprotect(&mut sent), sent == plain);
        }
    }
}
