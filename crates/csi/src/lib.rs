//! The CSI driver of MinFS: directories of a cluster as volumes of Kubernetes. `docs/decisions/0046-csi-driver.md` has the reasons.
//!
//! `minfs csi` calls [`serve`] and [`serve_mounts`]. The chart runs three kinds of processes:
//!
//! - The *controller* creates, expands and deletes volumes (`controller`), their snapshots (`snapshots`) and their clones (`copies`).
//! - The *driver of a node* answers the kubelet (`node`, `access_modes`). It decides which mounts run (`volumes`), and binds them to the
//!   directories of pods (`kernel`).
//! - The *mounter* of a node runs those mounts as its children (`mounter`), so that they outlive the driver.
//!
//! `request` reads the ids and capabilities of both services, and maps errors.
//!
//! Invariant: each call can be repeated, and the controller and the driver can be killed at each step.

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
use minfs_daemon::durable::{self, with_path};
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response};

use self::mounter::Mounter;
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
    /// The directory of the mounter. `None`: this process is the mounter, too, and its mounts end with it.
    pub mounts: Option<PathBuf>,
    /// The options with which `minfs mount` finds the cluster.
    pub connection: Vec<OsString>,
    /// The directory with the certificates for the mounts.
    pub security: Option<PathBuf>,
}

/// Serves the controller or the driver of a node until `stop` completes.
///
/// The runtime must have one thread: mounts end with the thread that has started them.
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

/// Returns the directory of the node's mounter, and `stop`. If this process is the mounter, that future runs it.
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
    let (mounter, shared) = (Mounter::listen(&private).await?, private.canonicalize()?);
    Ok((
        shared,
        mounter
            .serve(stop)
            .inspect(move |_| kernel::detach_all(&private))
            .boxed(),
    ))
}

/// Runs the mounts of a node in `directory` until `stop` completes. Then they store their buffered writes, and end.
///
/// The runtime must have one thread: mounts end with the thread that has started them.
///
/// # Errors
/// The directory cannot be used, or has another mounter.
pub fn serve_mounts(directory: PathBuf, stop: BoxFuture<'static, ()>) -> BoxFuture<'static, io::Result<()>> {
    Box::pin(async move {
        let mounter = Mounter::listen(&directory).await?;
        log::info!("running the mounts in {}", directory.display());
        mounter.serve(stop).await
    })
}

/// Replaces the socket of a process that has ended.
async fn listen(socket: &Path) -> io::Result<UnixListener> {
    if std::fs::symlink_metadata(socket).is_ok_and(|found| found.file_type().is_socket()) {
        if UnixStream::connect(socket).await.is_ok() {
            return Err(io::Error::new(ErrorKind::AddrInUse, "another process serves it"));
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

    /// It does not ask the cluster: a restart of the driver would mend nothing.
    async fn probe(&self, _: Request<Empty>) -> Answer<Empty> {
        Ok(Response::new(Empty {}))
    }
}
