//! The calls that the test MetaServers answer. All others are `UNIMPLEMENTED`.

use futures::{FutureExt, stream};
use minfs_proto::admin::*;
use minfs_proto::dfs::*;
use minfs_proto::errors::refusals;
use minfs_proto::transport::codec::ContractCodec;
use minfs_proto::transport::metadata;
use minfs_proto::v1::operation::Operation;
use minfs_proto::v1::operation_result::Result as Outcome;
use minfs_proto::v1::*;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::{Request, Response, Status};

use super::Handler;
use super::state::State;

/// The largest request in bytes, as at the real servers.
const MAX_REQUEST: usize = 4 << 20;

/// The number of names in one page of a listing. `LOCATED` is the number of files in one `LocateEach` response.
const PAGE: usize = 1000;
const LOCATED: usize = 10;

/// Dispatches a request. Each arm gives the name of a call, its request type, optionally the path to record for it, and
/// its response. Calls without such a path are not recorded, and get no injected faults.
macro_rules! calls {
    ($handler:ident, $request:ident, $state:ident; $($rpc:literal, $it:tt: $Q:ty $(, $about:expr)? => $answer:expr;)*) => {
        match $request.uri().path().rsplit('/').next().unwrap_or_default() {
            $($rpc => serve($request, async |request: Request<$Q>| {
                let $it = request.get_ref();
                $($handler.enter($rpc, &$about, request.metadata()).await?;)?
                #[allow(unused)]
                let $state = &mut *$handler.cluster.state();
                Ok(vec![Ok($answer)])
            }).await,)*
            "Change" => serve($request, async |request| $handler.change(request).await).await,
            "List" => serve($request, async |request| $handler.list(request).await).await,
            _ => Status::unimplemented("only real servers know this call").into_http(),
        }
    };
}

impl Handler {
    pub(super) async fn answer(self, request: http::Request<Body>) -> http::Response<Body> {
        let unprepared = || Status::unimplemented("no answer is prepared");
        calls! { self, request, state;
            "Stat", it: StatRequest, self.path(&it.target) => state.get(&it.target)?.0;
            "Locate", it: LocateRequest, self.path(&it.target) => locate(state, it)?;
            "LocatePage", it: LocatePageRequest, self.path(&it.target) => locate_page(state, it)?;
            "LocateEach", it: LocateEachRequest, "" => locate_each(state, it);

            // These calls imitate the earlier Go server, which returns no MD5 and lists DataServers at `0.0.0.0`.
            "GetNodeInfo", it: GetNodeInfoRequest, it.path => GetNodeInfoResponse {
                stat_info: Some(stat_info(it.path.clone(), &state.find(&it.path)?.0)),
            };
            "ListDirectory", it: ListDirectoryRequest, it.path => {
                let child = |node: &Node| stat_info(format!("{}/{}", it.path.trim_end_matches('/'), node.name), node);
                ListDirectoryResponse { nodes: state.list(&it.path)?.iter().map(child).collect() }
            };
            "GetBlockLocations", it: GetBlockLocationsRequest, it.path => GetBlockLocationsResponse {
                block_locations: state.find(&it.path)?.1.iter().map(block_locations).collect(),
                ..Default::default()
            };

            "GetNodeStatus", _: GetNodeStatusRequest => self.behaviour().status.clone().ok_or_else(unprepared)?;
            "VerifyState", _: VerifyStateRequest => self.behaviour().verification.clone().ok_or_else(unprepared)?;
            "GetUpkeep", _: GetUpkeepRequest, "" => state.upkeep.clone();
            "GetFaultTolerance", _: GetFaultToleranceRequest => GetFaultToleranceResponse {
                known: true,
                summary: "The mock survives no failure.".to_owned(),
                ..Default::default()
            };
            "CheckStop", it: CheckStopRequest, it.node => state.stop.clone();
            "ChangeMembers", it: ChangeMembersRequest, format!("+{} -{}", it.add, it.remove) => ChangeMembersResponse {};
            "ChangeDataServer", it: ChangeDataServerRequest, it.data_server => ChangeDataServerResponse {
                id: data_server(state, &it.data_server)?.id.clone(),
            };
            "AdmitDataServer", it: AdmitDataServerRequest, it.data_server => {
                data_server(state, &it.data_server)?.not_admitted = false;
                AdmitDataServerResponse {}
            };
            "AllowMassDelete", _: AllowMassDeleteRequest, "" => AllowMassDeleteResponse {
                blocks: std::mem::take(&mut state.held_back),
            };
            "CheckFiles", it: CheckFilesRequest, it.path => {
                let mut page = state.pages.get(&it.after).ok_or_else(|| Status::not_found(&it.path))?.clone();
                page.problems.truncate(it.max_problems as usize);
                page
            };
            "GetClusterInfo", _: GetClusterInfoRequest, "" => GetClusterInfoResponse {
                cluster_info: Some(state.cluster.clone()),
            };
            "GetLeader", _: GetLeaderRequest, "" => GetLeaderResponse {
                leader: state.leader.clone(),
                followers: state.cluster.slave_meta_server.clone(),
            };
            "GetReplicationInfo", it: GetReplicationInfoRequest, it.path => match state.find(&it.path) {
                Ok((node, _)) if node.kind() == Kind::Directory => Err(refusals::not_a_file(&it.path))?,
                _ => state.replication_info.clone(),
            };
        }
    }

