//! Stores the settings of a site in the manifest of a backup, and reads them back.
//!
//! They are no object of their own, because a release that does not know such an object would not delete it with its
//! backup. They have a checksum of their own, so that damage to them does not keep the files from being restored.

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::cipher::Cipher;
use crate::{BackupLocation, Error, Manifest, Result};

/// The name under which the settings are encrypted.
const NAME: &str = "config.yaml";

/// The settings as a manifest stores them. [`BackupLocation::settings_of`] returns their text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredSettings {
    /// The text of a `config.yaml` in Base64. It is encrypted if the backup is.
    data: String,
    /// The XXH3-64 checksum of `data`, as 16 hexadecimal digits.
    checksum: String,
}

fn checksum_of(data: &str) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(data.as_bytes()))
}

impl StoredSettings {
    /// Returns `None` if `text` is empty, which means that the MetaServer has sent no settings.
    pub(crate) fn new(text: &str, cipher: &Cipher) -> Option<StoredSettings> {
        if text.is_empty() {
            return None;
        }
        let sealed = cipher.seal(NAME, vec![Bytes::copy_from_slice(text.as_bytes())]);
        let data = BASE64_STANDARD.encode(sealed.concat());
        let checksum = checksum_of(&data);
        Some(StoredSettings { data, checksum })
    }

    /// Returns `None` if the settings are damaged.
    fn text(&self, cipher: &Cipher) -> Option<String> {
        if checksum_of(&self.data) != self.checksum {
            return None;
        }
        let sealed = BASE64_STANDARD.decode(&self.data).ok()?;
        String::from_utf8(cipher.open(NAME, sealed.into())?.into()).ok()
    }
}

impl BackupLocation {
    /// Returns the settings of the backed-up site as the text of a `config.yaml`, if the backup has them.
    ///
    /// # Errors
    /// Fails with [`Error::Key`] if the key is missing or wrong, and with [`Error::Damaged`] if the settings are damaged.
    pub fn settings_of(&self, manifest: &Manifest) -> Result<Option<String>> {
        let Some(stored) = &manifest.settings else {
            return Ok(None);
        };
        match stored.text(&self.cipher_of(manifest)?) {
            Some(text) => Ok(Some(text)),
            None => Err(Error::damaged(&manifest.name, "its settings were changed")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::place::tests::manifest;

    #[test]
    fn a_changed_byte_in_the_settings_is_noticed_and_leaves_the_manifest_intact() {
        let cipher = Cipher::default();
        let mut stored = StoredSettings::new("history: { keep: 90d }", &cipher).unwrap();
        assert_eq!(stored.text(&cipher).unwrap(), "history: { keep: 90d }");
        stored.data.replace_range(..1, "b");
        assert_eq!(stored.text(&cipher), None);

        // Release 0.7.0 computes this checksum without knowing the settings.
        let without = manifest(1, "a", 1);
        let with = Manifest {
            settings: Some(stored),
            ..without.clone()
        };
        assert_eq!(with.own_checksum(), without.own_checksum());
    }
}
