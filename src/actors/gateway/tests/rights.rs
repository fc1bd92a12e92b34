//! Who may do what, as an attacker would try it: every call with every wrong identity, tokens beyond their limits, and users
//! who lose their rights while they are connected.

use std::path::Path;
use std::sync::Arc;

use minfs_daemon::observability::record::Recorder;
use minfs_proto::admin::user_change::Change;
use minfs_proto::admin::{
    AddKeyRequest, AdmitDataServerRequest, AllowMassDeleteRequest, ChangeDataServerRequest,
    ChangeMembersRequest, ChangeUserRequest, CheckFilesRequest, CheckStopRequest, GetKeyRequest,
    GetNodeStatusRequest, GetUpkeepRequest, Grant, ListUsersRequest, ReadStateRequest, UserChange,
    VerifyStateRequest,
};
use minfs_proto::v1::file_system_client::FileSystemClient;
use minfs_proto::{Rpc, v1};
use minfs_security::{Secrets, Token, TokenLimit};
use minfs_state::domain::access::rights::ADMIN;
use minfs_state::domain::command::{UserChange as DomainChange, UserOp};
use minfs_state::domain::state::Right;
use minfs_state::encoding::FORMAT;
use tonic::Request;

use super::*;
use crate::gateway::Security;
use crate::gateway::rights::{Rule, rule_of};

/// A secured gateway with the users `admin`, `anna` (writes `/a`), `bert` (reads `/a/b`) and `carl` (nothing).
struct Secured {
    rig: Rig,
    dir: tempfile::TempDir,
}

