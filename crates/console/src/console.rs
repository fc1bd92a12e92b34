//! The settings of a console, and the state that all of its requests share.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
use minfs_client::keys::{Holder, Keys, ScopedKey, TemporaryKey};
use minfs_client::view::FileCheck;
use minfs_daemon::host::usable_memory::budget;
use minfs_daemon::observability::record::Recorder;
use minfs_security::{Guesses, Mode};
use minfs_sign_on::SignOn;
use tokio::sync::Semaphore;

use crate::cached::Cached;
use crate::sign_outs::SignOuts;
use crate::signature;
use crate::text::Time;

/// The memory for blocks in transfer, in MiB: (total for all requests, limit for one request). Uploads have as much
/// again for the blocks that are still arriving.
const MEMORY: (usize, usize) = (128, 16);

/// The maximum number of modifying requests (POST) that the console runs at the same time. Such a request continues
/// even if the browser disconnects.
const MAX_CHANGES: usize = 64;

/// The maximum number of access keys that are cached for use during an outage.
const MAX_REMEMBERED: usize = 1000;

/// How long a one-time sign-in link is valid.
const LINK_LIFETIME: Duration = Duration::from_hours(1);

/// The settings of a console.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Settings {
    /// The URL of an S3 gateway, used in the example commands that pages show. If `None`, the pages use the console's
    /// host with `s3_port`.
    pub s3_endpoint: Option<String>,
    /// The port of the S3 gateway, used if `s3_endpoint` is `None`. Default: 9000.
    pub s3_port: u16,
    /// The directory whose subdirectories the S3 gateway serves as buckets. Default: `/`.
    pub s3_root: String,
    /// The audit log, which gets a line for each refused sign-in.
    pub record: Recorder,
    /// The providers of single sign-on.
    pub sign_on: Option<Arc<SignOn>>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            s3_endpoint: None,
            s3_port: minfs_daemon::settings::addresses::S3,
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
    pub(crate) sign_outs: SignOuts,
    pub(crate) changes: Arc<Semaphore>,
    pub(crate) tolerance: Cached<Option<minfs_client::view::FaultTolerance>>,
    pub(crate) fsck: Cached<Result<(FileCheck, Time), minfs_client::Error>>,
    /// When the certificates of the DataServers expire, by their ids.
    pub(crate) certificates: Cached<Vec<(String, Time)>>,
    files: Files,
    keys: Arc<dyn Keys>,
    /// The last successful lookup of each access key. Without a Raft leader no key can be looked up, and that is when
    /// the cluster page is needed most.
    remembered: Mutex<HashMap<String, ScopedKey>>,
    /// The current one-time sign-in link: its secret, the id of its access key, and its creation time.
    link: Mutex<Option<(String, String, Instant)>>,
}

impl Console {
    /// Creates a console. `client` must be allowed to act for users: it must have a gateway's certificate, or run in
    /// the MetaServer's process.
    pub fn new(client: Client, keys: Arc<dyn Keys>, settings: Settings) -> Self {
        let options = TransferOptions {
            jobs: budget(MEMORY.0).max(2 * MEMORY.1),
            job_bytes: 1 << 20,
            ..TransferOptions::default()
        };
        Console {
            settings,
            guesses: Guesses::default(),
            sign_outs: SignOuts::new(&client),
            changes: Arc::new(Semaphore::new(MAX_CHANGES)),
            tolerance: Cached::default(),
            fsck: Cached::default(),
            certificates: Cached::default(),
            files: Files::new(client, options).for_gateway(),
            keys,
            remembered: Mutex::default(),
            link: Mutex::default(),
        }
    }

    /// Creates a one-time link that signs in with `access_key`, and returns it as a relative URL. The link is valid for
    /// an hour, and invalidates any earlier link.
    pub fn link_for(&self, access_key: &str) -> String {
        let secret = signature::random();
        let link = (secret.clone(), access_key.to_owned(), Instant::now());
        *self.link.lock().unwrap_or_else(PoisonError::into_inner) = Some(link);
        format!("login?once={secret}")
    }

    /// Consumes the one-time link if `said` is its secret. Returns the id of its access key, unless the link has
    /// expired.
    pub(crate) fn use_link(&self, said: &str) -> Option<String> {
        let mut link = self.link.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, key, made) = link.take_if(|(secret, ..)| signature::is_same(secret, said))?;
        (made.elapsed() < LINK_LIFETIME).then_some(key)
    }

    /// Returns the console's own client, which acts for no user.
    pub(crate) fn client(&self) -> &Client {
        self.files.client()
    }

    /// Returns whether other machines can reach this site over TLS, which invitations require.
    pub(crate) fn has_entrance(&self) -> bool {
        let tls = &self.client().options().tls;
        tls.mode() != Mode::Off || tls.https().own.is_some()
    }

    pub(crate) fn files_of(&self, key: &ScopedKey) -> Files {
        // Always use linearizable reads, regardless of the servers' `reads` setting, so that a page shows what its user
        // has just changed.
        let client = self
            .client()
            .acting_for(&key.user)
            .within(key.scope.as_deref())
            .linearizable();
        self.files.with_client(client).with_share(MEMORY.1)
    }

    pub(crate) async fn key(&self, id: &str) -> minfs_client::Result<Option<ScopedKey>> {
        // Refuse temporary keys that were issued to programs. Otherwise a Kubernetes pod could sign in here, and create
        // a permanent key.
        if TemporaryKey::parse(id).is_some_and(|id| id.holder == Holder::Program) {
            return Ok(None);
        }
        let found = self.keys.find_scoped(id).await?;
        // A person whom no rule admits any more is signed out.
        let found = found.filter(|key| key.scope.as_ref().is_none_or(|scope| !scope.is_empty()));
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

    /// Looks up an access key like `key`, but falls back to the last known result if the cluster fails or does not
    /// answer within two seconds.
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
