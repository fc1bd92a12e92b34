//! `chmod` and `chown`. MinFS stores permissions and owners and returns them; only a mount enforces them.

mod mode;

use clap::Args;
use futures::TryStreamExt;
use minfs_client::proto::v1::SetAttributes;
use minfs_client::{AttributeChange, Client, Kind, Node, Operation};

use self::mode::{Mode, umask};
use crate::shared::accounts::Accounts;
use crate::shared::arguments::glob;
use crate::shared::arguments::paths::target;
use crate::shared::failure::{Exit, Failure};
use crate::shared::remote::batch::Batch;
use crate::shared::remote::tree::pages_below;
use crate::shared::terminal::output::{Output, join};

/// The paths that `chmod` or `chown` changes.
#[derive(Debug, Args)]
pub(crate) struct Paths {
    /// Change directories and everything below them; symbolic links are skipped
    #[arg(short = 'R', long)]
    recursive: bool,
    /// Absolute paths
    #[arg(required = true, value_name = "PATH")]
    pub(crate) paths: Vec<String>,
}

/// Change the POSIX permission bits; only a mount enforces them
#[derive(Debug, Args)]
pub(crate) struct Chmod {
    /// The permissions: in octal (640), or as changes (u+x, go-w, a=rX, separated by commas)
    #[arg(allow_hyphen_values = true)]
    mode: String,
    #[command(flatten)]
    pub(crate) paths: Paths,
}

/// Change owner and group
#[derive(Debug, Args)]
pub(crate) struct Chown {
    /// USER, USER:GROUP or :GROUP, as names on this machine or as numbers. USER can also be a MinFS user
    owner: String,
    #[command(flatten)]
    pub(crate) paths: Paths,
}

impl Chmod {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let mode = Mode::parse(&self.mode);
        let mode = mode.ok_or_else(|| Failure::Usage(format!("invalid mode: {:?}", self.mode)))?;
        let umask = umask();
        let change = |node: &Node| AttributeChange {
            mode: Some(mode.apply(node.mode, node.kind() == Kind::Directory, umask)),
            ..AttributeChange::default()
        };
        self.paths.change(client, out, change).await
    }
}

impl Chown {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let accounts = Accounts::read();
        let (user, group) = match self.owner.split_once(':') {
            Some((_, "")) => {
                let message = format!("a group is missing after the colon: {:?}", self.owner);
                return Err(Failure::Usage(message));
            }
            Some((user, group)) => (user, Some(group)),
            None => (self.owner.as_str(), None),
        };
        let user = Some(user).filter(|user| !user.is_empty() || group.is_none());
        let uid = match user {
            Some(user) => Some(accounts.uid_of(client, user).await?),
            None => None,
        };
        let change = AttributeChange {
            uid,
            gid: group.map(|group| accounts.groups.number(group)).transpose()?,
            ..AttributeChange::default()
        };
        self.paths.change(client, out, |_| change.clone()).await
    }
}

impl Paths {
    async fn change(
        &self,
        client: &Client,
        out: &mut Output,
        change: impl Fn(&Node) -> AttributeChange,
    ) -> Result<Exit, Failure> {
        let set = |path: &str, node: &Node| {
            Ok::<_, Failure>(Operation::SetAttributes(SetAttributes {
                target: Some(target(path)?),
                attributes: Some(change(node)),
            }))
        };
        let mut batch = Batch::new(client, out, "changed");
        for path in glob::expand(client, &self.paths).await? {
            let node = match client.stat(&path).await {
                Ok(node) => node,
                Err(error) if error.is_user_mistake() => {
                    batch.fail(path, error.into());
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            batch.add(path.clone(), set(&path, &node)?).await?;
            if !self.recursive || node.kind() != Kind::Directory {
                continue;
            }
            let mut tree = pages_below(client, &path);
            while let Some((directory, nodes)) = tree.try_next().await? {
                for node in nodes.iter().filter(|node| node.kind() != Kind::Symlink) {
                    let path = join(&directory, &node.name);
                    let operation = set(&path, node)?;
                    batch.add(path, operation).await?;
                }
            }
        }
        batch.finish(out).await
    }
}
