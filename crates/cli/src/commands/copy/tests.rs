//! Tests the progress bar of a copy. `tests/doors` tests the copied files.

use std::ffi::OsString;
use std::fs;

use indicatif::ProgressBar;
use minfs_client::testing::{Cluster, DataServer};
use minfs_client::{Client, Options, Source};
use tempfile::TempDir;

use super::*;
use crate::shared::content;
use crate::shared::terminal::progress::tests::Terminal;

#[tokio::test]
async fn all_files_are_expected_while_the_first_one_is_copied() {
    let cluster = Cluster::default();
    let root = TempDir::new().unwrap();
    let server = cluster.serve();
    let data = DataServer::start_for(&cluster, 3);
    let local = root.path().join("t");
    fs::create_dir_all(local.join("below")).unwrap();
    for name in ["a", "b", "below/c"] {
        fs::write(local.join(name), [b'x'; 1000]).unwrap();
    }
    let source = Source::servers(&server.addr).unwrap();
    let client = Client::connect(source, Options::default()).await.unwrap();
    let files = content::files(&client, 1);
    let copying = |bar: &ProgressBar| {
        let progress = Progress::with_bar(bar.clone());
        Copying::new(
            &files,
            &files,
            Existing::Replace,
            AtOnce {
                jobs: Some(1),
                bandwidth: Bandwidth::default(),
            },
            progress,
        )
    };
    let typed = |path: &OsString| PathArgument::parse(path).unwrap();
    let here = local.into_os_string();
    let there = OsString::from("minfs:/t");
    let back = root.path().join("back").into_os_string();
    for (from, to) in [(&here, &there), (&there, &back)] {
        let bar = Terminal::default().bar();
        let copying = copying(&bar);
        let task = copying.plan(&typed(from), &typed(to), None, true).await.unwrap();
        // Stall the first file: the DataServers wait for another request, which never arrives.
        data.iter().for_each(|server| server.gate(2));
        let mut report = Report::default();
        let expected = async {
            while bar.length() != Some(3000) {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            () = copying.run([task].into(), &mut report) => panic!("no DataServer has answered"),
            () = expected => (),
        }
        assert_eq!(bar.position(), 0);
        data.iter().for_each(|server| server.gate(0));
        let task = copying.plan(&typed(from), &typed(to), None, true).await.unwrap();
        copying.run([task].into(), &mut report).await;
        assert_eq!(bar.position(), 3000);
        // Supply the directory's total size, which real servers maintain themselves.
        cluster.set_size("/t", 3000, "");
    }
}
