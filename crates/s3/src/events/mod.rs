//! Tells webhooks of changed objects, whichever door has changed them. `docs/decisions/0048-events.md` has the reasons.
//!
//! There is no queue. The cluster's history is the record, and each target has a cursor in it. Of all gateways, the one with the
//! lock on `ROOT/.minfs-events/.lock` sends.
//!
//! A module imports only modules before it in this list.
//!
//! 1. `targets`: the operator's webhooks, and how an event gets there
//! 2. `rules`: which events a bucket sends
//! 3. `changes`: which keys have changed since a stamp
//! 4. `message`: an event in the format of AWS
//! 5. `sender`: follows the changes for one target

mod changes;
mod message;
pub(crate) mod rules;
mod sender;
pub(crate) mod targets;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use minfs_client::proto::v1::{Handle, Lease, Lock, LockMode, Time, lease};
use minfs_client::{Client, Error, Kind, Operation, Outcome, Result};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use self::sender::Sender;
use self::targets::Webhooks;
use crate::store::delete::EVENTS;
use crate::store::session::Session;

/// How often a gateway that does not send asks for the lock. Each time is a log entry.
const ASK_EVERY: Duration = Duration::from_secs(3);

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
