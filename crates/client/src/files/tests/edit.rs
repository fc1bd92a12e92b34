//! Changes of a part of a file.

use super::*;

const BLOCK: usize = 64 * KIB;

impl TestCluster {
    /// All blocks but the last one are full, so old clients find every byte.
    fn assert_even(&self) {
        let blocks = self.cluster.blocks("/f");
        let (last, before) = blocks.split_last().unwrap();
        assert!(
            before.iter().all(|block| block.size == BLOCK as u64),
            "{blocks:?}"
        );
        assert!(last.size > 0);
    }
}

#[tokio::test]
async fn a_pipe_is_appended() {
    let mut test = TestCluster::with_short_timeouts().await;
    test.files.part = 4 * BLOCK as u64;
    let (first, second) = (bytes(100), bytes(10 * BLOCK));
    test.put(&first, "/f").await.unwrap();
    let pipe = Content::new(Box::new(io::Cursor::new(second.clone())), None, "pipe");
    test.files.append(pipe, "/f", &|_| ()).await.unwrap();
    assert!(test.get("/f").await.unwrap() == [first, second].concat());
    test.assert_even();
}
