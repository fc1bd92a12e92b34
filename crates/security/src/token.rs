//! Tokens: a user proves itself to the servers without a certificate.
//!
//! A token is a chain of HMACs, as in Birgisson et al., "Macaroons: Cookies with Contextual Caveats for Decentralized
//! Authorization in the Cloud" (NDSS 2014). The first link needs the secret of the user's key. Each further link adds a limit
//! and needs only the link before it. So whoever has a token can make a narrower one without asking anybody, and nobody can
//! take a limit away.

mod renewal;

use std::fmt::{self, Write};
use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use ring::hmac;

use self::renewal::TokenFile;

/// The beginning of every token.
const VERSION: &str = "minfs1";

/// The longest token, in bytes: it is sent in a header.
const MAX_BYTES: usize = 4096;

/// The most limits.
const MAX_LIMITS: usize = 32;

/// What a token does not allow, although its user may do it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenLimit {
    /// What is not at this path or below it. The path is absolute.
    Below(String),
    /// Changes.
    ReadOnly,
    /// Everything from this time on, Unix milliseconds.
    Until(i64),
}

/// A token. Whoever has it has the rights that it leaves of its user's, so it is a secret.
#[derive(Clone)]
pub struct Token {
    user: String,
    key: String,
    limits: Vec<TokenLimit>,
    /// The last HMAC of the chain.
    tag: [u8; 32],
    file: Option<Arc<TokenFile>>,
}

impl PartialEq for Token {
    fn eq(&self, other: &Token) -> bool {
        (&self.user, &self.key, &self.limits, self.tag) == (&other.user, &other.key, &other.limits, other.tag)
    }
}

impl Eq for Token {}

impl Token {
    /// A token with all rights of `user`, whose key `key` has this secret. Neither name contains a colon.
    pub fn new(user: &str, key: &str, secret: &str) -> Token {
        let tag = hmac::sign(&first_key(secret), first_message(user, key).as_bytes());
        Token {
            user: user.to_owned(),
            key: key.to_owned(),
            limits: Vec::new(),
            tag: bytes_of(tag),
            file: None,
        }
    }

    /// The same token with one more limit. It is not renewed: the token in the file lacks that limit.
    pub fn narrow(mut self, limit: TokenLimit) -> Token {
        self.tag = bytes_of(hmac::sign(&link(&self.tag), limit.to_string().as_bytes()));
        self.limits.push(limit);
        self.file = None;
        self
    }

    /// The text to send. For a token from a file, it is that of the last token of the same user and limits that the file has had. From the
    /// first call on, the file is read twice a second.
    pub fn latest(&self) -> String {
        self.file
            .as_ref()
            .map_or_else(|| self.to_string(), TokenFile::latest)
    }

    /// The name of its user.
    pub fn user(&self) -> &str {
        &self.user
    }

    /// The id of the key that made it.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// What it does not allow.
    pub fn limits(&self) -> &[TokenLimit] {
        &self.limits
    }

    /// Whether it was made with this secret, and no limit was taken away. Compares in constant time.
    pub fn is_made_with(&self, secret: &str) -> bool {
        let mut key = first_key(secret);
        let mut message = first_message(&self.user, &self.key);
        for limit in &self.limits {
            key = link(&bytes_of(hmac::sign(&key, message.as_bytes())));
            message = limit.to_string();
        }
        hmac::verify(&key, message.as_bytes(), &self.tag).is_ok()
    }
}

fn first_key(secret: &str) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())
}

/// S3 signs with the same secret. Its messages begin in another way.
fn first_message(user: &str, key: &str) -> String {
    format!("{VERSION}:{user}:{key}")
}

fn link(tag: &[u8]) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, tag)
}

fn bytes_of(tag: hmac::Tag) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(tag.as_ref());
    bytes
}

