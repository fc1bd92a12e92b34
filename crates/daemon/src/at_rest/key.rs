//! Reads the operator's keys, and uses them to wrap (encrypt) and unwrap the key of a data directory.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use minfs_input::text_file;
use minfs_security::{from_hex, hex};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use ring::digest::{SHA256, digest};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;

use super::fscrypt::DirectoryKey;
use super::{Error, Result};

/// The text at the start of every file that stores an encrypted directory key. The number is the version of the file
/// format.
const TITLE: &str = "minfs-wrapped-key 1";

/// The maximum number of bytes that are read from a key file.
pub(super) const MAX_BYTES: u64 = 64 << 10;

/// A key from the operator's key file. It encrypts the directory key, which in turn encrypts the data.
#[derive(PartialEq, Eq)]
pub(super) struct OperatorKey([u8; 32]);

/// All operator keys that a server was given. The first key is the current key; the other keys are used only to
/// decrypt.
pub(super) struct Keys {
    all: Vec<OperatorKey>,
    files: Vec<PathBuf>,
}

/// The key of a directory, encrypted with an [`OperatorKey`].
pub(super) struct Wrapped {
    pub key_id: String,
    sealed: Vec<u8>,
}

impl OperatorKey {
    /// Returns an id that identifies the key without revealing anything about it.
    pub fn id(&self) -> String {
        hex(&hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), b"key id").as_ref()[..8])
    }

    fn cipher(&self) -> LessSafeKey {
        let extracted = Salt::new(HKDF_SHA256, &[]).extract(&self.0);
        let info = [TITLE.as_bytes()];
        LessSafeKey::new(
            extracted
                .expand(&info, &AES_256_GCM)
                .expect("HKDF gives 32 bytes")
                .into(),
        )
    }

    /// Encrypts the directory key, and returns the text of its key file. The text ends with a checksum, so that a
    /// damaged file can be distinguished from a wrong key.
    pub fn wrap(&self, key: &DirectoryKey) -> String {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut sealed = key.to_vec();
        self.cipher()
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut sealed)
            .expect("AES-GCM takes 64 bytes");
        let line = format!("{TITLE} {} {}{}", self.id(), hex(&nonce), hex(&sealed));
        format!("{line} {}\n", checksum(&line))
    }
}

fn checksum(line: &str) -> String {
    hex(&digest(&SHA256, line.as_bytes()).as_ref()[..8])
}

impl Wrapped {
    /// Parses the content of a file with a wrapped key. Returns `None` if the content is damaged.
    pub fn parse(bytes: &[u8]) -> Option<Wrapped> {
        let (line, sum) = str::from_utf8(bytes).ok()?.trim_end().rsplit_once(' ')?;
        let (key_id, sealed) = line.strip_prefix(TITLE)?.trim_start().split_once(' ')?;
        Some(Wrapped {
            key_id: key_id.to_owned(),
            sealed: from_hex(sealed).filter(|_| sum == checksum(line))?,
        })
    }
}

/// Parses an operator's key file, which contains either one hex or Base64 key per line, or a single raw key of 32
/// bytes.
fn parse(bytes: &[u8]) -> Option<Vec<OperatorKey>> {
    let of_line = |line: &str| {
        let base64 = line.trim_end_matches('=').replace('-', "+").replace('_', "/");
        let decoded =
            from_hex(line.trim_start_matches("0x")).or_else(|| BASE64_STANDARD_NO_PAD.decode(base64).ok())?;
        Some(OperatorKey(decoded.try_into().ok()?))
    };
    let text = text_file::decode(bytes).unwrap_or_default();
    let lines = text.lines().map(str::trim);
    let of_text: Option<Vec<OperatorKey>> = lines
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(of_line)
        .collect();
    of_text.filter(|keys| !keys.is_empty()).or_else(|| {
        let (raw, _) = bytes
            .split_first_chunk::<32>()
            .filter(|(_, rest)| matches!(*rest, b"" | b"\n" | b"\r\n"))?;
        // Reject 32 bytes of text as a raw key. They are probably a password, or the output of `openssl rand -hex 16`,
        // which has only 16 random bytes.
        let is_text = raw
            .iter()
            .all(|byte| byte.is_ascii_graphic() || byte.is_ascii_whitespace());
        (!is_text).then(|| vec![OperatorKey(*raw)])
    })
}