    fn path(&self, target: &Option<Target>) -> String {
        self.cluster.state().path(target)
    }

    /// Handles a `Change` request, and records it under the name of its first operation. A repeated request id gets the
    /// stored response.
    async fn change(&self, request: Request<ChangeRequest>) -> Answers<ChangeResponse> {
        let ChangeRequest {
            operations, atomic, ..
        } = request.get_ref();
        let operations = Vec::from_iter(operations.iter().flat_map(|it| &it.operation));
        if operations.iter().any(|it| matches!(it, Operation::Put(_))) && !self.cluster.state().takes_contents
        {
            return Err(refusals::no_inline_write().into());
        }
        let (rpc, target) = described(operations[0]);
        let lost = self.enter(rpc, &self.path(target), request.metadata()).await?;
        let id = request
            .metadata()
            .get(metadata::REQUEST_ID)
            .unwrap()
            .to_str()
            .unwrap();
        let mut state = self.cluster.state();
        let answer = state.answers.get(id).cloned().unwrap_or_else(|| {
            let results = operations
                .iter()
                .map(|it| match state.perform(it, described(it).1) {
                    Err(status) if operations.len() > 1 && !atomic => Ok(Outcome::Refusal(refusal(&status))),
                    outcome => outcome,
                });
            let results = results.map(|it| it.map(|it| OperationResult { result: Some(it) }));
            results
                .collect::<Result<_, _>>()
                .map(|results| ChangeResponse { results })
        });
        state.answers.insert(id.to_owned(), answer.clone());
        lost.map_or(answer, Err).map(|answer| vec![Ok(answer)])
    }

    async fn list(&self, request: Request<ListRequest>) -> Answers<ListPage> {
        let asked = request.get_ref();
        let path = self.path(&request.get_ref().target);
        self.enter("List", &path, request.metadata()).await?;
        let mut nodes = self.cluster.state().list(&path)?;
        nodes.retain(|node| node.name.starts_with(&asked.prefix) && node.name > asked.after);
        // Start with an empty page, as real servers may send when they list a past moment.
        let mut pages = vec![Ok(ListPage::default())];
        pages.extend(nodes.chunks(PAGE).map(|it| {
            Ok(ListPage {
                nodes: it.to_vec(),
                ..ListPage::default()
            })
        }));
        if self.behaviour().breaks_listings && pages.len() > 2 {
            pages.splice(2.., [Err(Status::unavailable("stopped"))]);
        }
        Ok(pages)
    }
}

