//! The content of files, for previews and downloads.
//!
//! Invariant: nothing that a user has stored runs in the console's origin. Only the types of [`Media`] are named, by the file's
//! name and never by its attributes. All else is bytes to save.

use std::ops::Range;

use futures::TryStreamExt;
use http::{StatusCode, header};
use minfs_client::files::Files;
use minfs_client::names::unescape;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::archive;
use crate::failure::Result;
use crate::listing::is_folder;
use crate::place::Place;
use crate::response::{self, Response, set};
use crate::visit::{Request, Visit};

/// Gives the content an origin of its own, without scripts.
const SANDBOX: &str = "sandbox; default-src 'none'; style-src 'unsafe-inline'; img-src data:";

/// The viewers of PDF do not work in a sandbox. They keep a document's scripts to themselves.
const OF_PDF: &str = "script-src 'none'; frame-ancestors 'self'";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Media {
    Image,
    Audio,
    Video,
    Pdf,
}

impl Media {
    /// What browsers can show, and its content type.
    pub(crate) fn of(name: &str) -> Option<(Media, &'static str)> {
        Some(match name.rsplit_once('.')?.1.to_ascii_lowercase().as_str() {
            "avif" => (Media::Image, "image/avif"),
            "bmp" => (Media::Image, "image/bmp"),
            "gif" => (Media::Image, "image/gif"),
            "ico" => (Media::Image, "image/x-icon"),
            "jpeg" | "jpg" => (Media::Image, "image/jpeg"),
            "png" => (Media::Image, "image/png"),
            "svg" => (Media::Image, "image/svg+xml"),
            "webp" => (Media::Image, "image/webp"),
            "aac" => (Media::Audio, "audio/aac"),
            "flac" => (Media::Audio, "audio/flac"),
            "m4a" => (Media::Audio, "audio/mp4"),
            "mp3" => (Media::Audio, "audio/mpeg"),
            "oga" | "ogg" | "opus" => (Media::Audio, "audio/ogg"),
            "wav" => (Media::Audio, "audio/wav"),
            "m4v" | "mov" | "mp4" => (Media::Video, "video/mp4"),
            "mkv" | "webm" => (Media::Video, "video/webm"),
            "ogv" => (Media::Video, "video/ogg"),
            "pdf" => (Media::Pdf, "application/pdf"),
            _ => return None,
        })
    }

    pub(crate) fn word(self) -> &'static str {
        match self {
            Media::Image => "image",
            Media::Audio => "audio",
            Media::Video => "video",
            Media::Pdf => "pdf",
        }
    }
}

pub(crate) async fn preview(visit: &Visit) -> Result<Response> {
    let place = visit.params().place(visit.client()).await?;
    let mut response = file(&visit.request, &visit.files, &place).await?;
    if let Some((media, content_type)) = Media::of(place.name()) {
        set(&mut response, header::CONTENT_TYPE, content_type);
        // The others stay attachments: an element shows them, and a tab of their own saves them.
        if media == Media::Pdf {
            name(&mut response, "inline", place.name());
            set(&mut response, header::CONTENT_SECURITY_POLICY, OF_PDF);
        }
    }
    Ok(response)
}

pub(crate) async fn download(visit: &Visit) -> Result<Response> {
    let place = visit.params().place(visit.client()).await?;
    attachment(&visit.request, &visit.files, &place).await
}

/// A file, or a folder as an archive.
pub(crate) async fn attachment(request: &Request, files: &Files, place: &Place) -> Result<Response> {
    if !is_folder(&place.stat(files.client()).await?) {
        return file(request, files, place).await;
    }
    let top = if place.path.is_root() {
        "minfs"
    } else {
        place.name()
    };
    let mut response = response::streamed(archive::tar(files, place, top).await?);
    set(&mut response, header::CONTENT_TYPE, "application/x-tar");
    name(&mut response, "attachment", &format!("{top}.tar"));
    Ok(response)
}

async fn file(request: &Request, files: &Files, place: &Place) -> Result<Response> {
    let files = files.with_client(files.client().at(place.at));
    let opened = files.open_paged(place.path.as_str()).await?;
    let (size, tag) = (
        opened.node().size,
        format!("\"{:x}-{:x}\"", opened.node().inode, opened.node().version),
    );
    // A download that goes on must not join two versions.
    let is_same = ["", tag.as_str()].contains(&request.header("if-range"));
    let part = range_of(request.header("range"), size).filter(|_| is_same);
    if part.as_ref().is_some_and(Range::is_empty) {
        let mut response = response::empty(StatusCode::RANGE_NOT_SATISFIABLE);
        set(&mut response, header::CONTENT_RANGE, &format!("bytes */{size}"));
        return Ok(response);
    }
    let range = part.clone().unwrap_or(0..size);
    let mut pieces = files.stream(&opened, range.clone());
    // So that a file that cannot be read gets a page with the cause.
    let first = futures::stream::iter(pieces.try_next().await?.map(Ok));
    let mut response = response::streamed(futures::StreamExt::chain(first, pieces).map_err(Into::into));
    if let Some(part) = part {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        set(
            &mut response,
            header::CONTENT_RANGE,
            &format!("bytes {}-{}/{size}", part.start, part.end - 1),
        );
    }
    set(
        &mut response,
        header::CONTENT_LENGTH,
        &(range.end - range.start).to_string(),
    );
    set(&mut response, header::CONTENT_TYPE, "application/octet-stream");
    set(&mut response, header::CONTENT_SECURITY_POLICY, SANDBOX);
    set(&mut response, header::ACCEPT_RANGES, "bytes");
    set(&mut response, header::ETAG, &tag);
    name(&mut response, "attachment", place.name());
    Ok(response)
}

/// RFC 6266.
fn name(response: &mut Response, disposition: &str, name: &str) {
    let local = unescape(name).to_string_lossy().into_owned();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || " .-_()+,".contains(c);
    let plain: String = local.chars().map(|c| if is_plain(c) { c } else { '_' }).collect();
    let exact = utf8_percent_encode(&local, NON_ALPHANUMERIC);
    let value = format!("{disposition}; filename=\"{plain}\"; filename*=UTF-8''{exact}");
    set(response, header::CONTENT_DISPOSITION, &value);
}

/// The one range of a header `Range`. It is empty if the file has none of its bytes. `None`: the header is ignored.
fn range_of(header: &str, size: u64) -> Option<Range<u64>> {
    match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", length) => Some(size.saturating_sub(length.parse().ok()?)..size),
        (first, "") => Some(first.parse().ok()?..size),
        (first, last) => {
            let (first, last): (u64, u64) = (first.parse().ok()?, last.parse().ok()?);
            (first <= last).then(|| first..last.saturating_add(1).min(size))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges() {
        let of = |header| range_of(header, 10);
        assert_eq!(
            [
                "bytes=2-4",
                "bytes=8-",
                "bytes=-3",
                "bytes=5-18446744073709551615"
            ]
            .map(of),
            [2..5, 8..10, 7..10, 5..10].map(Some)
        );
        assert!(
            ["bytes=10-", "bytes=-0", "bytes=20-30"]
                .iter()
                .all(|header| of(header).is_some_and(|it| it.is_empty()))
        );
        assert!(
            ["", "bytes=4-2", "bytes=0-1,3-4", "lines=1-2"]
                .iter()
                .all(|header| of(header).is_none())
        );
    }
}
