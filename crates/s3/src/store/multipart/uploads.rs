//! Multipart uploads. Each upload is a directory inside the bucket that S3 listings hide, and each part is a file in
//! that directory. When the upload is completed, the object takes over the blocks of all parts, so no content is
//! copied.
//!
//! The upload's directory stores the key and the attributes of the future object. So any gateway can continue an
//! upload.
//!
//! An upload is stored under the topmost parent directory of its key in which the user may write. Usually that is the
//! bucket itself. If it is a deeper directory, the upload id ends with the depth of that directory, as in `…-2`.
//!
//! An upload id begins with a [`fingerprint`] of its key. So a listing reads only the uploads that may have its prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use minfs_client::proto::admin::{FindUsersRequest, Right};
use minfs_client::proto::objects::object_keys::{MAX_KEY_BYTES, UPLOADS};
use minfs_client::proto::transport::metadata::ANONYMOUS;
use minfs_client::proto::v1::{Delete, DeleteForever, Target};
use minfs_client::{AttributeChange, Error, Kind, Node, Operation, Reason};
use serde::{Deserialize, Serialize};

use crate::store::attributes::{Attributes, Copied, MAX_PARTS, etag_of, is_token, stored_at};
use crate::store::changes::write::{self, StoredObject, UploadBody};
use crate::store::checksums::StoredChecksum;
use crate::store::clock::now_ms;
use crate::store::directories::{self, create_directory, delete, implicit};
use crate::store::error::{Result, StoreError};
use crate::store::lock::Lock;
use crate::store::sealed::{self, CustomerKey, Sealed, Unlocked};
use crate::store::session::Session;
use crate::store::settings::Versioning;

/// The extended attribute of an upload's directory that stores the `Upload` as JSON.
pub(crate) const UPLOAD: &str = "s3.upload";

/// The number of digits of an upload id that are reserved for the fingerprint.
const FINGERPRINT: usize = 37;

/// The ids of uploads that were begun by 0.7.0 or earlier have no fingerprint. They begin with this digit.
const WITHOUT_FINGERPRINT: &str = "0";

/// The key and the properties of the object that a multipart upload will create.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Upload {
    pub(crate) key: String,
    /// The checksum algorithm, such as `CRC32`, if the client named one when it created the upload.
    pub(crate) algorithm: Option<String>,
    /// The checksum type: `FULL_OBJECT` or `COMPOSITE`.
    pub(crate) checksum_type: Option<String>,
    pub(crate) attributes: Attributes,
    #[serde(default, skip_serializing_if = "Lock::is_none")]
    pub(crate) lock: Lock,
    /// The encryption details, if the upload uses SSE-C.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sealed: Option<Sealed>,
}

impl Upload {
    /// Verifies the SSE-C key if the request has one. This is for requests in which the key is optional.
    pub(crate) fn unlock(&self, key: Option<&CustomerKey>) -> Result<Option<Unlocked>> {
        sealed::unlock(self.sealed.as_ref().filter(|_| key.is_some()), key)
    }

    /// Reads the upload from its directory. Returns `None` if the attribute is missing, or has a value that no gateway
    /// would write.
    pub(crate) fn of(node: &Node) -> Option<Self> {
        let upload: Self = serde_json::from_slice(node.extended.get(UPLOAD)?).ok()?;
        let mut names = upload.algorithm.iter().chain(&upload.checksum_type);
        let is_valid = node.kind() == Kind::Directory
            && (1..=MAX_KEY_BYTES).contains(&upload.key.len())
            && names.all(|name| name.is_empty() || is_token(name));
        is_valid.then_some(upload)
    }
}

/// A part that was uploaded.
#[derive(Clone)]
pub(crate) struct Part {
    /// The name of the part's file.
    pub(crate) name: String,
    /// The size of the part's plaintext in bytes. `stored_size` is the size of its file, which is larger with SSE-C.
    pub(crate) size: u64,
    pub(crate) stored_size: u64,
    pub(crate) sealed: Option<Sealed>,
    pub(crate) crc32c: Option<u32>,
    pub(crate) etag: String,
    pub(crate) checksum: Option<StoredChecksum>,
    pub(crate) copied: Option<Copied>,
    /// The stamp at which the part was stored.
    pub(crate) stored: u64,
}

