//! Nothing outside the destination changes, whatever links it has, and whenever they appear.

use std::fs;
use std::io::Cursor;
use std::os::unix::fs::symlink;

use minfs_client::files::{Content, Destination};
use minfs_client::proto::v1::Condition;
use minfs_client::{Kind, Replace};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::Scene;
use super::User::Root;
use super::tree::{self, Tree, assert_same};

/// Makes `outside` and `source`, on both sides. Returns the two trees `outside`.
async fn outside_and_source(scene: &Scene) -> [Tree; 2] {
    let script =
        "mkdir -p outside/d source/d; echo keep | tee outside/f outside/d/f; chmod 700 outside/d outside/f
        echo new | tee source/f source/d/f source/dangling; head -c 300000 /dev/zero > source/large";
    scene.shell(Root, script);
    scene.done(Root, "cp -a outside source :").await;
    [scene.tree("outside").await, scene.tree(":outside").await]
}

async fn assert_untouched(scene: &Scene, before: &[Tree; 2], what: &str) {
    assert_same(&scene.tree("outside").await, &before[0], what);
    assert_same(&scene.tree(":outside").await, &before[1], what);
}

#[tokio::test]
async fn links_in_the_destination_are_replaced_or_refused() {
    let scene = Scene::start().await;
    let before = outside_and_source(&scene).await;
    let new = scene.tree("source").await;
    let links = "rm -rf to; mkdir to; cd to; ln -s ../outside/f f; ln -s ../outside/d d
        ln -s ../outside/d large; ln -s ../outside/missing dangling";
    // A directory does not replace a link without --delete: exit code 4, or 8 for a local one.
    for (line, to, code, arrived) in [
        ("cp -r source/. :to", ":to", 4, &["f", "large", "dangling"][..]),
        ("cp -a :source/. :to", ":to", 4, &["f", "large", "dangling"]),
        ("cp -a :source/. to", "to", 8, &["f", "large", "dangling"]),
        ("cp -rn source/. :to", ":to", 4, &[]),
        ("sync source :to", ":to", 4, &["f", "large", "dangling"]),
        ("sync :source to", "to", 4, &["f", "large", "dangling"]),
        ("cp source/f source/dangling :to", ":to", 0, &["f", "dangling"]),
        ("put source/dangling @to", ":to", 0, &["dangling"]),
        ("get @source/[fl]* to", "to", 0, &["f", "large"]),
    ] {
        scene.shell(Root, links);
        scene.done(Root, "sync --delete to :to").await;
        let output = scene.run(Root, line).await;
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        for (path, entry) in scene.tree(to).await.iter().skip(1) {
            if arrived.contains(&path.to_str().unwrap()) {
                assert_eq!(entry.content, new[path].content, "{line}: {path:?}");
            } else {
                std::assert_matches!(entry.content, tree::Content::Link(_), "{line}: {path:?}");
            }
        }
        assert_untouched(&scene, &before, line).await;
    }

    // Another name of a file outside, which differs from its source only by the mode.
    scene.shell(
        Root,
        "mkdir hard same; ln outside/f hard/f; cp -p outside/f same; chmod 666 same/f",
    );
    scene.done(Root, "sync same :same").await;
    scene.done(Root, "sync :same hard").await;
    assert_same(&scene.tree("hard").await, &scene.tree("same").await, "hard link");
    assert_untouched(&scene, &before, "hard link").await;
}

#[tokio::test]
async fn a_link_that_appears_after_the_look_at_a_name_is_not_followed() {
    let scene = Scene::start().await;
    let before = outside_and_source(&scene).await;
    let client = scene.client();
    let path = scene.remote("name");
    let path = path.as_str();
    client.create(path, Kind::File).await.unwrap();
    let file = client.stat_link(path).await.unwrap();
    for (seen, condition) in [
        (None, None),
        (Some(&file), None),
        (None, Some(Condition::MISSING)),
    ] {
        for (to, size) in [
            ("outside/f", 1),
            ("outside/missing", 1),
            ("outside/f", 300_000),
            ("outside/missing", 300_000),
        ] {
            let _ = client.delete(path, false).await;
            client.create_link(path, to).await.unwrap();
            let mut content = Content::new(Box::new(Cursor::new(vec![1; size])), Some(size as u64), "new");
            content.condition = condition;
            let destination = Destination::entry(path.into(), seen);
            let put = scene.files.put_to(content, &destination, &|_| ()).await;
            let what = format!("{seen:?}, {condition:?}, {to}, {size}: {put:?}");
            // The blocks of a large file were allocated for the other place.
            assert_eq!(put.is_ok(), size == 1 && condition.is_none(), "{what}");
            assert_untouched(&scene, &before, &what).await;
        }
    }
}

