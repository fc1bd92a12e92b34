//! Creates large files that exist only in the metadata, and therefore take no disk space on DataServers.

use minfs_client::{Client, Operation};
use minfs_proto::v1::{Compose, Finalize};

/// Creates a file of `size` bytes by allocating its blocks and finalizing the write, without sending any data.
pub async fn claim(client: &Client, path: &str, size: u64) {
    let allocated = client.allocate(path, size).await.unwrap();
    let finalize = Finalize {
        target: Some(path.into()),
        inode: allocated.inode,
        first_block: allocated.blocks[0].id,
        size,
        ..Finalize::default()
    };
    client.change(Operation::Finalize(finalize)).await.unwrap();
}

/// Creates the file `to`, whose content is the content of `from` repeated `times` times.
pub async fn repeat(client: &Client, from: &str, times: usize, to: &str) {
    let compose = Compose {
        parts: vec![super::requests::whole_file(from); times],
        ..Compose::default()
    };
    client.compose(to, compose).await.unwrap();
}
