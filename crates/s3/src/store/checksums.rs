//! The checksum algorithms that S3 clients use to verify uploads and downloads.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use crc_fast::CrcAlgorithm;
use md5::Digest;
use ring::digest::{Context, SHA256, SHA512};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;
use xxhash_rust::xxh64::Xxh64;

/// A checksum algorithm: its name, and a function that creates a new hasher.
type Algorithm = (&'static str, fn() -> Box<dyn Sum>);

/// All supported algorithms. The header for an algorithm is `x-amz-checksum-` followed by its name.
const ALL: [Algorithm; 10] = [
    ("CRC32", || Crc::<4>::boxed(CrcAlgorithm::Crc32IsoHdlc)),
    ("CRC32C", || Crc::<4>::boxed(CrcAlgorithm::Crc32Iscsi)),
    ("CRC64NVME", || Crc::<8>::boxed(CrcAlgorithm::Crc64Nvme)),
    ("SHA1", || Box::new(Hash(sha1::Sha1::new()))),
    ("SHA256", || Box::new(Context::new(&SHA256))),
    ("MD5", || Box::new(Hash(md5::Md5::new()))),
    ("SHA512", || Box::new(Context::new(&SHA512))),
    ("XXHASH64", || Box::new(Xxh64::new(0))),
    ("XXHASH3", || Box::new(XxHash3::<8>(Xxh3::new()))),
    ("XXHASH128", || Box::new(XxHash3::<16>(Xxh3::new()))),
];

/// A checksum that is being computed.
trait Sum: Send + Sync {
    fn add(&mut self, data: &[u8]);
    fn end(self: Box<Self>) -> Vec<u8>;
}

/// A CRC whose result has `BYTES` bytes: 4 or 8.
struct Crc<const BYTES: usize>(crc_fast::Digest);

impl<const BYTES: usize> Crc<BYTES> {
    fn boxed(algorithm: CrcAlgorithm) -> Box<dyn Sum> {
        Box::new(Self(crc_fast::Digest::new(algorithm)))
    }
}

impl<const BYTES: usize> Sum for Crc<BYTES> {
    fn add(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    fn end(self: Box<Self>) -> Vec<u8> {
        crc_fast::Digest::finalize(&self.0).to_be_bytes()[8 - BYTES..].to_vec()
    }
}

struct Hash<D>(D);

impl<D: Digest + Send + Sync> Sum for Hash<D> {
    fn add(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    fn end(self: Box<Self>) -> Vec<u8> {
        self.0.finalize().to_vec()
    }
}

impl Sum for Context {
    fn add(&mut self, data: &[u8]) {
        self.update(data);
    }

    fn end(self: Box<Self>) -> Vec<u8> {
        self.finish().as_ref().to_vec()
    }
}

/// A checksum that is computed and verified elsewhere.
struct Known(Vec<u8>);

impl Sum for Known {
    fn add(&mut self, _: &[u8]) {}

    fn end(self: Box<Self>) -> Vec<u8> {
        self.0
    }
}

impl Sum for Xxh64 {
    fn add(&mut self, data: &[u8]) {
        self.update(data);
    }

    fn end(self: Box<Self>) -> Vec<u8> {
        self.digest().to_be_bytes().to_vec()
    }
}

/// An XXH3 hash whose result has `BYTES` bytes: 8 or 16.
struct XxHash3<const BYTES: usize>(Xxh3);

impl<const BYTES: usize> Sum for XxHash3<BYTES> {
    fn add(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    fn end(self: Box<Self>) -> Vec<u8> {
        match BYTES {
            8 => self.0.digest().to_be_bytes().to_vec(),
            _ => self.0.digest128().to_be_bytes().to_vec(),
        }
    }
}

/// Computes a checksum incrementally while content is streamed.
pub(crate) struct Summing {
    algorithm: &'static str,
    sum: Box<dyn Sum>,
}

impl Summing {
    /// Starts a checksum. Returns `None` if the algorithm is unknown.
    pub(crate) fn new(algorithm: &str) -> Option<Self> {
        let known = ALL.iter().find(|(name, _)| name.eq_ignore_ascii_case(algorithm));
        known.map(|(algorithm, new)| Self {
            algorithm,
            sum: new(),
        })
    }

    /// Returns a SHA-256 whose result is `hex`, or `None` if that is no hash. The caller must have the content checked
    /// against it.
    pub(crate) fn of_known_sha256(hex: &str) -> Option<Self> {
        let hash = minfs_security::from_hex(hex).filter(|hash| hash.len() == 32)?;
        Some(Self {
            algorithm: "SHA256",
            sum: Box::new(Known(hash)),
        })
    }

    pub(crate) fn algorithm(&self) -> &'static str {
        self.algorithm
    }

    pub(crate) fn add(&mut self, data: &[u8]) {
        self.sum.add(data);
    }

    pub(crate) fn end(self) -> StoredChecksum {
        StoredChecksum {
            algorithm: self.algorithm.to_owned(),
            value: BASE64_STANDARD.encode(self.sum.end()),
        }
    }
}

/// Computes the checksum of `bytes`. Returns `None` if the algorithm is unknown.
pub(crate) fn checksum_of(algorithm: &str, bytes: &[u8]) -> Option<StoredChecksum> {
    let mut summing = Summing::new(algorithm)?;
    summing.add(bytes);
    Some(summing.end())
}

/// Looks up an algorithm, ignoring case, and returns its canonical name.
pub(crate) fn algorithm_named(name: &str) -> Option<&'static str> {
    let mut all = ALL.iter().map(|(known, _)| *known);
    all.find(|known| known.eq_ignore_ascii_case(name))
}

/// Returns whether `text` has the form of [`StoredChecksum::value`]. The longest valid value is a SHA-512 in Base64
/// followed by `-10000`.
pub(crate) fn is_checksum_value(text: &str) -> bool {
    text.len() <= 94
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"+/=-".contains(&byte))
}

/// A checksum that is stored with an object or a part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredChecksum {
    /// The name of the algorithm, as in `x-amz-checksum-algorithm`.
    pub(crate) algorithm: String,
    /// The checksum in Base64. A composite checksum ends with `-` and the number of parts.
    pub(crate) value: String,
}

