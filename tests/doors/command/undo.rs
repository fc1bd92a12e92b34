//! `restore` and `log` through renames and deleted directories: the moments that they choose, and what they print.

use minfs_client::proto::v1::{Handle, Link};
use minfs_client::{AttributeChange, Operation, Replace};

use super::*;

impl TestEnv {
    /// Runs each line as a command, which must succeed. `put PATH CONTENT` writes a file that no later save thins out.
    async fn run(&self, lines: &[&str]) {
        for line in lines {
            match Vec::from_iter(line.split(' '))[..] {
                ["put", path, content] => {
                    self.cluster.change(vec![file(path, content.as_bytes(), "")]);
                    let name = format!("of-{}", self.cluster.node(path).version);
                    self.client().await.create_snapshot(&name).await.unwrap();
                }
                ref arguments => assert_eq!(self.minfs(arguments).await.0, Exit::Ok, "{line}"),
            }
        }
    }

    /// Runs a command that a restore has printed.
    async fn run_printed(&self, command: &Value) {
        self.run(&[command.as_str().unwrap().strip_prefix("minfs ").unwrap()])
            .await;
    }

    async fn restored(&self, arguments: &[&str]) -> Value {
        let (exit, document) = self.json(&[&["restore"], arguments].concat()).await;
        assert_eq!(exit, Exit::Ok, "{document}");
        document
    }

    async fn client_of(&self, user: &str) -> Client {
        let user = user.to_owned();
        connect(
            &self.cluster.addr,
            Options {
                user,
                ..Options::default()
            },
        )
        .await
    }
}

#[tokio::test]
async fn a_repeated_restore_goes_further_back_through_renames() {
    let scene = TestEnv::unused();
    scene
        .run(&[
            "mkdir /a",
            "put /a/f good",
            "put /a/f ",
            "mv /a /b",
            "put /b/f bad",
            "mv /b/f /b/g",
        ])
        .await;
    scene.run(&["put /b/g worse"]).await;
    let (_, log) = scene.json(&["log", "/b/g"]).await;
    let paths = log["versions"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["former_path"].as_str());
    let former = ["/a/f", "/b/f", "/b/f"].map(Some);
    assert_eq!(Vec::from_iter(paths), [&former[..], &[None, None]].concat());
    for content in ["bad", "good"] {
        scene.restored(&["/b/g"]).await;
        assert_eq!(scene.cat("/b/g").await, content);
    }
    assert_eq!(scene.minfs(&["restore", "/b/g"]).await.0, Exit::NotFound);
    let first = log["versions"][1]["at"].as_str().unwrap();
    let document = scene.restored(&["--at", first, "/b/g"]).await;
    assert_eq!(scene.cat("/b/g").await, "");
    scene.run_printed(&document["reverse"]).await;
    assert_eq!(scene.cat("/b/g").await, "good");
}

#[tokio::test]
async fn a_rename_brings_no_history_of_other_files() {
    let scene = TestEnv::unused();
    scene
        .run(&[
            "put /tmp other",
            "mv /tmp /other",
            "put /tmp mine",
            "mv /tmp /mine",
        ])
        .await;
    assert_eq!(scene.minfs(&["restore", "/mine"]).await.0, Exit::NotFound);
    scene
        .run(&[
            "put /tmp draft",
            "put /tmp saved",
            "mv /tmp /mine",
            "restore /mine",
        ])
        .await;
    assert_eq!(scene.cat("/mine").await, "mine");
}

#[tokio::test]
async fn the_file_that_had_the_path_comes_back_before_one_of_a_renamed_folder() {
    let scene = TestEnv::unused();
    scene
        .run(&[
            "mkdir /d /e",
            "put /d/f mine",
            "put /e/f other",
            "put /e/g only",
            "rm -r /d",
        ])
        .await;
    assert_eq!(scene.minfs(&["ls", "--deleted", "/d"]).await.1, "f\n");
    scene.run(&["rm /e/f /e/g", "mv /e /d"]).await;
    assert_eq!(scene.minfs(&["ls", "--deleted", "/d"]).await.1, "f\ng\n");
    scene.run(&["restore /d/f", "restore /d/g"]).await;
    assert_eq!(scene.minfs(&["cat", "/d/f", "/d/g"]).await.1, "mineonly");
}

