//! `minfs mount`: runs a mount of [`minfs_mount`] until it is unmounted or receives a signal. Begin with `main`.
//!
//! `options` parses `-o`. `helper` and `privileges` handle calls from mount(8). `daemon` starts the mount in the
//! background. `unmount` unmounts or remounts a running mount.

mod daemon;
pub(crate) mod helper;
mod options;
mod privileges;
pub(crate) mod unmount;

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use minfs_client::files::{Files, TransferOptions};
use minfs_client::names::escape_typed;
use minfs_client::{Client, Error};
use minfs_daemon::connections::ConnectionMetrics;
use minfs_daemon::host::listener::bind_named;
use minfs_daemon::host::signals::StopSignals;
use minfs_daemon::monitoring;
use minfs_daemon::observability::logging::{self, Logging, LoggingError};
use minfs_daemon::settings::addresses::parse_listen;
use minfs_daemon::settings::values::parse_bytes;
use minfs_mount::Mounted;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::signal::unix::SignalKind;

use crate::shared::arguments::moment::At;
use crate::shared::arguments::paths::{REMOTE, cluster_path};
use crate::shared::connection::Connection;
use crate::shared::environment::Environment;
use crate::shared::failure::{Exit, Failure, print_failure};
use crate::shared::terminal::output::{Output, printable};

/// Mount the cluster, or a directory of it, as a file system
///
/// PATH is a directory in the cluster; the default is /. DIR is the mount point: a local directory.
///
/// The command runs until you unmount DIR (umount DIR, or fusermount3 -u DIR), or until it receives SIGTERM or SIGINT.
/// It then sends its buffered writes to the servers, and exits. --timeout applies only while mounting; afterwards, file
/// operations wait until the servers answer, except in a personal mount.
#[derive(Debug, clap::Args)]
#[command(override_usage = "minfs mount [OPTIONS] [PATH] <DIR>")]
pub(crate) struct Mount {
    /// The first operand: PATH if there are two operands, and DIR otherwise. It is not declared as an optional PATH,
    /// because clap fails to parse that when options or `--` come between the operands.
    #[arg(value_name = "DIR", hide = true)]
    first: OsString,
    #[arg(hide = true)]
    second: Option<OsString>,
    /// Run in the background, and return when the mount is ready
    #[arg(short, long)]
    daemon: bool,
    /// Mount read-only
    #[arg(long)]
    read_only: bool,
    /// Allow the other accounts on this machine to access the mount. Unless you are root, this requires
    /// user_allow_other in /etc/fuse.conf
    #[arg(long)]
    allow_other: bool,
    #[command(flatten)]
    at: At,
    /// The maximum memory for read-ahead, such as 512M [default: 128M]
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    cache_size: Option<u64>,
    /// Do not queue changes in the mount. Each change and each close of a file waits until the servers have stored it
    #[arg(long)]
    no_write_leases: bool,
    /// Like --no-write-leases, but also do not cache names and attributes. Other clients then wait for this mount only
    /// if it holds a file lock
    #[arg(long)]
    no_read_leases: bool,
    /// Read the token from this file, instead of from MINFS_TOKEN or MINFS_TOKEN_FILE
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// The log file; SIGHUP reopens it [default: stderr; with --daemon, /var/log/minfs-mount.log for root and
    /// ~/.local/state/minfs/mount.log for other accounts]
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
    /// HTTP port for /metrics, /live and /ready. If you give no host, the port is reachable only from this machine
    /// [default: none]
    #[arg(long, value_name = "[HOST:]PORT")]
    monitoring_port: Option<String>,
    /// Mount options as in /etc/fstab, separated by commas: ro, noexec, suid, dev, sync, and the other options of this
    /// command, written like allow_other or cache_size=1G. personal shows every file as yours, keeps other accounts out,
    /// and makes calls fail while the servers cannot be reached; personal=ACCOUNT does so for that account. With bg, a
    /// personal mount also starts without the servers, and with ignore_modes, it shows every file with all of the owner's permissions.
    /// idmap allows id-mapped bind mounts. map_root shows root's files as owned by you, and
    /// map_root=UID as owned by that user. own_past makes .past hide earlier directories that had the same path as the
    /// mounted one. for_kubelet makes a stat call from outside a container fail if it gets no answer within 5 s.
    /// utf8_names shows a name that is not UTF-8 in the escaped form that the cluster stores.
    /// remount,ro and remount,rw switch a running mount to read-only or read-write
    #[arg(short, long, value_name = "OPTIONS")]
    options: Vec<String>,
    /// The `-o` options that this crate does not interpret. `minfs_mount` handles them or passes them to the kernel.
    #[arg(skip)]
    for_kernel: Vec<String>,
    #[arg(skip)]
    remount: bool,
}

/// Runs the command, and returns its exit code. `words` is the command line.
pub(crate) fn main(mut mount: Mount, mut connection: Connection, words: &[OsString], out: &mut Output) -> u8 {
    let done = options::apply(&mut mount, &mut connection).and_then(|()| {
        if mount.remount {
            return unmount::remount(mount.directory(), mount.settings()?).map(|()| Exit::Ok as u8);
        }
        if daemon::enter(&mut mount, out) || !mount.daemon {
            return in_foreground(mount, connection, out).map(|exit| exit as u8);
        }
        daemon::start(&mount, words, out)
    });
    done.unwrap_or_else(|failure| print_failure(Err(failure), out) as u8)
}

