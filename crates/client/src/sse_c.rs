//! Lets interfaces other than S3 copy objects that are encrypted with a customer-provided key (SSE-C).

use minfs_proto::objects::object_keys::{ATTRIBUTES, PART_SIZES};
use serde_json::{Map, Value};

use crate::{AttributeChange, Node};

const HEADER: &str = "x-amz-server-side-encryption-customer-algorithm";

fn fields(node: &Node) -> Option<Map<String, Value>> {
    serde_json::from_slice(node.extended.get(ATTRIBUTES)?).ok()
}

/// Returns the attribute change that marks `copy`, a byte-for-byte copy of `original`, as an SSE-C object, too. Without
/// it, S3 would list the copy with the size of its ciphertext. Returns `None` if `original` is not an SSE-C object.
pub fn of_copy(original: &Node, copy: &Node) -> Option<AttributeChange> {
    let mut content = fields(original)?.remove("content")?;
    content.get("sealed")?;
    // Drop the reference to the original's upload, because that upload did not create the copy.
    content.as_object_mut()?.remove("upload");
    let mut own = fields(copy).unwrap_or_default();
    let mut change = AttributeChange::default();
    own.insert("content".to_owned(), content);
    let headers = own.entry("headers").or_insert(Map::new().into());
    headers
        .as_object_mut()?
        .insert(HEADER.to_owned(), "AES256".into());
    change
        .set_extended
        .insert(ATTRIBUTES.to_owned(), serde_json::to_vec(&own).ok()?);
    let sizes = original.extended.get_key_value(PART_SIZES);
    change
        .set_extended
        .extend(sizes.map(|(name, sizes)| (name.clone(), sizes.clone())));
    Some(change)
}
