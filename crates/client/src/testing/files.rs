//! The test MetaServers' service for files and directories, `minfs.v1`.

use futures::stream::{self, BoxStream, StreamExt};
use minfs_proto::refusals;
use minfs_proto::v1::file_system_server::FileSystem;
use minfs_proto::v1::operation::Operation;
use minfs_proto::v1::operation_result::Result as Outcome;
use minfs_proto::v1::*;
use tonic::{Request, Response, Status};

use super::{Answer, Handler, unknown_outcome};

/// The names in one page of a listing.
const PAGE: usize = 1000;

/// The files in one answer of `LocateEach`.
const LOCATED: usize = 10;

/// The name of an operation as an RPC, and the path that it is about.
fn described(operation: &Operation) -> (&'static str, String) {
    let path = |target: &Option<Target>| {
        target
            .as_ref()
            .map_or(String::new(), |target| target.path.clone())
    };
    match operation {
        Operation::Create(create) => ("Create", path(&create.target)),
        Operation::Delete(delete) => ("Delete", path(&delete.target)),
        Operation::Rename(rename) => ("Rename", path(&rename.from)),
        Operation::SetAttributes(set) => ("SetAttributes", path(&set.target)),
        Operation::SetRules(set) => ("SetRules", path(&set.target)),
        Operation::SetReplicas(set) => ("SetReplicas", path(&set.target)),
        Operation::Copy(copy) => ("Copy", path(&copy.from)),
        Operation::Restore(restore) => ("Restore", path(&restore.from)),
        Operation::CreateSnapshot(create) => ("CreateSnapshot", create.name.clone()),
        Operation::DeleteSnapshot(delete) => ("DeleteSnapshot", delete.name.clone()),
        Operation::Allocate(allocate) => ("Allocate", path(&allocate.target)),
        Operation::Finalize(finalize) => ("Finalize", path(&finalize.target)),
        Operation::Put(put) => ("Put", path(&put.target)),
        Operation::Compose(compose) => ("Compose", path(&compose.target)),
        Operation::DeleteForever(delete) => ("DeleteForever", path(&delete.target)),
        Operation::Require(require) => ("Require", path(&require.target)),
        Operation::ForgetChange(forget) => ("ForgetChange", path(&forget.target)),
        Operation::Abandon(_) => ("Abandon", String::new()),
        Operation::MoveInside(moved) => ("MoveInside", path(&moved.target)),
        Operation::DeleteObject(delete) => ("DeleteObject", path(&delete.bucket)),
        Operation::DeleteVersion(delete) => ("DeleteVersion", path(&delete.bucket)),
    }
}

impl Handler {
    /// Carries out the operations of a request.
    fn perform(&self, request: &ChangeRequest, caller: &str) -> Result<ChangeResponse, Status> {
        let mut state = self.cluster.state();
        let before = request
            .atomic
            .then(|| (state.entries.clone(), state.past.clone()));
        let mut results = Vec::new();
        for message in &request.operations {
            let operation = message.operation.as_ref().unwrap();
            let result = match state.perform(operation, caller) {
                Ok(outcome) => outcome,
                Err(status) if request.operations.len() == 1 || request.atomic => {
                    if let Some(before) = before {
                        (state.entries, state.past) = before;
                    }
                    return Err(status);
                }
                Err(status) => Outcome::Refusal(refusal(&status)),
            };
            results.push(OperationResult { result: Some(result) });
        }
        Ok(ChangeResponse { results })
    }

    fn located(&self, asked: &LocateRequest) -> Result<LocateResponse, Status> {
        let state = self.cluster.state();
        let (path, entry) = state.find(&asked.target.clone().unwrap_or_default(), asked.at, true)?;
        if entry.node.kind() == Kind::Directory {
            return Err(refusals::is_a_directory(path).into());
        }
        Ok(LocateResponse {
            node: Some(entry.node),
            blocks: entry.blocks,
            block_size: state.block_size as u64,
            replication: state.replication as u32,
            ..LocateResponse::default()
        })
    }
}

fn refusal(status: &Status) -> Refusal {
    Refusal::new(status.code(), status.message().to_owned())
}

#[tonic::async_trait]
impl FileSystem for Handler {
    /// This cluster is open.
    async fn renew_ticket(&self, request: Request<Block>) -> Answer<Block> {
        Ok(Response::new(request.into_inner()))
    }

    /// Recorded under the name of its first operation.
    async fn change(&self, request: Request<ChangeRequest>) -> Answer<ChangeResponse> {
        let asked = request.get_ref();
        let first = asked
            .operations
            .first()
            .and_then(|message| message.operation.as_ref());
        let is_put =
            |message: &minfs_proto::v1::Operation| matches!(message.operation, Some(Operation::Put(_)));
        if asked.operations.iter().any(is_put) && !self.cluster.state().takes_contents {
            return Err(Status::invalid_argument("an operation is empty"));
        }
        let (rpc, path) = described(first.ok_or_else(|| Status::invalid_argument("no operations"))?);
        let user = request.metadata().get("minfs-user");
        let caller = user.map_or(String::new(), |user| user.to_str().unwrap().to_owned()) + "@127.0.0.1";
        let (id, lost) = self.enter(rpc, &path, request.metadata()).await?;
        let known = id
            .as_ref()
            .and_then(|id| self.cluster.state().answers.get(id).cloned());
        let answer = match known {
            Some(answer) => answer,
            None => {
                let answer = self.perform(asked, &caller);
                let answer = answer.map_err(|status| (status.code(), status.message().to_string()));
                if let Some(id) = id {
                    self.cluster.state().answers.insert(id, answer.clone());
                }
                answer
            }
        };
        match lost {
            true => Err(unknown_outcome()),
            false => answer
                .map(Response::new)
                .map_err(|(code, message)| Refusal::new(code, message).into()),
        }
    }

