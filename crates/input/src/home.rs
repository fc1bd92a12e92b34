//! `~` in paths that no shell has seen: in files, in variables, and behind `=`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Replaces a first part `~` by the home directory.
///
/// A path that exists as it is written stays: a server that has taken `~` for a name must find its data again.
pub fn expand(path: impl AsRef<Path>) -> PathBuf {
    let path = path.as_ref();
    // Bytes, because `Path` drops a `/` or `/.` at the end, and both have a meaning.
    match (path.as_os_str().as_bytes(), std::env::home_dir()) {
        ([b'~', rest @ ..], Some(home)) if path.starts_with("~") && path.symlink_metadata().is_err() => {
            OsStr::from_bytes(&[home.as_os_str().as_bytes(), rest].concat()).into()
        }
        _ => path.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_first_part_is_replaced_and_the_end_stays() {
        let home = std::env::home_dir().unwrap().display().to_string();
        for rest in ["", "/", "/a", "/a/", "/a/."] {
            assert_eq!(
                expand(format!("~{rest}")).to_str(),
                Some(&*format!("{home}{rest}"))
            );
        }
        for other in ["~anna/a", "a/~", "./~", "/~", ""] {
            assert_eq!(expand(other).to_str(), Some(other));
        }
    }
}
