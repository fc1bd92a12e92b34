//! Many small files at once: they share requests to the MetaServers and calls to the DataServers.

use minfs_proto::blocks::MAX_INLINE_BYTES;

use super::*;

impl TestCluster {
    async fn busy() -> Self {
        let options = TransferOptions {
            jobs: 64,
            pause: Duration::from_millis(1),
            ..TransferOptions::default()
        };
        Self::with(64 * KIB, options).await
    }
}

#[tokio::test]
async fn small_files_share_requests_and_calls() {
    let test = TestCluster::busy().await;
    // These servers refuse the content of smaller files. Whatever shares a request with such a file is sent again alone.
    let mut files = many(50);
    for (_, content) in &mut files {
        content.extend([0; MAX_INLINE_BYTES]);
    }
    for stored in test.put_all(&files).await {
        assert_eq!(stored.unwrap().under_replicated_blocks, 0);
    }
    assert_same(&files, test.read_all(&files).await);
    let requests = test.meta.asked().len();
    assert!(
        requests < 30,
        "{requests} requests for 50 files that are written and read"
    );
    let calls: Vec<usize> = test.data.iter().flat_map(|server| server.calls()).collect();
    assert_eq!(calls.iter().sum::<usize>(), 100);
    assert!(calls.len() < 30, "{calls:?}");
}

#[tokio::test]
async fn old_data_servers_get_one_block_at_a_time() {
    let test = TestCluster::busy().await;
    test.data.iter().for_each(DataServer::becomes_old);
    let files = many(20);
    for stored in test.put_all(&files).await {
        assert_eq!(stored.unwrap().under_replicated_blocks, 0);
    }
    assert_same(&files, test.read_all(&files).await);
    assert_eq!(
        test.data
            .iter()
            .map(|server| server.written().len())
            .sum::<usize>(),
        20
    );
}

#[tokio::test]
async fn one_block_of_a_call_can_fail_alone() {
    let test = TestCluster::busy().await;
    let files = many(30);
    // Some blocks are refused by the first DataServer, and written through another one.
    test.data[0].fail_writes([1, 2, 3].map(|_| DataFault::Refuse(Code::Internal)));
    for stored in test.put_all(&files).await {
        stored.unwrap();
    }
    // The first DataServer has lost a block, and another one is too short there.
    let [lost, short] = [3, 4].map(|n| test.cluster.blocks(&files[n].0)[0].id);
    test.data[0].forget(lost);
    test.data[0].keep(short, bytes::Bytes::from_static(b"short"));
    assert_same(&files, test.read_all(&files).await);
}

/// The MetaServer applies a request, and its answer is lost. The request is repeated with its id.
#[tokio::test]
async fn a_lost_answer_is_asked_for_again() {
    let test = TestCluster::busy().await;
    let files = many(30);
    test.meta.fail_next((0..6).map(|n| match n % 2 {
        0 => Fault::ExecutedButUnknown,
        _ => Fault::Lost,
    }));
    for stored in test.put_all(&files).await {
        stored.unwrap();
    }
    assert_eq!(test.cluster.paths().len(), 30);
    assert_same(&files, test.read_all(&files).await);
}

#[tokio::test]
async fn every_waiting_file_is_told_when_no_server_answers() {
    let mut test = TestCluster::busy().await;
    test.files.client = test.files.client.with_timeout(Duration::from_secs(2));
    test.meta.fail_always(Fault::Unavailable { leader: None });
    let begun = std::time::Instant::now();
    for stored in test.put_all(&many(20)).await {
        let error = stored.unwrap_err();
        std::assert_matches!(error, TransferError::Meta(Error::Unavailable(_)));
    }
    assert!(begun.elapsed() < Duration::from_secs(4), "{:?}", begun.elapsed());
}
