//! Checksums in headers and in XML.

use http::{HeaderMap, HeaderName, HeaderValue};
use s3s::dto::{Checksum, ChecksumType, CompletedPart};

use crate::store::checksums::{StoredChecksum, algorithm_named};

/// Returns the algorithm that a header name such as `x-amz-checksum-crc32` refers to.
pub(crate) fn algorithm_of(header: &str) -> Option<&'static str> {
    algorithm_named(
        header
            .trim()
            .to_ascii_lowercase()
            .strip_prefix("x-amz-checksum-")?,
    )
}

/// The checksums in the headers of a request.
pub(crate) fn checksums_in(headers: &HeaderMap) -> Vec<StoredChecksum> {
    let sent = headers
        .iter()
        .filter(|(name, value)| name.as_str().starts_with("x-amz-checksum-") && !value.is_empty());
    let sent = sent.filter_map(|(name, value)| {
        Some(StoredChecksum {
            algorithm: algorithm_of(name.as_str())?.to_owned(),
            value: String::from_utf8_lossy(value.as_bytes()).into_owned(),
        })
    });
    sent.collect()
}

/// Returns the checksums that a `CompleteMultipartUpload` request lists for one part.
pub(crate) fn checksums_of_part(part: &CompletedPart) -> Vec<StoredChecksum> {
    let fields = [
        ("CRC32", &part.checksum_crc32),
        ("CRC32C", &part.checksum_crc32c),
        ("CRC64NVME", &part.checksum_crc64nvme),
        ("SHA1", &part.checksum_sha1),
        ("SHA256", &part.checksum_sha256),
    ];
    let sent = fields.into_iter().filter_map(|(algorithm, value)| {
        Some(StoredChecksum {
            algorithm: algorithm.to_owned(),
            value: value.clone().filter(|value| !value.is_empty())?,
        })
    });
    sent.collect()
}

fn kind_of(checksum: &StoredChecksum) -> &'static str {
    if checksum.is_composite() {
        ChecksumType::COMPOSITE
    } else {
        ChecksumType::FULL_OBJECT
    }
}

/// Returns the response headers that report `checksum`.
pub(crate) fn checksum_headers(checksum: Option<StoredChecksum>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    if let Some(checksum) = checksum
        && let Ok(name) = HeaderName::try_from(format!("x-amz-checksum-{}", checksum.algorithm))
        && let Ok(value) = HeaderValue::from_bytes(checksum.value.as_bytes())
    {
        headers.insert(name, value);
        headers.insert(
            "x-amz-checksum-type",
            HeaderValue::from_static(kind_of(&checksum)),
        );
    }
    headers
}

/// Returns the XML response fields that report `checksum`.
pub(crate) fn checksum_fields(checksum: Option<StoredChecksum>) -> Checksum {
    let mut sums = Checksum::default();
    let Some(checksum) = checksum else {
        return sums;
    };
    sums.checksum_type = Some(ChecksumType::from_static(kind_of(&checksum)));
    let field = match checksum.algorithm.as_str() {
        "CRC32" => &mut sums.checksum_crc32,
        "CRC32C" => &mut sums.checksum_crc32c,
        "CRC64NVME" => &mut sums.checksum_crc64nvme,
        "SHA1" => &mut sums.checksum_sha1,
        "SHA256" => &mut sums.checksum_sha256,
        "MD5" => &mut sums.checksum_md5,
        "SHA512" => &mut sums.checksum_sha512,
        "XXHASH64" => &mut sums.checksum_xxhash64,
        "XXHASH3" => &mut sums.checksum_xxhash3,
        "XXHASH128" => &mut sums.checksum_xxhash128,
        _ => return sums,
    };
    *field = Some(checksum.value);
    sums
}
