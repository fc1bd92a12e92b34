//! `mkdir`, `touch`, `rm`, `ln`, `stat`: single paths.

use clap::Args;
use minfs_client::proto::v1;
use minfs_client::{Client, Error, Kind, Node, Operation, Quota};
use serde_json::json;

use super::accounts::Accounts;
use super::batch::change_each;
use super::moment::At;
use super::output::{Entry, Output, join, kind_name, mode_text, name_of, printable, time};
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
    #[arg(short, long)]
    recursive: bool,
    /// Also delete their earlier versions, even in snapshots: nobody can restore them. The paths may be deleted already
    #[arg(long)]
    forever: bool,
    /// Absolute paths
    #[arg(required = true, value_name = "PATH")]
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
        let changes = paths.map(delete).collect::<Result<_, Error>>()?;
        change_each(client, out, "removed", changes).await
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
    to: String,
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

/// The arguments of `stat`.
#[derive(Debug, Args)]
pub(super) struct Stat {
    /// Show what a symbolic link points to, not the link
    #[arg(short = 'L', long)]
    dereference: bool,
    #[command(flatten)]
    at: At,
    /// Absolute path
    pub(super) path: String,
}

impl Stat {
    pub(super) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let client = self.at.client(client).await?;
        let node = match self.dereference {
            true => client.stat(&self.path).await?,
            false => client.stat_link(&self.path).await?,
        };
        let clean = clean(&self.path)?;
        let entry = Entry::new(clean, node.clone(), client.moment());
        let since = time(minfs_client::Moment::of_change(node.version).unix_ms());
        if out.json() {
            let mut document = json!(entry);
            document["since"] = json!(since);
            // A number of this size is rounded by many JSON readers.
            document["version"] = json!(node.version.to_string());
            if node.kind() == Kind::Directory && !self.at.is_given() {
                document["files"] = json!(node.files);
                document["quota"] = quota_document(node.quota.unwrap_or_default());
            }
            out.document(&document);
        } else {
            print_stat(out, &entry, &node, &since, self.at.is_given());
        }
        Ok(Exit::Ok)
    }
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

fn print_stat(out: &mut Output, entry: &Entry, node: &Node, since: &str, past: bool) {
    let mut field = |name: &str, value: String| {
        out.line(printable(&format!("{:9} {value}", format!("{name}:"))));
    };
    field("path", entry.path.clone());
    field(
        "type",
        entry.special.unwrap_or(kind_name(entry.kind)).replace('_', " "),
    );
    if let Some(device) = &entry.device {
        field("device", device.clone());
    }
    if let Some(links) = entry.links {
        field("links", links.to_string());
    }
    if !entry.link_to.is_empty() {
        field("points to", entry.link_to.clone());
    }
    let is_directory = entry.kind == Kind::Directory;
    // The totals of a directory have no past.
    if !is_directory || !past {
        field("size", entry.size.to_string());
    }
    if is_directory && !past {
        field("files", node.files.to_string());
    }
    field("modified", entry.mtime.clone());
    field(
        "mode",
        format!(
            "{:04o} {}",
            entry.mode_bits,
            mode_text(entry.letter, entry.mode_bits)
        ),
    );
    field("owner", Accounts::read().owner(entry.uid, entry.gid));
    field("since", since.to_owned());
    if !entry.md5.is_empty() {
        field("md5", entry.md5.clone());
    }
    let quota = node.quota.unwrap_or_default();
    for (limit, what) in [(quota.bytes, "bytes"), (quota.files, "files")] {
        if let Some(limit) = limit {
            field("quota", format!("{limit} {what}"));
        }
    }
}
