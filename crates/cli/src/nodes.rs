//! `mkdir`, `touch`, `rm`, `ln`: single paths.

use clap::Args;
use minfs_client::proto::{refusals, v1};
use minfs_client::{Client, Error, Kind, Operation, Quota};
use serde_json::json;

use super::batch::{Batch, change_each};
use super::output::{Output, join, name_of};
use super::{Exit, Failure, glob};

pub(super) async fn mkdir(
    client: &Client,
    out: &mut Output,
    paths: &[String],
    parents: bool,
) -> Result<Exit, Failure> {
    if !parents {
        return create_each(client, out, paths, Kind::Directory).await;
    }
    let mut created = Vec::new();
    for path in paths {
        created.extend(client.create_with_parents(path).await?);
    }
    if let Some(details) = out.details() {
        created
            .iter()
            .for_each(|path| details.say(&format!("created {path}")));
    }
    if out.json() {
        out.document(&json!({ "created": created }));
    }
    Ok(Exit::Ok)
}

pub(super) async fn touch(client: &Client, out: &mut Output, paths: &[String]) -> Result<Exit, Failure> {
    create_each(client, out, paths, Kind::File).await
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
    let changes = paths.iter().map(create).collect::<Result<_, Error>>()?;
    change_each(client, out, "created", changes).await
}

/// The arguments of `rm`.
#[derive(Debug, Args)]
pub(super) struct Rm {
    /// Delete directories and everything below them
    #[arg(short, long, visible_short_alias = 'R')]
    recursive: bool,
    /// Ignore paths that do not exist
    #[arg(short, long)]
    force: bool,
    /// Only show what would be deleted
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Also delete their earlier versions, even in snapshots: nobody can restore them. The paths may be deleted already
    #[arg(long)]
    forever: bool,
    /// Absolute paths
    #[arg(required_unless_present = "force", value_name = "PATH")]
    pub(super) paths: Vec<String>,
}

impl Rm {
    pub(super) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let recursive = self.recursive;
        let delete = |path: String| {
            let target = Some(target(&path)?);
            let operation = match self.forever {
                true => Operation::DeleteForever(v1::DeleteForever { target, recursive }),
                false => Operation::Delete(v1::Delete { target, recursive }),
            };
            Ok((path, operation))
        };
        let paths = glob::expand(client, &self.paths).await?.into_iter();
        let changes: Vec<_> = paths.map(delete).collect::<Result<_, Error>>()?;
        let what = if self.dry_run { "delete" } else { "removed" };
        let mut batch = Batch::new(client, out, what).ignoring_missing(self.force);
        for (path, operation) in changes {
            match self.dry_run {
                true => {
                    let checked = self.check(client, &path).await;
                    batch.pretend(out, path, checked)?;
                }
                false => batch.add(path, operation).await?,
            }
        }
        batch.finish(out).await
    }

    /// Whether there is something to delete at `path`. Only a real attempt shows whether the user may do it.
    async fn check(&self, client: &Client, path: &str) -> Result<(), Error> {
        if clean(path)? == "/" {
            return Err(Error::InvalidArgument("the root cannot be deleted".to_owned()));
        }
        match client.stat_link(path).await {
            Ok(node) if node.kind() == Kind::Directory && node.files > 0 && !self.recursive => {
                Err(refusals::not_empty(path).into())
            }
            Err(missing @ Error::NotFound(_)) if self.forever => match client.history(path).await?.is_empty()
            {
                true => Err(missing),
                false => Ok(()),
            },
            found => found.map(drop),
        }
    }
}

/// An absolute path as the target of a change.
pub(super) fn target(path: &str) -> Result<v1::Target, Error> {
    match path.starts_with('/') {
        true => Ok(path.into()),
        false => Err(Error::InvalidArgument(format!("path is not absolute: {path:?}"))),
    }
}

/// The arguments of `ln`.
#[derive(Debug, Args)]
pub(super) struct Ln {
    /// Create a symbolic link. This option is always needed: only a mount creates hard links
    #[arg(short, long, required = true)]
    symbolic: bool,
    /// Replace an existing file or link
    #[arg(short, long)]
    force: bool,
    /// If LINK is a link to a directory, replace it (with --force) instead of creating a link in that directory
    #[arg(short, long)]
    no_dereference: bool,
    /// The path to which the link points, as it is typed. If it is relative, it begins at the directory of the link
    #[arg(value_name = "TARGET")]
    pub(super) to: String,
    /// Absolute path of the link, or of a directory that receives it
    #[arg(value_name = "LINK")]
    pub(super) link: String,
}

impl Ln {
    pub(super) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let there = match self.no_dereference {
            true => client.stat_link(&self.link).await,
            false => client.stat(&self.link).await,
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
        if out.json() {
            out.document(&json!({"created": [path]}));
        }
        Ok(Exit::Ok)
    }
}

/// Puts a link in the place of a file or link, in one step.
pub(super) async fn replace_by_link(client: &Client, path: &str, create: v1::Create) -> Result<(), Error> {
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

/// A path as the servers understand it.
pub(super) fn clean(path: &str) -> Result<String, Error> {
    let clean = minfs_proto::path::CleanPath::parse(path);
    let clean = clean.map_err(|invalid| Error::InvalidArgument(invalid.to_string()))?;
    Ok(clean.as_str().to_owned())
}

pub(super) fn quota_document(quota: Quota) -> serde_json::Value {
    json!({"bytes": quota.bytes, "files": quota.files})
}
