//! A file that is changed as a mount changes it, and the bytes that it must have.

use minfs_client::files::{Files, Patch, TransferOptions};
use minfs_client::proto::v1::write_range::Source;
use minfs_client::proto::v1::{Handle, Time, Write, WriteRange};
use minfs_client::{Client, Session};

use crate::support::blocks::{content, put_bytes};

/// More than a DataServer assembles at a time, and no multiple of a chunk.
pub const BLOCK: usize = 1_500_000;

/// The time of all writes: a program can set any.
const TIME: Time = Time { ms: 1_000_000, ns: 0 };

pub struct PatchedFile {
    pub handle: Handle,
    pub bytes: Vec<u8>,
    pub session: Session,
    /// The time that the next writes give it.
    pub time: Time,
    files: Files,
    writes: u64,
}

impl PatchedFile {
    /// A file of `size` bytes in stored blocks.
    pub async fn put(client: &Client, path: &str, size: usize) -> PatchedFile {
        let files = Files::new(client.clone(), TransferOptions::default());
        let bytes = content(0, size);
        put_bytes(&files, path, &bytes).await;
        PatchedFile::open(client, path, bytes).await
    }

    /// The file at `path`, which has these bytes.
    pub async fn open(client: &Client, path: &str, bytes: Vec<u8>) -> PatchedFile {
        let handle = Handle {
            target: Some(path.into()),
            inode: client.stat(path).await.unwrap().inode,
        };
        PatchedFile {
            handle,
            bytes,
            session: Session::open(client).await.unwrap(),
            time: TIME,
            files: Files::new(client.clone(), TransferOptions::default()),
            writes: 0,
        }
    }

    /// A file with every kind of block: patched ones with short and long extents and with gaps, a stored one, and holes.
    pub async fn of_all_kinds(client: &Client, path: &str) -> PatchedFile {
        let mut file = PatchedFile::put(client, path, 3 * BLOCK + 1000).await;
        file.write(&[(0, 10), (70_000, 4096)]).await;
        file.write(&[(BLOCK - 300_000, 700_000)]).await;
        let scattered: Vec<_> = (0..40).map(|n| (100_000 + n * 20_011, 3000)).collect();
        file.write(&scattered).await;
        file.punch(BLOCK + 350_000, 500_000).await;
        file.write(&[(6 * BLOCK + 17, 20_000)]).await;
        file.truncate(8 * BLOCK + 5).await;
        file
    }

    /// Writes new bytes at these offsets, with these lengths, in one step.
    pub async fn write(&mut self, ranges: &[(usize, usize)]) {
        let mut written = Vec::new();
        for &(offset, length) in ranges {
            let bytes = content((self.writes + 1) << 32 | offset as u64, length);
            self.bytes.resize(self.bytes.len().max(offset + length), 0);
            self.bytes[offset..offset + length].copy_from_slice(&bytes);
            written.push((offset as u64, bytes.into()));
        }
        self.commit(Write::default(), written).await;
    }

    /// Makes the file too large for `bytes`, which stay as they are.
    pub async fn write_far_behind(&mut self, offset: u64, bytes: &'static [u8]) {
        self.commit(Write::default(), vec![(offset, bytes.into())]).await;
    }

    pub async fn punch(&mut self, offset: usize, length: usize) {
        self.bytes[offset..offset + length].fill(0);
        let ranges = vec![WriteRange {
            offset: Some(offset as u64),
            source: Some(Source::Zeros(length as u64)),
        }];
        self.commit(
            Write {
                ranges,
                ..Write::default()
            },
            Vec::new(),
        )
        .await;
    }

    pub async fn truncate(&mut self, size: usize) {
        self.bytes.resize(size, 0);
        let truncate = Some(size as u64);
        self.commit(
            Write {
                truncate,
                ..Write::default()
            },
            Vec::new(),
        )
        .await;
    }

    async fn commit(&mut self, write: Write, content: Vec<(u64, bytes::Bytes)>) {
        let patch = Patch {
            write: Write {
                file: Some(self.handle.clone()),
                amends: self.writes > 0,
                ..write
            },
            content,
            block_size: BLOCK as u64,
            time: self.time,
            ..Patch::default()
        };
        let staged = self.files.stage(&patch).await.unwrap();
        self.files
            .commit_patch(&self.session, &patch, staged)
            .await
            .unwrap();
        self.writes += 1;
    }
}
