//! What all requests share: the settings, one client for each user, and what buckets are like.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use minfs_client::files::Files;
use minfs_client::proto::metadata::GATEWAY_ITSELF;
use minfs_client::proto::object_keys;
use minfs_client::{Client, Error, Kind, Node};
use minfs_security::Tls;
use s3s::dto::{BucketLifecycleConfiguration, CORSConfiguration};
use s3s::{S3Request, S3Result, s3_error};
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;

use crate::Settings;
use crate::errors::of_client;
use crate::guard::Guard;
use crate::keys::Users;
use crate::versions::headers_of_marker;

/// How long it takes until all gateways know that a bucket has other settings.
const BUCKET_KNOWN_FOR: Duration = Duration::from_secs(2);

/// The copies that move content, at once. Each has up to 20 MiB in memory.
const MAX_COPIES: usize = 4;

/// The most buckets whose settings are remembered.
const MAX_KNOWN: usize = 10_000;

/// The extended attributes of a bucket's directory, as JSON.
pub(crate) mod bucket_attributes {
    pub(crate) const CORS: &str = "s3.cors";
    pub(crate) const LIFECYCLE: &str = "s3.lifecycle";
    pub(crate) const TAGS: &str = "s3.tags";
    /// `Enabled` or `Suspended`.
    pub(crate) const VERSIONING: &str = "s3.versioning";
}

/// Whether a bucket has versions, as S3 sees it. Every bucket has a past.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Versioning {
    #[default]
    Never,
    Enabled,
    Suspended,
}

/// The settings of a bucket.
#[derive(Debug, Default)]
pub(crate) struct Bucket {
    pub(crate) versioning: Versioning,
    pub(crate) cors: Option<CORSConfiguration>,
    pub(crate) lifecycle: Option<BucketLifecycleConfiguration>,
}

impl Bucket {
    pub(crate) fn of(node: &Node) -> Self {
        let versioning = node.extended.get(bucket_attributes::VERSIONING);
        Self {
            versioning: match versioning.map(Vec::as_slice) {
                Some(b"Enabled") => Versioning::Enabled,
                Some(b"Suspended") => Versioning::Suspended,
                _ => Versioning::Never,
            },
            cors: setting(node, bucket_attributes::CORS),
            lifecycle: setting(node, bucket_attributes::LIFECYCLE),
        }
    }
}

/// A setting of a bucket.
pub(crate) fn setting<T: DeserializeOwned>(node: &Node, name: &str) -> Option<T> {
    serde_json::from_slice(node.extended.get(name)?).ok()
}

/// What all requests share.
pub(crate) struct Gateway {
    pub(crate) settings: Settings,
    pub(crate) users: Users,
    pub(crate) guard: Guard,
    /// For no particular user.
    files: Files,
    /// By the names of the users.
    files_of: Mutex<HashMap<String, Arc<Files>>>,
    buckets: Mutex<HashMap<String, (Instant, Arc<Bucket>)>>,
    /// Copies that move content, at once.
    pub(crate) copies: Semaphore,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Gateway {
    pub(crate) fn new(files: Files, users: Users, settings: Settings) -> Self {
        Self {
            guard: Guard::new(settings.record.clone()),
            settings,
            users,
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
        Session {
            user: GATEWAY_ITSELF.to_owned(),
            files: self.files_of(GATEWAY_ITSELF),
            gateway: self.clone(),
        }
    }

    /// Begins to answer a request.
    pub(crate) fn session<T>(self: &Arc<Self>, request: &S3Request<T>) -> S3Result<Session> {
        let access_key = request
            .credentials
            .as_ref()
            .map(|found| found.access_key.as_str());
        let user = access_key.and_then(|access_key| self.users.name(access_key));
        let Some(user) = user else {
            return Err(s3_error!(AccessDenied, "the request is not signed"));
        };
        Ok(Session {
            files: self.files_of(&user),
            user,
            gateway: self.clone(),
        })
    }

    /// How connections are secured, those of S3 clients and those to the cluster.
    pub(crate) fn tls(&self) -> &Tls {
        &self.files.client().options().tls
    }

    /// The directory of a bucket.
    pub(crate) fn bucket_path(&self, bucket: &str) -> String {
        format!("{}/{bucket}", self.settings.root.trim_end_matches('/'))
    }

    /// Forgets what a bucket was like.
    pub(crate) fn forget_bucket(&self, bucket: &str) {
        lock(&self.buckets).remove(bucket);
    }
}

/// The requests of one user.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) files: Arc<Files>,
    pub(crate) user: String,
}

impl Session {
    pub(crate) fn client(&self) -> &Client {
        self.files.client()
    }

    /// The path of an object, unless its key is also that of a directory.
    pub(crate) fn path(&self, bucket: &str, key: &str) -> String {
        self.gateway.bucket_path(bucket) + &object_keys::path_of(key)
    }

    /// The directory of a bucket.
    pub(crate) async fn bucket_node(&self, bucket: &str) -> S3Result<Node> {
        match self.client().stat(&self.gateway.bucket_path(bucket)).await {
            Ok(node) if node.kind() == Kind::Directory => Ok(node),
            Ok(_) | Err(Error::NotFound(_)) => {
                Err(s3_error!(NoSuchBucket, "the bucket {bucket} does not exist"))
            }
            Err(failure) => Err(of_client(failure)),
        }
    }

    /// The settings of a bucket, as they were up to two seconds ago.
    pub(crate) async fn bucket(&self, bucket: &str) -> S3Result<Arc<Bucket>> {
        if let Some((since, known)) = lock(&self.gateway.buckets).get(bucket)
            && since.elapsed() < BUCKET_KNOWN_FOR
        {
            return Ok(known.clone());
        }
        // All users share what is found, and one with a right to only a part of the bucket does not see its settings.
        let node = match self.gateway.own_session().bucket_node(bucket).await {
            Ok(node) => node,
            // The user may not be allowed to know that it is missing.
            Err(failure) => return Err(self.bucket_node(bucket).await.err().unwrap_or(failure)),
        };
        let found = Arc::new(Bucket::of(&node));
        let mut known = lock(&self.gateway.buckets);
        if known.len() >= MAX_KNOWN {
            known.clear();
        }
        known.insert(bucket.to_owned(), (Instant::now(), found.clone()));
        Ok(found)
    }

    /// The error for an object that was not found: perhaps there is no bucket either. If it was deleted in a bucket with
    /// versions, the error names the delete marker.
    pub(crate) async fn missing(&self, bucket: &str, key: &str) -> s3s::S3Error {
        let node = match self.bucket_node(bucket).await {
            Ok(node) => node,
            Err(failure) => return failure,
        };
        let mut missing = s3_error!(NoSuchKey, "the key does not exist: {key}");
        if Bucket::of(&node).versioning != Versioning::Never
            && let Ok(Some(marker)) = self.newest_version(bucket, key).await
            && marker.node.is_none()
        {
            missing.set_headers(headers_of_marker(&marker.id));
        }
        missing
    }
}
