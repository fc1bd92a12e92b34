//! A volume on this node: one `minfs mount` in a private directory, and a bind mount of it at the target of each pod.
//!
//! Invariants:
//! - A target is in the record before it is mounted, so that the next process repairs it.
//! - A repair binds over a dead mount, and never unmounts a target: the pod would write to the node's disk.
//! - Nothing is deleted recursively.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use minfs_client::proto::path::CleanPath;
use minfs_client::{Client, Token, TokenLimit};
use minfs_daemon::durable::{self, with_path};
use minfs_mount::{Existing, Stored};
use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::task::spawn_blocking;
use tonic::Status;

use crate::containers;
use crate::kernel::{self, Mounts};
use crate::request::{self, Result, hash};

/// What all volumes of a node share.
pub(crate) struct Place {
    pub(crate) client: Client,
    /// For the records.
    pub(crate) state: PathBuf,
    /// For the mounts and their tokens.
    pub(crate) private: PathBuf,
    pub(crate) connection: Vec<OsString>,
    pub(crate) token: Option<Token>,
}

/// What is stored of a staged volume. Later releases must read it.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) id: String,
    /// In the cluster.
    pub(crate) path: String,
    pub(crate) options: Vec<String>,
    /// Whether each is read-only.
    pub(crate) targets: BTreeMap<PathBuf, bool>,
}

/// See the [module](self).
pub(crate) struct Staged {
    pub(crate) record: Record,
    process: Option<Process>,
}

struct Process {
    child: Child,
    directory: PathBuf,
    device: String,
    /// That of the mounted directory.
    inode: u64,
    /// The node's token from which that of the mount was made.
    token: Option<String>,
}

pub(crate) fn failed(error: io::Error) -> Status {
    Status::internal(error.to_string())
}

fn unless_gone(path: &Path, removed: io::Result<()>) -> Result<()> {
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failed(with_path(path, &error))),
        Ok(()) | Err(_) => Ok(()),
    }
}

impl Place {
    fn file_of(&self, id: &str) -> PathBuf {
        self.state.join(hash(id.as_bytes()) + ".json")
    }

    /// Writes a token that reaches only this volume beside `directory`, unless it was made from the node's present one.
    fn renew_token(&self, record: &Record, directory: &Path, known: &mut Option<String>) -> io::Result<()> {
        let latest = self.token.as_ref().map(Token::latest);
        if let Some(text) = latest.as_ref().filter(|_| latest != *known) {
            let token = text
                .parse::<Token>()
                .map_err(|_| io::Error::other("the node's token is not valid"))?;
            let mut token = token.narrow(TokenLimit::Below(record.path.clone()));
            if record.options.iter().any(|option| option == "ro") {
                token = token.narrow(TokenLimit::ReadOnly);
            }
            durable::replace_file(&directory.with_extension("token"), token.to_string().as_bytes())?;
        }
        *known = latest;
        Ok(())
    }

    /// Removes what a mount has left at `directory`.
    fn clear(directory: &Path) {
        while kernel::detach(directory).is_ok() {}
        let _ = fs::remove_dir(directory);
        let _ = fs::remove_file(directory.with_extension("token"));
    }

    async fn inode_of(&self, record: &Record) -> Result<u64> {
        let path = CleanPath::parse(&record.path).map_err(|why| Status::invalid_argument(why.0))?;
        Ok(request::directory(&self.client, &path).await?.inode)
    }

    /// Starts a mount at `directory`, and waits until it is ready.
    async fn mount(&self, record: &Record, directory: &Path) -> Result<Process> {
        let (mut token, inode) = (None, self.inode_of(record).await?);
        fs::create_dir(directory).map_err(failed)?;
        self.renew_token(record, directory, &mut token).map_err(failed)?;
        let mut command = Command::new("/proc/self/exe");
        command
            .arg0("minfs")
            .args(["mount", "--json", "--allow-other", "--options=own_past"])
            .args(&self.connection);
        if token.is_some() {
            command.arg("--token-file").arg(directory.with_extension("token"));
        }
        command.args(record.options.iter().map(|option| format!("--options={option}")));
        command
            .arg(&record.path)
            .arg(directory)
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        command.env_remove("MINFS_TOKEN").env_remove("MINFS_TOKEN_FILE");
        // The buffer of FUSE has 16 MiB, and is mostly unused. From an arena, the allocator would fill it with zeros.
        command.env("MIMALLOC_ARENA_MAX_OBJECT_SIZE", "16MiB");
        // Outside a container it would outlive a killed driver, and nobody would end it.
        // SAFETY: this only makes a system call. It allocates no memory and takes no lock.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::TERM))?)) };
        let (mut child, mut line) = (command.spawn().map_err(failed)?, String::new());
        if let Some(pipe) = child.stdout.as_mut() {
            BufReader::new(pipe).read_line(&mut line).await.map_err(failed)?;
        }
        let said: serde_json::Value = serde_json::from_str(&line).unwrap_or_default();
        match Mounts::read()
            .map_err(failed)?
            .top(directory)
            .filter(|_| said["pid"].is_number())
        {
            Some(layer) => Ok(Process {
                child,
                directory: directory.to_owned(),
                device: layer.device,
                inode,
                token,
            }),
            None => {
                let _ = child.kill().await;
                let why = said["error"]["message"].as_str().unwrap_or("the mount has ended");
                Err(Status::unavailable(format!(
                    "{} cannot be mounted: {why}",
                    record.path
                )))
            }
        }
    }
}