#[tokio::test]
async fn the_printed_moment_is_exact_within_a_millisecond() {
    let scene = TestEnv::unused();
    scene.run(&["mkdir /d", "put /d/a a", "put /d/b b"]).await;
    let deletes = ["/d/a", "/d/b", "/d"].map(|path| {
        let target = Some(path.into());
        Operation::Delete(minfs_client::proto::v1::Delete {
            target,
            recursive: false,
        })
    });
    scene.client().await.change_all(deletes.into()).await.unwrap();
    let document = scene.restored(&["--dry-run", "/d/b"]).await;
    let at = document["at"].as_str().unwrap();
    assert_eq!(scene.minfs(&["ls", "--at", at, "/d"]).await.1, "b\n");
    assert!(scene.cluster.paths().is_empty());

    let document = scene.restored(&["/d/b"]).await;
    assert_eq!(scene.cluster.paths(), ["/d", "/d/b"]);
    scene.run_printed(&document["reverse"]).await;
    assert!(scene.cluster.paths().is_empty());
}

#[tokio::test]
async fn a_folder_that_was_deleted_in_one_step_names_the_files_deleted_before() {
    let scene = TestEnv::unused();
    scene
        .run(&["mkdir /d", "put /d/a a", "put /d/b b", "rm /d/a", "rm -r /d"])
        .await;
    let document = scene.restored(&["/d"]).await;
    assert_eq!(
        (scene.cluster.paths().len(), &document["brought_back"]),
        (2, &json!(2))
    );
    scene.run(&["put /d/b changed"]).await;
    scene.run_printed(&document["alternative"]).await;
    assert_eq!(scene.minfs(&["cat", "/d/a", "/d/b"]).await.1, "achanged");
    assert_eq!(scene.minfs(&["restore", "/d"]).await.0, Exit::AlreadyExists);
}

#[tokio::test]
async fn a_copy_can_be_finished_in_place() {
    let scene = TestEnv::unused();
    scene
        .run(&["mkdir /d", "put /d/a a", "put /d/b b", "rm /d/a /d/b", "rm -r /d"])
        .await;
    scene.run(&["restore /d --to /copy", "rm /copy/b"]).await;
    assert_eq!(
        scene.minfs(&["restore", "/d", "--to", "/copy"]).await.0,
        Exit::AlreadyExists
    );
    scene.run(&["restore /d --to /copy --in-place"]).await;
    assert_eq!(scene.cluster.paths(), ["/copy", "/copy/a", "/copy/b"]);
}

#[tokio::test]
async fn ransomware_is_taken_back_beside_a_colleague() {
    let scene = TestEnv::unused();
    scene
        .run(&["mkdir /d", "put /d/a a", "put /d/b b", "put /d/c c"])
        .await;
    let evil = scene.client_of("evil").await;
    let anna = scene.client_of("anna").await;
    for name in ["/d/a", "/d/b"] {
        evil.change(file(name, b"cipher", "")).await.unwrap();
        evil.rename(name, format!("{name}.locked").as_str(), Replace::No)
            .await
            .unwrap();
    }
    anna.change(file("/d/c", b"hers", "")).await.unwrap();
    anna.change(file("/d/new", b"new", "")).await.unwrap();
    evil.change(file("/d/ransom", b"pay", "")).await.unwrap();
    let (_, log) = scene.json(&["log", "/d"]).await;
    let mut bursts = log["bursts"].as_array().unwrap().iter();
    let at = bursts.rfind(|burst| burst["user"] == "evil").unwrap()["before"]
        .as_str()
        .unwrap();
    let document = scene.restored(&["--at", at, "--by", "evil", "/d"]).await;
    assert_eq!(scene.minfs(&["cat", "/d/*"]).await.1, "abhersnew");
    assert_eq!(document["spared"].as_array().unwrap().len(), 2);
    anna.change(file("/d/c", b"later", "")).await.unwrap();
    scene.run_printed(&document["reverse"]).await;
    assert_eq!(scene.minfs(&["cat", "/d/*"]).await.1, "ciphercipherlaternewpay");

    evil.change(file("/d/a", b"cipher", "")).await.unwrap();
    let then = scene.now().await;
    evil.change(file("/d/b", b"cipher", "")).await.unwrap();
    anna.change(file("/d/b", b"cipher and more", "")).await.unwrap();
    let conflict = scene
        .minfs(&["restore", "--at", &then, "--by", "evil", "/d"])
        .await;
    assert_eq!(
        (conflict.0, scene.cat("/d/b").await.as_str()),
        (Exit::Mistake, "cipher and more")
    );
    let nobody = scene
        .minfs(&["restore", "--at", &then, "--by", "evel", "/d"])
        .await;
    assert_eq!(nobody.0, Exit::NotFound);
}

