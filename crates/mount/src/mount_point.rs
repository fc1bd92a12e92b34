//! Attaches the file system to a directory, and turns failures into errors that name the missing prerequisite. All
//! functions here block.
//!
//! `mount` calls `config` and then `attach`. The submodule `existing` handles mounts of other processes, `watchdog`
//! cleans up after a killed mount, and `children` starts the helper processes for both.

mod children;
mod existing;
mod watchdog;

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use fuser::{Config, Filesystem, MountOption, Session, SessionACL};
use minfs_daemon::host::mounts;

pub use self::children::run_child_if_called;
pub use self::existing::{Existing, Stored};
use self::watchdog::Abort;
use crate::attributes::owners::{IGNORE_MODES, Owners};
use crate::names::past::OWN_PAST;
use crate::names::spelling::UTF8_NAMES;
use crate::requests::processes::{FOR_KUBELET, ID_MAPPING};
use crate::servers::offline::BACKGROUND;
use crate::{Error, Options};

/// The type of a MinFS mount in the kernel's mount table.
const FS_TYPE: &str = "fuse.minfs";

/// The mount flag with which the kernel follows no symbolic link. fuser cannot pass it, so a remount sets it.
pub(crate) const NO_SYMFOLLOW: &str = "nosymfollow";

const OPPOSITES: [(&str, &str); 4] = [
    ("dev", "nodev"),
    ("suid", "nosuid"),
    ("exec", "noexec"),
    ("sync", "async"),
];

/// Converts `options` into the FUSE mount configuration.
pub(crate) fn config(options: &Options) -> Result<Config, Error> {
    let mut flags = vec![
        MountOption::FSName(format!("minfs:{}", options.path)),
        MountOption::Subtype("minfs".to_owned()),
        MountOption::DefaultPermissions,
    ];
    flags.extend(options.read_only.then_some(MountOption::RO));
    for (at, option) in options.mount_options.iter().enumerate() {
        let flag = match option.as_str() {
            "dev" => MountOption::Dev,
            "nodev" => MountOption::NoDev,
            "suid" => MountOption::Suid,
            "nosuid" => MountOption::NoSuid,
            "exec" => MountOption::Exec,
            "noexec" => MountOption::NoExec,
            "sync" => MountOption::Sync,
            "async" => MountOption::Async,
            "noatime" => MountOption::NoAtime,
            // These options need no additional kernel flag.
            "dirsync"
            | "default_permissions"
            | "nodiratime"
            | "relatime"
            | NO_SYMFOLLOW
            | OWN_PAST
            | FOR_KUBELET
            | ID_MAPPING
            | IGNORE_MODES
            | UTF8_NAMES
            | BACKGROUND => {
                continue;
            }
            _ if Owners::parse(option)?.is_some() => continue,
            _ => return Err(Error::Option(option.clone())),
        };
        // fuser rejects contradictory options such as `dev,nodev`. As in mount(8), the last one wins.
        let is_opposite = |later: &String| {
            OPPOSITES.contains(&(option.as_str(), later.as_str()))
                || OPPOSITES.contains(&(later.as_str(), option.as_str()))
        };
        if !options.mount_options[at..].iter().any(is_opposite) {
            flags.push(flag);
        }
    }
    let mut config = Config::default();
    config.mount_options = flags;
    if options.allow_other {
        config.acl = SessionACL::All;
    }
    Ok(config)
}

/// Mounts `file_system` at `directory`. The mount succeeds even if its `Abort` file cannot be opened.
pub(crate) fn attach<F: Filesystem>(
    file_system: F,
    directory: &Path,
    config: &Config,
) -> Result<(Session<F>, io::Result<Abort>), Error> {
    let device = OpenOptions::new().read(true).write(true).open("/dev/fuse");
    device.map_err(Error::Device)?;
    if let Ok(existing) = Existing::at(directory) {
        existing.remove_if_dead();
    }
    let covered = check(directory)?;
    let real = fs::canonicalize(directory);
    let session =
        Session::new(file_system, directory, config).map_err(|source| match source.to_string() {
            text if text.contains("user_allow_other") => Error::AllowOther,
            text if text.contains("no FUSE mount helper") => Error::NoFusermount,
            _ => refused(directory, source),
        })?;
    Ok((session, real.and_then(|real| Abort::open(&real, covered))))
}

pub(crate) fn refused(directory: &Path, source: io::Error) -> Error {
    let directory = directory.to_owned();
    Error::Kernel { directory, source }
}

/// Checks that `directory` can be used as a mount point, and returns its device number.
fn check(directory: &Path) -> Result<u64, Error> {
    let busy = || Error::Busy(directory.display().to_string());
    let there = match fs::metadata(directory) {
        Ok(there) if there.is_dir() => there,
        Err(error) if error.kind() == ErrorKind::NotConnected => return Err(busy()),
        Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Err(refused(directory, error));
        }
        Ok(_) | Err(_) => return Err(Error::NoMountPoint(directory.to_owned())),
    };
    let is_mount_point = fs::metadata(directory.join("..")).is_ok_and(|above| above.dev() != there.dev());
    let major = rustix::fs::major(there.dev());
    let minor = rustix::fs::minor(there.dev());
    let device = format!("{major}:{minor}");
    let mounts = mounts::current().unwrap_or_default();
    if is_mount_point
        && mounts
            .iter()
            .any(|it| it.majmin == device && it.fs_type == FS_TYPE)
    {
        Err(busy())
    } else {
        Ok(there.dev())
    }
}
