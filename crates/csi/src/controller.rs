//! The CSI controller service, which creates, expands and deletes volumes. It keeps all its durable state in the MinFS
//! cluster.
//!
//! Invariant: a volume appears atomically, together with its quota and its initial content.

use std::sync::Arc;
use std::time::Duration;

use minfs_client::proto::path::CleanPath;
use minfs_client::proto::v1::{Create, SetRules};
use minfs_client::{AttributeChange, Client, Error, Kind, Moment, Node, Operation, Quota};
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

use crate::copies::{Copies, Copy};
use crate::proto::content_source::Source;
use crate::proto::*;
use crate::request::{
    CsiResult, Result, capabilities, check_parameters, directory, id_of, is_own, options_of, path_of,
    required, signed, status, unless_missing,
};
use crate::snapshots::Snapshots;

/// The extended attribute that marks a directory as a volume of this driver, and records the snapshot or volume that it
/// was created from.
const SOURCE: &str = "csi.source";

/// The timeout for requests to the cluster. It is shorter than the 10 s that the provisioner and the resizer allow for
/// a call, so that a claim's events show the real error instead of "deadline exceeded".
const ANSWER_WITHIN: Duration = Duration::from_secs(6);

pub(crate) struct Controller {
    client: Client,
    root: CleanPath,
    snapshots: Snapshots,
    copies: Arc<Copies>,
    /// Serializes expansions, because two concurrent ones could end with the smaller quota.
    expanding: Mutex<()>,
}

/// Returns the quota in bytes for a requested capacity range, or `None` if no size was requested.
fn bytes_of(range: Option<CapacityRange>) -> Result<Option<u64>> {
    let CapacityRange {
        required_bytes: least,
        limit_bytes: most,
    } = range.unwrap_or_default();
    if least < 0 || most < 0 || (1..least).contains(&most) {
        return Err(Status::invalid_argument(format!(
            "no size is from {least} to {most} bytes"
        )));
    }
    Ok([least, most]
        .into_iter()
        .find(|bytes| *bytes > 0)
        .map(i64::unsigned_abs))
}

fn fits(quota: Option<u64>, range: Option<CapacityRange>) -> bool {
    let CapacityRange {
        required_bytes,
        limit_bytes,
    } = range.unwrap_or_default();
    let bytes = quota.map_or(i64::MAX, signed);
    bytes >= required_bytes && (limit_bytes == 0 || bytes <= limit_bytes)
}

fn quota_of(volume: &Node) -> Option<u64> {
    volume.quota?.bytes
}

impl Controller {
    pub(crate) fn start(client: Client, root: CleanPath) -> Self {
        let client = client.linearizable();
        Controller {
            snapshots: Snapshots::new(&client, &root),
            copies: Copies::start(&client, &root),
            expanding: Mutex::new(()),
            client: client.with_timeout(client.timeout().min(ANSWER_WITHIN)),
            root,
        }
    }

    /// Creates the volume `id`, unless it already exists.
    async fn make(&self, id: &str, bytes: Option<u64>, source: Option<&Source>, origin: &str) -> Result<()> {
        let path = self.root.child(id);
        let mut attributes = AttributeChange {
            set_extended: [(SOURCE.to_owned(), origin.into())].into(),
            ..AttributeChange::default()
        };
        let quota = Quota { bytes, files: None };
        let (from, at) = match source {
            Some(Source::Snapshot(Id { id })) => {
                self.snapshots.content_of(required("snapshot_id", id)?).await?
            }
            Some(Source::Volume(Id { id })) => (path_of(&self.root, id, None)?, Moment::PRESENT),
            None => {
                // Make the volume writable by everyone, because a pod may run as any user.
                attributes.mode = Some(0o777);
                let create = Operation::Create(Create {
                    target: Some(path.as_str().into()),
                    kind: Kind::Directory.into(),
                    attributes: Some(attributes),
                    ..Create::default()
                });
                let limit = Operation::SetRules(SetRules {
                    target: Some(path.as_str().into()),
                    quota: Some(quota),
                    keeps_versions: None,
                });
                self.client
                    .create_with_parents(self.root.as_str())
                    .await
                    .map_err(status)?;
                return match self.client.change_all(vec![create, limit]).await {
                    Ok(_) | Err(Error::AlreadyExists(_)) => Ok(()),
                    Err(error) => Err(status(error)),
                };
            }
        };
        self.copies
            .make(Copy {
                id: id.to_owned(),
                from,
                at,
                quota,
                attributes,
            })
            .await
    }
}

#[tonic::async_trait]
impl controller_server::Controller for Controller {
    async fn controller_get_capabilities(&self, _: Request<Empty>) -> CsiResult<Capabilities> {
        // These numbers stand for the CSI capabilities CREATE_DELETE_VOLUME, CREATE_DELETE_SNAPSHOT, LIST_SNAPSHOTS,
        // CLONE_VOLUME and EXPAND_VOLUME.
        Ok(Response::new(capabilities(&[1, 5, 6, 7, 9])))
    }

