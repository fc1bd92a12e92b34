//! The operator's webhooks, and how an event gets there.
//!
//! Invariant: only this file gives an address. No URL, token or answer reaches a log or a client.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use minfs_client::proto::object_keys::is_bucket_name;
use minfs_daemon::metrics::Labeled;
use minfs_daemon::metrics::prometheus_client::metrics::counter::ConstCounter;
use minfs_daemon::metrics::prometheus_client::metrics::gauge::ConstGauge;
use minfs_daemon::metrics::prometheus_client::registry::{Registry, Unit};
use minfs_daemon::outbound;
use minfs_daemon::yaml::{self, Secret};
use serde::Deserialize;

use crate::store::clock::now_ms;

/// How long a receiver may take.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The pause after a failure doubles from the first to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(deserialize_with = "yaml::or_empty")]
    targets: BTreeMap<String, Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    url: String,
    buckets: Vec<String>,
    token_file: Option<PathBuf>,
    token_env: Option<String>,
    ca_file: Option<PathBuf>,
}

/// The webhooks to which buckets can send events. The default has none.
#[derive(Default)]
pub struct Webhooks(Vec<Target>);

impl std::fmt::Debug for Webhooks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.iter().map(|it| &it.name)).finish()
    }
}

pub(crate) struct Target {
    pub(crate) name: String,
    url: reqwest::Url,
    /// Names, or their beginnings with `*`.
    buckets: Vec<String>,
    token: Option<Secret>,
    http: outbound::Http,
    sent: AtomicU64,
    failed: AtomicU64,
    /// When events were last lost, in Unix seconds.
    pub(crate) lost: AtomicU64,
    /// Since when no event has got through.
    stuck: Mutex<Option<Instant>>,
}

impl Webhooks {
    /// Reads and checks the operator's file.
    ///
    /// # Errors
    /// The message names the file and the target.
    pub fn read(path: &Path) -> Result<Self, String> {
        let (File { targets }, document) = yaml::read(path)?;
        let target = |(name, entry): (String, Entry)| {
            Target::new(path, &name, entry).map_err(|why| {
                let why = document.with_line(&format!("targets.{name}"), &why);
                format!("{}: the target {name:?}: {why}", path.display())
            })
        };
        targets
            .into_iter()
            .map(target)
            .collect::<Result<_, _>>()
            .map(Self)
    }

    /// The tokens and the files of CAs that cannot be read now. The events of these targets wait.
    pub fn problems(&self) -> Vec<String> {
        let problem = |target: &Target| {
            let token = target.token.as_ref().and_then(|token| token.read().err());
            let why = token.or(target.http.client().err())?;
            Some(format!("the webhook {} gets no events: {why}", target.name))
        };
        self.0.iter().filter_map(problem).collect()
    }

    pub(crate) fn all(&self) -> &[Target] {
        &self.0
    }

    /// Whether `bucket` may send to the target with this name.
    pub(crate) fn allow(&self, name: &str, bucket: &str) -> bool {
        self.0
            .iter()
            .any(|target| target.name == name && target.takes(bucket))
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let each = || {
            self.0
                .iter()
                .map(|target| (vec![("target", target.name.clone())], target))
        };
        let counters = |of: fn(&Target) -> &AtomicU64| {
            Labeled::from_iter(
                each().map(|(labels, it)| (labels, ConstCounter::new(of(it).load(Ordering::Relaxed)))),
            )
        };
        let gauges = |of: fn(&Target) -> f64| {
            Labeled::from_iter(each().map(|(labels, it)| (labels, ConstGauge::new(of(it)))))
        };
        registry.register(
            "s3_events_sent",
            "Events that a webhook has taken",
            counters(|it| &it.sent),
        );
        registry.register(
            "s3_event_failures",
            "Attempts to send an event that have failed",
            counters(|it| &it.failed),
        );
        let stuck = gauges(|it| it.stuck().map_or(0.0, |since| since.elapsed().as_secs_f64()));
        let help = "For how long the events for a webhook have not got through; 0 if they do";
        registry.register_with_unit("s3_events_stuck", help, Unit::Seconds, stuck);
        let lost = gauges(|it| it.lost.load(Ordering::Relaxed) as f64);
        let help = "When events for a webhook were last lost, as a Unix time; 0 if none were";
        registry.register_with_unit("s3_events_lost_timestamp", help, Unit::Seconds, lost);
    }
}

