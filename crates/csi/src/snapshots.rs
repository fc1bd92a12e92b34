//! Implements volume snapshots. Each consists of a snapshot of the whole cluster, and an empty marker file in
//! `ROOT/.snapshots` whose attributes name the volume.
//!
//! Invariant: the snapshot and its marker are created atomically. A cluster snapshot without a marker was not created
//! by this driver, and the driver never deletes it.

use std::collections::HashMap;

use minfs_client::proto::path::CleanPath;
use minfs_client::proto::v1::{Create, CreateSnapshot};
use minfs_client::{AttributeChange, Client, Error, Kind, Moment, Node, Operation};
use tonic::Status;

use crate::proto::{ListSnapshotsRequest, ListSnapshotsResponse, Snapshot, SnapshotEntry};
use crate::request::{Result, directory, is_own, path_of, status, unless_missing};

/// The extended attributes of a marker file: the source volume's id, and its size in bytes.
const VOLUME: &str = "csi.volume";
const BYTES: &str = "csi.bytes";

/// The prefix of a pagination token. It is followed by the last id of the previous page.
const AFTER: &str = "after:";

pub(crate) struct Snapshots {
    client: Client,
    root: CleanPath,
    records: CleanPath,
}

fn snapshot(record: &Node, at: Moment) -> Snapshot {
    let text =
        |name| String::from_utf8_lossy(record.extended.get(name).map_or(&[], Vec::as_slice)).into_owned();
    let since_1970 = std::time::Duration::from_millis(at.unix_ms().unsigned_abs());
    Snapshot {
        size_bytes: text(BYTES).parse().unwrap_or(0),
        snapshot_id: record.name.clone(),
        source_volume_id: text(VOLUME),
        creation_time: Some((std::time::UNIX_EPOCH + since_1970).into()),
        ready_to_use: true,
    }
}

impl Snapshots {
    pub(crate) fn new(client: &Client, root: &CleanPath) -> Self {
        Snapshots {
            client: client.clone(),
            root: root.clone(),
            records: root.child(".snapshots"),
        }
    }

    async fn moments(&self) -> Result<HashMap<String, Moment>> {
        let all = self.client.snapshots().await.map_err(status)?.snapshots;
        Ok(all
            .into_iter()
            .map(|it| (it.name, Moment::of_change(it.at)))
            .collect())
    }

    pub(crate) async fn moment_of(&self, id: &str) -> Result<Option<Moment>> {
        Ok(self.moments().await?.remove(id))
    }

    async fn record(&self, id: &str) -> Result<Option<Node>> {
        if is_own(id) {
            self.client
                .find(&self.records.child_text(id))
                .await
                .map_err(status)
        } else {
            Ok(None)
        }
    }

    async fn find(&self, id: &str) -> Result<Option<(Snapshot, Moment)>> {
        let found = self.record(id).await?.zip(self.moment_of(id).await?);
        Ok(found.map(|(record, at)| (snapshot(&record, at), at)))
    }

    /// Returns the path and the moment at which the content of the snapshot `id` can be read.
    pub(crate) async fn content_of(&self, id: &str) -> Result<(CleanPath, Moment)> {
        let missing = || Status::not_found(format!("there is no snapshot {id:?}"));
        let (snapshot, at) = self.find(id).await?.ok_or_else(missing)?;
        Ok((path_of(&self.root, &snapshot.source_volume_id, None)?, at))
    }

    pub(crate) async fn create(&self, id: &str, volume: &str) -> Result<Snapshot> {
        if self.find(id).await?.is_none() {
            if self.record(id).await?.is_some() && self.moment_of(id).await?.is_none() {
                // The marker file exists, but its cluster snapshot was deleted. Remove the marker and start again.
                unless_missing(self.client.delete(&self.records.child_text(id), false).await)?;
            }
            let source = directory(&self.client, &path_of(&self.root, volume, None)?).await?;
            let extended = [
                (VOLUME.to_owned(), volume.into()),
                (BYTES.to_owned(), source.size.to_string().into()),
            ];
            let record = Operation::Create(Create {
                target: Some(self.records.child(id).as_str().into()),
                kind: Kind::File.into(),
                attributes: Some(AttributeChange {
                    set_extended: extended.into(),
                    ..AttributeChange::default()
                }),
                ..Create::default()
            });
            let at = Moment::PRESENT.number();
            let snapshot = Operation::CreateSnapshot(CreateSnapshot {
                name: id.to_owned(),
                at,
            });
            self.client
                .create_with_parents(self.records.as_str())
                .await
                .map_err(status)?;
            let client = self.client.with_snapshots_of(source.inode);
            match client.change_all(vec![snapshot, record]).await {
                Ok(_) => log::info!("created the snapshot {id} of {volume}"),
                Err(Error::AlreadyExists(_)) => (),
                Err(error) => return Err(status(error)),
            }
        }
        match self.find(id).await? {
            Some((snapshot, _)) if snapshot.source_volume_id == volume => Ok(snapshot),
            _ => Err(Status::already_exists(format!(
                "the snapshot {id} exists, and is not of {volume}"
            ))),
        }
    }

    pub(crate) async fn delete(&self, id: &str) -> Result<()> {
        if self.record(id).await?.is_some() {
            unless_missing(self.client.delete_snapshot(id).await)?;
            unless_missing(self.client.delete(&self.records.child_text(id), false).await)?;
            log::info!("deleted the snapshot {id}");
        } else if self.moment_of(id).await?.is_some() {
            let why = format!(
                "{} does not have {id}: delete it with `minfs snapshot delete`",
                self.records
            );
            return Err(Status::failed_precondition(why));
        }
        Ok(())
    }

    pub(crate) async fn list(&self, request: &ListSnapshotsRequest) -> Result<ListSnapshotsResponse> {
        let after = match request.starting_token.as_str() {
            "" => "",
            token => token
                .strip_prefix(AFTER)
                .ok_or_else(|| Status::aborted("starting_token is not valid"))?,
        };
        let most = usize::try_from(request.max_entries)
            .map_err(|_| Status::invalid_argument("max_entries is negative"))?;
        let records = match request.snapshot_id.as_str() {
            "" => unless_missing(self.client.list(self.records.as_str()).await)?.unwrap_or_default(),
            id => Vec::from_iter(self.record(id).await?),
        };
        let moments = self.moments().await?;
        let all = records.iter().filter(|record| record.name.as_str() > after);
        let mut all = all
            .filter_map(|record| Some(snapshot(record, *moments.get(&record.name)?)))
            .filter(|it| ["", it.source_volume_id.as_str()].contains(&request.source_volume_id.as_str()));
        let page = Vec::from_iter(all.by_ref().take(if most == 0 { usize::MAX } else { most }));
        let last = page.last().filter(|_| all.next().is_some());
        Ok(ListSnapshotsResponse {
            next_token: last
                .map(|it| format!("{AFTER}{}", it.snapshot_id))
                .unwrap_or_default(),
            entries: page
                .into_iter()
                .map(|it| SnapshotEntry { snapshot: Some(it) })
                .collect(),
        })
    }
}
