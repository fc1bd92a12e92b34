//! The state that all requests share ([`Store`]), and access to it with the rights of one user ([`Session`]).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use minfs_client::files::Files;
use minfs_client::grants::Grants;
use minfs_client::proto::admin::{FindUsersRequest, Grant, Right};
use minfs_client::proto::objects::object_keys;
use minfs_client::proto::transport::metadata::GATEWAY_ITSELF;
use minfs_client::proto::v1::SetRules;
use minfs_client::{Client, Error, Kind, Node, Operation, Reason, Target};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::store::error::{Result, StoreError};
use crate::store::settings::BucketSettings;
use crate::store::settings::known::{KnownBuckets, KnownUsers, needed_of};

/// The maximum number of attempts when concurrent requests change the same objects or directories.
pub(crate) const TRIES: usize = 8;

/// The maximum number of concurrent copies that transfer content instead of sharing blocks. Each takes up to 20 MiB of
/// memory. A single user may run one fewer, so that one slot remains for other users.
const MAX_COPIES: usize = 4;

/// How long a copy waits for its turn. SDKs give up after a minute, but retry a refusal.
const MAX_WAIT_TO_COPY: std::time::Duration = std::time::Duration::from_secs(45);

/// The maximum number of cached clients in `Store::granted`.
const MAX_GRANTED: usize = 1024;

/// The clients, caches and limits that all requests of a gateway share.
pub(crate) struct Store {
    /// The directory whose subdirectories are the buckets.
    pub(crate) root: String,
    /// The base client, which acts for no particular user.
    files: Files,
    /// The maximum number of transfer jobs of `files` that a single user may occupy.
    share: usize,
    /// The client and the copy limit of each user, by user name. All sessions of a user share them.
    users: Mutex<HashMap<String, OfUser>>,
    /// Cached clients for users whose rights a policy has extended or an access key has restricted. Sessions with equal
    /// rights use one client, so their requests can be batched.
    granted: Mutex<HashMap<(String, Scope, ByPolicy), Arc<Files>>>,
    buckets: Mutex<KnownBuckets>,
    pub(super) known_users: Mutex<KnownUsers>,
    /// Limits the number of concurrent copies that transfer content.
    copies: Semaphore,
    /// Whether the client has the rights of a gateway, and can therefore act for users.
    is_gateway: bool,
}

/// A user's client, and the semaphore that limits the user's concurrent copies.
type OfUser = (Arc<Files>, Arc<Semaphore>);

/// The rights to which an access key is restricted. `None` means all rights of the key's user.
pub(crate) type Scope = Option<Arc<Grants>>;

/// Rights that a policy or an ACL gives for one request, each at the directory of a bucket. The inode of
/// that directory is given if the right comes from its cached settings.
pub(crate) type ByPolicy = Vec<(String, Right, Option<u64>)>;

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
            granted: Mutex::default(),
            buckets: Mutex::default(),
            known_users: Mutex::default(),
            copies: Semaphore::new(MAX_COPIES),
            is_gateway: true,
        }
    }

    /// Returns a session for a command, which has just the rights of the client in `files`.
    pub(crate) fn session_of_command(files: Files, jobs: usize, root: String) -> Session {
        Arc::new(Store {
            is_gateway: false,
            ..Store::new(files, jobs, root)
        })
        .own_session()
    }

    /// Returns the gateway's base client, which does not act on behalf of any user.
    pub(crate) fn client(&self) -> &Client {
        self.files.client()
    }

    /// Returns the session for the gateway's own work, which may read and change everything.
    pub(crate) fn own_session(self: &Arc<Self>) -> Session {
        self.session(GATEWAY_ITSELF, None)
    }

    /// Returns a session that acts for `user`. The MetaServers check each call against that user's rights.
    pub(crate) fn session(self: &Arc<Self>, user: &str, scope: Scope) -> Session {
        let new = || {
            let client = self.files.client().acting_for(user);
            let files = self.files.with_client(match user {
                _ if !self.is_gateway => self.client().clone(),
                GATEWAY_ITSELF => client,
                _ => client.judged_by_key(&self.root),
            });
            (
                Arc::new(files.with_share(self.share)),
                Arc::new(Semaphore::new(MAX_COPIES - 1)),
            )
        };
        let (files, copies) = lock(&self.users)
            .entry(user.to_owned())
            .or_insert_with(new)
            .clone();
        let limited = || files.with_client(files.client().within(scope.as_deref()));
        Session {
            files: match scope {
                Some(_) => self.granted((user.to_owned(), scope.clone(), Vec::new()), limited),
                None => files,
            },
            scope,
            copies,
            user: user.to_owned(),
            store: self.clone(),
            pinned: None,
            by_policy: Vec::new(),
        }
    }

    fn granted(&self, rights: (String, Scope, ByPolicy), new: impl FnOnce() -> Files) -> Arc<Files> {
        let mut granted = lock(&self.granted);
        if granted.len() >= MAX_GRANTED {
            granted.clear();
        }
        granted.entry(rights).or_insert_with(|| Arc::new(new())).clone()
    }

    /// Removes a bucket's settings from the cache.
    pub(crate) fn forget_bucket(&self, bucket: &str) {
        lock(&self.buckets).forget(bucket);
    }

    /// Returns the bucket settings that object requests need. They come from the cache, and may be up to `KNOWN_FOR`
    /// old.
    pub(crate) async fn bucket(self: &Arc<Self>, bucket: &str) -> Result<Arc<BucketSettings>> {
        let asked = {
            let mut buckets = lock(&self.buckets);
            if let Some(known) = buckets.fresh(bucket) {
                return Ok(known.settings.clone());
            }
            buckets.ask()
        };
        let (settings, bytes) = needed_of(self.own_session().bucket_node(bucket).await?);
        lock(&self.buckets).add(bucket, &asked, settings.clone(), bytes);
        Ok(settings)
    }
}

