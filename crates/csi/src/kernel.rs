//! The mounts of a node, as the kernel has them. Unless a function says so, it sends no request to a mount.
//!
//! Invariant: only a mount of MinFS is ever bound to a target, and never the directory below it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use minfs_daemon::durable::with_path;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, StatxFlags, open, openat2, statx};
use rustix::mount::{
    MountFlags, MountPropagationFlags, UnmountFlags, mount, mount_bind, mount_change, mount_remount, unmount,
};

const AS_PATH: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// How the kernel lists some characters of a path.
const ESCAPES: [(&str, &str); 4] = [("\\", "\\134"), (" ", "\\040"), ("\t", "\\011"), ("\n", "\\012")];

/// How the root of a mount ends if it has lost its name.
const UNLINKED: &str = "//deleted";

/// One of the mounts at a path.
pub(crate) struct Layer {
    pub(crate) id: String,
    pub(crate) place: PathBuf,
    /// The id of the mount that it lies on.
    pub(crate) parent: String,
    /// Its peer group, and the one from which mounts propagate to it.
    pub(crate) peers: Option<String>,
    pub(crate) master: Option<String>,
    /// `MAJOR:MINOR`. All binds of a mount have the same.
    pub(crate) device: String,
    pub(crate) is_minfs: bool,
    pub(crate) source: String,
    /// What it shows has lost its name: it was replaced, or looked up after a crash. Nothing can be mounted over it.
    is_unlinked: bool,
    options: String,
}

impl Layer {
    /// From the fields of a line in `mountinfo`.
    fn parse(fields: &[&str]) -> Option<Self> {
        let [
            id,
            parent,
            device,
            root,
            place,
            options,
            tags @ ..,
            kind,
            source,
            _,
        ] = fields
        else {
            return None;
        };
        let tag = |name| {
            tags.iter()
                .find_map(|tag| Some(tag.strip_prefix(name)?.to_owned()))
        };
        Some(Layer {
            id: (*id).to_owned(),
            place: unescaped(place).into(),
            parent: (*parent).to_owned(),
            peers: tag("shared:"),
            master: tag("master:"),
            device: (*device).to_owned(),
            is_minfs: *kind == "fuse.minfs",
            source: unescaped(source),
            is_unlinked: root.ends_with(UNLINKED),
            options: (*options).to_owned(),
        })
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.options.split(',').any(|option| option == "ro")
    }

    /// The flags that a remount must repeat.
    pub(crate) fn kept_flags(&self) -> MountFlags {
        let flags = self.options.split(',').map(|option| match option {
            "nodev" => MountFlags::NODEV,
            "noexec" => MountFlags::NOEXEC,
            "nosuid" => MountFlags::NOSUID,
            _ => MountFlags::empty(),
        });
        flags.collect()
    }

    /// Whether it is a mount of this path in the cluster.
    pub(crate) fn is_of(&self, path: &str) -> bool {
        self.is_minfs && self.source.strip_prefix("minfs:") == Some(path)
    }
}

fn unescaped(listed: &str) -> String {
    ESCAPES.iter().rfold(listed.to_owned(), |text, (plain, escaped)| {
        text.replace(escaped, plain)
    })
}

/// The mounts of a process, at one moment.
pub(crate) struct Mounts(String);

impl Mounts {
    pub(crate) fn read() -> io::Result<Self> {
        Self::from(File::open("/proc/self/mountinfo")?)
    }

    pub(crate) fn from(mut mountinfo: File) -> io::Result<Self> {
        let mut listed = Vec::new();
        mountinfo.read_to_end(&mut listed)?;
        Ok(Self(String::from_utf8_lossy(&listed).into_owned()))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = Layer> {
        let parse = |line: &str| Layer::parse(&Vec::from_iter(line.split(' ')));
        self.0.lines().filter_map(parse)
    }

    /// The places at which a kubelet has bound a `subPath` of any mount at `target`, and the paths below that mount.
    pub(crate) fn sub_paths(&self, target: &Path) -> BTreeMap<PathBuf, PathBuf> {
        let devices = Vec::from_iter(
            self.layers(target)
                .unwrap_or_default()
                .into_iter()
                .map(|fields| fields[2]),
        );
        let of_line = |line: &str| match Vec::from_iter(line.split(' '))[..] {
            [_, _, device, root, place, ..]
                if devices.contains(&device) && place.contains("/volume-subpaths/") =>
            {
                let root = root.strip_suffix(UNLINKED).unwrap_or(root);
                Some((unescaped(place).into(), unescaped(&format!(".{root}")).into()))
            }
            _ => None,
        };
        let mut all: BTreeMap<PathBuf, PathBuf> = self.0.lines().filter_map(of_line).collect();
        // The repair of one `subPath` also propagates into the dead layers of those above it.
        let places = Vec::from_iter(all.keys().cloned());
        all.retain(|place, _| {
            !places
                .iter()
                .any(|other| other != place && place.starts_with(other))
        });
        all
    }

    /// The fields of each mount at `path`.
    fn layers(&self, path: &Path) -> Option<Vec<Vec<&str>>> {
        // The kernel lists real paths. That of the parent can be found without a request to the mount.
        let real = path.parent()?.canonicalize().ok()?.join(path.file_name()?);
        let name = String::from_utf8_lossy(real.as_os_str().as_bytes()).into_owned();
        let name = ESCAPES
            .iter()
            .fold(name, |name, (plain, escaped)| name.replace(plain, escaped));
        let lines = self
            .0
            .lines()
            .filter(|line| line.split(' ').nth(4) == Some(&name));
        Some(lines.map(|line| line.split(' ').collect()).collect())
    }

    /// The mount that programs see at `path`.
    pub(crate) fn top(&self, path: &Path) -> Option<Layer> {
        let layers = self.layers(path)?;
        let is_covered = |id: &str| layers.iter().any(|fields| fields[1] == id);
        Layer::parse(layers.iter().rfind(|fields| !is_covered(fields[0]))?)
    }
}

/// Makes `directory` an empty file system that only root can enter, and whose mounts propagate nowhere. If they did, all targets
/// of a volume would be peers, and the unmount of one would take the repair from the others.
pub(crate) fn make_private(directory: &Path) -> io::Result<()> {
    let make = || -> io::Result<()> {
        fs::create_dir_all(directory)?;
        while detach(directory).is_ok() {}
        mount(
            "minfs-csi",
            directory,
            "tmpfs",
            MountFlags::NODEV | MountFlags::NOSUID,
            c"mode=700,size=64m",
        )?;
        Ok(mount_change(directory, MountPropagationFlags::PRIVATE)?)
    };
    make().map_err(|error| with_path(directory, &error))
}

/// Takes the top mount away, also if it is in use.
pub(crate) fn detach(path: &Path) -> io::Result<()> {
    Ok(unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW)?)
}

