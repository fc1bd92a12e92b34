//! Copies buckets from another S3 server into the cluster. `minfs import` calls [`Import`].
//!
//! The import keeps no state beside the data. Each version that it stores has a
//! [record](minfs_client::proto::objects::imported) of its origin, which is committed with the version. So a run can be killed at
//! any point, and a later run can tell imported versions from those that were written at MinFS.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `report`: the events and the errors of an import
//! 2. `source`: the requests to the other server
//! 3. `memo`: what a version remembers for later runs
//! 4. `listing`: the keys of a bucket on both sides
//! 5. `download`: reads a version, and checks it against its ETag or checksum
//! 6. `run`: the options, and what all work on one bucket shares
//! 7. `acl`: reports the ACLs that stay behind
//! 8. `version`: copies, updates and verifies one version
//! 9. `key`: decides what to do with the versions of one key
//! 10. `bucket`: copies the settings of a bucket
//! 11. `grants`: translates the policies of MinIO's users
//! 12. [`users`]: reads MinIO's export of its users

mod acl;
mod bucket;
mod download;
mod grants;
mod key;
mod listing;
mod memo;
mod report;
mod run;
mod source;
pub mod users;
mod version;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use minfs_client::Error;
use minfs_client::files::{Files, TransferOptions};
use minfs_client::proto::objects::object_keys::{is_bucket_name, key_of};
use tokio::sync::{Mutex, OnceCell, Semaphore};
use tokio::task::JoinSet;

use self::listing::Pairs;
pub use self::report::{Event, Listener};
use self::report::{ImportError, Result};
pub use self::run::Options;
use self::run::Run;
use self::source::Source;
use crate::store::session::{Session, Store};

/// The number of keys that are worked on at once.
const KEYS_AT_ONCE: usize = 64;

/// The number of large versions that are transferred at once.
const LARGE_AT_ONCE: usize = 6;

/// The memory for blocks on their way to the DataServers, in MiB.
const BLOCK_MEMORY: usize = 80;

/// An import from one server.
pub struct Import {
    source: Arc<Source>,
    session: Session,
    limiter: Files,
    options: Options,
    listener: Listener,
    /// The buckets that the import has refused. They can hold other people's objects, so imported users get no grants on them.
    refused: BTreeSet<String>,
}

impl Import {
    /// Prepares an import from the server at `url` into the buckets below `root`. `files` supplies the client and the
    /// limit for the rate.
    ///
    /// # Errors
    /// Fails if `url` is not that of a server, or if the environment has no credentials for it.
    pub fn new(
        url: &str,
        files: Files,
        root: String,
        options: Options,
        listener: Listener,
    ) -> Result<Self, String> {
        let transfers = TransferOptions {
            jobs: BLOCK_MEMORY,
            job_bytes: 1 << 20,
            ..TransferOptions::default()
        };
        let unlimited = Files::new(files.client().linearizable(), transfers);
        Ok(Import {
            source: Arc::new(Source::open(url, options.insecure)?),
            session: Store::session_of_command(unlimited, BLOCK_MEMORY, root),
            limiter: files,
            options,
            listener,
            refused: BTreeSet::new(),
        })
    }

