//! The driver of a node: stages and publishes volumes, and starts their mounts again when they end.
//!
//! Invariant: the calls for one volume take turns, and each runs to its end, also if its caller gives up.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use minfs_client::Client;
use minfs_client::proto::path::CleanPath;
use minfs_daemon::durable::{self, with_path};
use tokio::sync::{OwnedMutexGuard, Semaphore};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tonic::{Request, Response, Status};

use crate::kernel::{self, Mounts};
use crate::proto::stats::{Usage, usage::Unit};
use crate::proto::*;
use crate::request::{Answer, Result, capabilities, hash, options_of, path_of, required, signed};
use crate::staged::{Place, Record, Staged, failed};
use crate::{NodeSettings, containers};

/// How long a call waits for the one before it, and for the statistics of a mount.
const WAIT: Duration = Duration::from_secs(8);

/// How often the mounts are checked.
const TICK: Duration = Duration::from_millis(250);

/// The pause after a repair, so that a mount that ends at once is not started all the time.
const AFTER_REPAIR: Duration = Duration::from_secs(1);

/// The most threads that wait for `statfs`, which has no time limit.
const MAX_STATFS: usize = 64;

type Slot = Arc<tokio::sync::Mutex<Staged>>;

#[derive(Clone)]
pub(crate) struct Node(Arc<Shared>);

struct Shared {
    id: String,
    root: CleanPath,
    place: Place,
    /// By their ids. One whose record has no id is not staged.
    volumes: Mutex<HashMap<String, Slot>>,
    statfs: Arc<Semaphore>,
    _lock: File,
}

fn absolute(field: &str, path: &str) -> Result<PathBuf> {
    let path = Path::new(required(field, path)?);
    match path.is_absolute() && path.file_name().is_some() {
        true => Ok(path.components().collect()),
        false => Err(Status::invalid_argument(format!("{field} is no absolute path"))),
    }
}

impl Node {
    pub(crate) fn start(client: Client, root: CleanPath, settings: NodeSettings) -> io::Result<Self> {
        let NodeSettings {
            id,
            state,
            connection,
        } = settings;
        durable::create_dir_all(&state).map_err(|error| with_path(&state, &error))?;
        let (_lock, mut volumes) = (durable::lock_directory(&state)?, HashMap::new());
        for file in fs::read_dir(&state)? {
            let file = file?.path();
            if file.extension().is_some_and(|it| it == "json") {
                match serde_json::from_slice::<Record>(&fs::read(&file)?) {
                    Ok(record) => {
                        drop(volumes.insert(record.id.clone(), Slot::new(Staged::new(record).into())))
                    }
                    // The other volumes must come back.
                    Err(why) => log::error!("{}: {why}; restart the pods of its volume", file.display()),
                }
            }
        }
        let private = Path::new("/run/minfs-csi").join(hash(state.canonicalize()?.as_os_str().as_bytes()));
        kernel::make_private(&private)?;
        if !containers::are_visible()? {
            log::warn!(
                "no container is visible. Give the driver hostPID: without it, a repair makes readOnly containers writable"
            );
        }
        let token = client.options().token.clone();
        let node = Node(Arc::new(Shared {
            id,
            root,
            place: Place {
                client: client.linearizable(),
                state,
                private,
                connection,
                token,
            },
            volumes: Mutex::new(volumes),
            statfs: Arc::new(Semaphore::new(MAX_STATFS)),
            _lock,
        }));
        tokio::spawn(node.clone().repair());
        Ok(node)
    }

    fn volumes(&self) -> MutexGuard<'_, HashMap<String, Slot>> {
        self.0.volumes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn repair(self) {
        loop {
            // Nobody waits for a slot that only the map has.
            self.volumes().retain(|_, slot| {
                Arc::strong_count(slot) > 1 || !slot.try_lock().is_ok_and(|it| it.record.id.is_empty())
            });
            let free = Vec::from_iter(
                self.volumes()
                    .values()
                    .filter_map(|slot| slot.clone().try_lock_owned().ok()),
            );
            for mut staged in free {
                if !staged.check(&self.0.place) && staged.mounted_targets().is_ok_and(|all| !all.is_empty()) {
                    let node = self.clone();
                    tokio::spawn(async move {
                        if let Err(error) = staged.mount(&node.0.place).await {
                            log::error!("{}", error.message());
                            staged.stop().await;
                        }
                        sleep(AFTER_REPAIR).await;
                    });
                }
            }
            sleep(TICK).await;
        }
    }

    /// Ends all mounts. Their targets stay, dead, for the next process.
    pub(crate) async fn stop(&self) {
        let slots = Vec::from_iter(self.volumes().values().cloned());
        let stop = async |slot: Slot| {
            let mut staged = slot.lock_owned().await;
            staged.stop().await;
            staged
        };
        // No repair may follow.
        std::mem::forget(join_all(slots.into_iter().map(stop)).await);
        let _ = kernel::detach(&self.0.place.private);
    }

    async fn turn(&self, id: &str) -> Result<OwnedMutexGuard<Staged>> {
        let new = || Slot::new(Staged::new(Record::default()).into());
        let slot = self
            .volumes()
            .entry(required("volume_id", id)?.to_owned())
            .or_insert_with(new)
            .clone();
        let busy = |_| Status::aborted(format!("an earlier call for {id} waits for the cluster"));
        timeout(WAIT, slot.lock_owned()).await.map_err(busy)
    }

