//! `mkdir`, `touch`, `rm` and `ln`: the commands that create and delete entries.

use clap::Args;
use minfs_client::proto::errors::refusals;
use minfs_client::proto::v1;
use minfs_client::{Client, Error, Kind, Operation};
use serde_json::json;

use crate::shared::arguments::glob;
use crate::shared::arguments::paths::{clean, target};
use crate::shared::failure::{Exit, Failure};
use crate::shared::remote::batch::{Batch, replace_by_link};
use crate::shared::remote::remains::Remains;
use crate::shared::terminal::output::{Output, join, name_of};

/// Create directories
#[derive(Debug, Args)]
pub(crate) struct Mkdir {
    /// Create missing parent directories; accept existing directories
    #[arg(short, long)]
    parents: bool,
    /// Absolute paths
    #[arg(required = true, value_name = "PATH")]
    pub(crate) paths: Vec<String>,
}

impl Mkdir {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        if !self.parents {
            return create_each(client, out, &self.paths, Kind::Directory).await;
        }
        let mut created = Vec::new();
        for path in &self.paths {
            created.extend(client.create_with_parents(path).await?);
        }
        if let Some(details) = out.details() {
            created
                .iter()
                .for_each(|path| details.say(&format!("created {path}")));
        }
        out.if_json(&json!({ "created": created }));
        Ok(Exit::Ok)
    }
}

/// Create empty files; an existing path is an error
#[derive(Debug, Args)]
pub(crate) struct Touch {
    /// Absolute paths
    #[arg(required = true, value_name = "PATH")]
    pub(crate) paths: Vec<String>,
}

impl Touch {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        create_each(client, out, &self.paths, Kind::File).await
    }
}

async fn create_each(
    client: &Client,
    out: &mut Output,
    paths: &[String],
    kind: Kind,
) -> Result<Exit, Failure> {
    let create = |path: &String| {
        let create = v1::Create {
            target: Some(target(path)?),
            kind: kind.into(),
            ..v1::Create::default()
        };
        Ok((path.clone(), Operation::Create(create)))
    };
    let changes: Vec<_> = paths.iter().map(create).collect::<Result<_, Error>>()?;
    let mut batch = Batch::new(client, out, "created");
    for (path, operation) in changes {
        batch.add(path, operation).await?;
    }
    batch.finish(out).await
}

/// Delete files and empty directories
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Delete directories and everything below them
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Ignore paths that do not exist
    #[arg(short, long)]
    force: bool,
    /// Only show what would be deleted
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Delete permanently, including all earlier versions of this path in the history and in snapshots. This cannot be
    /// undone. What a file or directory has under an earlier or later name stays until you erase that path, too. It also
    /// works for deleted paths, if their directory exists, but wildcards match only existing paths. Write `\[`, `\*` or
    /// `\?` if that character is part of the name. If the path's parent was once another directory that still has versions
    /// of it, the command erases only those in the present parent, and fails. If the other directory still exists, erase
    /// the file there. If it was deleted, delete the snapshots that have it, and let its history expire
    #[arg(long)]
    forever: bool,
    /// Absolute paths
    #[arg(required_unless_present = "force", value_name = "PATH")]
    pub(crate) paths: Vec<String>,
}

