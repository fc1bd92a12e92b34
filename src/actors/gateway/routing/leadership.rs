//! Finds the leader, and forwards requests to it. A request is forwarded at most once, and keeps its deadline.

use std::time::{Duration, Instant};

use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::transport::metadata;
use minfs_security::{Channels, Role, Tls};
use minfs_state::domain::command::{Refusal, Subject};
use tokio::sync::watch;
use tokio::time::timeout_at;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::gateway::call::Call;
use crate::gateway::slow::Wait;
use crate::gateway::status::Failure;
use crate::raft_node::messages::{Leader, LeadershipChanged};

/// The maximum size of an answer that a follower relays from the leader, in bytes. It is limited because decoding
/// blocks a thread that other requests share. Old clients accept only 4 MiB anyway.
const MAX_FORWARDED_BYTES: usize = 8 << 20;

/// This node's view of who the leader is, and its connections to the other MetaServers.
pub(crate) struct Leadership {
    node_name: String,
    published: watch::Receiver<LeadershipChanged>,
    channels: Channels,
}

impl Leadership {
    /// Creates the view from `published`, the watch channel in which the Raft node publishes the current leader.
    pub fn new(node_name: String, tls: Tls, published: watch::Receiver<LeadershipChanged>) -> Self {
        let channels = Channels::new(tls, Role::MetaServer, |endpoint| {
            endpoint
                .connect_timeout(Duration::from_secs(1))
                // Keep-alive pings detect a leader that vanished without closing its connections, before many requests
                // pile up waiting for it.
                .http2_keep_alive_interval(Duration::from_secs(5))
                .keep_alive_timeout(Duration::from_secs(2))
        });
        Leadership {
            node_name,
            published,
            channels,
        }
    }

    /// Returns the current leader and term, as far as this node knows.
    pub fn current(&self) -> LeadershipChanged {
        self.published.borrow().clone()
    }

    /// Returns the leader to which the call must be forwarded, or `None` if this node is the leader.
    ///
    /// # Errors
    /// There is no leader, or the call was forwarded already.
    pub fn other_leader(&self, call: &Call) -> Result<Option<Leader>, Failure> {
        let current = self.current();
        if current.is_leader() {
            return Ok(None);
        }
        let is_other = |leader: &Leader| leader.node.name != self.node_name;
        match current.leader {
            Some(leader) if !call.is_forwarded() && is_other(&leader) => Ok(Some(leader)),
            leader => Err(Failure::NotLeader(leader)),
        }
    }

    /// Forwards a request of `MetaServerService` to the leader, together with the call's deadline and caller. Returns
    /// the leader's answer.
    pub async fn forward<T, R, F>(
        &self,
        call: &Call,
        leader: Leader,
        message: T,
        rpc: impl FnOnce(MetaServerServiceClient<Channel>, Request<T>) -> F,
    ) -> Result<R, Failure>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let client =
            |channel| MetaServerServiceClient::new(channel).max_decoding_message_size(MAX_FORWARDED_BYTES);
        self.forward_on(call, leader, message, |channel, request| {
            rpc(client(channel), request)
        })
        .await
    }

    /// Forwards a request of any gRPC service to the leader. `rpc` sends it over the given channel.
    pub async fn forward_on<T, R, F>(
        &self,
        call: &Call,
        leader: Leader,
        message: T,
        rpc: impl FnOnce(Channel, Request<T>) -> F,
    ) -> Result<R, Failure>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let Some(request) = self.request(call, message) else {
            return Err(Refusal::permission_denied("this call is not for DataServers").into());
        };
        let channel = match self.channels.get(&leader.node.grpc_addr) {
            Ok(channel) => channel,
            Err(error) => return Err(unreachable(leader, error.to_string())),
        };
        let _waiting = call.waits.begin(Wait::Leader);
        let answer = rpc(channel, request);
        match timeout_at(call.deadline.for_service().into(), answer).await {
            Ok(Ok(answer)) => Ok(answer.into_inner()),
            // The answer is too large to pass on. The client can ask the leader itself.
            Ok(Err(status)) if status.code() == Code::OutOfRange => Err(Failure::NotLeader(Some(leader))),
            Ok(Err(status)) if is_transport_error(&status) => {
                Err(unreachable(leader, status.message().to_owned()))
            }
            Ok(Err(status)) => Err(Failure::LeaderRefused(status)),
            Err(_) => Err(unreachable(leader, "no answer in time".to_owned())),
        }
    }

    /// Builds the request to forward, with headers that identify the original caller. Returns `None` if the caller's
    /// identity cannot be passed on.
    fn request<T>(&self, call: &Call, message: T) -> Option<Request<T>> {
        let mut request = Request::new(message);
        let time_left = call
            .deadline
            .for_actors()
            .saturating_duration_since(Instant::now());
        request.set_timeout(time_left);
        let headers = request.metadata_mut();
        let name = MetadataValue::try_from(self.node_name.as_str());
        headers.insert(
            metadata::FORWARDED,
            name.unwrap_or(MetadataValue::from_static("peer")),
        );
        if !call.served().is_empty()
            && let Ok(served) = MetadataValue::try_from(call.served())
        {
            headers.insert(metadata::SERVED, served);
        }
        let client = call.client_ip().map(|ip| MetadataValue::try_from(ip.to_string()));
        if let Some(Ok(client)) = client {
            headers.insert(metadata::PEER, client);
        }
        match &call.requester.subject {
            Subject::Anyone => {}
            Subject::DataServer => return None,
            Subject::User(credential) => {
                let (key, value) = match call.token() {
                    Some(token) => (metadata::TOKEN, token),
                    None => (metadata::USER, credential.user.as_str()),
                };
                headers.insert(key, MetadataValue::try_from(value).ok()?);
                if let Some(grants) = call.limiting_grants() {
                    headers.insert_bin(metadata::WITHIN, grants);
                }
                // Inside one `minfs server` without certificates, the leader trusts the user header only if this
                // process header accompanies it.
                if let Some(process) = call.process() {
                    headers.insert(metadata::PROCESS, process);
                }
            }
        }
        Some(request)
    }
}

/// Returns whether the status was produced locally or by a broken connection, and is therefore not the leader's answer.
/// A retry is then safe, because only repeatable requests are forwarded.
fn is_transport_error(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
        || matches!(
            status.code(),
            Code::Cancelled | Code::Unknown | Code::Internal | Code::DeadlineExceeded
        )
}

fn unreachable(leader: Leader, why: String) -> Failure {
    let leader = Box::new(leader);
    Failure::LeaderUnreachable { leader, why }
}
