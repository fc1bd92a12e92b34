//! Serves the content of files, for previews and downloads.
//!
//! Invariant: nothing that a user has stored can run as a script in the console's origin. Only the [`Media`] types get
//! a specific `Content-Type`, which is chosen by the file's name and never by its attributes. Every other file is
//! served as an opaque download.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use futures::TryStreamExt;
use http::{StatusCode, header};
use minfs_client::Moment;
use minfs_client::files::{Files, time_of};
use minfs_client::names::unescape;
use minfs_client::proto::limits::MAX_CLOCK_SKEW_MS;
use minfs_client::tree::is_folder;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::archive;
use crate::failure::Result;
use crate::place::PageLocation;
use crate::response::{self, Response, set};
use crate::visit::{Request, Visit};

/// The content security policy for stored files. It isolates the content in its own origin, and forbids scripts.
const SANDBOX: &str = "sandbox; default-src 'none'; style-src 'unsafe-inline'; img-src data:";

/// The content security policy for PDFs. The PDF viewers of browsers do not work in a sandbox, but they isolate a
/// document's scripts themselves.
const OF_PDF: &str = "script-src 'none'; frame-ancestors 'self'";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Media {
    Image,
    Audio,
    Video,
    Pdf,
}

impl Media {
    /// Returns the kind of media and the content type for a file name, or `None` if browsers cannot display that
    /// format.
    pub(crate) fn of(name: &str) -> Option<(Media, &'static str)> {
        let extension = name.rsplit_once('.')?.1.to_ascii_lowercase();
        let usual = mime_guess::from_ext(&extension).first_raw();
        Some(match extension.as_str() {
            "avif" | "bmp" | "gif" | "ico" | "jpeg" | "jpg" | "png" | "svg" | "webp" => {
                (Media::Image, usual?)
            }
            "aac" | "flac" | "mp3" | "oga" | "ogg" | "opus" | "wav" => (Media::Audio, usual?),
            "m4a" => (Media::Audio, "audio/mp4"),
            "m4v" | "mov" | "mp4" => (Media::Video, "video/mp4"),
            "mkv" | "webm" => (Media::Video, "video/webm"),
            "ogv" => (Media::Video, usual?),
            "pdf" => (Media::Pdf, usual?),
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
    let place = visit.params().version("at", visit.client()).await?;
    let mut response = file(&visit.request, &visit.files, &place).await?;
    if let Some((media, content_type)) = Media::of(place.name()) {
        set(&mut response, header::CONTENT_TYPE, content_type);
        // All other media stay attachments. An element such as `<img>` still displays them, but opening them in a tab
        // downloads them.
        if media == Media::Pdf {
            name(&mut response, "inline", place.name());
            set(&mut response, header::CONTENT_SECURITY_POLICY, OF_PDF);
        }
    }
    Ok(response)
}

pub(crate) async fn download(visit: &Visit) -> Result<Response> {
    let place = visit.params().version("at", visit.client()).await?;
    attachment(&visit.request, &visit.files, &place).await
}

/// Returns a download of a file, or of a folder as a tar archive.
pub(crate) async fn attachment(request: &Request, files: &Files, place: &PageLocation) -> Result<Response> {
    if !is_folder(&place.stat(files.client()).await?) {
        return file(request, files, place).await;
    }
    if is_another(request, "*", None) {
        return Ok(response::empty(StatusCode::PRECONDITION_FAILED));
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

/// Returns whether `If-Match` or `If-Unmodified-Since` fails for this version (RFC 9110, section 13.2.2). An archive
/// has no ETag and no date.
fn is_another(request: &Request, tag: &str, modified: Option<SystemTime>) -> bool {
    let lines = request.headers.get_all(header::IF_MATCH).into_iter();
    let mut wanted = lines.flat_map(|line| line.to_str().unwrap_or_default().split(','));
    if request.headers.contains_key(header::IF_MATCH) {
        return !wanted.any(|one| ["*", tag].contains(&one.trim()));
    }
    httpdate::parse_http_date(request.header("if-unmodified-since")).is_ok_and(|date| modified > Some(date))
}

async fn file(request: &Request, files: &Files, place: &PageLocation) -> Result<Response> {
    let files = files.with_client(files.client().at(place.at));
    let opened = files.open_paged(place.target()).await?;
    let node = opened.node();
    let size = node.size;
    let tag = format!("\"{:x}-{:x}\"", node.inode, node.version);
    // Use the time of the write instead of the mtime, which a writer can set back. Round down, because HTTP dates have
    // whole seconds.
    let stored = if node.stored == 0 {
        node.version
    } else {
        node.stored
    };
    let modified = time_of(Moment::of_change(stored.max(node.arrived)).unix_ms() / 1000 * 1000);
    // While the cluster's timestamps are ahead of the clock, all new versions get the same date. An equal date then
    // does not prove that the file is unchanged, so add a second.
    let is_ahead = modified > SystemTime::now() + Duration::from_millis(MAX_CLOCK_SKEW_MS.unsigned_abs());
    if is_another(
        request,
        &tag,
        Some(modified + Duration::from_secs(is_ahead.into())),
    ) {
        return Ok(response::empty(StatusCode::PRECONDITION_FAILED));
    }
    // Ignore the range if the file has changed, so that a resumed download does not mix two versions.
    let is_same = ["", tag.as_str()].contains(&request.header("if-range"));
    let part = range_of(request.header("range"), size).filter(|_| is_same);
    if part.as_ref().is_some_and(Range::is_empty) {
        let mut response = response::empty(StatusCode::RANGE_NOT_SATISFIABLE);
        set(&mut response, header::CONTENT_RANGE, &format!("bytes */{size}"));
        return Ok(response);
    }
    let range = part.clone().unwrap_or(0..size);
    let mut pieces = files.stream(&opened, range.clone());
    // Read the first chunk before responding, so that an unreadable file produces an error page with the cause.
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
    let date = httpdate::fmt_http_date(modified);
    set(&mut response, header::LAST_MODIFIED, &date);
    name(&mut response, "attachment", place.name());
    Ok(response)
}

/// Sets the `Content-Disposition` header with the file's name (RFC 6266).
fn name(response: &mut Response, disposition: &str, name: &str) {
    let local = unescape(name).to_string_lossy().into_owned();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || " .-_()+,".contains(c);
    let plain: String = local.chars().map(|c| if is_plain(c) { c } else { '_' }).collect();
    let exact = utf8_percent_encode(&local, NON_ALPHANUMERIC);
    let value = format!("{disposition}; filename=\"{plain}\"; filename*=UTF-8''{exact}");
    set(response, header::CONTENT_DISPOSITION, &value);
}

/// Parses a `Range` header with a single range. The result is empty if the range lies outside the file, and `None` if
/// the header must be ignored.
fn range_of(header: &str, size: u64) -> Option<Range<u64>> {
    match header.strip_prefix("bytes=")?.split_once('-')? {
        ("", length) => Some(size.saturating_sub(length.parse().ok()?)..size),
        (first, "") => Some(first.parse().ok()?..size),
        (first, last) => {
            let first: u64 = first.parse().ok()?;
            let last: u64 = last.parse().ok()?;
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