/// The credentials that a request presents.
#[derive(Clone, Debug)]
enum Shown {
    Nothing,
    /// A certificate: `user anna`.
    Identity(&'static str),
    /// The certificate of a gateway, and the user for whom it acts.
    ActingFor(&'static str),
    Token(String),
}

impl Secured {
    async fn start() -> Secured {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(Secrets::FILE), [7; 32]).unwrap();
        let security = Security {
            required: true,
            open: false,
            old_clients: None,
            secrets: Secrets::open(dir.path()).unwrap().map(Arc::new),
            record: Recorder::open(Some(&dir.path().join("record")), 0).unwrap(),
        };
        let rig = Rig::leading_with(|settings| settings.security = security).await;
        let mut ops = vec![Op::Upkeep(UpkeepOp::RaiseFormat { format: FORMAT })];
        for user in ["anna", "bert", "carl"] {
            let groups = Vec::new();
            ops.push(user_op(user, DomainChange::Add { uid: None, groups }));
        }
        ops.push(grant("anna", "/a", Right::Write));
        ops.push(grant("bert", "/a/b", Right::Read));
        for path in ["/a", "/a/b", "/a/b/c", "/a/x", "/secret", "/secret/d"] {
            ops.push(crate::testing::mkdir(path));
        }
        ops.extend(registrations(1..=3));
        rig.with(move |neighbour, _| neighbour.apply_ops(ops)).await;
        Secured { rig, dir }
    }

    fn request<T>(&self, shown: &Shown, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let headers = request.metadata_mut();
        match shown {
            Shown::Nothing => {}
            Shown::Identity(identity) => drop(headers.insert("test-identity", identity.parse().unwrap())),
            Shown::ActingFor(user) => {
                headers.insert("test-identity", "gateway console".parse().unwrap());
                headers.insert(metadata::USER, user.parse().unwrap());
            }
            Shown::Token(token) => drop(headers.insert(metadata::TOKEN, token.parse().unwrap())),
        }
        request
    }

    fn files(&self) -> FileSystemClient<Channel> {
        FileSystemClient::new(self.rig.channel.clone())
    }

    /// Makes a call about `path`. A new call must be added here, too.
    #[allow(deprecated)]
    async fn call(&self, shown: &Shown, rpc: Rpc, path: &str) -> Result<(), Status> {
        let path = path.to_owned();
        let target = Some(v1::Target {
            directory: 0,
            path: path.clone(),
        });
        let mut meta = self.rig.client.clone();
        let mut files = self.files();
        let mut admin = self.rig.admin();
        macro_rules! ask {
            ($client:ident.$method:ident($message:expr)) => {
                $client
                    .$method(self.request(shown, $message))
                    .await
                    .map(drop)
            };
        }
        /// Also reads the first message.
        macro_rules! ask_for_stream {
            ($client:ident.$method:ident($message:expr)) => {{
                let mut answer = $client
                    .$method(self.request(shown, $message))
                    .await?
                    .into_inner();
                answer.message().await.map(drop)
            }};
        }
        match rpc {
            Rpc::CreateNode => ask!(meta.create_node(creation(&format!("{path}/new"), 3))),
            Rpc::DeleteNode => ask!(meta.delete_node(DeleteNodeRequest {
                path,
                recursive: true
            })),
            Rpc::GetNodeInfo => ask!(meta.get_node_info(GetNodeInfoRequest { path })),
            Rpc::ListDirectory => ask!(meta.list_directory(ListDirectoryRequest { path })),
            Rpc::GetBlockLocations => {
                let path = format!("{path}/file");
                ask!(meta.get_block_locations(GetBlockLocationsRequest {
                    path,
                    size: 5,
                    staged: false
                }))
            }
            Rpc::FinalizeWrite => ask!(meta.finalize_write(FinalizeWriteRequest {
                path: format!("{path}/file"),
                inode: 9,
                ..Default::default()
            })),
            Rpc::GetReplicationInfo => ask!(meta.get_replication_info(GetReplicationInfoRequest { path })),
            Rpc::GetClusterInfo => ask!(meta.get_cluster_info(GetClusterInfoRequest {})),
            Rpc::GetLeader => ask!(meta.get_leader(GetLeaderRequest {})),
            Rpc::Heartbeat => ask!(meta.heartbeat(heartbeat_request("ds-1".into(), "ds-1:8000".into()))),
            Rpc::ReportBlocks => {
                let heartbeat = heartbeat_request("ds-1".into(), "ds-1:8000".into());
                let report = minfs_proto::admin::ReportBlocksRequest::new(&heartbeat, &Default::default());
                let mut reports =
                    minfs_proto::admin::reports_client::ReportsClient::new(self.rig.channel.clone());
                ask!(reports.report_blocks(report))
            }
            Rpc::SyncWAL => {
                let entries = futures::stream::iter([LogEntry::default()]);
                meta.sync_wal(self.request(shown, entries)).await.map(drop)
            }
            Rpc::RequestWALSync => ask!(meta.request_wal_sync(RequestWalSyncRequest::default())),
            Rpc::Change => {
                let delete = v1::Delete {
                    target,
                    recursive: true,
                };
                let operation = Some(v1::operation::Operation::Delete(delete));
                ask!(files.change(v1::ChangeRequest {
                    operations: vec![v1::Operation { operation }],
                    atomic: false,
                }))
            }
            Rpc::ChangeInSession => ask!(files.change_in_session(v1::SessionRequest {
                sent_ms: 0,
                session: 1,
                number: 1,
                steps: vec![v1::Step {
                    has_returned: false,
                    expected: None,
                    operation: Some(v1::Operation {
                        operation: Some(v1::operation::Operation::Delete(v1::Delete {
                            target,
                            recursive: true
                        })),
                    }),
                    time: Some(v1::Time::default()),
                }],
            })),
            Rpc::RenewSession => ask!(files.renew_session(v1::RenewSessionRequest::default())),
            Rpc::LocatePatched => ask!(files.locate_patched(v1::Block::default())),
            Rpc::Stat => ask!(files.stat(v1::StatRequest {
                target,
                ..Default::default()
            })),
            Rpc::List => ask_for_stream!(files.list(list_request(target))),
            Rpc::ListObjects => ask!(files.list_objects(v1::ListObjectsRequest {
                target,
                limit: 1,
                ..Default::default()
            })),
            Rpc::ListVersions => ask!(files.list_versions(v1::ListObjectsRequest {
                target,
                limit: 1,
                ..Default::default()
            })),
            Rpc::StatVersion => ask!(files.stat_version(v1::StatVersionRequest {
                bucket: target,
                key: "a".to_owned(),
                id: String::new(),
            })),
            Rpc::RenewTicket => ask!(files.renew_ticket(v1::Block::default())),
            Rpc::Locate => ask!(files.locate(locate_request(target))),
            Rpc::LocatePage => ask!(files.locate_page(v1::LocatePageRequest {
                target,
                ..Default::default()
            })),
            Rpc::LocateEach => {
                let files_asked = vec![locate_request(target)];
                let asked = self.request(shown, v1::LocateEachRequest { files: files_asked });
                let answer = files.locate_each(asked).await?.into_inner();
                match answer.results[0].result.clone() {
                    Some(v1::locate_result::Result::Refusal(refusal)) => {
                        Err(Status::new(Code::from(refusal.code as i32), refusal.message))
                    }
                    _ => Ok(()),
                }
            }
            Rpc::History => ask_for_stream!(files.history(v1::HistoryRequest {
                target,
                ..Default::default()
            })),
            Rpc::PlanErasure => ask_for_stream!(files.plan_erasure(v1::PlanErasureRequest {
                targets: Vec::from_iter(target),
                recursive: false,
            })),
            Rpc::MeasureHistory => {
                ask_for_stream!(files.measure_history(v1::MeasureHistoryRequest { target }))
            }
            Rpc::Timeline => ask_for_stream!(files.timeline(v1::TimelineRequest {
                target,
                ..Default::default()
            })),
            Rpc::ListSnapshots => ask!(files.list_snapshots(v1::ListSnapshotsRequest {})),
            Rpc::Watch => ask_for_stream!(files.watch(v1::WatchRequest {
                target,
                ..Default::default()
            })),
            Rpc::GetNodeStatus => ask!(admin.get_node_status(GetNodeStatusRequest {})),
            Rpc::VerifyState => ask!(admin.verify_state(VerifyStateRequest { begin: true })),
            Rpc::ReadState => ask!(admin.read_state(ReadStateRequest::default())),
            Rpc::ChangeUser => {
                let grant = Grant {
                    path: "/".into(),
                    right: 2,
                };
                let user = "carl".to_owned();
                let change = Some(UserChange {
                    user,
                    change: Some(Change::Grant(grant)),
                });
                ask!(admin.change_user(ChangeUserRequest {
                    change,
                    ..Default::default()
                }))
            }
            Rpc::ListUsers => ask!(admin.list_users(ListUsersRequest {})),
            Rpc::AddKey => ask!(admin.add_key(AddKeyRequest {
                user: ADMIN.into(),
                id: "K9".into(),
                secret: SECRET.into(),
            })),
            Rpc::GetKey => ask!(admin.get_key(GetKeyRequest { id: "K1".into() })),
            Rpc::FindUsers => ask!(admin.find_users(minfs_proto::admin::FindUsersRequest::default())),
            Rpc::CheckKey => ask!(admin.check_key(minfs_proto::admin::CheckKeyRequest {
                id: "K1".into(),
                session: String::new()
            })),
            Rpc::SetSignOnRules => {
                ask!(
                    admin.set_sign_on_rules(minfs_proto::admin::SetSignOnRulesRequest {
                        rules: None,
                        only_compares: true
                    })
                )
            }
            Rpc::SignIn => ask!(admin.sign_in(minfs_proto::admin::SignInRequest::default())),
            Rpc::SignOut => ask!(admin.sign_out(minfs_proto::admin::SignOutRequest::default())),
            Rpc::FollowState => ask!(admin.follow_state(minfs_proto::admin::FollowStateRequest {
                since_hash: vec![0; 16],
                ..Default::default()
            })),
            Rpc::ReportFollower => {
                ask!(admin.report_follower(minfs_proto::admin::ReportFollowerRequest::default()))
            }
            Rpc::OfferBlocks => {
                let offer = minfs_proto::admin::OfferBlocksRequest {
                    data_server: "ds-1".into(),
                    ..Default::default()
                };
                let mut reports =
                    minfs_proto::admin::reports_client::ReportsClient::new(self.rig.channel.clone());
                ask!(reports.offer_blocks(offer))
            }
            Rpc::GetBlockSizes => {
                ask!(admin.get_block_sizes(minfs_proto::admin::GetBlockSizesRequest::default()))
            }
            Rpc::LocateBlocks => {
                ask!(admin.locate_blocks(minfs_proto::admin::LocateBlocksRequest::default()))
            }
            Rpc::PlaceLostBlocks => {
                ask!(admin.place_lost_blocks(minfs_proto::admin::PlaceLostBlocksRequest::default()))
            }
            Rpc::SealBlock => ask!(admin.seal_block(minfs_proto::admin::SealBlockRequest::default())),
            Rpc::DiscardReplica => {
                ask!(admin.discard_replica(minfs_proto::admin::DiscardReplicaRequest::default()))
            }
            Rpc::ListMounts => ask!(admin.list_mounts(minfs_proto::admin::ListMountsRequest {})),
            Rpc::EndMount => ask!(admin.end_mount(minfs_proto::admin::EndMountRequest { id: 1 })),
            Rpc::ListBackups => ask!(admin.list_backups(minfs_proto::admin::ListBackupsRequest {})),
            Rpc::CheckFiles => ask!(admin.check_files(CheckFilesRequest {
                path,
                ..Default::default()
            })),
            Rpc::GetMetrics => ask!(admin.get_metrics(minfs_proto::admin::GetMetricsRequest {})),
            Rpc::ReportCondition => {
                ask!(admin.report_condition(minfs_proto::admin::ReportConditionRequest::default()))
            }
            Rpc::GetFaultTolerance => {
                ask!(admin.get_fault_tolerance(minfs_proto::admin::GetFaultToleranceRequest {}))
            }
            Rpc::GetErasureCoding => {
                ask!(admin.get_erasure_coding(minfs_proto::admin::GetErasureCodingRequest {}))
            }
            Rpc::RequireEncryption => {
                ask!(admin.require_encryption(minfs_proto::admin::RequireEncryptionRequest::default()))
            }
            Rpc::SetErasureCoding => {
                ask!(admin.set_erasure_coding(minfs_proto::admin::SetErasureCodingRequest::default()))
            }
            Rpc::SetPastReplicas => ask!(admin.set_past_replicas(
                minfs_proto::admin::SetPastReplicasRequest {
                    only_raises: false,
                    path,
                    replicas: 1,
                    after: String::new()
                }
            )),
            Rpc::GetUpkeep => ask!(admin.get_upkeep(GetUpkeepRequest {})),
            Rpc::AllowMassDelete => ask!(admin.allow_mass_delete(AllowMassDeleteRequest {})),
            Rpc::AdmitDataServer => {
                let data_server = "ds-1".into();
                ask!(admin.admit_data_server(AdmitDataServerRequest { data_server }))
            }
            Rpc::ChangeMembers => ask!(admin.change_members(ChangeMembersRequest {
                add: String::new(),
                remove: "meta-1".into(),
            })),
            Rpc::ChangeDataServer => ask!(admin.change_data_server(ChangeDataServerRequest::default())),
            Rpc::CheckStop => ask!(admin.check_stop(CheckStopRequest::default())),
        }
    }

    async fn code(&self, shown: &Shown, rpc: Rpc, path: &str) -> Code {
        self.call(shown, rpc, path)
            .await
            .map_or_else(|status| status.code(), |()| Code::Ok)
    }

    /// Returns a summary of the state that leaves out the applied index.
    async fn state(&self) -> Vec<(String, usize)> {
        let read = |neighbour: &mut Neighbour, _: &mut Context<Neighbour>| {
            let tables = neighbour.reader().read(|view| view.dump()).unwrap();
            let tables = tables.into_iter().filter(|(name, _)| *name != "meta");
            tables
                .map(|(name, records)| (format!("{name}: {records:?}"), records.len()))
                .collect()
        };
        self.rig.with(read).await
    }

    async fn apply(&self, op: Op) {
        let applied = self
            .rig
            .with(move |neighbour, _| neighbour.apply_ops(vec![op]))
            .await;
        applied[0].clone().unwrap();
    }

    /// A token of a user with a new key.
    async fn token(&self, user: &str, key: &str) -> Token {
        let request = AddKeyRequest {
            user: user.to_owned(),
            id: key.to_owned(),
            secret: SECRET.into(),
        };
        let admin = Shown::Identity("user admin");
        self.rig
            .admin()
            .add_key(self.request(&admin, request))
            .await
            .unwrap();
        Token::new(user, key, SECRET)
    }

    /// Waits until the audit log has `count` lines, and returns them.
    async fn record(&self, count: usize) -> Vec<serde_json::Value> {
        let path = self.dir.path().join("record");
        until("the record is written", async || lines(&path).len() >= count).await;
        lines(&path)
    }
}

const SECRET: &str = "0123456789abcdef0123456789abcdef";

fn lines(path: &Path) -> Vec<serde_json::Value> {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let whole = text.rfind('\n').map_or("", |end| &text[..end]);
    whole
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

fn user_op(user: &str, change: DomainChange) -> Op {
    let user = user.to_owned();
    Op::User(UserOp { user, change })
}

fn grant(user: &str, path: &str, right: Right) -> Op {
    let path = minfs_proto::path::CleanPath::parse(path).unwrap();
    user_op(user, DomainChange::Grant { path, right })
}

#[actix::test]
async fn no_call_gets_anything_with_a_wrong_identity() {
    let secured = Secured::start().await;
    secured.token("bert", "K1").await;
    let before = secured.state().await;
    let mut refused = secured.record(1).await.len();
    for rpc in Rpc::ALL {
        let rule = rule_of(rpc);
        let is_open = rule == Rule::Anybody;
        for (shown, code) in [
            (Shown::Nothing, Code::Unauthenticated),
            (Shown::Token("minfs1:admin:K1:00".into()), Code::Unauthenticated),
            (Shown::Identity("user carl"), Code::PermissionDenied),
            (Shown::Identity("user nobody"), Code::PermissionDenied),
            (Shown::Identity("dataserver ds-2"), Code::PermissionDenied),
            (Shown::Identity("gateway s3"), Code::PermissionDenied),
        ] {
            let allowed = match &shown {
                Shown::Identity("user carl") => rule == Rule::User,
                Shown::Identity("dataserver ds-2") => rule == Rule::Status,
                Shown::Identity("gateway s3") => matches!(rule, Rule::Status | Rule::Gateway),
                _ => false,
            };
            // An RPC that is open to anybody admits every caller, except one with an invalid token.
            let is_token = matches!(shown, Shown::Token(_));
            let found = secured.code(&shown, rpc, "/secret").await;
            if (is_open && !is_token) || allowed {
                assert!(
                    ![Code::PermissionDenied, Code::Unauthenticated].contains(&found),
                    "{rpc:?} {shown:?}"
                );
                continue;
            }
            // Each user may have a session, but this one has none.
            let code = match (rpc, &shown) {
                (Rpc::ChangeInSession, Shown::Identity("user carl")) => Code::FailedPrecondition,
                _ => code,
            };
            assert_eq!(found, code, "{rpc:?} {shown:?}");
            refused += 1;
        }
    }
    assert_eq!(secured.state().await, before, "nothing was changed");
    let record = secured.record(refused).await;
    assert_eq!(record.len(), refused, "each refusal is one line");
    assert!(record[1..].iter().all(|line| line["outcome"] != "done"));
}

#[actix::test]
async fn a_gateway_operates_the_cluster_only_for_an_administrator() {
    let secured = Secured::start().await;
    let of_operators = |rpc: &Rpc| {
        matches!(
            rule_of(*rpc),
            Rule::Status | Rule::Inspect | Rule::Backup | Rule::Command
        )
    };
    for rpc in Rpc::ALL.into_iter().filter(of_operators) {
        for user in ["anna", "nobody"] {
            let code = secured.code(&Shown::ActingFor(user), rpc, "/").await;
            assert_eq!(code, Code::PermissionDenied, "{rpc:?} for {user}");
        }
    }
    for rpc in [
        Rpc::GetNodeStatus,
        Rpc::GetMetrics,
        Rpc::GetUpkeep,
        Rpc::ChangeDataServer,
    ] {
        let code = secured.code(&Shown::ActingFor(ADMIN), rpc, "/").await;
        assert_eq!(
            code,
            secured.code(&Shown::Identity("user admin"), rpc, "/").await,
            "{rpc:?}"
        );
        assert_ne!(code, Code::PermissionDenied, "{rpc:?}");
    }
}

#[actix::test]
async fn a_page_tells_where_the_next_begins_only_to_who_may_see_that_name() {
    let secured = Secured::start().await;
    for number in 0..100 {
        secured
            .apply(crate::testing::mkdir(&format!("/a/{number:03}")))
            .await;
    }
    for (user, next) in [("user anna", "064"), ("user bert", "")] {
        let list = list_request(Some("/a".into()));
        let pages = secured
            .files()
            .list(secured.request(&Shown::Identity(user), list))
            .await;
        let first = pages.unwrap().into_inner().message().await.unwrap().unwrap();
        assert_eq!(first.next, next, "{user}");
    }
}

#[actix::test]
async fn users_see_and_change_what_they_may() {
    let secured = Secured::start().await;
    let [anna, bert, admin] = ["user anna", "user bert", "user admin"].map(Shown::Identity);
    for (shown, rpc, path, code) in [
        (&bert, Rpc::Stat, "/", Code::Ok),
        (&bert, Rpc::Stat, "/a", Code::Ok),
        (&bert, Rpc::Stat, "/a/b/c", Code::Ok),
        (&bert, Rpc::Stat, "/a/b/missing", Code::NotFound),
        (&bert, Rpc::Stat, "/a/x", Code::PermissionDenied),
        (&bert, Rpc::Stat, "/a/missing", Code::PermissionDenied),
        (&bert, Rpc::List, "/a/x", Code::PermissionDenied),
        (&bert, Rpc::List, "/a/b", Code::Ok),
        (&bert, Rpc::ListDirectory, "/secret", Code::PermissionDenied),
        (&bert, Rpc::CreateNode, "/a/b", Code::PermissionDenied),
        (&bert, Rpc::GetBlockLocations, "/a/b", Code::PermissionDenied),
        (&bert, Rpc::Change, "/a/b/c", Code::PermissionDenied),
        (&bert, Rpc::Watch, "/a", Code::PermissionDenied),
        (&bert, Rpc::Watch, "/a/b", Code::Ok),
        (&bert, Rpc::Timeline, "/a/x", Code::PermissionDenied),
        (&bert, Rpc::Timeline, "/a/b/c", Code::Ok),
        (&bert, Rpc::History, "/a", Code::PermissionDenied),
        (&anna, Rpc::GetBlockLocations, "/a", Code::Ok),
        (&anna, Rpc::CreateNode, "/a/b", Code::Ok),
        (&anna, Rpc::Change, "/a/b/c", Code::Ok),
        (&anna, Rpc::Change, "/secret/d", Code::PermissionDenied),
        (&anna, Rpc::GetReplicationInfo, "", Code::PermissionDenied),
        (&admin, Rpc::GetReplicationInfo, "", Code::Ok),
        (&admin, Rpc::GetUpkeep, "", Code::Ok),
        (&admin, Rpc::GetKey, "", Code::PermissionDenied),
        (&admin, Rpc::Heartbeat, "", Code::PermissionDenied),
        (&admin, Rpc::ReportBlocks, "", Code::PermissionDenied),
        (
            &Shown::Identity("dataserver ds-1"),
            Rpc::ReportBlocks,
            "",
            Code::Ok,
        ),
        (
            &Shown::Identity("dataserver ds-2"),
            Rpc::ReportBlocks,
            "",
            Code::PermissionDenied,
        ),
        (&Shown::Identity("dataserver ds-1"), Rpc::Heartbeat, "", Code::Ok),
    ] {
        assert_eq!(
            secured.code(shown, rpc, path).await,
            code,
            "{shown:?} {rpc:?} {path}"
        );
    }

    let asked = list_request(Some(v1::Target::default()));
    let mut pages = secured
        .files()
        .list(secured.request(&bert, asked))
        .await
        .unwrap()
        .into_inner();
    let nodes = pages.message().await.unwrap().unwrap().nodes;
    assert_eq!(nodes.len(), 1, "only the way to what bert may read: {nodes:?}");
    assert_eq!((nodes[0].name.as_str(), nodes[0].files), ("a", 0));
    let asked = ListDirectoryRequest { path: "/a".into() };
    let listed = secured
        .rig
        .client
        .clone()
        .list_directory(secured.request(&bert, asked))
        .await
        .unwrap();
    let listed: Vec<_> = listed
        .into_inner()
        .nodes
        .into_iter()
        .map(|node| node.path)
        .collect();
    assert_eq!(listed, ["/a/b"]);
}

#[actix::test]
async fn a_token_allows_what_is_left_of_its_users_rights_until_its_key_is_deleted() {
    let secured = Secured::start().await;
    let whole = secured.token("anna", "K1").await;
    let narrow = |limit| Shown::Token(whole.clone().narrow(limit).to_string());
    let [reads, below] = [TokenLimit::ReadOnly, TokenLimit::Below("/a/b".into())].map(narrow);
    let [expired, wider] = [TokenLimit::Until(1), TokenLimit::Below("/".into())].map(narrow);
    let whole = Shown::Token(whole.to_string());
    for (shown, rpc, path, code) in [
        (&reads, Rpc::Stat, "/a/x", Code::Ok),
        (&reads, Rpc::CreateNode, "/a/x", Code::PermissionDenied),
        (&below, Rpc::CreateNode, "/a/b", Code::Ok),
        (&below, Rpc::CreateNode, "/a/x", Code::PermissionDenied),
        (&below, Rpc::Stat, "/a/x", Code::PermissionDenied),
        (&wider, Rpc::Stat, "/secret", Code::PermissionDenied),
        (&expired, Rpc::Stat, "/a", Code::PermissionDenied),
        (&whole, Rpc::CreateNode, "/a/x", Code::Ok),
        // A token must not create keys. Otherwise its holder could keep access after the token's own key is deleted.
        (&whole, Rpc::AddKey, "", Code::PermissionDenied),
        (&whole, Rpc::Heartbeat, "", Code::PermissionDenied),
    ] {
        assert_eq!(
            secured.code(shown, rpc, path).await,
            code,
            "{shown:?} {rpc:?} {path}"
        );
    }
    let id = "K1".to_owned();
    secured
        .apply(user_op("anna", DomainChange::DeleteKey { id }))
        .await;
    for shown in [&whole, &reads] {
        assert_eq!(secured.code(shown, Rpc::Stat, "/a").await, Code::Unauthenticated);
    }
}

#[actix::test]
async fn who_loses_a_right_loses_it_on_open_connections() {
    let secured = Secured::start().await;
    let bert = Shown::Identity("user bert");
    let target = Some(v1::Target {
        directory: 0,
        path: "/a/b".into(),
    });
    let asked = secured.request(
        &bert,
        v1::WatchRequest {
            target,
            ..Default::default()
        },
    );
    let mut watch = secured.files().watch(asked).await.unwrap().into_inner();
    watch.message().await.unwrap().unwrap();
    secured.apply(crate::testing::mkdir("/a/b/seen")).await;
    let page = watch.message().await.unwrap().unwrap();
    assert_eq!(page.changes[0].path, "seen");

    let path = minfs_proto::path::CleanPath::parse("/a/b").unwrap();
    secured
        .apply(user_op("bert", DomainChange::Revoke { path }))
        .await;
    secured.apply(crate::testing::mkdir("/a/b/unseen")).await;
    assert_eq!(watch.message().await.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(
        secured.code(&bert, Rpc::Stat, "/a/b").await,
        Code::PermissionDenied
    );
}

#[actix::test]
async fn only_servers_act_for_users_and_only_gateways_get_keys() {
    let secured = Secured::start().await;
    secured.token("anna", "K1").await;
    let acting = async |identity: &'static str, forwarded: bool| {
        let asked = GetNodeInfoRequest { path: "/a/x".into() };
        let mut request = secured.request(&Shown::Identity(identity), asked);
        set_header(&mut request, metadata::USER, "anna");
        if forwarded {
            set_header(&mut request, metadata::FORWARDED, "meta-2");
        }
        let answer = secured.rig.client.clone().get_node_info(request).await;
        answer.map_or_else(|status| status.code(), |_| Code::Ok)
    };
    assert_eq!(acting("gateway s3", false).await, Code::Ok);
    assert_eq!(acting("metaserver meta-2", true).await, Code::Ok);
    for forwarded in [false, true] {
        assert_eq!(acting("user bert", forwarded).await, Code::PermissionDenied);
        assert_eq!(acting("dataserver ds-1", forwarded).await, Code::PermissionDenied);
    }

    let asked = |id: &str| GetKeyRequest { id: id.into() };
    let mut admin = secured.rig.admin();
    let gateway = Shown::Identity("gateway s3");
    let key = admin
        .get_key(secured.request(&gateway, asked("K1")))
        .await
        .unwrap()
        .into_inner();
    assert_eq!((key.user.as_str(), key.secret.as_str()), ("anna", SECRET));
    let unknown = admin.get_key(secured.request(&gateway, asked("K2"))).await;
    assert_eq!(refused(unknown).0, Code::NotFound);
    for other in ["metaserver meta-2", "dataserver ds-1", "user admin"] {
        let denied = admin
            .get_key(secured.request(&Shown::Identity(other), asked("K1")))
            .await;
        assert_eq!(refused(denied).0, Code::PermissionDenied, "{other}");
    }
    let mut of_this_process = Request::new(asked("K1"));
    let said = minfs_security::this_process().parse().unwrap();
    of_this_process.metadata_mut().insert(metadata::PROCESS, said);
    admin.get_key(of_this_process).await.unwrap();
}

#[actix::test]
async fn many_wrong_tokens_are_not_looked_at() {
    let secured = Secured::start().await;
    let token = secured.token("anna", "K1").await;
    let right = Shown::Token(token.to_string());
    assert_eq!(secured.code(&right, Rpc::Stat, "/a").await, Code::Ok);
    let wrong = Shown::Token(Token::new("anna", "K1", "guessed").to_string());
    let mut codes = Vec::new();
    for _ in 0..11 {
        codes.push(secured.code(&wrong, Rpc::Stat, "/a").await);
    }
    assert_eq!(codes[..10], [Code::Unauthenticated; 10]);
    assert_eq!(codes[10], Code::ResourceExhausted);
    // Claiming another client address in the forwarding headers does not avoid the lockout.
    let mut request = secured.request(&wrong, v1::StatRequest::default());
    for (name, value) in [(metadata::FORWARDED, "meta-2"), (metadata::PEER, "10.0.0.1")] {
        set_header(&mut request, name, value);
    }
    assert_eq!(
        refused(secured.files().stat(request).await).0,
        Code::ResourceExhausted
    );
    assert_eq!(
        secured.code(&right, Rpc::Stat, "/a").await,
        Code::ResourceExhausted
    );
}

#[actix::test]
async fn wrong_tokens_lock_out_no_other_key() {
    let secured = Secured::start().await;
    let right = Shown::Token(secured.token("anna", "K1").await.to_string());
    secured.token("anna", "K2").await;
    let code = async |key| {
        let wrong = Shown::Token(Token::new("anna", key, "old").to_string());
        secured.code(&wrong, Rpc::Stat, "/a").await
    };
    until("it is not looked at", async || {
        code("K2").await == Code::ResourceExhausted
    })
    .await;
    for _ in 0..15 {
        assert_eq!(code("DELETED").await, Code::Unauthenticated);
    }
    assert_eq!(secured.code(&right, Rpc::Stat, "/a").await, Code::Ok);
}

#[actix::test]
async fn the_record_has_whole_paths_and_not_the_guard_of_a_copy() {
    use v1::operation::Operation;

    let secured = Secured::start().await;
    let anna = Shown::Identity("user anna");
    let stat = v1::StatRequest {
        target: Some("/a/x".into()),
        ..v1::StatRequest::default()
    };
    let directory = secured.files().stat(secured.request(&anna, stat)).await.unwrap();
    let target = Some(v1::Target {
        directory: directory.into_inner().inode,
        path: "new".to_owned(),
    });
    let delete = Operation::Delete(v1::Delete {
        target: target.clone(),
        recursive: false,
    });
    let write = Operation::Compose(v1::Compose {
        target,
        ..v1::Compose::default()
    });
    let operations = [&delete, &write, &delete, &write].map(|operation| v1::Operation {
        operation: Some(operation.clone()),
    });
    let change = v1::ChangeRequest {
        operations: operations.to_vec(),
        atomic: false,
    };
    secured
        .files()
        .change(secured.request(&anna, change))
        .await
        .unwrap();
    let record = secured.record(3).await;
    let shown = record
        .iter()
        .map(|line| ["operation", "path", "outcome"].map(|key| line[key].as_str().unwrap()));
    let expected = ["compose", "delete", "compose"].map(|operation| [operation, "/a/x/new", "done"]);
    assert_eq!(shown.collect::<Vec<_>>(), expected);
}

#[actix::test]
async fn the_record_says_who_did_what() {
    let secured = Secured::start().await;
    let [anna, admin] = ["user anna", "user admin"].map(Shown::Identity);
    secured.call(&anna, Rpc::CreateNode, "/a/x").await.unwrap();
    secured.call(&anna, Rpc::CreateNode, "/a/x").await.unwrap_err();
    secured.call(&anna, Rpc::Stat, "/secret").await.unwrap_err();
    secured.call(&anna, Rpc::Stat, "/a").await.unwrap();
    secured.call(&admin, Rpc::AdmitDataServer, "").await.unwrap();
    secured.token("anna", "K1").await;
    let record = secured.record(5).await;
    let shown: Vec<_> = record
        .iter()
        .map(|line| {
            assert_eq!(
                (&line["address"], &line["proven"]),
                (&"127.0.0.1".into(), &true.into())
            );
            let [user, operation, path, outcome] =
                ["user", "operation", "path", "outcome"].map(|key| line[key].as_str().unwrap());
            format!("{user} {operation} {path}: {outcome}")
        })
        .collect();
    assert_eq!(
        shown,
        [
            "anna create /a/x/new: done",
            "anna create /a/x/new: refused: already exists: /a/x/new",
            "anna Stat /secret: anna has no right to read /secret",
            "admin AdmitDataServer ds-1: done",
            "admin change_user anna: done",
        ]
    );
    assert!(!format!("{record:?}").contains(SECRET));
}

/// The table in `docs/reference/access-control.md` is the one in the code.
#[test]
fn the_documented_rights_are_those_of_the_code() {
    let text = std::fs::read_to_string(
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/access-control.md"),
    )
    .unwrap();
    let mut documented = std::collections::BTreeMap::new();
    for line in text.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        for name in cells[1].split(", ") {
            documented.insert(name.trim_matches('`').to_owned(), cells[2].to_owned());
        }
    }
    for rpc in Rpc::ALL {
        let expected = match rule_of(rpc) {
            Rule::Anybody => "nothing",
            Rule::User => "to be a user",
            Rule::See => "read, or to read something below",
            Rule::Read => "read",
            Rule::Change => "see below",
            Rule::DataServer => "to be this DataServer",
            Rule::Gateway => "to be a gateway",
            Rule::Status => "administer `/`, or to be a server that acts for no user",
            Rule::Backup => "back up or administer `/`",
            Rule::Inspect | Rule::Command => "administer `/`",
        };
        let name = format!("{rpc:?}");
        assert_eq!(
            documented.get(&name).map(String::as_str),
            Some(expected),
            "{name} in docs/reference/access-control.md"
        );
    }
}
