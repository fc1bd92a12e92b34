//! Appends to objects. The new version shares all whole blocks with the old one.

use futures::{StreamExt, TryStreamExt, stream};
use md5::{Digest, Md5};
use minfs_client::files::TransferError;
use minfs_client::{AttributeChange, Kind};
use minfs_security::hex;

use crate::store::attributes::{Attributes, OfContent};
use crate::store::changes::write::{StoredObject, UploadBody};
use crate::store::clock::now_ms;
use crate::store::error::StoreError;
use crate::store::objects::{self, Find, Object};
use crate::store::session::Session;

pub(crate) const NOT_WITH_KEY: &str = "nothing can be appended to an object with a customer's key (SSE-C)";

/// Appends `content` to `object`. Fails unless the object's current size equals `offset`.
pub(crate) async fn append<C: UploadBody>(
    session: &Session,
    bucket: &str,
    key: &str,
    object: Object,
    offset: u64,
    content: C,
) -> Result<StoredObject, C::Error> {
    let versioning = session.bucket(bucket).await?.versioning;
    if object.node.kind() == Kind::Directory {
        return Err(StoreError::InvalidRequest(format!("nothing can be appended to a folder: {key}")).into());
    }
    if object.attributes.sealed().is_some() {
        return Err(StoreError::InvalidRequest(NOT_WITH_KEY.to_owned()).into());
    }
    if object.size() != offset {
        return Err(StoreError::InvalidWriteOffset.into());
    }
    let size = content.size();
    // Verify the checksums inside the stream: its end is the last moment at which a wrong checksum can still stop the
    // write.
    let verified = stream::try_unfold((content, Md5::new()), |(mut content, md5)| async move {
        match content.try_next().await? {
            Some(piece) => Ok(Some((piece.clone(), (content, md5.chain_update(piece))))),
            None => content.verify(&hex(&md5.finalize())).map(|_| None),
        }
    });
    let file = (object.path.as_str(), object.node.version);
    let appended = session.files.append_stream(file, size, verified.boxed()).await?;
    // Use a random ETag, because an MD5 would require reading the whole object again. As for a multipart upload, the
    // suffix `-1` tells clients that the ETag is not an MD5.
    let etag = format!("{:032x}-1", rand::random::<u128>());
    let size = appended.size();
    let mtime_ms = Some(now_ms());
    let attributes = Attributes {
        content: Some(OfContent {
            size,
            mtime_ms,
            etag: Some(etag.clone()),
            ..OfContent::default()
        }),
        version: None,
        renamed: None,
        ..object.attributes
    };
    match appended
        .finish(AttributeChange {
            mtime_ms,
            ..attributes.change()
        })
        .await
    {
        Ok(stored) => Ok(StoredObject::new(etag, size, None, versioning, stored)),
        Err(TransferError::Changed(_)) => Err(match objects::find(session, bucket, key, Find::Attributes)
            .await?
        {
            Some(now) if now.size() == offset => {
                StoreError::Contended(format!("others change the same object: {key}"))
            }
            Some(_) | None => StoreError::InvalidWriteOffset,
        }
        .into()),
        Err(failure) => Err(failure.into()),
    }
}
