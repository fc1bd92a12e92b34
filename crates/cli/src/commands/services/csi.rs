//! `minfs csi`: starts the Container Storage Interface (CSI) driver, which provides volumes to Kubernetes.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use futures::future::BoxFuture;
use minfs_client::Client;
use minfs_client::proto::path::CleanPath;
use minfs_csi::{NodeSettings, Settings};

use crate::shared::failure::{Exit, Failure, wait_for_signal};
use crate::shared::profiles::Profile;

/// Run the CSI driver, which provides volumes to Kubernetes pods
///
/// Normally the Helm chart minfs-csi starts the driver. The driver runs until it receives SIGTERM or SIGINT.
#[derive(Debug, Subcommand)]
pub(crate) enum Csi {
    /// Create, expand, copy and delete volumes, and their snapshots
    ///
    /// The controller must connect as a MinFS user who has the right to administer /.
    Controller(Driver),
    /// Mount volumes on this machine, and mount them again after a crash
    ///
    /// The command must run as root, and connect as a MinFS user who has write access to the volumes. Each mount gets a
    /// token that is valid only for its own volume.
    Node {
        #[command(flatten)]
        driver: Driver,
        /// The name of this node in Kubernetes
        #[arg(long, value_name = "NAME")]
        node_id: String,
        /// A local directory for the list of mounted volumes [default: `volumes` beside the socket]
        #[arg(long, value_name = "DIR")]
        state_dir: Option<PathBuf>,
        /// Let `minfs csi mounter` run the mounts; give both commands the same directory. Without this option, the
        /// driver runs the mounts itself, and they stop when the driver stops
        #[arg(long, value_name = "DIR")]
        mounts_dir: Option<PathBuf>,
    },
    /// Run the mounts of this machine, so that they survive a restart of `minfs csi node`
    ///
    /// The command must run as root. When it stops, all volumes on this machine are unmounted.
    Mounter {
        /// A directory on an in-memory file system. `minfs csi node` must see it at the same path
        #[arg(long, value_name = "DIR")]
        mounts_dir: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Driver {
    /// The Unix socket to serve: unix:///csi/csi.sock, or a path
    #[arg(long, value_name = "SOCKET", env = "CSI_ENDPOINT", hide_env_values = true)]
    endpoint: String,
    /// The directory in the cluster that contains one subdirectory for each volume
    #[arg(long, value_name = "PATH", default_value = "/volumes")]
    root: String,
    /// The name of the driver in storage classes
    #[arg(long, value_name = "NAME", default_value = "csi.minfs")]
    driver_name: String,
}

/// Returns the command-line options that connect a `minfs mount` process to the same cluster as the driver.
fn connection(profile: &Profile, client: &Client) -> Vec<OsString> {
    let texts = [("--server", &profile.server), ("--timeout", &profile.timeout)];
    let etcd = (
        "--etcd",
        &profile.etcd.clone().filter(|_| profile.server.is_none()),
    );
    let tls = ("--tls", &Some(client.options().tls.mode().to_string()));
    let texts = texts.into_iter().chain([etcd, tls]);
    Vec::from_iter(texts.filter_map(|(name, value)| Some(format!("{name}={}", value.as_ref()?).into())))
}

fn until_signal() -> BoxFuture<'static, ()> {
    Box::pin(async { _ = wait_for_signal(false).await })
}

/// Runs `minfs csi mounter`, which needs no connection to the cluster.
pub(crate) async fn run_mounter(directory: PathBuf) -> Result<Exit, Failure> {
    let served = minfs_csi::serve_mounts(directory, until_signal()).await;
    served.map_err(|error| Failure::Mount(error.to_string()))?;
    Ok(Exit::Ok)
}

impl Csi {
    pub(crate) async fn run(self, client: &Client, profile: &Profile) -> Result<Exit, Failure> {
        let driver = match &self {
            Csi::Controller(driver) | Csi::Node { driver, .. } => driver,
            Csi::Mounter { mounts_dir } => return run_mounter(mounts_dir.clone()).await,
        };
        let socket = PathBuf::from(match driver.endpoint.split_once(':') {
            Some(("unix", path)) => path.strip_prefix("//").unwrap_or(path),
            Some((_, rest)) if rest.starts_with("//") => {
                return Err(Failure::Usage(
                    "--endpoint must be a Unix socket: unix:///csi/csi.sock".to_owned(),
                ));
            }
            Some(_) | None => &driver.endpoint,
        });
        let node = match &self {
            Csi::Controller(_) | Csi::Mounter { .. } => None,
            Csi::Node { node_id, .. } if node_id.is_empty() => {
                return Err(Failure::Usage("--node-id is empty".to_owned()));
            }
            Csi::Node {
                node_id,
                state_dir,
                mounts_dir,
                ..
            } => Some(NodeSettings {
                id: node_id.clone(),
                state: state_dir
                    .clone()
                    .unwrap_or_else(|| socket.with_file_name("volumes")),
                mounts: mounts_dir.clone(),
                connection: connection(profile, client),
                security: profile.security_dir.clone(),
            }),
        };
        let root = CleanPath::parse(&driver.root).map_err(|why| Failure::Usage(format!("--root: {why}")))?;
        let settings = Settings {
            name: driver.driver_name.clone(),
            socket,
            root,
            node,
        };
        let served = minfs_csi::serve(client.clone(), settings, until_signal()).await;
        served.map_err(|error| Failure::Mount(error.to_string()))?;
        Ok(Exit::Ok)
    }
}
