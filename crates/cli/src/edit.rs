//! `append`, `truncate`, `join`: changes of a part of a file.

use std::path::PathBuf;

use clap::Args;
use minfs_client::{AttributeChange, Client, Error, Target};
use serde_json::json;

use super::arguments::Blocks;
use super::nodes::target;
use super::output::{Output, printable};
use super::progress::Progress;
use super::transfer::{files, open_named};
use super::{Exit, Failure, glob};

/// The arguments of `append`.
#[derive(Debug, Args)]
pub(super) struct Append {
    #[command(flatten)]
    blocks: Blocks,
    /// Local file, pipe or device, or - for the standard input
    local: PathBuf,
    /// Absolute path
    pub(super) remote: String,
}

impl Append {
    pub(super) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let mut content = open_named(&self.local).await?;
        // The file keeps its permissions, and its new time is now.
        content.attributes = AttributeChange::default();
        let progress = Progress::new(out);
        progress.expect(content.size.unwrap_or(0));
        progress.name(&printable(&self.remote));
        let files = files(client, self.blocks.get());
        let moved = |bytes| progress.moved(bytes);
        let size = files.append(content, &self.remote, &moved).await;
        progress.finish(size.as_ref().map_or(0, |size| *size));
        print_size(out, &self.remote, size?);
        Ok(Exit::Ok)
    }
}

fn print_size(out: &mut Output, path: &str, size: u64) {
    match out.json() {
        true => out.document(&json!({ "path": path, "size": size })),
        false => out.line(printable(&format!("{path}: {size} bytes"))),
    }
}

/// The arguments of `truncate`.
#[derive(Debug, Args)]
pub(super) struct Truncate {
    /// The new size in bytes; the file must have at least as many
    #[arg(short, long, value_name = "BYTES")]
    size: u64,
    /// Absolute path
    pub(super) path: String,
}

impl Truncate {
    pub(super) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        files(client, 1).truncate(&self.path, self.size).await?;
        print_size(out, &self.path, self.size);
        Ok(Exit::Ok)
    }
}

/// The arguments of `join`.
#[derive(Debug, Args)]
pub(super) struct Join {
    /// Absolute paths of the files, in order, and then that of the new file
    #[arg(required = true, num_args = 2.., value_name = "PATH")]
    pub(super) paths: Vec<String>,
}

impl Join {
    pub(super) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let Some((path, sources)) = self.paths.split_last() else {
            return Err(Failure::Usage("files to join are missing".to_owned()));
        };
        let sources = glob::expand(client, sources).await?;
        let sources = sources.iter().map(|source| target(source));
        let sources = sources.collect::<Result<Vec<Target>, Error>>()?;
        client.join(&sources, path).await?;
        let size = client.stat(path).await?.size;
        print_size(out, path, size);
        Ok(Exit::Ok)
    }
}
