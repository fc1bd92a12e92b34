//! Copies one version, keeps its tags and its lock up to date, and compares its bytes. `key` decides which to do.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf, Bytes};
use futures::{StreamExt, TryStreamExt};
use http::HeaderMap;
use minfs_client::Node;
use minfs_client::proto::objects::object_keys::{NULL, stamp_of, version_id};
use minfs_client::proto::v1::RetentionMode;
use tokio::sync::SemaphorePermit;

use super::download::{Checked, Download, etag_meaning, looks_like_md5};
use super::listing::SourceKeys;
use super::memo::{Memo, has_own_tags, hash, marked};
use super::report::{EtagMeaning, Event, ImportError, Result};
use super::run::Run;
use super::source::{Address, SourceVersion, milliseconds};
use crate::handlers::checksums::checksums_in;
use crate::handlers::fields::text_of;
use crate::handlers::lock::mode_named;
use crate::handlers::objects::properties::{STORAGE_CLASSES, STORED_HEADERS};
use crate::store::attributes::{Attributes, MAX_METADATA, OfContent, imported, is_token, stored_at};
use crate::store::changes::fields;
use crate::store::changes::write::{self, NewObject};
use crate::store::clock::now_ms;
use crate::store::conditions::WritePrecondition;
use crate::store::lock::{self, Lock};
use crate::store::objects::{Find, Object};
use crate::store::versions;

/// A version with more bytes than this counts as large.
const LARGE: u64 = 256 << 10;

/// The value of [`Lock::retention`] that removes a retention, also the bucket's default one.
const NO_RETENTION: (i32, i64) = (RetentionMode::None as i32, 0);

/// A retention that ends within this many milliseconds counts as ended, because the MetaServers refuse a past date.
const ENDING_MS: i64 = 2000;

/// The number of versions that are read to find out whether a bucket's ETags are MD5s.
const SAMPLES: usize = 5;

/// The samples are the smallest versions among about this many.
const CANDIDATES: usize = 1000;

/// Returns whether any sample from the source's bucket has its MD5 as its ETag.
async fn has_md5_etags(run: &Run) -> Result<bool> {
    let mut listing = SourceKeys::new(&run.source, &run.bucket, run.has_versions, "");
    let mut candidates = Vec::new();
    while candidates.len() < CANDIDATES
        && let Some((key, versions)) = listing.next().await?
    {
        candidates.extend(versions.into_iter().map(|version| (key.clone(), version)));
    }
    candidates.retain(|(_, version)| version.size > 0 && version.etag.as_deref().is_some_and(looks_like_md5));
    candidates.sort_by_key(|(_, version)| version.size);
    for (key, theirs) in candidates.iter().take(SAMPLES) {
        let Ok(sample) = Version::new(run, key, theirs) else {
            continue;
        };
        match sample.download().md5().await {
            Ok(md5)
                if theirs
                    .etag
                    .as_ref()
                    .is_some_and(|etag| etag.eq_ignore_ascii_case(&md5)) =>
            {
                return Ok(true);
            }
            Err(error) if error.is_unanswered() => return Err(error),
            Ok(_) | Err(_) => (),
        }
    }
    Ok(false)
}

/// Returns the part of a lock that still protects its version.
fn in_force(lock: Lock) -> Lock {
    Lock {
        retention: lock
            .retention
            .filter(|(_, until_ms)| *until_ms > now_ms() + ENDING_MS),
        legal_hold: lock.legal_hold.filter(|is_on| *is_on),
    }
}

/// The work on one version of the source that has content.
pub(super) struct Version<'a> {
    run: &'a Run,
    key: &'a str,
    theirs: &'a SourceVersion,
    address: Address,
}

impl<'a> Version<'a> {
    pub(super) fn new(run: &'a Run, key: &'a str, theirs: &'a SourceVersion) -> Result<Self> {
        Ok(Version {
            run,
            key,
            theirs,
            address: run.address(key, &theirs.id)?,
        })
    }