#[tokio::test]
async fn hard_links_come_back_as_one_file() {
    let scene = TestEnv::unused();
    scene.run(&["mkdir /d", "put /d/a good"]).await;
    let file = Some(Handle {
        target: Some("/d/a".into()),
        inode: scene.cluster.node("/d/a").inode,
    });
    let to = Some("/d/b".into());
    scene.cluster.change(vec![Operation::Link(Link { file, to })]);
    scene.run(&["truncate -s 1 /d/a", "restore /d/a"]).await;
    assert_eq!(scene.minfs(&["cat", "/d/a", "/d/b"]).await.1, "goodgood");
    scene.run(&["rm /d/a /d/b", "rm -r /d", "restore /d"]).await;
    assert_eq!(scene.cluster.node("/d/a").inode, scene.cluster.node("/d/b").inode);
}

#[tokio::test]
async fn a_restore_of_a_directory_changes_no_hard_link_outside_it() {
    let scene = TestEnv::unused();
    scene.run(&["mkdir /d /other", "put /d/a good"]).await;
    for to in ["/d/b", "/other/c"] {
        let file = Some(Handle {
            target: Some("/d/a".into()),
            inode: scene.cluster.node("/d/a").inode,
        });
        let to = Some(to.into());
        scene.cluster.change(vec![Operation::Link(Link { file, to })]);
    }
    scene
        .run(&["snapshot create then", "truncate -s 1 /other/c"])
        .await;
    scene.restored(&["--at", "then", "--in-place", "/d"]).await;
    assert_eq!(scene.cat("/d/a").await, "good");
    assert_eq!(scene.cat("/other/c").await, "g");
    assert_eq!(scene.cluster.node("/d/a").inode, scene.cluster.node("/d/b").inode);
}

#[tokio::test]
async fn a_restore_of_one_file_does_not_cost_its_deleted_folder_the_quota() {
    let scene = TestEnv::unused();
    scene
        .run(&["mkdir -p /top/d", "quota /top/d --bytes 100", "put /top/d/f text"])
        .await;
    for deleted in ["/top/d", "/top"] {
        scene.run(&[&format!("rm -r {deleted}")]).await;
        let (exit, refused) = scene.json(&["restore", "/top/d/f"]).await;
        assert_eq!(exit, Exit::Mistake, "{refused}");
        let message = refused["error"]["message"].as_str().unwrap();
        assert!(
            message.contains(&format!("`minfs restore {deleted}`")),
            "{message}"
        );
        scene.restored(&[deleted]).await;
        assert_eq!(scene.json(&["stat", "/top/d"]).await.1["quota"]["bytes"], 100);
    }
}

#[tokio::test]
async fn a_restore_names_a_folder_with_a_wider_mode() {
    let scene = TestEnv::unused();
    scene.run(&["mkdir /d", "put /d/f secret"]).await;
    let private = AttributeChange {
        mode: Some(0o700),
        ..AttributeChange::default()
    };
    scene.client().await.set_attributes("/d", private).await.unwrap();
    scene.run(&["rm -r /d", "mkdir /d"]).await;
    assert_eq!(scene.restored(&["/d/f"]).await["with_wider_mode"], json!(["/d"]));
}

#[tokio::test]
async fn a_user_sees_the_history_of_her_grant_and_no_other() {
    let scene = TestEnv::unused();
    scene
        .run(&[
            "mkdir -p /home/anna/d /home/bert /gone",
            "put /home/anna/f hers",
            "put /home/bert/f old",
        ])
        .await;
    scene
        .run(&[
            "put /home/bert/f shared",
            "mv /home/bert/f /home/anna/given",
            "put /home/anna/d/f x",
        ])
        .await;
    scene
        .run(&[
            "mv /home/anna/d /home/bert/d",
            "rm -r /gone",
            "user add anna",
            "user grant anna write /home/anna",
        ])
        .await;
    let token = scene
        .minfs(&["user", "token", "anna"])
        .await
        .1
        .trim()
        .parse()
        .ok();
    let anna = connect(
        &scene.cluster.addr,
        Options {
            token,
            ..Options::default()
        },
    )
    .await;
    assert_eq!(anna.history("/home/anna/given").await.unwrap().len(), 1);
    for path in ["/home/anna/d", "/home/anna/d/f", "/home/bert/f"] {
        let refused = anna.restore(path, None).await;
        assert!(
            matches!(refused, Err(minfs_client::Error::Denied(_))),
            "{path}: {refused:?}"
        );
    }
    assert!(anna.find("/home/anna/d").await.unwrap().is_none());

    scene.run(&["rm -r /home"]).await;
    let deleted = anna.deleted("/").await.unwrap();
    assert_eq!(
        Vec::from_iter(deleted.iter().map(|it| &it.node.as_ref().unwrap().name)),
        ["home"]
    );
    assert_eq!(anna.history("/home/anna/f").await.unwrap().len(), 1);
    scene.run(&["mkdir -p /home/anna"]).await;
    anna.restore("/home/anna/f", None).await.unwrap();
    assert_eq!(scene.cat("/home/anna/f").await, "hers");
}

