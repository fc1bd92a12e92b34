//! `put`, `get`, `cat`: single files. `-` stands for the standard input or output.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use minfs_client::files::{Content, Files, Stored, TransferError, TransferOptions};
use minfs_client::proto::refusals;
use minfs_client::proto::v1::Condition;
use minfs_client::{Client, Error, Kind};
use serde_json::{Value, json};

use super::arguments::Blocks;
use super::moment::At;
use super::nodes::clean;
use super::output::{Output, join, name_of, parent_of, printable};
use super::progress::Progress;
use super::{Exit, Failure, glob};

/// The note for a file without an MD5 digest.
pub(super) const UNVERIFIED: &str = "the cluster has no MD5 of this file: only its length was verified";

pub(super) fn files(client: &Client, jobs: usize) -> Files {
    let options = TransferOptions {
        jobs,
        ..TransferOptions::default()
    };
    Files::new(client.clone(), options)
}

/// The kind of what is at `path`; `None` when it does not exist.
async fn kind_of(client: &Client, path: &str) -> Result<Option<Kind>, Error> {
    match client.stat(path).await {
        Ok(node) => Ok(Some(node.kind())),
        Err(Error::NotFound(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The arguments of `put`.
#[derive(Debug, Args)]
pub(super) struct Put {
    #[command(flatten)]
    blocks: Blocks,
    /// Do not replace an existing file (exit code 4)
    #[arg(short, long)]
    no_clobber: bool,
    /// Create missing parent directories
    #[arg(short, long)]
    parents: bool,
    /// Local file, or - for the standard input
    local: PathBuf,
    /// Absolute path of the file, or of a directory that receives it (a slash at the end always means a
    /// directory)
    pub(super) remote: String,
}

impl Put {
    /// Whether the content comes from the standard input.
    pub(super) fn reads_input(&self) -> bool {
        self.local.as_os_str() == "-"
    }

    pub(super) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let Put { local, remote, .. } = self;
        let mut content = match self.reads_input() {
            true => Content::new(Box::new(io::stdin()), None, "the input"),
            false => Content::open(local).await?,
        };
        let (path, there) = target_path(client, local, remote, self.parents).await?;
        if there == Some(Kind::Directory) {
            return Err(Error::from(refusals::directory_is_there(path)).into());
        }
        if self.no_clobber {
            refuse_existing(there.is_some(), &path)?;
            // Another client may create the file during the upload.
            content.condition = Some(Condition::MISSING);
        }
        let progress = Progress::new(out);
        progress.expect(content.size.unwrap_or(0));
        progress.name(&printable(&path));
        let moved = |bytes| match self.reads_input() {
            true => progress.moved_from_pipe(bytes),
            false => progress.moved(bytes),
        };
        let files = files(client, self.blocks.get());
        let stored = files.put(content, &path, &moved).await;
        let size = stored.as_ref().map_or(0, |stored| stored.size);
        let rate = progress.finish(size);
        let Stored {
            size,
            md5,
            under_replicated_blocks,
        } = stored?;
        if out.json() {
            out.document(&json!({
                "path": path,
                "size": size,
                "md5": md5,
                "seconds": rate.seconds,
                "bytes_per_second": rate.bytes_per_second,
                "under_replicated_blocks": under_replicated_blocks,
            }));
            return Ok(Exit::Ok);
        }
        remark_on_replicas(out, under_replicated_blocks);
        out.line(printable(&format!("{path}: {size} bytes {rate}")));
        Ok(Exit::Ok)
    }
}

pub(super) fn remark_on_replicas(out: &Output, under_replicated_blocks: u64) {
    if under_replicated_blocks > 0 {
        out.remark(format!(
            "{under_replicated_blocks} blocks have fewer replicas than wanted; the cluster will create the others"
        ));
    }
}

fn refuse_existing(exists: bool, path: &str) -> Result<(), Error> {
    match exists {
        true => Err(Error::AlreadyExists(format!("already exists: {path}"))),
        false => Ok(()),
    }
}

/// The target path for `local`, and what is there: `remote`, or a file in `remote` when that is a directory.
async fn target_path(
    client: &Client,
    local: &Path,
    remote: &str,
    parents: bool,
) -> Result<(String, Option<Kind>), Failure> {
    let there = kind_of(client, remote).await?;
    let is_directory = there.map(|there| there == Kind::Directory);
    let directory_meant = remote.ends_with('/');
    match is_directory {
        Some(false) if directory_meant => {
            return Err(Error::from(refusals::not_a_directory(remote)).into());
        }
        Some(false) => return Ok((remote.to_string(), there)),
        Some(true) => (),
        None if parents && directory_meant => drop(client.create_with_parents(remote).await?),
        None if directory_meant => {
            return Err(Error::NotFound(format!("no such directory: {remote}")).into());
        }
        None => {
            if parents {
                client.create_with_parents(parent_of(remote)).await?;
            }
            return Ok((remote.to_string(), None));
        }
    }
    if local.as_os_str() == "-" {
        let message = format!("the standard input has no name: give that of the file in {remote}");
        return Err(Failure::Usage(message));
    }
    let name = local.file_name().and_then(OsStr::to_str);
    let name = name.ok_or_else(|| {
        let message = "its name is not UTF-8: give the name of the remote file";
        local_failure(local, io::Error::new(io::ErrorKind::InvalidInput, message))
    })?;
    let path = join(remote, name);
    let there = kind_of(client, &path).await?;
    Ok((path, there))
}

pub(super) fn local_failure(path: &Path, source: io::Error) -> Failure {
    Failure::Local {
        path: path.to_path_buf(),
        source,
    }
}

/// The arguments of `get`.
#[derive(Debug, Args)]
pub(super) struct Get {
    #[command(flatten)]
    blocks: Blocks,
    /// Do not replace an existing local file (exit code 4)
    #[arg(short, long)]
    no_clobber: bool,
    #[command(flatten)]
    at: At,
    /// Absolute path
    pub(super) remote: String,
    /// Local file, a directory that receives it, or - for the standard output
    #[arg(default_value = ".")]
    local: PathBuf,
}

impl Get {
    pub(super) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let client = self.at.client(client).await?;
        let remotes = glob::expand(&client, std::slice::from_ref(&self.remote)).await?;
        let files = files(&client, self.blocks.get());
        if self.local.as_os_str() == "-" {
            return print_content(&files, out, &remotes).await;
        }
        let into = tokio::fs::metadata(&self.local)
            .await
            .is_ok_and(|there| there.is_dir());
        if remotes.len() > 1 && !into {
            let shown = self.local.display();
            let message = format!("several files need a directory as destination: {shown}");
            return Err(Failure::Usage(message));
        }
        let mut documents = Vec::new();
        for remote in &remotes {
            let local = match into {
                // The clean path has no `..`, so the file stays inside the directory.
                true => self.local.join(name_of(&clean(remote)?)),
                false => self.local.clone(),
            };
            documents.push(self.fetch(&files, out, remote, &local).await?);
        }
        match documents.as_slice() {
            _ if !out.json() => (),
            [single] => out.document(single),
            documents => out.document(&json!({ "files": documents })),
        }
        Ok(Exit::Ok)
    }

    /// Downloads one file. Returns its JSON document.
    async fn fetch(
        &self,
        files: &Files,
        out: &mut Output,
        remote: &str,
        local: &Path,
    ) -> Result<Value, Failure> {
        let size = files.stat_file(remote).await?.size;
        if self.no_clobber {
            let exists = tokio::fs::symlink_metadata(local).await.is_ok();
            refuse_existing(exists, &local.to_string_lossy())?;
        }
        let progress = Progress::new(out);
        progress.expect(size);
        progress.name(&printable(remote));
        let fetched = files.get(remote, local, &|bytes| progress.moved(bytes)).await;
        let rate = progress.finish(fetched.as_ref().map_or(0, |fetched| fetched.size));
        let fetched = fetched?;
        let (shown, size) = (local.to_string_lossy(), fetched.size);
        if !out.json() {
            if !fetched.verified {
                out.remark(printable(&format!("{remote}: {UNVERIFIED}")));
            }
            out.line(printable(&format!("{shown}: {size} bytes {rate}")));
        }
        Ok(json!({
            "path": remote,
            "local": shown,
            "size": size,
            "md5": fetched.md5,
            "verified": fetched.verified,
            "seconds": rate.seconds,
            "bytes_per_second": rate.bytes_per_second,
        }))
    }
}

/// The arguments of `cat`.
#[derive(Debug, Args)]
pub(super) struct Cat {
    #[command(flatten)]
    blocks: Blocks,
    #[command(flatten)]
    at: At,
    /// Absolute paths
    #[arg(required = true, value_name = "PATH")]
    pub(super) paths: Vec<String>,
}

impl Cat {
    pub(super) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let client = self.at.client(client).await?;
        let paths = glob::expand(&client, &self.paths).await?;
        print_content(&files(&client, self.blocks.get()), out, &paths).await
    }
}

async fn print_content(files: &Files, out: &mut Output, paths: &[String]) -> Result<Exit, Failure> {
    if out.json() {
        let message = "--json is not possible here: the output is the content of files";
        return Err(Failure::Usage(message.to_string()));
    }
    for path in paths {
        let read = files
            .read_to(path, out.raw(), Path::new("the output"), &|_| ())
            .await;
        if out.closed() {
            // The reader closed the pipe. `Output::finish` reports any other error.
            return Ok(Exit::Ok);
        }
        match read {
            Err(error @ TransferError::Damaged(_)) => {
                out.remark("the printed content is damaged");
                return Err(error.into());
            }
            read => drop(read?),
        }
    }
    Ok(Exit::Ok)
}
