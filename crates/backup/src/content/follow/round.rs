//! One round of a follower: stores a step or a whole backup, if the source has changed.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use chrono::Utc;
use futures::TryStreamExt;
use minfs_client::StatePieces;
use minfs_client::files::Files;
use minfs_proto::admin::{FollowStateRequest, StateSummary};
use minfs_proto::cluster::state_hash::StateHash;

use super::{Following, damage_marker};
use crate::content::bundle::{folder, is_bundle};
use crate::content::copy::Copier;
use crate::content::create::ATTEMPTS;
use crate::content::index::{Index, IndexEntry};
use crate::content::reuse::Draft;
use crate::content::step::{Head, StepName, hash_of, steps_folder};
use crate::content::{FORMAT_WITH_STEPS, Job, Lease};
use crate::manifest::folder_of;
use crate::records::Reader;
use crate::{BackupLocation, Error, Followed, Manifest, Result, name_at};

/// More changed records than this become a whole backup, which is not held in memory.
const MAX_STEP_BYTES: usize = 32 << 20;

/// A restore holds the records of all steps after a backup in memory. They may take as much as the backup's own records,
/// within these bounds.
const CHAIN_BYTES: (u64, u64) = (32 << 20, 256 << 20);

/// A block that the source cannot deliver holds up the copy for this long. Then the copy goes on without it.
const PATIENCE: Duration = Duration::from_secs(30);

/// A backup that lacks blocks is made again after this time.
const INCOMPLETE_FOR: Duration = Duration::from_mins(10);

/// After a search for deleted objects, the next one waits for this many times as long as it took, but at most for the
/// given time. So a long chain in S3 is listed seldom.
const SEARCH_REST: (u32, Duration) = (200, Duration::from_mins(5));

/// The newest backup of the follower, and the state after its last step.
struct Chain {
    base: Manifest,
    log_index: u64,
    whole_hash: String,
    /// The steps that lead from the backup to that state.
    steps: Vec<StepName>,
    /// When the next search for deleted objects is due.
    search_at: Instant,
    /// The size of the steps.
    bytes: u64,
    /// The blocks of the backup and of its steps.
    index: Index,
    /// The blocks that interrupted steps have stored.
    spare: Index,
    /// Whether `spare` must be brought up to date.
    was_interrupted: bool,
}

enum Outcome {
    Stored,
    /// A block was deleted for ever before it was copied. A later state does not have it.
    Overtaken,
    NeedsBackup,
}

pub(super) struct Follower<'a> {
    place: &'a BackupLocation,
    files: &'a Files,
    job: &'a Job<'a>,
    following: &'a Following,
    chain: Option<Chain>,
    /// Since when the source has failed to deliver a block.
    lacks_since: Option<Instant>,
}

fn digits(hash: &[u8]) -> String {
    StateHash::from_bytes(hash).unwrap_or_default().to_string()
}

impl<'a> Follower<'a> {
    pub fn new(
        place: &'a BackupLocation,
        files: &'a Files,
        job: &'a Job<'a>,
        following: &'a Following,
    ) -> Self {
        Follower {
            place,
            files,
            job,
            following,
            chain: None,
            lacks_since: None,
        }
    }

    pub fn base(&self) -> Option<&Manifest> {
        self.chain.as_ref().map(|chain| &chain.base)
    }

    /// Brings the copy up to date. Returns a message if it lacks files.
    pub async fn round(&mut self) -> Result<Option<String>> {
        for attempt in 1..=ATTEMPTS {
            let mut chain = match self.chain.take() {
                // The backup may have been deleted, or its disk unmounted.
                Some(chain) if self.place.manifest(&chain.base.name).await.is_ok() => Some(chain),
                Some(_) | None => self.load_chain().await?,
            };
            let mut outcome = match &mut chain {
                Some(chain) if !self.has_ended(chain) => self.step(chain, attempt == ATTEMPTS).await,
                Some(_) | None => Ok(Outcome::NeedsBackup),
            };
            self.chain = chain;
            if let Ok(Outcome::NeedsBackup) = outcome {
                // The backup needs the memory of the chain's index.
                self.chain = None;
                outcome = self.backup(attempt == ATTEMPTS).await;
            }
            if let Outcome::Stored = outcome? {
                break;
            }
        }
        self.lacks_since = None;
        let lacking = self
            .base()
            .map(Manifest::unreadable_files)
            .filter(|files| *files > 0);
        Ok(lacking.map(|files| {
            format!("the source could not deliver {files} files: `minfs backup verify` names them")
        }))
    }

