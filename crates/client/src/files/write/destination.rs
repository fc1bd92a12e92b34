//! Describes where an upload goes, and commits it there without following an unexpected symbolic link.
//!
//! The servers normally follow a symbolic link at the name that is written. A tree copy must never follow one, even if
//! the link appears during the upload. The commit therefore includes a guard, which the servers apply in the same Raft
//! log entry.
//!
//! | expected at the destination | the request |
//! |---|---|
//! | a file | the write, on the condition that the file's version is unchanged |
//! | nothing | a delete of the name, which usually finds nothing, and then the write |
//! | nothing, and an entry that appears must not be replaced | atomically: a create, which fails if any entry exists, and the write |

use minfs_proto::errors::refusals;
use minfs_proto::v1::{Condition, Create, Delete, Kind, Node, Target};

use crate::client::missing_content;
use crate::files::Files;
use crate::namespace::changes::{checked, finalized};
use crate::{Error, Operation, Reason, Result};

/// The maximum number of commit attempts while other clients keep replacing the file.
const ATTEMPTS: usize = 20;

/// The destination of an upload: its location in the cluster, and whether a symbolic link there is followed or
/// replaced.
#[derive(Debug, Clone)]
pub struct Destination {
    pub(super) target: Target,
    expected: ExpectedDestination,
}

#[derive(Debug, Clone, Copy)]
enum ExpectedDestination {
    /// Any entry is acceptable, and a symbolic link is followed.
    Anything,
    Nothing,
    Link,
    /// The caller saw a file or directory with this version number at the destination.
    Version(u64),
}

impl Destination {
    /// Creates a destination for `path`. If `path` is a symbolic link, the upload writes to the file that the link
    /// points to.
    pub fn path(path: &str) -> Self {
        Self::target(path.into())
    }

    pub(super) fn target(target: Target) -> Self {
        let expected = ExpectedDestination::Anything;
        Self { target, expected }
    }

    /// Creates a destination for the directory entry `target` itself: a symbolic link there is replaced, and never
    /// followed. If `target` consists of a directory's inode and a single name, the file cannot end up anywhere else.
    ///
    /// `seen` is the entry that [`Client::stat_link`](crate::Client::stat_link) or a listing showed at `target`, and
    /// may be out of date. If it is a link, the link is deleted before the content is written.
    pub fn entry(target: Target, seen: Option<&Node>) -> Self {
        let expected = ExpectedDestination::of(seen);
        Self { target, expected }
    }

    fn delete(&self) -> Result<Operation> {
        Ok(Operation::Delete(Delete {
            target: Some(checked(self.target.clone())?),
            recursive: false,
        }))
    }
}

impl ExpectedDestination {
    fn of(seen: Option<&Node>) -> Self {
        match seen {
            None => ExpectedDestination::Nothing,
            Some(node) if node.kind() == Kind::Symlink => ExpectedDestination::Link,
            Some(node) => ExpectedDestination::Version(node.version),
        }
    }
}

impl Files {
    /// Deletes a symbolic link that was seen at the destination. Otherwise the servers would allocate the blocks for
    /// the link's target.
    pub(super) async fn clear(&self, to: &Destination, condition: Option<Condition>) -> Result<()> {
        if !matches!(to.expected, ExpectedDestination::Link) || condition.is_some() {
            return Ok(());
        }
        match self.requests.change(&self.client, vec![to.delete()?]).await {
            Ok(_) | Err(Error::NotFound(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Commits the file's new content, and returns the new version. `write` builds the commit operation for a given
    /// condition.
    pub(super) async fn commit(
        &self,
        to: &Destination,
        condition: Option<Condition>,
        write: &(dyn Fn(Option<Condition>) -> Result<Operation> + Sync),
    ) -> Result<u64> {
        let send = |operations| async { finalized(self.requests.change(&self.client, operations).await?) };
        let mut expected = match condition {
            Some(Condition::MISSING) if !matches!(to.expected, ExpectedDestination::Anything) => {
                return self.commit_new(to, write(None)?).await;
            }
            Some(_) => ExpectedDestination::Anything,
            None => to.expected,
        };
        for _ in 0..ATTEMPTS {
            let version = match expected {
                ExpectedDestination::Anything => return send(vec![write(condition)?]).await,
                ExpectedDestination::Nothing | ExpectedDestination::Link => {
                    return send(vec![to.delete()?, write(None)?]).await;
                }
                ExpectedDestination::Version(version) => version,
            };
            match send(vec![write(Some(Condition { version }))?]).await {
                Err(refusal) if refusal.reason() == Some(Reason::ConditionFailed) => (),
                written => return written,
            }
            expected = match self.client.stat_link(to.target.clone()).await {
                Ok(now) => ExpectedDestination::of(Some(&now)),
                Err(Error::NotFound(_)) => ExpectedDestination::Nothing,
                Err(error) => return Err(error),
            };
        }
        let name = &to.target.path;
        Err(refusals::keeps_being_replaced(name).into())
    }

    /// Commits `write` only if no entry exists at the destination. This uses an atomic `Create`, because a dangling
    /// symbolic link would satisfy the condition "no file".
    async fn commit_new(&self, to: &Destination, write: Operation) -> Result<u64> {
        let create = Operation::Create(Create {
            target: Some(checked(to.target.clone())?),
            ..Create::default()
        });
        let mut outcomes = self.client.change_all(vec![create, write]).await?;
        finalized(outcomes.pop().ok_or_else(|| missing_content("Change"))?)
    }
}
