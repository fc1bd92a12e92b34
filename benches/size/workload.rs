//! The tree that is measured: directories of a thousand files. A number identifies each file.
//!
//! `bulk` makes the tree. This module has the operations of the closed loop's clients on it. No list of ten million
//! names is kept in memory, because the path of a file follows from its number.

use std::sync::atomic::{AtomicU64, Ordering};

use minfs_proto::dfs::FileType;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::operation::Operation;
use crate::system::Connection;

/// Files in a directory.
pub const IN_A_DIRECTORY: u64 = 1000;

/// The directory of a loaded file.
pub fn directory(number: u64) -> String {
    format!("/directory-{:06}", number / IN_A_DIRECTORY)
}

/// The path of a loaded file.
pub fn path(number: u64) -> String {
    format!("{}/file-{number:010}", directory(number))
}

/// The files of one system.
pub struct Stock {
    /// The number of loaded files.
    pub files: u64,
    /// The directory for new files. It exists.
    pub made: String,
    next: AtomicU64,
}

impl Stock {
    /// For a tree of this many files. Makes a directory with a unique name for new files.
    pub async fn new(connection: &mut Connection, files: u64) -> Result<Stock, String> {
        let made = format!("/made-{:016x}", rand::random::<u64>());
        let answer = connection.create(&made, FileType::Directory).await;
        answer.map_err(|status| format!("CreateNode of {made}: {status}"))?;
        Ok(Stock {
            files,
            made,
            next: AtomicU64::new(0),
        })
    }
}

/// A client: its connection, and its own sequence of random choices.
pub struct Worker {
    connection: Connection,
    random: SmallRng,
}

impl Worker {
    /// The `number` seeds its random choices.
    pub fn new(connection: Connection, number: usize) -> Worker {
        Worker {
            connection,
            random: SmallRng::seed_from_u64(number as u64),
        }
    }

    /// Does the operation once. It never runs out of files, so it never returns `false`.
    pub async fn act(&mut self, operation: Operation, stock: &Stock) -> Result<bool, String> {
        match operation {
            Operation::Stat | Operation::StatFollower => {
                let number = self.random.random_range(0..stock.files);
                self.connection.stat(&path(number)).await?;
            }
            Operation::List => {
                let number = self.random.random_range(0..stock.files);
                let found = self.connection.list(&directory(number)).await?;
                if found as u64 != IN_A_DIRECTORY {
                    return Err(format!("{}: {found} files", directory(number)));
                }
            }
            Operation::Create => {
                let number = stock.next.fetch_add(1, Ordering::Relaxed);
                let path = format!("{}/file-{number:010}", stock.made);
                let answer = self.connection.create(&path, FileType::File).await;
                answer.map_err(|status| format!("CreateNode of {path}: {status}"))?;
            }
            Operation::StatAt
            | Operation::Mixed
            | Operation::Rename
            | Operation::Delete
            | Operation::Allocate
            | Operation::Finalize => {
                return Err(format!("{} is not measured here", operation.label()));
            }
        }
        Ok(true)
    }
}
