//! A file of a backup in a directory. Only its owner can read it, also while it is written. `object_store` leaves the mode to the umask.
//!
//! Invariant: the file gets its name when it is complete and flushed.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use object_store::{MultipartUpload, PutPayload, PutResult, UploadPart};
use tempfile::NamedTempFile;

const MODE: u32 = 0o600;

/// A server on the same disk would wait for a larger flush with each of its own.
const FLUSH_BYTES: usize = 1 << 20;

/// Small blocks are written so many bytes at a time.
const BUFFER: usize = 128 << 10;

/// The end of the name of a file that is being written, or whose writer was killed.
pub(crate) const TEMPORARY: &str = ".tmp";

/// A file that is being written. It is removed if it is dropped before it is complete.
#[derive(Debug)]
pub(crate) struct PrivateFile {
    /// `None`: it is complete or aborted.
    file: Option<NamedTempFile>,
    dir: PathBuf,
    name: String,
    unflushed: usize,
}

impl PrivateFile {
    /// Begins the file at `path` below `root`. Creates the folders in between, but never `root`: its disk may be gone.
    pub fn create(root: &Path, path: &str) -> io::Result<PrivateFile> {
        let (folders, name) = path.rsplit_once('/').unwrap_or(("", path));
        let mut dir = root.to_owned();
        for folder in folders.split_terminator('/') {
            match DirBuilder::new().mode(0o700).create(dir.join(folder)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                made => made.and_then(|()| File::open(&dir)?.sync_all())?,
            }
            dir.push(folder);
        }
        let file = tempfile::Builder::new()
            .prefix(&format!("{name}."))
            .suffix(TEMPORARY)
            .permissions(Permissions::from_mode(MODE))
            .tempfile_in(&dir)?;
        Ok(PrivateFile {
            file: Some(file),
            dir,
            name: name.to_owned(),
            unflushed: 0,
        })
    }

    /// Appends these bytes.
    pub fn write<'c>(&mut self, chunks: impl IntoIterator<Item = &'c Bytes>) -> io::Result<()> {
        let file = self.file.as_mut().ok_or_else(closed)?;
        let mut file = BufWriter::with_capacity(BUFFER, file.as_file_mut());
        for part in chunks.into_iter().flat_map(|chunk| chunk.chunks(FLUSH_BYTES)) {
            if self.unflushed >= FLUSH_BYTES {
                file.flush()?;
                file.get_ref().sync_data()?;
                self.unflushed = 0;
            }
            file.write_all(part)?;
            self.unflushed += part.len();
        }
        file.flush()
    }

    /// Flushes it, and gives it its name.
    pub fn keep(&mut self) -> io::Result<()> {
        let file = self.file.take().ok_or_else(closed)?;
        file.as_file().sync_all()?;
        file.persist(self.dir.join(&self.name))?;
        File::open(&self.dir)?.sync_all()
    }
}

#[tonic::async_trait]
impl MultipartUpload for PrivateFile {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        Box::pin(std::future::ready(self.write(&data).map_err(failed)))
    }

    async fn complete(&mut self) -> object_store::Result<PutResult> {
        self.keep().map_err(failed)?;
        Ok(PutResult {
            e_tag: None,
            version: None,
            extensions: Default::default(),
        })
    }

    async fn abort(&mut self) -> object_store::Result<()> {
        self.file = None;
        Ok(())
    }
}

/// Closes a file of an earlier backup to other accounts, if this account may do that.
pub(crate) fn close(path: &Path) {
    if fs::symlink_metadata(path)
        .is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o077 != 0)
    {
        let _ = fs::set_permissions(path, Permissions::from_mode(MODE));
    }
}

fn closed() -> io::Error {
    io::Error::other("the file is closed")
}

fn failed(error: io::Error) -> object_store::Error {
    object_store::Error::Generic {
        store: "directory",
        source: error.into(),
    }
}
