//! The gateway's cache of bucket settings and users, which saves most requests a call to the MetaServers.
//!
//! Invariant: a change to a bucket through this gateway applies to every request that begins afterwards. Any other change
//! applies after at most [`KNOWN_FOR`].

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use minfs_client::Node;
use minfs_client::grants::Grants;

use crate::store::settings::{BucketSettings, bucket_attributes};

/// How long a gateway caches bucket settings and users. After this time, all gateways see a change.
pub const KNOWN_FOR: Duration = Duration::from_secs(1);

/// The maximum memory for cached bucket settings, in bytes.
const MAX_KNOWN: usize = 32 << 20;

#[derive(Default)]
pub(crate) struct KnownUsers {
    pub(crate) since: Option<Instant>,
    /// The `s3_actions` of each user, or `None` if there is no such user.
    pub(crate) names: HashMap<String, Option<Arc<BTreeMap<String, String>>>>,
    pub(crate) by_uid: HashMap<u32, Option<String>>,
    pub(crate) are_several: Option<bool>,
}

#[derive(Default)]
pub(crate) struct KnownBuckets {
    by_name: HashMap<String, KnownBucket>,
    /// The memory of all entries that were added since the cache was last cleared, in bytes.
    bytes: usize,
    /// The number of invalidations so far.
    changes: u64,
}

pub(crate) struct KnownBucket {
    since: Instant,
    pub(crate) settings: Arc<BucketSettings>,
    /// The users who are allowed to see that the bucket exists, each with the scope of the access key that was used.
    pub(crate) seen_by: HashSet<(String, Option<Arc<Grants>>)>,
}

/// The time and the number of invalidations at which a lookup of a bucket began.
pub(crate) struct LookupTime {
    at: Instant,
    changes: u64,
}

/// Extracts the bucket settings that object requests need. Also returns an estimate of their memory in bytes.
pub(crate) fn needed_of(mut bucket: Node) -> (Arc<BucketSettings>, usize) {
    let needed = [
        bucket_attributes::CORS,
        bucket_attributes::NOTIFICATION,
        bucket_attributes::VERSIONING,
    ];
    bucket.extended.retain(|name, _| needed.contains(&name.as_str()));
    // Assume the worst case: a parsed list of empty strings takes 16 times the size of its JSON.
    let json = bucket.access.len() + bucket.extended.values().map(Vec::len).sum::<usize>();
    (Arc::new(BucketSettings::of(&bucket)), 1024 + 16 * json)
}

impl KnownBuckets {
    pub(crate) fn fresh(&mut self, bucket: &str) -> Option<&mut KnownBucket> {
        let known = self.by_name.get_mut(bucket);
        known.filter(|known| known.since.elapsed() < KNOWN_FOR)
    }

    pub(crate) fn ask(&self) -> LookupTime {
        LookupTime {
            at: Instant::now(),
            changes: self.changes,
        }
    }

    /// Caches the settings of a bucket, unless an invalidation has happened since the lookup began. The settings could
    /// then be stale.
    pub(crate) fn add(
        &mut self,
        bucket: &str,
        asked: &LookupTime,
        settings: Arc<BucketSettings>,
        bytes: usize,
    ) {
        if asked.changes != self.changes || self.fresh(bucket).is_some() {
            return;
        }
        if self.bytes + bytes > MAX_KNOWN {
            (self.by_name, self.bytes) = Default::default();
        }
        self.bytes += bytes;
        let known = KnownBucket {
            since: asked.at,
            settings,
            seen_by: HashSet::new(),
        };
        self.by_name.insert(bucket.to_owned(), known);
    }

    pub(crate) fn forget(&mut self, bucket: &str) {
        self.by_name.remove(bucket);
        self.changes += 1;
    }
}
