//! `put`, `get` and `cat`: upload, download and print single files. `-` stands for the standard input or output.
//!
//! If an argument is a symbolic link, the link is followed, and if it is a pipe or device, the content is streamed. If
//! the destination argument is a directory, an existing link inside it is replaced instead of followed.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use clap::Args;
use minfs_client::files::{Destination, Files, LocalPath, Preserve, Stored};
use minfs_client::names::{escape, unescape};
use minfs_client::proto::errors::refusals;
use minfs_client::proto::objects::object_keys::{ATTRIBUTES, is_sealed};
use minfs_client::proto::v1::Condition;
use minfs_client::{Client, Error, Kind};
use serde_json::{Value, json};

use crate::shared::arguments::glob;
use crate::shared::arguments::moment::At;
use crate::shared::arguments::options::Blocks;
use crate::shared::arguments::paths::{clean, existing};
use crate::shared::content::{
    UNVERIFIED, download, is_output, open_named, print_content, remark_on_replicas,
};
use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::remote::batch::Problem;
use crate::shared::terminal::output::{Output, join, name_of, parent_of, printable};
use crate::shared::terminal::progress::Progress;

/// Upload a local file
///
/// An existing file is replaced atomically when the upload is complete. Permissions and modification time are
/// preserved. The command succeeds once every block is stored on at least two DataServers (or on one, if the
/// replication factor is 1). A file of up to 16 KiB may at first be stored on a quorum of the MetaServers instead.
#[derive(Debug, Args)]
pub(crate) struct Put {
    #[command(flatten)]
    blocks: Blocks,
    /// Do not replace an existing file (exit code 4)
    #[arg(short, long)]
    no_clobber: bool,
    /// Create missing parent directories
    #[arg(short, long)]
    parents: bool,
    /// Local file, pipe or device, or - for the standard input
    pub(crate) local: PathBuf,
    /// Absolute path of the new file, or of the directory to upload into. A path that ends with a slash always means a
    /// directory
    pub(crate) remote: String,
}

