//! Constructors for raw requests, mostly those of `MetaServerService`, which old clients use.

use minfs_proto::dfs::{
    CreateNodeRequest, DeleteNodeRequest, FileType, FinalizeWriteRequest, GetBlockLocationsRequest,
    GetBlockLocationsResponse, GetNodeInfoRequest, ListDirectoryRequest,
};
use minfs_proto::v1::{self, operation::Operation};

/// A request of `FileSystem` whose operations succeed or fail independently.
pub fn change(operations: impl IntoIterator<Item = Operation>) -> v1::ChangeRequest {
    let operations = operations
        .into_iter()
        .map(|it| v1::Operation { operation: Some(it) });
    v1::ChangeRequest {
        operations: operations.collect(),
        atomic: false,
    }
}

/// Gives `message` a request id, with which a server recognizes a repetition.
pub fn with_id<T>(id: &str, message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let id = id.parse().unwrap();
    request.metadata_mut().insert("minfs-request-id", id);
    request
}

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

pub fn stat(path: &str) -> GetNodeInfoRequest {
    GetNodeInfoRequest { path: path.into() }
}

pub fn list(path: &str) -> ListDirectoryRequest {
    ListDirectoryRequest { path: path.into() }
}

/// A whole file as a part of a `Compose`.
pub fn whole_file(path: &str) -> v1::Part {
    let file = v1::FilePart {
        file: Some(path.into()),
        ..Default::default()
    };
    let part = Some(v1::part::Part::File(file));
    v1::Part { part }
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
