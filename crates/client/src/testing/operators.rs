//! The test MetaServers' service for operators.

use minfs_proto::admin::admin_service_server::AdminService;
use minfs_proto::admin::*;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status};

use super::{Answer, Handler};

#[tonic::async_trait]
impl AdminService for Handler {
    async fn get_node_status(&self, _: Request<GetNodeStatusRequest>) -> Answer<GetNodeStatusResponse> {
        match self.behaviour().status.clone() {
            Some(status) => Ok(Response::new(status)),
            None => Err(Status::unimplemented("no status")),
        }
    }

    async fn verify_state(&self, _: Request<VerifyStateRequest>) -> Answer<VerifyStateResponse> {
        let answer = self.behaviour().verification.clone();
        answer
            .map(Response::new)
            .ok_or_else(|| Status::unimplemented("no verification"))
    }

    type ReadStateStream = BoxStream<ReadStateResponse>;

    async fn read_state(&self, _: Request<ReadStateRequest>) -> Answer<Self::ReadStateStream> {
        Err(Status::unimplemented("no state"))
    }

    async fn change_user(&self, request: Request<ChangeUserRequest>) -> Answer<ChangeUserResponse> {
        let change = request.get_ref().change.clone().unwrap_or_default();
        self.enter("ChangeUser", &change.user, request.metadata()).await?;
        self.cluster.state().change_user(change)?;
        Ok(Response::new(ChangeUserResponse {}))
    }

    async fn list_users(&self, request: Request<ListUsersRequest>) -> Answer<ListUsersResponse> {
        self.enter("ListUsers", "", request.metadata()).await?;
        let users = self.cluster.state().users.values().cloned().collect();
        Ok(Response::new(ListUsersResponse { users }))
    }

    async fn add_key(&self, request: Request<AddKeyRequest>) -> Answer<AddKeyResponse> {
        let AddKeyRequest { user, id, secret } = request.get_ref().clone();
        self.enter("AddKey", &user, request.metadata()).await?;
        let mut state = self.cluster.state();
        let found = state.users.get_mut(&user);
        let found = found.ok_or_else(|| Status::not_found(format!("there is no user {user}")))?;
        found.keys.push(KeyInfo {
            id: id.clone(),
            since_ms: super::MTIME,
        });
        state.secrets.insert(id, GetKeyResponse { user, secret });
        Ok(Response::new(AddKeyResponse {}))
    }

    async fn get_key(&self, request: Request<GetKeyRequest>) -> Answer<GetKeyResponse> {
        let id = request.get_ref().id.clone();
        self.enter("GetKey", &id, request.metadata()).await?;
        let found = self.cluster.state().secrets.get(&id).cloned();
        found
            .map(Response::new)
            .ok_or_else(|| Status::not_found(format!("there is no key {id}")))
    }

    async fn get_block_sizes(&self, _: Request<GetBlockSizesRequest>) -> Answer<GetBlockSizesResponse> {
        Err(Status::unimplemented("not faked"))
    }

    async fn check_files(&self, request: Request<CheckFilesRequest>) -> Answer<CheckFilesResponse> {
        let asked = request.get_ref();
        self.enter("CheckFiles", &asked.path, request.metadata()).await?;
        let mut page = self.cluster.state().pages.get(&asked.after).cloned();
        if let Some(page) = &mut page {
            page.problems
                .truncate(usize::try_from(asked.max_problems).unwrap());
        }
        let missing = || Status::not_found(format!("not found: {}", asked.path));
        page.map(Response::new).ok_or_else(missing)
    }

    async fn get_upkeep(&self, request: Request<GetUpkeepRequest>) -> Answer<GetUpkeepResponse> {
        self.enter("GetUpkeep", "", request.metadata()).await?;
        Ok(Response::new(self.cluster.state().upkeep.clone()))
    }

    async fn allow_mass_delete(
        &self,
        request: Request<AllowMassDeleteRequest>,
    ) -> Answer<AllowMassDeleteResponse> {
        self.enter("AllowMassDelete", "", request.metadata()).await?;
        let blocks = std::mem::take(&mut self.cluster.state().held_back);
        Ok(Response::new(AllowMassDeleteResponse { blocks }))
    }

    async fn admit_data_server(
        &self,
        request: Request<AdmitDataServerRequest>,
    ) -> Answer<AdmitDataServerResponse> {
        let name = &request.get_ref().data_server;
        self.enter("AdmitDataServer", name, request.metadata()).await?;
        let mut state = self.cluster.state();
        let waiting = |server: &&mut DataServerUpkeep| server.id == *name && server.not_admitted;
        match state.upkeep.data_servers.iter_mut().find(waiting) {
            Some(server) => {
                server.not_admitted = false;
                Ok(Response::new(AdmitDataServerResponse {}))
            }
            None => Err(Status::not_found(format!("no DataServer {name}"))),
        }
    }

    async fn change_members(&self, request: Request<ChangeMembersRequest>) -> Answer<ChangeMembersResponse> {
        let ChangeMembersRequest { add, remove } = request.get_ref();
        let asked = format!("+{add} -{remove}");
        self.enter("ChangeMembers", &asked, request.metadata()).await?;
        Ok(Response::new(ChangeMembersResponse {}))
    }

    /// A drain is done at once. The other changes are only recorded.
    async fn change_data_server(
        &self,
        request: Request<ChangeDataServerRequest>,
    ) -> Answer<ChangeDataServerResponse> {
        let ChangeDataServerRequest { data_server, change } = request.get_ref();
        let asked = format!("{data_server} {change:?}");
        self.enter("ChangeDataServer", &asked, request.metadata()).await?;
        let mut state = self.cluster.state();
        let named = |server: &&mut DataServerUpkeep| server.id == *data_server || server.addr == *data_server;
        let Some(server) = state.upkeep.data_servers.iter_mut().find(named) else {
            return Err(Status::not_found(format!("no DataServer {data_server}")));
        };
        if let Some(change_data_server_request::Change::Drain(drain)) = change {
            (server.draining, server.drained) = (*drain, *drain);
        }
        let id = server.id.clone();
        Ok(Response::new(ChangeDataServerResponse { id }))
    }

    async fn check_stop(&self, request: Request<CheckStopRequest>) -> Answer<CheckStopResponse> {
        self.enter("CheckStop", &request.get_ref().node, request.metadata())
            .await?;
        Ok(Response::new(self.cluster.state().stop.clone()))
    }
}
