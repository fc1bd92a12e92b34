//! A read at a moment whose version was thinned out says which version it gives instead.

use std::io::Write;
use std::process::Stdio;

use chrono::{DateTime, SecondsFormat, Utc};
use minfs_client::files::{Content, Files, TransferOptions};
use minfs_client::proto::v1::Copy;
use minfs_client::{Client, Moment, Operation};
use serde_json::Value;

use crate::support::blocks::DataServers;
use crate::support::cluster::{Cluster, Setup, shared_turn};
use crate::support::minfs::{ended, minfs};
use crate::support::wait::eventually;

/// Writes seven files below `directory`. Returns the time of the version of the first, and of the last, in Unix milliseconds.
async fn write_files(client: &Client, directory: &str, text: &'static str) -> (i64, i64) {
    let files = Files::new(client.clone(), TransferOptions::default());
    let mut times = Vec::new();
    for number in 0..7 {
        let path = format!("{directory}/sub/f{number}");
        let content = Content::new(Box::new(text.as_bytes()), Some(text.len() as u64), text);
        files.put(content, &path, &|_| ()).await.unwrap();
        times.push(Moment::of_change(client.stat(&path).await.unwrap().version).unix_ms());
    }
    eventually("the millisecond has passed", async || {
        Utc::now().timestamp_millis() > times[6]
    })
    .await;
    (times[0], times[6])
}

fn time(unix_ms: i64) -> String {
    let time = DateTime::from_timestamp_millis(unix_ms).unwrap();
    time.to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Replaces the files below `directory` so often that the leader thins out their version of the moment `first`.
async fn push_out(client: &Client, directory: &str, first: i64) {
    let paths = Vec::from_iter((0..7).map(|number| format!("{directory}/sub/f{number}")));
    for path in &paths {
        let copy = Operation::Copy(Copy {
            from: Some(path.as_str().into()),
            to: Some(path.as_str().into()),
            replace: true,
            ..Copy::default()
        });
        for _ in 0..4 {
            client.change_all(vec![copy.clone(); 280]).await.unwrap();
        }
    }
    let then = Moment::time(first);
    for path in &paths {
        eventually("the first version is thinned out", async || {
            then.stand_in(&client.at(then).stat(path).await.unwrap())
                .is_some()
        })
        .await;
    }
}

/// Writes two versions of the files, of which only the second is kept. Returns their directory, the moments of the first
/// and of the second versions, and the time of the second version of `sub/f0`.
async fn two_versions(client: &Client) -> (String, [String; 3]) {
    for attempt in 0..3 {
        let directory = format!("/d{attempt}");
        let below = format!("{directory}/sub");
        client.create_with_parents(&below).await.unwrap();
        let (begun, first) = write_files(client, &directory, "one").await;
        let (given, second) = write_files(client, &directory, "two").await;
        // What stands at the end of a minute is kept, and so is what a snapshot has.
        if (begun - 1) / 60_000 == second / 60_000 {
            client.create_snapshot("second").await.unwrap();
            push_out(client, &directory, first).await;
            return (directory, [first, second, given].map(time));
        }
    }
    panic!("each attempt met the end of a minute");
}

/// Runs a line in the shell, which runs it as `minfs` does. Returns stdout and stderr.
fn run(servers: &str, line: &str) -> (String, String) {
    let mut shell = minfs(servers, &["shell"]).stdin(Stdio::piped()).spawn().unwrap();
    writeln!(shell.stdin.take().unwrap(), "{line}").unwrap();
    let output = ended(shell, line);
    assert!(output.status.success(), "{line}: {output:?}");
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (text(output.stdout), text(output.stderr))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_that_reads_the_past_names_a_stand_in() {
    let _turn = shared_turn();
    let cluster = Cluster::formed(Setup::with_nodes(1)).await;
    let _data_servers = DataServers::started(&cluster, 3).await;
    let (top, [first, second, given]) = two_versions(&cluster.any_client().await).await;
    let servers = cluster.servers();
    let file = format!("{top}/sub/f0");
    let local = tempfile::tempdir().unwrap();
    let local = local.path().display();
    let note =
        format!("minfs: {file}: the version of that moment was thinned out; using the one of {given}\n");

    for command in [
        format!("ls {file}"),
        format!("ls '{top}/sub/*0'"),
        format!("stat {file}"),
        format!("cat --stand-ins {file}"),
        format!("get --stand-ins {file} {local}/got"),
        format!("cp minfs:{file} {local}/copied"),
        format!("cp minfs:{file} minfs:/copied"),
        format!("restore --stand-ins {file} --to /restored"),
    ] {
        let (_, said) = run(&servers, &format!("{command} --at {first}"));
        assert_eq!(said, note, "{command}");
    }
    for command in [
        format!("ls -R {top}"),
        format!("du {top}"),
        format!("cp -r minfs:{top} {local}/tree"),
        format!("cp -r minfs:{top} minfs:/tree"),
        format!("sync minfs:{top} {local}/synced"),
        format!("sync minfs:{top} minfs:/synced"),
        format!("restore --stand-ins {top} --to /restored-tree"),
    ] {
        let (_, said) = run(&servers, &format!("{command} --at {first}"));
        assert!(said.starts_with(&note), "{command}: {said}");
        assert_eq!(said.matches("thinned out").count(), 5, "{command}: {said}");
        assert!(said.contains("for 2 more"), "{command}: {said}");
    }

    assert_eq!(
        run(&servers, &format!("cat --stand-ins {file} --at {first}")).0,
        "two"
    );
    for arguments in [
        &["cat", "--at", &first, &file][..],
        &["get", "--at", &first, &file, "-"],
    ] {
        let output = ended(minfs(&servers, arguments).spawn().unwrap(), arguments[0]);
        assert_eq!(
            (output.status.code(), output.stdout.len()),
            (Some(5), 0),
            "{output:?}"
        );
    }
    let inexact = ["restore", "--at", &first, &file, "--to", "/inexact"];
    let output = ended(minfs(&servers, &inexact).spawn().unwrap(), "restore");
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    // A snapshot cannot bring the version back, and says so when it is created and when it is read.
    let (_, said) = run(&servers, &format!("snapshot create late --at {first}"));
    assert!(said.contains("may hold a later version"), "{said}");
    assert_eq!(
        run(&servers, &format!("cat --stand-ins {file} --at late")),
        ("two".to_owned(), note)
    );
    assert_eq!(run(&servers, "snapshot create current").1, "");
    let exact = run(&servers, &format!("cat {file} --at {second}"));
    assert_eq!(exact, ("two".to_owned(), String::new()));
    let json = |line: String| serde_json::from_str::<Value>(&run(&servers, &line).0).unwrap();
    assert_eq!(
        json(format!("--json stat {file} --at {first}"))["stand_in"],
        given
    );
    let listed = json(format!("--json ls {top}/sub --at {first}"));
    assert_eq!(listed["entries"][0]["stand_in"], given);
    assert_eq!(
        json(format!("--json stat {file} --at {second}")).get("stand_in"),
        None
    );
}
