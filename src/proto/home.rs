//! `~` in paths that no shell has seen: in files, in variables, and behind `=`.

use std::path::{Path, PathBuf};

/// Replaces a first part `~` by the home directory.
///
/// A path that exists as it is written stays: a server that has taken `~` for a name must find its data again.
pub fn expand(path: impl AsRef<Path>) -> PathBuf {
    let path = path.as_ref();
    match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(mut home)) if path.symlink_metadata().is_err() => {
            home.push(rest);
            // A slash at the end means a directory, and `strip_prefix` drops it.
            if path.as_os_str().as_encoded_bytes().ends_with(b"/") {
                home.push("");
            }
            home
        }
        _ => path.to_owned(),
    }
}
