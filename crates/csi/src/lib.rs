//! The CSI driver of MinFS: directories of a cluster as volumes of Kubernetes. `docs/decisions/0046-csi-driver.md` has the reasons.
//!
//! - `request`: ids, capabilities and errors, as both services read and write them
//! - `controller`: creates, expands and deletes volumes. `snapshots`, `copies`: their snapshots, and volumes with content
//! - `node`: stages and publishes volumes. `staged`: one such volume. `kernel`: bind mounts
//!
//! Invariant: each call can be repeated, and the process can be killed at each step.

mod containers;
mod controller;
mod copies;
mod kernel;
mod node;
mod request;
mod snapshots;
mod staged;

#[allow(missing_docs, unused_qualifications, clippy::all)]
mod proto {
    tonic::include_proto!("csi.v1");
}

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use futures::future::BoxFuture;
use minfs_client::Client;
use minfs_client::proto::path::CleanPath;
use minfs_daemon::durable::with_path;
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response};

use self::proto::controller_server::ControllerServer;
use self::proto::identity_server::{Identity, IdentityServer};
use self::proto::node_server::NodeServer;
use self::proto::{Capabilities, Empty, PluginInfo};
use self::request::{Answer, capabilities};

/// What a driver is.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Its name in storage classes.
    pub name: String,
    /// The Unix socket that it serves.
    pub socket: PathBuf,
    /// The directory in the cluster whose directories are the volumes.
    pub root: CleanPath,
    /// `None`: it is the controller.
    pub node: Option<NodeSettings>,
}

/// What the driver of a node needs, too.
#[derive(Debug, Clone)]
pub struct NodeSettings {
    /// The name of the node.
    pub id: String,
    /// A local directory that outlives the process.
    pub state: PathBuf,
    /// The options with which `minfs mount` finds the cluster.
    pub connection: Vec<OsString>,
}

/// Serves until `stop` completes. A node then stores the buffered writes of its mounts, and ends them.
///
/// The runtime must have one thread: the mounts end with the thread that has started them.
///
/// # Errors
/// The socket or a directory cannot be used.
pub fn serve(
    client: Client,
    settings: Settings,
    stop: BoxFuture<'static, ()>,
) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(async move {
        let Settings {
            name,
            socket,
            root,
            node,
        } = settings;
        let listener = listen(&socket)
            .await
            .map_err(|error| with_path(&socket, &error))?;
        let node = node
            .map(|node| node::Node::start(client.clone(), root.clone(), node))
            .transpose()?;
        let controller = node
            .is_none()
            .then(|| controller::Controller::start(client, root));
        log::info!("serving {name} on {}", socket.display());
        let served = Server::builder()
            .add_service(IdentityServer::new(Plugin(name)))
            .add_optional_service(controller.map(ControllerServer::new))
            .add_optional_service(node.clone().map(NodeServer::new))
            .serve_with_incoming(UnixListenerStream::new(listener));
        tokio::select! {
            ended = served => ended.map_err(io::Error::other)?,
            () = stop => (),
        }
        if let Some(node) = node {
            node.stop().await;
        }
        Ok(())
    })
}

/// Replaces the socket of a driver that has ended.
async fn listen(socket: &Path) -> io::Result<UnixListener> {
    if std::fs::symlink_metadata(socket).is_ok_and(|found| found.file_type().is_socket()) {
        if UnixStream::connect(socket).await.is_ok() {
            return Err(io::Error::new(ErrorKind::AddrInUse, "another driver serves it"));
        }
        std::fs::remove_file(socket)?;
    }
    let listener = UnixListener::bind(socket)?;
    // Whoever connects can delete volumes, or mount over any directory.
    std::fs::set_permissions(socket, PermissionsExt::from_mode(0o600))?;
    Ok(listener)
}

struct Plugin(String);

#[tonic::async_trait]
impl Identity for Plugin {
    async fn get_plugin_info(&self, _: Request<Empty>) -> Answer<PluginInfo> {
        Ok(Response::new(PluginInfo {
            name: self.0.clone(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn get_plugin_capabilities(&self, _: Request<Empty>) -> Answer<Capabilities> {
        const CONTROLLER_SERVICE: i32 = 1;
        const ONLINE: i32 = 1;
        let mut all = capabilities(&[CONTROLLER_SERVICE]);
        all.capabilities.push(proto::Capability {
            service_or_rpc: None,
            volume_expansion: Some(proto::Number { value: ONLINE }),
        });
        Ok(Response::new(all))
    }

    /// It does not ask the cluster: a restart of the driver would end all mounts, and mend nothing.
    async fn probe(&self, _: Request<Empty>) -> Answer<Empty> {
        Ok(Response::new(Empty {}))
    }
}
