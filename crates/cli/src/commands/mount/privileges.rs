//! Finds out whether the user explicitly asked mount(8) for the options `suid` and `dev`.
//!
//! These options are on by default in mount(8), but off by default in MinFS. mount(8) never passes them to a helper
//! program, and mount.fuse3 always adds them. So this module reads the command line of the parent mount(8) process and
//! the fstab entry, to see what the user wrote.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;

/// Returns `options`, adjusted to contain `suid`, `dev` and `exec` only if the user wrote them. `exec` matters for a
/// remount. If this process was not started by mount(8), `options` is returned unchanged.
pub(super) fn as_written(options: &str, source: &OsStr, directory: &OsStr) -> String {
    let Some(request) = command_line().map(|words| Request::parse(&words)) else {
        return options.to_owned();
    };
    let written = format!("{},{}", request.line_of_fstab(source, directory), request.options);
    let has = |list: &str, option: &str| list.split(',').any(|it| it == option);
    let mut options: Vec<_> = options.split(',').collect();
    for (option, opposite) in [("suid", "nosuid"), ("dev", "nodev"), ("exec", "noexec")] {
        options.retain(|it| *it != option);
        // If the user wrote both forms, such as `suid` and `nosuid`, and the negative form takes effect, mount(8) has
        // put that form into `options`.
        if has(&written, option) && !options.contains(&opposite) {
            options.push(option);
        }
    }
    options.join(",")
}

/// Returns the arguments of the mount(8) process that started this one. It may be the grandparent, if mount.fuse3 ran a
/// shell in between.
fn command_line() -> Option<Vec<OsString>> {
    let read = |process: &str, name| fs::read(format!("/proc/{process}/{name}")).ok();
    let parent = |process: &String| {
        let status = String::from_utf8(read(process, "status")?).ok()?;
        Some(
            status
                .lines()
                .find_map(|it| it.strip_prefix("PPid:"))?
                .trim()
                .to_owned(),
        )
    };
    let mut above = std::iter::successors(parent(&"self".to_owned()), parent).take(2);
    let mount = above.find(|process| read(process, "comm").is_some_and(|name| name == b"mount\n"))?;
    let words = read(&mount, "cmdline")?;
    let words = words.strip_suffix(b"\0")?.split(|byte| *byte == 0).skip(1);
    Some(words.map(|word| OsStr::from_bytes(word).to_owned()).collect())
}

/// The relevant parts of a mount(8) command line.
#[derive(Debug, Default, PartialEq)]
struct Request {
    options: String,
    fstabs: Vec<String>,
    /// The number of operands (source and mount point) on the command line.
    operands: usize,
}

impl Request {
    fn parse(words: &[OsString]) -> Self {
        const WITH_VALUE: &str =
            "options fstab types test-opts namespace target-prefix options-mode options-source";
        let mut request = Self::default();
        let mut words = words.iter().map(|word| word.to_string_lossy().into_owned());
        while let Some(word) = words.next() {
            let (name, value) = if let Some(long) = word.strip_prefix("--") {
                let (name, value) = long.split_once('=').unwrap_or((long, ""));
                request.operands += usize::from(matches!(name, "source" | "target") && !value.is_empty());
                if !WITH_VALUE.split(' ').any(|it| it == name) {
                    continue;
                }
                (name, value)
            } else if word.starts_with('-') {
                let Some(at) = word.find(['o', 'T', 't', 'O', 'N']) else {
                    continue;
                };
                word[at..].split_at(1)
            } else {
                request.operands += 1;
                continue;
            };
            let value = match value {
                "" => words.next().unwrap_or_default(),
                value => value.to_owned(),
            };
            match name {
                "o" | "options" => request.options += &format!("{value},"),
                "T" | "fstab" => request.fstabs.push(value),
                _ => {}
            }
        }
        request
    }

    /// Returns the options of the fstab entry that mount(8) used. mount(8) ignores fstab when it is given both a source
    /// and a mount point.
    fn line_of_fstab(&self, source: &OsStr, directory: &OsStr) -> String {
        let mut findmnt = Command::new("findmnt");
        findmnt.args([
            "--fstab",
            "--first-only",
            "--raw",
            "--noheadings",
            "--output=OPTIONS",
        ]);
        findmnt.args(self.fstabs.iter().map(|file| format!("--tab-file={file}")));
        findmnt
            .arg("--source")
            .arg(source)
            .arg("--mountpoint")
            .arg(directory);
        let found = (self.operands < 2).then(|| findmnt.output().ok()).flatten();
        found.map_or(String::new(), |it| {
            String::from_utf8_lossy(&it.stdout).trim().to_owned()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_an_option_of_mount_is_read() {
        for (line, options, fstabs, operands) in [
            ("-a -O suid", "", "", 0),
            ("-nosuid --options=dev -t minfs minfs:/ /mnt", "suid,dev,", "", 2),
            ("/mnt -vo ro --fstab a -Tb", "ro,", "a b", 1),
            ("--source minfs:/ --target=/mnt --types minfs", "", "", 2),
        ] {
            let expected = Request {
                options: options.to_owned(),
                fstabs: fstabs.split_whitespace().map(str::to_owned).collect(),
                operands,
            };
            let words: Vec<_> = line.split(' ').map(OsString::from).collect();
            assert_eq!(Request::parse(&words), expected, "{line}");
        }
    }
}
