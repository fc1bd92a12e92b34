//! Validates and normalizes cluster paths as users type them.

use std::ffi::OsStr;
use std::path::Path;

use minfs_client::proto::v1;
use minfs_client::{Error, Node};

use crate::shared::failure::Failure;

const S3_URL: &str = "s3://";

/// If `typed` is an `s3://bucket/key` URL, returns a message that suggests the equivalent path. Such a URL is not
/// converted automatically, because it could refer to another S3 service, or to a gateway with a different root.
fn s3_hint(typed: &str, prefix: &str) -> Option<String> {
    let rest = typed.strip_prefix(S3_URL)?;
    Some(format!(
        "{typed} is a URL of S3. Here a bucket is a directory: write {prefix}/{rest}"
    ))
}

/// Removes the optional `minfs:` prefix from a cluster path. Rejects S3 URLs.
pub(crate) fn cluster_path(typed: &str) -> Result<String, Failure> {
    if let Some(hint) = s3_hint(typed, "") {
        return Err(Error::InvalidArgument(hint).into());
    }
    Ok(without_prefix(typed).to_owned())
}

pub(crate) fn without_prefix(typed: &str) -> &str {
    let path = typed.strip_prefix(REMOTE).filter(|path| path.starts_with('/'));
    path.unwrap_or(typed)
}

/// Rejects an S3 URL in an argument that may be a local path, unless a local directory named `s3:` really exists.
pub(crate) fn check_place(place: &OsStr) -> Result<(), Failure> {
    match s3_hint(&place.to_string_lossy(), REMOTE) {
        Some(hint) if !Path::new(S3_URL).exists() => Err(Failure::Usage(hint)),
        Some(_) | None => Ok(()),
    }
}

/// The prefix of cluster paths in commands that take local paths too.
pub(crate) const REMOTE: &str = "minfs:";

/// Converts an absolute path to the target of a request. Fails for a relative path.
pub(crate) fn target(path: &str) -> Result<v1::Target, Error> {
    if !path.starts_with('/') {
        return Err(Error::InvalidArgument(format!("path is not absolute: {path:?}")));
    }
    Ok(path.into())
}

/// Validates and normalizes a path by the same rules as the servers.
pub(crate) fn clean(path: &str) -> Result<String, Error> {
    let clean = minfs_proto::path::CleanPath::parse(path);
    let clean = clean.map_err(|invalid| Error::InvalidArgument(invalid.to_string()))?;
    Ok(clean.as_str().to_owned())
}

/// Converts a "not found" error into `Ok(None)`.
pub(crate) fn existing(node: Result<Node, Error>) -> Result<Option<Node>, Error> {
    match node {
        Ok(node) => Ok(Some(node)),
        Err(Error::NotFound(_)) => Ok(None),
        Err(error) => Err(error),
    }
}
