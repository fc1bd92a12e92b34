//! Determines the metrics label of a `Change` request, and estimates how much memory the request needs.

use minfs_proto::v1::operation::Operation as O;
use minfs_proto::v1::{Allocate, ChangeRequest, Operation, Stage};

/// The metrics labels: one for each kind of operation, and one for requests with several operations.
pub(in crate::gateway) const OPERATIONS: [&str; 28] = [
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
    "configure_bucket",
    "change_version",
    "open_session",
    "stage",
    "write",
    "link",
    SEVERAL,
];

const SEVERAL: &str = "several";

/// Returns the label from [`OPERATIONS`] for a request, or `None` if it has no valid operation.
pub(super) fn kind_of(request: &ChangeRequest) -> Option<&'static str> {
    Some(match request.operations.as_slice() {
        [] => return None,
        [single] => match single.operation.as_ref()? {
            O::Create(_) | O::CreateSpecial(_) => "create",
            O::Delete(_) => "delete",
            O::Rename(_) | O::RenameWhiteout(_) => "rename",
            O::SetAttributes(_) | O::SetInode(_) => "set_attributes",
            O::SetRules(_) | O::SetRetention(_) => "set_rules",
            O::SetReplicas(_) => "set_replicas",
            O::Copy(_) => "copy",
            O::Restore(_) => "restore",
            O::CreateSnapshot(_) => "create_snapshot",
            O::DeleteSnapshot(_) => "delete_snapshot",
            O::Allocate(_) => "allocate",
            O::Abandon(_) => "abandon",
            O::Finalize(_) => "finalize",
            O::Compose(_) => "compose",
            O::DeleteForever(_) | O::ErasePast(_) => "delete_forever",
            O::ForgetChange(_) => "forget_change",
            O::Put(_) => "put",
            O::Require(_) => "require",
            O::MoveInside(_) => "move_inside",
            O::DeleteObject(_) => "delete_object",
            O::DeleteVersion(_) => "delete_version",
            O::ConfigureBucket(_) => "configure_bucket",
            O::ChangeVersion(_) => "change_version",
            O::OpenSession(_) => "open_session",
            O::Stage(_) => "stage",
            O::Write(_) => "write",
            O::Link(_) => "link",
            // These operations are valid only in `ChangeInSession`.
            O::CloseSession(_) | O::CreateUnnamed(_) | O::Pin(_) | O::Unpin(_) | O::Lock(_) | O::Lease(_) => {
                return None;
            }
        },
        _ => SEVERAL,
    })
}

/// Estimates how many bytes the decoded structs of a request occupy until it is answered, in addition to the message
/// itself.
pub(super) fn memory_for<'r>(operations: impl Iterator<Item = &'r Operation>, block_size: u64) -> usize {
    const OPERATION: usize = 512;
    const ELEMENT: usize = 96;
    const BLOCK: usize = 400;
    /// The estimate is capped at this many blocks, because a request that allocates more is refused.
    const MAX_BLOCKS: u64 = 1 << 17;
    let mut count = 0;
    let mut elements = 0;
    let mut blocks = 0_u64;
    for operation in operations.filter_map(|operation| operation.operation.as_ref()) {
        count += 1;
        let attributes = match operation {
            O::Create(create) => &create.attributes,
            O::SetAttributes(set) => &set.attributes,
            O::CreateSpecial(create) => &create.attributes,
            O::CreateUnnamed(create) => &create.attributes,
            O::RenameWhiteout(rename) => &rename.attributes,
            O::SetInode(set) => &set.attributes,
            O::Finalize(finalize) => &finalize.attributes,
            O::Put(put) => &put.attributes,
            O::Compose(compose) => {
                elements += compose.parts.len();
                &compose.attributes
            }
            O::Allocate(Allocate { size, .. }) | O::Stage(Stage { size, .. }) => {
                blocks = blocks.saturating_add(size / block_size);
                &None
            }
            O::Write(write) => {
                elements += 2 * write.ranges.len() + write.expected.len();
                &None
            }
            _ => &None,
        };
        let names = attributes
            .iter()
            .map(|change| change.set_extended.len() + change.remove_extended.len());
        elements += names.sum::<usize>();
    }
    count * OPERATION + elements * ELEMENT + blocks.min(MAX_BLOCKS) as usize * BLOCK
}