impl Part {
    /// Reads a part and its number from a file in the upload's directory. Returns `None` if the file is not a part.
    fn of(node: Node, unlocked: Option<&Unlocked>) -> Option<(i32, Self)> {
        let number = node.name.parse().ok()?;
        part_number(number).ok().filter(|name| *name == node.name)?;
        let attributes = Attributes::of(&node);
        let etag = etag_of(&node, &attributes);
        let mut content = attributes.content.unwrap_or_default();
        unlocked.into_iter().for_each(|unlocked| content.unseal(unlocked));
        let part = Self {
            size: content.sealed.as_ref().map_or(node.size, |sealed| sealed.size),
            stored_size: node.size,
            sealed: content.sealed,
            crc32c: node.crc32c,
            etag,
            checksum: content.checksum,
            copied: content.copied,
            stored: stored_at(&node),
            name: node.name,
        };
        Some((number, part))
    }
}

fn is_below_any(path: &str, tops: &[String]) -> bool {
    tops.iter().any(|top| Path::new(path).starts_with(top))
}

fn no_such_upload(id: &str) -> StoreError {
    StoreError::NoSuchUpload(id.to_owned())
}

/// Validates a part number, and returns the name of that part's file.
pub(crate) fn part_number(part: i32) -> Result<String> {
    if !(1..=MAX_PARTS).contains(&part) {
        return Err(StoreError::InvalidArgument(format!(
            "a part has a number from 1 to {MAX_PARTS}, not {part}"
        )));
    }
    Ok(format!("{part:05}"))
}

/// Returns the paths at which the user has at least `right`. Returns `None` if the cluster does not know the user. Such
/// a cluster either has no authentication, or refuses all of the user's requests.
async fn granted(session: &Session, right: Right) -> Result<Option<Vec<String>>> {
    let user = session.client().user(&session.user).await?;
    if user.is_none() && session.user != ANONYMOUS {
        return Ok(None);
    }
    let own = user.map(|user| user.grants).unwrap_or_default();
    let all = own
        .into_iter()
        .map(|grant| (grant.path.clone(), grant.right()))
        .chain(
            session
                .by_policy
                .iter()
                .map(|(path, right, _)| (path.clone(), *right)),
        );
    Ok(Some(
        all.filter(|(_, has)| *has >= right)
            .map(|(path, _)| path)
            .collect(),
    ))
}

/// Creates the id for a new upload. The id encodes the depth of the directory in which the upload is stored.
async fn new_upload_id(session: &Session, bucket: &str, key: &str) -> Result<String> {
    let granted = granted(session, Right::Write).await?.unwrap_or_default();
    let top = session.bucket_path(bucket);
    let path = session.path(bucket, key);
    // The time makes the uploads of one key sort by their beginning. With the depth, an id has at most 64 characters.
    let random = rand::random::<u64>() >> 16;
    let id = format!(
        "{:0<FINGERPRINT$}{:011x}{random:012x}",
        fingerprint(key),
        now_ms()
    );
    let mut way = std::iter::once(top.as_str()).chain(session.directories(bucket, &path));
    Ok(
        match way.position(|directory| is_below_any(directory, &granted)) {
            None | Some(0) => id,
            Some(depth) => format!("{id}-{depth}"),
        },
    )
}

/// Returns `f`, and one hexadecimal digit for each group of three bytes at the start of `key`. Each digit is a hash of its
/// group and all earlier ones. So the fingerprint of a prefix is a prefix of the fingerprints of all keys that have it.
fn fingerprint(key: &str) -> String {
    let mut fingerprint = "f".to_owned();
    let mut hash = 0;
    for group in key.as_bytes().as_chunks::<3>().0.iter().take(FINGERPRINT - 1) {
        hash = crc32c::crc32c_append(hash, group);
        fingerprint.extend(char::from_digit(hash % 16, 16));
    }
    fingerprint
}

/// Returns the path of an upload's directory. A malformed id fails with `NoSuchUpload`.
fn upload_path(session: &Session, bucket: &str, key: &str, id: &str) -> Result<String> {
    let path = session.path(bucket, key);
    let at_depth = |depth: &str| {
        let index = depth.parse::<usize>().ok()?.checked_sub(1)?;
        session
            .directories(bucket, &path)
            .get(index)
            .map(ToString::to_string)
    };
    let (number, above) = match id.split_once('-') {
        None => (id, Some(session.bucket_path(bucket))),
        Some((number, depth)) => (number, at_depth(depth)),
    };
    let is_valid = (1..=64).contains(&id.len()) && number.bytes().all(|byte| byte.is_ascii_hexdigit());
    let above = above.filter(|_| is_valid).ok_or_else(|| no_such_upload(id))?;
    Ok(format!("{above}/{UPLOADS}/{id}"))
}

