//! What a new user does first: a server as a container starts it, a link to a file, and a secured cluster from one command.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use crate::single_server::standalone::{Standalone, turn};
use crate::support::cluster::{EVENTUALLY, Port};
use crate::support::minfs::minfs;
use crate::support::process::{Running, program};
use crate::support::s3::modules;
use crate::support::wait::{eventually, until};

fn printed(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

#[track_caller]
pub fn refused(output: &Output, code: i32, cause: &str) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(code) && said.contains(cause),
        "{cause}: {output:?}"
    );
}

fn curl(arguments: &[&str]) -> Output {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--fail", "--noproxy", "*", "--path-as-is"])
        .args(arguments)
        .output()
        .unwrap()
}

#[test]
fn a_server_takes_all_from_the_environment_and_its_links_work() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secret");
    let key = dir.path().join("key");
    fs::write(&secret, "\u{feff}a-secret-of-anna\r\n").unwrap();
    fs::write(&key, "anna\na-secret-of-anna\n").unwrap();
    let port = Port::free();
    let s3 = port.number.to_string();
    let ready = || {
        minfs("", &["ready"])
            .env("MINFS_S3", &s3)
            .output()
            .unwrap()
            .status
            .code()
    };
    assert_eq!(ready(), Some(1));
    let mut command = minfs("", &["server"]);
    command
        .env("MINFS_DATA", dir.path().join("data"))
        .env("MINFS_S3", &s3);
    command
        .env("MINIO_ROOT_USER", "anna")
        .env("MINIO_ROOT_PASSWORD_FILE", &secret);
    let server = Standalone::ready(
        command
            .env("MINFS_BUCKETS", "photos, logs")
            .stderr(Stdio::inherit()),
    );
    let run = |arguments: &[&str]| minfs(&server.server, arguments).output().unwrap();
    assert_eq!(
        (ready(), printed(&run(&["ls"]))),
        (Some(0), "logs\nphotos".to_owned())
    );

    let began = Instant::now();
    for arguments in [&["ls"][..], &["mkdir", "/d"]] {
        refused(
            &minfs(&server.endpoint, arguments).output().unwrap(),
            6,
            "this is the port for S3",
        );
    }
    assert!(
        began.elapsed() < Duration::from_secs(20),
        "it waited for the time limit"
    );

    let key = key.to_str().unwrap();
    let share = |path, key| {
        run(&[
            "share",
            path,
            "--for",
            "1D",
            "--endpoint",
            &server.endpoint,
            "--key-file",
            key,
        ])
    };
    for path in ["/photos/a b+c&d=%41?#ü", "/photos/%%self"] {
        printed(&run(&["put", key, path]));
        let link = printed(&share(path, key));
        assert_eq!(printed(&curl(&[&link])), "anna\na-secret-of-anna");
        assert!(
            !curl(&[&link.replace("Expires=86400", "Expires=86401")])
                .status
                .success()
        );
    }
    refused(&share("/photos/missing", key), 3, "not found");
    refused(&share("/photos", key), 5, "directory");
    fs::write(&secret, "anna wrong").unwrap();
    refused(
        &share("/photos/%%self", secret.to_str().unwrap()),
        11,
        "SignatureDoesNotMatch",
    );
    refused(&run(&["share", "/photos/%%self", "--for", "8d"]), 2, "7 days");

    if modules().is_some() {
        server.python(
            "s3.put_object(Bucket='logs', Key='o', ContentType='text/x', Metadata={'a': 'b'}, Tagging='t=1')",
        );
        let shown = printed(&run(&["stat", "/logs/o"]));
        assert!(
            shown.ends_with("header:   content-type=text/x\nmetadata: a=b\ntag:      t=1"),
            "{shown}"
        );
    }
}

