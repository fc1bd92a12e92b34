//! Changes the tags or the ACL of a version.

use std::collections::BTreeMap;

use minfs_client::proto::objects::object_keys::{APPROVED_ACL, ATTRIBUTES, version_id};
use minfs_client::proto::v1::ChangeVersion;
use minfs_client::{AttributeChange, Moment, Node, Operation, Reason};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::policy::acl::ObjectAcl;
use crate::store::attributes::{Attributes, stored_at};
use crate::store::directories::{require, set_attributes};
use crate::store::error::{Result, StoreError};
use crate::store::objects::{self, Find, Object};
use crate::store::session::{Session, TRIES};

/// Returns the change that sets or removes one field in the S3 attributes of `node`. The JSON of all other fields is
/// preserved byte for byte, because object lock forbids changing them.
pub(crate) fn change_of(node: &Node, field: &str, value: Option<Box<RawValue>>) -> AttributeChange {
    // Discard stored attributes that cannot be parsed. Otherwise readers would ignore the new field together with them.
    let is_valid = |json: &&Vec<u8>| serde_json::from_slice::<Attributes>(json).is_ok();
    let stored = node.extended.get(ATTRIBUTES).filter(is_valid);
    let fields = stored.and_then(|json| serde_json::from_slice(json).ok());
    let mut fields: BTreeMap<String, Box<RawValue>> = fields.unwrap_or_default();
    let mut change = AttributeChange::default();
    if field == "acl" {
        match proof_in(value.as_deref()) {
            Some(proof) => drop(change.set_extended.insert(APPROVED_ACL.to_owned(), proof)),
            None if node.extended.contains_key(APPROVED_ACL) => {
                change.remove_extended.push(APPROVED_ACL.to_owned())
            }
            None => (),
        }
    }
    fields.remove(field);
    fields.extend(value.map(|value| (field.to_owned(), value)));
    match serde_json::to_vec(&fields).ok().filter(|_| !fields.is_empty()) {
        Some(json) => drop(change.set_extended.insert(ATTRIBUTES.to_owned(), json)),
        None => change.remove_extended.push(ATTRIBUTES.to_owned()),
    }
    change
}

fn proof_in(acl: Option<&RawValue>) -> Option<Vec<u8>> {
    serde_json::from_str::<ObjectAcl>(acl?.get()).ok()?.proof()
}

pub(crate) fn json_of(value: Option<impl Serialize>) -> Option<Box<RawValue>> {
    serde_json::value::to_raw_value(&value?).ok()
}

/// Sets or removes the `tags` or the `acl` of a version. If a concurrent put has permanently replaced the version, this
/// succeeds without effect, as if the put had come afterwards.
pub(crate) async fn set_field(
    session: &Session,
    (bucket, key): (&str, &str),
    version: &Object,
    field: &str,
    value: Option<Box<RawValue>>,
) -> Result<()> {
    let stored = stored_at(&version.node);
    let is_present = version.files.client().moment() == Moment::PRESENT;
    for attempt in 0..TRIES {
        let found;
        let present = if attempt == 0 && is_present {
            Some(version)
        } else {
            found = objects::find(session, bucket, key, Find::Attributes).await?;
            found.as_ref().filter(|found| stored_at(&found.node) == stored)
        };
        let steps = match present {
            Some(Object { path, node, .. }) => vec![
                require(path, node.version),
                set_attributes(path, change_of(node, field, value.clone())),
            ],
            // `ChangeVersion` cannot store the proof, without which the version would silently stay private.
            None if proof_in(value.as_deref()).is_some()
                && session.bucket(bucket).await?.access.stored.needs_approval() =>
            {
                let why = "an older version can only be made public after DeletePublicAccessBlock";
                return Err(StoreError::InvalidRequest(why.to_owned()));
            }
            None => vec![Operation::ChangeVersion(ChangeVersion {
                bucket: Some(session.bucket_target(bucket)),
                key: key.to_owned(),
                id: version_id(stored),
                field: field.to_owned(),
                value: value.as_ref().map_or("", |value| value.get()).to_owned(),
                ..ChangeVersion::default()
            })],
        };
        let Err(failure) = session.client().change_all(steps).await else {
            return Ok(());
        };
        match failure.reason() {
            Some(Reason::NotFound) if present.is_none() => return Ok(()),
            Some(Reason::ConditionFailed | Reason::NotFound) => (),
            _ => return Err(failure.into()),
        }
    }
    Err(StoreError::Contended(format!(
        "others change the same object: {key}"
    )))
}
