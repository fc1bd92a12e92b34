//! An S3 client and the command work on the same files, also after the leader has been killed.

use futures::TryStreamExt;
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};

use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::minfs::{done, got, put};
use crate::support::s3_gateway::{Gateway, client};

/// The smallest size that S3 allows for a part of a multipart upload.
const PART: usize = 5 << 20;

async fn keys(s3: &AmazonS3) -> Vec<String> {
    let listed = s3.list(None).map_ok(|object| object.location.to_string());
    listed.try_collect().await.unwrap()
}

#[tokio::test]
async fn objects_are_files_and_outlive_the_leader() {
    let _turn = shared_turn();
    let mut cluster = Cluster::formed(Setup::default()).await;
    let _data = DataServers::started(&cluster, 3).await;
    let servers = cluster.servers();
    done(&servers, &["mkdir", "/photos"]);
    let gateway = Gateway::start(&servers, &[]);
    let s3 = client(&gateway.endpoint, "photos");

    let note = Path::from("2027/note.txt");
    let film = Path::from("film");
    let bytes = content(1, PART + 1000);
    s3.put(&note, "a note".into()).await.unwrap();
    let mut upload = s3.put_multipart(&film).await.unwrap();
    for part in bytes.chunks(PART) {
        upload.put_part(part.to_vec().into()).await.unwrap();
    }
    upload.complete().await.unwrap();

    let leader = cluster.leader().await;
    let term = cluster.answers(leader).await.term;
    cluster.kill(leader);
    cluster.new_leader(&cluster.others(leader), term).await;

    assert_eq!(got(&servers, "/photos/2027/note.txt"), b"a note");
    assert!(got(&servers, "/photos/film") == bytes);
    let across_parts = s3.get_range(&film, PART as u64 - 5..PART as u64 + 5).await;
    assert_eq!(across_parts.unwrap(), bytes[PART - 5..PART + 5]);

    let local = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&local, "from the command").unwrap();
    put(&servers, local.path(), "/photos/letter");
    let letter = s3.get(&Path::from("letter")).await.unwrap();
    assert_eq!(letter.bytes().await.unwrap(), "from the command");
    assert_eq!(keys(&s3).await, ["2027/note.txt", "film", "letter"]);

    s3.delete(&film).await.unwrap();
    assert_eq!(keys(&s3).await, ["2027/note.txt", "letter"]);
    assert_eq!(done(&servers, &["ls", "/photos"]).matches("film").count(), 0);
}
