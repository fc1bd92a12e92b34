//! The handler for `RenameObject`. s3s does not see the parameter `renameObject`, and so parses the request as
//! `PutObject`, whose handler forwards it here.

use md5::{Digest, Md5};
use minfs_security::hex;
use percent_encoding::percent_decode_str;
use s3s::dto::{PutObjectInput, PutObjectOutput};
use s3s::{S3Request, S3Response, S3Result, s3_error};

use crate::handlers::access::authorizer::Authorizer;
use crate::handlers::conditions::{check_all, if_match};
use crate::handlers::fields::text_of;
use crate::policy::actions::Action;
use crate::store::changes::rename;
use crate::store::error::StoreError;
use crate::store::objects::{self, Find};
use crate::store::session::TRIES;
use crate::store::versions;

/// Returns the source key from `x-amz-rename-source`. The bucket name before the key is optional, because the AWS
/// documentation shows both forms.
fn source_in(header: &str, bucket: &str) -> S3Result<String> {
    let source = percent_decode_str(header).decode_utf8();
    let source = source.map_err(|_| s3_error!(InvalidArgument, "x-amz-rename-source is not UTF-8"))?;
    let source = source.strip_prefix('/').unwrap_or(&source);
    match source.strip_prefix(&format!("{bucket}/")).unwrap_or(source) {
        "" => Err(s3_error!(InvalidArgument, "x-amz-rename-source names no key")),
        key => Ok(key.to_owned()),
    }
}

pub(crate) async fn rename_object(
    mut authorizer: Authorizer,
    request: S3Request<PutObjectInput>,
) -> S3Result<S3Response<PutObjectOutput>> {
    let headers = &request.headers;
    let PutObjectInput { bucket, key, .. } = &request.input;
    let from = source_in(
        &text_of(headers, "x-amz-rename-source").unwrap_or_default(),
        bucket,
    )?;
    if key.ends_with('/') || from.ends_with('/') || request.input.content_length > Some(0) {
        return Err(s3_error!(
            InvalidRequest,
            "a rename has no content, and its keys do not end with a slash"
        ));
    }
    let old = Some(from.as_str());
    let new = Some(key.as_str());
    let actions = [(Action::DeleteObject, old), (Action::PutObject, new)];
    let mut writer = authorizer.in_bucket(bucket).await?.allow(&actions).await?;
    let token = text_of(headers, "x-amz-client-token");
    let renamed = token.map(|token| hex(&Md5::digest(format!("{token}\n{from}"))));
    for _ in 0..TRIES {
        let there = objects::find(&writer.session, bucket, key, Find::Attributes).await?;
        // The target already carries this request's token. So this is a retry of a successful rename, whose response
        // may have been lost.
        if there
            .as_ref()
            .is_some_and(|there| renamed.is_some() && there.attributes.renamed == renamed)
        {
            return Ok(S3Response::new(PutObjectOutput::default()));
        }
        // Require the right to read the source. Otherwise a user could read any object that they may delete, by
        // renaming it to a key that they may read.
        let in_bucket = authorizer.in_bucket(bucket).await?;
        let (reader, source) = in_bucket
            .object(&[Action::GetObject], &from, None, Find::Attributes)
            .await?;
        // The same holds for its tags. As in a copy, the policy also decides about them at the new key.
        if !source.attributes.tags.is_empty() {
            if !in_bucket
                .also_allows(Action::GetObjectTagging, (&from, None), &reader, &source)
                .await?
            {
                return Err(s3_error!(
                    AccessDenied,
                    "renaming an object with tags needs s3:GetObjectTagging"
                ));
            }
            authorizer.facts.set_tags(&source.attributes.tags);
            let actions = [actions[0], actions[1], (Action::PutObjectTagging, new)];
            writer = authorizer.in_bucket(bucket).await?.allow(&actions).await?;
        }
        check_all(headers, "x-amz-rename-source-", &source)?;
        match &there {
            Some(there) => check_all(headers, "", there)?,
            None if if_match(headers).is_some() => {
                return Err(versions::missing(&writer.session, bucket, key).await.into());
            }
            None => (),
        }
        if from == *key
            || rename::rename(
                &writer.session,
                bucket,
                key,
                &source,
                there.as_ref(),
                renamed.clone(),
            )
            .await?
        {
            return Ok(S3Response::new(PutObjectOutput::default()));
        }
    }
    Err(StoreError::Contended(format!("others change the same objects: {from}, {key}")).into())
}
