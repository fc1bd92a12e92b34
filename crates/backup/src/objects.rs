//! Reads and writes the objects in a backup location, which are files or S3 objects. An object is named by its path
//! relative to the location.
//!
//! Invariant: an object is always created or replaced atomically.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};

use crate::listing::Objects;
use crate::place::Store;
use crate::{BackupLocation, Error, Result, blocking, http};

/// A large file is read in pieces of this many bytes.
const PIECE_BYTES: u64 = 1 << 20;

impl BackupLocation {
    pub(crate) fn problem(&self, why: impl ToString) -> Error {
        let place = self.to_string();
        let why = why.to_string();
        Error::Place { place, why }
    }

    pub(crate) fn full(&self, why: impl ToString) -> Error {
        let place = self.to_string();
        let why = why.to_string();
        Error::Full { place, why }
    }

    /// Returns a function that converts an S3 error into an `Error`. The message omits the name of the library's error
    /// type.
    pub(crate) fn failed(&self) -> impl Fn(object_store::Error) -> Error + '_ {
        |error| match error {
            error if http::is_full(&error) => self.full(http::with_causes(&error)),
            object_store::Error::Generic { source, .. } => self.problem(http::with_causes(&*source)),
            error => self.problem(http::with_causes(&error)),
        }
    }

    /// Returns a function that converts an I/O error on `object` into an `Error`.
    pub(crate) fn file_failed<'a>(&'a self, object: &'a str) -> impl Fn(io::Error) -> Error + 'a {
        move |error| {
            match error.kind() {
            ErrorKind::PermissionDenied => self.problem(format!(
                "{object}: {error}. The account that makes the backups must own all that is in their directory"
            )),
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => self.full(error),
            _ => self.problem(error),
        }
        }
    }

    /// Lists all objects below `folder`. If `folder` is the empty string, lists only the top level of the backup
    /// location.
    pub(crate) async fn objects(&self, folder: &str) -> Result<Objects> {
        let dir = match &self.store {
            Store::Bucket(bucket) => return bucket.list(folder).await.map_err(self.failed()),
            Store::Directory(dir) => dir.clone(),
        };
        let (below, levels) = match folder {
            "" => (String::new(), 0),
            folder => (format!("{folder}/"), 2),
        };
        let mut found = Objects::new();
        let listed = blocking(move || dir.list(&below, levels, &mut found).map(|()| found));
        listed.await.map_err(self.file_failed(folder))
    }

    /// Reads a whole object. Returns `None` if the object does not exist.
    pub(crate) async fn get(&self, object: &str) -> Result<Option<Bytes>> {
        Ok(self.get_start(object, None).await?.map(|(bytes, _)| bytes))
    }

    /// Reads at most `limit` bytes from the start of an object. Also returns the object's full size.
    pub(crate) async fn get_start(&self, object: &str, limit: Option<u64>) -> Result<Option<(Bytes, u64)>> {
        let path = match &self.store {
            Store::Bucket(bucket) => return bucket.get(object, limit).await.map_err(self.failed()),
            Store::Directory(dir) => dir.path.join(object),
        };
        let read = blocking(move || {
            let file = File::open(path)?;
            let size = file.metadata()?.len();
            Ok((read_next(&file, limit.unwrap_or(size).min(size))?, size))
        });
        unless_missing(read.await).map_err(self.file_failed(object))
    }

    /// Streams an object of any size. Returns `None` if the object does not exist.
    pub(crate) async fn get_pieces(&self, object: &str) -> Result<Option<BoxStream<'_, Result<Bytes>>>> {
        let path = match &self.store {
            Store::Bucket(bucket) => {
                let found = bucket.begin_get(object, None).await.map_err(self.failed())?;
                return Ok(found.map(|found| found.into_stream().map_err(self.failed()).boxed()));
            }
            Store::Directory(dir) => dir.path.join(object),
        };
        let file = unless_missing(blocking(move || File::open(path)).await);
        let file = file.map_err(self.file_failed(object))?;
        Ok(file.map(|file| {
            pieces(file, PIECE_BYTES)
                .map_err(|error| self.problem(error))
                .boxed()
        }))
    }

    pub(crate) async fn put(&self, object: &str, chunks: Vec<Bytes>) -> Result<()> {
        let (dir, path) = match &self.store {
            Store::Bucket(bucket) => return bucket.put(object, chunks).await.map_err(self.failed()),
            Store::Directory(dir) => (dir.clone(), object.to_owned()),
        };
        let written = blocking(move || {
            let mut file = dir.create(&path)?;
            file.write(&chunks)?;
            drop(chunks);
            file.keep()
        });
        written.await.map_err(self.file_failed(object))
    }

    /// Deletes an object, if it is there.
    pub(crate) async fn remove(&self, object: &str) -> Result<()> {
        let path = match &self.store {
            Store::Bucket(bucket) => return bucket.remove(object).await.map_err(self.failed()),
            Store::Directory(dir) => dir.path.join(object),
        };
        let removed = unless_missing(blocking(move || fs::remove_file(path)).await);
        removed.map(drop).map_err(self.file_failed(object))
    }

    /// Deletes a folder if it is empty.
    pub(crate) fn remove_folder(&self, folder: &str) {
        if let Store::Directory(dir) = &self.store {
            let _ = fs::remove_dir(dir.path.join(folder));
        }
    }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Streams the rest of a file in pieces of `length` bytes.
pub(crate) fn pieces(file: File, length: u64) -> BoxStream<'static, io::Result<Bytes>> {
    let next = move |file: File| {
        blocking(move || {
            let piece = read_next(&file, length)?;
            Ok((!piece.is_empty()).then_some((piece, file)))
        })
    };
    stream::try_unfold(file, next).boxed()
}

/// Reads the next `length` bytes, or fewer at the end of the file.
fn read_next(file: &File, length: u64) -> io::Result<Bytes> {
    let mut bytes = Vec::with_capacity(length as usize);
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}
