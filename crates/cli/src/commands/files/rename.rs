//! `minfs mv`: renames and moves files and directories.

use std::collections::HashSet;

use clap::Args;
use minfs_client::proto::errors::refusals;
use minfs_client::proto::v1::Rename;
use minfs_client::{Client, Error, Kind, Operation, Replace};

use crate::shared::arguments::glob;
use crate::shared::arguments::paths::{clean, target};
use crate::shared::failure::{Exit, Failure};
use crate::shared::remote::batch::Batch;
use crate::shared::terminal::output::{Output, join, name_of};

/// Rename files and directories, or move them into a directory
///
/// Each source is renamed atomically, even if it is a large directory tree. As with GNU mv, a file can replace an
/// existing file, and a directory can replace an empty directory.
#[derive(Debug, Args)]
pub(crate) struct Mv {
    /// Do not replace an existing file (exit code 4)
    #[arg(short, long)]
    no_clobber: bool,
    /// Treat DESTINATION as the new name, even if it is an existing directory
    #[arg(short = 'T', long)]
    no_target_directory: bool,
    /// Swap SOURCE and DESTINATION atomically. Add -T if DESTINATION is a directory
    #[arg(long, conflicts_with = "no_clobber")]
    exchange: bool,
    /// The paths to rename, followed by the new name or by the directory to move them into
    #[arg(required = true, num_args = 2.., value_names = ["SOURCE", "DESTINATION"])]
    pub(crate) paths: Vec<String>,
}

impl Mv {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let Some((to, sources)) = self.paths.split_last() else {
            return Err(Failure::Usage("nothing to rename".to_owned()));
        };
        let sources = glob::expand(client, sources).await?;
        let there = match client.stat(to).await {
            Ok(node) => Some(node.kind()),
            Err(Error::NotFound(_)) => None,
            Err(error) => return Err(error.into()),
        };
        let into = there == Some(Kind::Directory) && !self.no_target_directory;
        if !into && sources.len() > 1 {
            let message = format!("several sources need a directory as destination: {to}");
            return Err(Failure::Usage(message));
        }
        let replace = match (self.exchange, self.no_clobber) {
            (true, _) => Replace::Exchange,
            (false, true) => Replace::No,
            (false, false) => Replace::Yes,
        };
        let mut batch = Batch::new(client, out, "renamed");
        let mut taken = HashSet::new();
        for from in sources {
            // If the new name ends with a slash, the source must be a directory.
            if !into && to.ends_with('/') && client.stat_link(&from).await?.kind() != Kind::Directory {
                return Err(Error::from(refusals::not_a_directory(to)).into());
            }
            let place = if into {
                join(to, name_of(&clean(&from)?))
            } else {
                to.clone()
            };
            if clean(&from)? == clean(&place)? {
                let error = Error::InvalidArgument(format!("{from} and {place} are the same"));
                batch.fail(from, error.into());
                continue;
            }
            // Refuse a second source with the same name, because it would overwrite the first one.
            if !taken.insert(clean(&place)?) {
                let error = Error::AlreadyExists(format!("{place} was just given to another source: {from}"));
                batch.fail(from, error.into());
                continue;
            }
            let rename = Rename {
                from: Some(target(&from)?),
                to: Some(target(&place)?),
                replace: replace.into(),
            };
            batch.add(from, Operation::Rename(rename)).await?;
        }
        batch.finish(out).await
    }
}