/// Binds the mount of `path` at `source` over its `dead` targets. Each comes with whether it is read-only, and with its device.
fn repair(path: &str, (source, live): (&Path, &str), dead: &[(PathBuf, bool, String)]) -> io::Result<()> {
    let (mounts, devices) = (
        Mounts::read()?,
        Vec::from_iter(dead.iter().map(|(.., device)| &**device)),
    );
    let read_only = dead.iter().filter(|(_, is_read_only, _)| *is_read_only);
    let read_only = Vec::from_iter(read_only.filter_map(|(target, ..)| mounts.top(target)?.peers));
    // Then all binds begin read-only, so that none is writable there for a moment.
    let is_guarded = containers::needs_read_only(&devices, &read_only)?;
    let bind_all = || {
        for (target, is_read_only, _) in dead {
            kernel::bind(source, None, target, *is_read_only || is_guarded)
                .map_err(|error| with_path(target, &error))?;
        }
        for (target, is_read_only, _) in dead {
            kernel::repair_sub_paths((source, live), target, *is_read_only || is_guarded)?;
            log::info!("{path} is back at {}", target.display());
        }
        Ok(())
    };
    let bound = bind_all();
    if is_guarded {
        containers::make_writable_again(live)?;
    }
    bound
}

impl Staged {
    pub(crate) fn new(record: Record) -> Self {
        Staged {
            record,
            process: None,
        }
    }

    pub(crate) fn save(&self, place: &Place) -> Result<()> {
        let text = serde_json::to_vec(&self.record).map_err(io::Error::from);
        text.and_then(|text| durable::replace_file(&place.file_of(&self.record.id), &text))
            .map_err(failed)
    }

    /// Its targets at which something is mounted. After a restart of the machine there is none.
    pub(crate) fn mounted_targets(&self) -> Result<Vec<(&Path, bool, String)>> {
        let mounts = Mounts::read().map_err(failed)?;
        let mounted = self.record.targets.iter().filter_map(|(target, is_read_only)| {
            let layer = mounts.top(target).filter(|layer| layer.is_minfs)?;
            Some((target.as_path(), *is_read_only, layer.device))
        });
        Ok(mounted.collect())
    }

    /// Whether its mount runs, and has the node's latest token. It is cheap.
    pub(crate) fn check(&mut self, place: &Place) -> bool {
        let Some(process) = &mut self.process else {
            return false;
        };
        if let Err(error) = place.renew_token(&self.record, &process.directory, &mut process.token) {
            log::warn!("the mount of {} keeps its old token: {error}", self.record.path);
        }
        let Ok(Some(end)) = process.child.try_wait() else {
            return true;
        };
        log::error!("the mount of {} has ended ({end})", self.record.path);
        Place::clear(&process.directory);
        self.process = None;
        false
    }

    /// A mount follows its directory. A new pod must not get that one if another has taken its path.
    pub(crate) async fn check_path(&mut self, place: &Place) -> Result<()> {
        let Some(inode) = self.process.as_ref().map(|process| process.inode) else {
            return Ok(());
        };
        if place.inode_of(&self.record).await? != inode {
            if !self.mounted_targets()?.is_empty() {
                let why = format!(
                    "{} was replaced: end the pods of this node that have the earlier directory",
                    self.record.path
                );
                return Err(Status::failed_precondition(why));
            }
            self.stop().await;
        }
        Ok(())
    }