/// Returns the operation that removes the upload or uploads at `path`. The parts are deleted permanently if the user
/// has the right to do that. Otherwise they stay in the history.
pub(crate) async fn removal_of(session: &Session, path: &str) -> Result<Operation> {
    Ok(match granted(session, Right::Administer).await? {
        Some(granted) if !is_below_any(path, &granted) => delete(path, true),
        Some(_) | None => Operation::DeleteForever(DeleteForever {
            target: Some(path.into()),
            recursive: true,
        }),
    })
}

/// Finds an upload. Returns the path of its directory, the directory's entry, and the stored `Upload`.
pub(crate) async fn upload(
    session: &Session,
    bucket: &str,
    key: &str,
    id: &str,
) -> Result<(String, Node, Upload)> {
    let path = upload_path(session, bucket, key, id)?;
    let node = match session.client().stat(&path).await {
        Ok(node) => node,
        Err(Error::NotFound(_)) => {
            session.bucket_node(bucket).await?;
            return Err(no_such_upload(id));
        }
        Err(failure) => return Err(StoreError::from(failure)),
    };
    let upload = Upload::of(&node).filter(|upload| upload.key == key);
    let upload = upload.ok_or_else(|| no_such_upload(id))?;
    Ok((path, node, upload))
}

/// Begins an upload. Returns its id.
pub(crate) async fn create_upload(session: &Session, bucket: &str, upload: &Upload) -> Result<String> {
    session.bucket(bucket).await?;
    let is_crc = upload
        .algorithm
        .as_ref()
        .is_none_or(|algorithm| algorithm.starts_with("CRC"));
    if upload.checksum_type.as_deref() == Some("FULL_OBJECT") && !is_crc {
        return Err(StoreError::InvalidRequest(
            "only a CRC can have the checksum type FULL_OBJECT".to_owned(),
        ));
    }
    let id = new_upload_id(session, bucket, &upload.key).await?;
    let path = upload_path(session, bucket, &upload.key, &id)?;
    let stored = serde_json::to_vec(upload).unwrap_or_default();
    let create = create_directory(
        &path,
        AttributeChange {
            set_extended: [(UPLOAD.to_owned(), stored)].into(),
            ..AttributeChange::default()
        },
    );
    // Create the parent directories in the same request, because another upload that ends removes them if they are
    // empty.
    let way = session.directories(bucket, &path).into_iter().rev().take(2).rev();
    let steps = way
        .map(|path| create_directory(path, implicit()))
        .chain([create])
        .collect();
    let mut results = session.client().change_each(steps).await?;
    if let Some(Err(failure)) = results.pop() {
        session.bucket_node(bucket).await?;
        return Err(failure.into());
    }
    Ok(id)
}

/// Describes the part of a multipart upload that a request writes, apart from its content.
pub(crate) struct NewPart<'a> {
    pub bucket: &'a str,
    pub key: &'a str,
    pub upload_id: &'a str,
    /// The part number as the client sent it. [`part_number`] checks its range.
    pub number: i32,
    /// The SSE-C key. It must be the key with which the upload was created.
    pub customer_key: Option<&'a CustomerKey>,
}

/// Stores `content` as one part of a multipart upload.
pub(crate) async fn put_part<C: UploadBody>(
    session: &Session,
    part: NewPart<'_>,
    content: C,
) -> Result<StoredObject, C::Error> {
    let NewPart {
        bucket,
        key,
        upload_id: id,
        number,
        customer_key,
    } = part;
    let name = part_number(number)?;
    // Check that the upload belongs to this key, because the bucket policy has authorized the request for this key
    // only.
    let (directory, _, upload) = upload(session, bucket, key, id).await?;
    let unlocked = sealed::unlock(upload.sealed.as_ref(), customer_key)?;
    let sealing = unlocked
        .as_ref()
        .map(|unlocked| (unlocked, number.unsigned_abs()));
    let path = format!("{directory}/{name}");
    let size = write::stored_size(&content, sealing)?;
    let begun = match session.files.begin_sized(&path, size).await {
        Ok(begun) => begun,
        Err(Error::NotFound(_)) => {
            session.bucket_node(bucket).await?;
            return Err(no_such_upload(id).into());
        }
        Err(failure) => return Err(StoreError::from(failure).into()),
    };
    let mut received = write::receive(session, begun, content, sealing).await?;
    let attributes = Attributes {
        content: received.about.take(),
        ..Attributes::default()
    };
    match session
        .files
        .finish(&path, &received.written, attributes.change(), None)
        .await
    {
        Ok(at) => Ok(received.stored(Versioning::Never, at)),
        Err(Error::NotFound(_)) => Err(no_such_upload(id).into()),
        Err(failure) => Err(StoreError::from(failure).into()),
    }
}

