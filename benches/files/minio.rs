//! How fast objects and ranges of them move through S3: `minfs server` beside MinIO. Each has one directory on one disk, and flushes
//! it; for erasure coding with 4+2, each has six. Also what a bucket policy costs.

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::signer::SignedUrlOptions;
use object_store::{ObjectStoreExt, PutPayload};

use super::s3_requests;
use super::s3_servers::{Bucket, Server};
use super::support::blocks::content;
use super::support::minfs::done;
use super::support::s3_gateway::builder;
use super::table::{self, Rounds, turns};

const ROUNDS: usize = 5;
const OBJECT: usize = 256 << 20;
const RANGE: usize = 4 << 10;
/// The name of a case, the size of its objects, the puts in a round, and the clients.
type Case<'a> = (&'a str, usize, usize, usize);
const CASES: [Case<'_>; 5] = [
    ("4 KiB, 1 client", 4 << 10, 400, 1),
    ("4 KiB, 32 clients", 4 << 10, 2000, 32),
    ("128 KiB, 32 clients", 128 << 10, 800, 32),
    ("1 MiB, 8 clients", 1 << 20, 200, 8),
    ("32 MiB, 2 clients", 32 << 20, 8, 2),
];
const CODED: [Case<'_>; 2] = [
    ("4+2, 1 MiB, 8 clients", 1 << 20, 200, 8),
    ("4+2, 32 MiB, 2 clients", 32 << 20, 8, 2),
];
/// The head of the last column.
const COST: &str = "servers' CPU time: s per GiB from 1 MiB on, else ms per request";
/// Each object is read so often in a round.
const READS: usize = 3;

/// Prints the tables. `minio` is MinIO's program. `count` is the number of range requests in a round.
pub async fn measure(minio: &str, count: usize) {
    let dir = tempfile::tempdir().unwrap();
    let coded = CODED.into_iter().filter(|case| super::is_wanted(case.0));
    if coded.clone().next().is_some() {
        measure_coded(minio, coded).await;
    }
    let minfs = Server::minfs(&[dir.path().join("minfs")]);
    let minio = Server::minio(minio, &[dir.path().join("minio")]);
    let buckets = [minfs.bucket("bench").await, minio.bucket("bench").await];
    table::begin_with("objects", ["MinFS", "MinIO"], COST);
    for case in CASES.into_iter().filter(|case| super::is_wanted(case.0)) {
        objects(&buckets, case).await;
    }
    if super::is_wanted("ranges") {
        ranges(&buckets, count).await;
    }
    if super::is_wanted("requests") {
        s3_requests::compare(&buckets).await;
    }
    if super::is_wanted("slow disk") {
        s3_requests::on_slow_disks().await;
    }
    if super::is_wanted("policy") {
        let buckets = [minfs.bucket("with").await, minfs.bucket("without").await];
        let query = SignedUrlOptions::default().with_query([("policy", "")]);
        buckets[0].configure(query, policy()).await.unwrap();
        table::begin_with("objects", ["with a policy", "without"], COST);
        objects(&buckets, ("4 KiB, 32 clients", 4 << 10, 6000, 32)).await;
    }
}

/// Measures both servers with six directories and the scheme 4+2.
async fn measure_coded(minio: &str, cases: impl Iterator<Item = Case<'static>>) {
    let dir = tempfile::tempdir().unwrap();
    let disks = |name: &str| Vec::from_iter((1..=6).map(|n| dir.path().join(format!("{name}{n}"))));
    let minfs = Server::minfs(&disks("minfs"));
    let minio = Server::minio(minio, &disks("minio"));
    let buckets = [minfs.bucket("bench").await, minio.bucket("bench").await];
    let label = std::fs::read(disks("minfs")[0].join("disks.json")).unwrap();
    let label: serde_json::Value = serde_json::from_slice(&label).unwrap();
    done(
        label["set"]["disks"][0]["grpc_addr"].as_str().unwrap(),
        &["erasure", "4+2", "--yes"],
    );
    table::begin_with("objects", ["MinFS", "MinIO"], COST);
    let unsigned = [&minfs, &minio].map(|server| Bucket {
        store: builder(&server.endpoint, "bench")
            .with_unsigned_payload(true)
            .build()
            .unwrap(),
        server,
    });
    for case @ (name, size, count, at_once) in cases {
        objects(&buckets, case).await;
        objects(&unsigned, (&format!("{name}, unsigned"), size, count, at_once)).await;
    }
}

