//! Reads PEM files (RFC 7468) with the `pem` library.
//!
//! Like other parsers, that library skips any text that does not look like a block. So a damaged first line would cause
//! a revocation list to be silently ignored.
//!
//! Invariant: either every block of a file is parsed, or the file is refused. Error messages never include the content
//! of a block.

use pem::{EncodeConfig, LineEnding, Pem};

use crate::text_file;

const CERTIFICATE: &str = "CERTIFICATE";
const LIST: &str = "X509 CRL";
const KEYS: [&str; 3] = ["PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY"];
/// The label of a block that `openssl ecparam -genkey` writes before the key. The block can be ignored, because the key
/// also names its curve.
const PARAMETERS: &str = "EC PARAMETERS";

/// The number of Base64 characters in one line of a block.
const LINE: usize = 64;

/// The signs of a key with a password, in PKCS #8 and in OpenSSL's traditional format.
const ENCRYPTED: [&str; 2] = ["-----BEGIN ENCRYPTED PRIVATE", "Proc-Type: 4,ENCRYPTED"];

const DAMAGED: &str = "has a block that is incomplete or damaged";

/// The kind of blocks that a PEM file is expected to contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PemKind {
    /// Certificates, and nothing else.
    Certificates,
    /// A program's own certificate chain. A private key in the same file is ignored.
    Chain,
    /// Exactly one private key. Certificates in the same file are ignored.
    Key,
    /// Revocation lists, and nothing else.
    Lists,
}

impl PemKind {
    fn name(self) -> &'static str {
        match self {
            PemKind::Certificates | PemKind::Chain => "certificate",
            PemKind::Key => "private key without a password",
            PemKind::Lists => "revocation list",
        }
    }

    /// Returns whether a block with this label is kept (`Some(true)`), ignored (`Some(false)`), or not allowed in the
    /// file (`None`).
    fn wants(self, label: &str) -> Option<bool> {
        let is_key = KEYS.contains(&label);
        match self {
            PemKind::Certificates => (label == CERTIFICATE).then_some(true),
            PemKind::Lists => (label == LIST).then_some(true),
            PemKind::Chain | PemKind::Key if !is_key && label != CERTIFICATE && label != PARAMETERS => None,
            PemKind::Chain => Some(label == CERTIFICATE),
            PemKind::Key => Some(is_key),
        }
    }
}

/// One certificate, private key or revocation list from a PEM file.
#[derive(Clone, PartialEq, Eq)]
pub struct Block {
    label: String,
    /// The decoded bytes of the block, which are one complete DER value.
    pub der: Vec<u8>,
}

impl Block {
    /// Returns the block as canonical PEM text, which any parser accepts.
    pub fn to_pem(&self) -> String {
        let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
        pem::encode_config(&Pem::new(&self.label, self.der.clone()), config)
    }
}

/// Parses a PEM file, and returns its blocks of the expected kind; there is at least one. Lines that begin with `#` are
/// comments. Other text is allowed before each block.
///
/// # Errors
/// Returns a message that describes the problem. The caller should put the file's path in front of it.
pub fn parse(file: &[u8], content: PemKind) -> Result<Vec<Block>, String> {
    let text = text_file::decode(file)
        .map_err(|why| format!("{why}, or convert it from DER (`openssl` has `-inform DER`)"))?;
    // Drop empty lines, too, because the library takes an empty line in a block for the end of its headers.
    let lines: Vec<&str> = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .collect();
    let text = lines.join("\n");
    if ENCRYPTED.iter().any(|sign| text.contains(sign)) {
        return Err(
            "the key is encrypted: `openssl pkey -in FILE -out NEW` saves it without a password".to_owned(),
        );
    }
    // Discard the library's message, because it may quote a part of a key.
    let parsed = pem::parse_many(&text).map_err(|_| DAMAGED)?;
    check_nothing_is_skipped(&text, &parsed)?;

    let mut blocks = Vec::new();
    for block in parsed {
        let label = block.tag().to_owned();
        let Some(is_wanted) = content.wants(&label) else {
            let label: String = label.chars().take(32).collect();
            return Err(format!("a block {label:?} is no {}", content.name()));
        };
        let der = block.into_contents();
        if !is_one_value(&der) {
            return Err(DAMAGED.to_owned());
        }
        if is_wanted {
            blocks.push(Block { label, der });
        }
    }
    if blocks.is_empty() {
        return Err(format!("has no {}, or its PEM block is cut off", content.name()));
    }
    if content == PemKind::Key && blocks.len() > 1 {
        return Err("has more than one private key".to_owned());
    }
    Ok(blocks)
}

/// Checks that the text around the `parsed` blocks contains no remains of another block.
fn check_nothing_is_skipped(text: &str, parsed: &[Pem]) -> Result<(), &'static str> {
    let mut rest = text;
    for block in parsed {
        let (before, inside) = rest.split_once("-----BEGIN ").ok_or(DAMAGED)?;
        if before.lines().any(is_part_of_block) {
            return Err("has a block whose first line is missing or damaged");
        }
        let end = format!("-----END {}-----", block.tag());
        (_, rest) = inside.split_once(&end).ok_or(DAMAGED)?;
    }
    let has_text_at_end = rest
        .lines()
        .map(str::trim)
        .any(|line| !line.is_empty() && !line.starts_with('#'));
    if has_text_at_end && !parsed.is_empty() {
        return Err(
            "has text or an incomplete block at its end: remove it, or put `#` before each of its lines",
        );
    }
    Ok(())
}

fn is_part_of_block(line: &str) -> bool {
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/=".contains(c);
    // Require a letter from g to z, so that a row of `=` or a hex fingerprint is not mistaken for Base64 data.
    let is_data =
        line.len() >= LINE && line.chars().all(is_base64) && line.contains(|c| matches!(c, 'g'..='z'));
    let boundaries = [
        "-BEGIN",
        "-END",
        "BEGIN CERT",
        "END CERT",
        "BEGIN X509",
        "END X509",
    ];
    is_data || boundaries.iter().any(|part| line.contains(part))
}

/// Returns whether `der` is exactly one DER value, judging by the length in its header.
fn is_one_value(der: &[u8]) -> bool {
    match der {
        [_, short @ 0..=0x7f, value @ ..] => value.len() == usize::from(*short),
        [_, long @ 0x81..=0x84, rest @ ..] => {
            let parts = rest.split_at_checked(usize::from(long & 0x7f));
            parts.is_some_and(|(length, value)| {
                value.len() == length.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte))
            })
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests;
