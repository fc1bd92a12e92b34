//! The S3 gateway and a user who sends too much, or has stored what no gateway would.

use minfs_client::Client;
use serde_json::{Value, json};

use crate::s3::gateway::{cluster_of, python};
use crate::support::cluster::{EVENTUALLY, shared_turn};
use crate::support::minfs::extended;
use crate::support::minfs::{done, put};
use crate::support::process::run_ok;
use crate::support::s3_gateway::Gateway;
use crate::support::wait::until;

const MARKUP: &str = "\"</ETag><injected/><Key>injected</Key>\r\ninjected: \u{1}";

async fn store(client: &Client, path: &str, name: &str, value: Value) {
    let change = extended(name, value.to_string().into_bytes());
    client.set_attributes(path, change).await.unwrap();
}

/// Values of the attribute `s3` for a file with the content `x`.
fn forged_objects() -> [Value; 8] {
    let about = |mut content: Value| {
        (content["size"], content["crc32c"]) = (1.into(), crc32c::crc32c(b"x").into());
        json!({ "content": content })
    };
    [
        about(json!({"etag": MARKUP})),
        about(json!({"etag": "e".repeat(60_000)})),
        about(json!({"parts": [[u32::MAX, 0], [1, 1]]})),
        about(json!({"parts": [[2, u64::MAX], [1, 3]]})),
        about(
            json!({"checksum": {"algorithm": "CRC32", "value": MARKUP}, "parts": [[1, 1]], "part_checksums": [MARKUP]}),
        ),
        json!({"version": MARKUP, "headers": {"x-amz-storage-class": MARKUP, "content-type": MARKUP}}),
        json!({"version": "", "metadata": {MARKUP: "", "a": MARKUP}, "tags": {MARKUP: MARKUP}}),
        json!([MARKUP]),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_and_no_stored_value_harms_the_gateway() {
    let _turn = shared_turn();
    let (cluster, _data_servers) = cluster_of(1).await;
    let servers = cluster.servers();
    let client = cluster.any_client().await;
    let uploads = [
        ("0a", json!({"key": "k\r", "attributes": {}})),
        ("0b", json!({"key": "k".repeat(1025), "attributes": {}})),
        ("0c", json!({"key": "k", "algorithm": MARKUP, "attributes": {}})),
        // Its id says that it is in another directory.
        ("0d-1", json!({"key": "other/k", "attributes": {}})),
    ];
    for (id, upload) in uploads {
        let path = format!("/forged/%uploads/{id}");
        client.create_with_parents(&path).await.unwrap();
        store(&client, &path, "s3.upload", upload).await;
    }
    done(&servers, &["mkdir", "/small", "/then"]);
    done(&servers, &["quota", "--bytes", "1048576", "/small"]);
    let local = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&local, b"x").unwrap();
    let others = [
        "/then/old",
        "/then/kept",
        "/forged/%uploads/0a/00001",
        "/forged/%uploads/0a/-1",
    ];
    for path in others {
        put(&servers, local.path(), path);
    }
    let versioning = extended("s3.versioning", b"Suspended".to_vec());
    client.set_attributes("/forged", versioning).await.unwrap();
    for (number, value) in forged_objects().into_iter().enumerate() {
        let path = format!("/forged/file-{number}");
        put(&servers, local.path(), &path);
        store(&client, &path, "s3", value).await;
    }
    store(&client, "/forged", "s3.tags", json!({"a": "\u{1}\r<"})).await;
    client.create_link("/forged/link", "/then").await.unwrap();
    for (bucket, prefix) in [("/forged", "link/"), ("/then", "old")] {
        let rule =
            json!({"status": "Enabled", "prefix": prefix, "expiration": {"date": "0000-01-01T00:00:00Z"}});
        store(&client, bucket, "s3.lifecycle", json!({ "rules": [rule] })).await;
    }

    // A gateway applies the lifecycle rules when it starts, bucket by bucket.
    let gateway = Gateway::start(&servers, &[]);
    let has_expired = async || client.find("/then/old").await.ok()?.is_none().then_some(());
    until("the rules are applied", EVENTUALLY, has_expired).await;
    client.stat("/then/kept").await.unwrap();
    if let Some(mut command) = python(&gateway, "tests/s3/guards.py") {
        run_ok(
            command
                .arg(&gateway.endpoint)
                .env("GATEWAY_PID", gateway.pid().to_string()),
        );
    }
}