    fn download(&self) -> Download<'_> {
        Download {
            source: &self.run.source,
            limiter: &self.run.limiter,
            address: &self.address,
            version: self.theirs,
        }
    }

    async fn turn(&self) -> Option<SemaphorePermit<'a>> {
        self.run
            .large
            .acquire_many(u32::from(self.theirs.size > LARGE))
            .await
            .ok()
    }

    /// Returns the tags of the version that has answered with `headers`, or `None` if the key may not read them.
    async fn tags(&self, headers: &HeaderMap) -> Result<Option<BTreeMap<String, String>>> {
        let run = self.run;
        match run.source.tags(&self.address, headers).await {
            Err(error) if error.is_denied() => {
                if !run.hides_tags.swap(true, Ordering::Relaxed) {
                    run.fail(format!("{}: tags of objects", run.bucket), error)
                        .await?;
                }
                Ok(None)
            }
            tags => tags.map(Some),
        }
    }

    /// Returns the headers and the metadata of the version that has answered with `headers`.
    async fn attributes(&self, headers: &HeaderMap) -> Result<Attributes> {
        let mut attributes = Attributes::default();
        if let Some(algorithm) = text_of(headers, "x-amz-server-side-encryption") {
            self.run.encryptions.lock().await.insert(algorithm);
        }
        for name in headers.keys().map(http::HeaderName::as_str) {
            let value = || text_of(headers, name).unwrap_or_default();
            if let Some(own) = name.strip_prefix("x-amz-meta-") {
                attributes.metadata.insert(own.to_owned(), value());
            } else if STORED_HEADERS.contains(&name)
                && (name != "x-amz-storage-class" || STORAGE_CLASSES.contains(&&*value()))
            {
                attributes.headers.insert(name.to_owned(), value());
            }
        }
        if attributes
            .metadata
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum::<usize>()
            > MAX_METADATA
        {
            return Err(ImportError::Refused(format!(
                "its metadata have more than {MAX_METADATA} bytes"
            )));
        }
        Ok(attributes)
    }

    async fn lock(&self, headers: &HeaderMap) -> Result<Lock> {
        if !self.run.has_lock {
            return Ok(Lock::default());
        }
        let mode = text_of(headers, "x-amz-object-lock-mode").and_then(|name| mode_named(&name));
        let until = text_of(headers, "x-amz-object-lock-retain-until-date")
            .map(|date| milliseconds(&date))
            .transpose()?;
        let hold = text_of(headers, "x-amz-object-lock-legal-hold");
        // A server also leaves these headers out if the key may not read them.
        for (name, is_missing) in [("retention", mode.is_none()), ("legal-hold", hold.is_none())] {
            if is_missing
                && let Err(error) = self.run.source.setting(&self.address, name).await
                && error.status() != Some(400)
            {
                return Err(error);
            }
        }
        let lock = Lock {
            retention: mode.map(i32::from).zip(until),
            legal_hold: hold.map(|status| status == "ON"),
        };
        Ok(Lock {
            retention: in_force(lock).retention,
            ..lock
        })
    }

    /// Stores the version as the latest one of its key. Returns its stamp and its ETag.
    pub(super) async fn copy(
        &self,
        expected: &WritePrecondition,
        follows_gap: bool,
    ) -> Result<(u64, String)> {
        let _turn = self.turn().await;
        let first = self.store(expected, follows_gap, None).await;
        // Where an ETag need not be a digest, a second read with the same bytes rules out damage on the way.
        if let Err(ImportError::OtherEtag { md5, meaning }) = &first
            && !self.is_digest(*meaning).await?
        {
            return self.store(expected, follows_gap, Some(md5)).await;
        }
        first
    }

    async fn is_digest(&self, meaning: EtagMeaning) -> Result<bool> {
        match meaning {
            EtagMeaning::Digest => Ok(true),
            EtagMeaning::AsInBucket => self
                .run
                .has_md5_etags
                .get_or_try_init(|| has_md5_etags(self.run))
                .await
                .copied(),
            EtagMeaning::Unknown | EtagMeaning::Opaque => Ok(false),
        }
    }

    async fn store(
        &self,
        expected: &WritePrecondition,
        follows_gap: bool,
        earlier_md5: Option<&str>,
    ) -> Result<(u64, String)> {
        let Version { run, key, theirs, .. } = *self;
        let parts = self.download().part_sizes().await?;
        let (headers, content) = self.download().open().await?;
        let mut attributes = self.attributes(&headers).await?;
        attributes.tags = self.tags(&headers).await?.unwrap_or_default();
        let mut lock = self.lock(&headers).await?;
        let memo = Memo {
            follows_gap,
            tags: hash(&attributes.tags),
            lock: hash(&lock),
        };
        attributes.imported = Some(memo.record(key, theirs));
        attributes.version =
            Some(theirs.id.clone()).filter(|id| id != NULL && is_token(id) && stamp_of(id).is_none());
        let etag = theirs.etag.clone().filter(|etag| is_token(etag));
        attributes.content = Some(OfContent {
            etag: etag.clone(),
            checksum: checksums_in(&headers).pop(),
            parts: parts
                .chunk_by(u64::eq)
                .map(|same| (same.len() as u32, same[0]))
                .collect(),
            ..OfContent::default()
        });
        if run.has_lock {
            lock.retention.get_or_insert(NO_RETENTION);
        }
        let is_proven = AtomicBool::new(false);
        let content = content
            .inspect_ok(|piece| run.tell(Event::Passed(piece.len() as u64)))
            .boxed();
        let meaning = if run.options.ignore_etags {
            EtagMeaning::Opaque
        } else {
            etag_meaning(&run.source, theirs, &headers)
        };
        let mut content = Checked::new(theirs, &headers, &parts, meaning, content, &is_proven);
        content.earlier_md5 = earlier_md5;
        let object = NewObject {
            bucket: &run.bucket,
            key,
            attributes,
            lock,
            expected,
            customer_key: None,
        };
        let stored = write::put(&run.session, object, content).await?;
        if !is_proven.into_inner() && !run.options.verify {
            run.tell(Event::Unproven(run.name(key, &theirs.id)));
        }
        let is_folder = key.ends_with('/') && theirs.size == 0;
        Ok((stored.at, etag.filter(|_| !is_folder).unwrap_or(stored.etag)))
    }

    async fn object(&self, stored: u64, what: Find) -> Result<Object> {
        Ok(versions::existing(
            &self.run.session,
            &self.run.bucket,
            self.key,
            Some(&version_id(stored)),
            what,
        )
        .await?)
    }

    /// Gives the imported version `node` the source's present tags and lock. Returns whether they differed.
    pub(super) async fn update(&self, node: &Node) -> Result<bool> {
        let Run {
            session,
            bucket,
            options,
            ..
        } = self.run;
        let headers = self.run.source.head(&self.address).await?;
        self.download().check_same(&headers)?;
        let mut theirs = self.attributes(&headers).await?;
        let ours = Attributes::of(node);
        theirs.tags = self.tags(&headers).await?.unwrap_or_else(|| ours.tags.clone());
        let lock = self.change_of_lock(node, self.lock(&headers).await?)?;
        if !lock.is_none() && !options.dry_run {
            let object = self.object(stored_at(node), Find::Attributes).await?;
            lock::change(session, bucket, self.key, &object, lock, true).await?;
        }
        if theirs.tags != ours.tags && !options.overwrite && has_own_tags(node) {
            return Err(ImportError::conflict("its tags were changed"));
        }
        if theirs.tags != ours.tags && !options.dry_run {
            let object = self.object(stored_at(node), Find::Attributes).await?;
            fields::set_field(session, (bucket, self.key), &object, "tags", marked(&theirs.tags)).await?;
        }
        if theirs.metadata != ours.metadata {
            return Err(ImportError::Differs("metadata"));
        }
        Ok(!lock.is_none() || theirs.tags != ours.tags)
    }

    /// Returns the change that gives `node` the lock `theirs`. A lock is weakened only if it is the imported one.
    fn change_of_lock(&self, node: &Node, theirs: Lock) -> Result<Lock> {
        let stored = node.object_lock.unwrap_or_default();
        let stored = Lock {
            retention: stored.retention.map(|it| (it.mode, it.until_ms)),
            legal_hold: stored.legal_hold,
        };
        let ours = in_force(stored);
        let theirs = in_force(theirs);
        let change = Lock {
            retention: (ours.retention != theirs.retention).then(|| theirs.retention.unwrap_or(NO_RETENTION)),
            legal_hold: (ours.legal_hold != theirs.legal_hold).then_some(theirs.legal_hold.is_some()),
        };
        let is_shorter = ours
            .retention
            .zip(change.retention)
            .is_some_and(|((_, old), (_, new))| new < old);
        let is_imported = imported(node).is_some_and(|record| Memo::of(record).lock == hash(&stored));
        if (is_shorter || change.legal_hold == Some(false)) && !is_imported && !self.run.options.overwrite {
            return Err(ImportError::conflict("its lock is stronger"));
        }
        Ok(change)
    }

    /// Reads the version from both sides, and compares all bytes.
    pub(super) async fn verify(&self, stored: u64) -> Result<()> {
        let _turn = self.turn().await;
        let object = self.object(stored, Find::Content).await?;
        let mut ours = object.read_to_copy(0..object.size());
        let (_, mut theirs) = self.download().open().await?;
        let differs = || ImportError::Differs("bytes");
        let mut own = Bytes::new();
        while let Some(mut other) = theirs.try_next().await? {
            while !other.is_empty() {
                if own.is_empty() {
                    own = ours.try_next().await?.ok_or_else(differs)?;
                }
                let length = own.len().min(other.len());
                if own[..length] != other[..length] {
                    return Err(differs());
                }
                own.advance(length);
                other.advance(length);
            }
        }
        if !own.is_empty() || ours.try_next().await?.is_some() {
            return Err(differs());
        }
        self.run.tell(Event::Verified);
        Ok(())
    }
}
