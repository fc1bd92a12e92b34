//! What all requests share ([`Store`]), and the store as one user sees it ([`Session`]).

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use minfs_client::files::Files;
use minfs_client::grants::Grants;
use minfs_client::proto::admin::{Grant, Right};
use minfs_client::proto::metadata::GATEWAY_ITSELF;
use minfs_client::proto::object_keys;
use minfs_client::proto::v1::SetRules;
use minfs_client::{Client, Error, Kind, Node, Operation, Reason, Target};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::store::error::{Result, StoreError};
use crate::store::known::{KnownBuckets, Users, needed_of};
use crate::store::settings::BucketSettings;

/// How often something is tried again because others change the same objects or directories.
pub(crate) const TRIES: usize = 8;

/// The copies that move content, at once. Each has up to 20 MiB in memory. One user leaves one of them to others.
const MAX_COPIES: usize = 4;

/// The most sessions with rights from policies that are kept.
const MAX_GRANTED: usize = 1024;

/// What all requests share.
pub(crate) struct Store {
    /// The directory whose directories are the buckets.
    pub(crate) root: String,
    /// For no particular user.
    files: Files,
    /// The jobs of `files` that one user may take.
    share: usize,
    /// By the names of the users. All sessions of a user share its limits.
    users: Mutex<HashMap<String, OfUser>>,
    /// The files of users with further or fewer rights. Those with the same rights share requests.
    granted: Mutex<HashMap<(String, Scope, ByPolicy), Arc<Files>>>,
    buckets: Mutex<KnownBuckets>,
    known_users: Mutex<Option<Arc<Users>>>,
    /// Copies that move content, at once.
    copies: Semaphore,
}

/// The files of a user, and the user's copies that move content.
type OfUser = (Arc<Files>, Arc<Semaphore>);

/// Which rights of its user a key has. `None`: all.
pub(crate) type Scope = Option<Arc<Grants>>;

/// Rights that a policy or an ACL gives for one request, each at the directory of a bucket.
pub(crate) type ByPolicy = Vec<(String, Right)>;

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
        }
    }

    /// The client that acts for no user.
    pub(crate) fn client(&self) -> &Client {
        self.files.client()
    }

    /// What the gateway does by itself. It may read and change everything.
    pub(crate) fn own_session(self: &Arc<Self>) -> Session {
        self.session(GATEWAY_ITSELF, None)
    }

    /// What a user does. The MetaServers check the user's rights.
    pub(crate) fn session(self: &Arc<Self>, user: &str, scope: Scope) -> Session {
        let new = || {
            let client = self.files.client().acting_for(user);
            let files = self.files.with_client(match user {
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

    /// Forgets what a bucket was like.
    pub(crate) fn forget_bucket(&self, bucket: &str) {
        lock(&self.buckets).forget(bucket);
    }

    /// What requests for objects need of a bucket's settings, as they were a moment ago.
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

    /// The users, as they were a moment ago.
    pub(crate) async fn users(self: &Arc<Self>) -> Result<Arc<Users>> {
        let known = lock(&self.known_users).clone();
        match known.filter(|users| users.is_fresh()) {
            Some(users) => Ok(users),
            None => self.present_users().await,
        }
    }

    /// The users as they are now.
    pub(crate) async fn present_users(self: &Arc<Self>) -> Result<Arc<Users>> {
        let users = Arc::new(Users::new(self.own_session().client().users().await?));
        *lock(&self.known_users) = Some(users.clone());
        Ok(users)
    }
}

/// The requests of one user.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) store: Arc<Store>,
    pub(crate) files: Arc<Files>,
    pub(crate) user: String,
    pub(crate) scope: Scope,
    copies: Arc<Semaphore>,
    /// The inode of the one bucket that the session is about. It follows no link out of it then.
    pub(crate) pinned: Option<u64>,
    pub(crate) by_policy: ByPolicy,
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

    /// The same user with these rights, too.
    pub(crate) fn with(&self, more: ByPolicy) -> Self {
        if more.is_empty() {
            return self.clone();
        }
        let by_policy = [self.by_policy.clone(), more].concat();
        let new = || {
            let grants = by_policy.iter().map(|(path, right)| Grant {
                path: path.clone(),
                right: (*right).into(),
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
        // It changes nothing, and needs that right.
        let check = Operation::SetRules(SetRules {
            target: Some(self.bucket_target(bucket)),
            ..SetRules::default()
        });
        self.client().change(check).await?;
        Ok(())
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

    /// [`Store::bucket`]. A user who may not see the bucket gets the same error whether it exists or not.
    pub(crate) async fn bucket(&self, bucket: &str) -> Result<Arc<BucketSettings>> {
        if self.user == GATEWAY_ITSELF || !self.by_policy.is_empty() {
            return self.store.bucket(bucket).await;
        }
        if let Some(known) = lock(&self.store.buckets).fresh(bucket)
            && known.seen_by.contains(&(self.user.clone(), self.scope.clone()))
        {
            return Ok(known.settings.clone());
        }
        // A user with a right to only a part of the bucket does not see its settings.
        self.bucket_node(bucket).await?;
        let settings = self.store.bucket(bucket).await?;
        if let Some(known) = lock(&self.store.buckets).fresh(bucket) {
            known.seen_by.insert((self.user.clone(), self.scope.clone()));
        }
        Ok(settings)
    }
}
