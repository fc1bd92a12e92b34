//! Reads the YAML files that operators write, and the secrets that those files refer to.
//!
//! Code that loads such a file begins with [`read`]. [`Document`] adds field names and line numbers to error messages.
//!
//! Invariant: no error message contains a secret.

use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use minfs_input::{home, small_file, text_file};
use rustix::fs::{Mode, OFlags, fcntl_setfl, open};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};

mod document;
mod spaces;
mod untyped;

pub use self::document::Document;
pub use self::untyped::Untyped;

/// Reads a file of YAML or JSON, in any encoding of [`text_file`].
///
/// # Errors
/// The message names the file, and the field and the line if there is one.
pub fn read<T: DeserializeOwned>(file: &Path) -> Result<(T, Document), String> {
    let failed = |why: &dyn std::fmt::Display| format!("{}: {why}", file.display());
    let text = text_file::read(file).map_err(|why| failed(&why))?;
    if text.contains('\u{fffd}') {
        return Err(failed(&"is not UTF-8: save it in that encoding"));
    }
    if text
        .lines()
        .map(str::trim)
        .all(|line| matches!(line, "" | "---") || line.starts_with('#'))
    {
        return Err(failed(&"is empty"));
    }
    let document = Document::new(&text);
    Ok((document.parse().map_err(|why| failed(&why))?, document))
}

/// Deserializes a null value as `T::default()`, so that a section whose entries are all commented out counts as empty.
/// Use it with serde's `deserialize_with`.
///
/// # Errors
/// Fails if the value is neither null nor a valid `T`.
pub fn or_empty<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

/// Resolves the path `named`, which appears in the YAML file `file`. A relative path is relative to that file's
/// directory.
pub fn beside(file: &Path, named: &Path) -> PathBuf {
    file.parent().unwrap_or(Path::new("")).join(home::expand(named))
}

/// The source of a secret, as given by the setting `NAME_file` or `NAME_env`.
#[derive(Debug, Clone)]
pub enum Secret {
    /// The secret is the content of this file.
    File(PathBuf),
    /// The secret is the value of this environment variable.
    Variable(String),
}

impl Secret {
    /// Returns the source of the secret `name`, given the values of `NAME_file` and `NAME_env` in the YAML `file`.
    /// Returns `None` if neither is set.
    ///
    /// # Errors
    /// Fails if both settings are given.
    pub fn of(
        file: &Path,
        name: &str,
        path: Option<&Path>,
        variable: Option<&str>,
    ) -> Result<Option<Self>, String> {
        let secret = match (path, variable) {
            (None, None) => return Ok(None),
            (Some(path), None) => Self::File(beside(file, path)),
            (None, Some(variable)) => Self::Variable(variable.to_owned()),
            (Some(_), Some(_)) => return Err(format!("{name}_file and {name}_env exclude each other")),
        };
        Ok(Some(secret))
    }

    /// Reads the secret's current value, and trims the whitespace around it.
    ///
    /// # Errors
    /// Fails if the secret is missing, is empty or has more than one line.
    pub fn read(&self) -> Result<String, String> {
        let (place, text) = match self {
            Self::File(file) => (
                file.display().to_string(),
                read_secret(file).map_err(|why| why.to_string()),
            ),
            Self::Variable(name) => (
                format!("the variable {name}"),
                std::env::var(name).map_err(|_| "is not set".to_owned()),
            ),
        };
        match text.as_deref().map(str::trim) {
            Ok("") => Err(format!("{place}: is empty")),
            Ok(text) if text.contains(char::is_control) => Err(format!("{place}: has more than one line")),
            Ok(text) => Ok(text.to_owned()),
            Err(why) => Err(format!("{place}: {why}")),
        }
    }
}

/// Reads a secret from a file or a named pipe. A pipe without a writer reads as empty, because waiting for a writer
/// would keep the server from starting.
fn read_secret(file: &Path) -> io::Result<String> {
    if !std::fs::metadata(file).is_ok_and(|found| found.file_type().is_fifo()) {
        return text_file::read(file);
    }
    let pipe = open(
        file,
        OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    fcntl_setfl(&pipe, OFlags::empty())?;
    let bytes = small_file::read_from(std::fs::File::from(pipe), small_file::MAX_BYTES)?;
    text_file::decode(&bytes).map_err(io::Error::other)
}
