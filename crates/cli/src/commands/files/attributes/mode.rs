//! The modes of `chmod`, with the meaning that they have in coreutils.

/// All permission bits.
const ALL: u32 = 0o7777;
/// The set-user-id and set-group-id bits. A directory keeps them unless a mode names them.
const SET_ID: u32 = 0o6000;

/// A parsed mode argument of `chmod`, such as `640` or `u+x,go-w`.
#[derive(Debug, PartialEq)]
pub(super) struct Mode(Vec<ModeChange>);

#[derive(Debug, PartialEq)]
struct ModeChange {
    /// `=`, `+` or `-`.
    action: char,
    /// The permission bits of the user classes that the mode names, such as `go` (group and others), or 0 if it names
    /// no class.
    affected: u32,
    value: Value,
}

#[derive(Debug, PartialEq)]
enum Value {
    Bits(u32),
    /// The bits of a mode that contains `X`. The execute bits are added if the entry is a directory or already has an
    /// execute bit.
    BitsOrExecute(u32),
    /// Copies the permissions of another class, as in `g=u`. The value is that class's bit shift: 6 for the user, 3 for
    /// the group, 0 for others.
    Like(u32),
}

impl Mode {
    /// Parses an octal or symbolic mode. Returns `None` if `text` is invalid.
    pub(super) fn parse(text: &str) -> Option<Self> {
        if text.starts_with(|c: char| c.is_ascii_digit()) {
            let bits = u32::from_str_radix(text, 8).ok().filter(|bits| *bits <= ALL)?;
            let change = |action, bits| ModeChange {
                action,
                affected: ALL,
                value: Value::Bits(bits),
            };
            // An octal mode clears a directory's setuid and setgid bits only if it has at least five digits, such as
            // `00755`.
            let lost = if text.len() > 4 { SET_ID } else { 0 };
            return Some(Mode(vec![change('-', lost), change('=', bits)]));
        }
        let mut changes = Vec::new();
        for clause in text.split(',') {
            let actions = clause.find(['=', '+', '-'])?;
            let mut classes = clause[..actions].chars().map(|class| match class {
                'u' => Some(0o4700),
                'g' => Some(0o2070),
                'o' => Some(0o1007),
                'a' => Some(ALL),
                _ => None,
            });
            let affected = classes.try_fold(0, |all, class| Some(all | class?))?;
            let mut rest = &clause[actions..];
            while let Some(action) = rest.chars().next() {
                let end = rest[1..].find(['=', '+', '-']).map_or(rest.len(), |end| end + 1);
                let value = Value::parse(&rest[1..end])?;
                changes.push(ModeChange {
                    action,
                    affected,
                    value,
                });
                rest = &rest[end..];
            }
        }
        Some(Mode(changes))
    }

    /// The new permissions of a file that has the permissions `old`.
    pub(super) fn apply(&self, old: u32, is_directory: bool, umask: u32) -> u32 {
        self.0.iter().fold(old, |mode, change| {
            let named = match change.value {
                Value::Bits(bits) | Value::BitsOrExecute(bits) => bits,
                Value::Like(_) => 0,
            };
            let kept = if is_directory { SET_ID & !named } else { 0 };
            let classes = if change.affected == 0 {
                !umask
            } else {
                change.affected
            };
            let bits = change.value.bits(mode, is_directory) & classes & !kept;
            match change.action {
                '+' => mode | bits,
                '-' => mode & !bits,
                _ if change.affected == 0 => mode & kept | bits,
                _ => mode & (!change.affected | kept) | bits,
            }
        })
    }
}

impl Value {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "u" => return Some(Value::Like(6)),
            "g" => return Some(Value::Like(3)),
            "o" => return Some(Value::Like(0)),
            _ => (),
        }
        let mut bits = text.chars().map(|c| match c {
            'r' => Some(0o444),
            'w' => Some(0o222),
            'x' => Some(0o111),
            'X' => Some(0),
            's' => Some(SET_ID),
            't' => Some(0o1000),
            _ => None,
        });
        let bits = bits.try_fold(0, |all, bit| Some(all | bit?))?;
        Some(if text.contains('X') {
            Value::BitsOrExecute(bits)
        } else {
            Value::Bits(bits)
        })
    }

    fn bits(&self, mode: u32, is_directory: bool) -> u32 {
        match self {
            Value::Bits(bits) => *bits,
            Value::BitsOrExecute(bits) if is_directory || mode & 0o111 != 0 => bits | 0o111,
            Value::BitsOrExecute(bits) => *bits,
            Value::Like(shift) => (mode >> shift & 7) * 0o111,
        }
    }
}

/// Returns the umask of this process. A mode without a class, such as `+w`, does not change the bits in the umask.
pub(super) fn umask() -> u32 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let umask = status.lines().find_map(|line| line.strip_prefix("Umask:"));
    umask
        .and_then(|umask| u32::from_str_radix(umask.trim(), 8).ok())
        .unwrap_or(0o022)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;
    use std::process::Command;

    use super::*;

    const MODES: &str = "0 7 640 0755 7777 u+x go-w a=rX +w -w +x =r =rw u=rwx,g=rx,o= g=u o=g u+s g+s +t a+t u+t \
        -s g-s u=,g+w ug=rw,o-r +X u+X-w a-x+X o=u-w g=rwxs =rwxst u-rwx 00755";

    #[test]
    fn modes_mean_the_same_as_in_coreutils() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("f");
        let inner = directory.path().join("d");
        fs::write(&file, b"").unwrap();
        fs::create_dir(&inner).unwrap();
        for text in MODES.split_whitespace() {
            for old in [0o644, 0o750, 0o000, 0o7777, 0o2775] {
                for (path, is_directory) in [(&file, false), (&inner, true)] {
                    fs::set_permissions(path, Permissions::from_mode(old)).unwrap();
                    // Without `--`, chmod fails if the umask prevents it from changing a bit.
                    let chmod = Command::new("chmod").args(["--", text]).arg(path).status();
                    assert!(chmod.unwrap().success(), "{text}");
                    let expected = fs::metadata(path).unwrap().permissions().mode() & ALL;
                    let mode = Mode::parse(text).unwrap().apply(old, is_directory, umask());
                    assert_eq!(
                        format!("{mode:04o}"),
                        format!("{expected:04o}"),
                        "chmod {text} of {old:04o}, directory: {is_directory}"
                    );
                }
            }
        }
    }

    #[test]
    fn other_texts_are_no_modes() {
        for text in ["", "u", "u+q", "8", "17777", "x+r", "u+r,", "u=go", "u+r;"] {
            assert_eq!(Mode::parse(text), None, "{text}");
        }
    }
}
