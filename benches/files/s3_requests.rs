//! How fast the S3 requests beside puts and warm gets are, and whether small reads reach a disk concurrently.
//!
//! The cold rows empty the page cache of the machine, so they need root.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use object_store::path::Path;
use object_store::signer::SignedUrlOptions;
use object_store::{ObjectStore, ObjectStoreExt, PutPayload};

use super::s3_servers::{Bucket, Server};
use super::support::blocks::content;
use super::table::{self, Round, Rounds, turns};

const ROUNDS: usize = 3;
const SIZE: usize = 64 << 10;
const OBJECTS: usize = 2000;
const CLIENTS: usize = 32;
const TAGS: &str = "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>";

#[derive(Clone, Copy)]
enum Request {
    Put,
    Head,
    ColdGet,
    ListKeys,
    ListFolders,
    Tag,
    Copy,
    DeleteCopy,
    DeleteThousand,
}

/// A name, a request, how often it is sent, and by how many clients. A round runs them in this order.
const STEPS: [(&str, Request, usize, usize); 10] = [
    ("put 64 KiB", Request::Put, OBJECTS, CLIENTS),
    ("head", Request::Head, OBJECTS, CLIENTS),
    ("get 64 KiB, cold", Request::ColdGet, OBJECTS, CLIENTS),
    ("get 64 KiB, cold, 1 client", Request::ColdGet, OBJECTS / 4, 1),
    ("list 2,000 keys", Request::ListKeys, 5, 1),
    ("list 2,000 folders", Request::ListFolders, 5, 1),
    ("tag", Request::Tag, OBJECTS, CLIENTS),
    ("copy 64 KiB", Request::Copy, OBJECTS, CLIENTS),
    ("delete", Request::DeleteCopy, OBJECTS, CLIENTS),
    ("delete 1,000 at once", Request::DeleteThousand, OBJECTS / 1000, 2),
];

/// Each object has a folder of its own.
fn object(number: usize) -> Path {
    Path::from(format!("folders/{number}/object"))
}

/// Sends `count` requests. Returns `None` if they need an empty page cache, and it cannot be emptied.
async fn run(bucket: &Bucket<'_>, request: Request, count: usize, clients: usize) -> Option<Round> {
    if matches!(request, Request::ColdGet) {
        rustix::fs::sync();
        std::fs::write("/proc/sys/vm/drop_caches", "1").ok()?;
    }
    let store = &bucket.store;
    let payload = PutPayload::from_bytes(content(1, SIZE).into());
    let top = Path::from("folders");
    let copy = |number: usize| Path::from(format!("copies/{number}"));
    let send = async |number: usize| match request {
        Request::Put => drop(store.put(&object(number), payload.clone()).await.unwrap()),
        Request::Head => assert_eq!(store.head(&object(number)).await.unwrap().size, SIZE as u64),
        Request::ColdGet => {
            // The stride keeps read-ahead from helping.
            let got = store.get(&object(number * 997 % OBJECTS)).await.unwrap();
            assert_eq!(got.bytes().await.unwrap().len(), SIZE);
        }
        Request::ListKeys => assert_eq!(store.list(Some(&top)).count().await, OBJECTS),
        Request::ListFolders => {
            let listed = store.list_with_delimiter(Some(&top)).await.unwrap();
            assert_eq!(listed.common_prefixes.len(), OBJECTS);
        }
        Request::Tag => {
            let query = SignedUrlOptions::default().with_query([("tagging", "")]);
            bucket
                .put_setting(&object(number), query, TAGS.to_owned())
                .await
                .unwrap();
        }
        Request::Copy => store.copy(&object(number), &copy(number)).await.unwrap(),
        Request::DeleteCopy => store.delete(&copy(number)).await.unwrap(),
        Request::DeleteThousand => {
            let keys = stream::iter(number * 1000..(number + 1) * 1000).map(|number| Ok(object(number)));
            let deleted: Vec<_> = store.delete_stream(keys.boxed()).try_collect().await.unwrap();
            assert_eq!(deleted.len(), 1000);
        }
    };
    Some(table::round(count, clients, || bucket.used(), send).await)
}

/// Prints a row for each step.
pub async fn compare(buckets: &[Bucket<'_>; 2]) {
    let mut rows = STEPS.map(|_| Rounds::default());
    for round in 0..ROUNDS {
        for ((_, request, count, clients), row) in STEPS.into_iter().zip(&mut rows) {
            for index in turns(round) {
                row[index].extend(run(&buckets[index], request, count, clients).await);
            }
        }
    }
    for ((name, ..), row) in STEPS.iter().zip(&rows).filter(|(_, row)| !row[0].is_empty()) {
        table::row(name, row);
    }
}

/// Compares many clients with one. The longer delay shows the ratio on a machine whose CPU limits the shorter one.
pub async fn on_slow_disks() {
    table::begin("cold gets of 64 KiB", ["32 clients", "1 client"]);
    for ms in [1, 10] {
        let dir = tempfile::tempdir().unwrap();
        let server = Server::minfs_with_slow_reads(&[dir.path().join("minfs")], Duration::from_millis(ms));
        let bucket = server.bucket("bench").await;
        run(&bucket, Request::Put, OBJECTS, CLIENTS).await;
        let mut rounds = Rounds::default();
        for index in (0..ROUNDS).flat_map(turns) {
            let (count, clients) = [(OBJECTS, CLIENTS), (OBJECTS / 10, 1)][index];
            rounds[index].extend(run(&bucket, Request::ColdGet, count, clients).await);
        }
        if !rounds[0].is_empty() {
            table::row(&format!("{ms} ms more for each read from the disk"), &rounds);
        }
    }
}