    fn has_ended(&self, chain: &Chain) -> bool {
        let age = chain
            .base
            .followed
            .as_ref()
            .and_then(|it| (Utc::now() - it.at).abs().to_std().ok());
        chain.bytes > chain.base.bytes.clamp(CHAIN_BYTES.0, CHAIN_BYTES.1)
            || chain.bytes > 0 && age > Some(self.following.chain_time())
            || chain.base.unreadable_files() > 0 && age > Some(INCOMPLETE_FOR)
    }

    fn is_patient(&mut self) -> bool {
        self.lacks_since.get_or_insert_with(Instant::now).elapsed() < PATIENCE
    }

    /// Finds where an earlier run has stopped. Returns `None` if a whole backup is needed.
    async fn load_chain(&self) -> Result<Option<Chain>> {
        self.place.check_mounted(&self.following.mount_record).await?;
        let Some(base) = self.place.newest_followed().await? else {
            return Ok(None);
        };
        self.place.check_key(&base)?;
        let load = async {
            self.place.verify(&base).await?;
            let (last, _) = self.place.last_step(&base, None).await?;
            Ok(Chain::new(self.place.index(&last).await?, &last))
        };
        match load.await {
            Err(error @ Error::Damaged { .. }) => {
                log::warn!("{error}");
                Ok(None)
            }
            loaded => Ok((base.key_id.is_some() == self.place.has_key()).then_some(loaded?)),
        }
    }

    async fn fetch(&self, request: FollowStateRequest) -> minfs_client::Result<(StateSummary, StatePieces)> {
        let (mut summary, pieces) = self.files.client().follow_state(request).await?;
        // With its own clock, a source could pass off a later state as an earlier one.
        summary.time_ms = Utc::now().timestamp_millis();
        // The next regular report is early enough to renew the snapshot.
        self.following.status.send_if_modified(|status| {
            status.hold = (summary.snapshot.clone(), true);
            false
        });
        Ok((summary, pieces))
    }

    async fn backup(&mut self, is_last: bool) -> Result<Outcome> {
        let place = self.place;
        let report = self.following.status.borrow().report();
        let cluster = self.files.client().report_follower(report).await?;
        place.check_new(&cluster).await?;
        place.remove_leftovers(self.files.client()).await;
        let key_id = place.cipher_for(&cluster).id().unwrap_or_default();
        let (summary, pieces) = self
            .fetch(FollowStateRequest {
                key_id,
                ..FollowStateRequest::default()
            })
            .await?;
        // The source is not trusted, and this text becomes part of a path.
        let is_plain = summary
            .cluster_id
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
            && !summary.cluster_id.starts_with(['.', '-']);
        if !is_plain || summary.cluster_id.is_empty() {
            return Err(Error::NotMoved(
                "the source has sent an invalid cluster id".to_owned(),
            ));
        }
        let name = name_at(summary.time_ms);
        let own = folder_of(&summary.cluster_id, &name);
        let whole_hash = digits(&summary.whole_hash);
        let lease = Lease::new(place);
        let made = async {
            let (mut manifest, index, damage) = tokio::select! {
                made = place.copy_all(self.files, self.job, &lease, &name, summary, pieces) => made?,
                error = lease.keep_alive() => return Err(error),
            };
            let content = manifest.content.get_or_insert_default();
            if content.unreadable_files > 0 && self.is_patient() {
                return Err(Error::NotMoved(format!(
                    "blocks are missing, because {}",
                    damage[0].what
                )));
            }
            if content.erased_files > 0 && !is_last {
                return Ok(Outcome::Overtaken);
            }
            content.format = FORMAT_WITH_STEPS;
            manifest.followed = Some(Followed {
                at: Utc::now(),
                whole_hash,
            });
            let manifest = place.commit(&lease, manifest, &index).await?;
            log::info!(
                "made {name} with {} files, directories and links; steps follow",
                manifest.files
            );
            if manifest.sealed_secret.is_none() {
                log::warn!(
                    "the users' keys work after a restore only with the source's secrets.key: keep a copy of it, or give --key-file the source's backup.key_file"
                );
            }
            self.chain = Some(Chain::new(index, &manifest));
            Ok(Outcome::Stored)
        };
        let made = made.await;
        place.discard(&name, &own).await;
        lease.release().await;
        made
    }