    /// Runs `work` for a volume in a task of its own.
    async fn carry_out<F>(
        &self,
        id: &str,
        work: impl FnOnce(Node, OwnedMutexGuard<Staged>) -> F,
    ) -> Answer<Empty>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let done = tokio::spawn(work(self.clone(), self.turn(id).await?)).await;
        done.map_err(|died| failed(died.into()))?
            .map(|()| Response::new(Empty {}))
    }

    /// Stages a volume unless it is staged. Kubernetes does not repeat that if the node's records are lost, so publishing does it, too.
    async fn stage(&self, staged: &mut Staged, wanted: Record) -> Result<()> {
        let place = &self.0.place;
        let is_same = (&staged.record.path, &staged.record.options) == (&wanted.path, &wanted.options);
        let runs = staged.check(place);
        if !is_same && (runs || !staged.mounted_targets()?.is_empty()) {
            return Err(Status::already_exists(format!(
                "{} is staged with another path or other options",
                wanted.id
            )));
        }
        if is_same {
            staged.check_path(place).await?;
            return staged.mount(place).await.map(drop);
        }
        staged.record = wanted;
        match staged.mount(place).await {
            Ok(_) => staged.save(place),
            Err(error) => staged.unstage(place).await.and(Err(error)),
        }
    }

    fn wanted(
        &self,
        id: &str,
        capability: Option<&VolumeCapability>,
        context: &HashMap<String, String>,
    ) -> Result<Record> {
        Ok(Record {
            id: id.to_owned(),
            options: options_of(capability)?,
            path: path_of(&self.0.root, id, Some(context))?.to_string(),
            targets: Default::default(),
        })
    }
}

#[tonic::async_trait]
impl node_server::Node for Node {
    async fn node_get_capabilities(&self, _: Request<Empty>) -> Answer<Capabilities> {
        // STAGE_UNSTAGE_VOLUME, GET_VOLUME_STATS
        Ok(Response::new(capabilities(&[1, 2])))
    }

    async fn node_get_info(&self, _: Request<Empty>) -> Answer<Id> {
        Ok(Response::new(Id {
            id: self.0.id.clone(),
        }))
    }

    async fn node_stage_volume(&self, request: Request<StageRequest>) -> Answer<Empty> {
        let request = request.into_inner();
        required("staging_target_path", &request.staging_target_path)?;
        let wanted = self.wanted(
            &request.volume_id,
            request.volume_capability.as_ref(),
            &request.volume_context,
        )?;
        self.carry_out(&request.volume_id, |node, mut staged| async move {
            node.stage(&mut staged, wanted).await
        })
        .await
    }

    async fn node_unstage_volume(&self, request: Request<VolumeAt>) -> Answer<Empty> {
        let VolumeAt { volume_id, path } = request.get_ref();
        required("staging_target_path", path)?;
        self.carry_out(volume_id, |node, mut staged| async move {
            staged.unstage(&node.0.place).await
        })
        .await
    }

    async fn node_publish_volume(&self, request: Request<PublishRequest>) -> Answer<Empty> {
        let request = request.into_inner();
        let target = absolute("target_path", &request.target_path)?;
        let mut wanted = self.wanted(
            &request.volume_id,
            request.volume_capability.as_ref(),
            &request.volume_context,
        )?;
        if request.staging_target_path.is_empty() {
            return Err(Status::failed_precondition("staging_target_path is missing"));
        }
        let is_read_only = request.readonly || wanted.options.iter().any(|option| option == "ro");
        let publish = |node: Node, mut staged: OwnedMutexGuard<Staged>| async move {
            // The options of a mount are those of its stage.
            if !staged.record.id.is_empty() {
                wanted.options = staged.record.options.clone();
            }
            node.stage(&mut staged, wanted).await?;
            staged.publish(&node.0.place, &target, is_read_only).await
        };
        self.carry_out(&request.volume_id, publish).await
    }

    async fn node_unpublish_volume(&self, request: Request<VolumeAt>) -> Answer<Empty> {
        let VolumeAt { volume_id, path } = request.get_ref();
        let target = absolute("target_path", path)?;
        self.carry_out(volume_id, |node, mut staged| async move {
            staged.unpublish(&node.0.place, &target).await
        })
        .await
    }

    async fn node_get_volume_stats(&self, request: Request<VolumeAt>) -> Answer<Stats> {
        let VolumeAt { volume_id, path } = request.into_inner();
        let target = PathBuf::from(required("volume_path", &path)?);
        let record = self.turn(&volume_id).await?.record.clone();
        let is_mounted = Mounts::read()
            .map_err(failed)?
            .top(&target)
            .is_some_and(|top| top.is_minfs);
        if !is_mounted || !record.targets.contains_key(&target) {
            return Err(Status::not_found(format!(
                "{volume_id} is not published at {path}"
            )));
        }
        let away = || Status::unavailable(format!("the mount of {} does not answer", record.path));
        let permit = self.0.statfs.clone().try_acquire_owned().map_err(|_| away())?;
        let space = timeout(
            WAIT,
            spawn_blocking(move || (rustix::fs::statvfs(&target), permit).0),
        )
        .await;
        let Ok(Ok(Ok(space))) = space else {
            return Err(away());
        };
        // What is free may be less than the rest of the quota.
        let used = self
            .0
            .place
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
        let (bytes, free) = (space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize);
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