#[tokio::test]
async fn a_folder_is_restored_to_a_moment_before_its_renames() {
    let scene = TestEnv::unused();
    scene.run(&["mkdir -p /a/x/sub", "put /a/x/sub/f good"]).await;
    let then = scene.now().await;
    scene
        .run(&["mv /a /b", "mv /b/x /b/y", "put /b/y/sub/f bad"])
        .await;
    scene.restored(&["--at", &then, "--in-place", "/b/y"]).await;
    assert_eq!(scene.cluster.paths(), ["/b", "/b/y", "/b/y/sub", "/b/y/sub/f"]);
    assert_eq!(scene.cat("/b/y/sub/f").await, "good");
}

#[tokio::test]
async fn a_version_that_an_editor_has_set_aside_follows_the_document() {
    let scene = TestEnv::unused();
    let save = ["put /v secret", "mv /v /v~", "put /v bad", "rm /v~", "mv /v /w"];
    scene.run(&save).await;
    scene.restored(&["/w"]).await;
    assert_eq!(scene.cat("/w").await, "secret");
    scene.run(&["rm --forever /w /v~"]).await;
    assert_eq!(scene.minfs(&["log", "/v"]).await.0, Exit::NotFound);
}

#[tokio::test]
async fn a_folder_that_comes_back_into_a_new_parent_has_no_former_path() {
    let scene = TestEnv::unused();
    let lines = [
        "mkdir -p /c/a",
        "put /c/a/g one",
        "rm -r /c",
        "mkdir /c",
        "restore /c/a",
    ];
    scene.run(&lines).await;
    let versions = scene.client().await.history("/c/a/g").await.unwrap();
    assert_eq!(
        Vec::from_iter(versions.iter().map(|it| it.is_former)),
        [false, false]
    );
}

#[tokio::test]
async fn a_version_outlasts_the_erasure_of_a_former_parent_without_a_path() {
    let scene = TestEnv::unused();
    let lines = [
        "mkdir -p /old/a",
        "put /old/a/f good",
        "put /old/a/f bad",
        "mv /old/a /a",
    ];
    scene.run(&lines).await;
    // The erasure names the folder that was moved away.
    scene.minfs(&["rm", "-r", "--forever", "/old"]).await;
    let (_, log) = scene.json(&["log", "/a/f"]).await;
    let oldest = &log["versions"][0];
    assert_eq!(oldest.get("former_path"), Some(&Value::Null), "{log}");
    let at = oldest["at"].as_str().unwrap();
    scene.restored(&["--at", at, "/a/f", "--to", "/copy"]).await;
    assert_eq!(scene.cat("/copy").await, "good");
}

#[tokio::test]
async fn the_reversal_spares_the_author_of_an_undeleted_folder() {
    for path in ["/d", "/d/sub"] {
        let scene = TestEnv::unused();
        scene.run(&["mkdir -p /d/sub"]).await;
        let anna = scene.client_of("anna").await;
        anna.create("/d/sub/f", Kind::File).await.unwrap();
        scene.run(&["snapshot create then"]).await;
        scene
            .client_of("bert")
            .await
            .delete("/d/sub", true)
            .await
            .unwrap();
        let restored = scene.restored(&["--at", "then", "--by", "bert", path]).await;
        anna.create("/d/sub/later", Kind::File).await.unwrap();
        scene.run_printed(&restored["reverse"]).await;
        let names = anna.list("/d/sub").await.unwrap().into_iter().map(|it| it.name);
        assert_eq!(Vec::from_iter(names), ["later"], "{restored}");
    }
}
