//! Copies a directory of certificates to where another container can read it, and keeps that copy up to date.
//!
//! The copy has the layout that a kubelet gives a secret. Each name is a link through `..data`, which points to a directory with all
//! files. One rename of `..data` replaces them all, so no reader sees a new certificate beside an old key.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::Path;

use crate::disk::durable::with_path;

const DATA: &str = "..data";

/// The files in `directory` whose names do not begin with a dot.
fn read(directory: &Path) -> io::Result<BTreeMap<OsString, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).map_err(|error| with_path(directory, &error))? {
        let (name, path) = entry.map(|it| (it.file_name(), it.path()))?;
        if !name.as_encoded_bytes().starts_with(b".") && path.is_file() {
            let content = minfs_input::small_file::read(&path).map_err(|error| with_path(&path, &error))?;
            files.insert(name, content);
        }
    }
    Ok(files)
}

/// Updates `to` so that it mirrors the files in `from`, readable only by their owner. Returns whether anything has
/// changed.
///
/// # Errors
/// Fails if `from` is unreadable or empty, or if `to` is not writable or contains files that this function did not
/// create. The previous copy then stays in place.
pub fn copy(from: &Path, to: &Path) -> io::Result<bool> {
    let files = read(from)?;
    let shown = read(to).unwrap_or_default();
    if files.is_empty() {
        return Err(io::Error::other(format!("{} has no files", from.display())));
    }
    // Read the source twice. If it changed in between, keep the old copy and leave the update to the next call.
    if files == shown || !shown.is_empty() && files != read(from)? {
        return Ok(false);
    }
    if let Some(name) = shown.keys().find(|name| !to.join(name).is_symlink()) {
        return Err(io::Error::other(format!(
            "{} is in the way",
            to.join(name).display()
        )));
    }
    let version = format!("..{:016x}", rand::random::<u64>());
    let former = fs::read_link(to.join(DATA));
    fs::create_dir_all(to.join(&version))?;
    for (name, content) in &files {
        let mut options = File::options();
        let file = options.write(true).create_new(true).mode(0o400);
        file.open(to.join(&version).join(name))?.write_all(content)?;
    }
    let link = to.join(format!("{version}.link"));
    symlink(&version, &link)?;
    fs::rename(link, to.join(DATA))?;
    for name in files.keys().filter(|name| !to.join(name).is_symlink()) {
        symlink(Path::new(DATA).join(name), to.join(name))?;
    }
    for name in shown.keys().filter(|name| !files.contains_key(*name)) {
        fs::remove_file(to.join(name))?;
    }
    if let Some(former) = former.ok().filter(|it| it.file_name() == Some(it.as_os_str())) {
        fs::remove_dir_all(to.join(former))?;
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_follows_its_source_and_outlives_it() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        let to = dir.path().join("to");
        fs::create_dir(&from).unwrap();
        for name in ["node.pem", "node.key"] {
            fs::write(from.join(name), "old").unwrap();
        }
        assert!(copy(&from, &to).unwrap() && !copy(&from, &to).unwrap());

        fs::write(from.join("node.pem"), "new").unwrap();
        fs::rename(from.join("node.key"), from.join("crl.pem")).unwrap();
        assert!(copy(&from, &to).unwrap());
        let last = read(&from).unwrap();
        assert_eq!(read(&to).unwrap(), last);
        assert_eq!(
            fs::read_dir(&to).unwrap().count(),
            4,
            "two links, ..data and one version"
        );

        fs::write(dir.path().join("node.pem"), "mine").unwrap();
        assert!(
            copy(&from, dir.path())
                .unwrap_err()
                .to_string()
                .contains("in the way")
        );
        fs::remove_dir_all(&from).unwrap();
        assert!(copy(&from, &to).is_err());
        assert_eq!(read(&to).unwrap(), last);
    }
}