/// Runs a unit as systemd would, with the directory of its host in the place of `/`.
fn start(host: &Path, name: &str) -> Running {
    let (file, instance) = match name.split_once('@') {
        Some((template, instance)) => (
            format!("{template}@.service"),
            instance.trim_end_matches(".service"),
        ),
        None => (name.to_owned(), ""),
    };
    let root = host.to_str().unwrap();
    let rooted = |text: String| {
        text.replace("/etc/", &format!("{root}/etc/"))
            .replace("/var/", &format!("{root}/var/"))
    };
    let unit = rooted(fs::read_to_string(host.join("systemd").join(file)).unwrap());
    let unit = unit
        .replace("%i", instance)
        .replace("%f", &format!("{root}/{instance}"));
    let lines = |key: &'static str| unit.lines().filter_map(move |line| line.strip_prefix(key));
    let files = lines("EnvironmentFile=-").map(|file| rooted(fs::read_to_string(file).unwrap()));
    let settings: Vec<String> = lines("Environment=").map(str::to_owned).chain(files).collect();
    let settings = settings.iter().flat_map(|text| text.split_whitespace());
    let variables: HashMap<_, _> = settings.map(|setting| setting.split_once('=').unwrap()).collect();
    let programs = program("minfs").parent().unwrap().display().to_string();
    let line = lines("ExecStart=").next().unwrap().replace("/usr/bin", &programs);
    let mut command = Command::new("sh");
    command
        .args(["-c", &format!("exec {line}")])
        .env_clear()
        .envs(variables)
        .env("RUST_LOG", "error");
    Running(command.stdout(Stdio::null()).spawn().unwrap())
}

#[tokio::test]
async fn the_directories_of_init_cluster_make_a_secured_cluster() {
    // The servers have their usual ports.
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let run = |line: &str| {
        let mut command = Command::new(program("minfs"));
        command
            .args(line.split(' '))
            .env_clear()
            .current_dir(&dir)
            .env("XDG_CONFIG_HOME", dir.path())
            .output()
            .unwrap()
    };
    for (line, cause) in [
        ("a b", "3 MetaServers"),
        ("a b A", "twice"),
        ("a b c:1", "without a port"),
        ("a b c --disk d", "absolute"),
    ] {
        refused(&run(&format!("init-cluster {line}")), 2, cause);
    }
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    let hosts = [1, 2, 3, 4].map(|n| format!("127.32.{}.{n}", std::process::id() % 256));
    let init = format!("init-cluster {} --disk /mnt/a --disk /mnt/b", hosts.join(","));
    printed(&run(&init));
    refused(&run(&init), 4, "not empty");
    let mut units = Vec::new();
    for host in &hosts {
        let root = dir.path().join("minfs-cluster").join(host);
        let own = fs::read_dir(root.join("etc/minfs/security")).unwrap();
        assert!(
            own.into_iter()
                .all(|entry| entry.unwrap().file_name().to_str().unwrap().starts_with(host))
        );
        units.extend(
            fs::read_to_string(root.join("units"))
                .unwrap()
                .lines()
                .map(|unit| start(&root, unit)),
        );
    }
    assert_eq!(units.len(), 3 + 4 * 3);
    let config = dir
        .path()
        .join("minfs-cluster")
        .join(&hosts[0])
        .join("etc/minfs/config.yaml");
    let check = |id| {
        Command::new(program("metaserver"))
            .args(["--check-config", "--node-id", id, "--config"])
            .arg(&config)
            .output()
    };
    assert!(printed(&check(&hosts[0]).unwrap()).contains("tls: \"required\""));
    refused(&check(&hosts[1]).unwrap(), 2, "security.dir");

    printed(&run(
        "profile set default --profile minfs-cluster/admin/profile.yaml",
    ));
    fs::write(dir.path().join("f"), "x".repeat(100_000)).unwrap();
    eventually("the cluster takes a file", async || {
        run("put -p f /b/f").status.success()
    })
    .await;
    let key = until("a key", EVENTUALLY, async || {
        Some(run("user key admin")).filter(|made| made.status.success())
    })
    .await;
    fs::write(dir.path().join("key"), key.stdout).unwrap();
    let link = printed(&run("share /b/f --key-file key"));
    let ca = dir.path().join("minfs-cluster/admin/ca.pem");
    assert_eq!(
        printed(&curl(&["--cacert", ca.to_str().unwrap(), &link])).len(),
        100_000
    );
    assert!(
        !run(&format!("--server {} --timeout 1s ls", hosts[0]))
            .status
            .success()
    );
    refused(
        &run(&format!(
            "--server {}:9000 --profile default --timeout 1s ls",
            hosts[0]
        )),
        6,
        "S3",
    );
}
