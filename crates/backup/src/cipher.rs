//! Encrypts the objects of a backup with the operator's key.
//!
//! The format is Tink's `AES256_GCM_HKDF_1MB`: see [`minfs_security::cipher`]. Each message is bound to its name.

use std::fmt;
use std::fs::File;
use std::io::Read;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{Bytes, BytesMut};
use minfs_input::text_file;
use minfs_proto::cluster::cluster_id::without_epoch;
use minfs_security::cipher::{self, HEADER, Message, SegmentSize};
use ring::{hmac, pbkdf2};

use crate::{Error, Result};

/// The number of PBKDF2 iterations that OWASP recommends for HMAC-SHA256.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).unwrap();

/// The maximum size of a key file in bytes.
const MAX_KEY_BYTES: u64 = 64 << 10;

/// The size of an encrypted segment in bytes. The header counts as part of the first segment.
const SEGMENT: usize = 1 << 20;
const SIZE: SegmentSize = SegmentSize(SEGMENT);

/// The name under which the cluster's secret is encrypted.
const SECRET: &str = "secrets.key";

/// The text that error messages use when decryption fails.
pub(crate) const NOT_AUTHENTIC: &str = "was changed or cut off, so it cannot be decrypted";

/// The operator's backup key: a passphrase or random bytes. Clones share the cached derived key.
#[derive(Clone)]
pub struct Key {
    file: PathBuf,
    passphrase: Arc<[u8]>,
    /// The cached cipher for the most recently used cluster id.
    derived: Arc<Mutex<Option<(String, Cipher)>>>,
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.file.display().fmt(f)
    }
}

impl Key {
    /// Reads a key file. If the file contains text, its encoding and its trailing newlines do not affect the key.
    ///
    /// # Errors
    /// Fails with [`Error::Place`] if the file cannot be read, and with [`Error::Usage`] if it is empty or too long.
    pub fn read(file: &Path) -> Result<Key> {
        let mut bytes = Vec::new();
        let read = File::open(file).and_then(|file| file.take(MAX_KEY_BYTES + 1).read_to_end(&mut bytes));
        let is_too_long = read.map_err(|error| Error::local(file, error))? as u64 > MAX_KEY_BYTES;
        if let Some(text) = text_file::decode(&bytes)
            .ok()
            .filter(|text| !text.contains('\u{fffd}'))
        {
            bytes = text.trim_end_matches('\n').into();
        }
        if bytes.is_empty() || is_too_long {
            return Err(Error::Usage(format!(
                "{}: a key must have 1 byte to 64 KiB",
                file.display()
            )));
        }
        Ok(Key {
            file: file.to_owned(),
            passphrase: bytes.into(),
            derived: Arc::default(),
        })
    }

    /// Derives the cipher for a cluster. The cluster id is random, so it serves as the salt. The first call takes about
    /// 0.1 s.
    pub(crate) fn cipher(&self, cluster: &str) -> Cipher {
        let salt = without_epoch(cluster);
        let mut derived = self.derived.lock().unwrap_or_else(PoisonError::into_inner);
        derived.take_if(|(known, _)| known != salt);
        let derive = || {
            let mut key = [0; 32];
            pbkdf2::derive(
                pbkdf2::PBKDF2_HMAC_SHA256,
                ITERATIONS,
                salt.as_bytes(),
                &self.passphrase,
                &mut key,
            );
            (salt.to_owned(), Cipher(Some(key)))
        };
        derived.get_or_insert_with(derive).1.clone()
    }

    /// Encrypts the content of `secrets.key` for a backup of `cluster`. Returns `None` if this is not the key `key_id`, with
    /// which that backup is encrypted.
    pub fn seal_secret(&self, cluster: &str, key_id: &str, secret: &[u8]) -> Option<Vec<u8>> {
        let cipher = self.cipher(cluster);
        if cipher.id()? != key_id {
            return None;
        }
        cipher.seal_secret(secret)
    }
}

/// Encrypts and decrypts for one cluster. The default has no key, and leaves all bytes as they are.
#[derive(Clone, Default)]
pub(crate) struct Cipher(Option<[u8; 32]>);

