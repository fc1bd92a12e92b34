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
    /// Delete permanently, with all earlier versions and former names, also from snapshots. This cannot be undone. It works
    /// for deleted paths, too. Paths are taken literally. If a copy or another name still holds the content, the command
    /// erases the path, names what holds the content, and fails
    #[arg(long)]
    forever: bool,
    /// With --forever, expand the wildcards in PATH. They match only paths that exist
    #[arg(long, requires = "forever")]
    glob: bool,
    /// Absolute paths
    #[arg(required_unless_present = "force", value_name = "PATH")]
    pub(crate) paths: Vec<String>,
}

impl Rm {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let paths = if self.forever && !self.glob {
            self.paths.clone()
        } else {
            glob::expand(client, &self.paths).await?
        };
        let targets: Vec<_> = paths
            .iter()
            .map(|path| target(path))
            .collect::<Result<_, Error>>()?;
        let what = if self.dry_run { "delete" } else { "removed" };
        let mut batch = Batch::new(client, out, what).ignoring_missing(self.force);
        if self.forever {
            let erasure = client.plan_erasure(targets, self.recursive).await?;
            if self.dry_run {
                for (path, result) in paths.into_iter().zip(erasure.preview()) {
                    batch.pretend(out, path, result)?;
                }
            } else {
                for (path, result) in paths.into_iter().zip(erasure.carry_out(client).await?) {
                    batch.count(path, result);
                }
            }
            return batch.finish(out).await;
        }
        for (path, target) in paths.into_iter().zip(targets) {
            if self.dry_run {
                let checked = self.check(client, &path).await;
                batch.pretend(out, path, checked)?;
            } else {
                let delete = v1::Delete {
                    target: Some(target),
                    recursive: self.recursive,
                };
                batch.add(path, Operation::Delete(delete)).await?;
            }
        }
        batch.finish(out).await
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
