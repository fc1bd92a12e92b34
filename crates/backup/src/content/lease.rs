//! Leases let backups and sweeps use the same backup location concurrently, without waiting for each other. A lease is
//! a small object in the folder `leases`. It is unrelated to the leases of mounts.
//!
//! In its lease, a backup announces the bundles that it will use, and a sweep announces the bundles that it will delete
//! or rewrite. Each process first writes its own lease, and then reads all others. So if two processes want the same
//! bundle, at least one of them sees the conflict, and leaves that bundle alone.
//!
//! Invariant: a process stops if it could not renew its lease for [`VALID`]. Other processes ignore a lease only after
//! the longer time [`STALE`], measured by the clock of the backup location, or when they know that its process has
//! ended.

use std::collections::BTreeSet;
use std::fs;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use super::bundle::folder;
use crate::directory::TEMPORARY;
use crate::listing::Objects;
use crate::place::Store;
use crate::{BackupLocation, Error, Result};

/// How often a lease is renewed.
const RENEWAL: Duration = Duration::from_mins(1);
const VALID: Duration = Duration::from_mins(10);
const STALE: Duration = Duration::from_mins(20);

const LEASES: &str = "leases";

/// An id for the current boot and PID namespace. Process ids can be compared only if this id is equal.
static MACHINE: LazyLock<String> = LazyLock::new(|| {
    let known = || {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let namespace = fs::read_link("/proc/self/ns/pid").ok()?;
        Some(xxh3_64(format!("{boot}{}", namespace.display()).as_bytes()))
    };
    format!("{:012x}", known().unwrap_or_else(rand::random) >> 16)
});

/// Identifies a process, in the form `MACHINE.PID`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Process(pub String);

impl Process {
    pub fn own() -> Process {
        Process(format!("{}.{}", *MACHINE, std::process::id()))
    }

    /// Returns whether the process is known to have ended. This is always `false` for a process on another machine.
    pub fn has_ended(&self) -> bool {
        let here = self.0.split_once('.').filter(|(machine, _)| *machine == *MACHINE);
        let pid = here.and_then(|(_, pid)| Pid::from_raw(pid.parse::<u32>().ok()?.try_into().ok()?));
        pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
    }
}

/// The objects that one or more leases claim, as paths in the backup location.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Announced {
    /// The bundles that a backup will reuse, and the folders into which it writes.
    pub used: BTreeSet<String>,
    /// The objects that a sweep of unused content will delete or rewrite.
    pub doomed: BTreeSet<String>,
}

impl Announced {
    pub fn uses(&self, object: &str) -> bool {
        self.used.contains(object) || self.used.contains(folder(object))
    }
}

#[derive(Serialize, Deserialize)]
struct LeaseRecord {
    process: Process,
    #[serde(flatten)]
    announced: Announced,
    /// The object and the id of a multipart upload that is not complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    upload: Option<(String, String)>,
}

/// A lease of this process.
pub(crate) struct Lease<'p> {
    place: &'p BackupLocation,
    object: String,
    /// The content of the lease, and the start of its last write on two clocks. The wall clock is needed because
    /// `Instant` does not advance while the machine is suspended.
    state: Mutex<(LeaseRecord, Instant, SystemTime)>,
}