impl Cipher {
    /// Returns an identifier for the key that reveals nothing about the key itself, or `None` if there is no key.
    pub fn id(&self) -> Option<String> {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0?), b"key id");
        Some(minfs_security::hex(&tag.as_ref()[..8]))
    }

    /// Returns the length that a message of `length` bytes has after encryption.
    pub fn sealed_length(&self, length: usize) -> usize {
        match self.0 {
            Some(_) => SIZE.sealed_length(length as u64) as usize,
            None => length,
        }
    }

    /// Begins to encrypt the message with this name.
    pub fn sealer(&self, name: &str) -> Sealer {
        self.sealer_for(name, usize::MAX)
    }

    fn sealer_for(&self, name: &str, expected: usize) -> Sealer {
        Sealer(
            self.0
                .map(|key| cipher::Sealer::new(&key, name.as_bytes(), SIZE, expected)),
        )
    }

    /// Begins to decrypt the message with this name.
    pub fn opener(&self, name: &str) -> Opener {
        Opener {
            cipher: self.clone(),
            name: name.to_owned(),
            message: None,
            done: 0,
            waiting: BytesMut::new(),
        }
    }

    /// Encrypts a whole message.
    pub fn seal(&self, name: &str, chunks: Vec<Bytes>) -> Vec<Bytes> {
        let mut sealer = self.sealer_for(name, chunks.iter().map(Bytes::len).sum());
        let mut sealed: Vec<_> = chunks.into_iter().flat_map(|chunk| sealer.push(chunk)).collect();
        sealed.extend(sealer.finish());
        sealed
    }

    /// Decrypts a whole message. Returns `None` if authentication fails.
    pub fn open(&self, name: &str, sealed: Bytes) -> Option<Bytes> {
        let Some(key) = &self.0 else { return Some(sealed) };
        cipher::open(key, name.as_bytes(), SIZE, &sealed).map(Bytes::from)
    }

    /// Encrypts the content of `secrets.key`. Returns `None` if there is no key, so that no backup stores it as it is.
    pub fn seal_secret(&self, secret: &[u8]) -> Option<Vec<u8>> {
        self.0?;
        Some(self.seal(SECRET, vec![Bytes::copy_from_slice(secret)]).concat())
    }

    /// Decrypts the Base64-encoded result of [`Cipher::seal_secret`].
    pub fn open_secret(&self, sealed: &str) -> Option<Vec<u8>> {
        Some(
            self.open(SECRET, BASE64_STANDARD.decode(sealed).ok()?.into())?
                .into(),
        )
    }
}

/// Encrypts a message incrementally.
pub(crate) struct Sealer(Option<cipher::Sealer>);

impl Sealer {
    /// Adds the next bytes of plaintext. Returns the ciphertext that is ready.
    pub fn push(&mut self, piece: Bytes) -> Vec<Bytes> {
        match &mut self.0 {
            Some(sealer) => sealer.push(&piece),
            None => vec![piece],
        }
    }

    /// Ends the message, and returns the remaining ciphertext.
    pub fn finish(self) -> Option<Bytes> {
        self.0.map(cipher::Sealer::finish)
    }
}

/// Decrypts a message incrementally.
pub(crate) struct Opener {
    cipher: Cipher,
    name: String,
    message: Option<Message>,
    done: u64,
    waiting: BytesMut,
}

impl Opener {
    /// Adds the next bytes of ciphertext. Returns the plaintext that is ready, or `None` if authentication fails.
    pub fn push(&mut self, piece: Bytes) -> Option<Bytes> {
        let Some(key) = &self.cipher.0 else {
            return Some(piece);
        };
        self.waiting.extend_from_slice(&piece);
        if self.message.is_none() {
            self.message = Message::after(key, self.name.as_bytes(), &self.waiting);
        }
        let mut opened = Vec::new();
        while self.waiting.len() > SEGMENT {
            self.open_next(&mut opened)?;
        }
        Some(opened.into())
    }

    /// Ends the message. Returns the remaining plaintext, or `None` if authentication fails.
    pub fn finish(mut self) -> Option<Bytes> {
        let mut opened = Vec::new();
        if self.cipher.0.is_some() {
            self.open_next(&mut opened)?;
        }
        Some(opened.into())
    }