#[tokio::test]
async fn links_that_come_and_go_during_a_copy_are_not_followed() {
    let scene = Scene::start().await;
    let before = outside_and_source(&scene).await;
    scene.shell(
        Root,
        "for i in $(seq 20); do echo $i > source/d/$i; done; mkdir spare",
    );
    scene.done(Root, "cp -a source spare :").await;
    let client = scene.client();
    for (round, (line, is_local)) in [
        ("sync --delete :source to", true),
        ("cp -a :source/. to", true),
        ("sync --delete source :to", false),
        ("cp -a source/. :to", false),
        ("sync --delete :source :to", false),
    ]
    .repeat(3)
    .into_iter()
    .enumerate()
    {
        scene.shell(
            Root,
            "rm -rf to; mkdir -p to/d; touch to/d/extra; cp -p source/f to; chmod 666 to/f",
        );
        scene.done(Root, "sync --delete to :to").await;
        let names = ["d", "f"].map(|name| {
            [
                format!("to/{name}"),
                format!("spare/{name}{round}"),
                format!("outside/{name}"),
            ]
        });
        let names = names.map(|names| names.map(|name| scene.remote(&name)));
        for [_, link, outside] in &names {
            symlink(outside, link).unwrap();
            client.create_link(link.as_str(), outside).await.unwrap();
        }
        let exchange = async {
            for [name, link, _] in names.iter().cycle() {
                // The copy may have deleted the name.
                if is_local {
                    let _ = renameat_with(CWD, name, CWD, link, RenameFlags::EXCHANGE);
                    tokio::task::yield_now().await;
                } else {
                    let _ = client
                        .rename(name.as_str(), link.as_str(), Replace::Exchange)
                        .await;
                }
            }
        };
        tokio::select! {
            output = scene.run(Root, line) => assert!(output.status.code().is_some_and(|code| code <= 8), "{output:?}"),
            () = exchange => (),
        }
        assert_untouched(&scene, &before, line).await;
    }
}

#[tokio::test]
async fn a_tree_is_not_copied_over_itself() {
    let scene = Scene::start().await;
    let script = "mkdir -p p/new/deep p/twice/twice p2; echo 1 | tee p/new/a p/twice/twice/a p2/a
        ln -s p/new to-new; ln -s p2/../p to-p; ln -s a p/new/to-a; ln -s ../p2 p/out";
    scene.shell(Root, script);
    scene.done(Root, "cp -a p p2 to-new to-p :").await;
    let before = scene.tree(":p").await;
    for line in [
        "sync --delete :p/new :p",
        "sync --delete -n :p/new/deep :p/",
        "sync --delete :to-new :p",
        "sync --delete :p/new :to-p",
        "sync --delete :p/new :p/new/..",
        "sync --delete :p/new minfs:/",
        "sync --delete :p :to-new",
        "sync :p/twice :p",
        "cp -r :p :to-new",
        "cp -r :to-p/ :p/new/copy",
        "cp :p/new/a :to-new/a",
        "cp -r :p/new/to-a :p/new/a",
    ] {
        let output = scene.run(Root, line).await;
        assert_eq!(output.status.code(), Some(2), "{line}: {output:?}");
        assert_same(&scene.tree(":p").await, &before, line);
    }
    // These lose nothing. The last deletes the link by which its source is named.
    for line in [
        "sync --delete :p :to-p",
        "sync :p/new :p",
        "cp -r :to-new/ :copy",
        "sync --delete :p/out :p",
    ] {
        scene.done(Root, line).await;
    }
    assert_same(
        &scene.tree(":p").await,
        &scene.tree(":p2").await,
        "through a link",
    );
    assert!(scene.tree(":copy").await.contains_key(std::path::Path::new("a")));
}

#[tokio::test]
async fn a_link_or_pipe_that_the_user_names_is_written_to() {
    let scene = Scene::start().await;
    scene.shell(Root, "echo old > f; echo new > new; ln -s f link; mkfifo pipe");
    scene.done(Root, "cp -a f link :").await;
    scene.done(Root, "cp new :link").await;
    scene.done(Root, "cp :f link").await;
    assert_eq!(scene.shell(Root, "cat f; readlink link"), "new\nf\n");
    // Nothing but the content is printed.
    for line in ["get @f /dev/stdout", "cp :f /dev/stdout"] {
        assert_eq!(scene.done(Root, line).await, "new\n");
    }
    for (write, read) in [
        ("get @f pipe", "put pipe @g"),
        ("cp :f pipe", "cp pipe :g"),
        ("get @f pipe", "append pipe @g"),
    ] {
        tokio::join!(scene.done(Root, write), scene.done(Root, read));
    }
    assert_eq!(scene.done(Root, "cat @g").await, "new\nnew\n");
    scene.done(Root, "put /dev/null @g").await;
    scene.done(Root, "get @f /dev/null").await;
    assert_eq!(scene.done(Root, "cat @g").await, "");
    assert_eq!(scene.run(Root, "get @f /dev/full").await.status.code(), Some(8));
    assert!(!fs::metadata(scene.local("pipe")).unwrap().is_file());
}
