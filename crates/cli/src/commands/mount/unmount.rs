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
use crate::shared::output::{print_error, printable};

/// Unmount a MinFS mount when its closed files are stored. It fails if writes were lost.
#[derive(Debug, Parser)]
struct Unmount {
    /// The mount point
    directory: PathBuf,
    /// Also if it is in use. Wait 5 s at most
    #[arg(short)]
    lazy: bool,
    /// End the calls that wait for it. Wait 5 s at most
    #[arg(short)]
    force: bool,
    /// Make it read-only if it cannot be unmounted
    #[arg(short)]
    read_only: bool,
    /// The file of its mount namespace
    #[arg(short = 'N')]
    namespace: Option<PathBuf>,
    #[arg(short = 'n', short_alias = 'v', action = ArgAction::Count, hide = true)]
    _without_effect: u8,
    #[arg(short = 't', hide = true)]
    _type: Option<OsString>,
}

/// Returns an exit code of umount(8). `None`: the program was not started as this helper.
pub(crate) fn run_if_called(words: &[OsString]) -> Option<u8> {
    (Path::new(words.first()?).file_name()? == "umount.fuse.minfs").then_some(())?;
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
        // Nothing reports the loss a second time.
        if let (Err(loss), Err(_)) = (&stored, &unmounted) {
            print_error(&printable(&loss.to_string()));
        }
        unmounted.and(stored)
    }
}

/// `-o remount`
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
