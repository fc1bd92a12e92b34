//! The CSI node service, which answers the kubelet's calls. [`Volumes`] does the actual mounting.
//!
//! After a restart, the kubelet repeats its calls with the PersistentVolume's current settings, and starts no container
//! of a pod until they succeed. So a call for an already mounted target contacts neither the cluster nor the Kubernetes
//! API, and succeeds even if the mount options have changed.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use minfs_client::proto::path::CleanPath;
use minfs_mount::{Existing, Stored};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use crate::access_modes;
use crate::kernel::Mounts;
use crate::proto::stats::{Usage, usage::Unit};
use crate::proto::*;
use crate::request::{
    CsiResult, Result, capabilities, failed, is_for_readers, options_of, path_of, required, signed,
};
use crate::volumes::{MountRecord, Volumes};

/// How long a call waits for a mount's statistics, or for buffered writes that may belong to another pod.
const WAIT: Duration = Duration::from_secs(8);

/// How long unpublishing waits for the pod's own buffered writes. The kubelet allows two minutes for the call, and then
/// retries it.
const WAIT_FOR_WRITES: Duration = Duration::from_secs(100);

/// The maximum number of threads that may be blocked in `statfs`, which has no timeout.
const MAX_STATFS: usize = 64;

pub(crate) struct Node {
    id: String,
    root: CleanPath,
    volumes: Arc<Volumes>,
    /// The running syncs, keyed by target path. A retried call must wait for the same sync, because a mount reports
    /// lost writes only once.
    syncs: Mutex<HashMap<PathBuf, Shared<BoxFuture<'static, Result<()>>>>>,
    statfs: Arc<Semaphore>,
}

fn absolute(field: &str, path: &str) -> Result<PathBuf> {
    let path = Path::new(required(field, path)?);
    if path.is_absolute() && path.file_name().is_some() {
        Ok(path.components().collect())
    } else {
        Err(Status::invalid_argument(format!("{field} is no absolute path")))
    }
}

/// Waits until the mount at `target` has stored its buffered writes.
async fn sync(target: PathBuf) -> Result<()> {
    let shown = target.display().to_string();
    let synced = spawn_blocking(move || Existing::at(&target).map(|mount| mount.sync())).await;
    let synced = synced.map_err(|died| failed(died.into()))?;
    match synced.map_err(|error| Status::internal(error.to_string()))? {
        Stored::Yes => Ok(()),
        Stored::Lost(why) | Stored::Unknown(why) => {
            let why = format!("writes to {shown} may be lost ({why}): see the log of the node's mounter");
            log::error!("{why}");
            Err(Status::data_loss(why))
        }
    }
}

impl Node {
    pub(crate) fn new(id: String, root: CleanPath, volumes: Arc<Volumes>) -> Self {
        Node {
            id,
            root,
            volumes,
            syncs: Mutex::default(),
            statfs: Arc::new(Semaphore::new(MAX_STATFS)),
        }
    }

    /// Returns whether the cluster directory `path` is already mounted at the pod's directory `target`. Fails if
    /// something else is mounted there, or if the read-only setting conflicts with `request`.
    fn is_published(&self, request: &PublishRequest, target: &Path, path: &str) -> Result<bool> {
        let mounts = Mounts::read().map_err(failed)?;
        let Some(top) = mounts.top(target).filter(|top| !top.is_guard()) else {
            return Ok(false);
        };
        let record = self.volumes.find(|it| it.targets.contains_key(target));
        let is_mounted_ro = record.iter().flat_map(|it| &it.options).any(|it| it == "ro");
        let is_same = request.readonly == top.is_read_only()
            || !request.readonly && (is_mounted_ro || record.is_none());
        if !top.is_of(path) || !is_same {
            let why = format!(
                "{} has another mount, or this one with another readonly",
                target.display()
            );
            return Err(Status::already_exists(why));
        }
        let Some(record) = record else {
            return Ok(self.volumes.is_running(&mounts, &top.device));
        };
        let capability = request.volume_capability.as_ref();
        if !is_for_readers(capability) && options_of(capability).ok().as_ref() != Some(&record.options) {
            let target = target.display();
            let options = record.options;
            log::warn!("{target} keeps the mount options {options:?} until its pod is replaced");
        }
        Ok(true)
    }

    /// Waits up to `limit` for a sync of `target`. Returns `None` on timeout, while the sync continues in the
    /// background.
    async fn sync_within(&self, target: &Path, limit: Duration) -> Option<Result<()>> {
        let syncs = || self.syncs.lock().unwrap_or_else(PoisonError::into_inner);
        let begin = || {
            let running = sync(target.to_owned()).boxed().shared();
            tokio::spawn(running.clone());
            running
        };
        let running = syncs().entry(target.to_owned()).or_insert_with(begin).clone();
        timeout(limit, running).await.ok()
    }
}

#[tonic::async_trait]
impl node_server::Node for Node {
    async fn node_get_capabilities(&self, _: Request<Empty>) -> CsiResult<Capabilities> {
        // These numbers stand for the CSI capabilities STAGE_UNSTAGE_VOLUME and GET_VOLUME_STATS.
        Ok(Response::new(capabilities(&[1, 2])))
    }

    async fn node_get_info(&self, _: Request<Empty>) -> CsiResult<Id> {
        Ok(Response::new(Id { id: self.id.clone() }))
    }

    /// Only validates the request. The volume is mounted when it is first published, with the options that apply to
    /// that pod.
    async fn node_stage_volume(&self, request: Request<StageRequest>) -> CsiResult<Empty> {
        let request = request.get_ref();
        required("staging_target_path", &request.staging_target_path)?;
        let id = required("volume_id", &request.volume_id)?;
        if self.volumes.find(|it| it.id == id).is_none() {
            // Do not validate the mount options here. They are checked when the volume is published to a pod, where a
            // correction can still take effect.
            options_of(with_options(request.volume_capability.as_ref(), Vec::new()).as_ref())?;
            path_of(&self.root, id, Some(&request.volume_context))?;
        }
        Ok(Response::new(Empty {}))
    }

