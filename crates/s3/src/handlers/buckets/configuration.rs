//! The handlers for the CORS rules and the lifecycle rules of buckets, and for bucket settings that MinFS does not
//! support.

use s3s::dto::*;
use s3s::{S3Request, S3Response, S3Result, s3_error};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use time::{OffsetDateTime, UtcOffset};

use crate::handlers::call::Call;
use crate::handlers::errors::custom_error;
use crate::handlers::extensions::{MoreElements, response_with};
use crate::handlers::fields::{for_xml, no_content};
use crate::store::buckets;
use crate::store::clock::new_id;
use crate::store::settings::rules::{MAX_RULES, RawRules, as_rfc3339};
use crate::store::settings::{Cors, bucket_attributes};

const MAX_CORS_RULES: usize = 100;

/// Converts a configuration between its s3s type and its type in `store`. The conversion goes through JSON, because
/// both types use the same field names.
pub(crate) fn translated<T: DeserializeOwned>(from: impl Serialize) -> S3Result<T> {
    let translated = serde_json::to_value(from).and_then(serde_json::from_value);
    translated.map_err(|why| s3_error!(MalformedXML, "the configuration is not understood: {why}"))
}

/// Converts a stored configuration into its s3s type, with texts that XML can hold.
fn for_response<T: DeserializeOwned>(stored: impl Serialize) -> S3Result<T> {
    fn clean(value: &mut Value) {
        match value {
            Value::String(text) => *text = for_xml(std::mem::take(text)),
            Value::Array(items) => items.iter_mut().for_each(clean),
            Value::Object(fields) => fields.values_mut().for_each(clean),
            Value::Null | Value::Bool(_) | Value::Number(_) => (),
        }
    }
    let mut value = translated(stored)?;
    clean(&mut value);
    translated(value)
}

/// Defines the GET handlers for unsupported bucket settings. Clients query these settings before they start their work,
/// and understand AWS's "not found" errors to mean that the setting is off.
macro_rules! never_set {
    ($($name:ident: $input:ident => $output:ident, $code:literal;)*) => {
        $(
            pub(crate) async fn $name(call: &Call, request: S3Request<$input>) -> S3Result<S3Response<$output>> {
                call.session.bucket_node(&request.input.bucket).await?;
                Err(custom_error($code, http::StatusCode::NOT_FOUND, "MinFS has no such setting of a bucket"))
            }
        )*
    };
}

never_set! {
    get_bucket_replication: GetBucketReplicationInput => GetBucketReplicationOutput,
        "ReplicationConfigurationNotFoundError";
    get_bucket_website: GetBucketWebsiteInput => GetBucketWebsiteOutput, "NoSuchWebsiteConfiguration";
}

pub(crate) async fn get_bucket_cors(
    call: &Call,
    request: S3Request<GetBucketCorsInput>,
) -> S3Result<S3Response<GetBucketCorsOutput>> {
    let cors = buckets::settings_of(&call.session, &request.input.bucket)
        .await?
        .cors;
    let cors = cors.ok_or_else(|| s3_error!(NoSuchCORSConfiguration, "the bucket has no CORS rules"))?;
    Ok(S3Response::new(GetBucketCorsOutput {
        cors_rules: Some(for_response(cors.cors_rules)?),
    }))
}

pub(crate) async fn put_bucket_cors(
    call: &Call,
    request: S3Request<PutBucketCorsInput>,
) -> S3Result<S3Response<PutBucketCorsOutput>> {
    let PutBucketCorsInput {
        bucket,
        cors_configuration,
        ..
    } = request.input;
    let rules = &cors_configuration.cors_rules;
    if rules.is_empty() || rules.len() > MAX_CORS_RULES {
        return Err(s3_error!(
            MalformedXML,
            "there can be 1 to {MAX_CORS_RULES} CORS rules"
        ));
    }
    for method in rules.iter().flat_map(|rule| &rule.allowed_methods) {
        if !["GET", "PUT", "HEAD", "POST", "DELETE"].contains(&method.as_str()) {
            return Err(s3_error!(
                InvalidRequest,
                "a CORS rule cannot allow this method: {method}"
            ));
        }
    }
    let cors: Cors = translated(cors_configuration)?;
    buckets::set_bucket(&call.session, &bucket, bucket_attributes::CORS, Some(&cors)).await?;
    Ok(S3Response::new(PutBucketCorsOutput {}))
}

pub(crate) async fn delete_bucket_cors(
    call: &Call,
    request: S3Request<DeleteBucketCorsInput>,
) -> S3Result<S3Response<DeleteBucketCorsOutput>> {
    let bucket = &request.input.bucket;
    buckets::set_bucket::<()>(&call.session, bucket, bucket_attributes::CORS, None).await?;
    Ok(no_content(DeleteBucketCorsOutput {}))
}

/// The element of an `Expiration` with which MinIO deletes all versions of an object.
const ALL_VERSIONS: &str = "ExpiredObjectAllVersions";

const VARIES: &str = TransitionDefaultMinimumObjectSize::VARIES_BY_STORAGE_CLASS;

fn minimum_size(lifecycle: &RawRules) -> TransitionDefaultMinimumObjectSize {
    TransitionDefaultMinimumObjectSize::from_static(if lifecycle.varies_by_storage_class {
        VARIES
    } else {
        TransitionDefaultMinimumObjectSize::ALL_STORAGE_CLASSES_128K
    })
}

