//! What a file will contain: bytes, attributes, and which version they may replace.

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use md5::{Digest, Md5};
use minfs_proto::v1::{AttributeChange, Condition};
use tokio::task::spawn_blocking;

use super::{TransferError, hex, joined};

/// A file of up to so many bytes is read when it is opened: another change of threads would take longer.
const READ_AT_ONCE: u64 = 64 << 10;

/// Bytes from anywhere.
pub type Source = Box<dyn Read + Send>;

/// The new content of a file.
pub struct Content {
    /// The bytes.
    pub source: Source,
    /// Whether the source never blocks. Then a small file is read without a change of threads.
    pub is_in_memory: bool,
    /// How many bytes the source returns. `None`: it returns them until it ends, as a pipe does.
    pub size: Option<u64>,
    /// The name in error messages.
    pub name: PathBuf,
    /// The expected MD5 digest in hex, if it is known.
    pub md5: Option<String>,
    /// The attributes of the new version. Those that are absent stay as they were.
    pub attributes: AttributeChange,
    /// Which version may be replaced; `None`: any.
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
    /// The bytes of `source`, without attributes. Error messages call it `name`.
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

    /// Opens the local file at `path`. Its permissions and its modification time are kept.
    ///
    /// # Errors
    /// [`TransferError::Local`], also when `path` is not a regular file.
    pub async fn open(path: &Path) -> Result<Self, TransferError> {
        #[cfg(target_os = "linux")]
        if let Some(content) = Self::cached(path) {
            return Ok(content);
        }
        let name = path.to_path_buf();
        let opened = spawn_blocking(move || {
            // Check the type first: opening a named pipe would block.
            let there = std::fs::metadata(&name)?;
            if there.is_dir() {
                return Err(io::ErrorKind::IsADirectory.into());
            }
            if !there.is_file() {
                return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
            }
            let file = File::open(&name)?;
            let metadata = file.metadata()?;
            let size = metadata.len();
            let mut content = Self::new(Box::new(file), Some(size), name);
            if size <= READ_AT_ONCE {
                // One more byte shows that the file has grown.
                let mut bytes = Vec::with_capacity(size as usize + 1);
                content.source.take(size + 1).read_to_end(&mut bytes)?;
                (content.source, content.is_in_memory) = (Box::new(io::Cursor::new(bytes)), true);
            }
            content.attributes = attributes_of(&metadata);
            Ok(content)
        });
        joined(opened.await).map_err(TransferError::local(path))
    }

    /// Reads a small regular file if the kernel has its name and all its bytes in memory. That needs no other thread.
    #[cfg(target_os = "linux")]
    fn cached(path: &Path) -> Option<Self> {
        use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, ResolveFlags, StatxFlags, openat2, statx};
        use rustix::io::{ReadWriteFlags, preadv2};

        let open = |flags| {
            openat2(
                CWD,
                path,
                flags | OFlags::CLOEXEC,
                Mode::empty(),
                ResolveFlags::CACHED,
            )
            .ok()
            .map(File::from)
        };
        // Check first what it is. The other end of a named pipe would notice that it is opened. A file system without a device may ask a
        // server.
        let there = statx(
            open(OFlags::PATH)?,
            "",
            AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
            StatxFlags::TYPE,
        )
        .ok()?;
        if there.stx_dev_major == 0 || !FileType::from_raw_mode(there.stx_mode.into()).is_file() {
            return None;
        }
        let file = open(OFlags::NONBLOCK)?;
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
        (read as u64 == metadata.len()).then(|| Self {
            is_in_memory: true,
            attributes: attributes_of(&metadata),
            ..Self::new(Box::new(io::Cursor::new(bytes)), Some(metadata.len()), path)
        })
    }
}

/// The MD5 digest of a local file, in hex, as the cluster has it.
///
/// # Errors
/// [`TransferError::Local`].
pub async fn md5_of(path: &Path) -> Result<String, TransferError> {
    let name = path.to_path_buf();
    let read = spawn_blocking(move || {
        let (mut file, mut md5) = (File::open(name)?, Md5::new());
        let mut buffer = vec![0; 1 << 20];
        loop {
            match file.read(&mut buffer)? {
                0 => return Ok(hex(&md5.finalize())),
                length => md5.update(&buffer[..length]),
            }
        }
    });
    joined(read.await).map_err(TransferError::local(path))
}

/// The permissions and the modification time of a local file, for its copy in the cluster.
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

/// The time of Unix milliseconds, as local files have it.
pub fn time_of(unix_ms: i64) -> SystemTime {
    let distance = Duration::from_millis(unix_ms.unsigned_abs());
    let time = match unix_ms < 0 {
        true => UNIX_EPOCH.checked_sub(distance),
        false => UNIX_EPOCH.checked_add(distance),
    };
    time.unwrap_or(UNIX_EPOCH)
}
