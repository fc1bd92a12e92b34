//! Tests the orders that tell DataServers to rewrite files.

use minfs_state::domain::command::Outcome;
use minfs_state::storage::testing::{join, plan_of};

use super::super::super::testing::{allocate, delete, finalize, mkdir};
use super::*;

impl Harness {
    /// Makes a file with a short block in the middle.
    fn join(&self, path: &str) {
        self.state.apply(join(path, &["/f", "/f"])).unwrap();
    }

    /// Sends a heartbeat, and returns the path of the file that the DataServer is told to rewrite.
    async fn rewrite_of(&self, n: u32) -> Option<String> {
        let mut orders = self.receive(heartbeat(n, vec![1])).await.unwrap();
        assert!(orders.len() <= 1, "{orders:?}");
        orders.pop().map(|order| match order {
            DataServerCommand::Rewrite { path } => path,
            other => panic!("{other:?}"),
        })
    }
}

#[actix::test]
async fn each_data_server_writes_one_file_anew_at_a_time() {
    let harness = Harness::new().with_three();
    harness.becomes(1, Role::Leader).await;
    let plan = plan_of(4, 1, &[1]);
    let allocated = harness.state.apply(allocate("/f", 3, Some(plan)));
    let Ok(Outcome::Allocated { inode, .. }) = allocated else {
        panic!("{allocated:?}")
    };
    harness.apply(finalize("/f", inode, 3));
    harness.apply(mkdir("/gone"));
    for path in ["/a", "/b", "/gone/x"] {
        harness.join(path);
    }
    harness.apply(delete("/gone"));

    assert_eq!(harness.rewrite_of(1).await.as_deref(), Some("/a"));
    assert_eq!(harness.rewrite_of(2).await.as_deref(), Some("/b"));
    for n in 1..=3 {
        assert_eq!(harness.rewrite_of(n).await, None, "{n}");
    }
    // The first file does not need a rewrite any more.
    harness.apply(delete("/a"));
    harness.join("/c");
    assert_eq!(harness.rewrite_of(1).await.as_deref(), Some("/c"));
    assert_eq!(harness.rewrite_of(3).await, None);
}
