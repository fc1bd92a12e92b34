//! The command and the S3 gateway.

use minfs_client::proto::v1::{CreateSpecial, Link, Special, Time};
use minfs_client::{Kind, Operation};
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, ObjectStoreExt};
use serde_json::{Value, json};

use super::file::{BLOCK, PatchedFile};
use crate::support::cluster::Cluster;
use crate::support::minfs::{done, ended, got, minfs};
use crate::support::s3_gateway::{self, Gateway};

fn document(servers: &str, arguments: &[&str]) -> Value {
    serde_json::from_str(&done(servers, &[&["--json"], arguments].concat())).unwrap()
}

fn special(path: &str, special: Special, device: u64) -> Operation {
    Operation::CreateSpecial(CreateSpecial {
        target: Some(path.into()),
        special: special.into(),
        device,
        attributes: None,
    })
}

pub async fn the_command_reads_and_shows_it(cluster: &Cluster, file: &PatchedFile) {
    let servers = &cluster.servers();
    assert!(got(servers, "/f") == file.bytes);
    let deep = &document(servers, &["fsck", "--deep", "/f"])["deep"];
    assert_eq!(
        (&deep["files"], &deep["problems"]),
        (&json!(1), &json!([])),
        "{deep}"
    );
    let replicas = &document(servers, &["replicas", "/f"])["files"][0];
    assert_eq!(replicas["expected_replicas"], 2, "{replicas}");

    done(servers, &["mkdir", "/tree"]);
    let link = Operation::Link(Link {
        file: Some(file.handle.clone()),
        to: Some("/tree/link".into()),
    });
    let null = special("/tree/null", Special::CharacterDevice, 0x103);
    for operation in [link, null, special("/tree/pipe", Special::Fifo, 0)] {
        file.session.change(operation, Time::default()).await.unwrap();
    }
    let listed = done(servers, &["ls", "-l", "/tree"]);
    let types: String = listed.lines().map(|line| &line[..1]).collect();
    assert!(
        types == "-cp" && listed.contains("link (2 hard links)\n"),
        "{listed}"
    );
    assert_eq!(document(servers, &["stat", "/f"])["links"], 2);
    let null = document(servers, &["stat", "/tree/null"]);
    assert_eq!(
        [&null["type"], &null["special"], &null["device"]],
        ["file", "character_device", "1:3"]
    );

    // The servers copy special files. A download leaves them out, and says so.
    done(servers, &["mkdir", "/twin"]);
    done(servers, &["sync", "minfs:/tree", "minfs:/twin"]);
    assert_eq!(document(servers, &["stat", "/twin/pipe"])["special"], "fifo");
    let dir = tempfile::tempdir().unwrap();
    let sync = ["sync", "--checksum", "minfs:/tree", dir.path().to_str().unwrap()];
    let output = ended(minfs(servers, &sync).spawn().unwrap(), "sync");
    assert_eq!(output.status.code(), Some(8), "{output:?}");
    assert!(std::fs::read(dir.path().join("link")).unwrap() == file.bytes);
    assert!(!dir.path().join("pipe").exists());
    done(servers, &["rm", "/tree/null", "/tree/pipe"]);
    let again = document(servers, &[&sync[..], &["--dry-run"]].concat());
    assert_eq!(
        (&again["copy"], &again["unchanged"]),
        (&json!([]), &json!(1)),
        "{again}"
    );
}

/// The ETag of an object, which must have these bytes. All answers must agree on it.
async fn etag_of(s3: &AmazonS3, key: &str, bytes: &[u8]) -> String {
    let key = Path::from(key);
    let etag = s3.head(&key).await.unwrap().e_tag;
    let listed = s3.list_with_delimiter(None).await.unwrap().objects;
    assert_eq!(listed.iter().find(|it| it.location == key).unwrap().e_tag, etag);
    let options = GetOptions {
        if_match: etag.clone(),
        ..GetOptions::default()
    };
    let object = s3.get_opts(&key, options).await.unwrap();
    assert_eq!(object.meta.e_tag, etag);
    assert!(object.bytes().await.unwrap() == bytes, "{key}");
    etag.unwrap()
}

pub async fn s3_reads_and_copies_it(cluster: &Cluster) {
    let client = cluster.any_client().await;
    let gateway = Gateway::start(&cluster.servers(), &[]);
    client.create("/bucket", Kind::Directory).await.unwrap();
    let s3 = s3_gateway::client(&gateway.endpoint, "bucket");
    let mut file = PatchedFile::of_all_kinds(&client, "/bucket/f").await;
    let first = etag_of(&s3, "f", &file.bytes).await;
    let part = s3
        .get_range(&"f".into(), 99_000..BLOCK as u64 + 400_000)
        .await
        .unwrap();
    assert!(part == file.bytes[99_000..BLOCK + 400_000]);
    s3.copy(&"f".into(), &"copy".into()).await.unwrap();
    assert_eq!(etag_of(&s3, "copy", &file.bytes).await, first);

    // Neither write changes the inode, the size or the mtime.
    let mut copy = PatchedFile::open(&client, "/bucket/copy", file.bytes.clone()).await;
    copy.time.ms = client.stat("/bucket/copy").await.unwrap().mtime_ms;
    for (file, key) in [(&mut file, "f"), (&mut copy, "copy")] {
        file.write(&[(1, 100)]).await;
        assert_ne!(etag_of(&s3, key, &file.bytes).await, first, "{key}");
    }

    let pipe = special("/bucket/pipe", Special::Fifo, 0);
    file.session.change(pipe, Time::default()).await.unwrap();
    assert_eq!(
        etag_of(&s3, "pipe", b"").await,
        "\"d41d8cd98f00b204e9800998ecf8427e\""
    );
}