impl Put {
    /// Whether the content comes from the standard input.
    pub(crate) fn reads_input(&self) -> bool {
        self.local.as_os_str() == "-"
    }

    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let Put { local, remote, .. } = self;
        let mut content = open_named(local).await?;
        let (path, there, to) = target_path(client, local, remote, self.parents).await?;
        if there == Some(Kind::Directory) {
            return Err(Error::from(refusals::directory_is_there(path)).into());
        }
        if self.no_clobber {
            refuse_existing(there.is_some(), &path)?;
            // Have the servers check again at the end, because another client may create the file during the upload.
            content.condition = Some(Condition::MISSING);
        }
        let progress = Progress::new(out);
        progress.expect(content.size.unwrap_or(0));
        progress.name(&printable(&path));
        let is_pipe = content.size.is_none();
        let moved = |bytes| {
            if is_pipe {
                progress.moved_from_pipe(bytes)
            } else {
                progress.moved(bytes)
            }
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

fn refuse_existing(exists: bool, path: &str) -> Result<(), Error> {
    if exists {
        return Err(Error::AlreadyExists(format!("already exists: {path}")));
    }
    Ok(())
}

/// Decides where to upload `local`: to `remote` itself, or into `remote` if that is a directory. Returns the final
/// path, the kind of any existing entry there, and the upload destination.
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

/// Download a file
///
/// The local file appears, or is replaced, when the download is complete and its checksum is verified.
#[derive(Debug, Args)]
pub(crate) struct Get {
    #[command(flatten)]
    blocks: Blocks,
    /// Do not replace an existing local file (exit code 4)
    #[arg(short, long)]
    no_clobber: bool,
    #[command(flatten)]
    at: At,
    /// Accept a later version of a file if the version of that moment was thinned out of the history
    #[arg(long)]
    stand_ins: bool,
    /// Absolute path
    pub(crate) remote: String,
    /// The local file, pipe or device to write to, a directory to download into, or - for the standard output
    #[arg(default_value = ".")]
    pub(crate) local: PathBuf,
}

impl Get {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let client = self.at.client(client).await?;
        let remotes = glob::expand(&client, std::slice::from_ref(&self.remote)).await?;
        if self.at.is_given() && !self.stand_ins {
            refuse_stand_ins(&client, out, &remotes).await?;
        }
        let files = self.blocks.files(&client);
        if self.local.as_os_str() == "-" || is_output(&self.local) {
            return print_content(&files, out, &remotes).await;
        }
        let local = LocalPath::new(&self.local);
        let into = tokio::fs::metadata(&self.local)
            .await
            .is_ok_and(|there| there.is_dir());
        let local = if into {
            local.held().map_err(|error| local_failure(&self.local, error))?
        } else {
            local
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

    /// Downloads several files into a directory. Continues after a failed file, unless the cluster is unavailable.
    /// Returns the exit code of the first failure.
    async fn fetch_all(&self, files: &Files, out: &mut Output, remotes: &[String], into: &LocalPath) -> Exit {
        let mut documents = Vec::new();
        let mut failed = Vec::new();
        let mut first = None;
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
        let node = files.stat_file(remote).await?;
        if node.extended.get(ATTRIBUTES).is_some_and(|it| is_sealed(it)) {
            let why = "this is the ciphertext of an SSE-C object, which only S3 decrypts";
            out.remark(printable(&format!("{remote}: {why}")));
        }
        if self.no_clobber {
            let exists = tokio::fs::symlink_metadata(local).await.is_ok();
            refuse_existing(exists, &local.to_string_lossy())?;
        }
        let progress = Progress::new(out);
        progress.expect(node.size);
        progress.name(&printable(remote));
        let files = &if out.json() {
            files.clone()
        } else {
            files.without_digests()
        };
        let fetched = download(files, remote, to, Preserve::Time, &|bytes| progress.moved(bytes)).await;
        let rate = progress.finish(fetched.as_ref().map_or(0, |fetched| fetched.size));
        let fetched = fetched?;
        let shown = local.to_string_lossy();
        let size = fetched.size;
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

/// Returns the local path for the file `remote` inside `directory`. Normalizing `remote` first removes any `..`, so the
/// result cannot escape the directory.
fn file_in(directory: &LocalPath, remote: &str) -> Result<LocalPath, Error> {
    Ok(directory.join(&unescape(name_of(&clean(remote)?))))
}

/// Fails if the history has only a later version of one of the files. Other errors are left to the read itself.
async fn refuse_stand_ins(client: &Client, out: &mut Output, paths: &[String]) -> Result<(), Failure> {
    // The usual notice would say that the later version is used.
    let client = client.on_stand_in(|_, _| ());
    for path in paths {
        let node = match client.stat(path).await {
            Ok(node) => node,
            Err(error @ Error::Unavailable(_)) => return Err(error.into()),
            Err(_) => continue,
        };
        if let Some(later) = client.moment().stand_in(&node) {
            let later = out.style().moment(later);
            let why = format!(
                "{path}: the version of that moment was thinned out; --stand-ins accepts the one of {later}"
            );
            return Err(Error::FailedPrecondition(why).into());
        }
    }
    Ok(())
}

/// Print the content of files
///
/// The checksum of a whole file can be verified only after the file has been printed. If it does not match, the exit
/// code is 10, and the printed content is damaged.
#[derive(Debug, Args)]
pub(crate) struct Cat {
    #[command(flatten)]
    blocks: Blocks,
    #[command(flatten)]
    at: At,
    /// Accept a later version of a file if the version of that moment was thinned out of the history
    #[arg(long)]
    stand_ins: bool,
    /// Absolute paths
    #[arg(required = true, value_name = "PATH")]
    pub(crate) paths: Vec<String>,
}

impl Cat {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let client = self.at.client(client).await?;
        let paths = glob::expand(&client, &self.paths).await?;
        if self.at.is_given() && !self.stand_ins {
            refuse_stand_ins(&client, out, &paths).await?;
        }
        print_content(&self.blocks.files(&client), out, &paths).await
    }
}