/// Returns the parts of an upload by part number. The checksums of encrypted parts are available only if `unlocked` is
/// given.
pub(crate) async fn parts(
    session: &Session,
    path: &str,
    unlocked: Option<&Unlocked>,
) -> Result<BTreeMap<i32, Part>> {
    let mut pages = session.client().pages(path, "")?;
    let mut parts = BTreeMap::new();
    while let Some(page) = pages.next().await? {
        parts.extend(page.into_iter().filter_map(|node| Part::of(node, unlocked)));
    }
    Ok(parts)
}

/// Calls `visit` for each upload in the bucket that the user may see and whose key has the `prefix`, and for some others. The
/// second argument is the upload's directory, whose name is the upload id. The order is unspecified, and the number of
/// uploads is unbounded.
pub(crate) async fn for_each_upload(
    session: &Session,
    bucket: &str,
    prefix: &str,
    mut visit: impl FnMut(Upload, Node),
) -> Result<()> {
    let top = session.bucket_path(bucket);
    let request = FindUsersRequest {
        below: top.clone(),
        ..FindUsersRequest::default()
    };
    let mut places = BTreeSet::from_iter(session.client().find_users(request).await?.granted_paths);
    places.insert(top);
    let beginnings = [fingerprint(prefix), WITHOUT_FINGERPRINT.to_owned()];
    let searches = places
        .iter()
        .flat_map(|place| beginnings.iter().map(move |it| (place, it)));
    for (place, beginning) in Vec::from_iter(searches) {
        let directory = format!("{place}/{UPLOADS}");
        let listed = async {
            let mut pages = session.client().pages(&directory, beginning)?;
            while let Some(page) = pages.next().await? {
                for node in page {
                    // Check that the key and the id lead back to this directory. Otherwise a writer could forge an
                    // entry that points to another user's upload, and get that upload removed.
                    let is_here = |upload: &Upload| {
                        let path = upload_path(session, bucket, &upload.key, &node.name);
                        path.is_ok_and(|path| path == format!("{directory}/{}", node.name))
                    };
                    if let Some(upload) = Upload::of(&node).filter(is_here) {
                        visit(upload, node);
                    }
                }
            }
            minfs_client::Result::Ok(())
        };
        let listed = listed.await;
        match listed {
            // A writer can replace the uploads directory with a file or a link. That must not make the listing fail for
            // other users.
            Err(failure)
                if matches!(
                    failure.reason(),
                    Some(
                        Reason::NotFound | Reason::NotADirectory | Reason::TooManyLinks | Reason::NameTooLong
                    )
                ) => {}
            Err(Error::Denied(_)) if places.len() > 1 => (),
            listed => listed?,
        }
    }
    Ok(())
}

/// Aborts an upload with the user's rights.
pub(crate) async fn abort_upload(session: &Session, bucket: &str, key: &str, id: &str) -> Result<()> {
    let (path, ..) = upload(session, bucket, key, id).await?;
    let removal = removal_of(session, &path).await?;
    abort(session, bucket, &path, removal).await
}

/// Removes an abandoned upload with the gateway's own rights. A user can make any directory look like an upload. So, to
/// be safe, this function follows no symbolic link, and leaves the parts in the history.
pub(crate) async fn expire_upload(session: &Session, bucket: &str, key: &str, id: &str) -> Result<()> {
    let path = upload_path(session, bucket, key, id)?;
    let mut directory = session.bucket_node(bucket).await?.inode;
    for above in session.directories(bucket, &path) {
        let path = above.rsplit('/').next().unwrap_or_default().to_owned();
        match session.client().stat_link(Target { directory, path }).await? {
            node if node.kind() == Kind::Directory => directory = node.inode,
            _ => return Ok(()),
        }
    }
    log::info!("the upload {id} of the bucket {bucket:?} was never completed");
    let target = Some(Target {
        directory,
        path: id.to_owned(),
    });
    abort(
        session,
        bucket,
        &path,
        Operation::Delete(Delete {
            target,
            recursive: true,
        }),
    )
    .await
}

async fn abort(session: &Session, bucket: &str, path: &str, removal: Operation) -> Result<()> {
    match session.client().change(removal).await {
        Ok(_) | Err(Error::NotFound(_)) => (),
        Err(failure) => return Err(StoreError::from(failure)),
    }
    directories::remove_empty_directories(session, bucket, &[path.to_owned()]).await;
    Ok(())
}
