//! `minfs ls`: lists the current, earlier or deleted entries of directories.
//!
//! A directory is fetched and printed page by page, so it may have any number of entries.

use clap::{ArgAction, Args};
use futures::TryStreamExt;
use minfs_client::tree::walk;
use minfs_client::{Client, Error, Kind, Moment, Pages, Reason, Version};
use serde_json::json;

use crate::shared::arguments::glob;
use crate::shared::arguments::moment::At;
use crate::shared::arguments::options::Jobs;
use crate::shared::failure::{Exit, Failure, exit_of};
use crate::shared::listing::{ListingRow, Printer};
use crate::shared::terminal::output::{Output, Units, printable};

/// List directories, as they are now or were at an earlier time, or list their deleted entries
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Ls {
    /// Show type and permissions, owner, size in bytes and modification time
    #[arg(short, long)]
    long: bool,
    #[command(flatten)]
    units: Units,
    /// Accepted for compatibility with ls; all names are always shown, one per line
    #[arg(short = 'a', long = "all", short_aliases = ['A', '1'], action = ArgAction::Count, hide = true)]
    _without_effect: u8,
    /// List everything below the directory, with full paths, parents first
    #[arg(short = 'R', long)]
    recursive: bool,
    /// List directories themselves, not what is in them
    #[arg(short, long, conflicts_with = "recursive")]
    directory: bool,
    /// List the entries that were deleted from the directory. With --long, also show when and by whom
    #[arg(long, conflicts_with_all = ["recursive", "directory", "at"])]
    deleted: bool,
    #[command(flatten)]
    at: At,
    #[command(flatten)]
    jobs: Jobs,
    /// Absolute paths [default: /]
    #[arg(value_name = "PATH")]
    pub(crate) paths: Vec<String>,
}

impl Ls {
    /// Returns whether `-h` means "help" instead of "human-readable sizes". That is so for a bare `ls -h`, which shows
    /// no sizes.
    pub(crate) fn asks_for_help(&self) -> bool {
        self.units.human && !self.long && self.paths.is_empty()
    }

    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let client = self.at.client(client).await?;
        let paths = glob::expand_or_root(&client, &self.paths).await?;
        let mut printer = Printer::new(self.long, self.units, out);
        match paths.as_slice() {
            [path] if self.deleted => list_deleted(&client, out, path, self.long).await,
            [path] if self.recursive => list_tree(&client, out, &mut printer, path, self.jobs.get()).await,
            [path] if !self.directory => list(&client, out, &mut printer, path).await,
            _ if self.deleted || self.recursive => Err(Failure::Usage(
                "--recursive and --deleted need a single directory".to_owned(),
            )),
            paths => self.list_several(&client, out, &mut printer, paths).await,
        }
    }

    /// Lists several paths as `ls` does: first the files, and then each directory with its path as a heading.
    async fn list_several(
        &self,
        client: &Client,
        out: &mut Output,
        printer: &mut Printer,
        paths: &[String],
    ) -> Result<Exit, Failure> {
        let mut entries = Vec::new();
        let mut directories = Vec::new();
        for path in paths {
            let entry = ListingRow::new(path.clone(), client.stat_link(path).await?, client.moment());
            if entry.kind == Kind::Directory && !self.directory {
                directories.push(path);
            } else {
                entries.push(entry);
            }
        }
        if out.json() {
            let mut listed = Vec::new();
            for path in directories {
                let nodes = client.list(path).await?.into_iter();
                let entries: Vec<_> = nodes
                    .map(|node| ListingRow::child(path, node, client.moment()))
                    .collect();
                listed.push(json!({"path": path, "entries": entries}));
            }
            out.document(&json!({"entries": entries, "directories": listed}));
            return Ok(Exit::Ok);
        }
        printer.print(client, out, &entries, |entry| &entry.path).await;
        for (number, path) in directories.into_iter().enumerate() {
            if number > 0 || !entries.is_empty() {
                out.line("");
            }
            out.line(printable(&format!("{path}:")));
            list(client, out, printer, path).await?;
        }
        Ok(Exit::Ok)
    }
}

/// The entries of a listing's first page, and the cursor for the remaining pages.
type StartedListing = (Vec<ListingRow>, Option<Pages>);

