//! `minfs migrate`: copies a tree from another cluster to the same path in this cluster. The other cluster usually runs
//! the older MinFS server, which is written in Go.
//!
//! A file appears in the new cluster only after its copy was read back and verified. After an interruption, the command
//! can be repeated: files with the same size and content are not copied again.

use std::sync::atomic::{AtomicI64, Ordering};

use clap::Args;
use minfs_client::files::{self, Files, TransferOptions};
use minfs_client::{Client, Error, Options, Source};
use minfs_daemon::settings::addresses::META_SERVER;

use super::{AtOnce, Copying, DestinationState, EntryInfo, Existing, Location, Report, Task};
use crate::shared::arguments::options::Bandwidth;
use crate::shared::arguments::paths::clean;
use crate::shared::connection::servers;
use crate::shared::failure::{Exit, Failure};
use crate::shared::local::Kind;
use crate::shared::terminal::output::{Output, parent_of};
use crate::shared::terminal::progress::Progress;

/// Copy a tree from a cluster of the older MinFS server, written in Go, to the same path in this cluster
///
/// `minfs migrate --from old-server:9090` copies everything, and changes nothing in the old cluster. Each copy is read
/// back and verified before it becomes visible. You can run the command again to resume after an interruption, or to
/// copy later changes: files with the same size and content are skipped. The command lists the files that it could not
/// copy, and exits with the code of the first error.
#[derive(Debug, Args)]
pub(crate) struct Migrate {
    /// Addresses of the old cluster's MetaServers, host:port[,host:port…]
    #[arg(long, value_name = "ADDRESSES")]
    from: String,
    /// Overwrite files that already exist in this cluster with different content. Without this option, such files are
    /// errors (exit code 4)
    #[arg(long)]
    replace: bool,
    /// Maximum number of files, and of blocks, to transfer in parallel
    #[arg(short, long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
    jobs: u16,
    #[command(flatten)]
    bandwidth: Bandwidth,
    /// Absolute path of a directory or file
    #[arg(default_value = "/")]
    pub(crate) path: String,
}

impl Migrate {
    pub(crate) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let jobs = Some(self.jobs);
        let bandwidth = self.bandwidth;
        let replace = self.replace;
        let at_once = AtOnce { jobs, bandwidth };
        let path = clean(&self.path)?;
        let options = Options {
            timeout: client.timeout(),
            // Allow slow answers: the old Go server reads a whole tree to compute the size of a directory.
            attempt_timeout: client.timeout(),
            legacy_server: true,
            ..Options::default()
        };
        let old = Client::connect(Source::Servers(servers(&self.from, META_SERVER)?), options).await?;
        // Read from the leader, because followers of the old Go server can lack recent changes.
        old.prefer_leader().await;
        let source = TransferOptions {
            jobs: at_once.large(),
            ..TransferOptions::default()
        };
        let target = TransferOptions {
            read_back: true,
            ..source.clone()
        };
        let source = at_once.bandwidth.limit(Files::new(old, source));
        let target = Files::new(client.clone(), target);
        let existing = Existing::Compare { replace };
        let copying = Copying {
            inside: false,
            ..Copying::new(&source, &target, existing, at_once, Progress::new(out))
        };
        let location = Location::Remote(path.as_str().into());
        let found = location.stat_followed(copying.source.client()).await?;
        let found = found.ok_or_else(|| location.missing())?;
        copying.progress.expect(found.size);
        client.create_with_parents(parent_of(path.as_str())).await?;
        let to = match location.stat_followed(client).await? {
            Some(there) if there.kind == Kind::Directory && found.kind == Kind::Directory => {
                location.entered(&there)
            }
            Some(_) | None => location.clone(),
        };
        let task = Task::new(location, to, found, DestinationState::Unknown);
        let mut report = Report::default();
        copying.run([task].into(), &mut report).await;
        let rate = copying.progress.finish(report.bytes());
        Ok(report.print(out, rate))
    }
}

impl Copying<'_> {
    /// Returns whether the destination already has the same content as the source. Different content is an error unless
    /// `replace` is set, because the destination may be the newer file.
    pub(super) async fn is_copied(
        &self,
        task: &Task,
        there: &EntryInfo,
        replace: bool,
        moved: files::Progress<'_>,
    ) -> Result<bool, Failure> {
        let (Location::Remote(from), Location::Remote(to)) = (&task.from, &task.to) else {
            return Ok(false);
        };
        let read = AtomicI64::new(0);
        let count = |bytes| {
            read.fetch_add(bytes, Ordering::Relaxed);
            moved(bytes);
        };
        let from = &from.path;
        let to = &to.path;
        let same = match there.kind {
            Kind::Symlink => Some(false),
            _ => self.target.is_copy(to, self.source, from, &count).await?,
        };
        match same {
            Some(true) => return Ok(true),
            Some(false) if !replace => {
                let message = format!("exists with other content (--replace replaces it): {to}");
                return Err(Error::AlreadyExists(message).into());
            }
            Some(false) | None => (),
        }
        moved(-read.into_inner());
        Ok(false)
    }
}
