//! Names the kind of a `Change` for the metrics, and estimates its memory.

use minfs_proto::v1::ChangeRequest;
use minfs_proto::v1::operation::Operation as O;

/// The kinds of operations, and several in one request.
pub(in crate::actors::gateway) const OPERATIONS: [&str; 22] = [
    "create",
    "delete",
    "rename",
    "set_attributes",
    "set_rules",
    "set_replicas",
    "copy",
    "restore",
    "create_snapshot",
    "delete_snapshot",
    "allocate",
    "abandon",
    "finalize",
    "compose",
    "delete_forever",
    "forget_change",
    "put",
    "require",
    "move_inside",
    "delete_object",
    "delete_version",
    SEVERAL,
];

const SEVERAL: &str = "several";

/// One of [`OPERATIONS`]. `None`: the request has no operation.
pub(super) fn kind_of(request: &ChangeRequest) -> Option<&'static str> {
    Some(match request.operations.as_slice() {
        [] => return None,
        [single] => match single.operation.as_ref()? {
            O::Create(_) => "create",
            O::Delete(_) => "delete",
            O::Rename(_) => "rename",
            O::SetAttributes(_) => "set_attributes",
            O::SetRules(_) => "set_rules",
            O::SetReplicas(_) => "set_replicas",
            O::Copy(_) => "copy",
            O::Restore(_) => "restore",
            O::CreateSnapshot(_) => "create_snapshot",
            O::DeleteSnapshot(_) => "delete_snapshot",
            O::Allocate(_) => "allocate",
            O::Abandon(_) => "abandon",
            O::Finalize(_) => "finalize",
            O::Compose(_) => "compose",
            O::DeleteForever(_) => "delete_forever",
            O::ForgetChange(_) => "forget_change",
            O::Put(_) => "put",
            O::Require(_) => "require",
            O::MoveInside(_) => "move_inside",
            O::DeleteObject(_) => "delete_object",
            O::DeleteVersion(_) => "delete_version",
        },
        _ => SEVERAL,
    })
}

/// About the bytes that a request takes as structs until it is answered, beside those of its message.
pub(super) fn memory_for(request: &ChangeRequest, block_size: u64) -> usize {
    const OPERATION: usize = 512;
    const ELEMENT: usize = 96;
    const BLOCK: usize = 400;
    /// More are refused.
    const MAX_BLOCKS: u64 = 1 << 17;
    let (mut elements, mut blocks) = (0, 0_u64);
    for operation in request
        .operations
        .iter()
        .filter_map(|operation| operation.operation.as_ref())
    {
        let attributes = match operation {
            O::Create(create) => &create.attributes,
            O::SetAttributes(set) => &set.attributes,
            O::Finalize(finalize) => &finalize.attributes,
            O::Put(put) => &put.attributes,
            O::Compose(compose) => {
                elements += compose.parts.len();
                &compose.attributes
            }
            O::Allocate(allocate) => {
                blocks = blocks.saturating_add(allocate.size / block_size);
                &None
            }
            _ => &None,
        };
        let names = attributes
            .iter()
            .map(|change| change.set_extended.len() + change.remove_extended.len());
        elements += names.sum::<usize>();
    }
    request.operations.len() * OPERATION + elements * ELEMENT + blocks.min(MAX_BLOCKS) as usize * BLOCK
}
