//! Reads the webhooks that the operator has configured, and posts events to them.
//!
//! Invariant: the address of a request comes only from the operator's configuration, which this module reads. No URL,
//! token or response body appears in a log or is shown to a client.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use minfs_client::proto::admin::Webhook;
use minfs_client::proto::objects::object_keys::is_bucket_name;
use minfs_daemon::observability::metrics::Labeled;
use minfs_daemon::observability::metrics::prometheus_client::metrics::counter::ConstCounter;
use minfs_daemon::observability::metrics::prometheus_client::metrics::gauge::ConstGauge;
use minfs_daemon::observability::metrics::prometheus_client::registry::{Registry, Unit};
use minfs_daemon::outbound;
use minfs_daemon::settings::yaml::{self, Secret};
use serde::Deserialize;

use crate::events::outbox::{Outbox, Receiver};
use crate::events::pace::DeliveryFailure;
use crate::store::clock::now_ms;

/// The default timeout of the HTTP client. Each request sets its own, shorter timeout.
const LONGEST_REQUEST: Duration = Duration::from_hours(1);

/// The maximum number of unusable webhook names that the gateway reports. A name is unusable if a bucket's rule refers
/// to it, but the webhooks file does not allow it for that bucket.
const MAX_ORPHANS: usize = 32;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(deserialize_with = "yaml::or_empty")]
    targets: BTreeMap<String, WebhookConfig>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WebhookConfig {
    url: String,
    buckets: Vec<String>,
    token_file: Option<PathBuf>,
    token_env: Option<String>,
    ca_file: Option<PathBuf>,
}

/// The webhooks to which buckets can send events. The default has none.
#[derive(Default)]
pub struct Webhooks {
    targets: Vec<Target>,
    /// Maps a target name to the buckets whose rules use it although that target is missing or does not accept them.
    orphans: Mutex<BTreeMap<String, Vec<String>>>,
}

impl std::fmt::Debug for Webhooks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list()
            .entries(self.targets.iter().map(|it| &it.name))
            .finish()
    }
}

pub(crate) struct Target {
    pub(crate) name: String,
    url: reqwest::Url,
    /// The buckets that may send to this target: exact names, or prefixes followed by `*`.
    buckets: Vec<String>,
    token: Option<Secret>,
    http: outbound::Http,
    sent: AtomicU64,
    failed: AtomicU64,
    /// When events were last lost, in Unix seconds.
    pub(crate) lost: AtomicU64,
    /// The time since which reading the cluster's changes has been failing.
    stuck: Mutex<Option<Instant>>,
    /// Whether the receiver was unavailable at the last request. Only the first of several consecutive failures is
    /// logged.
    is_away: AtomicBool,
    pub(crate) outbox: Outbox,
}

/// Returns whether `buckets`, which are exact names or prefixes followed by `*`, include `bucket`.
pub(crate) fn is_listed(bucket: &str, buckets: &[String]) -> bool {
    let names = |it: &String| {
        it.strip_suffix('*')
            .map_or(it == bucket, |start| bucket.starts_with(start))
    };
    is_bucket_name(bucket) && buckets.iter().any(names)
}

impl Webhooks {
    /// Reads and validates the operator's webhooks file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid. The message names the file and the invalid target.
    pub fn read(path: &Path) -> Result<Self, String> {
        let (File { targets }, document) = yaml::read(path)?;
        let target = |(name, entry): (String, WebhookConfig)| {
            Target::new(path, &name, entry).map_err(|why| {
                let why = document.with_line(&format!("targets.{name}"), &why);
                format!("{}: the target {name:?}: {why}", path.display())
            })
        };
        targets
            .into_iter()
            .map(target)
            .collect::<Result<_, _>>()
            .map(|targets| Self {
                targets,
                orphans: Mutex::default(),
            })
    }

    /// Returns a message for each target whose token or CA file cannot be read at the moment. The events for such a
    /// target wait. Also returns messages about the rules whose events no target accepts.
    pub fn problems(&self) -> Vec<String> {
        let problem = |target: &Target| {
            let token = target.token.as_ref().and_then(|token| token.read().err());
            let why = token.or(target.http.client().err())?;
            Some(format!("the webhook {} gets no events: {why}", target.name))
        };
        let orphan = |(target, buckets): (&String, &Vec<String>)| {
            let first = buckets.first().map_or("", String::as_str);
            let others = buckets.len().saturating_sub(1);
            let others = if others > 0 {
                format!(" and of {others} more")
            } else {
                String::new()
            };
            format!(
                "the events of the bucket {first}{others} go nowhere: --webhooks has no target {target:.80} that takes them"
            )
        };
        self.targets
            .iter()
            .filter_map(problem)
            .chain(self.orphans().iter().map(orphan))
            .collect()
    }

    /// Returns the name and the buckets of each target, with which a setup file is checked.
    pub fn described(&self) -> Vec<Webhook> {
        let describe = |target: &Target| Webhook {
            name: target.name.clone(),
            buckets: target.buckets.clone(),
        };
        self.targets.iter().map(describe).collect()
    }

    fn orphans(&self) -> MutexGuard<'_, BTreeMap<String, Vec<String>>> {
        self.orphans.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_orphans(&self, orphans: BTreeMap<String, Vec<String>>) {
        *self.orphans() = orphans.into_iter().take(MAX_ORPHANS).collect();
    }

    pub(crate) fn all(&self) -> &[Target] {
        &self.targets
    }

