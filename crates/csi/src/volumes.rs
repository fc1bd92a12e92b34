//! Tracks the volumes on a node: which mounts are running, and at which target directories pods see them.
//!
//! All pods on a node share one mount of a volume, and therefore its page cache. A pod that needs different mount
//! options gets a separate mount. The [mounter](crate::mounter) runs the mounts, and [`kernel`] binds them to the
//! targets.
//!
//! Invariants:
//!
//! - A target is saved in its mount's record before it is mounted, so that the driver finds it after a restart.
//! - Removing a target is never blocked by another call that is waiting for the cluster.
//! - Nothing is deleted recursively.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use minfs_client::proto::path::CleanPath;
use minfs_client::{Client, Token, TokenLimit};
use minfs_daemon::disk::durable::{self, with_path};
use minfs_daemon::disk::secret_files;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tonic::Status;

use crate::NodeSettings;
use crate::kernel::{self, Mounts};
use crate::mounter::{Job, MountDir};
use crate::request::{self, Result, failed};

/// How often the mounts and the node's credentials are checked.
const TICK: Duration = Duration::from_millis(250);

/// The pause after restarting a mount, so that a mount that keeps crashing is not restarted in a tight loop.
const AFTER_REPAIR: Duration = Duration::from_secs(1);

/// The persistent record of one mount of a volume. Later releases must remain able to read this format.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct MountRecord {
    pub(crate) id: String,
    /// The volume's directory in the cluster.
    pub(crate) path: String,
    pub(crate) options: Vec<String>,
    /// The pod directories (targets) at which this mount is bound, each with `true` if it is bound read-only.
    pub(crate) targets: BTreeMap<PathBuf, bool>,
    /// The mount's working directory. It is `None` in records from release 0.5.0, whose mounts exited together with the
    /// driver.
    #[serde(default)]
    pub(crate) mount: Option<MountDir>,
    /// The inode of the mounted directory.
    #[serde(default)]
    pub(crate) inode: u64,
    /// Whether the mount may hold buffered writes from more than one pod.
    #[serde(default)]
    pub(crate) has_several_writers: bool,
    /// Whether this process has verified that the mount is bound at every target.
    #[serde(skip)]
    pub(crate) is_placed: bool,
    /// The node's token from which the mount's restricted token was last derived.
    #[serde(skip)]
    pub(crate) token: Option<String>,
}

impl MountRecord {
    fn running(&self) -> Option<&MountDir> {
        self.mount.as_ref().filter(|it| it.is_running())
    }

    fn writers(&self) -> usize {
        self.targets
            .values()
            .filter(|is_read_only| !**is_read_only)
            .count()
    }

    /// Writes this record to `file`, or deletes the file if no targets are left.
    fn save(&self, file: &Path) -> Result<()> {
        if self.targets.is_empty() {
            return unless_gone(file, fs::remove_file(file));
        }
        let text = serde_json::to_vec(self).map_err(io::Error::from);
        text.and_then(|text| durable::replace_file(file, &text))
            .map_err(failed)
    }
}

