//! The mounter: the process that runs a node's `minfs mount` processes as its children. It knows nothing about volumes
//! or the cluster.
//!
//! Mounts must survive restarts of the driver, so the chart runs the mounter in a separate pod that upgrades do not
//! replace. The driver and the mounter share a directory, which contains the mounter's socket and a [`MountDir`] for
//! each mount.
//!
//! Invariant: a newer driver must work with an older mounter. So [`Job`] and the file names in a [`MountDir`] may be
//! extended, but never changed.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use futures::future::BoxFuture;
use minfs_daemon::disk::durable::with_path;
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::kernel;

const SOCKET: &str = "mounter.sock";

/// How often the mounter checks whether the driver has asked it to stop a mount.
const TICK: Duration = Duration::from_millis(500);

/// The working directory of one mount. The driver and the mounter coordinate through its files, which survive a restart
/// of either process.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct MountDir(pub(crate) PathBuf);

impl MountDir {
    /// Creates the directory for a new mount inside the `shared` directory.
    pub(crate) fn create(shared: &Path) -> io::Result<Self> {
        let directory = MountDir(shared.join(format!("mount-{:016x}", rand::random::<u64>())));
        fs::create_dir_all(directory.root())?;
        File::create(directory.lock())?;
        File::create(directory.wanted())?;
        Ok(directory)
    }

    pub(crate) fn all(shared: &Path) -> io::Result<Vec<Self>> {
        let entries = fs::read_dir(shared)?.flatten();
        let of_mounts = entries.filter(|it| it.file_name().as_encoded_bytes().starts_with(b"mount-"));
        Ok(of_mounts.map(|it| MountDir(it.path())).collect())
    }

    /// The mount point.
    pub(crate) fn root(&self) -> PathBuf {
        self.0.join("root")
    }

    /// Returns the path of the file that contains this mount's access token for the cluster.
    pub(crate) fn token(&self) -> PathBuf {
        self.0.join("token")
    }

    /// The mounter holds a lock on this file while the process of the mount runs.
    fn lock(&self) -> PathBuf {
        self.0.join("running")
    }

    /// The driver removes this file to end the mount.
    fn wanted(&self) -> PathBuf {
        self.0.join("wanted")
    }

    pub(crate) fn is_running(&self) -> bool {
        File::open(self.lock()).is_ok_and(|file| file.try_lock().is_err())
    }

    /// Protects this mount from being stopped as unused. [`Self::is_claimed`] returns true until the returned file is
    /// closed.
    pub(crate) fn claim(&self) -> io::Result<File> {
        let directory = File::open(&self.0)?;
        directory.lock_shared()?;
        Ok(directory)
    }

    /// Returns whether the driver is about to use this mount, and has protected it with [`Self::claim`].
    pub(crate) fn is_claimed(&self) -> bool {
        File::open(&self.0).is_ok_and(|directory| directory.try_lock().is_err())
    }

    /// Asks the mount to commit its buffered writes and exit. If it has already exited, removes its directory. The
    /// driver calls this repeatedly until the directory is gone.
    pub(crate) fn retire(&self) {
        let _ = fs::remove_file(self.wanted());
        if !self.is_running() {
            kernel::abort(&self.root());
            kernel::detach_all(&kernel::step_beside(&self.root()));
            // Never delete recursively: if an unmount has failed, that would delete the volume's files.
            for entry in fs::read_dir(&self.0).into_iter().flatten().flatten() {
                let _ = fs::remove_dir(entry.path()).or_else(|_| fs::remove_file(entry.path()));
            }
            let _ = fs::remove_dir(&self.0);
        }
    }
}

/// The driver's request to start a mount, sent as one line of JSON. The response is the line that `minfs mount --json`
/// prints.
#[derive(Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) directory: MountDir,
    /// The path of a copy of the driver's executable. Running that copy gives new mounts the upgraded version, although
    /// the mounter is not replaced.
    pub(crate) program: Option<PathBuf>,
    pub(crate) arguments: Vec<OsString>,
}

async fn read_line(from: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut line = String::new();
    BufReader::new(from).read_line(&mut line).await?;
    Ok(line)
}

impl Job {
    /// Sends this job to the mounter that serves the `shared` directory, and waits until the mount is ready. On
    /// failure, returns the reason.
    pub(crate) async fn send(&self, shared: &Path) -> Result<(), String> {
        let answer = async {
            let mut mounter = UnixStream::connect(shared.join(SOCKET)).await?;
            mounter.write_all(&serde_json::to_vec(self)?).await?;
            mounter.write_all(b"\n").await?;
            read_line(mounter).await
        };
        let line = answer.await;
        let line = line.map_err(|error| format!("the mounter of this node does not answer: {error}"))?;
        let said: serde_json::Value = serde_json::from_str(&line).unwrap_or_default();
        let why = said["error"]["message"].as_str();
        if !said["pid"].is_number() {
            return Err(why
                .unwrap_or("its process has ended: see the mounter's log")
                .to_owned());
        }
        Ok(())
    }

