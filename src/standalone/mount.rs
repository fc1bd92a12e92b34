//! `minfs server --mount`: mounts the server's files at a local directory.

use std::fs;
use std::future::pending;
use std::path::{Path, PathBuf};
use std::time::Duration;

use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
use minfs_mount::{Mounted, Options};
use tokio::time::timeout;

use super::{Result, say};

/// The mount, if there is one.
pub(super) struct Mount(Option<(Mounted, PathBuf)>);

impl Mount {
    /// Mounts the root at `directory`, which is created if it is missing. `data` are the server's data directories,
    /// which must not overlap with the mount point.
    pub async fn start(client: &Client, directory: Option<&Path>, data: &[PathBuf]) -> Result<Mount> {
        let Some(directory) = directory else {
            return Ok(Mount(None));
        };
        // Ignore errors here, because mounting reports an unusable mount point.
        let _ = fs::create_dir_all(directory);
        // Refuse nested directories: the servers would deadlock if they accessed their data through their own mount.
        let mut data = data.iter().filter_map(|path| path.canonicalize().ok());
        if let Ok(point) = directory.canonicalize()
            && data.any(|data| data.starts_with(&point) || point.starts_with(&data))
        {
            return Err("--mount and --data must not be inside each other".into());
        }
        let files = Files::new(client.clone(), TransferOptions::default());
        // Files that this account stores through S3 or `minfs` belong to the administrator, whose uid is 0. `map_root`
        // shows them as the account's own. Other accounts cannot enter the mount.
        let options = Options {
            mount_options: vec!["map_root".to_owned()],
            ..Options::default()
        };
        let mounted = minfs_mount::mount(files, directory, options).await?;
        Ok(Mount(Some((mounted, directory.to_owned()))))
    }

    /// Tells the operator if the directory gets unmounted. Never returns, because the servers keep running without the
    /// mount.
    pub async fn watch(&mut self) {
        if let Some((mounted, directory)) = &mut self.0 {
            match mounted.wait().await {
                Ok(()) => say(&format!("{} was unmounted", directory.display())),
                Err(error) => say(&error.to_string()),
            }
            self.0 = None;
        }
        pending().await
    }

    /// Unmounts the directory, and waits at most `limit` for buffered writes to be stored.
    pub async fn stop(self, limit: Duration) -> Result<()> {
        let Some((mounted, directory)) = self.0 else {
            return Ok(());
        };
        match timeout(limit, mounted.unmount()).await {
            Ok(unmounted) => Ok(unmounted?),
            Err(_) => Err(format!("{}: buffered writes may be lost", directory.display()).into()),
        }
    }
}
