//! MinFS under test: three `metaserver` processes of this build, and the requests to them.
//!
//! `site` starts a cluster for each round, and `main` starts one to count flushes. The configuration is the default,
//! with two exceptions: the lease variant sets `reads`, and discovery is off, because no client needs it here. Four
//! simulated DataServers send heartbeats and store nothing, so that allocation is possible. They send about fifteen
//! small requests a second.

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use minfs_proto::dfs::FileType;
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::v1;
use minfs_proto::v1::file_system_client::FileSystemClient;
use tonic::transport::Channel;

use crate::cpu::Processes;
use crate::operation::Role;
use crate::support::cluster::{Cluster, Setup};
use crate::support::data_servers::Fleet;
use crate::support::requests;
use crate::system::{Connection, System};
use crate::workload::{File, MD5, SIZE};

/// The number of DataServers. With three replicas of each block, four are needed to have a choice.
const DATA_SERVERS: u16 = 4;

/// Three MetaServers.
pub struct Minfs {
    // Declared before the cluster, so that the heartbeats end first.
    _fleet: Fleet,
    cluster: Cluster,
    leader: usize,
}

impl Minfs {
    /// Starts a new cluster with empty directories. Returns when it has a leader that knows the DataServers.
    pub async fn start(reads: &'static str) -> Minfs {
        let setup = Setup {
            reads,
            ..Setup::default()
        };
        let (cluster, leader) = Cluster::led(setup).await;
        let _fleet = Fleet::start(&cluster, DATA_SERVERS).await;
        Minfs {
            cluster,
            leader,
            _fleet,
        }
    }
}

impl System for Minfs {
    fn connect(&self, role: Role) -> Connection {
        let node = match role {
            Role::Leader => self.leader,
            Role::Follower => self.cluster.others(self.leader)[0],
        };
        Connection::Minfs(MinfsConnection::new(self.cluster.channel(node)))
    }

    fn find_leader(&mut self) -> LocalBoxFuture<'_, Result<usize, String>> {
        async {
            self.leader = self.cluster.leader().await;
            Ok(self.leader)
        }
        .boxed_local()
    }

    fn processes(&self) -> Processes {
        Processes::of(&self.cluster, self.leader)
    }
}

/// A connection to one MetaServer.
#[derive(Clone)]
pub struct MinfsConnection {
    client: MetaServerServiceClient<Channel>,
    /// For what the other service does not have.
    files: FileSystemClient<Channel>,
}

impl MinfsConnection {
    /// Uses this channel.
    pub fn new(channel: Channel) -> MinfsConnection {
        MinfsConnection {
            client: MetaServerServiceClient::new(channel.clone()),
            files: FileSystemClient::new(channel),
        }
    }

    pub async fn make_directory(&mut self, path: &str) -> Result<(), String> {
        self.create_node(path, FileType::Directory).await
    }

    pub async fn create(&mut self, file: &File) -> Result<(), String> {
        self.create_node(&file.path, FileType::File).await
    }

    async fn create_node(&mut self, path: &str, r#type: FileType) -> Result<(), String> {
        let request = requests::create(path, r#type);
        let answer = self.client.create_node(request).await;
        succeeded(
            answer.map(|answer| answer.into_inner().success),
            "CreateNode",
            path,
        )
    }

    pub async fn stat(&mut self, file: &File) -> Result<(), String> {
        let request = requests::stat(&file.path);
        let answer = self.client.get_node_info(request).await;
        let right = answer.map(|answer| {
            let stat = answer.into_inner().stat_info;
            stat.is_some_and(|stat| stat.path == file.path && stat.r#type() == FileType::File)
        });
        succeeded(right, "GetNodeInfo", &file.path)
    }

    /// Reads the attributes that a file had at a moment; 0 is the present. Returns since when it had them.
    pub async fn stat_at(&mut self, file: &File, at: u64) -> Result<u64, String> {
        let request = v1::StatRequest {
            target: target(file),
            at,
            keep_link: false,
            inode: 0,
        };
        let answer = self.files.stat(request).await;
        let node = answer.map_err(|status| format!("MinFS: Stat of {} at {at}: {status}", file.path))?;
        Ok(node.into_inner().version)
    }

    pub async fn rename(&mut self, from: &File, to: &File) -> Result<(), String> {
        let rename = v1::Rename {
            from: target(from),
            to: target(to),
            replace: v1::Replace::No.into(),
        };
        let request = requests::change([v1::operation::Operation::Rename(rename)]);
        let answer = self.files.change(request).await;
        succeeded(
            answer.map(|answer| answer.into_inner().results.len() == 1),
            "Rename",
            &from.path,
        )
    }

    pub async fn list(&mut self, directory: &str) -> Result<usize, String> {
        let request = requests::list(directory);
        match self.client.list_directory(request).await {
            Ok(answer) => Ok(answer.into_inner().nodes.len()),
            Err(status) => Err(format!("MinFS: ListDirectory of {directory}: {status}")),
        }
    }

    pub async fn allocate(&mut self, file: &mut File) -> Result<(), String> {
        let request = requests::locations(&file.path, SIZE);
        let answer = self.client.get_block_locations(request).await;
        let right = answer.map(|answer| {
            let answer = answer.into_inner();
            file.inode = answer.inode;
            let blocks = &answer.block_locations;
            blocks.len() == 2 && blocks.iter().all(|block| block.locations.len() == 3)
        });
        succeeded(right, "GetBlockLocations", &file.path)
    }

    pub async fn finalize(&mut self, file: &File) -> Result<(), String> {
        let request = requests::finalize(&file.path, file.inode, SIZE, MD5);
        let answer = self.client.finalize_write(request).await;
        succeeded(
            answer.map(|answer| answer.into_inner().success),
            "FinalizeWrite",
            &file.path,
        )
    }

    pub async fn delete(&mut self, file: &File) -> Result<(), String> {
        let request = requests::delete(&file.path, false);
        let answer = self.client.delete_node(request).await;
        succeeded(
            answer.map(|answer| answer.into_inner().success),
            "DeleteNode",
            &file.path,
        )
    }
}

fn target(file: &File) -> Option<v1::Target> {
    Some(v1::Target {
        directory: 0,
        path: file.path.clone(),
    })
}

fn succeeded(answer: Result<bool, tonic::Status>, request: &str, path: &str) -> Result<(), String> {
    match answer {
        Ok(true) => Ok(()),
        Ok(false) => Err(format!("MinFS: {request} of {path}: a wrong answer")),
        Err(status) => Err(format!("MinFS: {request} of {path}: {status}")),
    }
}
