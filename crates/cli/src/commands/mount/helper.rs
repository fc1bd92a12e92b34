//! The program as a helper of mount(8), for `mount -t minfs` and `/etc/fstab`.
//!
//! mount(8) runs `/sbin/mount.minfs SOURCE DIR [-sfnv] [-o OPTIONS] [-t TYPE]`, which is a link to this program. For the type
//! `fuse.minfs` it runs the link `mount.fuse.minfs`. Without that link, mount.fuse3 runs `minfs SOURCE DIR -o OPTIONS`.

use std::ffi::OsString;
use std::path::Path;

use clap::{ArgAction, Parser};

use crate::shared::failure::Exit;
use crate::shared::paths::REMOTE;

/// The helper of mount(8) for MinFS: see `minfs mount --help`.
#[derive(Debug, Parser)]
struct Helper {
    /// minfs:/PATH
    source: OsString,
    /// The mount point
    directory: OsString,
    /// The options of `minfs mount -o`
    #[arg(short)]
    options: Vec<OsString>,
    /// Mount nothing
    #[arg(short)]
    fake: bool,
    #[arg(short = 'n', short_aliases = ['s', 'v'], action = ArgAction::Count, hide = true)]
    _without_effect: u8,
    #[arg(short = 't', hide = true)]
    _type: Option<OsString>,
}

/// Whether the program was started as the helper.
pub(crate) fn is_called(words: &[OsString]) -> bool {
    let name = words.first().and_then(|program| Path::new(program).file_name());
    name.is_some_and(|name| name == "mount.minfs" || name == "mount.fuse.minfs")
        || matches!(words, [_, source, _, option, _] if option == "-o" && source.to_string_lossy().starts_with(REMOTE))
}

/// Gives `run` the same request as a command line of `minfs`. Returns an exit code of mount(8).
pub(crate) fn main(words: Vec<OsString>, run: impl FnOnce(Vec<OsString>) -> u8) -> u8 {
    const INCORRECT_INVOCATION: u8 = 1;
    const MOUNT_FAILURE: u8 = 32;
    let helper = match Helper::try_parse_from(words) {
        Ok(helper) if helper.fake => return 0,
        Ok(helper) => helper,
        Err(error) => {
            // A closed pipe is not an error here.
            let _ = error.print();
            return if error.use_stderr() {
                INCORRECT_INVOCATION
            } else {
                0
            };
        }
    };
    let mut words = ["minfs", "mount", "--daemon"].map(OsString::from).to_vec();
    for options in helper.options {
        words.extend(["-o".into(), options]);
    }
    words.extend(["--".into(), helper.source, helper.directory]);
    match run(words) {
        0 => 0,
        code if code == Exit::Usage as u8 => INCORRECT_INVOCATION,
        _ => MOUNT_FAILURE,
    }
}
