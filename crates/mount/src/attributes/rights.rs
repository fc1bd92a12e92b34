//! Tracks where the user of a personal mount may write. The kernel answers `access` from a file's mode alone, so the mount
//! shows everything else without write permissions. The servers still decide each change.
//!
//! No lease covers a new right. But the kernel requests the attributes again before it refuses an access, and the mount
//! then asks the servers.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use minfs_client::proto::admin::{FindUsersRequest, FindUsersResponse, Right};
use tokio::time::timeout;

use crate::fs::{Fs, locked};
use crate::inodes::ROOT;

/// For how long the mount relies on an answer.
const VALID_FOR: Duration = Duration::from_secs(1);

/// For a read-only file, the mount asks again after this many times the duration of the last request. So a new right
/// shows soon, and a reader spends little time on asking.
const REFUSED_FOR_REQUESTS: u32 = 50;

/// How long a request waits for the answer, before it continues with the previous one.
const PATIENCE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Rights {
    /// When the servers were last asked, and how long they took. It is locked while they are being asked.
    asked: tokio::sync::Mutex<Option<(Instant, Duration)>>,
    /// The paths at and below which the user may write, relative to the mount's root. `None` stands for the whole mount.
    writable: Mutex<Option<Vec<PathBuf>>>,
}

fn writable_of(found: &FindUsersResponse) -> Option<Vec<PathBuf>> {
    if found.sees_all || found.directory_path.is_empty() {
        return None;
    }
    let root = Path::new(&found.directory_path);
    let mut writable = Vec::new();
    for grant in found
        .users
        .first()?
        .grants
        .iter()
        .filter(|grant| grant.right() >= Right::Write)
    {
        if root.starts_with(&grant.path) {
            return None;
        }
        writable.extend(Path::new(&grant.path).strip_prefix(root).ok().map(Path::to_owned));
    }
    Some(writable)
}

impl Fs {
    /// Returns whether the user of a personal mount is known to lack the right to change the inode `number`.
    pub(super) fn is_read_only(&self, number: u64) -> bool {
        let Some(writable) = self
            .rights
            .as_ref()
            .and_then(|rights| locked(&rights.writable).clone())
        else {
            return false;
        };
        let places = self.places_up_from(number);
        if places.last().map_or(number, |top| top.parent) != ROOT {
            return false;
        }
        let path = PathBuf::from_iter(places.iter().rev().map(|place| &*place.name));
        // The kernel demands a writable directory for creating or removing the granted name in it.
        !writable
            .iter()
            .any(|granted| path.starts_with(granted) || granted.parent() == Some(&path))
    }

    /// Asks the servers where the user may write, unless the last answer is recent enough for the inode `number`.
    pub(crate) async fn refresh_rights(&self, number: u64) {
        let Some(rights) = &self.rights else { return };
        let Some(root) = self.root.get() else { return };
        let is_read_only = self.is_read_only(number);
        let is_recent = |(at, took): (Instant, Duration)| {
            at.elapsed() < VALID_FOR && (!is_read_only || at.elapsed() < took * REFUSED_FOR_REQUESTS)
        };
        let refresh = async {
            let mut asked = rights.asked.lock().await;
            if asked.is_some_and(is_recent) {
                return;
            }
            let began = Instant::now();
            *asked = Some((began, PATIENCE));
            let request = FindUsersRequest {
                limit: 1,
                only_names: true,
                directory: root.inode,
                ..FindUsersRequest::default()
            };
            if let Ok(found) = Box::pin(self.transfers.client().find_users(request)).await {
                *locked(&rights.writable) = writable_of(&found);
                *asked = Some((Instant::now(), began.elapsed()));
            }
        };
        let _ = timeout(PATIENCE, refresh).await;
    }
}
