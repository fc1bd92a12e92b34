//! Walks two trees side by side, and makes one like the other. That is a restore, or a copy if the other does not exist.
//!
//! No content moves. What a restore replaces or deletes goes to the past, so it can be undone.

use minfs_client::proto::object_keys::UPLOADS;
use minfs_client::proto::v1::{Copy, Delete, SetAttributes};
use minfs_client::{AttributeChange, Client, Error, Kind, Moment, Operation};

use crate::listing::{Listing, Next, Pair, Since, is_folder};
use crate::place::Place;

/// The names that a walk asks for at once, and the changes of one request.
const BATCH: u32 = 500;

/// One name of a [`Walk`].
pub(crate) struct Step {
    pub from: Place,
    pub to: Option<Place>,
    pub pair: Pair,
}

/// A folder comes before its content. One that exists only at the second place comes without.
pub(crate) struct Walk {
    client: Client,
    first: Option<Step>,
    folders: Vec<(Place, Option<Place>, Listing)>,
}

impl Walk {
    /// `from` must exist.
    pub(crate) async fn new(client: &Client, from: Place, to: Option<Place>) -> Result<Walk, Error> {
        let then = from.stat(client).await?;
        let now = match &to {
            Some(to) => to.find(client).await?,
            None => None,
        };
        Ok(Walk {
            client: client.clone(),
            first: Pair::of(Some(then), now).map(|pair| Step { from, to, pair }),
            folders: Vec::new(),
        })
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Step>, Error> {
        let mut step = self.first.take();
        while step.is_none()
            && let Some((from, to, listing)) = self.folders.last_mut()
        {
            match listing.next(None).await? {
                // The parts of multipart uploads belong to the S3 gateway.
                Next::Pair(pair) if pair.node().name == UPLOADS => (),
                Next::Pair(pair) => {
                    let name = &pair.node().name;
                    let (from, to) = (from.child(name), to.as_ref().map(|to| to.child(name)));
                    step = Some(Step {
                        from,
                        to,
                        pair: *pair,
                    });
                }
                Next::Late(_) | Next::End => drop(self.folders.pop()),
            }
        }
        if let Some(Step { from, to, pair }) = &step
            && pair.then().is_some_and(is_folder)
        {
            if let Some((_, _, above)) = self.folders.last_mut() {
                above.pause();
            }
            let there = to.clone().filter(|_| pair.now().is_some_and(is_folder));
            let listing = Listing::new(&self.client, [Some(from.clone()), there], "", BATCH);
            self.folders.push((from.clone(), to.clone(), listing));
        }
        Ok(step)
    }
}

/// What happens to names that only the second tree has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Added {
    Keep,
    Delete,
}

/// Makes `to` like `from`. It stops at the first request with a refused change.
pub(crate) async fn make_like(client: &Client, from: Place, to: Place, added: Added) -> Result<(), Error> {
    let mut walk = Walk::new(client, from, Some(to.clone())).await?;
    make_parents(client, &to).await?;
    let mut operations = Vec::new();
    while let Some(Step {
        from,
        to: Some(to),
        pair,
    }) = walk.next().await?
    {
        let target = || Some(to.path.as_str().into());
        let delete = || {
            Operation::Delete(Delete {
                target: target(),
                recursive: true,
            })
        };
        let copy = |replace| {
            Operation::Copy(Copy {
                from: Some(from.path.as_str().into()),
                at: from.at.number(),
                to: target(),
                replace,
            })
        };
        match &pair {
            _ if pair.since() == Since::Same => (),
            Pair::Now(_) => operations.extend((added == Added::Delete).then(delete)),
            Pair::Then(_) => operations.push(copy(false)),
            Pair::Both(then, now) if is_folder(then) != is_folder(now) => {
                // At once: if a link stayed, the content would go where that leads.
                send(client, &mut operations).await?;
                client.change_all(vec![delete(), copy(false)]).await?;
            }
            Pair::Both(then, _) if is_folder(then) => {
                operations.push(Operation::SetAttributes(SetAttributes {
                    target: target(),
                    attributes: Some(AttributeChange {
                        mode: Some(then.mode),
                        uid: Some(then.uid),
                        gid: Some(then.gid),
                        ..AttributeChange::default()
                    }),
                }))
            }
            Pair::Both(..) => operations.push(copy(true)),
        }
        if operations.len() >= BATCH as usize {
            send(client, &mut operations).await?;
        }
    }
    send(client, &mut operations).await
}

async fn send(client: &Client, operations: &mut Vec<Operation>) -> Result<(), Error> {
    if operations.is_empty() {
        return Ok(());
    }
    let results = client.change_each(std::mem::take(operations)).await?;
    results.into_iter().try_for_each(|result| result.map(drop))
}

/// Touches only the missing folders: the user may have no right to the others.
async fn make_parents(client: &Client, place: &Place) -> Result<(), Error> {
    let mut missing = Vec::new();
    for folder in place.ancestors().into_iter().rev() {
        if folder.find(client).await?.is_some() {
            break;
        }
        missing.push(folder);
    }
    for folder in missing.iter().rev() {
        client.create(folder.path.as_str(), Kind::Directory).await?;
    }
    Ok(())
}

/// A moment that shows the present near `place`, and no later change. It does not depend on this machine's clock.
pub(crate) async fn present_moment(client: &Client, place: &Place) -> Result<Moment, Error> {
    let last = match client.last_change(place.path.as_str()).await {
        Err(error) if error.is_user_mistake() => client.last_change(place.parent().path.as_str()).await,
        last => last,
    };
    Ok(Moment::of_change(
        last?.number().max(client.snapshots().await?.horizon),
    ))
}
