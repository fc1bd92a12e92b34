//! Reads this machine's mount points, both the current ones and those listed in `/etc/fstab`, to detect a disk that is
//! not mounted.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// A line of a table of mounts.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Mount {
    pub source: String,
    point: PathBuf,
    pub kind: String,
}

/// Decodes the octal escapes in a field of a mount table, such as `\040` for a space.
pub fn unescaped(field: &str) -> PathBuf {
    let (mut bytes, mut rest) = (Vec::new(), field.as_bytes());
    while let [first, behind @ ..] = rest {
        let digits = behind.get(..3).filter(|_| *first == b'\\');
        let escaped = digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        bytes.push(escaped.unwrap_or(*first));
        rest = &behind[if escaped.is_some() { 3 } else { 0 }..];
    }
    OsString::from_vec(bytes).into()
}

fn parse(table: &str) -> Vec<Mount> {
    let mount = |line: &str| {
        let mut fields = line.split_whitespace();
        Some(Mount {
            source: fields
                .next()
                .filter(|source| !source.starts_with('#'))?
                .to_owned(),
            point: Some(unescaped(fields.next()?)).filter(|point| point.is_absolute())?,
            kind: fields.next()?.to_owned(),
        })
    };
    table.lines().filter_map(mount).collect()
}

fn read(table: &str) -> Vec<Mount> {
    parse(&String::from_utf8_lossy(&fs::read(table).unwrap_or_default()))
}

/// Resolves the symbolic links in the existing part of `path`, and appends the rest unchanged.
fn real(path: &Path) -> PathBuf {
    let resolve = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    path.ancestors()
        .find_map(resolve)
        .unwrap_or_else(|| path.to_owned())
}

/// Returns the mount that contains the absolute `path`.
pub(crate) fn mount_of(path: &Path) -> Option<Mount> {
    let path = real(path);
    let above = read("/proc/self/mounts")
        .into_iter()
        .filter(|it| path.starts_with(&it.point));
    above.max_by_key(|it| it.point.components().count())
}

/// Checks that the disk intended for the absolute `path` is mounted. Call this before putting data into an empty
/// directory.
///
/// # Errors
/// Fails if `/etc/fstab` lists a mount point at or above `path`, and nothing is mounted there.
pub fn check_mounted(path: &Path) -> Result<(), String> {
    let (real, Some(mounted)) = (real(path), mount_of(path)) else {
        return Ok(());
    };
    let mut wanted = read("/etc/fstab").into_iter().map(|it| it.point);
    match wanted.find(|point| real.starts_with(point) && !mounted.point.starts_with(point)) {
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
    fn a_table_may_have_comments_swap_and_spaces() {
        let table =
            "# /dev/a /old ext4\n\nUUID=1 none swap sw 0 0\n /dev/b\t/mnt/my\\040disk/ btrfs defaults\n";
        let expected = Mount {
            source: "/dev/b".to_owned(),
            point: "/mnt/my disk".into(),
            kind: "btrfs".to_owned(),
        };
        assert_eq!(parse(table), [expected]);
    }
}
