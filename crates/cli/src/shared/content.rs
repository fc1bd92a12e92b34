//! Helpers for transferring one file: they open a local file or pipe for upload, and download to a file, a pipe or
//! stdout.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use minfs_client::Client;
use minfs_client::files::{
    self, Content, Fetched, Files, LocalPath, Preserve, TransferError, TransferOptions,
};

use super::failure::{Exit, Failure, local_failure};
use super::terminal::output::Output;

/// The note that is printed after downloading a file that has no checksum of its whole content.
pub(crate) const UNVERIFIED: &str = "the cluster has no MD5 of this file: it was verified block by block";

pub(crate) fn files(client: &Client, jobs: usize) -> Files {
    let options = TransferOptions {
        jobs,
        ..TransferOptions::default()
    };
    Files::new(client.clone(), options)
}

/// Whether `path` leads to a pipe, a device or a socket.
async fn is_stream(path: &Path) -> bool {
    let there = tokio::fs::metadata(path).await;
    there.is_ok_and(|there| !there.is_file() && !there.is_dir())
}

/// Returns whether `path` refers to the same file or pipe as stdout, as `/dev/stdout` does. In that case the command
/// must print nothing except the file's content.
pub(crate) fn is_output(path: &Path) -> bool {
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

/// Opens an upload source that the user gave as an argument: a file, a pipe, a device, or `-` for stdin.
pub(crate) async fn open_named(local: &Path) -> Result<Content, Failure> {
    if local.as_os_str() == "-" {
        let input = super::terminal::stdin::for_data().map_err(|error| local_failure(local, error))?;
        return Ok(Content::new(Box::new(input), None, "the input"));
    }
    if is_stream(local).await {
        open_stream(local).await
    } else {
        Ok(Content::open(local).await?)
    }
}

/// Opens a pipe or device for upload. The size is unknown, and the attributes of the pipe or device are not copied.
pub(crate) async fn open_stream(path: &Path) -> Result<Content, Failure> {
    let opened = tokio::fs::File::open(path).await;
    let stream = opened.map_err(|error| local_failure(path, error))?;
    Ok(Content::new(Box::new(stream.into_std().await), None, path))
}

/// Downloads a file. If the user has named a pipe or device, the content is written to it.
pub(crate) async fn download(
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

pub(crate) fn remark_on_replicas(out: &Output, under_replicated_blocks: u64) {
    if under_replicated_blocks > 0 {
        out.note(format!(
            "{under_replicated_blocks} blocks have fewer replicas or shards than wanted; the cluster will create the others"
        ));
    }
}

pub(crate) async fn print_content(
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
            .without_digests()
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
