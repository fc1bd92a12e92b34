//! Makes a part of a multipart upload from a range of an object.

use std::ops::Range;

use md5::{Digest, Md5};
use minfs_client::AttributeChange;
use minfs_client::proto::v1::{Compose, FilePart};
use minfs_security::hex;

use crate::store::attributes::{Attributes, Copied, OfContent};
use crate::store::changes::copy;
use crate::store::changes::write::MAX_PUT;
use crate::store::clock::now_ms;
use crate::store::error::{Result, StoreError};
use crate::store::multipart::uploads::{self, NewPart, part_number};
use crate::store::objects::Object;
use crate::store::session::Session;

/// Copies the byte range `range` of `source` to `part` of a multipart upload. Returns the ETag of the part.
pub(crate) async fn copy_part(
    session: &Session,
    source: &Object,
    range: Range<u64>,
    part: NewPart<'_>,
) -> Result<String> {
    let (directory, _, upload) = uploads::upload(session, part.bucket, part.key, part.upload_id).await?;
    let target = format!("{directory}/{}", part_number(part.number)?);
    let is_plain =
        upload.sealed.is_none() && part.customer_key.is_none() && source.attributes.sealed().is_none();
    if is_plain && let Some(etag) = copy_blocks(session, source, &range, &target).await? {
        return Ok(etag);
    }
    let size = range.end - range.start;
    if size > MAX_PUT {
        return Err(StoreError::InvalidRequest(format!(
            "a part has {MAX_PUT} bytes at most, not {size}"
        )));
    }
    let _turn = session.turn_to_copy().await?;
    let content = copy::SourceRange::new(source, range, None);
    Ok(uploads::put_part(session, part, content).await?.etag)
}

/// Creates a part that shares whole blocks of `source`, and returns its ETag. Returns `None` if the blocks cannot be
/// shared, for example because the range is not aligned to block boundaries.
async fn copy_blocks(
    session: &Session,
    source: &Object,
    range: &Range<u64>,
    target: &str,
) -> Result<Option<String>> {
    // Do not share the blocks of a file that is due for defragmentation: afterwards the same version has different
    // blocks.
    let opened = source.opened.as_ref().filter(|opened| !opened.needs_rewrite());
    let blocks = match opened {
        Some(opened) => opened.whole_blocks(range).await?,
        None => None,
    };
    let Some(blocks) = blocks else {
        return Ok(None);
    };
    copy::check_not_lost(source, range.start).await?;
    let node = &source.node;
    let etag = etag_of_range(source, range);
    let mtime_ms = now_ms();
    let attributes = Attributes {
        content: Some(OfContent {
            size: range.end - range.start,
            mtime_ms: Some(mtime_ms),
            etag: Some(etag.clone()),
            copied: Some(Copied {
                inode: node.inode,
                size: node.size,
                crc32c: node.crc32c,
                offset: range.start,
            }),
            ..OfContent::default()
        }),
        ..Attributes::default()
    };
    let piece = FilePart {
        first: blocks.start,
        count: Some(blocks.end - blocks.start),
        ..FilePart::default()
    };
    let compose = Compose {
        attributes: Some(AttributeChange {
            mtime_ms: Some(mtime_ms),
            ..attributes.change()
        }),
        ..Compose::default()
    };
    copy::compose_of(session, source, piece, target, compose, None).await?;
    Ok(Some(etag))
}

/// Returns the ETag for a copied range. As in AWS, this is the MD5 of the bytes, if that is known without reading them.
/// Otherwise it is a hash of the source's identity and the range.
fn etag_of_range(source: &Object, range: &Range<u64>) -> String {
    let node = &source.node;
    let whole = source.etag();
    if *range == (0..node.size) && !whole.contains('-') {
        return whole;
    }
    hex(&Md5::digest(format!("{}:{}:{range:?}", node.inode, node.version)))
}