fn unless_gone(path: &Path, removed: io::Result<()>) -> Result<()> {
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(failed(with_path(path, &error))),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Loads the records in the `state` directory, keyed by their file paths.
fn load(state: &Path) -> io::Result<BTreeMap<PathBuf, MountRecord>> {
    let mut records = BTreeMap::new();
    for file in fs::read_dir(state)? {
        let file = file?.path();
        if file.extension().is_some_and(|it| it == "json") {
            match serde_json::from_slice(&fs::read(&file)?) {
                Ok(record) => drop(records.insert(file, record)),
                // Skip a corrupt record, so that the other volumes keep working.
                Err(why) => log::error!("{}: {why}; replace the pods of its volume", file.display()),
            }
        }
    }
    Ok(records)
}

/// Copies this program to where a mounter in another container can run it.
fn copy_program(state: &Path) -> io::Result<PathBuf> {
    let new = state.join("minfs.new");
    let program = state.join("minfs");
    fs::copy("/proc/self/exe", &new)?;
    fs::rename(new, &program)?;
    Ok(program)
}

/// Manages the mounts of one node, and their bind mounts into pods.
pub(crate) struct Volumes {
    pub(crate) client: Client,
    settings: NodeSettings,
    /// The directory that the driver shares with the mounter.
    shared: PathBuf,
    program: Option<PathBuf>,
    records: Mutex<BTreeMap<PathBuf, MountRecord>>,
    /// One lock per volume id. It is held while a mount is started or bound, so that two pods starting together share
    /// one mount.
    turns: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

impl Volumes {
    /// Loads the saved records, and starts the maintenance task. The caller must hold the lock on the state directory.
    pub(crate) fn start(client: Client, settings: NodeSettings, shared: PathBuf) -> io::Result<Arc<Self>> {
        let copied = settings.mounts.as_ref().map(|_| copy_program(&settings.state));
        let warn = |why: &io::Error| log::warn!("new mounts will have the mounter's version: {why}");
        let volumes = Arc::new(Volumes {
            client: client.linearizable(),
            program: copied.and_then(|it| it.inspect_err(warn).ok()),
            records: Mutex::new(load(&settings.state)?),
            turns: Mutex::default(),
            settings,
            shared,
        });
        volumes.copy_certificates()?;
        tokio::spawn(volumes.clone().tend());
        Ok(volumes)
    }

    fn records(&self) -> MutexGuard<'_, BTreeMap<PathBuf, MountRecord>> {
        self.records.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a copy of the first mount record for which `is_it` returns true.
    pub(crate) fn find(&self, is_it: impl Fn(&MountRecord) -> bool) -> Option<MountRecord> {
        self.records().values().find(|it| is_it(it)).cloned()
    }

    fn turn(&self, id: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(id).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(id.to_owned(), Arc::downgrade(&turn));
        turn
    }

    /// Copies the certificates into the shared directory, because the mounts cannot see the files in the driver's
    /// container.
    fn copy_certificates(&self) -> io::Result<()> {
        let copy = |from: &PathBuf| secret_files::copy(from, &self.shared.join("security")).map(drop);
        self.settings.security.as_ref().map_or(Ok(()), copy)
    }

    /// Writes a token for the mount that is restricted to its volume. Does nothing if the node's token has not changed
    /// since the last call.
    fn renew_token(&self, record: &mut MountRecord) -> io::Result<()> {
        let latest = self.client.options().token.as_ref().map(Token::latest);
        if let (Some(text), Some(mount)) = (latest.as_ref().filter(|_| latest != record.token), &record.mount)
        {
            let token = text.parse::<Token>();
            let token = token.map_err(|_| io::Error::other("the node's token is not valid"))?;
            let mut token = token.narrow(TokenLimit::Below(record.path.clone()));
            if record.options.iter().any(|option| option == "ro") {
                token = token.narrow(TokenLimit::ReadOnly);
            }
            durable::replace_private_file(&mount.token(), token.to_string().as_bytes())?;
        }
        record.token = latest;
        Ok(())
    }

    async fn inode_of(&self, record: &MountRecord) -> Result<u64> {
        let path = CleanPath::parse(&record.path).map_err(|why| Status::invalid_argument(why.0))?;
        Ok(request::directory(&self.client, &path).await?.inode)
    }

    /// Starts a mount for `record`, and waits until it is ready. The returned file keeps the mount from being stopped
    /// as unused until the file is dropped.
    async fn mount(&self, record: &mut MountRecord) -> Result<(MountDir, File)> {
        let directory = MountDir::create(&self.shared).map_err(failed)?;
        let claim = directory.claim().map_err(failed)?;
        (record.mount, record.token) = (Some(directory.clone()), None);
        self.renew_token(record).map_err(failed)?;
        let fixed = [
            "mount",
            "--json",
            "--allow-other",
            "--options=own_past,for_kubelet",
        ];
        let mut arguments = Vec::from_iter(fixed.map(OsString::from));
        arguments.extend(self.settings.connection.iter().cloned());
        if self.settings.security.is_some() {
            arguments.extend(["--security-dir".into(), self.shared.join("security").into()]);
        }
        if record.token.is_some() {
            arguments.extend(["--token-file".into(), directory.token().into()]);
        }
        arguments.extend(record.options.iter().map(|it| format!("--options={it}").into()));
        arguments.extend([record.path.clone().into(), directory.root().into()]);
        let job = Job {
            directory,
            program: self.program.clone(),
            arguments,
        };
        let refused = |why| Status::unavailable(format!("{} cannot be mounted: {why}", record.path));
        job.send(&self.shared).await.map_err(refused)?;
        Ok((job.directory, claim))
    }

    /// Mounts the volume that `wanted` describes at `target`, reusing a running mount if one matches.
    pub(crate) async fn publish(
        &self,
        mut wanted: MountRecord,
        target: &Path,
        is_read_only: bool,
    ) -> Result<()> {
        let _turn = self.turn(&wanted.id).lock_owned().await;
        // Compare inodes too. A running mount stays with its directory after a rename, but a new pod must get the
        // directory that is at this path at present.
        wanted.inode = self.inode_of(&wanted).await?;
        let key = |it: &MountRecord| (it.id.clone(), it.path.clone(), it.options.clone(), it.inode);
        let is_same = |it: &(&PathBuf, &MountRecord)| key(it.1) == key(&wanted);
        let known = self
            .records()
            .iter()
            .find(is_same)
            .map(|(file, it)| (file.clone(), it.clone()));
        let new_file = || {
            self.settings
                .state
                .join(format!("{:016x}.json", rand::random::<u64>()))
        };
        let (file, record) = known.unwrap_or_else(|| (new_file(), wanted));
        let (mount, _claim) = self.running_mount(&file, record).await?;

        let mut records = self.records();
        // Remove the target from other records. It may have belonged to another mount that crashed.
        for (other, record) in records.iter_mut().filter(|(other, _)| **other != file) {
            if record.targets.remove(target).is_some() {
                record.save(other)?;
            }
        }
        let record = records.get_mut(&file);
        let record = record.ok_or_else(|| Status::aborted("the mount has ended"))?;
        record.targets.insert(target.to_owned(), is_read_only);
        record.has_several_writers |= record.writers() > 1;
        record.save(&file)?;
        kernel::place(&mount.root(), target, is_read_only).map_err(failed)?;
        log::info!("published {} at {}", record.path, target.display());
        Ok(())
    }

    /// Starts the mount of `record` unless it is running, and saves the record as `file`. The caller must hold the
    /// volume's lock.
    async fn running_mount(&self, file: &Path, mut record: MountRecord) -> Result<(MountDir, File)> {
        if let Some(mount) = record.running() {
            return Ok((mount.clone(), mount.claim().map_err(failed)?));
        }
        let started = self.mount(&mut record).await?;
        let mut records = self.records();
        // Reload the targets, because pods may have terminated while the mount was starting.
        record.targets = records.remove(file).map(|it| it.targets).unwrap_or_default();
        record.is_placed = record.targets.is_empty();
        record.save(file)?;
        records.insert(file.to_owned(), record);
        Ok(started)
    }

    /// Unmounts the volume and the guard from `target`, and removes the empty directory. `is_stored` is true if the
    /// mount has just been synced.
    pub(crate) fn unpublish(&self, target: &Path, is_stored: bool) -> Result<()> {
        let is_ours = |mounts: Mounts| {
            mounts
                .top(target)
                .is_some_and(|it| it.is_volume() || it.is_guard())
        };
        while is_ours(Mounts::read().map_err(failed)?) {
            kernel::detach(target).map_err(|error| failed(with_path(target, &error)))?;
        }
        unless_gone(target, fs::remove_dir(target))?;
        for (file, record) in self.records().iter_mut() {
            if record.targets.remove(target).is_some() {
                record.has_several_writers &= !is_stored || record.writers() > 1;
                record.save(file)?;
                log::info!("unpublished {} at {}", record.path, target.display());
            }
        }
        Ok(())
    }

    /// The maintenance loop: renews credentials, restarts crashed mounts, and stops mounts that no pod uses.
    async fn tend(self: Arc<Self>) {
        let mut last_problem = String::new();
        loop {
            let tended = self.check_records().and(self.retire_unused());
            let problem = tended.and(self.copy_certificates()).err();
            let problem = problem.map(|it| it.to_string()).unwrap_or_default();
            if !problem.is_empty() && problem != last_problem {
                log::warn!("{problem}");
            }
            last_problem = problem;
            sleep(TICK).await;
        }
    }

    fn check_records(self: &Arc<Self>) -> io::Result<()> {
        let mut records = self.records();
        let mut renewed = Ok(());
        records.retain(|file, record| {
            let Ok(turn) = self.turn(&record.id).try_lock_owned() else {
                return true;
            };
            if record.targets.is_empty() {
                return record.save(file).is_err();
            }
            if record.running().is_some() && record.is_placed {
                renewed = self
                    .renew_token(record)
                    .and(std::mem::replace(&mut renewed, Ok(())));
            } else {
                tokio::spawn(self.clone().repair_logged(file.clone(), turn));
            }
            true
        });
        renewed
    }

    async fn repair_logged(self: Arc<Self>, file: PathBuf, turn: OwnedMutexGuard<()>) {
        match self.repair(&file).await {
            Ok(false) => return,
            Ok(true) => {}
            Err(error) => log::error!("{}", error.message()),
        }
        sleep(AFTER_REPAIR).await;
        drop(turn);
    }

    /// Ensures that every target of a record is bound to a running mount. Returns whether any target had to be
    /// repaired.
    async fn repair(&self, file: &Path) -> Result<bool> {
        let mounts = Mounts::read().map_err(failed)?;
        let record = self.records().get_mut(file).map(|record| {
            // Forget targets without any mount, as after a reboot. The kubelet publishes again the ones that it still
            // needs.
            record.targets.retain(|target, _| mounts.top(target).is_some());
            record.clone()
        });
        let Some(mut record) = record.filter(|it| !it.targets.is_empty()) else {
            return Ok(false);
        };
        if record.running().is_none() {
            log::warn!("the mount of {} has ended", record.path);
            record.inode = self.inode_of(&record).await?;
        }
        let (mount, _claim) = self.running_mount(file, record.clone()).await?;
        let live = Mounts::read().map_err(failed)?;
        let live = live.top(&mount.root()).map(|it| it.device.clone());

        record
            .targets
            .retain(|target, _| mounts.top(target).map(|it| &it.device) != live.as_ref());
        // Replace the `subPath` mounts first and the targets last. If this process is killed in between, the dead
        // targets still tell its successor which devices have crashed.
        for target in record.targets.keys() {
            let root = mount.root();
            let dead = mounts.top(target).map(|it| it.device.clone());
            let replaced =
                spawn_blocking(move || kernel::replace_sub_paths(&root, &dead.unwrap_or_default()));
            replaced
                .await
                .map_err(|died| failed(died.into()))?
                .map_err(failed)?;
        }
        if let Some(now) = self.records().get_mut(file) {
            for (target, is_read_only) in now.targets.iter().filter(|it| record.targets.contains_key(it.0)) {
                kernel::place(&mount.root(), target, *is_read_only).map_err(failed)?;
                log::info!("{} is back at {}", record.path, target.display());
            }
            now.is_placed = true;
        }
        Ok(!record.targets.is_empty())
    }

    fn retire_unused(&self) -> io::Result<()> {
        let mut unused = MountDir::all(&self.shared)?;
        let records = self.records();
        unused.retain(|it| {
            records.values().all(|record| record.mount.as_ref() != Some(it)) && !it.is_claimed()
        });
        if unused.is_empty() {
            return Ok(());
        }
        let mounts = Mounts::read()?;
        for mount in unused {
            // Keep a running mount that is still bound into a pod, even if its record has been lost.
            let is_bound = |root: &kernel::Layer| {
                mounts
                    .of(&root.device)
                    .any(|it| !it.mount_point.starts_with(&mount.0))
            };
            if !(mount.is_running() && mounts.top(&mount.root()).is_some_and(is_bound)) {
                mount.retire();
            }
        }
        Ok(())
    }

    /// Returns whether `device` belongs to a mount whose process is still running.
    pub(crate) fn is_running(&self, mounts: &Mounts, device: &str) -> bool {
        let mut roots = mounts.of(device).filter_map(|it| it.mount_point.parent());
        roots.any(|it| it.starts_with(&self.shared) && MountDir(it.to_owned()).is_running())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_of_0_5_0_is_read_beside_a_damaged_one() {
        let state = tempfile::tempdir().unwrap();
        let old = state.path().join("old.json");
        let damaged = state.path().join("damaged.json");
        let text = r#"{"id":"a","path":"/volumes/a","options":["noexec"],"targets":{"/pods/1":true,"/pods/2":false}}"#;
        fs::write(&old, text).unwrap();
        fs::write(damaged, &text[..20]).unwrap();
        let mut records = load(state.path()).unwrap();
        assert_eq!(records.len(), 1);
        let record = records.get_mut(&old).unwrap();
        assert_eq!(
            (&*record.path, record.writers(), record.running()),
            ("/volumes/a", 1, None)
        );
        record.targets.clear();
        record.save(&old).unwrap();
        assert!(!old.exists());
    }
}
