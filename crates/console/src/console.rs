//! What all requests share.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
use minfs_client::keys::{Holder, Keys, ScopedKey, TemporaryKey};
use minfs_client::view::FileCheck;
use minfs_daemon::record::Recorder;
use minfs_security::{Guesses, Mode};
use minfs_sign_on::SignOn;
use tokio::sync::Semaphore;

use crate::cached::Cached;
use crate::signature;
use crate::text::Time;

/// The memory for blocks in transfer, in MiB: of all requests, and of one.
const MEMORY: (usize, usize) = (256, 32);

/// The changes that may be under way. One goes on when its browser leaves.
const MAX_CHANGES: usize = 64;

/// The most keys that are remembered for an outage.
const MAX_REMEMBERED: usize = 1000;

/// How long a link that signs in once is valid.
const LINK_LIFETIME: Duration = Duration::from_secs(3600);

/// The settings of a console.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    /// The URL of an S3 gateway, for the commands that pages show. `None`: `s3_port` on the host of the console.
    pub s3_endpoint: Option<String>,
    /// Default: 9000.
    pub s3_port: u16,
    /// The directory whose directories are the buckets of that gateway. Default: `/`.
    pub s3_root: String,
    /// Gets a line for each refused sign-in.
    pub record: Recorder,
    /// The providers of single sign-on.
    pub sign_on: Option<Arc<SignOn>>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            s3_endpoint: None,
            s3_port: minfs_daemon::addresses::S3,
            s3_root: "/".to_owned(),
            record: Recorder::default(),
            sign_on: None,
        }
    }
}

/// The console of a cluster.
pub struct Console {
    pub(crate) settings: Settings,
    pub(crate) guesses: Guesses,
    pub(crate) changes: Arc<Semaphore>,
    pub(crate) tolerance: Cached<Option<minfs_client::view::FaultTolerance>>,
    pub(crate) fsck: Cached<Result<(FileCheck, Time), minfs_client::Error>>,
    /// When the certificates of the DataServers expire, by their ids.
    pub(crate) certificates: Cached<Vec<(String, Time)>>,
    files: Files,
    keys: Arc<dyn Keys>,
    /// The keys as they were found last. Without a leader no key is found, and then the page of the cluster is needed most.
    remembered: Mutex<HashMap<String, ScopedKey>>,
    /// The secret of the link that signs in once, the id of its key, and when it was made.
    link: Mutex<Option<(String, String, Instant)>>,
}

impl Console {
    /// `client` must be allowed to act for users: it has the certificate of a gateway, or is in the MetaServer's process.
    pub fn new(client: Client, keys: Arc<dyn Keys>, settings: Settings) -> Self {
        let options = TransferOptions {
            jobs: MEMORY.0,
            job_bytes: 1 << 20,
            ..TransferOptions::default()
        };
        Console {
            settings,
            guesses: Guesses::default(),
            changes: Arc::new(Semaphore::new(MAX_CHANGES)),
            tolerance: Cached::default(),
            fsck: Cached::default(),
            certificates: Cached::default(),
            files: Files::new(client, options),
            keys,
            remembered: Mutex::default(),
            link: Mutex::default(),
        }
    }

    /// The end of a URL that signs in with this key: once, and within an hour. An earlier link ends.
    pub fn link_for(&self, access_key: &str) -> String {
        let secret = signature::random();
        let link = (secret.clone(), access_key.to_owned(), Instant::now());
        *self.link.lock().unwrap_or_else(PoisonError::into_inner) = Some(link);
        format!("login?once={secret}")
    }

    /// Uses the link up. Returns the id of its key.
    pub(crate) fn use_link(&self, said: &str) -> Option<String> {
        let mut link = self.link.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, key, made) = link.take_if(|(secret, ..)| signature::is_same(secret, said))?;
        (made.elapsed() < LINK_LIFETIME).then_some(key)
    }

    /// The client without a user.
    pub(crate) fn client(&self) -> &Client {
        self.files.client()
    }

    /// Whether other machines reach the site with TLS, so that it can invite people.
    pub(crate) fn has_entrance(&self) -> bool {
        let tls = &self.client().options().tls;
        tls.mode() != Mode::Off || tls.https().own.is_some()
    }

    pub(crate) fn files_of(&self, key: &ScopedKey) -> Files {
        // A page shows what its user has just changed, whatever the servers' setting `reads` says.
        let client = self
            .client()
            .acting_for(&key.user)
            .within(key.scope.as_deref())
            .linearizable();
        self.files.with_client(client).with_share(MEMORY.1)
    }

    pub(crate) async fn key(&self, id: &str) -> minfs_client::Result<Option<ScopedKey>> {
        // Here a pod could turn its temporary key into a lasting one.
        if TemporaryKey::parse(id).is_some_and(|id| id.holder == Holder::Program) {
            return Ok(None);
        }
        let found = self.keys.find_scoped(id).await?;
        let mut remembered = self.remembered.lock().unwrap_or_else(PoisonError::into_inner);
        if remembered.len() >= MAX_REMEMBERED {
            remembered.clear();
        }
        match &found {
            Some(key) => remembered.insert(id.to_owned(), key.clone()),
            None => remembered.remove(id),
        };
        Ok(found)
    }

    /// The same, or what was found last if the cluster does not answer soon.
    pub(crate) async fn key_in_outage(&self, id: &str) -> minfs_client::Result<Option<ScopedKey>> {
        let remembered = self
            .remembered
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(id)
            .cloned();
        if remembered.is_none() {
            return self.key(id).await;
        }
        match tokio::time::timeout(Duration::from_secs(2), self.key(id)).await {
            Ok(Ok(found)) => Ok(found),
            Ok(Err(_)) | Err(_) => Ok(remembered),
        }
    }
}