    async fn create_volume(&self, request: Request<CreateVolumeRequest>) -> CsiResult<CreateVolumeResponse> {
        let request = request.into_inner();
        let id = id_of(required("name", &request.name)?);
        options_of(request.volume_capabilities.first())?;
        request
            .volume_capabilities
            .iter()
            .try_for_each(|it| options_of(Some(it)).map(drop))?;
        check_parameters(&request.parameters, &[])?;
        check_parameters(&request.mutable_parameters, &[])?;
        let bytes = bytes_of(request.capacity_range)?;
        let source = request
            .volume_content_source
            .as_ref()
            .and_then(|it| it.source.as_ref());
        let origin = match source {
            None => "nothing".to_owned(),
            Some(Source::Snapshot(Id { id })) => format!("snapshot {id}"),
            Some(Source::Volume(Id { id })) => format!("volume {id}"),
        };
        let path = self.root.child(&id);
        let volume = match self.client.find(path.as_str()).await.map_err(status)? {
            Some(volume) => volume,
            None => {
                self.make(&id, bytes, source, &origin).await?;
                log::info!("created {path} from {origin}");
                directory(&self.client, &path).await?
            }
        };
        let is_same = volume
            .extended
            .get(SOURCE)
            .is_some_and(|it| it == origin.as_bytes());
        if !is_same || !fits(quota_of(&volume), request.capacity_range) {
            return Err(Status::already_exists(format!(
                "{path} exists with another size or content"
            )));
        }
        let volume = Volume {
            capacity_bytes: quota_of(&volume).map_or(0, signed),
            volume_id: id,
            content_source: request.volume_content_source,
        };
        Ok(Response::new(CreateVolumeResponse { volume: Some(volume) }))
    }

    async fn delete_volume(&self, request: Request<Id>) -> CsiResult<Empty> {
        let id = required("volume_id", &request.get_ref().id)?;
        let kept = |path: &str| {
            Status::failed_precondition(format!(
                "the driver deletes only what it has made, and not {path}"
            ))
        };
        if id.starts_with('/') {
            return Err(kept(id));
        }
        if self.copies.makes(id) {
            return Err(Status::aborted(format!("the content of {id} is being copied")));
        }
        let path = self.root.child_text(id);
        if is_own(id)
            && let Some(volume) = self.client.find(&path).await.map_err(status)?
        {
            if !volume.extended.contains_key(SOURCE) {
                return Err(kept(&path));
            }
            unless_missing(self.client.delete(&path, true).await)?;
            log::info!("deleted {path}");
        }
        Ok(Response::new(Empty {}))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<ValidateRequest>,
    ) -> CsiResult<ValidateResponse> {
        let ValidateRequest {
            volume_id,
            volume_context,
            volume_capabilities,
            parameters,
        } = request.into_inner();
        if volume_capabilities.is_empty() {
            return Err(Status::invalid_argument("volume_capabilities is missing"));
        }
        directory(
            &self.client,
            &path_of(&self.root, &volume_id, Some(&volume_context))?,
        )
        .await?;
        let checked = volume_capabilities
            .iter()
            .try_for_each(|it| options_of(Some(it)).map(drop));
        let refusal = checked.and(check_parameters(&parameters, &[])).err();
        let confirmed = validate_response::Confirmed {
            volume_context,
            volume_capabilities,
            parameters,
        };
        Ok(Response::new(ValidateResponse {
            confirmed: refusal.is_none().then_some(confirmed),
            message: refusal.map(|it| it.message().to_owned()).unwrap_or_default(),
        }))
    }

    async fn controller_expand_volume(&self, request: Request<ExpandRequest>) -> CsiResult<ExpandResponse> {
        let request = request.into_inner();
        let path = path_of(&self.root, &request.volume_id, None)?;
        let wanted = bytes_of(request.capacity_range)?
            .ok_or_else(|| Status::invalid_argument("capacity_range is missing"))?;
        request
            .volume_capability
            .iter()
            .try_for_each(|it| options_of(Some(it)).map(drop))?;
        let _alone = self.expanding.lock().await;
        let mut quota = directory(&self.client, &path).await?.quota.unwrap_or_default();
        // A volume without a quota is unlimited, so it needs no change.
        if quota.bytes.is_some_and(|bytes| bytes < wanted) {
            quota.bytes = Some(wanted);
            self.client
                .set_quota(path.as_str(), quota)
                .await
                .map_err(status)?;
            log::info!("expanded {path} to {wanted} bytes");
        }
        let capacity_bytes = signed(quota.bytes.unwrap_or(wanted));
        Ok(Response::new(ExpandResponse { capacity_bytes }))
    }

    async fn create_snapshot(&self, request: Request<CreateSnapshotRequest>) -> CsiResult<SnapshotEntry> {
        let CreateSnapshotRequest {
            source_volume_id,
            name,
            parameters,
        } = request.get_ref();
        let id = id_of(required("name", name)?);
        check_parameters(parameters, &[])?;
        let snapshot = self
            .snapshots
            .create(&id, required("source_volume_id", source_volume_id)?)
            .await?;
        Ok(Response::new(SnapshotEntry {
            snapshot: Some(snapshot),
        }))
    }

    async fn delete_snapshot(&self, request: Request<Id>) -> CsiResult<Empty> {
        let id = required("snapshot_id", &request.get_ref().id)?;
        if self.copies.reads(self.snapshots.moment_of(id).await?) {
            return Err(Status::failed_precondition(format!(
                "a volume is being restored from {id}"
            )));
        }
        self.snapshots.delete(id).await?;
        Ok(Response::new(Empty {}))
    }

    async fn list_snapshots(
        &self,
        request: Request<ListSnapshotsRequest>,
    ) -> CsiResult<ListSnapshotsResponse> {
        self.snapshots.list(request.get_ref()).await.map(Response::new)
    }
}
