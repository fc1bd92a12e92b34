//! Bucket notifications: sends an event to a webhook (a *target*) when an object changes, whether the change came
//! through S3, a mount or any other interface. The gateway calls `run` when it starts. Begin reading in `sender`.
//!
//! # How events are delivered
//!
//! A queue in the gateway would miss the changes of other clients, and a queue in the cluster would grow while a
//! receiver is down. So no queue is stored. The cluster's history already contains the last change of each key, with
//! its *stamp* (its position in the order of all changes). Each target only needs a *cursor*: the stamp up to which all
//! events have been delivered. Only the gateway that holds the lock on `ROOT/.minfs-events/.lock` sends events. For
//! each target, it watches the changes after the cursor, and puts their events into an outbox in memory, which retries
//! each event separately.
//!
//! ```text
//! stamp  change    event
//! 101    put a     delivered
//! 102    put b     failed, and waits for a retry
//! 103    put c     delivered
//! ```
//!
//! Here the stored cursor must stay below 102. If the gateway crashes, another one takes the lock, resumes at the
//! cursor, and sends `b`, and also `c` a second time. If `b` has been deleted in the meantime, it sends only that
//! removal. If the receiver keeps refusing `b`, that event is stored beside the cursor, so that the cursor can move
//! past it.
//!
//! Invariant: the last state of each changed key is delivered at least once, or the gateway reports a possible loss
//! (for example, when the history has expired). The trade-off is that events can be repeated, quick changes of one key
//! are merged, and a copy looks like a put. See also `docs/decisions/0048-events.md`.
//!
//! # Modules
//!
//! A module imports only modules before it in this list.
//!
//! 1. `pace`: limits the number of concurrent requests to a receiver
//! 2. `outbox`: holds the undelivered events, and retries them
//! 3. `targets`: the webhooks that the operator has configured, and the HTTP requests to them
//! 4. `rules`: the rules that select which events a bucket sends
//! 5. `changes`: finds the last change of each key in the history
//! 6. `message`: formats an event as AWS does
//! 7. `sender`: follows the changes for one target

mod changes;
mod message;
mod outbox;
mod pace;
pub(crate) mod rules;
mod sender;
pub(crate) mod targets;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use minfs_client::proto::objects::object_keys::is_bucket_name;
use minfs_client::proto::v1::{Handle, Lease, Lock, LockMode, Time, lease};
use minfs_client::{Client, Error, Kind, Operation, Outcome, Result};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use self::sender::Sender;
pub use self::sender::may_be_partial;
use self::targets::Webhooks;
use crate::store::changes::delete::EVENTS;
use crate::store::session::Session;

/// How often a standby gateway tries to take the file lock that makes it the sender of events. Each attempt costs one
/// Raft log entry.
const ASK_EVERY: Duration = Duration::from_secs(3);

/// How often the gateway checks that the rules of all buckets name targets that accept those buckets.
const CHECK_EVERY: Duration = Duration::from_mins(1);

/// How long a stopping gateway tries to store how far it has delivered events (its cursors), and to release the
/// sender's file lock.
const STOP_WITHIN: Duration = Duration::from_secs(2);

/// A handle to the background task that sends events, or waits for the lock in order to send them.
pub(crate) struct Running(watch::Sender<bool>, JoinHandle<()>);

impl Running {
    pub(crate) async fn stop(mut self) {
        self.0.send_replace(true);
        let _ = timeout(STOP_WITHIN, &mut self.1).await;
        self.1.abort();
    }
}

pub(crate) fn run(session: Session, webhooks: Arc<Webhooks>, region: String) -> Running {
    let (stop, mut stopped) = watch::channel(false);
    let of_check = session.clone();
    let checked = webhooks.clone();
    let mut check_ends = stopped.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = check_rules(&of_check, &checked) => {}
            _ = check_ends.wait_for(|it| *it) => {}
        }
    });
    let task = tokio::spawn(async move {
        let directory = session.bucket_path(EVENTS);
        while !webhooks.all().is_empty() && !*stopped.borrow() {
            let senders = webhooks
                .all()
                .iter()
                .map(|target| Sender::new(&session, target, &directory, &region));
            if let Err(error) = take_turn(session.client(), &directory, senders.collect(), &mut stopped).await
            {
                webhooks
                    .all()
                    .iter()
                    .for_each(|target| target.note_failure(&error.to_string()));
                sleep(ASK_EVERY).await;
            }
        }
    });
    Running(stop, task)
}