    /// Starts the mount. Returns the child process, and the line that it prints once it is ready or has failed.
    async fn spawn(&self, program: &Path) -> io::Result<(Child, String)> {
        let mut command = Command::new(program);
        command.arg0("minfs").args(&self.arguments);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        command.env_remove("MINFS_TOKEN").env_remove("MINFS_TOKEN_FILE");
        // Keep the 16 MiB FUSE buffer out of mimalloc's arenas. It is mostly unused, and in an arena it would be
        // zero-filled, which commits all of its memory.
        command.env("MIMALLOC_ARENA_MAX_OBJECT_SIZE", "16MiB");
        // Terminate the mount if the mounter dies. Outside a container, it would otherwise keep running forever.
        // SAFETY: this only makes a system call. It allocates no memory and takes no lock.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::TERM))?)) };
        let mut child = command.spawn()?;
        let line = read_line(child.stdout.as_mut().ok_or(io::ErrorKind::BrokenPipe)?).await?;
        if line.is_empty() {
            return Err(io::Error::other(format!(
                "it has ended ({})",
                child.wait().await?
            )));
        }
        Ok((child, line))
    }

    /// Starts the mount with the driver's executable, and falls back to the mounter's own. The driver's copy may be on
    /// a `noexec` file system, or may need a newer C library than this container has.
    async fn spawn_newest(&self) -> io::Result<(Child, String)> {
        if let Some(program) = &self.program {
            match self.spawn(program).await {
                Ok(started) => return Ok(started),
                Err(why) => log::warn!("{}: {why}; using the mounter's own version", program.display()),
            }
        }
        self.spawn(Path::new("/proc/self/exe")).await
    }
}

/// Reads a request from the `driver` connection, starts the requested mount process, and supervises that process until
/// it exits.
async fn run(mut driver: UnixStream, stopping: watch::Receiver<bool>) -> io::Result<()> {
    let line = read_line(&mut driver).await?;
    if line.is_empty() {
        return Ok(());
    }
    let job: Job = serde_json::from_str(&line)?;
    let running = File::open(job.directory.lock())?;
    running.lock()?;
    let (mut child, line) = job.spawn_newest().await?;
    // Ignore errors: if the driver has exited in the meantime, its successor decides whether to keep this mount.
    let _ = driver.write_all(line.as_bytes()).await;
    drop(driver);
    while child.try_wait()?.is_none() && job.directory.wanted().exists() && !*stopping.borrow() {
        tokio::select! {
            _ = child.wait() => {}
            () = sleep(TICK) => {}
        }
    }
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        kill_process(pid, Signal::TERM)?;
    }
    let end = child.wait().await?;
    if !end.success() {
        log::error!(
            "the mount at {} has ended ({end})",
            job.directory.root().display()
        );
    }
    Ok(())
}

/// The socket of a mounter.
pub(crate) struct Mounter(UnixListener);

impl Mounter {
    pub(crate) async fn listen(shared: &Path) -> io::Result<Self> {
        kernel::keep_to_root(shared)?;
        let socket = shared.join(SOCKET);
        let listener = crate::listen(&socket).await;
        listener.map(Mounter).map_err(|error| with_path(&socket, &error))
    }

    /// Runs mounts until `stop` completes. Then waits until each mount has committed its buffered writes and exited.
    pub(crate) async fn serve(self, mut stop: BoxFuture<'static, ()>) -> io::Result<()> {
        let mut mounts = JoinSet::new();
        let stopping = watch::Sender::new(false);
        loop {
            tokio::select! {
                accepted = self.0.accept() => match accepted {
                    Ok((driver, _)) => drop(mounts.spawn(run(driver, stopping.subscribe()))),
                    // Keep serving. A temporary shortage of file descriptors must not stop the running mounts.
                    Err(error) => {
                        log::error!("cannot accept a connection: {error}");
                        sleep(TICK).await;
                    }
                },
                Some(ended) = mounts.join_next() => if let Ok(Err(error)) = ended {
                    log::error!("cannot run a mount: {error}");
                },
                () = &mut stop => break,
            }
        }
        drop(self);
        stopping.send_replace(true);
        mounts.join_all().await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn until(fact: impl Fn() -> bool) {
        let wait = async {
            while !fact() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_mins(1), wait).await.unwrap();
    }

    #[tokio::test]
    async fn a_mount_runs_until_it_is_retired_and_a_failure_has_its_reason() {
        let shared = tempfile::tempdir().unwrap();
        let job = |script: &str| Job {
            directory: MountDir::create(shared.path()).unwrap(),
            program: Some("/bin/sh".into()),
            arguments: vec!["-c".into(), script.into()],
        };
        let works = job(r#"echo '{"pid": 1}'; exec sleep 600"#);
        let why = works.send(shared.path()).await.unwrap_err();
        assert!(why.contains("mounter of this node does not answer"), "{why}");
        let mounter = Mounter::listen(shared.path()).await.unwrap();
        tokio::spawn(mounter.serve(Box::pin(std::future::pending())));

        works.send(shared.path()).await.unwrap();
        let fails = job(r#"echo '{"error": {"message": "no servers"}}'"#);
        assert_eq!(fails.send(shared.path()).await.unwrap_err(), "no servers");
        until(|| !fails.directory.is_running()).await;
        fails.directory.retire();
        assert_eq!(
            MountDir::all(shared.path()).unwrap(),
            std::slice::from_ref(&works.directory)
        );

        assert!(works.directory.is_running() && !works.directory.is_claimed());
        let claim = works.directory.claim().unwrap();
        assert!(works.directory.is_claimed());
        drop(claim);
        works.directory.retire();
        until(|| !works.directory.is_running()).await;
    }
}