    async fn node_unstage_volume(&self, request: Request<VolumeAt>) -> CsiResult<Empty> {
        let VolumeAt { volume_id, path } = request.get_ref();
        required("staging_target_path", path)?;
        let id = required("volume_id", volume_id)?;
        match self.volumes.find(|it| it.id == id && !it.targets.is_empty()) {
            Some(_) => Err(Status::failed_precondition(format!("{id} is still published"))),
            None => Ok(Response::new(Empty {})),
        }
    }

    async fn node_publish_volume(&self, request: Request<PublishRequest>) -> CsiResult<Empty> {
        let request = request.get_ref();
        let target = absolute("target_path", &request.target_path)?;
        let capability = request.volume_capability.as_ref();
        capability.ok_or_else(|| Status::invalid_argument("volume_capability is missing"))?;
        let path = path_of(&self.root, &request.volume_id, Some(&request.volume_context))?.to_string();
        if request.staging_target_path.is_empty() {
            return Err(Status::failed_precondition("staging_target_path is missing"));
        }
        if !self.is_published(request, &target, &path)? {
            let mut options = match options_of(capability) {
                Ok(options) => options,
                Err(refusal) => {
                    let present = access_modes::present_options(&target).await.ok_or(refusal)?;
                    options_of(with_options(capability, present).as_ref())?
                }
            };
            if is_for_readers(capability) && !access_modes::allow_writing(&target).await? {
                options.push("ro".to_owned());
            }
            let is_read_only = request.readonly || options.iter().any(|option| option == "ro");
            let wanted = MountRecord {
                id: request.volume_id.clone(),
                path,
                options,
                ..MountRecord::default()
            };
            self.volumes.publish(wanted, &target, is_read_only).await?;
        }
        Ok(Response::new(Empty {}))
    }

    async fn node_unpublish_volume(&self, request: Request<VolumeAt>) -> CsiResult<Empty> {
        let VolumeAt { volume_id, path } = request.get_ref();
        let id = required("volume_id", volume_id)?;
        let target = absolute("target_path", path)?;
        let record = self.volumes.find(|it| it.targets.contains_key(&target));
        if record.as_ref().is_some_and(|it| it.id != id) {
            // The target belongs to another volume, so there is nothing to unpublish.
            return Ok(Response::new(Empty {}));
        }
        let mounts = Mounts::read().map_err(failed)?;
        // Do not sync a read-only target. That would consume the report of lost writes, which the writing pod must get.
        let is_writable = mounts
            .top(&target)
            .is_some_and(|top| top.is_volume() && !top.is_read_only());
        let synced = match (is_writable, record.is_some_and(|it| it.has_several_writers)) {
            (false, _) => None,
            // The pending writes may belong to another pod, so let this pod terminate after a short wait. The mount
            // keeps running until everything is stored.
            (true, true) => self.sync_within(&target, WAIT).await,
            (true, false) => Some(self.sync_within(&target, WAIT_FOR_WRITES).await.ok_or_else(|| {
                Status::unavailable(format!("the mount of {id} has not confirmed that its writes are stored: it waits for the cluster, or hangs"))
            })?),
        };
        self.volumes.unpublish(&target, synced.is_some())?;
        self.syncs
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .remove(&target);
        // Return an error if writes were lost, so that Kubernetes shows it. The target is already unmounted, so the
        // retry succeeds.
        synced.unwrap_or(Ok(())).map(|()| Response::new(Empty {}))
    }

    async fn node_get_volume_stats(&self, request: Request<VolumeAt>) -> CsiResult<Stats> {
        let VolumeAt { volume_id, path } = request.into_inner();
        let target = PathBuf::from(required("volume_path", &path)?);
        let id = required("volume_id", &volume_id)?;
        let record = self
            .volumes
            .find(|it| it.id == id && it.targets.contains_key(&target));
        let record = record.ok_or_else(|| Status::not_found(format!("{id} is not published at {path}")))?;
        let away = || Status::unavailable(format!("the mount of {} does not answer", record.path));
        let permit = self.statfs.clone().try_acquire_owned().map_err(|_| away())?;
        let space = timeout(
            WAIT,
            spawn_blocking(move || (rustix::fs::statvfs(&target), permit).0),
        )
        .await;
        let Ok(Ok(Ok(space))) = space else {
            return Err(away());
        };
        // Ask the cluster for the usage. It cannot be computed as total minus free, because the free space may be less
        // than the unused quota.
        let used = self
            .volumes
            .client
            .stat(&record.path)
            .await
            .map_err(crate::request::status)?;
        let usage = |unit: Unit, total, available, used| Usage {
            available: signed(available),
            total: signed(total),
            used: signed(used),
            unit: unit.into(),
        };
        let bytes = space.f_blocks * space.f_frsize;
        let free = space.f_bavail * space.f_frsize;
        let usage = vec![
            usage(Unit::Bytes, bytes, free, used.size + used.version_bytes),
            usage(
                Unit::Inodes,
                space.f_files,
                space.f_ffree,
                used.files + used.version_files,
            ),
        ];
        Ok(Response::new(Stats { usage }))
    }
}

/// Returns a copy of `capability` with its mount options replaced by `options`.
fn with_options(capability: Option<&VolumeCapability>, options: Vec<String>) -> Option<VolumeCapability> {
    let mut capability = capability?.clone();
    if let Some(mount) = &mut capability.mount {
        mount.mount_flags = options;
    }
    Some(capability)
}
