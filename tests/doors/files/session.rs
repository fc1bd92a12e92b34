//! Sessions, and changes in place.

use bytes::Bytes;
use futures::future::join_all;
use minfs_client::files::Patch;
use minfs_client::proto::v1::write_range::Source;
use minfs_client::proto::v1::{Handle, Time, Write, WriteRange};
use minfs_client::{Operation, Session};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::*;
use crate::servers::{EVENTUALLY, create};
use crate::support::wait::until;

/// Leads to `server`, but drops its answers while `is_deaf` is true. A connection that has lost one ends afterwards.
async fn proxy(server: String, is_deaf: watch::Receiver<bool>) -> String {
    async fn forward(
        mut client: TcpStream,
        server: String,
        mut is_deaf: watch::Receiver<bool>,
    ) -> io::Result<()> {
        let mut server = TcpStream::connect(server).await?;
        let (mut asked, mut to_client) = client.split();
        let (mut answered, mut to_server) = server.split();
        let answers = async {
            let mut buffer = vec![0; 64 * KIB];
            while let length @ 1.. = answered.read(&mut buffer).await? {
                if *is_deaf.borrow() {
                    let _ = is_deaf.wait_for(|is_deaf| !is_deaf).await;
                    break;
                }
                to_client.write_all(&buffer[..length]).await?;
            }
            Ok(())
        };
        tokio::select! {
            ended = answers => ended,
            ended = tokio::io::copy(&mut asked, &mut to_server) => ended.map(drop),
        }
    }
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, server.clone(), is_deaf.clone()));
        }
    });
    addr
}

fn write_to(cluster: &Cluster, path: &str) -> Write {
    let target = Some(path.into());
    let inode = cluster.node(path).inode;
    Write {
        file: Some(Handle { target, inode }),
        ..Write::default()
    }
}

#[tokio::test]
async fn a_change_happens_once_although_its_answer_is_lost() {
    let test = TestCluster::new().await;
    test.cluster.put("/log", Kind::File);
    let (deaf, is_deaf) = watch::channel(false);
    let options = Options {
        pinned: true,
        ..Options::default()
    };
    let client = connect(&proxy(test.cluster.addr.clone(), is_deaf).await, options).await;
    let session = Session::open(&client).await.unwrap();
    let append = |text: &'static str| {
        let mut write = write_to(&test.cluster, "/log");
        let source = Some(Source::Content(text.into()));
        write.ranges.push(WriteRange { offset: None, source });
        session.change(Operation::Write(write), Time::default())
    };
    let has_size = async |size| {
        let has_it = async || (test.cluster.node("/log").size == size).then_some(());
        until("the append has happened", EVENTUALLY, has_it).await;
    };

    // The client repeats the request.
    deaf.send_replace(true);
    let first = append("a");
    has_size(1).await;
    deaf.send_replace(false);
    first.await.unwrap();

    // A withdrawn step ends the request, and the fence brings the answer of the other step.
    deaf.send_replace(true);
    let second = append("b");
    let withdrawn = append("c");
    has_size(3).await;
    drop((withdrawn, append("never")));
    deaf.send_replace(false);
    second.await.unwrap();

    // The servers refuse a request with a malformed step as a whole.
    let malformed = session.change(
        create(&format!("/{}", "x".repeat(256)), Kind::File),
        Time::default(),
    );
    let reasons = join_all([malformed, append("d"), append("e")]).await.into_iter();
    let reasons: Vec<_> = reasons
        .map(|result| result.err().and_then(|error| error.reason()))
        .collect();
    assert_eq!(reasons, [Some(Reason::NameTooLong), None, None]);

    session.close().await;
    assert_eq!(
        append("f").await.unwrap_err().reason(),
        Some(Reason::SessionEnded)
    );
    assert_eq!(test.get("/log").await.unwrap(), b"abcde");
}

#[tokio::test]
async fn a_block_with_too_many_extents_or_covered_bytes_is_compacted() {
    let test = TestCluster::new().await;
    let mut expected = vec![1; 2 * BLOCK];
    test.put(&expected, "/f").await.unwrap();
    let session = Session::open(test.files.client()).await.unwrap();
    let commit = async |truncate, content| {
        let patch = Patch {
            write: Write {
                truncate,
                ..write_to(&test.cluster, "/f")
            },
            content,
            block_size: BLOCK as u64,
            ..Patch::default()
        };
        let staged = test.files.stage(&patch).await.unwrap();
        test.files.commit_patch(&session, &patch, staged).await.unwrap();
    };
    for round in 0..3 {
        let offsets = (0..50).map(|n| 1000 * n + 10 * round);
        offsets.clone().for_each(|offset| expected[offset] = 2);
        commit(
            None,
            offsets
                .map(|offset| (offset as u64, Bytes::from(vec![2])))
                .collect(),
        )
        .await;
    }
    assert_eq!(test.get("/f").await.unwrap(), expected);
    commit(Some(BLOCK as u64 + 5), Vec::new()).await;
    assert_eq!(test.get("/f").await.unwrap(), expected[..BLOCK + 5]);
    session.close().await;
}
