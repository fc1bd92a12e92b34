//! The directory of `minfs server`: parts that are missing, a full disk, moves and copies, and the growth into a cluster.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::single_server::standalone::{Standalone, turn};
use crate::support::blocks::content;
use crate::support::cluster::{EVENTUALLY, copy_directory};
use crate::support::minfs::{done, ended, got, minfs, put};
use crate::support::process::{Running, Signal, program, signal};
use crate::support::small_disk::SmallDisk;
use crate::support::wait::{eventually, until};

/// Sizes of a file with a block file, and of one in a pack.
const SIZES: [usize; 2] = [300_000, 100_000];

fn put_files(server: &Standalone) {
    let local = tempfile::NamedTempFile::new().unwrap();
    for size in SIZES {
        fs::write(&local, content(1, size)).unwrap();
        put(&server.server, local.path(), &format!("/{size}"));
    }
}

fn assert_files(server: &str) {
    for size in SIZES {
        assert!(got(server, &format!("/{size}")) == content(1, size), "{size}");
    }
}

fn stop(mut server: Standalone) {
    signal(&server.process, Signal::TERM);
    assert!(server.process.wait().unwrap().success());
}

/// What a command says that must fail.
#[track_caller]
fn refusal(command: &mut Command) -> String {
    let output = ended(command.spawn().unwrap(), "a command that must fail");
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Makes it a directory as release 0.3.0 wrote it.
fn make_old(data: &Path) {
    fs::remove_file(data.join("parts")).unwrap();
    let config = fs::read_to_string(data.join("config.yaml")).unwrap();
    let config = config.replace("${config_dir}", data.to_str().unwrap());
    fs::write(data.join("config.yaml"), config).unwrap();
}

/// Makes a user who may read everything, and returns her token. That depends on her key.
fn token_of_new_user(server: &str) -> String {
    done(server, &["user", "add", "bea"]);
    done(server, &["user", "grant", "bea", "read", "/"]);
    done(server, &["user", "token", "bea"]).trim().to_owned()
}

fn succeeds(command: &mut Command) -> bool {
    command.output().unwrap().status.success()
}

#[test]
fn a_state_that_is_older_than_the_blocks_starts_and_repeats_no_number() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let old = dir.path().join("old");
    let server = Standalone::start(&data, &[]);
    put_files(&server);
    stop(server);
    copy_directory(&data.join("meta"), &old);
    let served = || fs::read_to_string(data.join("blocks/served")).ok();
    let before = served();
    let server = Standalone::start(&data, &[]);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(eventually("a later position is stored", async || {
        served() != before
    }));
    stop(server);
    fs::remove_dir_all(data.join("meta")).unwrap();
    fs::rename(&old, data.join("meta")).unwrap();
    // The older metadata may reach the recorded log position again after the start. So record a position far beyond it.
    let mut later: Vec<_> = served().unwrap().split(' ').map(str::to_owned).collect();
    later[2].push_str("00");
    fs::write(data.join("blocks/served"), later.join(" ")).unwrap();

    let server = Standalone::start(&data, &[]);
    assert_files(&server.server);
    let local = dir.path().join("new");
    fs::write(&local, content(2, SIZES[0])).unwrap();
    put(&server.server, &local, "/new");
    let found = Command::new("find")
        .arg(data.join("blocks/blocks"))
        .args(["-name", "?????????????*.dat"])
        .output();
    assert!(
        !found.unwrap().stdout.is_empty(),
        "no block has a number of a new epoch"
    );
}

#[test]
fn a_missing_part_is_named_and_is_not_made_again() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let away = dir.path().join("away");
    let server = Standalone::start(&data, &[]);
    put_files(&server);
    stop(server);
    let parts = [
        "meta",
        "blocks",
        "security",
        "config.yaml",
        "blocks/id",
        "blocks/blocks",
        "blocks/packs",
    ];
    for is_old in [false, true] {
        if is_old {
            make_old(&data);
        }
        for part in parts.map(|part| data.join(part)) {
            fs::rename(&part, &away).unwrap();
            if away.is_dir() {
                fs::create_dir(&part).unwrap();
            }
            let said = refusal(&mut Standalone::command(&data));
            assert!(
                said.contains(part.to_str().unwrap()) && said.contains("missing"),
                "{said}"
            );
            // This fails unless the directory is still empty.
            fs::rename(&away, &part).unwrap();
        }
    }

    let mut server = Standalone::ready(&mut Standalone::command(&data));
    assert_files(&server.server);
    fs::rename(data.join("meta"), &away).unwrap();
    let mut said = String::new();
    server
        .process
        .stderr
        .take()
        .unwrap()
        .read_to_string(&mut said)
        .unwrap();
    assert!(said.contains("while the server ran"), "{said}");
    assert!(!server.process.wait().unwrap().success());

    let other = dir.path().join("other");
    stop(Standalone::start(&other, &[]));
    fs::rename(other.join("meta"), data.join("meta")).unwrap();
    let said = refusal(&mut Standalone::command(&data));
    assert!(said.contains("do not belong together"), "{said}");
}

