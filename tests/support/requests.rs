//! Constructors for the requests of `MetaServerService`, which old clients use.

use minfs_proto::dfs::{
    CreateNodeRequest, DeleteNodeRequest, FileType, FinalizeWriteRequest, GetBlockLocationsRequest,
    GetBlockLocationsResponse,
};

/// Creates an empty file or a directory.
pub fn create(path: &str, kind: FileType) -> CreateNodeRequest {
    CreateNodeRequest {
        path: path.to_owned(),
        r#type: kind.into(),
    }
}

/// Deletes a file or a directory.
pub fn delete(path: &str, recursive: bool) -> DeleteNodeRequest {
    DeleteNodeRequest {
        path: path.to_owned(),
        recursive,
    }
}

/// Allocates blocks for `size` bytes. With the size 0, asks for the blocks that the file has.
pub fn locations(path: &str, size: i64) -> GetBlockLocationsRequest {
    GetBlockLocationsRequest {
        path: path.to_owned(),
        size,
        staged: false,
    }
}

/// Ends a write that is not staged.
pub fn finalize(path: &str, inode: u64, size: i64, md5: &str) -> FinalizeWriteRequest {
    FinalizeWriteRequest {
        path: path.to_owned(),
        inode,
        size,
        md5: md5.to_owned(),
        staged_block: 0,
    }
}

/// Returns the ids of the blocks in the answer to [`locations`].
pub fn block_ids(answer: &GetBlockLocationsResponse) -> Vec<u64> {
    Vec::from_iter(answer.block_locations.iter().map(|block| block.block_id))
}