impl Keys {
    /// Reads the operator's keys from `files`. Fails if there is no key, or if a key file lies inside the data
    /// directory `dir`.
    pub fn read(files: &[PathBuf], dir: &Path) -> Result<Keys> {
        let mut all = Vec::new();
        for file in files {
            let refused =
                |why: &dyn std::fmt::Display| Error::Key(format!("the key file {}: {why}", file.display()));
            let mut bytes = Vec::new();
            let real = file.canonicalize().and_then(|real| {
                if real.is_file() {
                    File::open(&real)?
                        .take(MAX_BYTES)
                        .read_to_end(&mut bytes)
                        .map(|_| real)
                } else {
                    Err(io::Error::other(
                        "it must be a regular file, because it is read again and again",
                    ))
                }
            });
            let real = real.map_err(|error| refused(&error))?;
            if dir.canonicalize().is_ok_and(|dir| real.starts_with(dir)) {
                return Err(refused(
                    &"it is inside the data directory, so whoever has the disk has the key",
                ));
            }
            let why = "it must have 32 random bytes: raw, or as a line of hex or Base64. A password is no key. For a new \
                       server, `openssl rand -hex 32` makes one";
            all.extend(parse(&bytes).ok_or_else(|| refused(&why))?);
        }
        if all.is_empty() {
            return Err(Error::Key("no key is given (--encryption-key-file)".to_owned()));
        }
        Ok(Keys {
            all,
            files: files.to_vec(),
        })
    }

    pub fn current(&self) -> &OperatorKey {
        &self.all[0]
    }

    /// Decrypts a wrapped directory key. Returns `None` if it was not wrapped with any of these keys.
    pub fn unwrapped(&self, wrapped: &Wrapped) -> Option<DirectoryKey> {
        let key = self.all.iter().find(|key| key.id() == wrapped.key_id)?;
        let (nonce, sealed) = wrapped.sealed.split_first_chunk()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let mut sealed = sealed.to_vec();
        (*key
            .cipher()
            .open_in_place(nonce, Aad::empty(), &mut sealed)
            .ok()?)
        .try_into()
        .ok()
    }

    /// Returns warnings about key files that weaken the encryption of `dir`, because they are on the same disk or
    /// readable by every account.
    pub fn warnings(&self, dir: &Path) -> Vec<String> {
        let mut warnings = Vec::new();
        let disk = super::volume::disk_of(dir);
        for file in &self.files {
            let shown = file.display();
            if super::volume::disk_of(file) == disk {
                warnings.push(format!(
                    "the key file {shown} is on the same disk as the data: whoever has the disk can read them"
                ));
            }
            if fs::metadata(file).is_ok_and(|found| found.mode() & 0o004 != 0) {
                warnings.push(format!(
                    "every account can read the key file {shown}: run chmod o-r"
                ));
            }
        }
        warnings
    }
}

impl std::fmt::Display for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ids = Vec::from_iter(self.all.iter().map(OperatorKey::id));
        let files = Vec::from_iter(self.files.iter().map(|file| file.display().to_string()));
        write!(f, "{} ({})", ids.join(", "), files.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE};

    use super::*;

    const KEY: [u8; 32] = [0xfb; 32];

    #[test]
    fn a_key_is_the_same_however_it_was_saved() {
        let utf16 = format!("\u{feff}{}\r\n", hex(&KEY));
        for saved in [
            KEY.to_vec(),
            [&KEY[..], b"\n"].concat(),
            hex(&KEY).into(),
            format!("\u{feff}# disks\r\n {} \r\n\r\n", hex(&KEY).to_uppercase()).into(),
            utf16.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            (BASE64_STANDARD.encode(KEY) + "\n").into(),
            BASE64_URL_SAFE.encode(KEY).into(),
        ] {
            assert!(parse(&saved) == Some(vec![OperatorKey(KEY)]), "{saved:?}");
        }
        let two = format!("{}\n{}", hex(&[1; 32]), BASE64_STANDARD.encode(KEY));
        assert!(parse(two.as_bytes()) == Some(vec![OperatorKey([1; 32]), OperatorKey(KEY)]));
        for wrong in [
            "",
            "\n",
            "a password",
            &hex(&[7; 16]),
            &hex(&[7; 33]),
            &format!("{}\nx", hex(&KEY)),
        ] {
            assert!(parse(wrong.as_bytes()).is_none(), "{wrong}");
        }
    }

    #[test]
    fn a_damaged_copy_is_never_taken_for_one_of_another_key() {
        let keys = |byte| Keys {
            all: vec![OperatorKey([byte; 32])],
            files: Vec::new(),
        };
        let text = keys(1).current().wrap(&[9; 64]);
        let wrapped = Wrapped::parse(text.as_bytes()).unwrap();
        assert_eq!(keys(1).unwrapped(&wrapped), Some([9; 64]));
        assert_eq!(keys(2).unwrapped(&wrapped), None);
        for at in 0..text.len() - 1 {
            let mut changed = text.clone().into_bytes();
            changed[at] ^= 1;
            assert!(Wrapped::parse(&changed).is_none(), "{at}");
        }
    }
}
