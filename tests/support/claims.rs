//! Large files that take no space.

use minfs_client::{Client, Operation};
use minfs_proto::v1::{Compose, FilePart, Finalize, Part, part};

/// Makes a file of `size` bytes whose blocks nobody has written.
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

/// Makes the file `to` of `times` the content of `from`.
pub async fn repeat(client: &Client, from: &str, times: usize, to: &str) {
    let part = Some(part::Part::File(FilePart {
        file: Some(from.into()),
        ..FilePart::default()
    }));
    let compose = Compose {
        parts: vec![Part { part }; times],
        ..Compose::default()
    };
    client.compose(to, compose).await.unwrap();
}