    /// Lists the buckets of the source. Reports those that an earlier run has imported, and that the source has deleted.
    ///
    /// # Errors
    /// Fails if the source does not answer, or refuses the key.
    pub fn buckets(&self) -> BoxFuture<'_, minfs_client::Result<Vec<String>>> {
        Box::pin(async {
            let names = Vec::from_iter(self.source.buckets().await?.keys().cloned());
            let mut pages = self.session.client().pages(&self.session.store.root, "")?;
            // The root does not exist before the first bucket.
            while let Some(page) = pages.next().await.or_else(|error| {
                if matches!(error, Error::NotFound(_)) {
                    Ok(None)
                } else {
                    Err(error)
                }
            })? {
                for node in page
                    .iter()
                    .filter(|it| bucket::is_from(it, &self.source) && !names.contains(&it.name))
                {
                    (self.listener)(Event::Failed {
what: format!("the deletion of {}", node.name),
why: "the source does not list this bucket any more, but MinFS still serves it: see `minfs rm -r`".to_owned(),
});
                }
            }
            Ok(names)
        })
    }

    /// Removes and reports each of the user's grants that would include more than at the source. Call it after the buckets
    /// are imported.
    pub async fn withhold_excess(&self, user: &mut users::User) {
        for path in Vec::from_iter(user.grants.keys().cloned()) {
            let place = key_of(&path).unwrap_or_default();
            let Some(why) = self.excess_of(&place).await else {
                continue;
            };
            user.grants.remove(&path);
            (self.listener)(Event::Failed {
                what: format!("user {}", user.keys[0].id),
                why,
            });
        }
    }

    /// Describes what a grant on `place` would include by mistake. The empty text stands for all buckets.
    async fn excess_of(&self, place: &str) -> Option<String> {
        let (bucket, key) = place.split_once('/').unwrap_or((place, ""));
        if let Some(name) = self.refused.iter().find(|it| bucket.is_empty() || *it == bucket) {
            return Some(format!(
                "a grant on {place}/ would open the bucket {name}, which is not imported"
            ));
        }
        if key.is_empty() {
            return None;
        }
        // MinFS stores an object inside the folder of the same name.
        match self.source.current(bucket, key).await {
            Ok(None) => None,
            Ok(Some(_)) => Some(format!(
                "a grant on {place}/ would include the object {place}: rename that object"
            )),
            Err(error) => Some(format!(
                "a grant on {place}/ could include an object {place}: {error}"
            )),
        }
    }

    /// Returns the id of the access key that reads the source.
    pub async fn key_id(&self) -> Option<String> {
        self.source.remote.key_id().await
    }

    /// Returns whether the source has answered as a MinIO so far.
    pub fn is_minio(&self) -> bool {
        self.source.is_minio()
    }

    /// Imports the bucket `name`, with the `further` keys that its listing may not show. The listener learns of all that
    /// does not come across.
    ///
    /// # Errors
    /// Fails only if the source or the cluster cannot be used any more.
    pub fn bucket<'a>(
        &'a mut self,
        name: &'a str,
        further: BTreeSet<String>,
    ) -> BoxFuture<'a, minfs_client::Result<()>> {
        Box::pin(async move {
            match self.copy_bucket(name, further).await {
                Err(error) if error.is_unanswered() || error.ends_the_run() => Err(error.into()),
                Err(error) => {
                    (self.listener)(Event::Failed {
                        what: name.to_owned(),
                        why: error.to_string(),
                    });
                    Ok(())
                }
                Ok(()) => Ok(()),
            }
        })
    }

    async fn copy_bucket(&mut self, name: &str, further: BTreeSet<String>) -> Result<()> {
        if !is_bucket_name(name) {
            return Err(ImportError::refused("that is not the name of a bucket"));
        }
        let kind = bucket::Kind::read(&self.source, name).await?;
        let run = Arc::new(Run {
            source: self.source.clone(),
            session: self.session.clone(),
            limiter: self.limiter.clone(),
            options: self.options,
            listener: self.listener.clone(),
            bucket: name.to_owned(),
            has_versions: kind.versioning.is_some(),
            has_lock: kind.lock.is_some(),
            encryptions: Mutex::default(),
            reads_acls: false.into(),
            owner: OnceLock::new(),
            hides_tags: false.into(),
            has_md5_etags: OnceCell::new(),
            renamed: OnceCell::new(),
            vanished: Mutex::default(),
            large: Semaphore::new(LARGE_AT_ONCE),
        });
        if let Err(error) = bucket::begin(&run, &kind).await {
            self.refused.insert(name.to_owned());
            return Err(error);
        }
        let mut pairs = Pairs::new(&run.source, &run.session, name, run.has_versions, further);
        let mut running = JoinSet::new();
        loop {
            let next = pairs.next(&run.listener).await;
            let most = if matches!(next, Ok(Some(_))) {
                KEYS_AT_ONCE - 1
            } else {
                0
            };
            while running.len() > most
                && let Some(ended) = running.join_next().await
            {
                ended.map_err(ImportError::refused)??;
            }
            match next? {
                Some(pair) => drop(running.spawn(key::import(run.clone(), pair))),
                None => break,
            }
        }
        key::report_unreadable(&run).await?;
        bucket::finish(&run, &kind).await
    }
}
