//! What a door other than S3 must know of objects that are encrypted with a customer's key (SSE-C).

use minfs_proto::object_keys::{ATTRIBUTES, PART_SIZES};
use serde_json::{Map, Value};

use crate::{AttributeChange, Node};

const HEADER: &str = "x-amz-server-side-encryption-customer-algorithm";

fn fields(node: &Node) -> Option<Map<String, Value>> {
    serde_json::from_slice(node.extended.get(ATTRIBUTES)?).ok()
}

/// The change that makes `copy`, which has got all bytes of `original`, such an object, too. Without it, S3 would list the copy with
/// the size of its ciphertext. `None`: the original is no such object.
pub fn of_copy(original: &Node, copy: &Node) -> Option<AttributeChange> {
    let mut content = fields(original)?.remove("content")?;
    content.get("sealed")?;
    // It was made by no upload.
    content.as_object_mut()?.remove("upload");
    let (mut own, mut change) = (fields(copy).unwrap_or_default(), AttributeChange::default());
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