/// The messages of a response. Unary calls use this type, too, because on the wire they equal a stream with one
/// message.
type Answers<A> = Result<Vec<Result<A, Status>>, Status>;

async fn serve<Q, A, F>(
    request: http::Request<Body>,
    answer: impl Fn(Request<Q>) -> F,
) -> http::Response<Body>
where
    Q: Message + Default + 'static,
    A: Message + 'static,
    F: Future<Output = Answers<A>>,
{
    let stream = |answers: Answers<A>| answers.map(stream::iter).map(Response::new);
    let service = tower::service_fn(|request| answer(request).map(stream));
    let mut grpc = Grpc::new(ContractCodec::<A, Q>::default()).max_decoding_message_size(MAX_REQUEST);
    grpc.server_streaming(service, request).await
}

/// Returns the name and the target of an operation.
fn described(operation: &Operation) -> (&'static str, &Option<Target>) {
    match operation {
        Operation::Create(it) => ("Create", &it.target),
        Operation::Delete(it) => ("Delete", &it.target),
        Operation::SetAttributes(it) => ("SetAttributes", &it.target),
        Operation::Allocate(it) => ("Allocate", &it.target),
        Operation::Finalize(it) => ("Finalize", &it.target),
        Operation::Put(it) => ("Put", &it.target),
        Operation::Compose(it) => ("Compose", &it.target),
        Operation::Abandon(_) => ("Abandon", &None),
        _ => ("Change", &None),
    }
}

fn refusal(status: &Status) -> Refusal {
    Refusal::new(status.code(), status.message().to_owned())
}

fn locate(state: &mut State, asked: &LocateRequest) -> Result<LocateResponse, Status> {
    let (node, blocks) = state.get(&asked.target)?;
    Ok(LocateResponse {
        node: Some(node),
        blocks,
        block_size: state.block_size as u64,
        replication: state.replication as u32,
        ..LocateResponse::default()
    })
}

/// Returns all blocks as one page, unless the file has changed.
fn locate_page(state: &mut State, asked: &LocatePageRequest) -> Result<LocatePageResponse, Status> {
    let (node, blocks) = state.get(&asked.target)?;
    if node.version != asked.version {
        return Err(refusals::other_version_required(&node.name).into());
    }
    Ok(LocatePageResponse {
        blocks,
        ..LocatePageResponse::default()
    })
}

fn locate_each(state: &mut State, asked: &LocateEachRequest) -> LocateEachResponse {
    let results = asked.files.iter().take(LOCATED).map(|file| LocateResult {
        result: Some(match locate(state, file) {
            Ok(located) => locate_result::Result::Located(located),
            Err(status) => locate_result::Result::Refusal(refusal(&status)),
        }),
    });
    let results = results.collect();
    LocateEachResponse { results }
}

fn data_server<'a>(state: &'a mut State, name: &str) -> Result<&'a mut DataServerUpkeep, Status> {
    let found = state
        .upkeep
        .data_servers
        .iter_mut()
        .find(|it| it.id == name || it.addr == name);
    found.ok_or_else(|| Status::not_found(format!("no DataServer {name}")))
}

fn stat_info(path: String, node: &Node) -> StatInfo {
    let is_directory = node.kind() == Kind::Directory;
    StatInfo {
        path,
        size: node.size as i64,
        mtime: node.mtime_ms,
        r#type: if is_directory {
            FileType::Directory
        } else {
            FileType::File
        }
        .into(),
        ..StatInfo::default()
    }
}

fn block_locations(block: &Block) -> BlockLocations {
    let locations = block
        .locations
        .iter()
        .map(|it| it.replace("127.0.0.1", "0.0.0.0"));
    BlockLocations {
        block_id: block.id,
        locations: locations.collect(),
        ..BlockLocations::default()
    }
}
