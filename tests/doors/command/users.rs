//! `user` and `token`. Secrets go to stdout or to a file, and nowhere else.

use std::os::unix::fs::PermissionsExt;

use minfs_client::{Token, TokenLimit};

use super::*;
use crate::process::{command, stdout};

async fn keys(scene: &TestEnv) -> usize {
    let users = scene.client().await.users().await.unwrap();
    users.iter().map(|user| user.keys.len()).sum()
}

/// As a gateway gets it.
async fn secret_of(scene: &TestEnv, key: &str) -> String {
    let gateway = scene.client().await.acting_for("anna");
    gateway.key(key).await.unwrap().secret
}

#[tokio::test]
async fn users_get_rights_and_lose_them() {
    let scene = TestEnv::unused();
    for arguments in [
        &["user", "add", "anna", "--uid", "7", "--groups", "8,9"][..],
        &["user", "grant", "anna", "write", "/a"],
        &["user", "grant", "anna", "administer", "/b"],
        &["user", "revoke", "anna", "/a"],
    ] {
        let done = scene.minfs(arguments).await;
        assert_eq!(done, (Exit::Ok, String::new()), "{arguments:?}");
    }
    let (_, printed) = scene.minfs(&["user", "list"]).await;
    // The first one is `admin`.
    let words: Vec<_> = lines(&printed)[2].split_whitespace().collect();
    assert_eq!(words, ["anna", "7", "administer", "/b", "-"]);
    let (_, listed) = scene.json(&["user", "list"]).await;
    assert_eq!(listed["users"][1]["groups"], json!([8, 9]));
    assert_eq!(
        listed["users"][1]["grants"],
        json!([{"path": "/b", "right": "administer"}])
    );

    let (exit, _) = scene.minfs(&["user", "delete", "bert"]).await;
    assert_eq!(exit, Exit::NotFound);
}

#[tokio::test]
async fn a_secret_is_in_no_document() {
    let scene = TestEnv::unused();
    scene.minfs(&["user", "add", "anna"]).await;
    let (exit, refused) = scene.json(&["user", "key", "anna"]).await;
    assert_eq!((exit, &refused["error"]["kind"]), (Exit::Usage, &json!("usage")));
    assert_eq!(keys(&scene).await, 0, "no key was made in vain");

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("secret");
    let to = path.to_str().unwrap();
    let (exit, made) = scene.json(&["user", "key", "anna", "--to", to]).await;
    assert_eq!(exit, Exit::Ok);
    let secret = secret_of(&scene, made["key"].as_str().unwrap()).await;
    let written = fs::read_to_string(&path).unwrap();
    assert_eq!(written.trim(), secret);
    assert!(!made.to_string().contains(&secret));
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);

    let (exit, _) = scene.minfs(&["user", "token", "anna", "--to", to]).await;
    assert_eq!(exit, Exit::LocalIo, "no file is replaced");
    assert_eq!(keys(&scene).await, 1);
}

#[tokio::test]
async fn a_token_is_made_with_a_new_key_and_narrowed_without_a_server() {
    let scene = TestEnv::unused();
    scene.minfs(&["user", "add", "anna"]).await;
    let (_, printed) = scene.minfs(&["user", "token", "anna"]).await;
    let token: Token = printed.parse().unwrap();
    let secret = secret_of(&scene, token.key()).await;
    assert!(token.is_made_with(&secret));

    let server = scene.cluster.addr.clone();
    drop(scene);
    let mut narrow = command(
        &server,
        &[
            "token",
            "narrow",
            "--below",
            "/a/./b",
            "--read-only",
            "--for",
            "1h",
        ],
    );
    let output = narrow.env("MINFS_TOKEN", token.to_string()).output().unwrap();
    let narrowed: Token = stdout(&output).parse().unwrap();
    assert!(narrowed.is_made_with(&secret));
    let limits = narrowed.limits();
    assert_eq!(
        limits[..2],
        [TokenLimit::Below("/a/b".into()), TokenLimit::ReadOnly]
    );
    std::assert_matches!(limits[2], TokenLimit::Until(_));
}
