//! `put`, `get`, `cat`: single files. `-` stands for the standard input or output.
//!
//! A link that the user names is followed, and a pipe or device is streamed. In a directory that the user names, a link is
//! replaced.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use clap::Args;
use minfs_client::files::{
    self, Content, Destination, Fetched, Files, LocalPath, Preserve, Stored, TransferError, TransferOptions,
};
use minfs_client::names::{escape, unescape};
use minfs_client::proto::refusals;
use minfs_client::proto::v1::Condition;
use minfs_client::{Client, Error, Kind, Node};
use serde_json::{Value, json};

use super::arguments::Blocks;
use super::batch::Problem;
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

/// `None` for what does not exist.
fn existing(node: Result<Node, Error>) -> Result<Option<Node>, Error> {
    match node {
        Ok(node) => Ok(Some(node)),
        Err(Error::NotFound(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether `path` leads to a pipe, a device or a socket.
async fn is_stream(path: &Path) -> bool {
    let there = tokio::fs::metadata(path).await;
    there.is_ok_and(|there| !there.is_file() && !there.is_dir())
}

/// Whether `path` leads to the file or pipe that is the standard output, as `/dev/stdout` does. Then nothing but the content
/// may be printed.
pub(super) fn is_output(path: &Path) -> bool {
    let output = io::stdout().as_fd().try_clone_to_owned();
    match (
        output.and_then(|output| File::from(output).metadata()),
        path.metadata(),
    ) {
        (Ok(output), Ok(there)) => {
            (output.dev(), output.ino()) == (there.dev(), there.ino()) && !there.file_type().is_char_device()
        }
        _ => false,
    }
}

/// The content of what the user has named: a file, a pipe, a device, or `-`.
pub(super) async fn open_named(local: &Path) -> Result<Content, Failure> {
    if local.as_os_str() == "-" {
        return Ok(Content::new(Box::new(io::stdin()), None, "the input"));
    }
    match is_stream(local).await {
        true => open_stream(local).await,
        false => Ok(Content::open(local).await?),
    }
}

/// Opens a pipe or device. It has no size, and its attributes say nothing about the content.
pub(super) async fn open_stream(path: &Path) -> Result<Content, Failure> {
    let opened = tokio::fs::File::open(path).await;
    let stream = opened.map_err(|error| local_failure(path, error))?;
    Ok(Content::new(Box::new(stream.into_std().await), None, path))
}

/// Downloads a file. If the user has named a pipe or device, the content is written to it.
pub(super) async fn download(
    files: &Files,
    remote: &str,
    local: &LocalPath,
    preserve: Preserve,
    moved: files::Progress<'_>,
) -> Result<Fetched, Failure> {
    let path = local.path();
    if !local.is_root() || !is_stream(&path).await {
        return Ok(files.get_to(remote, local, preserve, moved).await?);
    }
    let opened = tokio::fs::File::options().write(true).open(&path).await;
    let stream = opened.map_err(|error| local_failure(&path, error))?;
    Ok(files
        .read_to(remote, stream.into_std().await, &path, moved)
        .await?)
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
    /// Local file, pipe or device, or - for the standard input
    pub(super) local: PathBuf,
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
        let mut content = open_named(local).await?;
        let (path, there, to) = target_path(client, local, remote, self.parents).await?;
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
        let is_pipe = content.size.is_none();
        let moved = |bytes| match is_pipe {
            true => progress.moved_from_pipe(bytes),
            false => progress.moved(bytes),
        };
        let files = self.blocks.files(client);
        let stored = files.put_to(content, &to, &moved).await;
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
        out.summary(printable(&format!("{path}: {size} bytes {rate}")));
        Ok(Exit::Ok)
    }
}

pub(super) fn remark_on_replicas(out: &Output, under_replicated_blocks: u64) {
    if under_replicated_blocks > 0 {
        out.note(format!(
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

/// The path for `local`, what is there, and how to write it: `remote`, or an entry of `remote` when that is a directory.
async fn target_path(
    client: &Client,
    local: &Path,
    remote: &str,
    parents: bool,
) -> Result<(String, Option<Kind>, Destination), Failure> {
    let there = existing(client.stat(remote).await)?.map(|node| node.kind());
    let is_directory = there.map(|there| there == Kind::Directory);
    let directory_meant = remote.ends_with('/');
    match is_directory {
        Some(false) if directory_meant => {
            return Err(Error::from(refusals::not_a_directory(remote)).into());
        }
        Some(false) => return Ok((remote.to_string(), there, Destination::path(remote))),
        Some(true) => (),
        None if parents && directory_meant => drop(client.create_with_parents(remote).await?),
        None if directory_meant => {
            return Err(Error::NotFound(format!("no such directory: {remote}")).into());
        }
        None => {
            if parents {
                client.create_with_parents(parent_of(remote)).await?;
            }
            return Ok((remote.to_string(), None, Destination::path(remote)));
        }
    }
    if local.as_os_str() == "-" {
        let message = format!("the standard input has no name: give that of the file in {remote}");
        return Err(Failure::Usage(message));
    }
    let path = join(remote, &escape(local.file_name().unwrap_or_default()));
    let there = existing(client.stat_link(path.as_str()).await)?;
    let to = Destination::entry(path.as_str().into(), there.as_ref());
    Ok((path, there.map(|node| node.kind()), to))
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
    /// Local file, pipe or device, a directory that receives it, or - for the standard output
    #[arg(default_value = ".")]
    pub(super) local: PathBuf,
}

impl Get {
    pub(super) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let client = self.at.client(client).await?;
        let remotes = glob::expand(&client, std::slice::from_ref(&self.remote)).await?;
        let files = self.blocks.files(&client);
        if self.local.as_os_str() == "-" || is_output(&self.local) {
            return print_content(&files, out, &remotes).await;
        }
        let local = LocalPath::new(&self.local);
        let into = tokio::fs::metadata(&self.local)
            .await
            .is_ok_and(|there| there.is_dir());
        let local = match into {
            true => local.held().map_err(|error| local_failure(&self.local, error))?,
            false => local,
        };
        let document = match &remotes[..] {
            [remote] if into => self.fetch(&files, out, remote, &file_in(&local, remote)?).await?,
            [remote] => self.fetch(&files, out, remote, &local).await?,
            _ if into => return Ok(self.fetch_all(&files, out, &remotes, &local).await),
            _ => {
                let shown = self.local.display();
                let message = format!("several files need a directory as destination: {shown}");
                return Err(Failure::Usage(message));
            }
        };
        if out.json() {
            out.document(&document);
        }
        Ok(Exit::Ok)
    }

    /// Downloads files into a directory. One that fails stops no other. Returns the exit code of the first failure.
    async fn fetch_all(&self, files: &Files, out: &mut Output, remotes: &[String], into: &LocalPath) -> Exit {
        let (mut documents, mut failed, mut first) = (Vec::new(), Vec::new(), None);
        let mut made = HashMap::new();
        for remote in remotes {
            let fetched = async {
                let local = file_in(into, remote)?;
                if let Some(earlier) = made.get(&local.path()) {
                    let message = format!("{} is already the copy of {earlier}", local.path().display());
                    return Err(Error::AlreadyExists(message).into());
                }
                let document = self.fetch(files, out, remote, &local).await?;
                made.insert(local.path(), remote);
                Ok::<_, Failure>(document)
            };
            match fetched.await {
                Ok(document) => documents.push(document),
                Err(failure) => {
                    out.remark(printable(&format!("{remote}: {failure}")));
                    failed.push(Problem::new(remote.clone(), &failure));
                    let stops = failure.is_cluster_unavailable();
                    first.get_or_insert(failure);
                    if stops {
                        break;
                    }
                }
            }
        }
        if out.json() {
            let mut document = json!({ "files": documents });
            if let Some(first) = &first {
                document["error"] = first.document();
                document["failed"] = json!(failed);
            }
            out.document(&document);
        }
        first.map_or(Exit::Ok, |failure| failure.exit())
    }

    /// Downloads one file. Returns its JSON document.
    async fn fetch(
        &self,
        files: &Files,
        out: &mut Output,
        remote: &str,
        to: &LocalPath,
    ) -> Result<Value, Failure> {
        let local = &to.path();
        let size = files.stat_file(remote).await?.size;
        if self.no_clobber {
            let exists = tokio::fs::symlink_metadata(local).await.is_ok();
            refuse_existing(exists, &local.to_string_lossy())?;
        }
        let progress = Progress::new(out);
        progress.expect(size);
        progress.name(&printable(remote));
        let fetched = download(files, remote, to, Preserve::Time, &|bytes| progress.moved(bytes)).await;
        let rate = progress.finish(fetched.as_ref().map_or(0, |fetched| fetched.size));
        let fetched = fetched?;
        let (shown, size) = (local.to_string_lossy(), fetched.size);
        if !out.json() {
            if !fetched.verified {
                out.note(printable(&format!("{remote}: {UNVERIFIED}")));
            }
            out.summary(printable(&format!("{shown}: {size} bytes {rate}")));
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

/// Where the file `remote` goes in a local directory. The clean path has no `..`, so the file stays inside.
fn file_in(directory: &LocalPath, remote: &str) -> Result<LocalPath, Error> {
    Ok(directory.join(&unescape(name_of(&clean(remote)?))))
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
        print_content(&self.blocks.files(&client), out, &paths).await
    }
}

pub(super) async fn print_content(
    files: &Files,
    out: &mut Output,
    paths: &[String],
) -> Result<Exit, Failure> {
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