/// A policy of 20 statements. Each is about the requests of the bench, and the last one allows them.
fn policy() -> String {
    let statement = |effect: &str, condition: String| {
        format!(
            r#"{{"Effect":"{effect}","Principal":"*","Action":["s3:Get*","s3:PutObject"],"Resource":"arn:aws:s3:::with/*",
            "Condition":{condition}}}"#
        )
    };
    let denials = (0..19).map(|n| match n % 2 {
        0 => format!(r#"{{"IpAddress":{{"aws:SourceIp":"192.0.2.{n}/32"}}}}"#),
        _ => format!(r#"{{"StringLike":{{"aws:Referer":"https://*.{n}.example/*"}}}}"#),
    });
    let mut statements: Vec<_> = denials.map(|condition| statement("Deny", condition)).collect();
    let is_local = r#"{"IpAddress":{"aws:SourceIp":"127.0.0.0/8"}}"#;
    statements.push(statement("Allow", is_local.to_owned()));
    format!(
        r#"{{"Version":"2012-10-17","Statement":[{}]}}"#,
        statements.join(",")
    )
}

/// Puts and gets objects.
async fn objects(buckets: &[Bucket<'_>; 2], (case, size, count, at_once): Case<'_>) {
    let payload = PutPayload::from_bytes(content(1, size).into());
    let mut puts = Rounds::default();
    let mut gets = Rounds::default();
    for round in 0..ROUNDS {
        for index in turns(round) {
            let store = &buckets[index].store;
            let used = || buckets[index].used();
            let path = |n: usize| {
                Path::from(format!(
                    "{}/{round}/{}",
                    case.replace([' ', ',', '+'], ""),
                    n % count
                ))
            };
            let put = async |n| drop(store.put(&path(n), payload.clone()).await.unwrap());
            puts[index].push(table::round(count, at_once, used, put).await);
            let get = async |n| {
                let chunks = store.get(&path(n)).await.unwrap().into_stream();
                let got = chunks.try_fold(0, async |got, chunk| Ok(got + chunk.len())).await;
                assert_eq!(got.unwrap(), size);
            };
            gets[index].push(table::round(READS * count, at_once, used, get).await);
        }
    }
    if size >= 1 << 20 {
        let rounds = puts.iter_mut().chain(&mut gets).flatten();
        rounds.for_each(|round| round.used *= f64::from(1 << 30) / size as f64 / 1000.0);
    }
    table::row(&format!("put {case}"), &puts);
    table::row(&format!("get {case}"), &gets);
}

/// Gets random ranges of one object.
async fn ranges(buckets: &[Bucket<'_>; 2], count: usize) {
    let path = Path::from("object");
    let bytes = Bytes::from(content(1, OBJECT));
    for bucket in buckets {
        let payload = PutPayload::from_bytes(bytes.clone());
        bucket.store.put(&path, payload).await.unwrap();
    }
    for (case, at_once) in [("1 client", 1), ("16 clients", 16)] {
        let mut gets = Rounds::default();
        for index in (0..ROUNDS).flat_map(turns) {
            let bucket = &buckets[index];
            let get = async |_| {
                let start = rand::random_range(0..=OBJECT - RANGE);
                let got = bucket
                    .store
                    .get_range(&path, start as u64..(start + RANGE) as u64);
                assert!(got.await.unwrap() == bytes[start..start + RANGE]);
            };
            gets[index].push(table::round(count, at_once, || bucket.used(), get).await);
        }
        table::row(&format!("get a range of 4 KiB, {case}"), &gets);
    }
}