impl StoredChecksum {
    /// Converts the CRC-32C that MinFS keeps for a file into an S3 checksum.
    pub(crate) fn of_crc32c(crc32c: u32) -> Self {
        Self {
            algorithm: "CRC32C".to_owned(),
            value: BASE64_STANDARD.encode(crc32c.to_be_bytes()),
        }
    }

    /// Returns whether the algorithm is known and the value is well-formed.
    pub(crate) fn is_valid(&self) -> bool {
        algorithm_named(&self.algorithm).is_some() && is_checksum_value(&self.value)
    }

    /// Returns whether this is a checksum over the checksums of the parts, rather than over the content.
    pub(crate) fn is_composite(&self) -> bool {
        self.value.contains('-')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from coreutils, xxhsum and the catalogue of CRC algorithms.
    #[test]
    fn checksums_are_those_of_others() {
        for (algorithm, hex) in [
            ("CRC32", "cbf43926"),
            ("CRC32C", "e3069283"),
            ("CRC64NVME", "ae8b14860a799888"),
            ("SHA1", "f7c3bc1d808e04732adf679965ccc34ca7ae3441"),
            (
                "SHA256",
                "15e2b0d3c33891ebb0f1ef609ec419420c20e320ce94c65fbc8c3312448eb225",
            ),
            ("MD5", "25f9e794323b453885f5181f1b624d0b"),
            ("XXHASH64", "8cb841db40e6ae83"),
        ] {
            let value = checksum_of(algorithm, b"123456789").unwrap().value;
            let bytes = BASE64_STANDARD.decode(value).unwrap();
            assert_eq!(minfs_security::hex(&bytes), hex, "{algorithm}");
        }
        assert!(checksum_of("CRC31", b"").is_none());
        assert_eq!(algorithm_named("Sha512"), Some("SHA512"));
    }
}
