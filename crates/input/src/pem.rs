//! Reads PEM files (RFC 7468) strictly.
//!
//! The usual parsers skip whatever does not look like a block, so a byte order mark or an indentation hides a revocation list.
//!
//! Invariant: each block of a file is read, or the file is refused. No message has the content of a block.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};

use crate::text_file;

const CERTIFICATE: &str = "CERTIFICATE";
const LIST: &str = "X509 CRL";
const KEYS: [&str; 3] = ["PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY"];
/// `openssl ecparam -genkey` writes it before the key, which names its curve itself.
const PARAMETERS: &str = "EC PARAMETERS";

/// The characters of base64 in one line of a block.
const LINE: usize = 64;

/// The first line of `openssl crl -text`.
const DESCRIPTION: &str = "Certificate Revocation List (CRL):";

/// How the other lines of `openssl crl` begin that are not indented.
const DESCRIBED: [&str; 7] = [
    "Revoked Certificates:",
    "No Revoked Certificates.",
    "issuer=",
    "lastUpdate=",
    "nextUpdate=",
    "crlNumber=",
    "verify OK",
];

/// What a file is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// Certificates, and nothing else.
    Certificates,
    /// A program's own certificates. The file may have their key, too.
    Chain,
    /// One private key. The file may have its certificates, too.
    Key,
    /// Revocation lists, and nothing else.
    Lists,
}

impl Content {
    fn name(self) -> &'static str {
        match self {
            Content::Certificates | Content::Chain => "certificate",
            Content::Key => "private key without a password",
            Content::Lists => "revocation list",
        }
    }

    /// Whether a block with this label is wanted. `None`: it does not belong into the file.
    fn wants(self, label: &str) -> Option<bool> {
        let is_key = KEYS.contains(&label);
        match self {
            Content::Certificates => (label == CERTIFICATE).then_some(true),
            Content::Lists => (label == LIST).then_some(true),
            Content::Chain | Content::Key if !is_key && label != CERTIFICATE && label != PARAMETERS => None,
            Content::Chain => Some(label == CERTIFICATE),
            Content::Key => Some(is_key),
        }
    }
}

/// One certificate, key or list.
#[derive(Clone, PartialEq, Eq)]
pub struct Block {
    label: String,
    /// Its bytes: one complete value of DER.
    pub der: Vec<u8>,
}

impl Block {
    /// The block in the form that every parser reads.
    pub fn to_pem(&self) -> String {
        let lines = self
            .der
            .chunks(LINE / 4 * 3)
            .map(|line| STANDARD.encode(line) + "\n");
        let (label, lines) = (&self.label, lines.collect::<String>());
        format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
    }
}

/// The blocks of a file, at least one. Lines that begin with `#` are comments. Other text may stand before a block; before a
/// revocation list only the description that `openssl crl` prints.
///
/// # Errors
/// What is wrong, with the number of the line. The path belongs before it.
pub fn parse(file: &[u8], content: Content) -> Result<Vec<Block>, String> {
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
        (_, _, 2..) if content == Content::Key => Err("has more than one private key".to_owned()),
        _ => Ok(parser.blocks),
    }
}

struct Parser {
    content: Content,
    blocks: Vec<Block>,
    open: Option<Open>,
    /// The first line of the text since the last block.
    text_since: Option<usize>,
    /// That text has the description of a list.
    is_described: bool,
}

/// A block whose end has not come yet.
struct Open {
    label: String,
    line: usize,
    base64: String,
}

impl Parser {
    /// A line may have the end of one block and the beginning of the next.
    fn line(&mut self, line: &str, number: usize) -> Result<(), String> {
        let mut rest = line.trim();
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

    /// Text outside of blocks.
    fn text(&mut self, text: &str, is_indented: bool, number: usize) -> Result<(), String> {
        let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/=".contains(c);
        // Not a line of `=` below a title, and not a fingerprint.
        let is_data =
            text.len() >= LINE && text.chars().all(is_base64) && text.contains(|c| matches!(c, 'g'..='z'));
        if is_data
            || ["-BEGIN", "-END", "BEGIN CERT", "END CERT"]
                .iter()
                .any(|part| text.contains(part))
        {
            return Err("this is a part of a block whose first line is missing or damaged".to_owned());
        }
        if self.content == Content::Lists {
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

/// Whether the bytes are as long as the DER value at their beginning says.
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