    async fn step(&mut self, chain: &mut Chain, is_last: bool) -> Result<Outcome> {
        if self.place.get(&damage_marker(&chain.base)).await?.is_some() {
            return Ok(Outcome::NeedsBackup);
        }
        if let Some(object) = chain.find_deleted(self.place).await? {
            log::error!(
                "somebody has deleted {object} from {}, so a new backup begins",
                self.place
            );
            self.following
                .status
                .send_modify(|status| status.complete_until = None);
            return Ok(Outcome::NeedsBackup);
        }
        let request = FollowStateRequest {
            since_index: chain.log_index,
            since_hash: StateHash(hash_of(&chain.whole_hash)).to_bytes().to_vec(),
            ..FollowStateRequest::default()
        };
        let (summary, pieces) = match self.fetch(request).await {
            Ok((summary, _)) if summary.is_unchanged => return Ok(Outcome::Stored),
            Ok((summary, pieces)) if chain.can_take(&summary) => (summary, pieces),
            Ok(_) | Err(minfs_client::Error::NotFound(_)) => return Ok(Outcome::NeedsBackup),
            Err(error) => return Err(error.into()),
        };
        let Some((records, mut draft)) = receive(&summary, pieces).await? else {
            return Ok(Outcome::NeedsBackup);
        };
        if std::mem::replace(&mut chain.was_interrupted, true) {
            chain.find_spare(self.place).await?;
        }
        draft.reduce_by(&chain.index);
        draft.offer_from(&chain.spare);
        let mut index = draft.index;
        let copier = Copier {
            place: self.place,
            files: Arc::new(self.files.clone()),
            cipher: self.place.cipher_of(&chain.base)?,
            folder: chain.base.folder(),
            progress: self.job.progress,
            first_failure: Default::default(),
            // Random numbers keep a step from replacing a bundle, even if two followers run by mistake.
            next_bundle: (rand::random::<u64>() as usize / 2).into(),
        };
        let copied = copier.copy(&mut index).await?;
        if !copied.unreadable.is_empty() && self.is_patient() {
            return Err(Error::NotMoved(format!(
                "the source cannot deliver a block: {}",
                copied.why
            )));
        }
        if !copied.unreadable.is_empty() || !copied.gone.is_empty() && is_last {
            // Only a whole backup can name the files that it lacks.
            return Ok(Outcome::NeedsBackup);
        }
        if !copied.gone.is_empty() {
            return Ok(Outcome::Overtaken);
        }
        index.drop_unused_bundles();
        let name = StepName {
            log_index: summary.log_index,
            since: chain.log_index,
            name: name_at(summary.time_ms),
        };
        let head = Head {
            since_hash: chain.whole_hash.clone(),
            whole_hash: digits(&summary.whole_hash),
            hash_change: digits(&summary.hash_change),
            files: summary.files,
            file_bytes: summary.bytes,
            members: summary
                .members
                .into_iter()
                .map(|it| (it.name, it.raft_addr))
                .collect(),
            copied_bytes: copied.bytes,
            copied_blocks: copied.blocks,
        };
        chain.bytes += self
            .place
            .put_step(&chain.base, &name, &head, &index, records)
            .await?;
        chain.index.merge(index);
        chain.log_index = name.log_index;
        chain.whole_hash = head.whole_hash;
        chain.steps.push(name);
        chain.was_interrupted = false;
        Ok(Outcome::Stored)
    }
}

