//! What all requests share ([`Store`]), and the store as one user sees it ([`Session`]).

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use minfs_client::files::Files;
use minfs_client::proto::metadata::GATEWAY_ITSELF;
use minfs_client::proto::object_keys;
use minfs_client::{Client, Error, Kind, Node, Reason, Target};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::store::error::{Result, StoreError};
use crate::store::settings::{BucketSettings, bucket_attributes};

/// How long it takes until all gateways know that a bucket has other settings.
const BUCKET_KNOWN_FOR: Duration = Duration::from_secs(2);

/// How often something is tried again because others change the same objects or directories.
pub(crate) const TRIES: usize = 8;

/// The copies that move content, at once. Each has up to 20 MiB in memory. One user leaves one of them to others.
const MAX_COPIES: usize = 4;

/// The most memory for the settings of buckets that are remembered, in bytes.
const MAX_KNOWN: usize = 32 << 20;

/// What all requests share.
pub(crate) struct Store {
    /// The directory whose directories are the buckets.
    pub(crate) root: String,
    /// For no particular user.
    files: Files,
    /// The jobs of `files` that one user may take.
    share: usize,
    /// By the names of the users.
    users: Mutex<HashMap<String, OfUser>>,
    buckets: Mutex<KnownBuckets>,
    /// Copies that move content, at once.
    copies: Semaphore,
}

/// The files of a user, and the user's copies that move content.
type OfUser = (Arc<Files>, Arc<Semaphore>);

#[derive(Default)]
struct KnownBuckets {
    by_name: HashMap<String, KnownBucket>,
    /// The memory of all that were added since it was empty.
    bytes: usize,
}

struct KnownBucket {
    since: Instant,
    settings: Arc<BucketSettings>,
    /// The users who may know that it exists.
    seen_by: HashSet<String>,
}

impl KnownBuckets {
    fn fresh(&mut self, bucket: &str) -> Option<&mut KnownBucket> {
        self.by_name
            .get_mut(bucket)
            .filter(|known| known.since.elapsed() < BUCKET_KNOWN_FOR)
    }

    fn add(&mut self, bucket: &str, mut node: Node, user: &str) -> Arc<BucketSettings> {
        let needed = [bucket_attributes::CORS, bucket_attributes::VERSIONING];
        node.extended.retain(|name, _| needed.contains(&name.as_str()));
        // A list of empty texts takes 16 times the bytes of its JSON.
        let bytes = 1024 + 16 * node.extended.values().map(Vec::len).sum::<usize>();
        if self.bytes + bytes > MAX_KNOWN {
            *self = Self::default();
        }
        self.bytes += bytes;
        let settings = Arc::new(BucketSettings::of(&node));
        let known = KnownBucket {
            since: Instant::now(),
            settings: settings.clone(),
            seen_by: [user.to_owned()].into(),
        };
        self.by_name.insert(bucket.to_owned(), known);
        settings
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Store {
    pub(crate) fn new(files: Files, share: usize, root: String) -> Self {
        Self {
            root,
            files,
            share,
            users: Mutex::default(),
            buckets: Mutex::default(),
            copies: Semaphore::new(MAX_COPIES),
        }
    }

    /// What the gateway does by itself. It may read and change everything.
    pub(crate) fn own_session(self: &Arc<Self>) -> Session {
        self.session(GATEWAY_ITSELF)
    }

    /// What a user does. The MetaServers check the user's rights.
    pub(crate) fn session(self: &Arc<Self>, user: &str) -> Session {
        let new = || {
            let files = self.files.with_client(self.files.client().acting_for(user));
            (
                Arc::new(files.with_share(self.share)),
                Arc::new(Semaphore::new(MAX_COPIES - 1)),
            )
        };
        let (files, copies) = lock(&self.users)
            .entry(user.to_owned())
            .or_insert_with(new)
            .clone();
        Session {
            files,
            copies,
            user: user.to_owned(),
            store: self.clone(),
            pinned: None,
        }
    }

    /// Forgets what a bucket was like.
    pub(crate) fn forget_bucket(&self, bucket: &str) {
        lock(&self.buckets).by_name.remove(bucket);
    }
}

/// The requests of one user.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) store: Arc<Store>,
    pub(crate) files: Arc<Files>,
    pub(crate) user: String,
    copies: Arc<Semaphore>,
    /// The inode of the one bucket that the session is about. It follows no link out of it then.
    pub(crate) pinned: Option<u64>,
}

impl Session {
    pub(crate) fn client(&self) -> &Client {
        self.files.client()
    }

    /// The same user in only this bucket, also if a link takes its place.
    pub(crate) fn pinned_to(&self, bucket: &Node) -> Self {
        Self {
            pinned: Some(bucket.inode),
            ..self.clone()
        }
    }

    /// Waits until the user may move the content of one more copy.
    pub(crate) async fn turn_to_copy(&self) -> [Option<SemaphorePermit<'_>>; 2] {
        [
            self.copies.acquire().await.ok(),
            self.store.copies.acquire().await.ok(),
        ]
    }

    /// A bucket, for the MetaServers.
    pub(crate) fn bucket_target(&self, bucket: &str) -> Target {
        match self.pinned {
            Some(directory) => Target {
                directory,
                path: String::new(),
            },
            None => self.bucket_path(bucket).as_str().into(),
        }
    }

    /// The directory of a bucket.
    pub(crate) fn bucket_path(&self, bucket: &str) -> String {
        format!("{}/{bucket}", self.store.root.trim_end_matches('/'))
    }

    /// The directories between a bucket and `path`, the highest first.
    pub(crate) fn directories<'p>(&self, bucket: &str, path: &'p str) -> Vec<&'p str> {
        let below = self.bucket_path(bucket).len() + 1;
        let ends = path[below..].match_indices('/');
        ends.map(|(end, _)| &path[..below + end]).collect()
    }

    /// The path of an object, unless its key is also that of a directory.
    pub(crate) fn path(&self, bucket: &str, key: &str) -> String {
        self.bucket_path(bucket) + &object_keys::path_of(key)
    }

    /// The directory of a bucket.
    pub(crate) async fn bucket_node(&self, bucket: &str) -> Result<Node> {
        match self.client().stat(self.bucket_target(bucket)).await {
            Ok(node) if node.kind() == Kind::Directory => Ok(node),
            Ok(_) | Err(Error::NotFound(_)) => Err(StoreError::NoSuchBucket(bucket.to_owned())),
            Err(failure) if failure.reason() == Some(Reason::TooManyLinks) => {
                Err(StoreError::NoSuchBucket(bucket.to_owned()))
            }
            Err(failure) => Err(failure.into()),
        }
    }

    /// The versioning and the CORS rules of a bucket, as they were up to two seconds ago. A user who may not see the bucket gets
    /// the same error whether it exists or not.
    pub(crate) async fn bucket(&self, bucket: &str) -> Result<Arc<BucketSettings>> {
        if let Some(known) = lock(&self.store.buckets).fresh(bucket)
            && known.seen_by.contains(&self.user)
        {
            return Ok(known.settings.clone());
        }
        let mut node = self.bucket_node(bucket).await?;
        if let Some(known) = lock(&self.store.buckets).fresh(bucket) {
            known.seen_by.insert(self.user.clone());
            return Ok(known.settings.clone());
        }
        // A user with a right to only a part of the bucket does not see its settings.
        if self.user != GATEWAY_ITSELF {
            node = self.store.own_session().bucket_node(bucket).await?;
        }
        Ok(lock(&self.store.buckets).add(bucket, node, &self.user))
    }
}
