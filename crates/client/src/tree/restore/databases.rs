//! Recognizes a version of an SQLite database that is not complete without the log or the journal beside it.

use super::Prepared;
use crate::{Error, Kind, Moment, Node, Result};

impl Prepared {
    /// Sets [`Prepared::database_log`], and refuses to replace a database by default with an incomplete version.
    pub(super) async fn check_database(&mut self) -> Result<()> {
        if self.then.kind() != Kind::File {
            return Ok(());
        }
        self.database_log = self.write_ahead_log().await;
        if self.now.is_none() || self.restore.at.is_some() {
            return Ok(());
        }
        let needed = match &self.database_log {
            Some(log) => Some(log.clone()),
            None => self.unfinished_journal().await,
        };
        let Some(needed) = needed else {
            return Ok(());
        };
        Err(Error::FailedPrecondition(format!(
            "{} is a database whose earlier version is not complete without {needed}: close the database, and restore its folder to a moment that `minfs log` lists",
            self.restore.destination()
        )))
    }

    /// Returns the file that `path` had at the moment `at`, unless it was empty.
    async fn filled(&self, path: &str, at: Moment) -> Option<Node> {
        let found = self.client.at(at).on_stand_in(|_, _| ()).find(path).await;
        found.ok()?.filter(|node| node.size > 0)
    }

    async fn write_ahead_log(&self) -> Option<String> {
        let then = (self.at, self.from.path.as_str());
        for (at, database) in [then, (Moment::PRESENT, self.restore.destination())] {
            let log = format!("{database}-wal");
            if self.filled(&log, at).await.is_some() {
                return Some(log);
            }
        }
        None
    }

    /// Returns the path of the rollback journal that SQLite still needed while the chosen version was current. That version
    /// has half a transaction.
    async fn unfinished_journal(&self) -> Option<String> {
        let path = format!("{}-journal", self.from.path);
        let written = Moment::of_change(self.then.version);
        let last = self.filled(&path, self.at).await;
        let last = last.filter(|last| self.at.stand_in(last).is_none())?;
        // A commit empties, overwrites or deletes the journal. A journal that still exists is of the first two kinds.
        if last.version < self.then.version {
            return Some(path);
        }
        let first = self.filled(&path, written).await?;
        let is_unfinished = written.stand_in(&first).is_none()
            && first.inode == last.inode
            && self.client.find(path.as_str()).await.ok()?.is_none();
        is_unfinished.then_some(path)
    }
}
