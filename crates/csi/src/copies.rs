//! Creates volumes as clones of another volume or of a snapshot. Only metadata is copied, but a large tree can still
//! take longer than a CSI call may, so the copy runs in the background.
//!
//! Each attempt takes a temporary snapshot of the source, copies it into a separate directory in `ROOT/.new`, and then
//! renames the result into place.
//!
//! Invariant: cleanup deletes an attempt's directory before its snapshot. So an attempt whose snapshot is gone can
//! never finish, even if another controller is still running it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use minfs_client::proto::path::CleanPath;
use minfs_client::proto::v1::{Rename, SetAttributes, SetRules};
use minfs_client::tree::{Mode, Plan, TEMPORARY_SNAPSHOT};
use minfs_client::{AttributeChange, Client, Kind, Moment, Operation, Quota, Replace};
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::request::{Result, directory, hash, status, unless_missing};

/// How long a call waits for its copy before it asks Kubernetes to retry. Kubernetes allows 10 s for the call.
const WAIT: Duration = Duration::from_secs(5);

/// The maximum number of copies that run concurrently (`AT_ONCE`), and that run or wait in total (`MAX_COPIES`).
const AT_ONCE: usize = 4;
const MAX_COPIES: usize = 1000;

/// A request to create the volume `id` from the directory `from`, as it was at the moment `at`.
pub(crate) struct Copy {
    pub(crate) id: String,
    pub(crate) from: CleanPath,
    pub(crate) at: Moment,
    pub(crate) quota: Quota,
    pub(crate) attributes: AttributeChange,
}

