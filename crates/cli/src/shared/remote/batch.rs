//! Applies a change to each of many paths, and sends the changes in batches to save requests.

use minfs_client::proto::v1;
use minfs_client::{Client, Error, Kind, Operation};
use serde::Serialize;
use serde_json::json;

use crate::shared::arguments::glob::leads_nowhere;
use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, Raw, print_error, printable};

/// The maximum number of changes in one request. The request stays within the size limit even if each change has two
/// paths of 4 KiB.
pub(crate) const MAX_CHANGES: usize = 400;

/// A path for which a command failed.
#[derive(Debug, Serialize)]
pub(crate) struct Problem {
    pub(crate) path: String,
    pub(crate) kind: &'static str,
    reason: Option<String>,
    pub(crate) message: String,
}

impl Problem {
    pub(crate) fn new(path: String, failure: &Failure) -> Self {
        Self {
            path,
            kind: failure.kind(),
            reason: failure.reason(),
            message: failure.to_string(),
        }
    }
}

/// A queue of changes that are sent in shared requests. If the MetaServers refuse one change, they still apply the
/// other changes.
pub(crate) struct Batch<'a> {
    client: &'a Client,
    /// The verb for a successful change, such as `removed`. `--json` uses it as the key for the list of changed paths.
    what: &'a str,
    details: Option<Raw>,
    ignores_missing: bool,
    waiting: Vec<(String, Operation)>,
    /// The paths that were changed. They are collected only for `--json`; otherwise this is `None`.
    changed: Option<Vec<String>>,
    count: u64,
    failed: Vec<Problem>,
    first_failure: Option<Failure>,
}

impl<'a> Batch<'a> {
    pub(crate) fn new(client: &'a Client, out: &Output, what: &'a str) -> Self {
        Self {
            client,
            what,
            details: out.details(),
            ignores_missing: false,
            waiting: Vec::new(),
            changed: out.json().then(Vec::new),
            count: 0,
            failed: Vec::new(),
            first_failure: None,
        }
    }

    /// Sets whether a path that does not exist is silently skipped instead of counted as a failure.
    pub(crate) fn ignoring_missing(mut self, ignores: bool) -> Self {
        self.ignores_missing = ignores;
        self
    }

    /// Records the `result` of a dry run for one path, without sending a change. Prints the path if it would be
    /// changed.
    ///
    /// # Errors
    /// [`Failure::Client`] if the cluster does not answer.
    pub(crate) fn pretend(
        &mut self,
        out: &mut Output,
        path: String,
        result: Result<(), Error>,
    ) -> Result<(), Failure> {
        match &result {
            Err(error @ Error::Unavailable(_)) => return Err(error.clone().into()),
            Ok(()) if !out.json() && self.details.is_none() => {
                out.line(printable(&format!("{} {path}", self.what)))
            }
            Ok(()) | Err(_) => (),
        }
        self.count(path, result);
        Ok(())
    }

    /// Queues a change of `path`, and sends the batch if it is full.
    ///
    /// # Errors
    /// [`Failure::Client`] if the cluster does not answer.
    pub(crate) async fn add(&mut self, path: String, operation: Operation) -> Result<(), Failure> {
        self.waiting.push((path, operation));
        if self.waiting.len() < MAX_CHANGES {
            Ok(())
        } else {
            self.send().await
        }
    }

    /// Records a failure for `path`.
    pub(crate) fn fail(&mut self, path: String, failure: Failure) {
        self.count += 1;
        self.failed.push(Problem::new(path, &failure));
        self.first_failure.get_or_insert(failure);
    }

    pub(crate) async fn send(&mut self) -> Result<(), Failure> {
        let (paths, operations): (Vec<_>, Vec<_>) = self.waiting.drain(..).unzip();
        let results = self.client.change_each(operations).await?;
        for (path, result) in paths.into_iter().zip(results) {
            self.count(path, result.map(drop));
        }
        Ok(())
    }

    /// Records the `result` of a change that was sent outside the batch.
    pub(crate) fn count(&mut self, path: String, result: Result<(), Error>) {
        match result {
            Err(error) if self.ignores_missing && leads_nowhere(&error) => (),
            Err(error) => self.fail(path, error.into()),
            Ok(()) => {
                self.count += 1;
                if let Some(details) = &self.details {
                    details.say(&format!("{} {path}", self.what));
                }
                if let Some(changed) = &mut self.changed {
                    changed.push(path);
                }
            }
        }
    }

    /// Sends the last changes and prints the failures. On success it prints nothing, except with `--json`.
    ///
    /// # Errors
    /// Returns [`Failure::Client`] if the cluster does not answer. If the batch had only one path and that path failed,
    /// returns its failure.
    pub(crate) async fn finish(mut self, out: &mut Output) -> Result<Exit, Failure> {
        self.send().await?;
        let exit = match self.first_failure {
            Some(failure) if self.count == 1 => return Err(failure),
            Some(failure) => failure.exit(),
            None => Exit::Ok,
        };
        if let Some(changed) = self.changed {
            let mut document = json!({ self.what: changed });
            if !self.failed.is_empty() {
                document["failed"] = json!(self.failed);
            }
            out.document(&document);
        } else {
            for problem in &self.failed {
                print_error(&printable(&problem.message));
            }
        }
        Ok(exit)
    }
}

/// Atomically replaces a file or symbolic link with a new symbolic link.
pub(crate) async fn replace_by_link(client: &Client, path: &str, create: v1::Create) -> Result<(), Error> {
    let target = create.target.clone().unwrap_or_default();
    if client.stat_link(target.clone()).await?.kind() == Kind::Directory {
        return Err(Error::AlreadyExists(format!("a directory is there: {path}")));
    }
    let delete = v1::Delete {
        target: Some(target),
        recursive: false,
    };
    let changes = vec![Operation::Delete(delete), Operation::Create(create)];
    client.change_all(changes).await.map(drop)
}
