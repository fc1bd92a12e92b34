//! Describes the input of an upload: its bytes, its attributes, and the file version that it may replace.

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use md5::{Digest, Md5};
use minfs_proto::modes::{ACCESS_ACL, without_acl};
use minfs_proto::v1::{AttributeChange, Condition};
use tokio::task::spawn_blocking;

use super::local_path::LocalPath;
use super::unchanged::Unchanged;
use super::{TransferError, hex, joined};

/// A local file of up to this many bytes is read as soon as it is opened. A second switch to a blocking thread would
/// cost more than the read.
const READ_AT_ONCE: u64 = 64 << 10;

/// A blocking reader that supplies the bytes of an upload.
pub type Source = Box<dyn Read + Send>;

/// The new content of a file.
pub struct Content {
    /// The reader that supplies the bytes.
    pub source: Source,
    /// Whether reading `source` never blocks. If so, a small file is read without switching to a blocking thread.
    pub is_in_memory: bool,
    /// The number of bytes that `source` returns, or `None` if the length is unknown, as for a pipe.
    pub size: Option<u64>,
    /// The name by which error messages refer to the source.
    pub name: PathBuf,
    /// The expected MD5 digest in hex, if it is known.
    pub md5: Option<String>,
    /// The attributes of the new version. Attributes that are not set keep their current values.
    pub attributes: AttributeChange,
    /// The version that the file must have for the upload to succeed. With `None`, any version is replaced.
    pub condition: Option<Condition>,
}

impl std::fmt::Debug for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Content")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl Content {
    /// Creates content that is read from `source` and sets no attributes. `name` identifies the source in error
    /// messages.
    pub fn new(source: Source, size: Option<u64>, name: impl Into<PathBuf>) -> Self {
        Self {
            source,
            is_in_memory: false,
            size,
            name: name.into(),
            md5: None,
            attributes: AttributeChange::default(),
            condition: None,
        }
    }

    /// Opens the local file at `path`. Its permissions and its modification time are kept. If the file changes before it is
    /// read to its end, the source returns an error.
    ///
    /// # Errors
    /// Returns [`TransferError::Local`] if `path` cannot be opened or is not a regular file.
    pub async fn open(path: &Path) -> Result<Self, TransferError> {
        Self::open_local(&LocalPath::new(path), false).await
    }

    /// Opens a file inside a local directory tree for upload. The upload keeps the file's permissions and modification
    /// time, and with `owner` also its user and group.
    ///
    /// # Errors
    /// Returns [`TransferError::Local`] if the file cannot be opened or is not a regular file, or if the path contains
    /// a symbolic link below the root of `local`.
    pub async fn open_local(local: &LocalPath, owner: bool) -> Result<Self, TransferError> {
        #[cfg(target_os = "linux")]
        if let Some((bytes, metadata)) = read_cached(local) {
            return Ok(Self {
                is_in_memory: true,
                ..Self::of_file(Box::new(io::Cursor::new(bytes)), local, &metadata, owner)
            });
        }
        let path = local.path();
        let local = local.clone();
        let opened = spawn_blocking(move || {
            let (file, metadata) = open_regular(&local)?;
            let source = Box::new(Unchanged::new(file, metadata.clone()));
            let mut content = Self::of_file(source, &local, &metadata, owner);
            let size = metadata.len();
            if size <= READ_AT_ONCE {
                // Try to read one extra byte, to detect a file that has grown.
                let mut bytes = Vec::with_capacity(size as usize + 1);
                content.source.take(size + 1).read_to_end(&mut bytes)?;
                (content.source, content.is_in_memory) = (Box::new(io::Cursor::new(bytes)), true);
            }
            Ok(content)
        });
        joined(opened.await).map_err(TransferError::local(&path))
    }

    fn of_file(source: Source, local: &LocalPath, metadata: &Metadata, owner: bool) -> Self {
        let attributes = AttributeChange {
            uid: owner.then(|| metadata.uid()),
            gid: owner.then(|| metadata.gid()),
            mode: Some(plain_mode_of(&local.path(), metadata.mode() & 0o7777)),
            ..attributes_of(metadata)
        };
        Self {
            attributes,
            ..Self::new(source, Some(metadata.len()), local.path())
        }
    }
}

