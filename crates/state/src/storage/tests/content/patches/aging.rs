//! Files that change in place for long.

use minfs_proto::limits::{MAX_EXTENTS, MAX_LAYERS, MAX_WIDE_EXTENTS};
use minfs_proto::v1::Reason;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::*;
use crate::domain::formats::WITH_STEADY_WRITES;

fn steady(block_size: u64) -> Mount {
    let mut mount = Mount::new(block_size);
    raise(&mut mount.storage, WITH_STEADY_WRITES);
    mount
}

fn is_fragmented(applied: Applied) -> bool {
    applied.is_err_and(|refusal| {
        Reason::of(tonic::Code::FailedPrecondition, &refusal.message) == Some(Reason::Fragmented)
    })
}

#[test]
fn scattered_writes_keep_the_pieces_few_and_need_no_data_to_move() {
    const PLACES: u64 = 12_000;
    const STEP: u64 = 40;
    let mut mount = steady(4);
    mount.write(mount.cut("/f", PLACES * STEP)).unwrap();
    let mut places = Vec::from_iter(0..PLACES);
    let mut bytes = vec![0; (PLACES * STEP) as usize];
    places.shuffle(&mut StdRng::seed_from_u64(1));
    let mut most = 0;
    for some in places.chunks(40) {
        let byte = |place: u64| 1 + (place % 251) as u8;
        some.iter()
            .for_each(|place| bytes[(place * STEP) as usize] = byte(*place));
        let ranges = some.iter().map(|place| (place * STEP, inline(&[byte(*place)])));
        mount.write(mount.change("/f", ranges)).unwrap();
        most = most.max(mount.file("/f").pieces().len());
    }
    assert!(most < 4096, "{most} pieces");
    assert!(mount.read("/f") == bytes);
    limits::reclaim_all(&mut mount.storage, Stamp::PRESENT);
    mount.tables();
    mount.assert_all_goes(&["/f"]);
}

#[test]
fn a_block_is_wide_only_if_a_data_server_can_assemble_it() {
    let mut mount = steady(4 * MIB);
    let mut write = |count: usize, wide| {
        let server = ServerId(1);
        let assembles = true;
        mount
            .apply(
                UpkeepOp::SetDataServerAssembles {
                    server,
                    assembles,
                    wide,
                }
                .into(),
            )
            .unwrap();
        let ranges = (0..count as u64).map(|at| (2 * at, inline(b"x")));
        mount.write(mount.change("/f", ranges))
    };
    write(MAX_EXTENTS, false).unwrap();
    assert!(is_fragmented(write(MAX_EXTENTS + 1, false)));
    write(MAX_WIDE_EXTENTS, true).unwrap();
    assert!(is_fragmented(write(MAX_WIDE_EXTENTS + 1, true)));
}

#[test]
fn a_block_has_few_layers() {
    let mut mount = steady(4 * MIB);
    for at in 0..=MAX_LAYERS as u64 {
        mount.write_at("/f", at, inline(b"x")).unwrap();
    }
    assert!(is_fragmented(mount.write_at("/f", 1000, inline(b"x"))));
    mount.write_at("/f", 0, inline(b"xx")).unwrap();
    mount.write_at("/f", 1000, inline(b"x")).unwrap();
}
