//! A follower that grants every vote, and leaves the responses to appends to the test.

use futures::stream::BoxStream;
use minfs_daemon::connections::{ConnectionLimits, Grpc, Port, Routes};
use minfs_proto::raft as pb;
use minfs_proto::raft::raft_service_server::{RaftService, RaftServiceServer};
use openraft::raft::{VoteRequest, VoteResponse};
use tokio::net::TcpListener;
use tonic::{Request, Response, Status, Streaming};

use crate::admission::connection_limits;
use crate::channels::MAX_MESSAGE_BYTES;
use crate::convert::{FromProto, ToProto};
use crate::types::{Node, TypeConfig};

pub type Responses = BoxStream<'static, Result<pb::AppendResponse, Status>>;
type Answer<T> = Result<Response<T>, Status>;

pub trait FakeFollower: Send + Sync + 'static {
    /// Serves one stream of appends.
    fn respond(&self, requests: Streaming<pb::AppendRequest>) -> Responses;
}

/// Serves as a peer does, but without the admission layer that marks connections as verified.
pub async fn serve(name: &str, follower: impl FakeFollower) -> Node {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let raft_addr = listener.local_addr().unwrap().to_string();
    let service = RaftServiceServer::new(Service(Box::new(follower)));
    let routes = Routes::default().with(service.max_decoding_message_size(MAX_MESSAGE_BYTES));
    let limits = ConnectionLimits {
        verify_timeout: None,
        ..connection_limits(100)
    };
    let grpc = Grpc::new(minfs_security::Tls::off(), routes, limits);
    let port = Port::new("raft", listener, 100, &Default::default());
    tokio::spawn(port.serve(grpc, Box::pin(std::future::pending())));
    super::node_at(name, raft_addr)
}

struct Service(Box<dyn FakeFollower>);

#[tonic::async_trait]
impl RaftService for Service {
    type AppendStreamStream = Responses;

    async fn append_stream(&self, request: Request<Streaming<pb::AppendRequest>>) -> Answer<Responses> {
        Ok(Response::new(self.0.respond(request.into_inner())))
    }

    async fn vote(&self, request: Request<pb::VoteRequest>) -> Answer<pb::VoteResponse> {
        let request: VoteRequest<TypeConfig> = FromProto::from_proto(request.into_inner()).unwrap();
        let granted = VoteResponse::<TypeConfig>::new(request.vote, None, true);
        Ok(Response::new(granted.to_proto()))
    }

    async fn pre_vote(&self, request: Request<pb::VoteRequest>) -> Answer<pb::VoteResponse> {
        self.vote(request).await
    }

    async fn install_snapshot(
        &self,
        _: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Answer<pb::SnapshotResponse> {
        Err(Status::unimplemented("install_snapshot"))
    }

    async fn transfer_leader(
        &self,
        _: Request<pb::TransferLeaderRequest>,
    ) -> Answer<pb::TransferLeaderResponse> {
        Err(Status::unimplemented("transfer_leader"))
    }
}
