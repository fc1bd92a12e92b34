//! The program as a helper of mount(8), for `mount -t minfs` and `/etc/fstab`.
//!
//! mount(8) runs `/sbin/mount.minfs SOURCE DIR [-sfnv] [-o OPTIONS] [-t TYPE]`, which is a link to this program. For the type
//! `fuse.minfs` it runs the link `mount.fuse.minfs`. Without that link, mount.fuse3 runs `minfs SOURCE DIR -o OPTIONS`.

use std::ffi::OsString;
use std::path::Path;

use clap::{ArgAction, Parser};

use super::privileges::as_written;
use crate::shared::arguments::paths::REMOTE;
use crate::shared::failure::Exit;

const INCORRECT_INVOCATION: u8 = 1;
pub(super) const MOUNT_FAILURE: u8 = 32;

/// The helper of mount(8) for MinFS: see `minfs mount --help`.
#[derive(Debug, Parser)]
struct Helper {
    /// minfs:/PATH
    source: OsString,
    /// The mount point
    directory: OsString,
    /// The options of `minfs mount -o`
    #[arg(short)]
    options: Vec<String>,
    /// Do not actually mount
    #[arg(short)]
    fake: bool,
    #[arg(short = 'n', short_aliases = ['s', 'v'], action = ArgAction::Count, hide = true)]
    _without_effect: u8,
    #[arg(short = 't', hide = true)]
    _type: Option<OsString>,
}

/// Returns whether the program was started as the helper of mount(8), such as `mount.minfs`.
pub(crate) fn is_called(words: &[OsString]) -> bool {
    let name = words.first().and_then(|program| Path::new(program).file_name());
    name.is_some_and(|name| name == "mount.minfs" || name == "mount.fuse.minfs")
        || matches!(words, [_, source, _, option, _] if option == "-o" && source.to_string_lossy().starts_with(REMOTE))
}

/// Translates the arguments from mount(8) into a `minfs mount` command line, and passes it to `run`. Returns an exit
/// code in the convention of mount(8).
pub(crate) fn main(words: Vec<OsString>, run: impl FnOnce(Vec<OsString>) -> u8) -> u8 {
    let helper = match Helper::try_parse_from(words) {
        Ok(helper) if helper.fake => return 0,
        Ok(helper) => helper,
        Err(error) => return usage(&error),
    };
    let options = as_written(&helper.options.join(","), &helper.source, &helper.directory);
    let mut words = ["minfs", "mount", "--daemon", "-o", &options, "--"]
        .map(OsString::from)
        .to_vec();
    words.extend([helper.source, helper.directory]);
    match run(words) {
        0 => 0,
        code if code == Exit::Usage as u8 => INCORRECT_INVOCATION,
        _ => MOUNT_FAILURE,
    }
}

/// Prints the error or the help, and returns the exit code.
pub(super) fn usage(error: &clap::Error) -> u8 {
    // A closed pipe is not an error here.
    let _ = error.print();
    if error.use_stderr() {
        INCORRECT_INVOCATION
    } else {
        0
    }
}
