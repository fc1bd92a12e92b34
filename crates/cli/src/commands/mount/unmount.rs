//! The program as the helper of umount(8), which runs the link `/sbin/umount.fuse.minfs DIR [-flnrv] [-N NAMESPACE]`.

use std::ffi::OsString;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use clap::{ArgAction, Parser};
use minfs_mount::{Existing, Options, Stored};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::helper::{MOUNT_FAILURE, usage};
use super::local;
use crate::shared::failure::Failure;
use crate::shared::terminal::output::{print_error, printable};

/// Unmount a MinFS mount after its closed files have been stored on the servers. The command fails if writes were lost.
#[derive(Debug, Parser)]
struct Unmount {
    /// The mount point
    directory: PathBuf,
    /// Unmount even if the mount is in use. Wait at most 5 s for buffered writes
    #[arg(short)]
    lazy: bool,
    /// Abort the system calls that are waiting for the mount. Wait at most 5 s for buffered writes
    #[arg(short)]
    force: bool,
    /// Remount read-only if unmounting fails
    #[arg(short)]
    read_only: bool,
    /// Unmount in the mount namespace that this file refers to
    #[arg(short = 'N')]
    namespace: Option<PathBuf>,
    #[arg(short = 'n', short_alias = 'v', action = ArgAction::Count, hide = true)]
    _without_effect: u8,
    #[arg(short = 't', hide = true)]
    _type: Option<OsString>,
}

/// Unmounts if the program was started as `umount.fuse.minfs`, and returns an exit code in the convention of umount(8).
/// Otherwise returns `None`.
pub(crate) fn run_if_called(words: &[OsString]) -> Option<u8> {
    if Path::new(words.first()?).file_name()? != "umount.fuse.minfs" {
        return None;
    }
    Some(match Unmount::try_parse_from(words).map(Unmount::run) {
        Ok(Ok(())) => 0,
        Ok(Err(failure)) => {
            print_error(&printable(&failure.to_string()));
            MOUNT_FAILURE
        }
        Err(error) => usage(&error),
    })
}

impl Unmount {
    fn run(self) -> Result<(), Failure> {
        if let Some(path) = &self.namespace {
            let file = File::open(path).map_err(local(path))?;
            let entered = move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Mount));
            entered.map_err(|errno| local(path)(errno.into()))?;
        }
        let mount = Existing::at(&self.directory)?;
        let (stored, unmounted) = mount.unmount(self.lazy, self.force);
        let stored = judge(stored, &self.directory);
        let unmounted = match unmounted {
            Err(_) if self.read_only => {
                let options = Options {
                    read_only: true,
                    ..Options::default()
                };
                remount(&self.directory, options)
            }
            unmounted => unmounted.map_err(Failure::from),
        };
        // Only the unmount error is returned below. Print the loss of writes here, because a later attempt would not
        // report it again.
        if let (Err(loss), Err(_)) = (&stored, &unmounted) {
            print_error(&printable(&loss.to_string()));
        }
        unmounted.and(stored)
    }
}

/// Applies `options` to the running mount at `directory`, for `-o remount`.
pub(super) fn remount(directory: &Path, options: Options) -> Result<(), Failure> {
    judge(Existing::at(directory)?.remount(options)?, directory)
}

fn judge(stored: Stored, directory: &Path) -> Result<(), Failure> {
    let directory = printable(&directory.display().to_string());
    match stored {
        Stored::Yes => {}
        Stored::Unknown(why) => print_error(&format!(
            "{directory}: buffered writes may not be stored yet ({why}): see the mount's log"
        )),
        Stored::Lost(why) => {
            let message = format!("{directory}: writes were lost ({why}): see the mount's log");
            return Err(Failure::Mount(message));
        }
    }
    Ok(())
}
