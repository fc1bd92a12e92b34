//! Finds the bucket of a request: either at the start of the host name (`photos.localhost`), or in the first segment of
//! the path.

use http::{HeaderMap, Request, Uri, header};
use minfs_client::proto::objects::object_keys::is_bucket_name;
use percent_encoding::percent_decode_str;
use s3s::S3Result;
use s3s::host::{S3Host, VirtualHost};
use s3s::validation::NameValidation;

use crate::http::operations::Level;
use crate::settings::Settings;

/// The domains of this gateway. Each bucket can be addressed as a subdomain of them.
pub(crate) struct Domains(pub(crate) Vec<String>);

/// Tells s3s which bucket names are valid.
pub(crate) struct BucketNames;

impl NameValidation for BucketNames {
    fn validate_bucket_name(&self, name: &str) -> bool {
        is_bucket_name(name)
    }
}

/// Returns the bucket in a host name of the form `BUCKET.DOMAIN`.
fn bucket_in<'h>(host: &'h str, domains: &[String]) -> Option<&'h str> {
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    let buckets = domains.iter().filter_map(|domain| {
        let before = name.len().checked_sub(domain.len())?;
        let is_below = name.is_char_boundary(before) && name[before..].eq_ignore_ascii_case(domain);
        name[..before].strip_suffix('.').filter(|_| is_below)
    });
    buckets
        .filter(|bucket| !bucket.is_empty())
        .min_by_key(|bucket| bucket.len())
}

impl S3Host for Domains {
    fn parse_host_header<'a>(&'a self, host: &'a str) -> S3Result<VirtualHost<'a>> {
        let found = VirtualHost::new(host);
        Ok(match bucket_in(host, &self.0) {
            Some(bucket) => found.with_bucket(bucket.to_ascii_lowercase()),
            None => found,
        })
    }
}

/// The bucket that a request is about.
pub(crate) fn bucket_of<B>(request: &Request<B>, settings: &Settings) -> Option<String> {
    let host = request
        .headers()
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    if let Some(bucket) = host.and_then(|host| bucket_in(host, &settings.domains)) {
        return Some(bucket.to_ascii_lowercase());
    }
    let first = request.uri().path().split('/').nth(1)?;
    let bucket = percent_decode_str(first).decode_utf8().ok()?;
    Some(bucket.into_owned()).filter(|bucket| !bucket.is_empty())
}

/// Whether a request is about all buckets, one of them, or an object.
pub(crate) fn level_of(uri: &Uri, headers: &HeaderMap, settings: &Settings) -> Level {
    let path = percent_decode_str(uri.path()).decode_utf8_lossy();
    let path = path.strip_prefix('/').unwrap_or(&path);
    let key = if is_virtual_host(headers, settings) {
        path
    } else if path.is_empty() {
        return Level::Root;
    } else {
        path.split_once('/').map_or("", |(_, key)| key)
    };
    if key.is_empty() {
        Level::Bucket
    } else {
        Level::Object
    }
}

/// Whether the host of a request names its bucket.
pub(crate) fn is_virtual_host(headers: &HeaderMap, settings: &Settings) -> bool {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    host.is_some_and(|host| bucket_in(host, &settings.domains).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bucket_is_in_the_host_or_in_the_path() {
        let settings = Settings {
            domains: vec!["localhost".to_owned(), "s3.example.com".to_owned()],
            ..Settings::default()
        };
        for (host, path, bucket) in [
            ("localhost:9000", "/a/b", Some("a")),
            ("a.localhost:9000", "/b", Some("a")),
            ("my.photos.S3.example.com", "/", Some("my.photos")),
            ("s3.example.com", "/", None),
            ("notlocalhost", "/x", Some("x")),
            ("127.0.0.1:9000", "/x%2Dy/z", Some("x-y")),
        ] {
            let request = Request::get(path).header(header::HOST, host).body(()).unwrap();
            assert_eq!(bucket_of(&request, &settings).as_deref(), bucket, "{host}{path}");
        }
    }
}