    /// Starts its mount unless it runs, and repairs the targets of earlier ones. Returns its directory.
    pub(crate) async fn mount(&mut self, place: &Place) -> Result<PathBuf> {
        self.check(place);
        let process = match self.process.take() {
            Some(process) => process,
            None => {
                let directory = place.private.join(format!("{:016x}", rand::random::<u64>()));
                place
                    .mount(&self.record, &directory)
                    .await
                    .inspect_err(|_| Place::clear(&directory))?
            }
        };
        let (directory, live) = (process.directory.clone(), process.device.clone());
        self.process = Some(process);
        let targets = self.mounted_targets()?.into_iter();
        let dead = targets.filter(|(.., device)| *device != live);
        let dead =
            Vec::from_iter(dead.map(|(target, is_read_only, old)| (target.to_owned(), is_read_only, old)));
        if !dead.is_empty() {
            let (source, path) = (directory.clone(), self.record.path.clone());
            let repaired = spawn_blocking(move || repair(&path, (&source, &live), &dead)).await;
            repaired.map_err(|died| failed(died.into()))?.map_err(failed)?;
        }
        Ok(directory)
    }

    pub(crate) async fn publish(&mut self, place: &Place, target: &Path, is_read_only: bool) -> Result<()> {
        let top = Mounts::read().map_err(failed)?.top(target);
        // If the records were lost, the target of an earlier process is not in them.
        let is_same = self
            .record
            .targets
            .get(target)
            .is_none_or(|it| *it == is_read_only);
        if top
            .as_ref()
            .is_some_and(|top| !is_same || !top.is_of(&self.record.path))
        {
            let why = format!(
                "{} has another mount, or this one with other options",
                target.display()
            );
            return Err(Status::already_exists(why));
        }
        self.record.targets.insert(target.to_owned(), is_read_only);
        self.save(place)?;
        let directory = self.mount(place).await?;
        if top.is_none() {
            let bound = fs::create_dir_all(target)
                .and_then(|()| kernel::bind(&directory, None, target, is_read_only));
            bound.map_err(|error| failed(with_path(target, &error)))?;
            log::info!("published {} at {}", self.record.path, target.display());
        }
        Ok(())
    }

    /// Waits for the last writes, unmounts all layers of a target, and removes its empty directory.
    pub(crate) async fn unpublish(&mut self, place: &Place, target: &Path) -> Result<()> {
        let top = Mounts::read().map_err(failed)?.top(target);
        if top.is_some_and(|top| !self.record.id.is_empty() && !top.is_of(&self.record.path)) {
            // It is that of another volume.
            return Ok(());
        }
        let is_read_only = self.record.targets.get(target) == Some(&true);
        let mut loss = None;
        while Mounts::read()
            .map_err(failed)?
            .top(target)
            .is_some_and(|top| top.is_minfs)
        {
            if is_read_only {
                // A sync would take the report of a loss from the pod that has written.
                kernel::unmount_unused(target).map_err(|error| failed(with_path(target, &error)))?;
                continue;
            }
            let path = target.to_owned();
            // Not lazily: while a pod uses the target, this fails.
            let unmounted =
                spawn_blocking(move || Existing::at(&path).map(|mount| mount.unmount(false, false)));
            let refused = |error: minfs_mount::Error| Status::internal(error.to_string());
            let (stored, unmounted) = unmounted
                .await
                .map_err(|died| failed(died.into()))?
                .map_err(refused)?;
            if let Stored::Lost(why) | Stored::Unknown(why) = stored {
                let why = format!(
                    "writes to {} may be lost ({why}): see the log of the node's driver",
                    self.record.path
                );
                log::error!("{why}");
                loss = Some(Status::data_loss(why));
            }
            unmounted.map_err(refused)?;
        }
        unless_gone(target, fs::remove_dir(target))?;
        if self.record.targets.remove(target).is_some() {
            self.save(place)?;
            log::info!("unpublished {} at {}", self.record.path, target.display());
        }
        // Kubernetes shows it, and repeats the call.
        loss.map_or(Ok(()), Err)
    }

    /// Ends its mount, which first stores its buffered writes.
    pub(crate) async fn stop(&mut self) {
        let Some(mut process) = self.process.take() else {
            return;
        };
        if let Some(pid) = process.child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            let _ = kill_process(pid, Signal::TERM);
        }
        if !process.child.wait().await.is_ok_and(|end| end.success()) {
            log::error!("the mount of {} has not ended cleanly", self.record.path);
        }
        Place::clear(&process.directory);
    }

    pub(crate) async fn unstage(&mut self, place: &Place) -> Result<()> {
        if let Some((target, ..)) = self.mounted_targets()?.first() {
            let why = format!("{} is still published at {}", self.record.path, target.display());
            return Err(Status::failed_precondition(why));
        }
        self.stop().await;
        let file = place.file_of(&self.record.id);
        unless_gone(&file, fs::remove_file(&file))?;
        self.record = Record::default();
        Ok(())
    }
}
