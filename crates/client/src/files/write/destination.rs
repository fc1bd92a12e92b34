//! Where a new file goes, and the last step of its write.
//!
//! The servers follow a symbolic link at the name that is written. A copy of a tree must not, whenever the link appears. So
//! the last step carries a guard, which the servers apply in the same log entry. A new field would not do: an older server
//! would ignore it.
//!
//! | what is expected | the request |
//! |---|---|
//! | a file | the write, on the condition of this file's version |
//! | nothing | a delete of the name, which usually finds nothing, and the write |
//! | nothing, and what appears must stay | a create, which refuses any entry, and the write: both or none |

use minfs_proto::refusals;
use minfs_proto::v1::{Condition, Create, Delete, Kind, Node, Target};

use crate::changes::{checked, finalized};
use crate::client::missing_content;
use crate::files::Files;
use crate::{Error, Operation, Reason, Result};

/// How often a write is tried again because others replace the file.
const ATTEMPTS: usize = 20;

/// Where a new file goes.
#[derive(Debug, Clone)]
pub struct Destination {
    pub(super) target: Target,
    expected: Expected,
}

#[derive(Debug, Clone, Copy)]
enum Expected {
    /// A link is followed.
    Anything,
    Nothing,
    Link,
    /// A file or a directory in this version.
    Version(u64),
}

impl Destination {
    /// The file that `path` leads to: a link at its end is followed.
    pub fn path(path: &str) -> Self {
        Self::target(path.into())
    }

    pub(super) fn target(target: Target) -> Self {
        let expected = Expected::Anything;
        Self { target, expected }
    }

    /// The entry at `target` itself: a link there is replaced, never followed. `seen` is what
    /// [`Client::stat_link`](crate::Client::stat_link) or a listing has shown there; it may be out of date. With a target of
    /// a directory's inode and one name, the file cannot go anywhere else.
    ///
    /// A link that was seen is deleted before the content is written.
    pub fn entry(target: Target, seen: Option<&Node>) -> Self {
        let expected = Expected::of(seen);
        Self { target, expected }
    }

    fn delete(&self) -> Result<Operation> {
        Ok(Operation::Delete(Delete {
            target: Some(checked(self.target.clone())?),
            recursive: false,
        }))
    }
}

impl Expected {
    fn of(seen: Option<&Node>) -> Self {
        match seen {
            None => Expected::Nothing,
            Some(node) if node.kind() == Kind::Symlink => Expected::Link,
            Some(node) => Expected::Version(node.version),
        }
    }
}

impl Files {
    /// Deletes the link that was seen at the destination. Blocks would be allocated for what it points to.
    pub(super) async fn clear(&self, to: &Destination, condition: Option<Condition>) -> Result<()> {
        if !matches!(to.expected, Expected::Link) || condition.is_some() {
            return Ok(());
        }
        match self.requests.change(&self.client, vec![to.delete()?]).await {
            Ok(_) | Err(Error::NotFound(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Gives the file its new content. `write` makes that operation with a condition. Returns the new version.
    pub(super) async fn commit(
        &self,
        to: &Destination,
        condition: Option<Condition>,
        write: &(dyn Fn(Option<Condition>) -> Result<Operation> + Sync),
    ) -> Result<u64> {
        let send = |operations| async { finalized(self.requests.change(&self.client, operations).await?) };
        let mut expected = match condition {
            Some(Condition::MISSING) if !matches!(to.expected, Expected::Anything) => {
                return self.commit_new(to, write(None)?).await;
            }
            Some(_) => Expected::Anything,
            None => to.expected,
        };
        for _ in 0..ATTEMPTS {
            let version = match expected {
                Expected::Anything => return send(vec![write(condition)?]).await,
                Expected::Nothing | Expected::Link => return send(vec![to.delete()?, write(None)?]).await,
                Expected::Version(version) => version,
            };
            match send(vec![write(Some(Condition { version }))?]).await {
                Err(refusal) if refusal.reason() == Some(Reason::ConditionFailed) => (),
                written => return written,
            }
            expected = match self.client.stat_link(to.target.clone()).await {
                Ok(now) => Expected::of(Some(&now)),
                Err(Error::NotFound(_)) => Expected::Nothing,
                Err(error) => return Err(error),
            };
        }
        let name = &to.target.path;
        Err(refusals::keeps_being_replaced(name).into())
    }

    /// The condition "no file" is not enough: a link that points to nothing meets it.
    async fn commit_new(&self, to: &Destination, write: Operation) -> Result<u64> {
        let create = Operation::Create(Create {
            target: Some(checked(to.target.clone())?),
            ..Create::default()
        });
        let mut outcomes = self.client.change_all(vec![create, write]).await?;
        finalized(outcomes.pop().ok_or_else(|| missing_content("Change"))?)
    }
}