    /// Whether `bucket` may send to the target with this name.
    pub(crate) fn allow(&self, name: &str, bucket: &str) -> bool {
        self.targets
            .iter()
            .any(|target| target.name == name && target.takes(bucket))
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let each = || {
            self.targets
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
            "Events that a webhook has accepted",
            counters(|it| &it.sent),
        );
        registry.register(
            "s3_event_failures",
            "Attempts to send an event that have failed",
            counters(|it| &it.failed),
        );
        let help = "Events that a webhook refuses, and that are tried again later";
        registry.register(
            "s3_events_refused",
            help,
            gauges(|it| it.outbox.failures().0 as f64),
        );
        let stuck = gauges(|it| {
            let unread = it.stuck().map(|since| since.elapsed()).unwrap_or_default();
            unread.max(it.outbox.failures().1).as_secs_f64()
        });
        let help = "How long the delivery of an event to a webhook has been failing; 0 if none fails";
        registry.register_with_unit("s3_events_stuck", help, Unit::Seconds, stuck);
        let lost = gauges(|it| it.lost.load(Ordering::Relaxed) as f64);
        let help = "When events for a webhook were last lost, as a Unix time; 0 if none were";
        registry.register_with_unit("s3_events_lost_timestamp", help, Unit::Seconds, lost);
    }
}

impl Target {
    fn new(path: &Path, name: &str, entry: WebhookConfig) -> Result<Self, String> {
        // Allow `_` anywhere, because MinIO uses `_` as the name of an unnamed target.
        if !is_bucket_name(&name.replace('_', "x")) {
            return Err(
                "its name must have only letters, digits, -, _ and ., and must not begin with - or ."
                    .to_owned(),
            );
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
            http: outbound::Http::new(&url, ca_file, LONGEST_REQUEST),
            url,
            buckets: entry.buckets,
            sent: AtomicU64::new(0),
            failed: AtomicU64::new(0),
            lost: AtomicU64::new(0),
            stuck: Mutex::default(),
            is_away: AtomicBool::new(false),
            outbox: Outbox::default(),
        })
    }

    pub(crate) fn takes(&self, bucket: &str) -> bool {
        is_listed(bucket, &self.buckets)
    }

    fn stuck(&self) -> MutexGuard<'_, Option<Instant>> {
        self.stuck.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the sender cannot make progress. Only the first of several consecutive failures is logged.
    pub(crate) fn note_failure(&self, why: &str) {
        let mut stuck = self.stuck();
        if stuck.is_none() {
            log::warn!("events for {} wait: {}", self.name, why.escape_debug());
            *stuck = Some(Instant::now());
        }
    }

    /// Records that the sender in this gateway is not stuck any more.
    pub(crate) fn note_progress(&self) {
        if let Some(since) = self.stuck().take() {
            log::info!(
                "events for {} have waited for {} s",
                self.name,
                since.elapsed().as_secs()
            );
        }
    }

    /// Logs a possible loss of events, and records its time. `what` describes the events, such as "removals in the
    /// bucket photos".
    pub(crate) fn note_loss(&self, what: &str, why: &str) {
        log::error!(
            "{} may have missed {}: {}",
            self.name,
            what.escape_debug(),
            why.escape_debug()
        );
        self.lost.store(now_ms().unsigned_abs() / 1000, Ordering::Relaxed);
    }

    async fn request(&self, message: bytes::Bytes, limit: Duration) -> Result<(), (DeliveryFailure, String)> {
        let away = |why| (DeliveryFailure::Unavailable(None), why);
        let request = self.http.client().map_err(away)?.post(self.url.clone());
        let mut request = request.timeout(limit).header("content-type", "application/json");
        if let Some(token) = self.token.as_ref().map(Secret::read).transpose().map_err(away)? {
            // As in MinIO, a token that contains a space is assumed to begin with its authentication scheme, such as
            // `Basic`.
            request = if token.contains(' ') {
                request.header("authorization", token.as_bytes())
            } else {
                request.bearer_auth(token)
            };
        }
        let mut answer = request.body(message).send().await.map_err(|error| {
            if error.is_timeout() {
                (
                    DeliveryFailure::TimedOut,
                    format!("it has not answered within {} s", limit.as_secs()),
                )
            } else {
                away(outbound::cause(error))
            }
        })?;
        // The connection can be used again if a short answer is read to its end.
        if answer.content_length().is_some_and(|length| length < 4096) {
            while let Ok(Some(_)) = answer.chunk().await {}
        }
        let trouble = match answer.status().as_u16() {
            200..300 => return Ok(()),
            408 | 429 | 502..=504 => {
                DeliveryFailure::Unavailable(answer.headers().get("retry-after").and_then(retry_after))
            }
            _ => DeliveryFailure::Refused,
        };
        Err((trouble, format!("it answers {}", answer.status())))
    }
}

/// Parses a `Retry-After` header, which contains either a number of seconds or a date.
fn retry_after(header: &http::HeaderValue) -> Option<Duration> {
    let text = header.to_str().ok()?.trim();
    let until_date = || {
        httpdate::parse_http_date(text)
            .ok()?
            .duration_since(SystemTime::now())
            .ok()
    };
    text.parse().map(Duration::from_secs).ok().or_else(until_date)
}

impl Receiver for Target {
    async fn post(&self, message: bytes::Bytes, limit: Duration) -> Result<(), (DeliveryFailure, String)> {
        let outcome = self.request(message, limit).await;
        let count = if outcome.is_ok() { &self.sent } else { &self.failed };
        count.fetch_add(1, Ordering::Relaxed);
        match &outcome {
            Ok(()) if self.is_away.swap(false, Ordering::Relaxed) => {
                log::info!("{} takes events again", self.name)
            }
            Ok(()) | Err((DeliveryFailure::Refused, _)) => {}
            Err(_) if self.is_away.swap(true, Ordering::Relaxed) => {}
            Err((_, why)) => log::warn!("events for {} wait: {}", self.name, why.escape_debug()),
        }
        outcome
    }

    fn name(&self) -> &str {
        &self.name
    }
}