impl fmt::Display for TokenLimit {
    /// As the token has it: without colons and only with printable ASCII.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TokenLimit::ReadOnly => f.write_str("read-only"),
            TokenLimit::Until(ms) => write!(f, "until={ms}"),
            TokenLimit::Below(path) => {
                f.write_str("below=")?;
                for byte in path.bytes() {
                    match byte {
                        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'/' | b'.' | b'_' | b'-' => {
                            f.write_char(char::from(byte))?;
                        }
                        _ => write!(f, "%{byte:02x}")?,
                    }
                }
                Ok(())
            }
        }
    }
}

impl FromStr for TokenLimit {
    type Err = NotAToken;

    fn from_str(text: &str) -> Result<Self, NotAToken> {
        let limit = match text.split_once('=') {
            None if text == "read-only" => TokenLimit::ReadOnly,
            Some(("until", ms)) => TokenLimit::Until(ms.parse().map_err(|_| NotAToken)?),
            Some(("below", path)) => TokenLimit::Below(decoded(path).ok_or(NotAToken)?),
            _ => return Err(NotAToken),
        };
        // The chain signs the text. So each limit has one.
        match limit.to_string() == text {
            true => Ok(limit),
            false => Err(NotAToken),
        }
    }
}

fn decoded(path: &str) -> Option<String> {
    let mut parts = path.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        bytes.extend(from_hex(part.get(..2)?)?);
        bytes.extend(part[2..].bytes());
    }
    String::from_utf8(bytes).ok()
}

/// Why there is no token although one was given.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// `MINFS_TOKEN` is no token.
    #[error("MINFS_TOKEN: {0}")]
    Variable(NotAToken),
    /// The file has no token.
    #[error("{} (MINFS_TOKEN_FILE): {error}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        error: NotAToken,
    },
    /// The file cannot be read.
    #[error("{} (MINFS_TOKEN_FILE): {source}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
}

impl Token {
    /// The token in the environment variable `MINFS_TOKEN`, or in the file that `MINFS_TOKEN_FILE` names. Never from a
    /// command line, which other users of the machine can read.
    ///
    /// # Errors
    /// The variable or the file has something else, or the file cannot be read.
    pub fn from_environment() -> Result<Option<Token>, TokenError> {
        let read = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        match (read("MINFS_TOKEN"), read("MINFS_TOKEN_FILE")) {
            // The shell may have read it from a file with a byte order mark.
            (Some(token), _) => token
                .trim_start_matches('\u{feff}')
                .parse()
                .map(Some)
                .map_err(TokenError::Variable),
            (None, Some(path)) => Token::from_file(Path::new(&path)).map(Some),
            (None, None) => Ok(None),
        }
    }

    /// The token in this file. A client with it takes a renewed one from there: see [`Self::latest`].
    ///
    /// # Errors
    /// The file cannot be read, or has no token.
    pub fn from_file(path: &Path) -> Result<Token, TokenError> {
        let path = minfs_input::home::expand(path);
        let token = Token::read(path.clone())?;
        let file = TokenFile::new(path, &token);
        Ok(Token { file, ..token })
    }

    fn read(path: PathBuf) -> Result<Token, TokenError> {
        match minfs_input::text_file::read(&path) {
            Ok(text) => text.parse().map_err(|error| TokenError::Content { path, error }),
            Err(source) => Err(TokenError::File { path, source }),
        }
    }
}

/// The text is no token, or one of a newer release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this is no token of MinFS")]
pub struct NotAToken;

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", first_message(&self.user, &self.key))?;
        for limit in &self.limits {
            write!(f, ":{limit}")?;
        }
        write!(f, ":{}", hex(&self.tag))
    }
}

impl fmt::Debug for Token {
    /// Without the secret part.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({} with key {})", self.user, self.key)
    }
}

impl FromStr for Token {
    type Err = NotAToken;

    fn from_str(text: &str) -> Result<Self, NotAToken> {
        let parts: Vec<&str> = text.trim().split(':').collect();
        let [VERSION, user, key, limits @ .., tag] = parts.as_slice() else {
            return Err(NotAToken);
        };
        if text.len() > MAX_BYTES || limits.len() > MAX_LIMITS || user.is_empty() || key.is_empty() {
            return Err(NotAToken);
        }
        let tag = from_hex(tag).and_then(|tag| tag.try_into().ok());
        Ok(Token {
            user: (*user).to_owned(),
            key: (*key).to_owned(),
            limits: limits
                .iter()
                .map(|limit| limit.parse())
                .collect::<Result<_, _>>()?,
            tag: tag.ok_or(NotAToken)?,
            file: None,
        })
    }
}