    fn open_next(&mut self, opened: &mut Vec<u8>) -> Option<()> {
        let mut segment = self.waiting.split_to(SEGMENT.min(self.waiting.len()));
        let segment = segment.get_mut(if self.done == 0 { HEADER } else { 0 }..)?;
        opened.extend_from_slice(
            self.message
                .as_ref()?
                .open(self.done, self.waiting.is_empty(), segment)?,
        );
        self.done += 1;
        Some(())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use minfs_security::cipher::TAG;

    use super::*;

    pub(crate) fn cipher(byte: u8) -> Cipher {
        Cipher(Some([byte; 32]))
    }

    #[test]
    fn a_message_of_any_length_comes_back_and_no_other_one_does() {
        let first = SEGMENT - TAG - HEADER;
        for length in [
            0,
            1,
            first - 1,
            first,
            first + 1,
            first + SEGMENT - TAG,
            2 * SEGMENT + 5,
        ] {
            let message: Bytes = vec![length as u8; length].into();
            let chunks = message.chunks(300_000).map(Bytes::copy_from_slice).collect();
            let sealed: Bytes = cipher(1).seal("name", chunks).concat().into();
            assert_eq!(sealed.len(), cipher(1).sealed_length(length), "{length}");
            assert!(
                cipher(1).open("name", sealed.clone()) == Some(message),
                "{length}"
            );
            let mut opener = cipher(1).opener("name");
            let mut pieces: Vec<_> = sealed
                .chunks(700_000)
                .map(|piece| opener.push(sealed.slice_ref(piece)).unwrap())
                .collect();
            pieces.extend(opener.finish());
            assert!(pieces.concat() == vec![length as u8; length], "{length}");
            assert!(cipher(2).open("name", sealed.clone()).is_none());
            assert!(cipher(1).open("other", sealed.clone()).is_none());
            for end in [0, HEADER, SEGMENT, sealed.len() - 1]
                .into_iter()
                .filter(|end| *end < sealed.len())
            {
                assert!(
                    cipher(1).open("name", sealed.slice(..end)).is_none(),
                    "{length} cut at {end}"
                );
            }
            for at in [0, 1, HEADER - 1, HEADER, sealed.len() - 1] {
                let mut changed = sealed.to_vec();
                changed[at] ^= 1;
                assert!(
                    cipher(1).open("name", changed.into()).is_none(),
                    "{length} changed at {at}"
                );
            }
        }
    }

    #[test]
    fn a_message_of_tink_is_decrypted() {
        // Made by Tink 1.16.1 for Python.
        let sealed =
            "KO5x1iT146y9rmThL9E8cn0jnRjx3zoljFtd2BZ0HvoCdzwHNoOuYR6WG4x58UVvIxylVWuAbW1hwVCinOxuPMURHsQ=";
        let opened = cipher(1).open("name", BASE64_STANDARD.decode(sealed).unwrap().into());
        assert_eq!(opened.unwrap(), "made by Tink");
    }

    fn key(content: &[u8]) -> Result<Key> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, content).unwrap();
        Key::read(file.path())
    }

    #[test]
    fn a_key_is_the_same_however_its_text_was_saved() {
        let utf16: Vec<u8> = "\u{feff}blå\r\n"
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        for saved in [
            "blå".as_bytes(),
            "blå\n\n".as_bytes(),
            "\u{feff}blå\r\n".as_bytes(),
            &utf16,
        ] {
            assert_eq!(&*key(saved).unwrap().passphrase, "blå".as_bytes());
        }
        for binary in [
            &b"\x80\r\x81\n"[..],
            b"a\x01\n",
            b"\xff\xfeodd",
            b"\xff\xfe\x00\xd8a\x00",
            b"\xff\xfea\x00\xfe\xff",
            b"\xff\xfe------",
        ] {
            assert_eq!(&*key(binary).unwrap().passphrase, binary);
        }
        assert!(key(b"\n").is_err() && Key::read(Path::new("/dev/zero")).is_err());
    }
}