impl Target {
    fn new(path: &Path, name: &str, entry: Entry) -> Result<Self, String> {
        if !is_bucket_name(name) {
            return Err("its name must have only letters, digits, -, _ and .".to_owned());
        }
        let url = outbound::url(&entry.url).map_err(|why| format!("url {why}"))?;
        let is_valid = |it: &String| it == "*" || is_bucket_name(it.strip_suffix('*').unwrap_or(it));
        if entry.buckets.is_empty() || !entry.buckets.iter().all(is_valid) {
            return Err("buckets must list names of buckets, or their beginnings with *".to_owned());
        }
        let ca_file = entry.ca_file.map(|file| yaml::beside(path, &file));
        Ok(Target {
            name: name.to_owned(),
            token: Secret::of(
                path,
                "token",
                entry.token_file.as_deref(),
                entry.token_env.as_deref(),
            )?,
            http: outbound::Http::new(&url, ca_file, TIMEOUT),
            url,
            buckets: entry.buckets,
            sent: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            lost: AtomicU64::new(0),
            stuck: Mutex::default(),
        })
    }

    pub(crate) fn takes(&self, bucket: &str) -> bool {
        let names = |it: &String| {
            it.strip_suffix('*')
                .map_or(it == bucket, |start| bucket.starts_with(start))
        };
        is_bucket_name(bucket) && self.buckets.iter().any(names)
    }

    fn stuck(&self) -> MutexGuard<'_, Option<Instant>> {
        self.stuck.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Only the first failure in a row is logged.
    pub(crate) fn note_failure(&self, why: &str) {
        let mut stuck = self.stuck();
        if stuck.is_none() {
            log::warn!("events for {} wait: {}", self.name, why.escape_debug());
            *stuck = Some(Instant::now());
        }
    }

    /// Nothing waits any more, at least not in this gateway.
    pub(crate) fn note_progress(&self) {
        if let Some(since) = self.stuck().take() {
            log::info!(
                "events for {} have waited for {} s",
                self.name,
                since.elapsed().as_secs()
            );
        }
    }

    pub(crate) fn note_loss(&self, bucket: &str, why: &str) {
        log::error!(
            "{} may have missed removals in the bucket {bucket}: {}",
            self.name,
            why.escape_debug()
        );
        self.lost.store(now_ms().unsigned_abs() / 1000, Ordering::Relaxed);
    }

    /// Returns when the receiver has taken it.
    pub(crate) async fn deliver(&self, message: bytes::Bytes) {
        let mut pause = PAUSES.0;
        while let Err(why) = self.post(message.clone()).await {
            self.failed.fetch_add(1, Ordering::Relaxed);
            self.note_failure(&why);
            tokio::time::sleep(pause).await;
            pause = (2 * pause).min(PAUSES.1);
        }
        self.sent.fetch_add(1, Ordering::Relaxed);
    }

    async fn post(&self, message: bytes::Bytes) -> Result<(), String> {
        let mut request = self
            .http
            .client()?
            .post(self.url.clone())
            .header("content-type", "application/json");
        if let Some(token) = self.token.as_ref().map(Secret::read).transpose()? {
            // As in MinIO, a token with a space brings its own scheme.
            request = match token.contains(' ') {
                true => request.header("authorization", token),
                false => request.bearer_auth(token),
            };
        }
        let mut answer = request.body(message).send().await.map_err(outbound::cause)?;
        // The connection can be used again if a short answer is read to its end.
        if answer.content_length().is_some_and(|length| length < 4096) {
            while let Ok(Some(_)) = answer.chunk().await {}
        }
        match answer.status() {
            status if status.is_success() => Ok(()),
            status => Err(format!("it answers {status}")),
        }
    }
}
