//! Reads and removes the fields of an object's S3 attributes, which are one JSON object.

use std::collections::BTreeMap;

use minfs_proto::objects::object_keys::ATTRIBUTES;
use serde_json::value::RawValue;

use super::Attributes;

/// Parses a value of the extended attribute [`ATTRIBUTES`] into its fields, each as raw JSON. Returns `None` if the
/// value is not a JSON object.
pub(crate) fn fields_of(json: Option<&Vec<u8>>) -> Option<BTreeMap<String, Box<RawValue>>> {
    json.map_or(Some(BTreeMap::new()), |json| serde_json::from_slice(json).ok())
}

/// Removes the JSON `fields` from the extended attribute [`ATTRIBUTES`], and removes the extended attributes listed in
/// `extended`.
pub(crate) fn remove(attributes: &mut Attributes, fields: &[&str], extended: &[&str]) {
    let all = &mut attributes.extended;
    all.retain(|name, _| !extended.contains(&name.as_str()));
    if let Some(json) = all.get(ATTRIBUTES) {
        match without(json, fields) {
            left if left.is_empty() && !json.is_empty() => all.remove(ATTRIBUTES),
            left => all.insert(ATTRIBUTES.to_owned(), left),
        };
    }
}

/// Returns the JSON object `json` without `fields`, or an empty vector if no field remains. Input that is not a JSON
/// object is returned unchanged, because S3 gateways ignore it.
pub(crate) fn without(json: &Vec<u8>, fields: &[&str]) -> Vec<u8> {
    // The remaining values are copied as raw bytes, so every release produces identical output.
    let mut left = fields_of(Some(json)).unwrap_or_default();
    let had = left.len();
    left.retain(|name, _| !fields.contains(&name.as_str()));
    match left.len() {
        count if count == had => json.clone(),
        0 => Vec::new(),
        _ => serde_json::to_vec(&left).unwrap_or_default(),
    }
}
