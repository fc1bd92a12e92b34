//! What people type because they know it from other programs.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::Command;
use std::time::{Duration, Instant};

use minfs_client::AttributeChange;
use minfs_client::proto::v1::SetAttributes;
use rustix::pty::{self, OpenptFlags};

use super::*;
use crate::process::{code, command, stdout};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[tokio::test]
async fn every_cluster_path_may_begin_with_minfs_and_an_s3_url_gets_a_hint() {
    let scene = TestEnv::unused();
    let file = scene.write("f", "abc");
    let got = scene.local("got");
    for line in [
        "mkdir -p @/d/e",
        &format!("put {file} @/d/f"),
        &format!("append {file} @/d/f"),
        &format!("get @/d/f {got}"),
        "touch @/d/t",
        "truncate -s 1.5K @/d/t",
        "join @/d/f @/d/t @/d/j",
        "mv @/d/j @/d/m",
        "ln -s @/d/f @/d/l",
        "chmod 600 @/d/f",
        "chown 1:1 @/d/f",
        "quota --bytes 10g @/d",
        "cat @/d/l",
        "ls @/d",
        "du @/d",
        "find @/d",
        "stat @/d/m",
        "log @/d/m",
        "replicas @/d/f",
        "rm @/d/m",
        "restore @/d/m --to @/d/r",
    ] {
        let (exit, refused) = scene.json(&words(&line.replace('@', "s3:/"))).await;
        let said = refused["error"]["message"].as_str().unwrap();
        assert!(
            exit == Exit::Mistake && said.contains("write /d"),
            "{line}: {said}"
        );
        assert_eq!(
            scene.minfs(&words(&line.replace('@', "minfs:"))).await.0,
            Exit::Ok,
            "{line}"
        );
    }
    assert_eq!(image(&scene.cluster, "/d"), ["e", "f", "l", "r", "t"]);
    assert_eq!(scene.cluster.node("/d/r").size, 6 + 1536);
    assert_eq!(scene.cluster.node("/d").quota.unwrap().bytes, Some(10 << 30));
    let (exit, refused) = scene.json(&["cp", &file, "s3://d/f"]).await;
    assert!(
        exit == Exit::Usage && refused.to_string().contains("write minfs:/d/f"),
        "{refused}"
    );
}

#[tokio::test]
async fn rm_ignores_what_is_missing_with_force_and_deletes_nothing_in_a_dry_run() {
    let scene = TestEnv::unused();
    scene.begin_with(&[("d/a.gz", ""), ("d/b.gz", ""), ("f", "")]);
    for (line, exit, printed) in [
        (
            "rm --dry-run /d/*.gz",
            Exit::Ok,
            "delete /d/a.gz\ndelete /d/b.gz\n",
        ),
        ("rm -nRf /d /missing", Exit::Ok, "delete /d\n"),
        ("rm -n --forever /f", Exit::Ok, "delete /f\n"),
        ("rm -n /d", Exit::Mistake, ""),
        ("rm -rn /", Exit::Mistake, ""),
        ("rm -n /missing /f", Exit::NotFound, "delete /f\n"),
        ("rm -f /missing /no/parent /f/below /d/*.zip", Exit::Ok, ""),
        ("rm -f /d", Exit::Mistake, ""),
        ("rm -f", Exit::Ok, ""),
    ] {
        assert_eq!(
            scene.minfs(&words(line)).await,
            (exit, printed.to_owned()),
            "{line}"
        );
        assert_eq!(scene.cluster.paths().len(), 4, "{line}");
    }
    assert_eq!(
        scene.minfs(&words("rm -rfv /missing /d")).await,
        (Exit::Ok, "removed /d\n".to_owned())
    );
    assert_eq!(scene.cluster.paths(), ["/f"]);
}

