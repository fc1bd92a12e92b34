//! Tells webhooks of changed objects, whichever door has changed them. `docs/decisions/0048-events.md` has the reasons.
//!
//! No queue is stored. The cluster's history is the record, and each target has a cursor in it. Of all gateways, the one with the
//! lock on `ROOT/.minfs-events/.lock` sends.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `pace`: how many requests a receiver gets at once
//! 2. `outbox`: the events that have not arrived, and their retries
//! 3. `targets`: the operator's webhooks, and how an event gets there
//! 4. `rules`: which events a bucket sends
//! 5. `changes`: which keys have changed since a stamp
//! 6. `message`: an event in the format of AWS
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
use minfs_client::proto::object_keys::is_bucket_name;
use minfs_client::proto::v1::{Handle, Lease, Lock, LockMode, Time, lease};
use minfs_client::{Client, Error, Kind, Operation, Outcome, Result};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use self::sender::Sender;
pub use self::sender::may_be_partial;
use self::targets::Webhooks;
use crate::store::delete::EVENTS;
use crate::store::session::Session;

/// How often a gateway that does not send asks for the lock. Each time is a log entry.
const ASK_EVERY: Duration = Duration::from_secs(3);

/// How often the rules of all buckets are compared with the targets.
const CHECK_EVERY: Duration = Duration::from_secs(60);

/// How long a gateway that stops tries to store its cursors and to give the lock back.
const STOP_WITHIN: Duration = Duration::from_secs(2);

/// The task that sends, or waits to.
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
    let (of_check, checked) = (session.clone(), webhooks.clone());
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

/// Looks for rules whose events go nowhere, again and again. An operator may have renamed their target, or taken their bucket from it.
async fn check_rules(session: &Session, webhooks: &Webhooks) {
    // A mount that writes in the root need not be disturbed for this.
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
        // Once the operator has mended it, the problem should not stay for long.
        let pause = if orphans.is_empty() {
            CHECK_EVERY
        } else {
            ASK_EVERY
        };
        webhooks.set_orphans(orphans);
        sleep(pause.max(100 * began.elapsed())).await;
    }
}

/// Waits for the lock, and sends until it is lost.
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
        // If somebody deletes the file, the next gateway locks a new one.
        while !client
            .find(&path)
            .await
            .is_ok_and(|found| found.is_none_or(|file| file.inode != inode))
        {
            // The servers keep deleted files for a session, until it says that it has none of them open.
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

/// Creates the file if it is missing.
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
