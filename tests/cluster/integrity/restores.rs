//! What is called sound can be read, and an undo never makes a file worse.

use std::fs;

use super::setup;
use super::site::Site;
use crate::support::blocks::{checked, content};
use crate::support::cluster::{EVENTUALLY, shared_turn};
use crate::support::minfs::{done, ended, got, minfs, put};

use crate::support::wait::until;

#[tokio::test(flavor = "multi_thread")]
async fn a_version_without_content_does_not_replace_a_readable_file() {
    let _turn = shared_turn();
    let mut site = Site::start(setup(), None).await;
    let servers = site.cluster.servers();
    let local = site.cluster.dir().join("local");
    let save = |seed| {
        fs::write(&local, content(seed, 400_000)).unwrap();
        put(&servers, &local, "/f");
    };
    save(1);
    site.data.healthy(&site.client, EVENTUALLY).await;
    for n in 0..site.data.len() {
        site.data
            .blocks(n)
            .values()
            .for_each(|file| fs::remove_file(file).unwrap());
    }
    until("the leader knows of the loss", EVENTUALLY, async || {
        checked(&site.client).await.filter(|counts| counts.missing == 1)
    })
    .await;
    save(2);

    let restored = ended(
        minfs(&servers, &["restore", "--no-verify", "/f"])
            .spawn()
            .unwrap(),
        "restore",
    );
    let said = String::from_utf8_lossy(&restored.stderr);
    assert!(
        !restored.status.success() && said.contains("so the file is kept"),
        "{restored:?}"
    );
    assert!(got(&servers, "/f") == content(2, 400_000));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_version_with_damage_that_nobody_has_found_does_not_replace_a_readable_file() {
    let _turn = shared_turn();
    let mut site = Site::start(setup(), None).await;
    let servers = site.cluster.servers();
    let local = site.cluster.dir().join("local");
    let ways: [(&str, &[&str]); 3] = [
        ("/last", &["restore", "/last"]),
        ("/at", &["restore", "--at", "then", "/at"]),
        ("/bucket/f", &["restore", "--at", "then", "--in-place", "/bucket"]),
    ];
    let save = |seed| {
        fs::write(&local, content(seed, 400_000)).unwrap();
        for (path, _) in ways {
            put(&servers, &local, path);
        }
    };
    save(1);
    done(&servers, &["snapshot", "create", "then"]);
    site.data.healthy(&site.client, EVENTUALLY).await;
    site.plant(|_, _| true).await;
    save(2);
    for (path, arguments) in ways {
        let restored = ended(minfs(&servers, arguments).spawn().unwrap(), "restore");
        let said = String::from_utf8_lossy(&restored.stderr);
        assert!(
            !restored.status.success() && said.contains("so the file is kept"),
            "{restored:?}"
        );
        assert!(got(&servers, path) == content(2, 400_000));
    }
}
