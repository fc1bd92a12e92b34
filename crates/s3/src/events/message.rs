//! An event in the format of AWS: "Event message structure" in the user guide of S3, version 2.1.

use std::time::{Duration, UNIX_EPOCH};

use minfs_client::Moment;
use minfs_client::proto::objects::object_keys::version_id;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

use crate::events::changes::KeyChange;
use crate::store::attributes::{Attributes, etag_of, stored_at};
use crate::store::objects::size_of_object;

/// The characters to percent-encode in a key. A key is encoded like an HTML form value, except that slashes stay
/// unchanged.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'*')
    .remove(b' ');

/// Builds the JSON message for one event. A message contains only one record, because many receivers read only the
/// first. `removed` is the version id of the new delete marker, or of the version that was deleted.
pub(crate) fn of(
    change: &KeyChange,
    event: &str,
    removed: Option<&str>,
    rule: &str,
    region: &str,
) -> bytes::Bytes {
    let KeyChange {
        bucket,
        key,
        node,
        stamp,
    } = change;
    // The event with the highest sequencer describes the key. So the deletion of a version sorts before the event of the
    // object that remains.
    let (node, sequencer) = match node {
        Some(remaining) if removed.is_some() => (&None, stored_at(remaining).saturating_sub(1)),
        _ => (node, *stamp),
    };
    let mut object = json!({
        "key": utf8_percent_encode(key, ENCODED).to_string().replace(' ', "+"),
        "sequencer": format!("{sequencer:016X}"),
    });
    if let Some(node) = node {
        let attributes = Attributes::of(node);
        object["size"] = size_of_object(node, &attributes).into();
        object["eTag"] = etag_of(node, &attributes).into();
    }
    let version = node
        .as_ref()
        .filter(|node| node.has_version_id)
        .map(|node| version_id(stored_at(node)));
    if let Some(id) = version.as_deref().or(removed) {
        object["versionId"] = id.into();
    }
    let time = UNIX_EPOCH + Duration::from_millis(Moment::of_change(*stamp).unix_ms().unsigned_abs());
    // The history does not record who created the current version. Send placeholders, because some SDKs reject a record
    // without the identity fields or without an IP address.
    let nobody = json!({"principalId": ""});
    let record = json!({
        "eventVersion": "2.1",
        "eventSource": "aws:s3",
        "awsRegion": region,
        "eventTime": humantime::format_rfc3339_millis(time).to_string(),
        "eventName": event,
        "userIdentity": nobody,
        "requestParameters": {"sourceIPAddress": "0.0.0.0"},
        "responseElements": {"x-amz-request-id": "", "x-amz-id-2": ""},
        "s3": {
            "s3SchemaVersion": "1.0",
            "configurationId": rule,
            "bucket": {"name": bucket, "ownerIdentity": nobody, "arn": format!("arn:aws:s3:::{bucket}")},
            "object": object,
        },
    });
    // Receivers that were written for MinIO read `EventName` and `Key`.
    json!({"EventName": format!("s3:{event}"), "Key": format!("{bucket}/{key}"), "Records": [record]})
        .to_string()
        .into()
}