#[test]
fn a_signal_ends_a_start_that_is_stuck() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("config.yaml");
    assert!(succeeds(Command::new("mkfifo").arg(&config)));
    let server = Standalone::command(dir.path()).spawn().unwrap();
    // It opens when the server reads it.
    let _silent = fs::File::options().write(true).open(&config).unwrap();
    signal(&server, Signal::TERM);
    assert!(ended(server, "after SIGTERM").status.success());
}

#[test]
fn the_printed_address_reaches_it_and_a_taken_port_is_named() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let with = |s3: &str| {
        let mut command = minfs("", &["server", "--s3", s3, "--data"]);
        command.arg(dir.path());
        command
    };
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let said = refusal(&mut with(&format!(
        "localhost:{}",
        taken.local_addr().unwrap().port()
    )));
    assert!(said.contains("already in use"), "{said}");
    let server = Standalone::ready(&mut with("127.0.0.2:0"));
    TcpStream::connect(server.endpoint.strip_prefix("http://").unwrap()).unwrap();
    let address = server.server.replace("localhost", "127.0.0.1");
    stop(server);
    let taken = TcpListener::bind(&address).unwrap();
    assert!(refusal(&mut with("0")).contains(&address));
    drop(taken);
    fs::remove_file(dir.path().join("credentials")).unwrap();
    assert!(refusal(&mut with("0")).contains("credentials is missing"));
}

#[test]
fn a_copy_has_files_and_keys_and_leaves_the_original_alone() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let server = Standalone::start(&data, &[]);
    let token = token_of_new_user(&server.server);
    put_files(&server);
    stop(server);
    copy_directory(&data, &dir.path().join("new"));
    make_old(&data);
    copy_directory(&data, &dir.path().join("old"));
    fs::remove_dir_all(&data).unwrap();
    for name in ["new", "old"] {
        let server = Standalone::start(&dir.path().join(name), &[]);
        assert_files(&server.server);
        assert!(succeeds(
            minfs(&server.server, &["ls", "/"]).env("MINFS_TOKEN", &token)
        ));
        assert!(!data.exists());
    }

    let config = dir.path().join("new/config.yaml");
    let original = Standalone::start(&dir.path().join("old"), &[]);
    let port: u16 = original.server.rsplit(':').next().unwrap().parse().unwrap();
    let moved = |text: String, port: u16| text.replace(&format!(":{port}"), &format!(":{}", port + 77));
    let text = [port, port + 1000]
        .into_iter()
        .fold(fs::read_to_string(&config).unwrap(), moved);
    fs::write(&config, text).unwrap();
    let beside = Standalone::start(&dir.path().join("new"), &[]);
    done(&beside.server, &["rm", "--forever", "/300000"]);
    put_files(&beside);
    assert_files(&beside.server);
    drop(beside);
    assert_files(&original.server);

    fs::write(dir.path().join("new/security/secrets.key"), [0; 32]).unwrap();
    let mut server = Standalone::ready(&mut Standalone::command(&dir.path().join("new")));
    let mut said = BufReader::new(server.process.stderr.take().unwrap()).lines();
    assert!(said.any(|line| {
        line.unwrap()
            .ends_with("does not decrypt keys of these users: bea")
    }));
    drop(server);

    let backups = format!("backup: {{ to: {:?} }}", dir.path().join("old/backups"));
    fs::write(&config, fs::read_to_string(&config).unwrap() + &backups).unwrap();
    let said = refusal(&mut Standalone::command(&dir.path().join("new")));
    assert!(
        said.contains("backup.to") && said.contains("leads into"),
        "{said}"
    );
}