/// Access to the store with the rights of one user. This is unrelated to the session of a mount.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) store: Arc<Store>,
    pub(crate) files: Arc<Files>,
    pub(crate) user: String,
    pub(crate) scope: Scope,
    copies: Arc<Semaphore>,
    /// If set, the inode of the only bucket that this session works in. The session then follows no symbolic link out
    /// of that bucket.
    pub(crate) pinned: Option<u64>,
    pub(crate) by_policy: ByPolicy,
}

impl Session {
    pub(crate) fn client(&self) -> &Client {
        self.files.client()
    }

    /// Returns a session for the same user that addresses this bucket by its inode. It stays in the bucket even if a
    /// symbolic link replaces the bucket's name.
    pub(crate) fn pinned_to(&self, bucket: &Node) -> Self {
        Self {
            pinned: Some(bucket.inode),
            ..self.clone()
        }
    }

    /// Returns a session for the same user with the additional rights `more`.
    pub(crate) fn with(&self, more: ByPolicy) -> Self {
        if more.is_empty() {
            return self.clone();
        }
        let by_policy = [self.by_policy.clone(), more].concat();
        let new = || {
            let grants = by_policy.iter().map(|(path, right, inode)| {
                let grant = Grant {
                    path: path.clone(),
                    right: (*right).into(),
                };
                (grant, *inode)
            });
            let client = self.client().with_rights_by_policy(&Vec::from_iter(grants));
            self.files.with_client(client)
        };
        Self {
            files: self
                .store
                .granted((self.user.clone(), self.scope.clone(), by_policy.clone()), new),
            by_policy,
            ..self.clone()
        }
    }

    /// Fails unless the user administers the bucket.
    pub(crate) async fn check_administers(&self, bucket: &str) -> Result<()> {
        // An empty `SetRules` changes nothing, but the MetaServers require the right to administer for it.
        let check = Operation::SetRules(SetRules {
            target: Some(self.bucket_target(bucket)),
            ..SetRules::default()
        });
        self.client().change(check).await?;
        Ok(())
    }

    /// Returns whether the user administers the bucket with this inode. Unlike [`Self::check_administers`], this needs no
    /// entry in the Raft log, but only MetaServers of state format 18 answer it.
    pub(crate) async fn administers(&self, bucket: u64) -> Result<bool> {
        let request = FindUsersRequest {
            directory: bucket,
            ..FindUsersRequest::default()
        };
        Ok(self.client().find_users(request).await?.administers_directory)
    }

    /// Waits until the user may start another copy that transfers content. Hold the returned permits during the copy.
    pub(crate) async fn turn_to_copy(&self) -> Result<[Option<SemaphorePermit<'_>>; 2]> {
        let turn = async {
            [
                self.copies.acquire().await.ok(),
                self.store.copies.acquire().await.ok(),
            ]
        };
        let waited = tokio::time::timeout(MAX_WAIT_TO_COPY, turn).await;
        waited.map_err(|_| StoreError::Contended("too many other copies are running".to_owned()))
    }

    /// Returns the `Target` that addresses a bucket in requests to the MetaServers.
    pub(crate) fn bucket_target(&self, bucket: &str) -> Target {
        match self.pinned {
            Some(directory) => Target {
                directory,
                path: String::new(),
            },
            None => self.bucket_path(bucket).as_str().into(),
        }
    }

    /// Returns the path of a bucket's directory.
    pub(crate) fn bucket_path(&self, bucket: &str) -> String {
        format!("{}/{bucket}", self.store.root.trim_end_matches('/'))
    }

    /// Returns the parent directories of `path` inside the bucket, from the top down.
    pub(crate) fn directories<'p>(&self, bucket: &str, path: &'p str) -> Vec<&'p str> {
        let below = self.bucket_path(bucket).len() + 1;
        let ends = path[below..].match_indices('/');
        ends.map(|(end, _)| &path[..below + end]).collect()
    }

    /// Returns the usual path of an object's file. If a directory has that path, the object is stored inside the
    /// directory instead.
    pub(crate) fn path(&self, bucket: &str, key: &str) -> String {
        self.bucket_path(bucket) + &object_keys::path_of(key)
    }

    /// Fetches the directory entry of a bucket, bypassing the cache.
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

    /// Returns the cached settings like [`Store::bucket`], after checking that the user may see the bucket. A user who
    /// may not see it gets the same error whether it exists or not.
    pub(crate) async fn bucket(&self, bucket: &str) -> Result<Arc<BucketSettings>> {
        if self.user == GATEWAY_ITSELF || !self.by_policy.is_empty() {
            return self.store.bucket(bucket).await;
        }
        if let Some(known) = lock(&self.store.buckets).fresh(bucket)
            && known.seen_by.contains(&(self.user.clone(), self.scope.clone()))
        {
            return Ok(known.settings.clone());
        }
        // Use this call only as the access check. A user with rights to only a part of the bucket gets the entry
        // without its settings.
        self.bucket_node(bucket).await?;
        let settings = self.store.bucket(bucket).await?;
        if let Some(known) = lock(&self.store.buckets).fresh(bucket) {
            known.seen_by.insert((self.user.clone(), self.scope.clone()));
        }
        Ok(settings)
    }
}
