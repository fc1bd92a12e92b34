//! The S3 gateway with real servers and programs of others. `scripts/s3-compatibility.sh` tries more programs.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use minfs_client::{AttributeChange, Error};
use minfs_proto::admin::Right;
use minfs_proto::dfs::FileType;
use minfs_security::Role;

use crate::support::blocks::DataServers;
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::minfs::{done, got, put};
use crate::support::process::run_ok;
use crate::support::s3::modules;
use crate::support::s3_gateway::Gateway;
use crate::support::wait::{eventually, until};

/// A cluster with so many MetaServers, and three DataServers.
pub(crate) async fn cluster_of(nodes: usize) -> (Cluster, DataServers) {
    let cluster = Cluster::formed(Setup::with_nodes(nodes)).await;
    let data_servers = DataServers::started(&cluster, 3).await;
    (cluster, data_servers)
}

/// A Python program that uses the gateway. `None`: Python's modules are not installed.
pub fn python(gateway: &Gateway, program: &str) -> Option<Command> {
    let mut command = Command::new("python3");
    command.arg(program).env("PYTHONPATH", modules()?);
    gateway.for_program(&mut command).env_remove("AWS_ENDPOINT_URL");
    Some(command)
}

/// Runs a Python program whose only argument is the gateway's endpoint.
fn run_python(gateway: &Gateway, program: &str) {
    if let Some(mut command) = python(gateway, program) {
        run_ok(command.arg(&gateway.endpoint));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn boto3_finds_what_it_expects() {
    let _turn = shared_turn();
    let (cluster, _data_servers) = cluster_of(1).await;
    let gateway = Gateway::start(&cluster.servers(), &[]);
    run_python(&gateway, "tests/s3/behaviour.py");
    gateway.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn minfs_and_s3_see_the_same_files() {
    let _turn = shared_turn();
    let (cluster, _data_servers) = cluster_of(1).await;
    let servers = cluster.servers();
    let gateway = Gateway::start(&servers, &["--root", "/s3"]);
    let Some(mut command) = python(&gateway, "-c") else {
        return;
    };
    done(&servers, &["mkdir", "-p", "/s3/bucket/from-minfs"]);
    let local = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&local, b"written by minfs").unwrap();
    put(&servers, local.path(), "/s3/bucket/from-minfs/file");
    let program = "
import boto3, sys
s3 = boto3.client('s3', endpoint_url=sys.argv[1])
assert s3.get_object(Bucket='bucket', Key='from-minfs/file')['Body'].read() == b'written by minfs'
for body in (b'first', b'written by s3'):
    s3.put_object(Bucket='bucket', Key='from-s3/file', Body=body)
assert [one['Key'] for one in s3.list_objects_v2(Bucket='bucket')['Contents']] == [
    'from-minfs/', 'from-minfs/file', 'from-s3/file']
";
    run_ok(command.args([program, &gateway.endpoint]));
    assert_eq!(got(&servers, "/s3/bucket/from-s3/file"), b"written by s3");
    let log = done(&servers, &["log", "/s3/bucket/from-s3/file"]);
    assert!(
        log.contains("anna"),
        "it says who replaced the first version: {log}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_operation_of_botocore_is_implemented_or_changes_nothing() {
    let _turn = shared_turn();
    let (cluster, _data_servers) = cluster_of(1).await;
    let gateway = Gateway::start(&cluster.servers(), &[]);
    run_python(&gateway, "tests/s3/model.py");
}

/// The settings of a bucket as the release 0.3.0 stored them. It took the first two lifecycle rules for all objects.
fn settings_of_0_3_0() -> AttributeChange {
    let rule = |id: &str, prefix: &str, [in_filter, tag]: [&str; 2]| {
        format!(
            r#"{{"abort_incomplete_multipart_upload":null,"expiration":{{"date":"2020-01-01T00:00:00.000Z","days":null,
            "expired_object_delete_marker":null}},"filter":{{"and":null,"object_size_greater_than":null,
            "object_size_less_than":null,"prefix":{in_filter},"tag":{tag}}},"id":"{id}","noncurrent_version_expiration":null,
            "noncurrent_version_transitions":null,"prefix":{prefix},"status":"Enabled","transitions":null}}"#
        )
    };
    let rules = [
        rule("no value", "null", ["null", r#"{"key":"tmp","value":null}"#]),
        rule("two prefixes", r#""logs/""#, [r#""""#, "null"]),
        rule("right", "null", [r#""old""#, "null"]),
    ];
    let lifecycle = format!(r#"{{"rules":[{}]}}"#, rules.join(","));
    let cors = r#"{"cors_rules":[{"allowed_headers":null,"allowed_methods":["GET"],"allowed_origins":["*"],
        "expose_headers":null,"id":null,"max_age_seconds":5}]}"#;
    let settings = [("s3.lifecycle", lifecycle.as_str()), ("s3.cors", cors)];
    AttributeChange {
        set_extended: settings.map(|(name, json)| (name.to_owned(), json.into())).into(),
        ..AttributeChange::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_understood_as_http_and_aws_say_or_refused() {
    let _turn = shared_turn();
    let (cluster, _data_servers) = cluster_of(1).await;
    let servers = cluster.servers();
    let client = cluster.any_client().await;
    done(&servers, &["mkdir", "/links", "/quota", "/stored", "/then"]);
    done(&servers, &["quota", "--bytes", "0", "/quota"]);
    let local = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&local, b"content").unwrap();
    for path in ["/links/file", "/stored/kept", "/stored/old", "/then/old"] {
        put(&servers, local.path(), path);
    }
    for (link, target) in [
        ("to-file", "file"),
        ("to-nothing", "nothing"),
        ("to-nowhere", "no/where"),
        ("loop", "loop"),
    ] {
        done(&servers, &["ln", "-s", target, &format!("/links/{link}")]);
    }
    for bucket in ["/stored", "/then"] {
        client.set_attributes(bucket, settings_of_0_3_0()).await.unwrap();
    }

    // A gateway applies the lifecycle rules when it starts, bucket by bucket.
    let gateway = Gateway::start(&servers, &[]);
    let has_expired = async || client.find("/then/old").await.ok()?.is_none().then_some(());
    until("the right rule is applied", EVENTUALLY, has_expired).await;
    let left = client.list("/stored").await.unwrap();
    assert_eq!(left.iter().map(|node| &node.name).collect::<Vec<_>>(), ["kept"]);
    run_python(&gateway, "tests/s3/protocol.py");
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_objects_survive_the_death_of_servers() {
    let _turn = shared_turn();
    let (mut cluster, mut data_servers) = cluster_of(3).await;
    let leader = cluster.leader().await;
    let mut first = Gateway::start(&cluster.servers(), &[]);
    let second = Gateway::start(&cluster.servers(), &[]);
    let Some(mut command) = python(&first, "tests/s3/uploads.py") else {
        return;
    };
    command
        .args([&first.endpoint, &second.endpoint])
        .stdout(Stdio::piped());
    let mut program = command.spawn().unwrap();
    let mut last = String::new();
    for line in BufReader::new(program.stdout.take().unwrap()).lines() {
        last = line.unwrap();
        match last.as_str() {
            "20" => cluster.kill(leader),
            "50" => data_servers.kill(0),
            "80" => first.kill(),
            _ => (),
        }
    }
    assert!(program.wait().unwrap().success());
    assert_eq!(last, "all are there");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secured_gateway_serves_the_keys_and_rights_of_users() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(Setup::with_nodes(1));
    let _data_servers = DataServers::secured(&mut cluster, 3, &[(Role::Gateway, "gateway")]).await;
    let admin = cluster.any_client().await;
    for directory in ["/photos", "/secret"] {
        admin.create(directory, FileType::Directory).await.unwrap();
    }
    cluster.add_user("anna", "/photos", Right::Write).await;
    let key = admin.add_key("anna").await.unwrap();
    cluster.add_user("bert", "/photos/of/bert", Right::Write).await;
    let other_key = admin.add_key("bert").await.unwrap();
    let record = cluster.dir().join("s3-record.log");
    let dir = cluster.security_dir("gateway");
    let environment = [("MINFS_SECURITY_DIR", dir.to_str().unwrap())];
    let gateway = Gateway::start_with(
        &cluster.servers(),
        &["--record", record.to_str().unwrap()],
        &environment,
    );
    assert!(gateway.endpoint.starts_with("https://"), "{}", gateway.endpoint);
    let Some(mut command) = python(&gateway, "tests/s3/rights.py") else {
        return;
    };
    command
        .arg(&gateway.endpoint)
        .env("AWS_CA_BUNDLE", dir.join("ca.pem"));
    for (user, key) in [("anna", &key), ("bert", &other_key)] {
        command.env(format!("KEY_OF_{user}"), format!("{}:{}", key.id, key.secret));
    }
    run_ok(&mut command);
    gateway.stop();
    let record = std::fs::read_to_string(record).unwrap();
    for why in ["SignatureDoesNotMatch", "only encrypted connections"] {
        assert_eq!(record.matches(why).count(), 1, "{record}");
    }
    assert!(!record.contains(&key.secret));
    for (why, author) in [
        ("SignatureDoesNotMatch", r#""user":"anna","proven":false"#),
        ("/photos/of/bertha/big", r#""user":"bert","proven":true"#),
    ] {
        let line = record.lines().find(|line| line.contains(why)).unwrap();
        assert!(line.contains(author), "{line}");
    }

    // A gateway applies the lifecycle rules when it starts.
    admin.stat("/photos/logs/old").await.unwrap();
    let _gateway = Gateway::start_with(&cluster.servers(), &[], &environment);
    eventually("the object has expired", async || {
        matches!(admin.stat("/photos/logs/old").await, Err(Error::NotFound(_)))
    })
    .await;
    admin.stat("/photos/a").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_stop_in_the_middle_do_not_keep_others_out() {
    let _turn = shared_turn();
    let (cluster, _data_servers) = cluster_of(1).await;
    let gateway = Gateway::start(&cluster.servers(), &[]);
    run_python(&gateway, "tests/s3/slow.py");
}
