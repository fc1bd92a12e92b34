//! Tokens, with which a user authenticates to the servers without a certificate.
//!
//! A token is a chain of HMACs, as in Birgisson et al., "Macaroons: Cookies with Contextual Caveats for Decentralized
//! Authorization in the Cloud" (NDSS 2014). Computing the first HMAC requires the secret of the user's access key. Each
//! further HMAC adds a limit, and uses the previous HMAC as its key. So the holder of a token can derive a more
//! restricted token offline, but nobody can remove a limit.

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

/// The maximum length of a token in bytes. A token must fit into a request header.
const MAX_BYTES: usize = 4096;

/// The maximum number of limits in a token.
const MAX_LIMITS: usize = 32;

/// A restriction that gives a token fewer rights than its user has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenLimit {
    /// The token is valid only at this absolute path and below it.
    Below(String),
    /// The token allows no changes.
    ReadOnly,
    /// The token expires at this time, in Unix milliseconds.
    Until(i64),
}

/// A bearer token. Anyone who holds it has the user's rights within the token's limits, so it must be kept secret.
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
    /// Creates a token with all rights of `user`, from the id `key` and the `secret` of one of the user's access keys.
    /// `user` and `key` must not contain a colon.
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

    /// Returns this token with one more limit. The result is not renewed from the token's file, because the token in
    /// that file lacks the new limit.
    pub fn narrow(mut self, limit: TokenLimit) -> Token {
        self.tag = bytes_of(hmac::sign(&link(&self.tag), limit.to_string().as_bytes()));
        self.limits.push(limit);
        self.file = None;
        self
    }

    /// Returns the token text to send in a request.
    ///
    /// If the token came from a file, the first call starts a thread that rereads the file twice a second. The result
    /// is then the newest token in that file that has the same user and, apart from the expiry, the same limits.
    pub fn latest(&self) -> String {
        self.file
            .as_ref()
            .map_or_else(|| self.to_string(), TokenFile::latest)
    }

    /// Returns the name of the token's user.
    pub fn user(&self) -> &str {
        &self.user
    }

    /// Returns the id of the access key from which the token was created.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the token's restrictions.
    pub fn limits(&self) -> &[TokenLimit] {
        &self.limits
    }

    /// Returns whether the token was created with `secret`, and no limit has been removed or altered. The comparison
    /// takes constant time.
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

/// Returns the input of the first HMAC. S3 requests are signed with the same secret, but their signed text never begins
/// with this prefix.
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
    /// Formats the limit as it appears in a token: in printable ASCII, without colons.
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
        // Accept only the canonical spelling of a limit, because the HMAC chain signs its text.
        if limit.to_string() != text {
            return Err(NotAToken);
        }
        Ok(limit)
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

/// The reason why a configured token cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// `MINFS_TOKEN` does not contain a valid token.
    #[error("MINFS_TOKEN: {0}")]
    Variable(NotAToken),
    /// The file does not contain a valid token.
    #[error("{} (MINFS_TOKEN_FILE): {error}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// The parse error.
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
    /// Reads the token from the environment variable `MINFS_TOKEN`, or from the file that `MINFS_TOKEN_FILE` names. A
    /// token is never taken from the command line, which other users of the machine can read.
    ///
    /// # Errors
    /// Fails if the variable or the file does not contain a valid token, or if the file cannot be read.
    pub fn from_environment() -> Result<Option<Token>, TokenError> {
        let read = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        match (read("MINFS_TOKEN"), read("MINFS_TOKEN_FILE")) {
            // The shell may have filled the variable from a file that begins with a byte order mark.
            (Some(token), _) => token
                .trim_start_matches('\u{feff}')
                .parse()
                .map(Some)
                .map_err(TokenError::Variable),
            (None, Some(path)) => Token::from_file(Path::new(&path)).map(Some),
            (None, None) => Ok(None),
        }
    }

    /// Reads a token from a file. A client that uses this token picks up renewed tokens from the same file (see
    /// [`Self::latest`]).
    ///
    /// # Errors
    /// Fails if the file cannot be read, or does not contain a valid token.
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

/// The error for a text that is not a token, or is a token in the format of a newer release.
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
    /// Shows the user and the key id, but not the secret HMAC.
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

/// Encodes bytes as lower-case hex, as in `md5` fields.
pub fn hex(bytes: &[u8]) -> String {
    hex_simd::encode_to_string(bytes, hex_simd::AsciiCase::Lower)
}

/// Decodes upper-case or lower-case hex, reversing [`hex`]. Returns `None` if `text` is not valid hex.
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
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = format!("\u{feff}{}\r\n", narrowed());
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
