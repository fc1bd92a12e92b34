//! Deletes objects and single versions.

use std::collections::BTreeMap;

use s3s::dto::*;
use s3s::{S3Error, S3Request, S3Response, S3Result, s3_error};

use crate::handlers::access::authorizer::{Authorizer, InBucket};
use crate::handlers::call::Call;
use crate::handlers::conditions::{if_match, seconds};
use crate::handlers::errors::error;
use crate::handlers::fields::{for_xml, is_true, no_content};
use crate::handlers::lock::BYPASS;
use crate::policy::access::Verdict;
use crate::policy::actions::Action;
use crate::store::changes::delete::{self, Deleted, Deletion};
use crate::store::conditions::ETags;
use crate::store::session::ByPolicy;

/// The maximum number of objects in one `DeleteObjects` request, as in AWS.
const MAX_DELETED: usize = 1000;

/// Authorizes a deletion. Clients routinely ask to bypass governance retention, so a user without that right is not
/// refused: the deletion proceeds without the bypass.
///
/// `administers` caches whether the user's own rights include administering the bucket.
async fn allow(
    bucket: &InBucket<'_>,
    deletion: &mut Deletion,
    administers: &mut Option<bool>,
) -> S3Result<Call> {
    let named = (deletion.key.as_str(), deletion.version.as_deref());
    let call = bucket.call_for(&[bucket.about(Action::DeleteObject, named, None)])?;
    let (bypass, _) = bucket.about(Action::BypassGovernanceRetention, named, None);
    if deletion.bypass_governance && deletion.version.is_some() {
        deletion.bypass_governance = match (bypass, *administers) {
            (Verdict::Deny, _) => false,
            (Verdict::Allow, _) => true,
            (Verdict::Silent, _) if call.session.by_policy.is_empty() => true,
            // The right that the policy grants for deleting a version would also let the bypass succeed in the
            // MetaServers. So check the user's own right here.
            (Verdict::Silent, Some(known)) => known,
            (Verdict::Silent, None) => *administers.insert(bucket.is_administered().await?),
        };
    }
    Ok(call)
}

pub(crate) async fn delete_object(
    authorizer: Authorizer,
    request: S3Request<DeleteObjectInput>,
) -> S3Result<S3Response<DeleteObjectOutput>> {
    let input = request.input;
    let mut deletion = Deletion {
        key: input.key,
        version: input.version_id,
        etags: if_match(&request.headers),
        size: input.if_match_size,
        modified: input.if_match_last_modified_time.map(seconds),
        bypass_governance: is_true(&request.headers, BYPASS),
    };
    let bucket = authorizer.in_bucket(&input.bucket).await?;
    let call = allow(&bucket, &mut deletion, &mut None).await?;
    bucket.check_owner(&call).await?;
    let deleted = delete::delete_named(&call.session, &input.bucket, &deletion).await?;
    let output = DeleteObjectOutput {
        delete_marker: deleted.marker.then_some(true),
        version_id: deleted.version,
        ..DeleteObjectOutput::default()
    };
    Ok(no_content(output))
}

pub(crate) async fn delete_objects(
    authorizer: Authorizer,
    request: S3Request<DeleteObjectsInput>,
) -> S3Result<S3Response<DeleteObjectsOutput>> {
    let DeleteObjectsInput { bucket, delete, .. } = request.input;

    let objects = delete.objects;
    let quiet = delete.quiet.unwrap_or(false);
    if objects.is_empty() || objects.len() > MAX_DELETED {
        return Err(s3_error!(
            MalformedXML,
            "a request must name 1 to {MAX_DELETED} objects"
        ));
    }
    let deletions = objects.iter().map(|object| Deletion {
        key: object.key.clone(),
        version: object.version_id.clone(),
        etags: object.e_tag.as_ref().map(|etag| match etag.value() {
            "*" => ETags::Any,
            etag => ETags::OneOf(vec![etag.to_owned()]),
        }),
        size: object.size,
        modified: object.last_modified_time.clone().map(seconds),
        bypass_governance: is_true(&request.headers, BYPASS),
    });
    let mut deletions = Vec::from_iter(deletions);
    for deletion in &mut deletions {
        deletion.key = authorizer
            .meant_key(&bucket, std::mem::take(&mut deletion.key))
            .await?;
    }
    let results = delete_each(&authorizer, &bucket, deletions).await?;
    let mut deleted = Vec::new();
    let mut errors = Vec::new();
    for (object, result) in objects.into_iter().zip(results) {
        match result {
            Ok(Deleted { marker, version }) => deleted.push(DeletedObject {
                delete_marker: marker.then_some(true),
                delete_marker_version_id: version.filter(|_| marker),
                key: Some(for_xml(object.key)),
                version_id: object.version_id.map(for_xml),
            }),
            Err(failure) => errors.push(failed(object, &failure)),
        }
    }
    Ok(S3Response::new(DeleteObjectsOutput {
        deleted: (!quiet).then_some(deleted),
        errors: Some(errors),
        request_charged: None,
    }))
}

/// Authorizes and performs each deletion. Returns the results in the order of `deletions`.
async fn delete_each(
    authorizer: &Authorizer,
    name: &str,
    deletions: Vec<Deletion>,
) -> S3Result<Vec<S3Result<Deleted>>> {
    let bucket = authorizer.in_bucket(name).await?;
    // Deletions that get the same rights from the policy are performed as one batch.
    let mut groups: BTreeMap<ByPolicy, (Call, Vec<usize>, Vec<Deletion>)> = BTreeMap::new();
    let mut results = BTreeMap::new();
    let mut administers = None;
    for (position, mut deletion) in deletions.into_iter().enumerate() {
        match allow(&bucket, &mut deletion, &mut administers).await {
            Ok(call) => {
                let group = groups.entry(call.session.by_policy.clone());
                let (_, positions, deletions) = group.or_insert((call, Vec::new(), Vec::new()));
                positions.push(position);
                deletions.push(deletion);
            }
            Err(refusal) => drop(results.insert(position, Err(refusal))),
        }
    }
    let is_only_group = groups.len() == 1 && results.is_empty();
    for (call, positions, deletions) in groups.into_values() {
        let deleted = async {
            bucket.check_owner(&call).await?;
            S3Result::Ok(delete::delete_each(&call.session, name, &deletions).await?)
        };
        match deleted.await {
            Ok(each) => results.extend(positions.into_iter().zip(each.into_iter().map(|one| Ok(one?)))),
            Err(failure) if is_only_group => return Err(failure),
            Err(failure) => {
                let again = || error(failure.code().clone(), failure.message().unwrap_or_default());
                results.extend(positions.into_iter().map(|position| (position, Err(again()))));
            }
        }
    }
    Ok(results.into_values().collect())
}

fn failed(object: ObjectIdentifier, failure: &S3Error) -> Error {
    Error {
        code: Some(failure.code().as_str().to_owned()),
        key: Some(for_xml(object.key)),
        message: failure.message().map(|text| for_xml(text.to_owned())),
        version_id: object.version_id.map(for_xml),
    }
}
