//! Reads PEM files (RFC 7468) strictly.
//!
//! Common parsers skip any text that does not look like a block. With them, a byte order mark or an indented line can
//! cause a revocation list to be silently ignored.
//!
//! Invariant: either every block of a file is parsed, or the file is refused. Error messages never include the content
//! of a block.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};

use crate::text_file;

const CERTIFICATE: &str = "CERTIFICATE";
const LIST: &str = "X509 CRL";
const KEYS: [&str; 3] = ["PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY"];
/// The label of a block that `openssl ecparam -genkey` writes before the key. The block can be ignored, because the key
/// also names its curve.
const PARAMETERS: &str = "EC PARAMETERS";

/// The number of Base64 characters in one line of a block.
const LINE: usize = 64;

/// The first line of `openssl crl -text`.
const DESCRIPTION: &str = "Certificate Revocation List (CRL):";

/// The prefixes of the other unindented lines that `openssl crl` prints.
const DESCRIBED: [&str; 7] = [
    "Revoked Certificates:",
    "No Revoked Certificates.",
    "issuer=",
    "lastUpdate=",
    "nextUpdate=",
    "crlNumber=",
    "verify OK",
];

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
        let lines = self
            .der
            .chunks(LINE / 4 * 3)
            .map(|line| STANDARD.encode(line) + "\n");
        let (label, lines) = (&self.label, lines.collect::<String>());
        format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
    }
}

/// Parses a PEM file, and returns its blocks of the expected kind; there is at least one. Lines that begin with `#` are
/// comments. Other text is allowed before a certificate or key. Before a revocation list, only the description that
/// `openssl crl` prints is allowed.
///
/// # Errors
/// Returns a message that describes the problem, with its line number if it has one. The caller should put the file's
/// path in front of it.
pub fn parse(file: &[u8], content: PemKind) -> Result<Vec<Block>, String> {
    if is_one_value(file) && file.starts_with(&[0x30]) && text_file::decode(file).is_err() {
        return Err("is in the format DER: convert it to PEM (`openssl` has `-inform DER`)".to_owned());
    }
    let mut parser = Parser {
        content,
        blocks: Vec::new(),
        open: None,
        text_since: None,
        is_described: false,
    };
    for (line, number) in text_file::decode(file)?.lines().zip(1..) {
        parser
            .line(line, number)
            .map_err(|what| format!("line {number}: {what}"))?;
    }
    match (parser.open, parser.text_since, parser.blocks.len()) {
        (Some(open), _, _) => Err(format!(
            "line {}: this block has no end: the file is cut off",
            open.line
        )),
        (_, _, 0) => Err(format!("has no {}", content.name())),
        (_, Some(line), _) => Err(format!(
            "line {line}: no block follows this text: remove it, or put `#` before it"
        )),
        (_, _, 2..) if content == PemKind::Key => Err("has more than one private key".to_owned()),
        _ => Ok(parser.blocks),
    }
}

struct Parser {
    content: PemKind,
    blocks: Vec<Block>,
    open: Option<Open>,
    /// The number of the line at which the free text after the previous block began.
    text_since: Option<usize>,
    /// Whether the free text after the previous PEM block contains the heading that `openssl crl -text` prints.
    is_described: bool,
}

/// A block whose END line has not been read yet.
struct Open {
    label: String,
    line: usize,
    base64: String,
}

impl Parser {
    /// Parses one line, which may contain both the end of one block and the beginning of the next.
    fn line(&mut self, line: &str, number: usize) -> Result<(), String> {
        let mut rest = line.trim();
        if ["-----BEGIN ENCRYPTED PRIVATE", "Proc-Type: 4,ENCRYPTED"]
            .iter()
            .any(|it| rest.starts_with(it))
        {
            return Err(
                "the key is encrypted: `openssl pkey -in FILE -out NEW` saves it without a password"
                    .to_owned(),
            );
        }
        while !rest.is_empty() {
            rest = match (self.open.take(), rest.strip_prefix("-----BEGIN ")) {
                (Some(open), _) => self.inside(open, rest)?,
                (None, Some(begun)) => self.begin(begun, number)?,
                (None, None) if rest.starts_with('#') => "",
                (None, None) => return self.text(rest, line.starts_with([' ', '\t']), number),
            }
            .trim_start();
        }
        Ok(())
    }

    fn begin<'l>(&mut self, begun: &'l str, line: usize) -> Result<&'l str, String> {
        let (label, rest) = begun
            .split_once("-----")
            .ok_or("the first line of a block is cut off")?;
        if self.content.wants(label).is_none() {
            let label: String = label.chars().take(32).collect();
            return Err(format!("a block {label:?} is no {}", self.content.name()));
        }
        let (label, base64) = (label.to_owned(), String::new());
        self.open = Some(Open { label, line, base64 });
        (self.text_since, self.is_described) = (None, false);
        Ok(rest)
    }

    fn inside<'l>(&mut self, mut open: Open, text: &'l str) -> Result<&'l str, String> {
        let (data, end) = text.split_at(text.find('-').unwrap_or(text.len()));
        open.base64.extend(data.split_whitespace());
        if end.is_empty() {
            self.open = Some(open);
            return Ok("");
        }
        let Open { label, line, base64 } = open;
        let damaged = || format!("the block that begins in line {line} is incomplete, damaged or encrypted");
        let rest = end
            .strip_prefix(&format!("-----END {label}-----"))
            .ok_or_else(damaged)?;
        let der = STANDARD_NO_PAD.decode(base64.trim_end_matches('='));
        let der = der.ok().filter(|der| is_one_value(der)).ok_or_else(damaged)?;
        if self.content.wants(&label) == Some(true) {
            self.blocks.push(Block { label, der });
        }
        Ok(rest)
    }

    /// Checks a line outside any block, and rejects it if it looks like part of a damaged block.
    fn text(&mut self, text: &str, is_indented: bool, number: usize) -> Result<(), String> {
        let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/=".contains(c);
        // Require a letter from g to z, so that a row of `=` or a hex fingerprint is not mistaken for Base64 data.
        let is_data =
            text.len() >= LINE && text.chars().all(is_base64) && text.contains(|c| matches!(c, 'g'..='z'));
        if is_data
            || ["-BEGIN", "-END", "BEGIN CERT", "END CERT"]
                .iter()
                .any(|part| text.contains(part))
        {
            return Err("this is a part of a block whose first line is missing or damaged".to_owned());
        }
        if self.content == PemKind::Lists {
            let is_understood = match text {
                DESCRIPTION => !std::mem::replace(&mut self.is_described, true),
                _ => {
                    is_indented && self.is_described || DESCRIBED.iter().any(|start| text.starts_with(start))
                }
            };
            if !is_understood {
                return Err(
                    "this text belongs to no revocation list: remove it, or put `#` before it".to_owned(),
                );
            }
        }
        self.text_since.get_or_insert(number);
        Ok(())
    }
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
