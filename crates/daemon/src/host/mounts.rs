//! Reads this machine's mount points, both the current ones and those listed in `/etc/fstab`.
//!
//! The `procfs-core` library parses the kernel's table. It accepts only UTF-8 and does not decode octal escapes, so this
//! module converts the text before and after.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

pub use procfs_core::process::MountInfo;

/// The kernel's table of the mounts that this process sees.
pub const TABLE: &str = "/proc/self/mountinfo";

/// Returns the current mounts. This sends no request to any file system.
///
/// # Errors
/// Fails if [`TABLE`] cannot be read.
pub fn current() -> io::Result<Vec<MountInfo>> {
    parse(&fs::read(TABLE)?)
}

/// Parses the content of [`TABLE`], and decodes the escapes in the mount point, the root and the source of each mount.
///
/// # Errors
/// Fails if a line is not in the kernel's format.
pub fn parse(table: &[u8]) -> io::Result<Vec<MountInfo>> {
    let unescaped_text = |field: &str| unescaped(field).to_string_lossy().into_owned();
    let mut mounts = Vec::new();
    for line in escaped(table).lines() {
        let mut mount = MountInfo::from_line(line).map_err(io::Error::other)?;
        mount.mount_point = unescaped(&mount.mount_point.to_string_lossy());
        mount.root = unescaped_text(&mount.root);
        mount.mount_source = mount.mount_source.as_deref().map(unescaped_text);
        mounts.push(mount);
    }
    Ok(mounts)
}

/// Converts a table to text, with an octal escape for each byte that is not valid UTF-8.
fn escaped(table: &[u8]) -> String {
    let mut text = String::new();
    for chunk in table.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|byte| format!("\\{byte:03o}")));
    }
    text
}

/// Decodes the octal escapes in a field of a mount table, such as `\040` for a space.
fn unescaped(field: &str) -> PathBuf {
    let mut bytes = Vec::new();
    let mut rest = field.as_bytes();
    while let [first, behind @ ..] = rest {
        let digits = behind.get(..3).filter(|_| *first == b'\\');
        let escaped = digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        bytes.push(escaped.unwrap_or(*first));
        rest = &behind[if escaped.is_some() { 3 } else { 0 }..];
    }
    OsString::from_vec(bytes).into()
}

/// Returns the mount points in the content of `/etc/fstab`.
fn points_in_fstab(fstab: &[u8]) -> Vec<PathBuf> {
    escaped(fstab)
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'))
        .filter_map(|line| line.split_ascii_whitespace().nth(1))
        .map(unescaped)
        .filter(|point| point.is_absolute())
        .collect()
}

/// Resolves the symbolic links in the existing part of `path`, and appends the rest unchanged.
fn real(path: &Path) -> PathBuf {
    let resolve = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    path.ancestors()
        .find_map(resolve)
        .unwrap_or_else(|| path.to_owned())
}

/// Returns the mount that contains the absolute `path`.
pub(crate) fn mount_of(path: &Path) -> Option<MountInfo> {
    let path = real(path);
    let above = current()
        .ok()?
        .into_iter()
        .filter(|it| path.starts_with(&it.mount_point));
    above.max_by_key(|it| it.mount_point.components().count())
}

/// Checks that the disk intended for the absolute `path` is mounted. Call this before putting data into an empty
/// directory.
///
/// # Errors
/// Fails if `/etc/fstab` lists a mount point at or above `path`, and nothing is mounted there.
pub fn check_mounted(path: &Path) -> Result<(), String> {
    let Some(mounted) = mount_of(path) else {
        return Ok(());
    };
    let real = real(path);
    let mut wanted = points_in_fstab(&fs::read("/etc/fstab").unwrap_or_default()).into_iter();
    match wanted.find(|point| real.starts_with(point) && !mounted.mount_point.starts_with(point)) {
        None => Ok(()),
        Some(point) => Err(format!(
            "the disk of {} is not mounted: mount {}, or remove its line from /etc/fstab",
            path.display(),
            point.display()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fstab_may_have_comments_swap_and_spaces() {
        let fstab =
            b"# /dev/a /old ext4\n\nUUID=1 none swap sw 0 0\n /dev/b\t/mnt/my\\040disk/ btrfs defaults\n";
        assert_eq!(points_in_fstab(fstab), [Path::new("/mnt/my disk")]);
    }

    #[test]
    fn a_mount_point_need_not_be_utf8() {
        let mounts = parse(b"9 1 0:5 / /B\xfcro\\040\xc3\xa4 rw - zfs my\\040pool/a rw\n").unwrap();
        assert_eq!(
            mounts[0].mount_point.as_os_str().as_encoded_bytes(),
            b"/B\xfcro \xc3\xa4"
        );
        assert_eq!(mounts[0].mount_source.as_deref(), Some("my pool/a"));
    }
}
