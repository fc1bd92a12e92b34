//! Expands `~` in paths that no shell has expanded: in configuration files, in environment variables, and in
//! `--option=~/x`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Replaces a leading `~` component with the home directory.
///
/// A path that exists literally is returned unchanged. A server that once created a directory named `~` must still find
/// its data there.
pub fn expand(path: impl AsRef<Path>) -> PathBuf {
    let path = path.as_ref();
    // Work on bytes, because `Path` would drop a trailing `/` or `/.`, and both are significant to commands such as
    // `cp`.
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