/// Bytes in lower-case hex, as in `md5` fields.
pub fn hex(bytes: &[u8]) -> String {
    hex_simd::encode_to_string(bytes, hex_simd::AsciiCase::Lower)
}

/// The reverse of [`hex`], in either case.
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    hex_simd::decode_to_vec(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "a long secret of the user anna, made by chance";

    fn narrowed() -> Token {
        Token::new("anna", "K1", SECRET)
            .narrow(TokenLimit::Below("/a b/ü:%".to_owned()))
            .narrow(TokenLimit::ReadOnly)
            .narrow(TokenLimit::Until(1_700_000_000_000))
    }

    #[test]
    fn a_token_is_read_from_a_file_of_windows() {
        let (file, text) = (
            tempfile::NamedTempFile::new().unwrap(),
            format!("\u{feff}{}\r\n", narrowed()),
        );
        let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [utf16, text.clone().into_bytes()] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(Token::from_file(file.path()).unwrap(), narrowed());
        }
        std::fs::write(&file, text.repeat(2)).unwrap();
        assert!(Token::from_file(file.path()).is_err(), "two tokens");
    }

    #[test]
    fn a_token_survives_its_text_and_proves_its_secret() {
        for token in [Token::new("anna", "K1", SECRET), narrowed()] {
            let text = token.to_string();
            assert!(text.is_ascii() && !text.contains(' '), "{text}");
            let read: Token = text.parse().unwrap();
            assert_eq!(read, token);
            assert!(read.is_made_with(SECRET));
            assert!(!read.is_made_with("another secret"));
            assert_eq!((read.user(), read.key()), ("anna", "K1"));
        }
        assert_eq!(narrowed().limits()[0], TokenLimit::Below("/a b/ü:%".to_owned()));
    }

    #[test]
    fn nobody_can_change_a_token_or_take_a_limit_away() {
        let text = narrowed().to_string();
        let parts: Vec<&str> = text.split(':').collect();
        for removed in 3..parts.len() - 1 {
            let mut fewer = parts.clone();
            fewer.remove(removed);
            let token: Token = fewer.join(":").parse().unwrap();
            assert!(!token.is_made_with(SECRET), "without {}", parts[removed]);
        }
        for (old, new) in [
            ("anna", "bert"),
            ("K1", "K2"),
            ("17000", "27000"),
            ("read-only", "until=1"),
        ] {
            let token: Token = text.replace(old, new).parse().unwrap();
            assert!(!token.is_made_with(SECRET), "{new} for {old}");
        }
        let mut swapped = parts.clone();
        swapped.swap(3, 4);
        let token: Token = swapped.join(":").parse().unwrap();
        assert!(!token.is_made_with(SECRET));
    }

    #[test]
    fn other_texts_are_no_tokens() {
        let good = Token::new("anna", "K1", SECRET).to_string();
        let tag = good.rsplit(':').next().unwrap();
        for bad in [
            "",
            "minfs1",
            "minfs1:anna:K1",
            &good.replace("minfs1", "minfs2"),
            &good[..good.len() - 1],
            &format!("minfs1:anna:K1:later:{tag}"),
            &format!("minfs1:anna:K1:until=x:{tag}"),
            &format!("minfs1:anna:K1:until=+1:{tag}"),
            &format!("minfs1:anna:K1:below=/%2:{tag}"),
            &format!("minfs1:anna:K1:below=/%61:{tag}"),
            &format!("minfs1:anna:K1:{}{tag}", "read-only:".repeat(33)),
        ] {
            assert_eq!(bad.parse::<Token>(), Err(NotAToken), "{bad}");
        }
        assert!(!format!("{:?}", narrowed()).contains(&hex(&narrowed().tag)));
    }
}
