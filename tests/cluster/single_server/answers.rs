//! The commands give true answers about `minfs server`, also in its first moments and with unusual input.

use std::fs::{self, File};
use std::path::Path;
use std::process::Output;

use super::first_steps::refused;
use super::standalone::{Standalone, turn};
use crate::support::blocks::content;
use crate::support::minfs::{done, minfs};
use crate::support::process::Running;

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn run(servers: &str, arguments: &[&str]) -> Output {
    minfs(servers, arguments).output().unwrap()
}

#[test]
fn ready_and_share_find_the_port_of_s3() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let mut command = Standalone::command(dir.path());
    command
        .env_remove("MINFS_ACCESS_KEY")
        .env_remove("MINFS_SECRET_KEY");
    let server = Standalone::ready(&mut command);
    done(&server.server, &["ready"]);
    let key = dir.path().join("credentials");
    done(
        &server.server,
        &["put", "-p", text(&dir.path().join("parts")), "/bucket/a"],
    );
    let link = done(&server.server, &["share", "--key-file", text(&key), "/bucket/a"]);
    assert!(
        link.starts_with(&format!("{}/bucket/a?", server.endpoint)),
        "{link}"
    );
}

#[test]
fn commands_wait_for_a_server_that_is_starting() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let [data, file] = ["data", "file"].map(|name| dir.path().join(name));
    fs::write(&file, content(1, 1 << 20)).unwrap();
    // Both starts take the same ports. The second server is new again, so it has no DataServer yet.
    let address = Standalone::start(&data, &[]).server.clone();
    fs::remove_dir_all(&data).unwrap();
    let commands = [
        &["user", "invite", "admin"][..],
        &["put", text(&file), "/file"],
        &["erasure"],
    ];
    let waiting = commands.map(|command| Running(minfs(&address, command).spawn().unwrap()));
    let _server = Standalone::start(&data, &["--network", "localhost", "--relay", "127.0.0.1:0"]);
    for (mut process, command) in waiting.into_iter().zip(commands) {
        assert!(process.wait().unwrap().success(), "{command:?}");
    }
}

#[test]
fn a_lost_block_is_no_reason_to_try_again() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let [data, file] = ["data", "file"].map(|name| dir.path().join(name));
    fs::write(&file, content(1, 3 << 20)).unwrap();
    let server = Standalone::start(&data, &[]);
    done(&server.server, &["put", text(&file), "/file"]);
    for folder in fs::read_dir(data.join("blocks/blocks")).unwrap() {
        fs::remove_dir_all(folder.unwrap().path()).unwrap();
    }
    refused(
        &run(&server.server, &["get", "/file", text(&file)]),
        10,
        "no replica is left",
    );
    refused(&run(&server.server, &["cat", "/file"]), 10, "no replica is left");
}

#[test]
fn apply_refuses_a_webhook_that_no_gateway_has() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let [data, hooks, setup] = ["data", "hooks.yaml", "setup.yaml"].map(|name| dir.path().join(name));
    fs::write(
        &hooks,
        "targets: {hook: {url: 'http://127.0.0.1:1/', buckets: [photos]}}",
    )
    .unwrap();
    let server = Standalone::start(&data, &["--webhooks", text(&hooks)]);
    let apply = |bucket: &str, target: &str| {
        fs::write(
            &setup,
            format!("buckets: {{{bucket}: {{notifications: [{{target: {target}}}]}}}}"),
        )
        .unwrap();
        run(&server.server, &["apply", text(&setup)])
    };
    refused(&apply("photos", "hock"), 2, "there is no webhook \"hock\"");
    refused(&apply("other", "hook"), 2, "there is no webhook \"hook\"");
    assert!(!done(&server.server, &["ls", "/"]).contains("photos"));
    assert!(apply("photos", "hook").status.success());
}

#[test]
fn a_huge_file_is_refused_wherever_a_small_one_is_expected() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let [data, security] = ["data", "security"].map(|name| dir.path().join(name));
    fs::create_dir(&security).unwrap();
    let huge = security.join("ca.pem");
    File::create(&huge).unwrap().set_len(2 << 30).unwrap();
    let huge = text(&huge);
    let server = Standalone::start(&data, &[]);
    let mut with_token = minfs(&server.server, &["ls", "/"]);
    with_token.env("MINFS_TOKEN_FILE", huge);
    let commands = [
        &["apply", huge][..],
        &["--profile", huge, "ls", "/"],
        &["--security-dir", text(&security), "--tls", "required", "ls", "/"],
        &["connect", huge],
        &["s3", "--listen", "127.0.0.1:0", "--webhooks", huge],
    ];
    for mut command in commands
        .map(|it| minfs(&server.server, it))
        .into_iter()
        .chain([with_token])
    {
        let output = command.output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && said.contains("ca.pem") && said.contains("is too large"),
            "{command:?}: {said}"
        );
    }
}
