//! Helpers for the tests of transfers, with mock servers and with real ones.

use std::path::{Path, PathBuf};
use std::{fs, io};

use futures::future::join_all;
use minfs_proto::v1::Block;

use super::local::names_in;
use crate::files::{Content, Fetched, Files, Stored, TransferError};

/// A test that transfers files between a local directory and a cluster.
#[expect(async_fn_in_trait, reason = "no test sends these futures to another thread")]
pub trait Transfers {
    fn directory(&self) -> &Path;
    fn files(&self) -> &Files;

    fn names(&self) -> Vec<String> {
        names_in(self.directory())
    }

    fn local(&self, name: &str) -> PathBuf {
        self.directory().join(name)
    }

    async fn put(&self, bytes: &[u8], remote: &str) -> Result<Stored, TransferError> {
        let source = Box::new(io::Cursor::new(bytes.to_vec()));
        let content = Content::new(source, Some(bytes.len() as u64), "content");
        self.files().put(content, remote, &|_| ()).await
    }

    async fn get(&self, remote: &str) -> Result<Vec<u8>, TransferError> {
        let local = self.local("fetched");
        let _ = fs::remove_file(&local);
        let fetched = self.files().get(remote, &local, &|_| ()).await;
        match &fetched {
            Ok(fetched) => assert_eq!(fetched.size, fs::metadata(&local).unwrap().len()),
            Err(_) => assert_eq!(self.names(), [""; 0], "nothing is left"),
        }
        fetched.map(|_| fs::read(&local).unwrap())
    }

    async fn put_all(&self, files: &[(String, Vec<u8>)]) -> Vec<Result<Stored, TransferError>> {
        join_all(files.iter().map(|(path, content)| self.put(content, path))).await
    }

    async fn read_all(&self, files: &[(String, Vec<u8>)]) -> Vec<Result<Fetched, TransferError>> {
        let read = files.iter().map(|(path, _)| {
            self.files()
                .read_to(path, io::sink(), Path::new("nowhere"), &|_| ())
        });
        join_all(read).await
    }
}

/// Bytes that differ from block to block.
pub fn bytes(length: usize) -> Vec<u8> {
    let mut state = 1u32;
    let mut next = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 24) as u8
    };
    (0..length).map(|_| next()).collect()
}

pub fn md5(bytes: &[u8]) -> String {
    use md5::Digest;
    minfs_security::hex(&md5::Md5::digest(bytes))
}

/// Small files with different content.
pub fn many(count: usize) -> Vec<(String, Vec<u8>)> {
    (0..count)
        .map(|n| (format!("/f{n}"), bytes(100 + 37 * n)))
        .collect()
}

/// Each file is read back verified.
pub fn assert_same(files: &[(String, Vec<u8>)], fetched: Vec<Result<Fetched, TransferError>>) {
    for ((path, content), fetched) in files.iter().zip(fetched) {
        let fetched = fetched.unwrap();
        assert!(fetched.verified && fetched.md5 == md5(content), "{path}");
    }
}

/// All blocks but the last one are full, so old clients find every byte.
pub fn assert_even(blocks: &[Block], size: usize) {
    let (last, before) = blocks.split_last().unwrap();
    assert!(before.iter().all(|block| block.size == size as u64), "{blocks:?}");
    assert!(last.size > 0);
}