impl<'p> Lease<'p> {
    /// Creates a lease in memory. The first call of `announce` writes it.
    pub fn new(place: &'p BackupLocation) -> Lease<'p> {
        let record = LeaseRecord {
            process: Process::own(),
            announced: Announced::default(),
            upload: None,
        };
        Lease {
            place,
            object: format!("{LEASES}/{:032x}", rand::random::<u128>()),
            state: Mutex::new((record, Instant::now(), SystemTime::now())),
        }
    }

    /// Adds paths to the lease, and writes it, which also renews it.
    pub async fn announce(&self, used: Vec<String>, doomed: Vec<String>) -> Result<()> {
        let (record, since, wall_since) = &mut *self.state.lock().await;
        let now = Instant::now();
        let wall_now = SystemTime::now();
        record.announced.used.extend(used);
        record.announced.doomed.extend(doomed);
        let text = serde_json::to_vec(record).map_err(|error| self.place.problem(error))?;
        self.place.put(&self.object, vec![text.into()]).await?;
        if age(*since, *wall_since) > VALID {
            return Err(self
                .place
                .problem("this process was stopped or cut off for more than 10 minutes: try again"));
        }
        (*since, *wall_since) = (now, wall_now);
        Ok(())
    }

    /// Renews the lease if a renewal is due. After a successful call, the lease is valid for several more minutes.
    pub async fn keep(&self) -> Result<()> {
        let (_, since, wall_since) = *self.state.lock().await;
        if age(since, wall_since) < RENEWAL {
            Ok(())
        } else {
            self.announce(Vec::new(), Vec::new()).await
        }
    }

    /// Renews the lease periodically. Returns only when a renewal fails.
    pub async fn keep_alive(&self) -> Error {
        loop {
            tokio::time::sleep(RENEWAL).await;
            if let Err(error) = self.keep().await {
                return error;
            }
        }
    }

    /// Records a multipart upload that must be aborted if the lease ends before the upload is complete.
    pub async fn set_upload(&self, upload: Option<(String, String)>) -> Result<()> {
        self.state.lock().await.0.upload = upload;
        self.announce(Vec::new(), Vec::new()).await
    }

    /// Returns the combined claims of all other valid leases. Deletes the leases that are stale, or whose process has
    /// ended.
    pub async fn others(&self) -> Result<Announced> {
        let mut leases = self.place.objects(LEASES).await?;
        let now = leases.remove(&self.object).map(|own| own.modified);
        let now = now.ok_or_else(|| {
            self.place
                .problem("it does not list an object that was just written")
        })?;
        self.claims_of(leases, now).await
    }

    /// Returns the claims of the other leases, if there is no room to write this one.
    pub async fn others_without_own(&self) -> Result<Announced> {
        self.claims_of(self.place.objects(LEASES).await?, chrono::Utc::now())
            .await
    }

    async fn claims_of(&self, leases: Objects, now: chrono::DateTime<chrono::Utc>) -> Result<Announced> {
        let mut all = Announced::default();
        for (object, listed) in leases {
            // A lease dated far in the future, by a wrong clock, also counts as stale.
            let is_stale = (now - listed.modified)
                .abs()
                .to_std()
                .is_ok_and(|age| age > STALE);
            let text = match self.place.get(&object).await {
                Err(_) if is_stale => None,
                text => text?,
            };
            // Leases are written atomically. So an object that cannot be parsed is not a lease, or is a temporary file
            // that is still being written.
            let record = text.and_then(|text| serde_json::from_slice::<LeaseRecord>(&text).ok());
            match record {
                Some(record) if !is_stale && !record.process.has_ended() => {
                    all.used.extend(record.announced.used);
                    all.doomed.extend(record.announced.doomed);
                }
                Some(record) => self.end(&object, &record).await,
                None if is_stale && object.ends_with(TEMPORARY) => drop(self.place.remove(&object).await),
                None => {}
            }
        }
        Ok(all)
    }

    /// Deletes the lease. If that fails, other processes ignore the lease once this process has ended, or once the
    /// lease is stale.
    pub async fn release(self) {
        self.end(&self.object, &self.state.lock().await.0).await;
        self.place.remove_folder(LEASES);
    }

    async fn end(&self, object: &str, record: &LeaseRecord) {
        if let (Store::Bucket(bucket), Some(upload)) = (&self.place.store, &record.upload) {
            bucket.abort(upload).await;
        }
        let _ = self.place.remove(object).await;
    }
}

fn age(since: Instant, wall_since: SystemTime) -> Duration {
    since.elapsed().max(wall_since.elapsed().unwrap_or_default())
}
