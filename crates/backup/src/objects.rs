//! Reads and writes the objects of a place. An object is named by its path below the place.
//!
//! Invariant: an object appears, and is replaced, in one step.

use std::collections::BTreeMap;
use std::io::Read;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{GetOptions, GetRange, GetResult, GetResultPayload, MultipartUpload, ObjectStoreExt};

use crate::private_file::PrivateFile;
use crate::{Error, Place, Result, blocking, s3};

/// A large file is read so many bytes at a time.
const PIECE_BYTES: u64 = 1 << 20;

/// An object in a listing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Object {
    /// In bytes.
    pub size: u64,
    /// By the clock of the place.
    pub modified: DateTime<Utc>,
}

impl Place {
    fn path(&self, object: &str) -> Path {
        object
            .split('/')
            .fold(self.prefix.clone(), |path, part| path.join(part))
    }

    pub(crate) fn failed(&self) -> impl Fn(object_store::Error) -> Error + '_ {
        |error| failed(&self.to_string(), error)
    }

    pub(crate) fn problem(&self, why: impl ToString) -> Error {
        let (place, why) = (self.to_string(), why.to_string());
        Error::Place { place, why }
    }

    /// All objects below a folder.
    pub(crate) async fn objects(&self, folder: &str) -> Result<BTreeMap<String, Object>> {
        let root = self.prefix.parts().count();
        let found = self.store.list(Some(&self.path(folder))).map_ok(|found| {
            let parts: Vec<_> = found
                .location
                .parts()
                .skip(root)
                .map(|part| part.as_ref().to_owned())
                .collect();
            let (size, modified) = (found.size, found.last_modified);
            (parts.join("/"), Object { size, modified })
        });
        found.try_collect().await.map_err(self.failed())
    }

    async fn begin_get(&self, object: &str, limit: Option<u64>) -> Result<Option<GetResult>> {
        let options = GetOptions {
            range: limit.map(|limit| GetRange::Bounded(0..limit)),
            ..GetOptions::default()
        };
        match self.store.get_opts(&self.path(object), options).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            found => found.map(Some).map_err(self.failed()),
        }
    }

    /// `None`: it is missing.
    pub(crate) async fn get(&self, object: &str) -> Result<Option<Bytes>> {
        Ok(self.get_start(object, None).await?.map(|(bytes, _)| bytes))
    }

    /// An object up to the byte `limit`, and its size.
    pub(crate) async fn get_start(&self, object: &str, limit: Option<u64>) -> Result<Option<(Bytes, u64)>> {
        let Some(found) = self.begin_get(object, limit).await? else {
            return Ok(None);
        };
        let size = found.meta.size;
        let bytes = match found.payload {
            GetResultPayload::Stream(_) => found.bytes().await.map_err(self.failed())?,
            // The library first fills its buffer with zeros, which takes longer than the read.
            GetResultPayload::File(file, _) => {
                let read = blocking(move || read_next(&file, found.range.end));
                read.await.map_err(|error| self.problem(error))?
            }
        };
        Ok(Some((bytes, size)))
    }

    /// An object of any size, in pieces.
    pub(crate) async fn get_pieces(&self, object: &str) -> Result<Option<BoxStream<'_, Result<Bytes>>>> {
        Ok(self
            .begin_get(object, None)
            .await?
            .map(|found| match found.payload {
                GetResultPayload::Stream(pieces) => pieces.map_err(self.failed()).boxed(),
                // The library reads 8 KiB at a time, each on another thread.
                GetResultPayload::File(file, _) => {
                    let next = |file: std::fs::File| {
                        blocking(move || {
                            let piece = read_next(&file, PIECE_BYTES)?;
                            std::io::Result::Ok((!piece.is_empty()).then_some((piece, file)))
                        })
                    };
                    stream::try_unfold(file, next)
                        .map_err(|error| self.problem(error))
                        .boxed()
                }
            }))
    }

    pub(crate) async fn put(&self, object: &str, chunks: Vec<Bytes>) -> Result<()> {
        let Some(dir) = self.directory.clone() else {
            let put = self
                .store
                .put(&self.path(object), chunks.into_iter().collect())
                .await;
            return put.map(drop).map_err(self.failed());
        };
        let object = object.to_owned();
        let written = blocking(move || {
            let mut file = PrivateFile::create(&dir, &object)?;
            file.write(&chunks)?;
            drop(chunks);
            file.keep()
        });
        written.await.map_err(|error| self.problem(error))
    }

    /// Begins an object of any size.
    pub(crate) async fn begin_put(&self, object: &str) -> Result<Box<dyn MultipartUpload>> {
        match &self.directory {
            Some(dir) => Ok(Box::new(
                PrivateFile::create(dir, object).map_err(|error| self.problem(error))?,
            )),
            None => self
                .store
                .put_multipart(&self.path(object))
                .await
                .map_err(self.failed()),
        }
    }

    /// Deletes an object, if it is there.
    pub(crate) async fn remove(&self, object: &str) -> Result<()> {
        match self.store.delete(&self.path(object)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failed()(error)),
        }
    }

    /// Deletes a folder if it is empty.
    pub(crate) fn remove_folder(&self, folder: &str) {
        if let Some(dir) = &self.directory {
            let _ = std::fs::remove_dir(dir.join(folder));
        }
    }
}

/// The next `length` bytes, or the rest.
fn read_next(file: &std::fs::File, length: u64) -> std::io::Result<Bytes> {
    let mut bytes = Vec::with_capacity(length as usize);
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}

/// Converts the error of a store. The name of the library's type is left out.
pub(crate) fn failed(place: &str, error: object_store::Error) -> Error {
    let why = match error {
        object_store::Error::Generic { source, .. } => s3::with_causes(&*source),
        error => s3::with_causes(&error),
    };
    Error::Place {
        place: place.to_owned(),
        why,
    }
}
