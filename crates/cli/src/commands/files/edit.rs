//! `append`, `truncate` and `join`: commands that change or combine files without uploading them again.

use std::io::{self, Read};
use std::path::PathBuf;

use clap::Args;
use minfs_client::files::{Content, TransferError};
use minfs_client::proto::v1::Condition;
use minfs_client::{AttributeChange, Client, Error, Target};
use serde_json::json;

use crate::shared::arguments::glob;
use crate::shared::arguments::options::Blocks;
use crate::shared::arguments::paths::target;
use crate::shared::arguments::size_change::SizeChange;
use crate::shared::content::{files, open_named};
use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, printable};
use crate::shared::terminal::progress::Progress;

/// Add the content of a local file to the end of a file in the cluster
///
/// Only the new blocks are written. Other clients see all the appended data at once.
#[derive(Debug, Args)]
pub(crate) struct Append {
    #[command(flatten)]
    blocks: Blocks,
    /// Local file, pipe or device, or - for the standard input
    local: PathBuf,
    /// Absolute path
    pub(crate) remote: String,
}

impl Append {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let mut content = open_named(&self.local).await?;
        // Do not apply the local file's attributes: the file in the cluster keeps its permissions, and gets the current
        // time.
        content.attributes = AttributeChange::default();
        let progress = Progress::new(out);
        progress.expect(content.size.unwrap_or(0));
        progress.name(&printable(&self.remote));
        let files = self.blocks.files(client);
        let moved = |bytes| progress.moved(bytes);
        let size = files.append(content, &self.remote, &moved).await;
        progress.finish(size.as_ref().map_or(0, |size| *size));
        print_size(out, &self.remote, size?);
        Ok(Exit::Ok)
    }
}

fn print_size(out: &mut Output, path: &str, size: u64) {
    let document = json!({ "path": path, "size": size });
    out.done(&document, printable(&format!("{path}: {size} bytes")));
}

/// The maximum number of zero-filled blocks that are uploaded concurrently when a file is extended.
const ZERO_BLOCKS: usize = 4;

/// Shrink or extend a file to a size
///
/// As with GNU truncate, a missing file is created, and a file that is too short is extended with zeros. The zeros take
/// up space like any other data; only a mount can create sparse files.
#[derive(Debug, Args)]
pub(crate) struct Truncate {
    /// The new size, in bytes or with a unit: K, M, G, T or KiB, MiB, … (powers of 1,024), or KB, MB, … (powers of
    /// 1,000). A prefix makes it relative to the current size: + extend by, - reduce by, < at most, > at least, / round
    /// down to a multiple of, % round up to a multiple of
    #[arg(short, long, value_name = "SIZE", allow_hyphen_values = true, value_parser = SizeChange::parse)]
    size: SizeChange,
    /// Do not create a missing file
    #[arg(short = 'c', long)]
    no_create: bool,
    /// Absolute path
    pub(crate) path: String,
}

impl Truncate {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let files = files(client, ZERO_BLOCKS);
        let path = self.path.as_str();
        let size = match files.resize(path, |size| self.size.apply(size), &|_| ()).await {
            Err(TransferError::Meta(Error::NotFound(_))) if self.no_create => None,
            Err(TransferError::Meta(Error::NotFound(_))) => {
                let size = self.size.apply(0);
                let mut zeros = Content::new(Box::new(io::repeat(0).take(size)), Some(size), path);
                zeros.condition = Some(Condition::MISSING);
                Some(files.put(zeros, path, &|_| ()).await?.size)
            }
            resized => Some(resized?),
        };
        match size {
            Some(size) => print_size(out, path, size),
            None if out.json() => out.document(&json!({ "path": path, "size": null })),
            None => (),
        }
        Ok(Exit::Ok)
    }
}

/// Concatenate several files into a new file
///
/// No data is copied: the new file shares the blocks of the source files. The source files are not changed.
#[derive(Debug, Args)]
pub(crate) struct Join {
    /// Absolute paths of the source files in order, followed by the path of the new file
    #[arg(required = true, num_args = 2.., value_name = "PATH")]
    pub(crate) paths: Vec<String>,
}

impl Join {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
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
