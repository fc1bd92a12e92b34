//! A file of a backup in a directory. Only its owner can read it, also while it is written. `object_store` leaves the mode to the umask.
//!
//! Invariant: the file gets its name when it is complete and flushed.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use object_store::{MultipartUpload, PutPayload, PutResult, UploadPart};
use tempfile::NamedTempFile;

const MODE: u32 = 0o600;

/// A file that is being written. It is removed if it is dropped before it is complete.
#[derive(Debug)]
pub(crate) struct PrivateFile {
    /// `None`: it is complete or aborted.
    file: Option<NamedTempFile>,
    dir: PathBuf,
    name: String,
}

impl PrivateFile {
    pub fn create(dir: &Path, name: &str) -> object_store::Result<PrivateFile> {
        let file = tempfile::Builder::new()
            .prefix(&format!("{name}#"))
            .permissions(Permissions::from_mode(MODE))
            .tempfile_in(dir);
        Ok(PrivateFile {
            file: Some(file.map_err(failed)?),
            dir: dir.to_owned(),
            name: name.to_owned(),
        })
    }

    fn keep(&mut self) -> io::Result<()> {
        let file = self.file.take().ok_or_else(closed)?;
        file.as_file().sync_all()?;
        file.persist(self.dir.join(&self.name))?;
        File::open(&self.dir)?.sync_all()
    }
}

#[tonic::async_trait]
impl MultipartUpload for PrivateFile {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let file = self.file.as_mut().ok_or_else(closed);
        let written = file.and_then(|file| data.iter().try_for_each(|bytes| file.write_all(bytes)));
        Box::pin(std::future::ready(written.map_err(failed)))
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