/// Periodically looks for rules whose events no target accepts. This happens when an operator renames a target, or
/// removes the bucket from the target's list of buckets.
async fn check_rules(session: &Session, webhooks: &Webhooks) {
    // A slightly stale listing is good enough here, and it does not interrupt a mount that writes in the root
    // directory.
    let client = session.client().lagging();
    loop {
        let began = Instant::now();
        let Ok(nodes) = client.list(&session.store.root).await else {
            sleep(ASK_EVERY).await;
            continue;
        };
        let mut orphans = BTreeMap::<String, Vec<String>>::new();
        for bucket in nodes
            .iter()
            .filter(|it| it.kind() == Kind::Directory && is_bucket_name(&it.name))
        {
            let targets =
                BTreeSet::from_iter(rules::of(bucket).iter().map(|rule| rule.target_name().to_owned()));
            for target in targets.into_iter().filter(|it| !webhooks.allow(it, &bucket.name)) {
                orphans.entry(target).or_default().push(bucket.name.clone());
            }
        }
        // Check more often while a problem is reported, so that the report disappears soon after the operator has fixed
        // it.
        let pause = if orphans.is_empty() {
            CHECK_EVERY
        } else {
            ASK_EVERY
        };
        webhooks.set_orphans(orphans);
        sleep(pause.max(100 * began.elapsed())).await;
    }
}

/// Waits for the file lock that lets only one gateway send events. Then sends events until the lock is lost or the
/// gateway stops.
async fn take_turn(
    client: &Client,
    directory: &str,
    mut senders: Vec<Sender<'_>>,
    stopped: &mut watch::Receiver<bool>,
) -> Result<()> {
    let path = format!("{directory}/.lock");
    let inode = file_at(client, &path).await?.inode;
    let session = minfs_client::Session::open(client).await?;
    senders.iter().for_each(|sender| sender.target.note_progress());
    let action = Some(lease::Action::Describe("an S3 gateway with webhooks".to_owned()));
    session.tell(Operation::Lease(Lease { action }));
    let lock = Operation::Lock(Lock {
        file: Some(Handle {
            target: Some(path.as_str().into()),
            inode,
        }),
        mode: LockMode::Exclusive.into(),
        flock: true,
        ..Lock::default()
    });
    let send = async {
        while let Outcome::LockConflict(_) = session.change(lock.clone(), Time::default()).await? {
            sleep(ASK_EVERY).await;
        }
        log::info!("this gateway sends the events");
        join_all(senders.iter_mut().map(Sender::run)).await;
        Ok(())
    };
    let keep = async {
        // Stop sending if the lock file is deleted or replaced, because another gateway can then lock a new file.
        while !client
            .find(&path)
            .await
            .is_ok_and(|found| found.is_none_or(|file| file.inode != inode))
        {
            // The MetaServers keep deleted files until each session has confirmed that it does not have them open.
            // Confirm that here.
            session.acknowledge(Instant::now());
            sleep(Duration::from_secs(1)).await;
        }
    };
    let ended = tokio::select! {
        ended = send => ended,
        () = keep => Ok(()),
        () = session.ended() => Ok(()),
        _ = stopped.wait_for(|it| *it) => Ok(()),
    };
    join_all(senders.iter_mut().map(Sender::finish)).await;
    session.close().await;
    ended
}

/// Returns the file at `path`. Creates the file and its parent directories if they are missing.
async fn file_at(client: &Client, path: &str) -> Result<minfs_client::Node> {
    if let Some(file) = client.find(path).await? {
        return Ok(file);
    }
    client
        .create_with_parents(path.rsplit_once('/').unwrap_or_default().0)
        .await?;
    match client.create(path, Kind::File).await {
        Ok(()) | Err(Error::AlreadyExists(_)) => client.stat_link(path).await,
        Err(error) => Err(error),
    }
}