fn open_regular(local: &LocalPath) -> io::Result<(File, Metadata)> {
    let regular = |there: Metadata| match there.file_type() {
        kind if kind.is_file() => Ok(there),
        kind if kind.is_dir() => Err(io::ErrorKind::IsADirectory.into()),
        _ => Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file")),
    };
    // Check the type before opening, because opening a named pipe affects the process at its other end. For a file
    // inside a tree, the directory listing has already shown the type.
    if local.is_root() {
        regular(std::fs::metadata(local.path())?)?;
    }
    let file = local.open()?;
    let metadata = regular(file.metadata()?)?;
    Ok((file, metadata))
}

/// Reads a small regular file if the kernel has cached its path and all its bytes. Such a read does not block, so it
/// needs no blocking thread.
#[cfg(target_os = "linux")]
fn read_cached(local: &LocalPath) -> Option<(Vec<u8>, Metadata)> {
    use rustix::fs::{AtFlags, FileType, OFlags, StatxFlags, statx};
    use rustix::io::{ReadWriteFlags, preadv2};

    use super::unchanged::is_unchanged;

    // Check the type before opening, because opening a named pipe affects the process at its other end. Also skip file
    // systems without a block device, which may block on a network request.
    let there = statx(
        local.open_cached(OFlags::PATH)?,
        "",
        AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
        StatxFlags::TYPE,
    )
    .ok()?;
    if there.stx_dev_major == 0 || !FileType::from_raw_mode(there.stx_mode.into()).is_file() {
        return None;
    }
    let file = local.open_cached(OFlags::NONBLOCK)?;
    let metadata = file
        .metadata()
        .ok()
        .filter(|there| there.is_file() && there.len() <= READ_AT_ONCE)?;
    let mut bytes = vec![0; metadata.len() as usize + 1];
    let read = preadv2(
        &file,
        &mut [io::IoSliceMut::new(&mut bytes)],
        0,
        ReadWriteFlags::NOWAIT,
    )
    .ok()?;
    bytes.truncate(read);
    let is_whole = read as u64 == metadata.len() && is_unchanged(&metadata, &file.metadata().ok()?);
    is_whole.then_some((bytes, metadata))
}

/// Computes the MD5 digest of a local file, in the hexadecimal form that the cluster stores.
///
/// # Errors
/// Returns [`TransferError::Local`] if the file cannot be read.
pub async fn md5_of(path: &Path) -> Result<String, TransferError> {
    let name = path.to_path_buf();
    let read = spawn_blocking(move || digest(File::open(name)?));
    joined(read.await).map_err(TransferError::local(path))
}

/// Computes the hexadecimal MD5 digest of a regular file inside a local directory tree.
///
/// # Errors
/// Returns [`TransferError::Local`] if the file cannot be read or is not a regular file, or if the path contains a
/// symbolic link below the root of `local`.
pub async fn md5_of_local(local: &LocalPath) -> Result<String, TransferError> {
    let path = local.path();
    let local = local.clone();
    let read = spawn_blocking(move || digest(open_regular(&local)?.0));
    joined(read.await).map_err(TransferError::local(&path))
}

fn digest(mut file: File) -> io::Result<String> {
    let mut md5 = Md5::new();
    let mut buffer = vec![0; 1 << 20];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hex(&md5.finalize())),
            length => md5.update(&buffer[..length]),
        }
    }
}

/// Returns the permission bits for a copy of the local file or directory `path`, whose own bits are `mode`. The copy
/// gets no POSIX ACL, so the bits are narrowed until nobody gains access: see [`without_acl`].
pub fn plain_mode_of(path: &Path, mode: u32) -> u32 {
    let mut acl = [0; 1024];
    match rustix::fs::getxattr(path, ACCESS_ACL, &mut acl) {
        Ok(length) => without_acl(mode, &acl[..length]),
        Err(rustix::io::Errno::RANGE) => mode & !0o077,
        Err(_) => mode,
    }
}

/// Returns the permissions and the modification time of a local file, as attributes for its copy in the cluster.
pub fn attributes_of(metadata: &Metadata) -> AttributeChange {
    AttributeChange {
        mode: Some(metadata.mode() & 0o7777),
        mtime_ms: Some(
            metadata
                .mtime()
                .saturating_mul(1000)
                .saturating_add(metadata.mtime_nsec() / 1_000_000),
        ),
        ..AttributeChange::default()
    }
}