/// Begins to list a directory. A file is listed as a single entry.
async fn begin(client: &Client, path: &str) -> Result<StartedListing, Error> {
    let mut pages = client.pages(path, "")?;
    match pages.next().await {
        Ok(None) => Ok((Vec::new(), None)),
        Ok(Some(nodes)) => {
            let entries = nodes
                .into_iter()
                .map(|node| ListingRow::child(path, node, client.moment()));
            Ok((entries.collect(), Some(pages)))
        }
        Err(not_a_directory) if not_a_directory.reason() == Some(Reason::NotADirectory) => {
            let node = client.stat(path).await?;
            match node.kind() {
                Kind::Directory => Err(not_a_directory),
                Kind::File | Kind::Symlink => Ok((
                    vec![ListingRow::new(path.to_string(), node, client.moment())],
                    None,
                )),
            }
        }
        Err(error) => Err(error),
    }
}

async fn next(client: &Client, pages: &mut Option<Pages>, path: &str) -> Result<Vec<ListingRow>, Error> {
    let nodes = match pages {
        Some(pages) => pages.next().await?,
        None => None,
    };
    let Some(nodes) = nodes else {
        *pages = None;
        return Ok(Vec::new());
    };
    Ok(nodes
        .into_iter()
        .map(|node| ListingRow::child(path, node, client.moment()))
        .collect())
}

async fn list(client: &Client, out: &mut Output, printer: &mut Printer, path: &str) -> Result<Exit, Failure> {
    let (mut entries, mut pages) = begin(client, path).await?;
    if out.json() {
        return Ok(list_json(client, out, path, entries, pages).await);
    }
    loop {
        printer.print(client, out, &entries, |entry| &entry.name).await;
        if pages.is_none() || out.closed() {
            return Ok(Exit::Ok);
        }
        entries = next(client, &mut pages, path).await?;
    }
}

/// Streams a listing as one JSON document. If a later page fails, the document ends with an `error` field.
async fn list_json(
    client: &Client,
    out: &mut Output,
    path: &str,
    mut entries: Vec<ListingRow>,
    mut pages: Option<Pages>,
) -> Exit {
    out.text(&format!("{{\"path\":{},\"entries\":[", json!(path)));
    let mut separator = "";
    loop {
        for entry in &entries {
            out.text(separator);
            out.text(&json!(entry).to_string());
            separator = ",";
        }
        if pages.is_none() || out.closed() {
            out.line("]}");
            return Exit::Ok;
        }
        entries = match next(client, &mut pages, path).await {
            Ok(entries) => entries,
            Err(error) => {
                let error_document = Failure::from(error.clone()).document();
                out.line(format!("],\"error\":{error_document}}}"));
                return exit_of(&error);
            }
        };
    }
}

/// Lists a directory recursively, parents first. The result is not a consistent snapshot: each directory appears as it
/// was when it was read.
async fn list_tree(
    client: &Client,
    out: &mut Output,
    printer: &mut Printer,
    path: &str,
    jobs: usize,
) -> Result<Exit, Failure> {
    let visit = async |directory: String| {
        let begun = match begin(client, &directory).await {
            Err(Error::NotFound(_)) if directory != path => (Vec::new(), None),
            begun => begun?,
        };
        let (mut entries, mut pages) = begun;
        while pages.is_some() {
            entries.extend(next(client, &mut pages, &directory).await?);
        }
        let below = entries.iter().filter(|entry| entry.kind == Kind::Directory);
        let below = below.map(|entry| entry.path.clone()).collect();
        Ok::<_, Error>((entries, below))
    };
    let mut all = Vec::new();
    let mut directories = walk(path.to_string(), jobs, visit);
    while let Some(entries) = directories.try_next().await? {
        if out.json() {
            all.extend(entries);
        } else {
            printer.print(client, out, &entries, |entry| &entry.path).await;
        }
        if out.closed() {
            break;
        }
    }
    out.if_json(&json!({"path": path, "entries": all}));
    Ok(Exit::Ok)
}

async fn list_deleted(client: &Client, out: &mut Output, path: &str, long: bool) -> Result<Exit, Failure> {
    let deleted = client.deleted(path).await?.into_iter();
    let style = out.style();
    let entries = deleted.filter_map(|version| {
        let Version {
            node, until, caller, ..
        } = version;
        let until = style.time(Moment::of_change(until).unix_ms());
        Some((ListingRow::child(path, node?, client.moment()), until, caller))
    });
    if out.json() {
        let entries = entries.map(|(entry, until, caller)| {
            let mut document = json!(entry);
            document["deleted"] = json!(until);
            document["caller"] = json!(caller);
            document
        });
        out.document(&json!({"path": path, "deleted": entries.collect::<Vec<_>>()}));
        return Ok(Exit::Ok);
    }
    for (entry, until, caller) in entries {
        let slash = if entry.kind == Kind::Directory { "/" } else { "" };
        let name = format!("{}{slash}", entry.name);
        out.line(printable(&if long {
            format!("{until} {caller} {name}")
        } else {
            name
        }));
    }
    Ok(Exit::Ok)
}
