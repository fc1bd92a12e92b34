//! The CSI driver of MinFS, which provides directories of a cluster as Kubernetes volumes.
//! `docs/decisions/0046-csi-driver.md` explains the design.
//!
//! The command `minfs csi` calls [`serve`] or [`serve_mounts`], so begin there. The Helm chart runs three kinds of
//! processes:
//!
//! - The *controller* creates, expands and deletes volumes (`controller`), snapshots (`snapshots`) and clones
//!   (`copies`).
//! - The *node driver* on each node answers the kubelet (`node`, `access_modes`). It decides which mounts must run
//!   (`volumes`), and bind-mounts them at the *targets*, the directories that the kubelet gives to pods (`kernel`).
//! - The *mounter* on each node runs those mounts as its child processes (`mounter`), so that they survive a restart of
//!   the node driver.
//!
//! The module `request` parses ids and capabilities for both gRPC services, and converts errors.
//!
//! Invariant: every call is idempotent, and the controller and the node driver can safely be killed at any point.

mod access_modes;
mod controller;
mod copies;
mod kernel;
mod mounter;
mod node;
mod request;
mod snapshots;
mod volumes;

#[allow(missing_docs, unused_qualifications, clippy::all)]
mod proto {
    tonic::include_proto!("csi.v1");
}

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use futures::FutureExt;
use futures::future::BoxFuture;
use minfs_client::Client;
use minfs_client::proto::path::CleanPath;
use minfs_daemon::disk::durable::{self, with_path};
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response};

use self::mounter::Mounter;
use self::proto::controller_server::ControllerServer;
use self::proto::identity_server::{Identity, IdentityServer};
use self::proto::node_server::NodeServer;
use self::proto::{Capabilities, Empty, PluginInfo};
use self::request::{CsiResult, capabilities};

/// The settings of a controller or a node driver.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The driver's name, by which storage classes refer to it.
    pub name: String,
    /// The path of the Unix socket on which the driver serves CSI calls.
    pub socket: PathBuf,
    /// The directory in the cluster that contains the volumes as subdirectories.
    pub root: CleanPath,
    /// The settings of a node driver, or `None` to run as the controller.
    pub node: Option<NodeSettings>,
}

/// The additional settings of a node driver.
#[derive(Debug, Clone)]
pub struct NodeSettings {
    /// The name of the node.
    pub id: String,
    /// A local directory for the driver's records of its mounts. It must survive restarts of the driver.
    pub state: PathBuf,
    /// The directory that is shared with the mounter. If `None`, this process runs the mounts itself, and they end when
    /// it exits.
    pub mounts: Option<PathBuf>,
    /// The options with which `minfs mount` finds the cluster.
    pub connection: Vec<OsString>,
    /// The directory with the certificates for the mounts.
    pub security: Option<PathBuf>,
}

/// Runs the controller or a node driver until `stop` completes.
///
/// The Tokio runtime must be single-threaded, because a mount process is terminated when the thread that started it
/// exits.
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
        log::info!("serving {name} on {}", socket.display());
        let server = Server::builder().add_service(IdentityServer::new(Plugin(name)));
        let (server, stop, _lock) = match node {
            None => {
                let controller = controller::Controller::start(client, root);
                (
                    server.add_service(ControllerServer::new(controller)),
                    stop.map(Ok).boxed(),
                    None,
                )
            }
            Some(settings) => {
                let state = &settings.state;
                durable::create_dir_all(state).map_err(|error| with_path(state, &error))?;
                let lock = durable::lock_directory(state)?;
                let (shared, stop) = find_mounter(&settings, stop).await?;
                let id = settings.id.clone();
                let node = node::Node::new(id, root, volumes::Volumes::start(client, settings, shared)?);
                (server.add_service(NodeServer::new(node)), stop, Some(lock))
            }
        };
        tokio::select! {
            ended = server.serve_with_incoming(UnixListenerStream::new(listener)) => ended.map_err(io::Error::other),
            ended = stop => ended,
        }
    })
}

/// Returns the directory of the node's mounter, and a future that completes after `stop`. If this process acts as its
/// own mounter, polling that future runs the mounter.
async fn find_mounter(
    settings: &NodeSettings,
    stop: BoxFuture<'static, ()>,
) -> io::Result<(PathBuf, BoxFuture<'static, io::Result<()>>)> {
    if let Some(shared) = &settings.mounts {
        kernel::keep_to_root(shared)?;
        return Ok((shared.canonicalize()?, stop.map(Ok).boxed()));
    }
    let name = request::hash(settings.state.canonicalize()?.as_os_str().as_encoded_bytes());
    let private = Path::new("/run/minfs-csi").join(name);
    kernel::make_private(&private)?;
    let mounter = Mounter::listen(&private).await?;
    let shared = private.canonicalize()?;
    Ok((
        shared,
        mounter
            .serve(stop)
            .inspect(move |_| kernel::detach_all(&private))
            .boxed(),
    ))
}

/// Runs a node's mounts in `directory` until `stop` completes. The mounts then commit their buffered writes and exit.
///
/// The Tokio runtime must be single-threaded, because a mount process is terminated when the thread that started it
/// exits.
///
/// # Errors
/// Fails if the directory cannot be used, or if another mounter is already using it.
pub fn serve_mounts(directory: PathBuf, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(async move {
        let mounter = Mounter::listen(&directory).await?;
        log::info!("running the mounts in {}", directory.display());
        mounter.serve(stop).await
    })
}

/// Listens on a Unix socket. Replaces a stale socket file that an earlier process left behind.
async fn listen(socket: &Path) -> io::Result<UnixListener> {
    if std::fs::symlink_metadata(socket).is_ok_and(|found| found.file_type().is_socket()) {
        if UnixStream::connect(socket).await.is_ok() {
            return Err(io::Error::new(ErrorKind::AddrInUse, "another process serves it"));
        }
        std::fs::remove_file(socket)?;
    }
    let listener = UnixListener::bind(socket)?;
    // Restrict the socket to its owner, because any client can delete volumes or mount over any directory.
    std::fs::set_permissions(socket, PermissionsExt::from_mode(0o600))?;
    Ok(listener)
}

struct Plugin(String);

#[tonic::async_trait]
impl Identity for Plugin {
    async fn get_plugin_info(&self, _: Request<Empty>) -> CsiResult<PluginInfo> {
        Ok(Response::new(PluginInfo {
            name: self.0.clone(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn get_plugin_capabilities(&self, _: Request<Empty>) -> CsiResult<Capabilities> {
        const CONTROLLER_SERVICE: i32 = 1;
        const ONLINE: i32 = 1;
        let mut all = capabilities(&[CONTROLLER_SERVICE]);
        all.capabilities.push(proto::Capability {
            service_or_rpc: None,
            volume_expansion: Some(proto::Number { value: ONLINE }),
        });
        Ok(Response::new(all))
    }

    /// Always reports healthy, without contacting the cluster. Restarting the driver would not fix an outage of the
    /// cluster.
    async fn probe(&self, _: Request<Empty>) -> CsiResult<Empty> {
        Ok(Response::new(Empty {}))
    }
}
