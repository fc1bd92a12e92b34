//! The gRPC service `minfs.v1.FileSystem`, which the Rust client and all programs built on it call.
//!
//! Begin at `FileService` below, which passes each RPC to one of these modules:
//!
//! - `changes` carries out operations that change the namespace.
//! - `reads` stats and lists entries, in the present or at an earlier moment.
//! - `timeline` lists the versions of a path, and `history` the records of a name, and the snapshots.
//! - `searches` plans erasures and measures the history.
//! - `locations` finds the blocks of files, `readable` describes each block for its reader, and `tickets` renews the
//!   permission to access a block.
//! - `objects` lists directories the way an object store does.
//! - `watch` streams changes.
//! - `sessions` serves mounts.

use std::sync::Arc;

use minfs_daemon::observability::calls::Operation;
use minfs_proto::v1::file_system_server::FileSystem;
use minfs_proto::v1::*;
use minfs_state::domain::command;
use minfs_state::encoding::DecodeError;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::backend::Backend;
use super::status::{Failure, code_of};

mod beginning;
mod changes;
mod history;
mod locations;
mod objects;
mod operations;
mod pages;
mod readable;
mod reads;
mod restores;
mod searches;
mod sessions;
mod tickets;
mod timeline;
mod watch;

pub(super) use operations::OPERATIONS;
pub(super) use reads::block;

/// The implementation of the gRPC service `minfs.v1.FileSystem`.
#[derive(Clone)]
pub(super) struct FileService(pub(super) Arc<Backend>);

/// Reports an undecodable part of a request to the client as an invalid argument.
impl From<DecodeError> for Failure {
    fn from(error: DecodeError) -> Self {
        command::Refusal::invalid_argument(error.to_string()).into()
    }
}

/// Converts the refusal of one operation in a request into its protobuf form.
fn refused(refusal: command::Refusal) -> Refusal {
    Refusal::new(code_of(refusal.kind), refusal.message)
}

#[tonic::async_trait]
impl FileSystem for FileService {
    async fn change(&self, request: Request<ChangeRequest>) -> Result<Response<ChangeResponse>, Status> {
        if let Some(operation) = request.extensions().get::<Operation>()
            && let Some(kind) = operations::kind_of(request.get_ref())
        {
            operation.set(kind);
        }
        let (call, message) = self.0.accept(request);
        let memory = operations::memory_for(message.operations.iter(), self.0.settings.block_size);
        let _memory = self
            .0
            .reserve(&call, memory)
            .map_err(|failure| self.0.status(failure, call.is_from_old_client))?;
        self.0
            .respond(&call, changes::change(&self.0, &call, message).await)
    }

    async fn change_in_session(
        &self,
        request: Request<SessionRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let (call, message) = self.0.accept(request);
        let operations = message.steps.iter().filter_map(|step| step.operation.as_ref());
        let memory = operations::memory_for(operations, self.0.settings.block_size);
        let _memory = self
            .0
            .reserve(&call, memory)
            .map_err(|failure| self.0.status(failure, call.is_from_old_client))?;
        self.0
            .respond(&call, sessions::change(&self.0, &call, message).await)
    }

    async fn renew_session(
        &self,
        request: Request<RenewSessionRequest>,
    ) -> Result<Response<RenewSessionResponse>, Status> {
        let (mut call, message) = self.0.accept(request);
        if message.waits {
            call.expect_slow();
        }
        self.0
            .respond(&call, sessions::renew(&self.0, &call, message).await)
    }

    async fn locate_patched(&self, request: Request<Block>) -> Result<Response<Block>, Status> {
        self.0.dispatch(request, readable::locate_patched).await
    }

    async fn stat(&self, request: Request<StatRequest>) -> Result<Response<Node>, Status> {
        self.0.dispatch(request, reads::stat).await
    }

    type ListStream = BoxStream<ListPage>;

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<Self::ListStream>, Status> {
        let (call, message) = self.0.accept(request);
        self.0.respond(&call, reads::list(&self.0, &call, message).await)
    }

    async fn locate(&self, request: Request<LocateRequest>) -> Result<Response<LocateResponse>, Status> {
        let (call, message) = self.0.accept(request);
        self.0
            .respond_encoded(&call, locations::locate(&self.0, &call, message).await)
    }

    async fn locate_each(
        &self,
        request: Request<LocateEachRequest>,
    ) -> Result<Response<LocateEachResponse>, Status> {
        let (call, message) = self.0.accept(request);
        self.0
            .respond_encoded(&call, locations::locate_each(&self.0, &call, message).await)
    }

    async fn locate_page(
        &self,
        request: Request<LocatePageRequest>,
    ) -> Result<Response<LocatePageResponse>, Status> {
        self.0.dispatch(request, locations::locate_page).await
    }

    async fn renew_ticket(&self, request: Request<Block>) -> Result<Response<Block>, Status> {
        self.0.dispatch(request, tickets::renew_ticket).await
    }

    type HistoryStream = BoxStream<HistoryPage>;

    async fn history(
        &self,
        request: Request<HistoryRequest>,
    ) -> Result<Response<Self::HistoryStream>, Status> {
        let (call, message) = self.0.accept(request);
        self.0
            .respond(&call, history::history(&self.0, &call, message).await)
    }

    type TimelineStream = BoxStream<HistoryPage>;

    async fn timeline(
        &self,
        request: Request<TimelineRequest>,
    ) -> Result<Response<Self::TimelineStream>, Status> {
        let (call, message) = self.0.accept(request);
        self.0
            .respond(&call, timeline::timeline(&self.0, &call, message).await)
    }

    async fn list_snapshots(
        &self,
        request: Request<ListSnapshotsRequest>,
    ) -> Result<Response<ListSnapshotsResponse>, Status> {
        let (call, _) = self.0.accept(request);
        self.0.respond(&call, history::snapshots(&self.0, &call).await)
    }

    type PlanErasureStream = BoxStream<ErasurePage>;

    async fn plan_erasure(
        &self,
        request: Request<PlanErasureRequest>,
    ) -> Result<Response<Self::PlanErasureStream>, Status> {
        let (call, message) = self.0.accept(request);
        self.0
            .respond(&call, searches::plan_erasure(&self.0, &call, message).await)
    }

    type MeasureHistoryStream = BoxStream<HistorySizePage>;

    async fn measure_history(
        &self,
        request: Request<MeasureHistoryRequest>,
    ) -> Result<Response<Self::MeasureHistoryStream>, Status> {
        let (call, message) = self.0.accept(request);
        self.0
            .respond(&call, searches::measure_history(&self.0, &call, message).await)
    }

    async fn list_objects(
        &self,
        request: Request<ListObjectsRequest>,
    ) -> Result<Response<ListObjectsResponse>, Status> {
        self.0.dispatch(request, objects::list_objects).await
    }

    async fn list_versions(
        &self,
        request: Request<ListObjectsRequest>,
    ) -> Result<Response<ListVersionsResponse>, Status> {
        self.0.dispatch(request, objects::list_versions).await
    }

    async fn stat_version(
        &self,
        request: Request<StatVersionRequest>,
    ) -> Result<Response<ObjectVersion>, Status> {
        self.0.dispatch(request, objects::stat_version).await
    }

    type WatchStream = BoxStream<WatchPage>;

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let (call, message) = self.0.accept(request);
        self.0.respond(&call, watch::watch(&self.0, &call, message).await)
    }
}
