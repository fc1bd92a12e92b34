//! Compresses long lists of lifecycle rules. As plain JSON, only about 170 rules fit into a bucket's attributes.

use std::io::Read;

use base64::prelude::{BASE64_STANDARD, Engine};
use flate2::Compression;
use flate2::read::{DeflateDecoder, DeflateEncoder};
use minfs_client::proto::objects::object_keys::expires_versions;
use serde::{Deserialize, Serialize};

use super::rules::RawRules;

/// Rules up to this size are stored as plain JSON, and larger ones are compressed.
const MAX_PLAIN: usize = 16 << 10;

const MAX_UNPACKED: u64 = 4 << 20;

/// The value of the attribute with the lifecycle rules. The field names are part of the stored format.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum PackedRules {
    Plain(RawRules),
    Compressed {
        deflated: String,
        /// By this name the MetaServers know that only an administrator may set the rules.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        noncurrent_days: bool,
    },
}

impl PackedRules {
    pub(crate) fn of(rules: RawRules) -> PackedRules {
        let json = serde_json::to_vec(&rules).unwrap_or_default();
        let mut deflated = Vec::new();
        if json.len() <= MAX_PLAIN
            || DeflateEncoder::new(&json[..], Compression::default())
                .read_to_end(&mut deflated)
                .is_err()
        {
            return PackedRules::Plain(rules);
        }
        PackedRules::Compressed {
            deflated: BASE64_STANDARD.encode(deflated),
            noncurrent_days: expires_versions(&json),
        }
    }

    pub(crate) fn unpack(self) -> Option<RawRules> {
        match self {
            PackedRules::Plain(rules) => Some(rules),
            PackedRules::Compressed { deflated, .. } => {
                let mut json = Vec::new();
                DeflateDecoder::new(&BASE64_STANDARD.decode(deflated).ok()?[..])
                    .take(MAX_UNPACKED)
                    .read_to_end(&mut json)
                    .ok()?;
                serde_json::from_slice(&json).ok()
            }
        }
    }
}
