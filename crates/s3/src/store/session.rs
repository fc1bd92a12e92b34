//! What all requests share ([`Store`]), and the store as one user sees it ([`Session`]).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use minfs_client::files::Files;
use minfs_client::proto::metadata::GATEWAY_ITSELF;
use minfs_client::proto::object_keys;
use minfs_client::{Client, Error, Kind, Node, Reason};
use tokio::sync::Semaphore;

use crate::store::error::{Result, StoreError};
use crate::store::settings::BucketSettings;

/// How long it takes until all gateways know that a bucket has other settings.
const BUCKET_KNOWN_FOR: Duration = Duration::from_secs(2);

/// How often something is tried again because others change the same objects or directories.
pub(crate) const TRIES: usize = 8;

/// The copies that move content, at once. Each has up to 20 MiB in memory.
const MAX_COPIES: usize = 4;

/// The most buckets whose settings are remembered.
const MAX_KNOWN: usize = 10_000;

/// What all requests share.
pub(crate) struct Store {
    /// The directory whose directories are the buckets.
    pub(crate) root: String,
    /// For no particular user.
    files: Files,
    /// By the names of the users.
    files_of: Mutex<HashMap<String, Arc<Files>>>,
    buckets: Mutex<HashMap<String, (Instant, Arc<BucketSettings>)>>,
    /// Copies that move content, at once.
    pub(crate) copies: Semaphore,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Store {
    pub(crate) fn new(files: Files, root: String) -> Self {
        Self {
            root,
            files,
            files_of: Mutex::default(),
            buckets: Mutex::default(),
            copies: Semaphore::new(MAX_COPIES),
        }
    }

    fn files_of(&self, user: &str) -> Arc<Files> {
        let mut all = lock(&self.files_of);
        if let Some(files) = all.get(user) {
            return files.clone();
        }
        let client = self.files.client().acting_for(user);
        let files = Arc::new(self.files.with_client(client));
        all.insert(user.to_owned(), files.clone());
        files
    }

    /// What the gateway does by itself. It may read and change everything.
    pub(crate) fn own_session(self: &Arc<Self>) -> Session {
        self.session(GATEWAY_ITSELF)
    }

    /// What a user does. The MetaServers check the user's rights.
    pub(crate) fn session(self: &Arc<Self>, user: &str) -> Session {
        Session {
            files: self.files_of(user),
            user: user.to_owned(),
            store: self.clone(),
        }
    }

    /// Forgets what a bucket was like.
    pub(crate) fn forget_bucket(&self, bucket: &str) {
        lock(&self.buckets).remove(bucket);
    }
}

/// The requests of one user.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) store: Arc<Store>,
    pub(crate) files: Arc<Files>,
    pub(crate) user: String,
}

impl Session {
    pub(crate) fn client(&self) -> &Client {
        self.files.client()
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
        match self.client().stat(&self.bucket_path(bucket)).await {
            Ok(node) if node.kind() == Kind::Directory => Ok(node),
            Ok(_) | Err(Error::NotFound(_)) => Err(StoreError::NoSuchBucket(bucket.to_owned())),
            Err(failure) if failure.reason() == Some(Reason::TooManyLinks) => {
                Err(StoreError::NoSuchBucket(bucket.to_owned()))
            }
            Err(failure) => Err(failure.into()),
        }
    }

    /// The settings of a bucket, as they were up to two seconds ago.
    pub(crate) async fn bucket(&self, bucket: &str) -> Result<Arc<BucketSettings>> {
        if let Some((since, known)) = lock(&self.store.buckets).get(bucket)
            && since.elapsed() < BUCKET_KNOWN_FOR
        {
            return Ok(known.clone());
        }
        // All users share what is found, and one with a right to only a part of the bucket does not see its settings.
        let node = match self.store.own_session().bucket_node(bucket).await {
            Ok(node) => node,
            // The user may not be allowed to know that it is missing.
            Err(failure) => return Err(self.bucket_node(bucket).await.err().unwrap_or(failure)),
        };
        let found = Arc::new(BucketSettings::of(&node));
        let mut known = lock(&self.store.buckets);
        if known.len() >= MAX_KNOWN {
            known.clear();
        }
        known.insert(bucket.to_owned(), (Instant::now(), found.clone()));
        Ok(found)
    }
}
