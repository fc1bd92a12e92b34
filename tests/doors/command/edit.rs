//! `append`, `truncate`, `join`, and `rm --forever`.

use futures::stream::{self, StreamExt};

use super::*;

#[tokio::test]
async fn a_part_of_a_file_changes() {
    let scene = TestEnv::new();
    let one = scene.write("one", "one ");
    let two = scene.write("two", "two");
    let (exit, printed) = scene.minfs(&["append", &one, "/f"]).await;
    assert_eq!((exit, printed.as_str()), (Exit::Ok, "/f: 4 bytes\n"));
    let (_, printed) = scene.json(&["append", &two, "/f"]).await;
    assert_eq!(printed, json!({"path": "/f", "size": 7}));
    assert_eq!(scene.minfs(&["cat", "/f"]).await.1, "one two");

    let (_, printed) = scene.minfs(&["truncate", "-s", "3", "/f"]).await;
    assert_eq!(printed, "/f: 3 bytes\n");

    scene.minfs(&["put", &two, "/g"]).await;
    let (exit, printed) = scene.minfs(&["join", "/g", "/f", "/both"]).await;
    assert_eq!((exit, printed.as_str()), (Exit::Ok, "/both: 6 bytes\n"));
    assert_eq!(scene.minfs(&["cat", "/both"]).await.1, "twoone");
    assert_eq!(
        scene.minfs(&["join", "/g", "/missing", "/x"]).await.0,
        Exit::NotFound
    );
}

/// Runs coreutils' `truncate`. Returns whether it succeeds.
fn truncate(arguments: &[&str]) -> bool {
    let output = std::process::Command::new("truncate").args(arguments).output();
    output.unwrap().status.success()
}

#[tokio::test]
async fn truncate_gives_the_bytes_that_coreutils_gives() {
    let scene = TestEnv::new();
    let numbers = ["0", "010", "1024", "1500", "2K", "K"];
    let relations = ["", "+", "-", "<", ">", "/", "%"];
    let regular = relations
        .iter()
        .flat_map(|relation| numbers.map(|number| format!("{relation}{number}")));
    let odd = [
        "2k",
        "1KB",
        "2kB",
        "3KiB",
        "",
        "+",
        " 5",
        "5 ",
        "< 5",
        "+ 5",
        "<+5",
        "++5",
        "+-5",
        "0x10",
        "1.5K",
        "1B",
        "1b",
        "1Ki",
        "1KIB",
        "1Kb",
        "1p",
        "é",
        "-1M",
        "<1g",
        "<1TB",
        "/1P",
        "<7E",
        "<8E",
        "1Y",
        "+9223372036854775807",
        "99999999999999999999",
    ];
    let compare = async |(n, size): (usize, String)| {
        let name = n.to_string();
        let remote = format!("/{n}");
        let local = scene.write(&name, &"0123456789".repeat(150));
        scene.minfs(&["put", &local, &remote]).await;
        let done = parse(&["truncate", "-s", &size, &remote]).is_ok()
            && scene.minfs(&["truncate", "-s", &size, &remote]).await.0 == Exit::Ok;
        // The sizes that only the common grammar has.
        let same = match size.as_str() {
            "5 " => "5",
            "1.5K" => "1536",
            "1B" | "1b" => "1",
            "1Ki" | "1KIB" => "1K",
            size => size,
        };
        assert_eq!(done, truncate(&["-s", same, &local]), "{size:?}");
        assert_eq!(scene.cat(&remote).await, scene.read(&name), "{size:?}");
    };
    let sizes = regular.chain(odd.map(str::to_owned)).enumerate();
    stream::iter(sizes).for_each_concurrent(16, compare).await;
}

#[tokio::test]
async fn truncate_creates_a_missing_file_as_coreutils_does() {
    let scene = TestEnv::new();
    for (name, size) in [("a", "0"), ("b", "+1500"), ("c", "-5"), ("d", "%4K")] {
        let local = scene.local(name);
        let remote = format!("/{name}");
        assert_eq!(
            scene.minfs(&["truncate", "-c", "-s", size, &remote]).await.0,
            Exit::Ok
        );
        assert_eq!(scene.minfs(&["stat", &remote]).await.0, Exit::NotFound);
        assert!(truncate(&["-s", size, &local]));
        let (_, printed) = scene.json(&["truncate", "-s", size, &remote]).await;
        assert_eq!(printed, json!({"path": remote, "size": scene.read(name).len()}));
        assert_eq!(scene.cat(&remote).await, scene.read(name), "{size}");
    }
    assert_eq!(
        scene.minfs(&["truncate", "-s", "1", "/no/f"]).await.0,
        Exit::NotFound
    );
    assert_eq!(scene.minfs(&["truncate", "-s", "1", "/"]).await.0, Exit::Mistake);
}

#[tokio::test]
async fn what_is_deleted_forever_does_not_come_back() {
    let scene = TestEnv::unused();
    let local = scene.write("f", "secret");
    for delete in [true, false] {
        scene.minfs(&["put", &local, "/f"]).await;
        if delete {
            assert_eq!(scene.minfs(&["rm", "/f"]).await.0, Exit::Ok);
        }
        assert_eq!(scene.minfs(&["rm", "--forever", "/f"]).await.0, Exit::Ok);
        assert_eq!(scene.minfs(&["restore", "/f"]).await.0, Exit::NotFound);
        assert_eq!(scene.minfs(&["rm", "--forever", "/f"]).await.0, Exit::NotFound);
    }
}

#[tokio::test]
async fn an_erasure_is_literal_follows_renames_and_fails_beside_a_copy() {
    let scene = TestEnv::unused();
    scene.begin_with(&[("a1", "precious"), ("key", "secret"), ("other", "text")]);
    assert_eq!(scene.minfs(&["rm", "--forever", "/a[1]"]).await.0, Exit::NotFound);
    assert_eq!(
        scene.minfs(&["rm", "--forever", "--glob", "/a[1]"]).await.0,
        Exit::Ok
    );
    assert_eq!(scene.minfs(&["stat", "/a1"]).await.0, Exit::NotFound);

    let then = scene.now().await;
    scene.minfs(&["mv", "/key", "/leaked"]).await;
    scene.minfs(&["cp", "minfs:/leaked", "minfs:/copy"]).await;
    assert_eq!(
        scene.minfs(&["rm", "-n", "--forever", "/leaked"]).await.0,
        Exit::Mistake
    );
    assert_eq!(scene.minfs(&["cat", "--at", &then, "/key"]).await.1, "secret");
    let error = scene
        .client()
        .await
        .delete_forever("/leaked", false)
        .await
        .unwrap_err();
    assert!(error.to_string().ends_with("is also in /copy"), "{error}");
    assert_eq!(
        scene.minfs(&["cat", "--at", &then, "/key"]).await.0,
        Exit::NotFound
    );
    assert_eq!(scene.minfs(&["rm", "--forever", "/copy"]).await.0, Exit::Ok);
    assert_eq!(scene.minfs(&["cat", "--at", &then, "/other"]).await.1, "text");
}