/// Receives the changed records and the list of their blocks. Returns `None` if they are too many for a step.
async fn receive(summary: &StateSummary, mut pieces: StatePieces) -> Result<Option<(Vec<u8>, Draft)>> {
    let damaged = |what: String| Error::NotMoved(format!("a step has arrived damaged: {what}"));
    let mut records = Vec::new();
    let mut draft = Draft::default();
    let mut reader = Reader::default();
    while let Some((piece, blocks)) = pieces.try_next().await? {
        reader.read(&piece).map_err(damaged)?;
        blocks.iter().for_each(|block| draft.add(block));
        records.extend_from_slice(&piece);
        if records.len() > MAX_STEP_BYTES {
            return Ok(None);
        }
    }
    if reader.end().map_err(damaged)?.hash.to_bytes()[..] != summary.hash {
        return Err(damaged(format!("its hash is not that of {}", summary.node)));
    }
    Ok(Some((records, draft)))
}

impl Chain {
    /// Continues after `last`, which is a follower's backup or a step.
    fn new(mut index: Index, last: &Manifest) -> Chain {
        index.drop_unused_bundles();
        Chain {
            steps: last
                .step
                .as_ref()
                .map(|step| step.way.clone())
                .unwrap_or_default(),
            search_at: Instant::now(),
            base: last.base().clone(),
            log_index: last.log_index,
            whole_hash: last
                .followed
                .as_ref()
                .map(|it| it.whole_hash.clone())
                .unwrap_or_default(),
            bytes: last.bytes - last.base().bytes,
            index,
            spare: Index::default(),
            was_interrupted: true,
        }
    }

    /// Returns whether the manifest of the backup also describes a step with this `summary`.
    fn can_take(&self, summary: &StateSummary) -> bool {
        summary.cluster_id == self.base.cluster
            && summary.format == self.base.format
            && summary.log_index > self.log_index
    }

    /// Returns an object that a restore of the last step needs, and that the backup location lacks. Returns `None` at
    /// once unless a search is due.
    async fn find_deleted(&mut self, place: &BackupLocation) -> Result<Option<String>> {
        let began = Instant::now();
        if began < self.search_at {
            return Ok(None);
        }
        let own = self.base.folder();
        let mut stored = place.objects(folder(&own)).await?;
        stored.extend(place.objects(&steps_folder(&self.base.name)).await?);
        let steps = self.steps.iter().map(|step| step.object(&self.base.name));
        let bundles = self.index.bundles.iter().map(|(name, _)| name.clone());
        let mut needed = steps
            .chain(bundles)
            .chain([self.base.state(), format!("{own}/index")]);
        let deleted = needed.find(|object| !stored.contains_key(object));
        self.search_at = began + (began.elapsed() * SEARCH_REST.0).min(SEARCH_REST.1);
        Ok(deleted)
    }

    /// Reads the headers of the bundles in the backup's folder that no step lists.
    async fn find_spare(&mut self, place: &BackupLocation) -> Result<()> {
        let mut unlisted = HashSet::<String>::from_iter(
            place
                .objects(&self.base.folder())
                .await?
                .into_keys()
                .filter(|it| is_bundle(it)),
        );
        for (name, _) in self.index.bundles.iter().chain(&self.spare.bundles) {
            unlisted.remove(name);
        }
        let cipher = place.cipher_of(&self.base)?;
        for name in unlisted {
            if let Ok((header, size)) = place.header(&cipher, &name).await? {
                let entries = header
                    .blocks(size)
                    .map(|block| IndexEntry {
                        block: *block,
                        bundle: 0,
                    })
                    .collect();
                self.spare.merge(Index {
                    bundles: vec![(name, size)],
                    entries,
                });
            }
        }
        Ok(())
    }
}
