//! Paths in the cluster: absolute, clean, and of limited length.

use std::fmt;

use crate::errors::refusals;
use crate::v1::Refusal;

/// A path is invalid. The message contains the path and the reason.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidPath(pub String);

/// A clean path: `/`, or `/a/b` without empty, `.` or `..` parts and without a slash at the end.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CleanPath(Box<str>);

/// The maximum length of a path in bytes, before cleaning.
pub const MAX_PATH_BYTES: usize = 4096;

/// The maximum length of one part of a path in bytes.
pub const MAX_NAME_BYTES: usize = 255;

impl CleanPath {
    /// The root directory.
    pub fn root() -> Self {
        CleanPath("/".into())
    }

    /// Cleans the path of a client: `/a//b/` and `/a/./b` become `/a/b`, `/a/../b` becomes `/b`, and the
    /// parent of the root is the root.
    ///
    /// # Errors
    /// Fails if the path is empty or relative, contains a NUL, is longer than [`MAX_PATH_BYTES`], or has a component
    /// longer than [`MAX_NAME_BYTES`].
    pub fn parse(raw: &str) -> Result<Self, InvalidPath> {
        let invalid = |why: &str| Err(InvalidPath(format!("{why}: {}", abbreviated(raw))));
        let too_long = |refusal: Refusal| Err(InvalidPath(refusal.message));
        if raw.is_empty() {
            return Err(InvalidPath("path is empty: \"\"".to_owned()));
        }
        if !raw.starts_with('/') {
            return invalid("path is not absolute");
        }
        if raw.len() > MAX_PATH_BYTES {
            return too_long(refusals::path_too_long(abbreviated(raw)));
        }
        if raw.contains('\0') {
            return invalid("path contains a NUL");
        }
        let is_name = |part: &[u8]| !matches!(part, b"" | b"." | b"..") && part.len() <= MAX_NAME_BYTES;
        if raw.as_bytes()[1..].split(|byte| *byte == b'/').all(is_name) {
            return Ok(CleanPath(raw.into()));
        }
        let mut parts: Vec<&str> = Vec::new();
        for part in raw.split('/') {
            match part {
                "" | "." => {}
                ".." => {
                    parts.pop();
                }
                name if name.len() > MAX_NAME_BYTES => {
                    return too_long(refusals::name_too_long(abbreviated(raw)));
                }
                name => parts.push(name),
            }
        }
        Ok(CleanPath(format!("/{}", parts.join("/")).into()))
    }

    /// The path as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether this path is the root directory.
    pub fn is_root(&self) -> bool {
        self.0.len() == 1
    }

    /// The parts of the path, starting below the root. Empty for the root.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.split('/').filter(|part| !part.is_empty())
    }

    /// The parent directory and the name; `None` for the root.
    pub fn split_last(&self) -> Option<(CleanPath, &str)> {
        if self.is_root() {
            return None;
        }
        let (parent, name) = self.0.rsplit_once('/')?;
        let parent = if parent.is_empty() {
            CleanPath::root()
        } else {
            CleanPath(parent.into())
        };
        Some((parent, name))
    }

    /// The path that these names lead to from this directory. Each must be a single clean part.
    pub fn descendant<'n>(&self, names: impl IntoIterator<Item = &'n str>) -> CleanPath {
        let mut path = self.as_str().to_owned();
        for name in names {
            if path != "/" {
                path.push('/');
            }
            path.push_str(name);
        }
        CleanPath(path.into())
    }

    /// The path of the entry `name` in this directory. `name` must be a single clean part.
    pub fn child(&self, name: &str) -> CleanPath {
        CleanPath(self.child_text(name).into())
    }

    /// Returns the path of the entry `name` in this directory as a `String`. `name` must be a single clean component.
    pub fn child_text(&self, name: &str) -> String {
        let parent = if self.is_root() { "" } else { self.as_str() };
        let mut path = String::with_capacity(parent.len() + 1 + name.len());
        path.push_str(parent);
        path.push('/');
        path.push_str(name);
        path
    }
}

impl fmt::Display for CleanPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for CleanPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

/// The path for an error message: escaped and shortened, because gRPC sends messages in headers, which
/// clients limit to a few KiB.
fn abbreviated(raw: &str) -> String {
    const SHOWN: usize = 256;
    if raw.len() <= SHOWN {
        return raw.escape_debug().to_string();
    }
    let end = raw.floor_char_boundary(SHOWN);
    format!("{}… ({} bytes)", raw[..end].escape_debug(), raw.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clean(raw: &str) -> String {
        CleanPath::parse(raw).unwrap().to_string()
    }

    #[test]
    fn paths_are_cleaned() {
        for (raw, expected) in [
            ("/", "/"),
            ("//", "/"),
            ("/..", "/"),
            ("/../../x", "/x"),
            ("/a//b/", "/a/b"),
            ("/a/./b", "/a/b"),
            ("/a/../b/", "/b"),
            ("/a/b/../../c/.", "/c"),
            ("/...", "/..."),
            ("/ä/ö", "/ä/ö"),
        ] {
            assert_eq!(clean(raw), expected, "{raw}");
            assert_eq!(clean(expected), expected, "cleaning twice changes nothing");
        }
    }

    #[test]
    fn an_error_names_the_invalid_path() {
        let long_name = format!("/a/{}", "x".repeat(256));
        let long_path = format!("/{}", "ab/".repeat(1366));
        for (raw, named) in [
            ("", "\"\""),
            ("a/b", "a/b"),
            ("./a", "./a"),
            ("/a\0b", "/a\\0b"),
            (long_name.as_str(), "/a/xxx"),
            (long_path.as_str(), "/ab/ab/"),
        ] {
            let InvalidPath(message) = CleanPath::parse(raw).unwrap_err();
            assert!(message.contains(named), "{} names {named}", message);
            assert!(message.len() < 1024);
        }
    }

    #[test]
    fn the_maximum_lengths_are_allowed() {
        assert!(CleanPath::parse(&format!("/{}", "x".repeat(255))).is_ok());
        let longest = format!("/{}", "x/".repeat(2047)) + "y";
        assert_eq!(longest.len(), 4096);
        assert!(CleanPath::parse(&longest).is_ok());
    }

    #[test]
    fn paths_are_split_and_joined() {
        let path = CleanPath::parse("/a/b").unwrap();
        assert_eq!(path.names().collect::<Vec<_>>(), ["a", "b"]);
        let (parent, name) = path.split_last().unwrap();
        assert_eq!((parent.as_str(), name), ("/a", "b"));
        let (parent, name) = parent.split_last().unwrap();
        assert_eq!((parent.as_str(), name), ("/", "a"));
        assert!(parent.split_last().is_none());
        assert_eq!(parent.child("x").as_str(), "/x");
        assert_eq!(path.child("x").as_str(), "/a/b/x");
        assert_eq!(CleanPath::root().names().count(), 0);
    }
}
