//! Copies objects. No content is moved: both have the same blocks.

use futures::StreamExt;
use minfs_client::proto::v1::{Compose, Condition, FilePart, Part, part};
use minfs_client::{Error, Kind, Operation, Reason};

use crate::store::attributes::{Attributes, OfContent};
use crate::store::checksums::{StoredChecksum, Summing};
use crate::store::clock::{new_id, now_ms};
use crate::store::conditions::{Expected, condition_of};
use crate::store::directories::{self, TRIES, Way, require};
use crate::store::error::{Result, StoreError};
use crate::store::folders;
use crate::store::objects::Object;
use crate::store::session::Session;
use crate::store::settings::Versioning;
use crate::store::write::{self, MAX_PUT, Stored};

/// Copies `source`. The copy gets the headers, the metadata and the tags of `attributes`, and a checksum of `algorithm`.
pub(crate) async fn copy(
    session: &Session,
    source: &Object,
    (bucket, key): (&str, &str),
    attributes: Attributes,
    expected: &Expected,
    algorithm: Option<&str>,
) -> Result<Stored> {
    let versioning = session.bucket(bucket).await?.versioning;
    let condition = condition_of(session, (bucket, key), expected).await?;
    if source.size() > MAX_PUT {
        return Err(StoreError::InvalidRequest(format!(
            "an object of more than {MAX_PUT} bytes is copied in parts"
        )));
    }
    let mut attributes = Attributes {
        version: (versioning == Versioning::Enabled).then(new_id),
        content: source.attributes.content.clone().map(|content| OfContent {
            upload: None,
            ..content
        }),
        ..attributes
    };
    let checksum = other_checksum(session, source, algorithm).await?;
    if let Some(checksum) = &checksum {
        let content = attributes.content.get_or_insert_default();
        (content.size, content.crc32c) = (source.size(), source.node.crc32c);
        content.checksum = Some(checksum.clone());
    }
    if source.node.kind() == Kind::Directory {
        folders::put_folder(session, bucket, key, &attributes, condition).await?;
    } else {
        copy_file(session, source, (bucket, key), &attributes, condition).await?;
    }
    Ok(Stored {
        etag: source.etag(),
        checksum: checksum.or_else(|| source.checksum()),
        version: attributes.version,
    })
}

/// The checksum that the client wants the copy to have, if the object has another one. The content must be read for it.
async fn other_checksum(
    session: &Session,
    source: &Object,
    algorithm: Option<&str>,
) -> Result<Option<StoredChecksum>> {
    let Some(mut summing) = algorithm.and_then(Summing::new) else {
        return Ok(None);
    };
    if source
        .checksum()
        .is_some_and(|known| known.algorithm == summing.algorithm())
    {
        return Ok(None);
    }
    let _turn = session.store.copies.acquire().await;
    let opened = source.files.open(&source.path).await?;
    let mut content = source.files.stream(&opened, 0..source.size());
    while let Some(chunk) = content.next().await {
        summing.add(&chunk?);
    }
    Ok(Some(summing.end()))
}

/// Gives the file at `path` blocks of `source`, unless somebody has replaced that since it was found. The copy would have the
/// checksums of one version and the content of another.
///
/// # Errors
/// `Contended`: the source was replaced, and the client tries again. Inside: any other refusal.
pub(crate) async fn compose_of(
    session: &Session,
    source: &Object,
    path: &str,
    content: Compose,
) -> Result<minfs_client::Result<()>> {
    let expects_version = content
        .condition
        .is_some_and(|condition| condition != Condition::MISSING);
    let mut steps = vec![Operation::Compose(Compose {
        target: Some(path.into()),
        ..content
    })];
    if source.files.client().moment() == session.client().moment() {
        steps.insert(0, require(&source.path, source.node.version));
    }
    let composed = session.client().change_all(steps).await.map(drop);
    // A refusal does not say which of two conditions failed.
    if composed
        .as_ref()
        .is_err_and(|failure| failure.reason() == Some(Reason::ConditionFailed))
        && (!expects_version
            || source.files.client().stat(&source.path).await?.version != source.node.version)
    {
        return Err(StoreError::Contended(
            "the source was changed while it was copied".to_owned(),
        ));
    }
    Ok(composed)
}

/// Copies a file in one step with its new attributes.
async fn copy_file(
    session: &Session,
    source: &Object,
    (bucket, key): (&str, &str),
    attributes: &Attributes,
    condition: Option<Condition>,
) -> Result<()> {
    let mut path = session.path(bucket, key);
    let moment = source.files.client().moment();
    let (mut attributes, mtime_ms) = (attributes.clone(), Some(now_ms()));
    if let Some(content) = &mut attributes.content {
        content.mtime_ms = mtime_ms;
    }
    let mut change = attributes.change();
    change.mtime_ms = mtime_ms;
    for _ in 0..TRIES {
        let file = FilePart {
            file: Some(source.path.as_str().into()),
            at: moment.number(),
            ..FilePart::default()
        };
        let content = Compose {
            parts: vec![Part {
                part: Some(part::Part::File(file)),
            }],
            md5: source.node.md5.clone(),
            crc32c: source.node.crc32c,
            attributes: Some(change.clone()),
            condition,
            ..Compose::default()
        };
        // One change, so that there is one new version.
        match compose_of(session, source, &path, content).await? {
            Ok(()) => return Ok(()),
            Err(failure)
                if directories::is_about_the_way(&failure) || matches!(failure, Error::AlreadyExists(_)) =>
            {
                match directories::make_way(session, bucket, &path).await? {
                    Way::Made => (),
                    Way::Path(other) => path = other,
                    Way::Clear if matches!(failure, Error::NotFound(_)) => {
                        // A directory was missing, and somebody else has made it. Or the source has gone.
                        let found = source.files.client().stat(&source.path).await;
                        found?;
                    }
                    Way::Clear => return Err(write::unfinished(failure)),
                }
            }
            Err(failure) => return Err(StoreError::from(failure)),
        }
    }
    Err(StoreError::Contended(format!(
        "others change the same directories: {key}"
    )))
}
