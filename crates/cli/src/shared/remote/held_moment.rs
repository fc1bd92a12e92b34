//! Holds a temporary snapshot, so that the source's history cannot expire while a tree is copied or restored from it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use minfs_client::tree::TEMPORARY_SNAPSHOT;
use minfs_client::{Client, Error, Moment, Options, Reason, Source};

/// A temporary snapshot.
pub(crate) struct HeldMoment {
    client: Client,
    /// The name of the temporary snapshot, or `None` if it was not created or is already deleted.
    name: Option<String>,
}

/// The time limit for deleting the snapshot of an interrupted copy.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

impl HeldMoment {
    /// Creates a temporary snapshot of the tree at `path`, at the point in time that `client` reads. Returns the guard
    /// and that point in time.
    pub(crate) async fn of(client: &Client, path: &str) -> Result<(Self, Moment), Error> {
        let client = &client.with_snapshots_of(client.stat(path).await?.inode);
        let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let name = format!(
            "{TEMPORARY_SNAPSHOT}{}-{}",
            since_1970.as_millis(),
            std::process::id()
        );
        let mut held = HeldMoment {
            client: client.clone(),
            name: Some(name.clone()),
        };
        let created = client.create_snapshot(&name).await;
        held.name.take_if(|_| created.is_err());
        match created {
            // Only administrators may create snapshots. Other users continue without one, and rely on the normal
            // retention of the history.
            Err(Error::Denied(_)) => Ok((held, client.moment())),
            // Some history of that moment has expired early. If it belongs to this tree, reading it fails.
            Err(error) if error.reason() == Some(Reason::PastExpired) => Ok((held, client.moment())),
            created => Ok((held, created?)),
        }
    }

    pub(crate) async fn release(mut self) {
        if let Some(name) = self.name.take()
            && let Err(error) = self.client.delete_snapshot(&name).await
        {
            log::warn!("the temporary snapshot {name} is left: {error}");
        }
    }
}

impl Drop for HeldMoment {
    /// Deletes the snapshot if the command was interrupted before `release`. This uses a new thread and runtime,
    /// because the command's runtime may be shutting down.
    fn drop(&mut self) {
        let Some(name) = self.name.take() else { return };
        let source = Source::Servers(self.client.addresses());
        let options = Options {
            timeout: RELEASE_TIMEOUT,
            ..self.client.options().clone()
        };
        let delete = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let deleted = runtime.map(|runtime| {
                runtime.block_on(async {
                    Client::connect(source, options)
                        .await?
                        .delete_snapshot(&name)
                        .await
                })
            });
            log::info!("interrupted; the temporary snapshot {name}: {deleted:?}");
        };
        // A panic of the thread leaves the snapshot, which can be deleted by hand.
        let _ = std::thread::spawn(delete).join();
    }
}
