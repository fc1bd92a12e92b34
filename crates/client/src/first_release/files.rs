//! `minfs::client::files` of the first release (7fa99fd). See [`crate::files`].

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use minfs_proto::dfs::{FileType, StatInfo};

use super::{Client, Error};
use crate::files as present;
pub use crate::files::{Fetched, Progress, Stored};

#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error(transparent)]
    Meta(#[from] Error),
    #[error("{}: {source}", path.display())]
    Local { path: PathBuf, source: io::Error },
    #[error("{0}")]
    DataServers(String),
    #[error("{0}")]
    Changed(String),
    #[error("{0}")]
    Damaged(String),
}

impl From<present::TransferError> for TransferError {
    fn from(error: present::TransferError) -> Self {
        match error {
            present::TransferError::Meta(error) => TransferError::Meta(error.into()),
            present::TransferError::Local { path, source } => TransferError::Local { path, source },
            present::TransferError::DataServers(message) => TransferError::DataServers(message),
            present::TransferError::Changed(message) => TransferError::Changed(message),
            present::TransferError::Damaged(message) => TransferError::Damaged(message),
        }
    }
}

#[derive(Debug, Clone)]
pub struct TransferOptions {
    pub jobs: usize,
    pub stall: Duration,
    pub pause: Duration,
}

impl Default for TransferOptions {
    fn default() -> Self {
        let present::TransferOptions {
            jobs, stall, pause, ..
        } = present::TransferOptions::default();
        TransferOptions { jobs, stall, pause }
    }
}

pub struct Content {
    pub reader: Box<dyn Read + Send>,
    pub size: u64,
    pub name: PathBuf,
    pub md5: Option<String>,
}

impl std::fmt::Debug for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Content")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl Content {
    /// Opens a regular local file for upload.
    pub async fn open(path: &Path) -> Result<Self, TransferError> {
        let present::Content {
            source, size, name, ..
        } = present::Content::open(path).await?;
        Ok(Content {
            reader: source,
            size: size.unwrap_or(0),
            name,
            md5: None,
        })
    }
}

#[derive(Debug)]
pub struct Files(present::Files);

impl Files {
    pub fn new(client: Client, options: TransferOptions) -> Self {
        let TransferOptions { jobs, stall, pause } = options;
        let options = present::TransferOptions {
            jobs,
            stall,
            pause,
            ..present::TransferOptions::default()
        };
        Files(present::Files::new(client.0, options))
    }

    pub async fn put(
        &self,
        content: Content,
        path: &str,
        progress: Progress<'_>,
    ) -> Result<Stored, TransferError> {
        let Content {
            reader,
            size,
            name,
            md5,
        } = content;
        let content = present::Content {
            md5,
            ..present::Content::new(reader, Some(size), name)
        };
        Ok(self.0.put(content, path, progress).await?)
    }

    pub async fn get(
        &self,
        path: &str,
        local: &Path,
        progress: Progress<'_>,
    ) -> Result<Fetched, TransferError> {
        Ok(self.0.get(path, local, progress).await?)
    }

    pub async fn read_to(
        &self,
        path: &str,
        sink: impl Write + Send + 'static,
        name: &Path,
        progress: Progress<'_>,
    ) -> Result<Fetched, TransferError> {
        Ok(self.0.read_to(path, sink, name, progress).await?)
    }

    pub async fn copy(&self, from: &str, to: &str, progress: Progress<'_>) -> Result<Stored, TransferError> {
        Ok(self.0.copy(&self.0, from, to, progress).await?)
    }

    pub async fn stat_file(&self, path: &str) -> Result<StatInfo, TransferError> {
        let mut stat = Client(self.0.client().clone()).stat(path).await?;
        if stat.r#type() != FileType::File {
            return Err(Error::FailedPrecondition(format!("not a file: {path}")).into());
        }
        // Leave the replica locations out of the result, because they can change while the content stays the same.
        stat.replica_data.clear();
        Ok(stat)
    }
}