#[tokio::test]
async fn quiet_prints_only_results_and_verbose_names_each_path() {
    let scene = TestEnv::new();
    let file = scene.write("t/f", &"x".repeat(1536));
    let tree = scene.local("t");
    for line in [
        format!("-q put {file} /f"),
        format!("cp -rq {tree} minfs:/q"),
        format!("get -q /f {file}"),
    ] {
        assert_eq!(
            scene.minfs(&words(&line)).await,
            (Exit::Ok, String::new()),
            "{line}"
        );
    }
    assert_eq!(scene.minfs(&words("ls -q /q")).await.1, "f\n");
    assert!(scene.minfs(&words("ls -lah /q")).await.1.contains(" 1.5K "));
    assert!(scene.minfs(&words("ls -h")).await.1.contains("Usage: minfs ls"));
    scene.cluster.put("/q/more", Kind::File);
    for (line, named) in [
        (
            format!("sync -av {tree} minfs:/v"),
            &["copied minfs:/v", "copied minfs:/v/f"][..],
        ),
        (
            "cp -rv minfs:/v minfs:/w".to_owned(),
            &["copied minfs:/w", "copied minfs:/w/f"],
        ),
        (
            "sync -vc --delete minfs:/v minfs:/q".to_owned(),
            &["deleting minfs:/q/more"],
        ),
    ] {
        let (_, printed) = scene.minfs(&words(&line)).await;
        let details = printed.lines().take_while(|line| line.contains("minfs:"));
        assert_eq!(details.collect::<Vec<_>>(), named, "{printed}");
    }
}

#[tokio::test]
async fn a_bandwidth_limit_holds_for_all_files_together() {
    let scene = TestEnv::new();
    for n in 0..20 {
        scene.write(&format!("t/{n}"), &"x".repeat(10_000));
    }
    let tree = scene.local("t");
    let large = scene.write("large", &"y".repeat(200_000));
    for line in [
        format!("sync {tree} minfs:/t"),
        format!("cp -r minfs:/t {}", scene.local("back")),
        format!("put {large} /large"),
        "cat /large".to_owned(),
    ] {
        let began = Instant::now();
        assert_eq!(
            scene.minfs(&words(&format!("{line} --bwlimit 500KB/s"))).await.0,
            Exit::Ok
        );
        assert!(began.elapsed() >= Duration::from_millis(400), "{line}");
    }
    assert_eq!(scene.read("back/19").len(), 10_000);
    assert!(
        parse(&words("cat /f --bwlimit 500"))
            .unwrap_err()
            .to_string()
            .contains("ambiguous")
    );
}

#[tokio::test]
async fn a_snapshot_with_the_name_of_a_day_comes_before_that_day() {
    let scene = TestEnv::unused();
    scene.begin_with(&[("f", "then")]);
    for name in ["2001-02-03", "yesterday", "7D"] {
        assert_eq!(
            scene.minfs(&["cat", "--at", name, "/f"]).await.0,
            Exit::Mistake,
            "before the cluster"
        );
        assert_eq!(scene.minfs(&["snapshot", "create", name]).await.0, Exit::Ok);
        assert_eq!(scene.minfs(&["cat", "--at", name, "/f"]).await.1, "then");
    }
}

#[tokio::test]
async fn stat_shows_extended_attributes_as_text() {
    let scene = TestEnv::new();
    scene.begin_with(&[("f", "")]);
    let values = [("user.a", &b"x\x1b[0m"[..]), ("user.b", b"\xff\0")];
    let attributes = AttributeChange {
        set_extended: values
            .map(|(name, value)| (name.to_owned(), value.to_vec()))
            .into(),
        ..AttributeChange::default()
    };
    scene
        .cluster
        .change(vec![minfs_client::Operation::SetAttributes(SetAttributes {
            target: Some("/f".into()),
            attributes: Some(attributes),
        })]);
    let (_, printed) = scene.minfs(&["stat", "/f"]).await;
    assert!(
        printed.ends_with("xattr:    user.a=x\\u{1b}[0m\nxattr:    user.b=0xff00\n"),
        "{printed}"
    );
    assert_eq!(
        scene.json(&["stat", "/f"]).await.1["extended"],
        json!({"user.a": "x\x1b[0m", "user.b": "0xff00"})
    );
}

#[test]
fn a_terminal_shows_local_times_that_at_takes() {
    let cluster = Cluster::shared();
    cluster.put("/f", Kind::File);
    let terminal = pty::openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    pty::unlockpt(&terminal).unwrap();
    let screen = pty::ioctl_tiocgptpeer(
        &terminal,
        OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC,
    );
    let mut on_terminal = command(&cluster.addr, &["log", "/f"]);
    on_terminal.env("TZ", "XXX-5:30").stdout(screen.unwrap());
    assert!(on_terminal.status().unwrap().success());
    let mut shown = String::new();
    BufReader::new(File::from(terminal))
        .read_line(&mut shown)
        .unwrap();
    let piped = command(&cluster.addr, &["log", "/f"])
        .env("TZ", "XXX-5:30")
        .output()
        .unwrap();
    let [shown, piped] = [shown.as_str(), stdout(&piped)].map(|output| output.split(' ').next().unwrap());
    assert!(
        shown.ends_with("+05:30") && piped.ends_with('Z'),
        "{shown} {piped}"
    );
    assert_eq!(
        chrono::DateTime::parse_from_rfc3339(shown),
        chrono::DateTime::parse_from_rfc3339(piped)
    );
    assert_eq!(
        stdout(&command(&cluster.addr, &["ls", "--at", shown]).output().unwrap()),
        "f\n"
    );
}

