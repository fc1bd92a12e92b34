//! The options of an import, and what all work on one bucket shares.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use minfs_client::files::Files;
use minfs_client::proto::objects::object_keys::NULL;
use tokio::sync::{Mutex, OnceCell, Semaphore};

use super::report::{Event, ImportError, Listener, Result};
use super::source::{Address, Source, SourceVersion};
use crate::store::session::Session;

/// What an import may do.
#[derive(Debug, Clone, Copy, Default)]
pub struct Options {
    /// Report what would be done, and change nothing.
    pub dry_run: bool,
    /// Delete the imported versions that the source has deleted.
    pub delete: bool,
    /// Replace what was written or changed at MinFS.
    pub overwrite: bool,
    /// Compare all bytes of both sides.
    pub verify: bool,
    /// Accept content that does not match its ETag.
    pub ignore_etags: bool,
    /// Accept any TLS certificate of the source.
    pub insecure: bool,
}

/// The import of one bucket.
pub(super) struct Run {
    pub(super) source: Arc<Source>,
    pub(super) session: Session,
    /// Limits the rate at which the source is read.
    pub(super) limiter: Files,
    pub(super) options: Options,
    pub(super) listener: Listener,
    pub(super) bucket: String,
    /// Whether the source's bucket has, or has had, versioning.
    pub(super) has_versions: bool,
    pub(super) has_lock: bool,
    /// The values of `x-amz-server-side-encryption` among the versions seen so far.
    pub(super) encryptions: Mutex<BTreeSet<String>>,
    /// Whether the versions can have ACLs, and the key may read them.
    pub(super) reads_acls: AtomicBool,
    /// The id of the bucket's owner at the source.
    pub(super) owner: OnceLock<String>,
    /// Whether the key may not read the tags of some version.
    pub(super) hides_tags: AtomicBool,
    /// Whether the bucket's ETags are MD5s. The first version that does not match its ETag raises this question.
    pub(super) has_md5_etags: OnceCell<bool>,
    /// The hashes of the keys whose folder was renamed at MinFS. The first key that the cluster lacks needs them.
    pub(super) renamed: OnceCell<HashSet<String>>,
    /// The listed keys that the source did not find afterwards, each with its latest version in the listing.
    pub(super) vanished: Mutex<BTreeMap<String, SourceVersion>>,
    /// Limits the number of large transfers, and thereby the memory.
    pub(super) large: Semaphore,
}

impl Run {
    pub(super) fn tell(&self, event: Event) {
        (self.listener)(event);
    }

    /// Returns how reports name a version.
    pub(super) fn name(&self, key: &str, id: &str) -> String {
        if id == NULL {
            format!("{}/{key}", self.bucket)
        } else {
            format!("{}/{key} (version {id})", self.bucket)
        }
    }

    pub(super) fn address(&self, key: &str, id: &str) -> Result<Address> {
        Address::of_object(&self.bucket, key, self.has_versions.then_some(id))
    }

    /// Reports that `what` has not come across.
    ///
    /// # Errors
    /// Fails instead if the whole source or the cluster is away.
    pub(super) async fn fail(&self, what: String, error: ImportError) -> Result<()> {
        let bucket = Address::of_bucket(&self.bucket);
        if error.ends_the_run()
            || error.is_unanswered()
                && self
                    .source
                    .head(&bucket)
                    .await
                    .is_err_and(|it| it.is_unanswered())
        {
            return Err(error);
        }
        self.tell(Event::Failed {
            what,
            why: error.to_string(),
        });
        Ok(())
    }
}
