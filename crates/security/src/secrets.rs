//! Encrypts the secrets that are stored in the replicated state.
//!
//! MetaServers need the actual secrets of users' access keys, not just hashes, to verify tokens and S3 signatures. The
//! state, its backups and its snapshots store these secrets encrypted. The encryption key is derived from the file
//! `secrets.key` in `security.dir`, which is the same on all MetaServers, and is not part of the state. Only an encrypted
//! backup includes that file.

use std::io;
use std::path::{Path, PathBuf};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

use crate::callers::tickets::SECRET;

/// The length of `secrets.key` in bytes.
const KEY_LEN: usize = 32;

/// The reason why `secrets.key` cannot be read, or a secret cannot be encrypted or decrypted.
#[derive(Debug, thiserror::Error)]
pub enum SecretsError {
    /// The file cannot be read.
    #[error("{}: {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The file does not have the length of a key.
    #[error("{} must have {KEY_LEN} bytes, has {found}: copy it from another MetaServer", path.display())]
    Length {
        /// The file.
        path: PathBuf,
        /// The file's actual length in bytes.
        found: usize,
    },
    /// The system has no randomness.
    #[error("the system gives no random numbers")]
    Random,
    /// The secret was encrypted with another key, or for another owner.
    #[error("a secret in the state was encrypted with another {}", Secrets::FILE)]
    OtherKey,
}

/// Encrypts and decrypts secrets with AES-256-GCM.
pub struct Secrets(LessSafeKey, Vec<u8>);

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secrets")
    }
}

impl Secrets {
    /// The name of the file with the cluster's secret.
    pub const FILE: &'static str = SECRET;

    /// Reads `secrets.key` in `dir`. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or has the wrong length.
    pub fn open(dir: &Path) -> Result<Option<Secrets>, SecretsError> {
        let path = dir.join(Secrets::FILE);
        let key = match minfs_input::small_file::read(&path) {
            Ok(key) => key,
            Err(source) if source.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(SecretsError::File { path, source }),
        };
        if key.len() != KEY_LEN {
            let found = key.len();
            return Err(SecretsError::Length { path, found });
        }
        Secrets::new(key).map(Some)
    }

    /// Derives the encryption key from `file`, the content of `secrets.key`.
    ///
    /// # Errors
    /// Fails if no AES key can be derived from the content.
    pub fn new(file: Vec<u8>) -> Result<Secrets, SecretsError> {
        // Derive a separate key for this purpose, because the keys for block tickets come from the same secret.
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &file);
        let key = hmac::sign(&secret, b"keys of users");
        let key = UnboundKey::new(&AES_256_GCM, key.as_ref()).map_err(|_| SecretsError::OtherKey)?;
        Ok(Secrets(LessSafeKey::new(key), file))
    }

    /// Returns the content of `secrets.key`, so that an encrypted backup can include it.
    pub fn file(&self) -> &[u8] {
        &self.1
    }

    /// Encrypts a secret. It can be decrypted only for the same `owner`.
    ///
    /// # Errors
    /// Fails if the operating system provides no random numbers.
    pub fn seal(&self, owner: &str, secret: &str) -> Result<Vec<u8>, SecretsError> {
        let nonce: [u8; NONCE_LEN] = random()?;
        let mut sealed = secret.as_bytes().to_vec();
        self.0
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(owner), &mut sealed)
            .map_err(|_| SecretsError::Random)?;
        Ok([&nonce, sealed.as_slice()].concat())
    }

    /// Decrypts what [`Secrets::seal`] made.
    ///
    /// # Errors
    /// Fails if `sealed` was encrypted with another key or for another owner, or if it has been modified.
    pub fn unseal(&self, owner: &str, sealed: &[u8]) -> Result<String, SecretsError> {
        let (nonce, sealed) = sealed.split_first_chunk().ok_or(SecretsError::OtherKey)?;
        let mut secret = sealed.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let secret = self.0.open_in_place(nonce, Aad::from(owner), &mut secret);
        let secret = secret.map_err(|_| SecretsError::OtherKey)?;
        String::from_utf8(secret.to_vec()).map_err(|_| SecretsError::OtherKey)
    }
}

fn random<const N: usize>() -> Result<[u8; N], SecretsError> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| SecretsError::Random)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_decrypted_with_the_same_key_and_for_the_same_owner_only() {
        let [dir, other] = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        assert!(Secrets::open(dir.path()).unwrap().is_none());
        std::fs::write(dir.path().join(Secrets::FILE), [1; KEY_LEN]).unwrap();
        std::fs::write(other.path().join(Secrets::FILE), [2; KEY_LEN]).unwrap();
        let secrets = Secrets::open(dir.path()).unwrap().unwrap();
        let sealed = secrets.seal("anna/K1", "correct horse").unwrap();
        assert!(!sealed.windows(5).any(|part| part == b"horse"));
        assert_ne!(sealed, secrets.seal("anna/K1", "correct horse").unwrap());
        assert_eq!(secrets.unseal("anna/K1", &sealed).unwrap(), "correct horse");

        assert!(secrets.unseal("bert/K1", &sealed).is_err());
        assert!(secrets.unseal("anna/K1", &sealed[..9]).is_err());
        let mut changed = sealed.clone();
        *changed.last_mut().unwrap() ^= 1;
        assert!(secrets.unseal("anna/K1", &changed).is_err());
        let other = Secrets::open(other.path()).unwrap().unwrap();
        assert!(other.unseal("anna/K1", &sealed).is_err());
    }

    #[test]
    fn a_file_of_another_length_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(Secrets::FILE), b"short").unwrap();
        let error = Secrets::open(dir.path()).unwrap_err().to_string();
        assert!(
            error.ends_with("must have 32 bytes, has 5: copy it from another MetaServer"),
            "{error}"
        );
    }
}