type Running = (Moment, Shared<BoxFuture<'static, Result<()>>>);

pub(crate) struct Copies {
    client: Client,
    root: CleanPath,
    new: CleanPath,
    /// The name prefix of the temporary snapshots that belong to this volume root.
    prefix: String,
    /// The copies, keyed by the id of the new volume. A failed copy stays here until a call has reported its error.
    running: Mutex<HashMap<String, Running>>,
    turns: Semaphore,
    /// Set once the unfinished copies of earlier controller processes have been removed.
    is_clean: OnceCell<()>,
}

impl Copies {
    pub(crate) fn start(client: &Client, root: &CleanPath) -> Arc<Self> {
        let copies = Arc::new(Copies {
            client: client.clone(),
            root: root.clone(),
            new: root.child(".new"),
            prefix: format!(
                "{TEMPORARY_SNAPSHOT}csi-{}-",
                &hash(root.as_str().as_bytes())[..8]
            ),
            running: Mutex::default(),
            turns: Semaphore::new(AT_ONCE),
            is_clean: OnceCell::new(),
        });
        let own = copies.clone();
        tokio::spawn(async move {
            while let Err(error) = own.clean().await {
                log::warn!("cannot look for unfinished copies: {}", error.message());
                sleep(Duration::from_secs(30)).await;
            }
        });
        copies
    }

    fn running(&self) -> MutexGuard<'_, HashMap<String, Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a running copy reads from the snapshot at `moment`.
    pub(crate) fn reads(&self, moment: Option<Moment>) -> bool {
        self.running()
            .values()
            .any(|(at, done)| Some(*at) == moment && done.peek().is_none())
    }

    /// Returns whether a running copy is creating the volume `id`.
    pub(crate) fn makes(&self, id: &str) -> bool {
        self.running()
            .get(id)
            .is_some_and(|(_, done)| done.peek().is_none())
    }

    /// Starts the copy unless it is already running, and waits briefly for it. Fails with `ABORTED` if it is still
    /// unfinished.
    pub(crate) async fn make(self: &Arc<Self>, copy: Copy) -> Result<()> {
        let id = copy.id.clone();
        let own = self.clone();
        let done = {
            let mut running = self.running();
            if running.len() >= MAX_COPIES {
                running.retain(|_, (_, done)| done.peek().is_none());
            }
            if running.len() >= MAX_COPIES && !running.contains_key(&id) {
                return Err(Status::resource_exhausted("too many volumes are being copied"));
            }
            let begin = || {
                let at = copy.at;
                let done = async move { own.attempt(copy).await }.boxed().shared();
                tokio::spawn(done.clone());
                (at, done)
            };
            running.entry(id.clone()).or_insert_with(begin).1.clone()
        };
        let unfinished = |_| Status::aborted(format!("the content of {id} is being copied"));
        let result = timeout(WAIT, done).await.map_err(unfinished)?;
        self.running().remove(&id);
        result
    }

    async fn clean(&self) -> Result<()> {
        let remove_all = async || {
            let snapshots = self.client.snapshots().await.map_err(status)?.snapshots;
            for attempt in snapshots
                .iter()
                .filter_map(|it| it.name.strip_prefix(&self.prefix))
            {
                log::info!("removing the unfinished copy {attempt}");
                self.remove(attempt).await?;
            }
            Ok(())
        };
        self.is_clean.get_or_try_init(remove_all).await.map(drop)
    }

    async fn remove(&self, attempt: &str) -> Result<()> {
        unless_missing(self.client.delete(&self.new.child_text(attempt), true).await)?;
        unless_missing(
            self.client
                .delete_snapshot(&format!("{}{attempt}", self.prefix))
                .await,
        )
        .map(drop)
    }

    async fn attempt(self: Arc<Self>, copy: Copy) -> Result<()> {
        self.clean().await?;
        let _turn = self.turns.acquire().await;
        let id = copy.id.clone();
        let attempt = format!("{}-{:08x}", copy.id, rand::random::<u32>());
        let copied = self.copy(copy, &attempt).await;
        if let Err(error) = self.remove(&attempt).await {
            log::warn!(
                "the copy {attempt} is left until the next start: {}",
                error.message()
            );
        }
        if copied.is_ok() {
            self.running().remove(&id);
        }
        copied
    }

    async fn copy(
        &self,
        Copy {
            id,
            from,
            at,
            quota,
            attributes,
        }: Copy,
        attempt: &str,
    ) -> Result<()> {
        let client = &self.client;
        let above = self.new.child(attempt);
        let check_size = |size: u64| match quota.bytes.filter(|bytes| *bytes < size) {
            Some(bytes) => Err(Status::out_of_range(format!(
                "{from} has {size} bytes, which do not fit into {bytes}"
            ))),
            None => Ok(()),
        };
        let source = directory(&client.at(at), &from).await?;
        check_size(source.size)?;
        client
            .create_with_parents(self.new.as_str())
            .await
            .map_err(status)?;
        let snapshot = format!("{}{attempt}", self.prefix);
        let at = client
            .at(at)
            .with_snapshots_of(source.inode)
            .create_snapshot(&snapshot)
            .await
            .map_err(status)?;
        client
            .create(above.as_str(), Kind::Directory)
            .await
            .map_err(status)?;
        let to = above.child("volume");
        let mode = Mode::Copy {
            replaces: false,
            merges: false,
        };
        let mut plan = Plan::new(&client.at(at), from.as_str(), to.as_str(), mode);
        plan.keeps_owners = true;
        plan.apply(|_| ())
            .await
            .and_then(|summary| summary.into_result())
            .map_err(status)?;
        check_size(directory(client, &to).await?.size)?;
        let target = Some(to.as_str().into());
        let steps = vec![
            Operation::SetAttributes(SetAttributes {
                target: target.clone(),
                attributes: Some(attributes),
            }),
            Operation::SetRules(SetRules {
                target: target.clone(),
                quota: Some(quota),
                keeps_versions: None,
            }),
            Operation::Rename(Rename {
                from: target,
                to: Some(self.root.child(&id).as_str().into()),
                replace: Replace::No.into(),
            }),
        ];
        match client.change_all(steps).await {
            // `AlreadyExists` means that another attempt created the volume first.
            Ok(_) | Err(minfs_client::Error::AlreadyExists(_)) => Ok(()),
            Err(error) => Err(status(error)),
        }
    }
}
