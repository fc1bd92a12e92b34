//! How fast objects are written, read and listed through S3, beside SeaweedFS's gateway.

use std::cell::Cell;
use std::time::Duration;

use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutPayload};

use super::seaweed::Seaweed;
use super::support::blocks::content;
use super::support::s3_gateway::{Gateway, KEY, client};
use super::table::{self, Round, Rounds, turns};
use super::transfers::{System, TOP};

const ROUNDS: usize = 5;
/// Gets read objects of so many bytes together, some of them repeatedly. So all replicas of both systems fit into memory.
const CACHED: usize = 1 << 30;

/// Prints a table. `weed` is SeaweedFS's program. `count` is the number of small objects that 64 clients write, and that are
/// listed.
pub async fn measure(weed: &str, count: usize) {
    let minfs = System::minfs().await;
    let System::MinFs { cluster, .. } = &minfs else {
        unreachable!()
    };
    let gateway = Gateway::start(&cluster.servers(), &[]);
    let mut seaweed = Seaweed::started(weed).await;
    let stores = [
        client(&gateway.endpoint, &TOP[1..]),
        client(&seaweed.serve_s3(weed, &TOP[1..], KEY).await, &TOP[1..]),
    ];
    let seaweed = System::SeaweedFs(seaweed);
    let used: [&dyn Fn() -> Duration; 2] = [&|| minfs.used() + gateway.processor_time(), &|| seaweed.used()];
    table::begin("objects", ["MinFS", "SeaweedFS"]);
    // The last case is written in one round only: that takes 24 GiB of the disk.
    let cases = [
        ("4 KiB, 1 client", 4 << 10, count / 100, 1, ROUNDS),
        ("4 KiB, 64 clients", 4 << 10, count / ROUNDS, 64, ROUNDS),
        ("64 MiB, 1 client", 64 << 20, 3, 1, ROUNDS),
        ("64 MiB, 64 clients", 64 << 20, 64, 64, 1),
    ];
    for (case, size, count, at_once, written) in cases.into_iter().filter(|case| super::is_wanted(case.0)) {
        let payload = PutPayload::from_bytes(content(1, size).into());
        let (mut puts, mut gets) = (Rounds::default(), Rounds::default());
        for round in 0..ROUNDS {
            for index in turns(round) {
                let store = &stores[index];
                let path = |n: usize| {
                    Path::from(format!(
                        "{}/{}/{n}",
                        case.replace([' ', ','], "-"),
                        round % written
                    ))
                };
                if round < written {
                    let put = async |n| drop(store.put(&path(n), payload.clone()).await.unwrap());
                    puts[index].push(table::round(count, at_once, used[index], put).await);
                }
                let get = async |n| {
                    let chunks = store.get(&path(n % (CACHED / size))).await.unwrap().into_stream();
                    let got = chunks.try_fold(0, async |got, chunk| Ok(got + chunk.len())).await;
                    assert_eq!(got.unwrap(), size);
                };
                gets[index].push(table::round(count, at_once, used[index], get).await);
            }
        }
        table::row(&format!("put {case}"), &puts);
        table::row(&format!("get {case}"), &gets);
    }
    let mut lists = Rounds::default();
    for index in (0..ROUNDS).flat_map(turns) {
        let keys = Cell::new(0.0);
        let list = async |_| {
            keys.set(
                stores[index]
                    .list(None)
                    .try_fold(0.0, async |sum, _| Ok(sum + 1.0))
                    .await
                    .unwrap(),
            )
        };
        let Round { rate, used } = table::round(1, 1, used[index], list).await;
        lists[index].push(Round {
            rate: rate * keys.get(),
            used: used / keys.get(),
        });
    }
    table::row("list all keys", &lists);
    gateway.stop();
}