#[test]
fn profiles_are_typed_once_and_a_named_one_comes_before_the_environment() {
    let cluster = Cluster::shared();
    let home = TempDir::new().unwrap();
    cluster.put("/f", Kind::File);
    let run = |server: &str, line: &str| {
        let mut command = command(server, &words(line));
        let output = command
            .env("HOME", home.path())
            .env_remove("XDG_CONFIG_HOME")
            .output()
            .unwrap();
        (code(&output), stdout(&output).to_owned())
    };
    let listed = (0, "f\n".to_owned());
    let port = cluster.addr.split(':').nth(1).unwrap();
    for form in [
        port.to_owned(),
        format!(":{port}"),
        format!("http://localhost:{port}/"),
    ] {
        assert_eq!(run(&form, "ls"), listed, "{form}");
    }
    assert_eq!(run("", &format!("profile set work --server {port}")).0, 0);
    assert_eq!(run("", "profile set work --timeout 1min").0, 0);
    assert_eq!(run("wrong:x", "--profile work ls"), listed);
    assert_eq!(run("", "--profile work --server wrong:x ls").0, 2);
    assert_eq!(run("", "--profile other ls").0, 2);
    assert_eq!(run("", "profile set default --profile work").0, 0);
    assert_eq!(run("", "ls"), listed);
    // The token of the default profile goes to no other server.
    fs::write(home.path().join("token"), "no token").unwrap();
    assert_eq!(run("", "profile set default --token-file=~/token").0, 0);
    assert_eq!((run("", "ls").0, run(port, "ls")), (2, listed.clone()));
    for wrong in [
        "profile set ../a --server a",
        "profile set a --server a:b",
        "profile set a",
    ] {
        assert_eq!(run("", wrong).0, 2, "{wrong}");
    }
    assert_eq!(run("", "profile delete default").0, 0);
    assert_eq!(
        run("", "profile list").1,
        format!("NAME  SETTINGS\nwork  server: \"{port}\", timeout: \"1m\"\n")
    );
    fs::write(
        home.path().join("own.yaml"),
        format!("\u{feff}server: {port}\r\n"),
    )
    .unwrap();
    assert_eq!(run("", "--profile ~/own.yaml ls"), listed);
}

#[test]
fn a_directory_that_is_really_called_tilde_keeps_its_meaning() {
    let cluster = Cluster::shared();
    let dir = TempDir::new().unwrap();
    let put = || {
        let mut put = command(&cluster.addr, &["put", "~/f", "/f"]);
        assert!(
            put.current_dir(&dir)
                .env("HOME", dir.path())
                .output()
                .unwrap()
                .status
                .success()
        );
        cluster.node("/f").size
    };
    fs::write(dir.path().join("f"), "1").unwrap();
    assert_eq!(put(), 1);
    fs::create_dir(dir.path().join("~")).unwrap();
    fs::write(dir.path().join("~/f"), "22").unwrap();
    assert_eq!(put(), 2);
}

#[test]
fn bash_completes_commands_and_options_and_each_program_has_a_man_page() {
    let complete = r#"source <("$0" completions bash "$1"); COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1))
                      "_$1" "$1" "${@: -1}" "${@: -2:1}"; echo "${COMPREPLY[@]}""#;
    for (line, completed) in [
        ("minfs sn", "snapshot\n"),
        ("minfs sync --bw", "--bwlimit\n"),
        ("metaserver --ch", "--check-config\n"),
    ] {
        let output = Command::new("bash")
            .args(["-c", complete, env!("CARGO_BIN_EXE_minfs")])
            .args(words(line))
            .output();
        assert_eq!(stdout(&output.unwrap()), completed);
    }
    let dir = TempDir::new().unwrap();
    assert_eq!(
        code(&command("", &["man-pages", local(&dir)]).output().unwrap()),
        0
    );
    for (page, text) in [
        ("minfs", "3  not found"),
        ("minfs-user-add", "uid"),
        ("metaserver", "bootstrap"),
        ("dataserver", "scrub"),
    ] {
        assert!(
            fs::read_to_string(dir.path().join(format!("{page}.1")))
                .unwrap()
                .contains(text),
            "{page}"
        );
    }
}