pub(crate) async fn get_bucket_lifecycle_configuration(
    call: &Call,
    request: S3Request<GetBucketLifecycleConfigurationInput>,
) -> S3Result<S3Response<GetBucketLifecycleConfigurationOutput>> {
    let mut lifecycle = buckets::settings_of(&call.session, &request.input.bucket)
        .await?
        .lifecycle
        .ok_or_else(|| s3_error!(NoSuchLifecycleConfiguration, "the bucket has no lifecycle rules"))?;
    let flags = lifecycle
        .rules
        .iter_mut()
        .filter_map(|rule| rule.all_versions().map(Option::take));
    let element = |flag: bool| format!("<{ALL_VERSIONS}>{flag}</{ALL_VERSIONS}>");
    let more = MoreElements {
        before: "</Expiration>",
        texts: flags.map(|flag| flag.map(element).unwrap_or_default()).collect(),
    };
    let mut rules: Vec<LifecycleRule> = for_response(&lifecycle.rules)?;
    convert_to_utc(&mut rules)?;
    let output = GetBucketLifecycleConfigurationOutput {
        transition_default_minimum_object_size: Some(minimum_size(&lifecycle)),
        rules: Some(rules),
    };
    Ok(response_with(output, Some(more)))
}

/// Converts the dates of `rules` to UTC, because s3s would serialize the local time of a date and label it as UTC.
fn convert_to_utc(rules: &mut [LifecycleRule]) -> S3Result<()> {
    let dates = rules
        .iter_mut()
        .filter_map(|rule| rule.expiration.as_mut()?.date.as_mut());
    for date in dates {
        let utc = OffsetDateTime::from(date.clone()).checked_to_offset(UtcOffset::UTC);
        *date = utc
            .ok_or_else(|| s3_error!(InvalidArgument, "a Date is out of range"))?
            .into();
    }
    Ok(())
}

/// Returns the XML of a rule with its date in the form of RFC 3339, which is the only form that s3s parses.
fn with_usual_date(rule: &str) -> String {
    if let Some((before, rest)) = rule.split_once("<Date>")
        && let Some((date, behind)) = rest.split_once("</Date>")
    {
        return format!("{before}<Date>{}</Date>{behind}", as_rfc3339(date));
    }
    rule.to_owned()
}

/// Parses an XML document into one of the types of s3s.
pub(crate) fn from_xml<T: for<'x> s3s::xml::Deserialize<'x>>(text: &str) -> S3Result<T> {
    let mut reader = s3s::xml::Deserializer::new(text.as_bytes());
    let parsed = T::deserialize(&mut reader).and_then(|parsed| reader.expect_eof().map(|()| parsed));
    parsed.map_err(|why| s3_error!(MalformedXML, "the XML is not valid: {why}"))
}

/// Parses lifecycle rules from a document that has only elements and plain text. The rules are not validated yet.
pub(crate) fn parse_lifecycle(xml: &str) -> S3Result<RawRules> {
    let mut known = String::new();
    let mut flags = Vec::new();
    for rule in xml.split_inclusive("</Rule>") {
        let element = |flag: bool| format!("<{ALL_VERSIONS}>{flag}</{ALL_VERSIONS}>");
        let flag = [true, false]
            .into_iter()
            .find(|flag| rule.contains(&element(*flag)));
        known += &with_usual_date(rule).replacen(&flag.map(element).unwrap_or_default(), "", 1);
        flags.push(flag);
    }
    if known.contains(&format!("<{ALL_VERSIONS}")) {
        return Err(s3_error!(MalformedXML, "{ALL_VERSIONS} is true or false"));
    }
    let mut sent: BucketLifecycleConfiguration = from_xml(&known)?;
    convert_to_utc(&mut sent.rules)?;
    let mut lifecycle: RawRules = translated(sent)?;
    for (rule, flag) in lifecycle.rules.iter_mut().zip(flags) {
        if let Some(all_versions) = rule.all_versions() {
            *all_versions = flag;
        }
    }
    Ok(lifecycle)
}

pub(crate) async fn put_bucket_lifecycle_configuration(
    call: &Call,
    mut request: S3Request<PutBucketLifecycleConfigurationInput>,
) -> S3Result<S3Response<PutBucketLifecycleConfigurationOutput>> {
    let input = request.input;
    let mut lifecycle: RawRules = request.extensions.remove().unwrap_or_default();
    let size = input.transition_default_minimum_object_size;
    lifecycle.varies_by_storage_class = size.is_some_and(|size| size.as_str().eq_ignore_ascii_case(VARIES));
    if lifecycle.rules.is_empty() || lifecycle.rules.len() > MAX_RULES {
        return Err(s3_error!(
            MalformedXML,
            "there can be 1 to {MAX_RULES} lifecycle rules"
        ));
    }
    lifecycle.complete(new_id)?;
    buckets::set_lifecycle(&call.session, &input.bucket, Some(&lifecycle)).await?;
    Ok(S3Response::new(PutBucketLifecycleConfigurationOutput {
        transition_default_minimum_object_size: Some(minimum_size(&lifecycle)),
    }))
}

pub(crate) async fn delete_bucket_lifecycle(
    call: &Call,
    request: S3Request<DeleteBucketLifecycleInput>,
) -> S3Result<S3Response<DeleteBucketLifecycleOutput>> {
    buckets::set_lifecycle(&call.session, &request.input.bucket, None).await?;
    Ok(no_content(DeleteBucketLifecycleOutput {}))
}
