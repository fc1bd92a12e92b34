//! Sets file permissions so that other accounts on the machine cannot access a server's files.
//!
//! Invariant: only files and directories that MinFS created get a new mode. A directory that also contains other files
//! keeps its mode.

use std::fs::{self, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use rustix::fs::Mode;

/// The permission bits of the group and of all others.
const OTHERS: u32 = 0o077;

/// The sticky bit. It marks a directory that many accounts share, such as `/tmp`.
const SHARED: u32 = 0o1000;

/// Sets the umask so that only the owner can access the files and directories that this process creates. A server calls
/// this before it creates any file.
pub fn set_umask() {
    rustix::process::umask(Mode::from_raw_mode(OTHERS));
}

/// Removes the permissions of group and others from the entries `names` of a data directory, recursively. Does the same
/// for `dir` itself if this account owns it and it contains nothing else. A failure is only logged, because some file
/// systems do not support modes.
pub fn close_data_directory(dir: &Path, names: &[&str]) {
    if is_ours(dir, names).unwrap_or(false) {
        warn_if_open(dir, fs::metadata(dir).and_then(|found| close(dir, &found)));
    }
    for path in names.iter().map(|name| dir.join(name)) {
        warn_if_open(&path, close_entry(&path));
    }
}

/// Removes the permissions of group and others from a regular file, if it exists. Leaves links and devices such as
/// `/dev/stdout` alone.
pub fn close_file(path: &Path) {
    if let Ok(found) = fs::symlink_metadata(path)
        && found.is_file()
    {
        warn_if_open(path, close(path, &found));
    }
}

fn is_ours(dir: &Path, names: &[&str]) -> io::Result<bool> {
    let found = fs::metadata(dir)?;
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        // The root of a file system has `lost+found`.
        if name != "lost+found" && !names.iter().any(|ours| name == *ours) {
            return Ok(false);
        }
    }
    Ok(found.uid() == rustix::process::geteuid().as_raw() && found.mode() & SHARED == 0)
}

fn close_entry(path: &Path) -> io::Result<()> {
    let found = fs::symlink_metadata(path)?;
    if !found.is_symlink() {
        return close_tree(path, &found);
    }
    // A link usually means that the operator has moved this part to another disk. Follow it only if root or this
    // account owns it, because another account's link could point anywhere.
    let target = fs::metadata(path)?;
    let is_trusted = [0, rustix::process::geteuid().as_raw()].contains(&found.uid());
    if is_trusted && target.is_dir() && target.mode() & SHARED == 0 {
        close(path, &target)
    } else {
        Ok(())
    }
}

/// Makes a tree private to its owner, without following links. A directory that is already private protects everything
/// below it and is skipped, so only the first start walks the whole tree.
fn close_tree(path: &Path, found: &Metadata) -> io::Result<()> {
    if found.mode() & OTHERS == 0 || !(found.is_dir() || found.is_file()) {
        return Ok(());
    }
    close(path, found)?;
    if found.is_dir() {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            // The parent directory is already private, so a failure here exposes nothing.
            let _ = entry
                .metadata()
                .and_then(|found| close_tree(&entry.path(), &found));
        }
    }
    Ok(())
}

fn close(path: &Path, found: &Metadata) -> io::Result<()> {
    match found.mode() & OTHERS {
        0 => Ok(()),
        _ => fs::set_permissions(path, Permissions::from_mode(found.mode() & 0o7777 & !OTHERS)),
    }
}

fn warn_if_open(path: &Path, closed: io::Result<()>) {
    if let Err(error) = closed
        && error.kind() != ErrorKind::NotFound
    {
        log::warn!(
            "other accounts may read {}: its mode cannot be changed: {error}",
            path.display()
        );
    }
}

/// Returns the directories in which this account may keep small files between runs, in order of preference: the systemd
/// unit's state directory, then the user's state directories.
pub fn state_directories() -> impl Iterator<Item = std::path::PathBuf> {
    let variable = |name| std::env::var_os(name).map(std::path::PathBuf::from);
    let dirs = [
        variable("STATE_DIRECTORY"),
        variable("XDG_STATE_HOME").map(|dir| dir.join("minfs")),
        std::env::home_dir().map(|home| home.join(".local/state/minfs")),
    ];
    dirs.into_iter().flatten().filter(|dir| dir.is_absolute())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    /// Makes the directories (with a slash at the end) and files, open to all.
    fn tree(paths: &[&str]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for name in paths {
            let path = root.path().join(name);
            if name.ends_with('/') {
                fs::create_dir(&path).unwrap();
            } else {
                fs::write(&path, "").unwrap();
            }
            set_mode(&path, 0o755);
        }
        root
    }

    fn still_open<'p>(root: &Path, paths: &[&'p str]) -> Vec<&'p str> {
        let is_open = |name: &&str| fs::metadata(root.join(name)).unwrap().mode() & 0o777 != 0o700;
        paths.iter().copied().filter(is_open).collect()
    }

    #[test]
    fn a_data_directory_is_closed_with_all_its_content() {
        let paths = [
            "d/",
            "d/id",
            "d/lost+found/",
            "d/blocks/",
            "d/blocks/a/",
            "d/blocks/a/1",
            "moved/",
            "foreign/",
        ];
        let root = tree(&paths);
        let root = root.path();
        symlink(root.join("moved"), root.join("d/packs")).unwrap();
        symlink(root.join("foreign"), root.join("d/blocks/link")).unwrap();
        close_data_directory(&root.join("d"), &["id", "blocks", "packs", "missing"]);
        assert_eq!(still_open(root, &paths), ["d/lost+found/", "foreign/"]);
    }

    #[test]
    fn a_directory_that_others_use_keeps_its_mode() {
        let paths = ["home/", "home/notes", "home/blocks/", "tmp/", "tmp/blocks/"];
        let root = tree(&paths);
        set_mode(&root.path().join("tmp"), 0o1777);
        for dir in ["home", "tmp"] {
            close_data_directory(&root.path().join(dir), &["blocks"]);
        }
        assert_eq!(still_open(root.path(), &paths), ["home/", "home/notes", "tmp/"]);
    }

    #[test]
    fn a_file_is_not_closed_through_a_link() {
        let paths = ["log", "terminal"];
        let root = tree(&paths);
        symlink("terminal", root.path().join("stdout")).unwrap();
        for name in ["log", "stdout", "missing"] {
            close_file(&root.path().join(name));
        }
        assert_eq!(still_open(root.path(), &paths), ["terminal"]);
    }
}
