//! Changes of a part of a file.

use super::*;

const BLOCK: usize = 64 * KIB;

#[tokio::test]
async fn a_pipe_is_appended() {
    let mut test = TestCluster::with_short_timeouts().await;
    test.files.part = 4 * BLOCK as u64;
    let first = bytes(100);
    let second = bytes(10 * BLOCK);
    test.put(&first, "/f").await.unwrap();
    let pipe = Content::new(Box::new(io::Cursor::new(second.clone())), None, "pipe");
    test.files.append(pipe, "/f", &|_| ()).await.unwrap();
    assert!(test.get("/f").await.unwrap() == [first, second].concat());
    assert_even(&test.cluster.blocks("/f"), BLOCK);
}