/// Takes the top mount away, unless it is in use.
pub(crate) fn unmount_unused(path: &Path) -> io::Result<()> {
    Ok(unmount(path, UnmountFlags::NOFOLLOW)?)
}

/// Binds the mount at `source`, whose device is `live`, over the dead `subPath`s of a target. A kubelet would not start their
/// containers again. It waits for that mount.
pub(crate) fn repair_sub_paths(
    (source, live): (&Path, &str),
    target: &Path,
    is_read_only: bool,
) -> io::Result<()> {
    for (place, below) in Mounts::read()?.sub_paths(target) {
        let dead = || io::Result::Ok(Mounts::read()?.top(&place).filter(|top| top.device != live));
        // One bind propagates to all places of the same path.
        if dead()?.is_none() {
            continue;
        }
        // This unmount is safe: a running container keeps its own bind mount, and a kubelet makes a new one before a restart.
        while dead()?.is_some_and(|top| top.is_unlinked) && fits(source, &below, &place).unwrap_or(false) {
            detach(&place)?;
        }
        if let Err(error) = bind(source, Some(&below), &place, is_read_only) {
            log::error!("the subPath at {} stays dead: {error}", place.display());
        }
    }
    Ok(())
}

/// A pod may have put a link there.
fn open_below(root: &OwnedFd, path: &Path) -> rustix::io::Result<OwnedFd> {
    openat2(
        root,
        path,
        AS_PATH,
        Mode::empty(),
        ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS,
    )
}

/// Whether a path `below` the mount at `source` can be bound at `place`. It waits for that mount.
fn fits(source: &Path, below: &Path, place: &Path) -> io::Result<bool> {
    let is_directory = |opened: OwnedFd| {
        let found = statx(
            opened,
            "",
            AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
            StatxFlags::TYPE,
        )?;
        io::Result::Ok(FileType::from_raw_mode(found.stx_mode.into()) == FileType::Directory)
    };
    let new = open_below(&open(source, AS_PATH, Mode::empty())?, below)?;
    Ok(is_directory(new)? == is_directory(open(place, AS_PATH, Mode::empty())?)?)
}

/// Binds the mount at `source` over whatever is at `target`. With a path `below` its root, it binds that, and waits for the mount.
pub(crate) fn bind(source: &Path, below: Option<&Path>, target: &Path, is_read_only: bool) -> io::Result<()> {
    let ended = || io::Error::new(ErrorKind::NotConnected, "the mount has ended");
    let layer = Mounts::read()?
        .top(source)
        .filter(|it| it.is_minfs)
        .ok_or_else(ended)?;
    // The descriptor stays with this mount, also if its process unmounts it just now.
    let root = open(source, AS_PATH, Mode::empty())?;
    let found = statx(
        &root,
        "",
        AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
        StatxFlags::empty(),
    )?;
    if format!("{}:{}", found.stx_dev_major, found.stx_dev_minor) != layer.device {
        return Err(ended());
    }
    let bind = |root: OwnedFd, below: Option<&Path>, target: &Path| {
        let inner = below.map(|path| open_below(&root, path));
        let opened = inner.unwrap_or(Ok(root))?;
        mount_bind(format!("/proc/self/fd/{}", opened.as_raw_fd()), target)
    };
    if !is_read_only {
        return Ok(bind(root, below, target)?);
    }
    // A remount does not propagate. So the bind must be read-only before it reaches the target, and the host.
    let step = source.with_extension("ro");
    fs::create_dir_all(&step)?;
    bind(root, None, &step)?;
    let flags = layer.kept_flags() | MountFlags::BIND | MountFlags::RDONLY;
    let bound = mount_remount(&step, flags, "")
        .and_then(|()| bind(open(&step, AS_PATH, Mode::empty())?, below, target));
    detach(&step)?;
    fs::remove_dir(&step)?;
    Ok(bound?)
}