    async fn stat(&self, request: Request<StatRequest>) -> Answer<Node> {
        let asked = request.get_ref();
        let target = asked.target.clone().unwrap_or_default();
        self.enter("Stat", &target.path, request.metadata()).await?;
        let found = self.cluster.state().find(&target, asked.at, !asked.keep_link)?;
        Ok(Response::new(found.1.node))
    }

    type ListStream = BoxStream<'static, Result<ListPage, Status>>;

    async fn list(&self, request: Request<ListRequest>) -> Answer<Self::ListStream> {
        let asked = request.get_ref();
        let target = asked.target.clone().unwrap_or_default();
        self.enter("List", &target.path, request.metadata()).await?;
        let mut nodes = self.cluster.state().list(&target, asked.at)?;
        nodes.retain(|node| node.name.starts_with(&asked.prefix) && node.name > asked.after);
        let mut pages: Vec<Result<ListPage, Status>> = nodes
            .chunks(PAGE)
            .map(|nodes| {
                Ok(ListPage {
                    nodes: nodes.to_vec(),
                })
            })
            .collect();
        // The past has pages without names.
        pages.insert(0, Ok(ListPage::default()));
        if self.behaviour().breaks_listings && pages.len() > 2 {
            pages.truncate(2);
            pages.push(Err(Status::unavailable("stopped")));
        }
        Ok(Response::new(stream::iter(pages).boxed()))
    }

    async fn locate(&self, request: Request<LocateRequest>) -> Answer<LocateResponse> {
        let asked = request.get_ref();
        let target = asked.target.clone().unwrap_or_default();
        self.enter("Locate", &target.path, request.metadata()).await?;
        self.located(asked).map(Response::new)
    }

    /// Answers for [`LOCATED`] files at most.
    async fn locate_each(&self, request: Request<LocateEachRequest>) -> Answer<LocateEachResponse> {
        let files = &request.get_ref().files;
        self.enter("LocateEach", "", request.metadata()).await?;
        let results = files.iter().take(LOCATED).map(|asked| {
            let result = match self.located(asked) {
                Ok(located) => locate_result::Result::Located(located),
                Err(status) => locate_result::Result::Refusal(refusal(&status)),
            };
            LocateResult { result: Some(result) }
        });
        Ok(Response::new(LocateEachResponse {
            results: results.collect(),
        }))
    }

    /// As a server that answers with all blocks.
    async fn locate_page(&self, _: Request<LocatePageRequest>) -> Answer<LocatePageResponse> {
        Err(Status::unimplemented("LocatePage"))
    }

    type HistoryStream = BoxStream<'static, Result<HistoryPage, Status>>;

    async fn history(&self, request: Request<HistoryRequest>) -> Answer<Self::HistoryStream> {
        let asked = request.get_ref();
        let target = asked.target.clone().unwrap_or_default();
        self.enter("History", &target.path, request.metadata()).await?;
        let state = self.cluster.state();
        let versions = match asked.deleted {
            true => state.deleted(&target)?,
            false => state.history(&target)?,
        };
        let page = Ok(HistoryPage { versions });
        Ok(Response::new(stream::iter([page]).boxed()))
    }

    async fn list_snapshots(&self, _: Request<ListSnapshotsRequest>) -> Answer<ListSnapshotsResponse> {
        let state = self.cluster.state();
        let snapshots = state.snapshots.iter().map(|(name, at)| Snapshot {
            name: name.clone(),
            at: *at,
        });
        Ok(Response::new(ListSnapshotsResponse {
            holding_space: Vec::new(),
            snapshots: snapshots.collect(),
            horizon: state.horizon,
        }))
    }

    async fn list_objects(&self, _: Request<ListObjectsRequest>) -> Answer<ListObjectsResponse> {
        Err(Status::unimplemented("the test servers have no objects"))
    }

    async fn list_versions(&self, _: Request<ListObjectsRequest>) -> Answer<ListVersionsResponse> {
        Err(Status::unimplemented("the test servers have no objects"))
    }

    async fn stat_version(&self, _: Request<StatVersionRequest>) -> Answer<ObjectVersion> {
        Err(Status::unimplemented("the test servers have no objects"))
    }

    type WatchStream = BoxStream<'static, Result<WatchPage, Status>>;

    async fn watch(&self, _: Request<WatchRequest>) -> Answer<Self::WatchStream> {
        Err(Status::unimplemented("no client of the tests watches"))
    }
}