impl Rm {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let recursive = self.recursive;
        let delete = |path: String| {
            let target = Some(target(&path)?);
            let operation = if self.forever {
                Operation::DeleteForever(v1::DeleteForever { target, recursive })
            } else {
                Operation::Delete(v1::Delete { target, recursive })
            };
            Ok((path, operation))
        };
        let mut remains = Remains::default();
        let mut paths = Vec::new();
        for typed in &self.paths {
            if self.forever
                && let Some(path) = remains.named_by(client, typed).await?
            {
                paths.push(path);
            } else {
                paths.extend(glob::expand(client, std::slice::from_ref(typed)).await?);
            }
        }
        let changes: Vec<_> = paths.into_iter().map(delete).collect::<Result<_, Error>>()?;
        let what = if self.dry_run { "delete" } else { "removed" };
        let mut batch = Batch::new(client, out, what).ignoring_missing(self.force);
        for (path, operation) in changes {
            if self.forever
                && let Some(keeper) = remains.keeper_of(client, &clean(&path)?).await?
            {
                let result = self.erase_in_part(client, &path, &keeper, operation).await;
                batch.pretend(out, path, result)?;
            } else if self.dry_run {
                let checked = self.check(client, &path).await;
                batch.pretend(out, path, checked)?;
            } else {
                batch.add(path, operation).await?;
            }
        }
        batch.finish(out).await
    }

    /// Erases what the present directory has of `path`, and fails because `keeper` has more.
    async fn erase_in_part(
        &self,
        client: &Client,
        path: &str,
        keeper: &str,
        erase: Operation,
    ) -> Result<(), Error> {
        let why = format!("{path} is not erased from {keeper}: see --forever in `minfs rm --help`");
        let erased = if self.dry_run {
            Ok(())
        } else {
            client.change(erase).await.map(drop)
        };
        match erased {
            // `--force` would hide `NotFound`.
            Err(Error::NotFound(_)) if !self.force => Err(Error::NotFound(why)),
            Ok(()) | Err(Error::NotFound(_)) => Err(Error::FailedPrecondition(why)),
            Err(error) => Err(error),
        }
    }

    /// Checks for `--dry-run` that `path` could be deleted. It does not check the user's rights, which only a real
    /// attempt reveals.
    async fn check(&self, client: &Client, path: &str) -> Result<(), Error> {
        if clean(path)? == "/" {
            return Err(Error::InvalidArgument("the root cannot be deleted".to_owned()));
        }
        match client.stat_link(path).await {
            Ok(node) if node.kind() == Kind::Directory && node.files > 0 && !self.recursive => {
                Err(refusals::not_empty(path).into())
            }
            Err(missing @ Error::NotFound(_)) if self.forever => {
                if client.newest_versions(path, 1).await?.is_empty() {
                    Err(missing)
                } else {
                    Ok(())
                }
            }
            found => found.map(drop),
        }
    }
}

/// Create a symbolic link
#[derive(Debug, Args)]
pub(crate) struct Ln {
    /// Create a symbolic link. This option is always needed: only a mount creates hard links
    #[arg(short, long, required = true)]
    symbolic: bool,
    /// Replace an existing file or link
    #[arg(short, long)]
    force: bool,
    /// If LINK is a link to a directory, replace it (with --force) instead of creating a link in that directory
    #[arg(short, long)]
    no_dereference: bool,
    /// The path to which the link points, stored as you type it. A relative path is resolved from the directory that
    /// contains the link
    #[arg(value_name = "TARGET")]
    pub(crate) to: String,
    /// Absolute path of the new link, or of the directory in which to create it
    #[arg(value_name = "LINK")]
    pub(crate) link: String,
}

impl Ln {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let there = if self.no_dereference {
            client.stat_link(&self.link).await
        } else {
            client.stat(&self.link).await
        };
        let path = match there {
            Ok(node) if node.kind() == Kind::Directory => join(&self.link, name_of(&self.to)),
            Ok(_) | Err(Error::NotFound(_)) => self.link.clone(),
            Err(error) => return Err(error.into()),
        };
        let create = v1::Create {
            target: Some(target(&path)?),
            kind: Kind::Symlink.into(),
            link_to: self.to.clone(),
            attributes: None,
        };
        match client.change(Operation::Create(create.clone())).await {
            Err(Error::AlreadyExists(_)) if self.force => replace_by_link(client, &path, create).await?,
            created => drop(created?),
        }
        out.if_json(&json!({"created": [path]}));
        Ok(Exit::Ok)
    }
}