#[tokio::test]
async fn a_full_disk_serves_reads_and_deletes_and_names_the_snapshots_that_hold_space() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let Some(disk) = SmallDisk::mount(dir.path(), 48) else {
        return;
    };
    let data = dir.path().join("data");
    let server = Standalone::start(&data, &[]);
    done(&server.server, &["mkdir", "/d"]);
    done(&server.server, &["snapshot", "create", "too-early"]);
    put_files(&server);
    done(&server.server, &["cp", "minfs:/300000", "minfs:/d/file"]);
    done(&server.server, &["snapshot", "create", "holder"]);
    done(&server.server, &["rm", "-r", "/d"]);
    done(&server.server, &["snapshot", "create", "too-late"]);
    drop(server);

    disk.fill(0);
    let mut server = Standalone::ready(&mut Standalone::command(&data));
    let mut said = BufReader::new(server.process.stderr.take().unwrap()).lines();
    assert!(said.next().unwrap().unwrap().contains("is full"));
    assert_files(&server.server);
    // A start frees the zeros at the end of the log for a moment.
    let refused = until("a write is refused", EVENTUALLY, async || {
        disk.fill(1);
        let path = format!("/{}", rand::random::<u64>());
        let output = minfs(&server.server, &["--timeout", "1s", "mkdir", &path])
            .output()
            .unwrap();
        (output.status.code() == Some(6)).then(|| String::from_utf8(output.stderr).unwrap())
    })
    .await;
    assert!(
        refused.contains("the disk is full") && refused.contains("holder"),
        "{refused}"
    );
    disk.fill(0);
    eventually("the reserve gives space", async || disk.free_bytes() > 0).await;
    // The leader measures the free space four times a second.
    eventually("a delete works", async || {
        succeeds(&mut minfs(&server.server, &["rm", "/300000"]))
    })
    .await;
    done(&server.server, &["snapshot", "delete", "too-late"]);
    disk.free();
    eventually("writes work again", async || {
        succeeds(&mut minfs(&server.server, &["mkdir", "/new"]))
    })
    .await;

    let local = tempfile::NamedTempFile::new().unwrap();
    fs::write(&local, vec![1; 40 << 20]).unwrap();
    let put = ["put", local.path().to_str().unwrap(), "/large"];
    let refused = refusal(&mut minfs(&server.server, &put));
    for said in [refused, done(&server.server, &["df"])] {
        assert!(said.contains("holder") && !said.contains("too-"), "{said}");
    }
}

#[tokio::test]
async fn keys_go_on_working_in_a_secured_cluster() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let ca = dir.path().join("ca");
    let server = Standalone::start(&data, &[]);
    let address = server.server.clone();
    let token = token_of_new_user(&server.server);
    stop(server);
    let name = address.replace("localhost:", "meta-");
    for command in [&["init"][..], &["issue", "metaserver", &name]] {
        done(
            "",
            &[&["security"], command, &["--dir", ca.to_str().unwrap()]].concat(),
        );
    }
    let config = data.join("config.yaml");
    let text = fs::read_to_string(&config).unwrap();
    let secured = format!("security: {{ tls: optional, dir: {ca:?} }} #");
    fs::write(&config, text.replace("security:", &secured)).unwrap();
    // The second start has only the cluster's secret, like every other MetaServer.
    for _ in 0..2 {
        let mut command = Command::new(program("metaserver"));
        let command = command.arg("--config").arg(&config).stderr(Stdio::null());
        let _running = Running(command.spawn().unwrap());
        eventually("the token works", async || {
            succeeds(minfs(&address, &["ls", "/"]).env("MINFS_TOKEN", &token))
        })
        .await;
        let _ = fs::remove_dir_all(data.join("security"));
    }
}

#[tokio::test]
async fn backups_go_on_after_one_from_a_clock_that_was_ahead() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let backups = dir.path().join("backups");
    fs::create_dir(&backups).unwrap();
    let server = Standalone::start(dir.path(), &[]);
    let made = done(
        &server.server,
        &[
            "--json",
            "backup",
            "create",
            "--metadata-only",
            backups.to_str().unwrap(),
        ],
    );
    stop(server);
    let mut manifest: serde_json::Value = serde_json::from_str(&made).unwrap();
    let ahead = "backup-29990101T000000.000Z";
    (manifest["name"], manifest["time"]) = (ahead.into(), "2999-01-01T00:00:00Z".into());
    fs::write(backups.join(format!("{ahead}.json")), manifest.to_string()).unwrap();
    let config = dir.path().join("config.yaml");
    let schedule = "backup: { to: '${config_dir}/backups', every: 200ms, with_content: false }";
    fs::write(&config, fs::read_to_string(&config).unwrap() + schedule).unwrap();
    let server = Standalone::start(dir.path(), &[]);
    eventually("there are two more backups", async || {
        done(&server.server, &["backup", "list"])
            .matches("backup-")
            .count()
            >= 4
    })
    .await;
    assert!(!done(&server.server, &["backup", "verify"]).contains(ahead));
}