fn in_foreground(mount: Mount, connection: Connection, out: &mut Output) -> Result<Exit, Failure> {
    let logging = Logging {
        level: "warn,minfs=info,fuser=error".to_owned(),
        file: mount.log_file.clone(),
        stderr: false,
    };
    logging::init(&logging).map_err(|error| match error {
        LoggingError::File { path, source } => Failure::Local { path, source },
        error => Failure::Usage(error.to_string()),
    })?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(local("the runtime"))?;
    let ended = runtime.block_on(serve(mount, connection, out));
    // Do not wait for the threads that talk to the kernel.
    runtime.shutdown_background();
    if let (Err(failure), Some(_)) = (&ended, logging.file) {
        log::error!("{failure}");
    }
    ended
}

async fn serve(mount: Mount, connection: Connection, out: &mut Output) -> Result<Exit, Failure> {
    let mut signals = StopSignals::listen().map_err(local("signals"))?;
    let directory = mount.directory();
    let directory = std::path::absolute(directory).map_err(local(directory))?;
    let mut mounted = tokio::select! {
        mounted = mount.start(connection, &directory) => mounted?,
        exit = exit_of_next(&mut signals) => return Ok(exit),
    };
    let path = mount.path();
    let shown = directory.display().to_string();
    log::info!("mounted {path} at {shown}");
    announce(out, &path, &shown);
    // If the pipe is closed, the process that started this daemon has stopped waiting for it, so unmount again.
    let is_wanted = out.finish().is_ok() && !(mount.daemon && out.closed());
    if is_wanted {
        daemon::tell_systemd();
        tokio::select! {
            ended = mounted.wait() => {
                ended?;
                log::info!("{shown} was unmounted");
                return Ok(Exit::Ok);
            }
            _ = signals.next() => {}
        }
    }
    log::info!("unmounting {shown}; a second signal ends the process at once");
    tokio::select! {
        ended = mounted.unmount() => Ok(ended.map(|()| Exit::Ok)?),
        exit = exit_of_next(&mut signals) => {
            log::error!("{shown}: buffered writes may be lost");
            Ok(exit)
        }
    }
}

/// Prints the line that reports the mount as ready. Scripts that start a mount wait for this line.
fn announce(out: &mut Output, path: &str, directory: &str) {
    let document = json!({"path": path, "directory": directory, "pid": std::process::id()});
    out.result(&document, printable(&format!("mounted {path} at {directory}")));
}

impl Mount {
    fn path(&self) -> String {
        let typed = self
            .second
            .as_ref()
            .map_or_else(|| "/".to_owned(), |_| escape_typed(&self.first));
        typed.strip_prefix(REMOTE).unwrap_or(&typed).to_owned()
    }

    fn directory(&self) -> &Path {
        Path::new(self.second.as_ref().unwrap_or(&self.first))
    }

    fn settings(&self) -> Result<minfs_mount::Options, Failure> {
        let defaults = minfs_mount::Options::default();
        Ok(minfs_mount::Options {
            path: cluster_path(&self.path())?,
            read_only: self.read_only,
            allow_other: self.allow_other,
            cache_bytes: self.cache_size.unwrap_or(defaults.cache_bytes),
            read_leases: !self.no_read_leases,
            write_leases: !self.no_write_leases,
            mount_options: self.for_kernel.clone(),
        })
    }

    async fn start(&self, connection: Connection, directory: &Path) -> Result<Mounted, Failure> {
        let client = self.connect(connection).await?;
        let listener = self.listen().await?;
        // Leave the working directory, so that this process does not keep its file system busy. All paths are already
        // absolute.
        std::env::set_current_dir("/").map_err(local("/"))?;
        let options = self.settings()?;
        let files = Files::new(self.at.client(&client).await?, TransferOptions::default());
        let mounted = minfs_mount::mount(files, directory, options).await?;
        if let Some(listener) = listener {
            let connections = ConnectionMetrics::default();
            tokio::spawn(monitoring::serve(listener, mounted.monitored(), connections));
        }
        Ok(mounted)
    }

    async fn connect(&self, connection: Connection) -> Result<Client, Failure> {
        let environment = Environment::read();
        let mut settings = connection.settings(&environment)?;
        settings.token_file = self.token_file.clone().or(settings.token_file);
        // Make the path absolute, because certificates are reloaded later, after the working directory has changed.
        let default =
            (settings.tls.is_some() || environment.security.tls.is_some()).then(|| "security".into());
        let dir = settings.security_dir.or(default);
        settings.security_dir = dir.and_then(|dir| std::path::absolute(dir).ok());
        settings.connect(&environment).await
    }

    async fn listen(&self) -> Result<Option<TcpListener>, Failure> {
        let address = match self.monitoring_port.as_deref() {
            None | Some("0") => return Ok(None),
            Some(address) => {
                parse_listen(address, 0).map_err(|why| Failure::Usage(format!("--monitoring-port: {why}")))?
            }
        };
        let listener = bind_named(&address).await;
        let named = format!("{address} (--monitoring-port)");
        listener.map(Some).map_err(local(named))
    }
}

fn local(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Failure {
    let path = path.into();
    move |source| Failure::Local { path, source }
}

impl From<minfs_mount::Error> for Failure {
    fn from(error: minfs_mount::Error) -> Self {
        match error {
            minfs_mount::Error::Cluster(error) => Failure::Client(error),
            minfs_mount::Error::NoPath(_) => Failure::Client(Error::NotFound(error.to_string())),
            minfs_mount::Error::Option(_) | minfs_mount::Error::Unusable(..) => {
                Failure::Usage(error.to_string())
            }
            error => Failure::Mount(error.to_string()),
        }
    }
}

async fn exit_of_next(signals: &mut StopSignals) -> Exit {
    if signals.next().await == SignalKind::interrupt() {
        Exit::Interrupted
    } else {
        Exit::Terminated
    }
}
