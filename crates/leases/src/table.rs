//! The MetaServers' rules for granting, recalling and revoking leases. Directories are inode numbers, and session 0
//! stands for any client without a session.
//!
//! Every request must be checked for conflicts, so the check has to be cheap, even for a rename that affects a whole
//! subtree. A session therefore has a `Lease` record not only for each leased directory, but also for each ancestor,
//! where it counts the leases below. For each kind of access ([`Need`]) that such a record blocks, there is an index
//! record, called an *obstacle*. For example, a write lease of session 7 on `/a/b` gives:
//!
//! ```text
//! directory  lease record            obstacles of session 7
//! /          no lease, writes = 1    Flush, Move
//! /a         no lease, writes = 1    Flush, Move
//! /a/b       write,    writes = 1    Read, Change, Flush, Move
//! ```
//!
//! Another client may create `/a/x`, because `/a` has no obstacle for `Change`. If it renames `/a`, [`in_the_way`]
//! finds the obstacle for `Move` with one lookup. [`recall`] then attaches a numbered `Recall` record to that obstacle,
//! and [`renewal`] tells the mount to give back `/a/b`. [`give_back`] lowers the counts, which removes the obstacles
//! and so completes the recall. The price is that taking or returning a lease writes a record for every ancestor.
//!
//! A recall also starts a *back-off*, during which no new conflicting lease is granted. Without it, the mount could
//! take the lease again before the waiting request is retried.
//!
//! Invariants:
//!
//! - A directory with a write lease has no other lease.
//! - A lease ends only when its holder gives it back, or when a recall of its session has been pending for longer than
//!   a term.
//! - A recall stays pending until none of its session's leases conflicts with it. Meanwhile no renewal of that session
//!   is granted.
//!
//! All functions fail only if the store cannot be read or written.

use std::collections::BTreeMap;

use crate::records::{
    ACCOUNT, Account, BACKOFF, Backoff, Key, LEASE, Lease, RECALL, Recall, Store, StoreMut, TOTAL, first_key,
    get, obstacle, put, rows,
};
use crate::{Manner, Mode, Need, Renewal, bookings, turns};

/// The inode number of the root directory.
pub const ROOT: u64 = 1;

/// A session gets no more leases once it has lease records for this many directories. The ancestors of leased
/// directories count, too.
pub const MAX_OF_SESSION: u64 = 8192;

/// The limit on the lease records of all sessions together. Each session may still have [`ALWAYS`] records when this
/// limit is reached, so that one user cannot lock out the others.
pub const MAX_OF_CLUSTER: u64 = 1 << 20;

/// The number of lease records that each session may have even when the cluster has reached [`MAX_OF_CLUSTER`].
pub const ALWAYS: u64 = 64;

/// The maximum depth of a leased directory. A deeper directory gets a lease only by being created under a write lease.
pub const MAX_DEPTH: usize = 64;

/// The maximum number of leases that one operation gives back.
pub const MAX_GIVEN_BACK: usize = 32;

/// The minimum and the maximum duration, in milliseconds, of the back-off in which a directory gets no new conflicting
/// lease after a recall. Within these bounds, the back-off lasts ten times as long as the recall took.
const BACKOFF_MS: (i64, i64) = (1000, 30_000);

/// A mount that asks for its turn with a write lease ignores a back-off that ends within this many milliseconds. A
/// longer back-off results from a slow recall, and blocks such requests, too.
const SHORT_BACKOFF_MS: i64 = 7000;

/// How long a change waits for a soft recall (a recall that never revokes the lease), in milliseconds. This is less
/// than the 4 s for which a request waits for leases in total.
pub const SOFT_MS: i64 = 3000;

/// How long a change of rights waits for a [`flush`], in milliseconds. Without this limit, a slow mount could prevent
/// the removal of its user's right.
pub const FLUSH_MS: i64 = 15_000;

/// The duration of the back-off that `flush` starts, in milliseconds. It is longer than the pause between two retries
/// of a client.
const FLUSH_BACKOFF_MS: i64 = 3000;

/// The number of slots for back-off records. A directory uses the slot `inode % SLOTS`, so the number of records is
/// bounded and they never need to be removed.
pub(crate) const SLOTS: u64 = 1 << 16;

/// The session that acts, and the leader's current time. The time only controls back-offs and waiting; consistency
/// never depends on it.
#[derive(Clone, Copy, Debug)]
pub struct By {
    /// The id of the session, or 0 for a client without a session.
    pub session: u64,
    /// The leader's clock, in Unix milliseconds.
    pub now_ms: i64,
}

/// The oldest pending recall of a session, with the facts that the `Watchdog` needs about that session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Standing {
    /// The session.
    pub session: u64,
    /// The number of the session's oldest pending recall.
    pub recall: u64,
    /// The number of the session's newest recall.
    pub last_recall: u64,
    /// Whether the session holds any read leases.
    pub has_reads: bool,
    /// Whether the session has ended.
    pub has_ended: bool,
    /// The number of the session's last request that applied a step. `standing` returns 0 here, and its caller fills in
    /// the value.
    pub progress: u64,
}

/// The leader's decision to take a session's leases away. It has no effect if the recall has been completed in the
/// meantime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revocation {
    /// The session.
    pub session: u64,
    /// The number of the recall that was not obeyed in time.
    pub recall: u64,
    /// If `true`, the session ends and loses all its leases. If `false`, it loses only its read leases.
    pub ends: bool,
}

/// Returns whether any lease in the whole cluster conflicts with this kind of access.
pub fn any<S: Store>(store: &S, need: Need) -> Result<bool, S::Error> {
    Ok(first_key(store, obstacle(need), 0)?.is_some())
}

fn is_foreign(holder: u64, need: Need, session: u64) -> bool {
    holder != session || need == Need::Flush
}

/// Returns a session whose leases conflict with the access that `session` needs in `directory`, if there is one.
pub fn in_the_way<S: Store>(
    store: &S,
    session: u64,
    (directory, need): (u64, Need),
) -> Result<Option<u64>, S::Error> {
    let need = match need {
        Need::Read if planted!(ReadersPassWriteLeases) => return Ok(None),
        Need::Move if planted!(MovesIgnoreLeasesBelow) => Need::Change,
        need => need,
    };
    // Two rows are enough, because at most one of them belongs to `session` itself.
    let holders = rows::<_, u64>(store, (obstacle(need), directory), 2)?.into_iter();
    Ok(holders
        .map(|(holder, _)| holder)
        .find(|holder| is_foreign(*holder, need, session)))
}

/// Returns the session-wide lease data of `session`, or default values if none is stored.
pub fn account<S: Store>(store: &S, session: u64) -> Result<Account, S::Error> {
    get(store, (ACCOUNT, session, 0))
}

/// Applies `change` to the account of a session and stores the result. Removes the account if the session has ended and
/// has no leases left.
pub fn change_account<S: StoreMut, R>(
    store: &mut S,
    session: u64,
    change: impl FnOnce(&mut Account) -> R,
) -> Result<R, S::Error> {
    let mut account = account(store, session)?;
    let key = (ACCOUNT, session, 0);
    let result = change(&mut account);
    if account.has_ended && account.directories == 0 {
        store.set(key, None)?;
    } else {
        put(store, key, &account)?;
    }
    Ok(result)
}

fn lease<S: Store>(store: &S, session: u64, directory: u64) -> Result<Lease, S::Error> {
    get(store, (LEASE, session, directory))
}

/// How many read leases and write leases a session has.
pub fn counts<S: Store>(store: &S, session: u64) -> Result<(u64, u64), S::Error> {
    let root = lease(store, session, ROOT)?;
    Ok((root.reads as u64, root.writes as u64))
}

/// Whether a session may get more leases.
pub fn has_room<S: Store>(store: &S, session: u64) -> Result<bool, S::Error> {
    let own = account(store, session)?.directories;
    Ok(own < ALWAYS || own < MAX_OF_SESSION && get::<_, u64>(store, (TOTAL, 0, 0))? < MAX_OF_CLUSTER)
}

/// Grants a session a lease on `way[0]`. The rest of `way` lists that directory's ancestors, up to the root. Returns
/// `None` if the request is declined.
///
/// Otherwise returns the access that the new lease needs, which the caller must still check. If another lease is
/// [`in_the_way`], the caller must revert this call and [`recall`] that lease.
pub fn take<S: StoreMut>(
    store: &mut S,
    by: By,
    generation: u64,
    way: &[u64],
    mode: Mode,
    manner: Manner,
) -> Result<Option<(u64, Need)>, S::Error> {
    let is_current = account(store, by.session)?.generation == generation;
    let Some(&directory) = way.first().filter(|_| is_current && way.len() <= MAX_DEPTH) else {
        return Ok(None);
    };
    let needed = match mode {
        Mode::Read => (directory, Need::Read),
        Mode::Write => (directory, Need::Change),
    };
    if !has_room(store, by.session)?
        || manner == Manner::IfFree && in_the_way(store, by.session, needed)?.is_some()
    {
        return Ok(None);
    }
    let mut new = Lease {
        mode: mode as i64,
        reads: (mode == Mode::Read).into(),
        writes: (mode == Mode::Write).into(),
        ..Lease::default()
    };
    for &directory in way {
        for need in Need::ALL.into_iter().filter(|need| new.blocks(*need)) {
            let passed_ms = match (manner, need) {
                (Manner::InTurn, Need::Read | Need::Change) => by.now_ms + SHORT_BACKOFF_MS,
                _ => i64::MIN,
            };
            let is_wanted = backoff(store, by, (directory, need))?
                .is_some_and(|it| it.except != by.session && it.until_ms > passed_ms);
            if is_wanted || get::<_, u64>(store, (obstacle(need), directory, by.session))? != 0 {
                return Ok(None);
            }
        }
        // The remaining directories are ancestors. They only count the new lease, and have none themselves.
        new.mode = 0;
    }
    if manner == Manner::InTurn && !turns::begin(store, by, directory)? {
        return Ok(None);
    }
    set_mode(store, by, way, Some(mode))?;
    Ok(Some(needed))
}

/// Grants a session the write lease on a directory that it has created under its write lease on `parent`.
pub fn inherit<S: StoreMut>(store: &mut S, by: By, directory: u64, parent: u64) -> Result<(), S::Error> {
    if lease(store, by.session, parent)?.is(Mode::Write) {
        set_mode(store, by, &[directory, parent], Some(Mode::Write))
    } else {
        Ok(())
    }
}

/// Ends the session's lease on `directory`, if it has one. With `keeps_reading`, the lease is only downgraded to a read
/// lease.
pub fn give_back<S: StoreMut>(
    store: &mut S,
    by: By,
    directory: u64,
    keeps_reading: bool,
) -> Result<(), S::Error> {
    match lease(store, by.session, directory)?.mode {
        0 => Ok(()),
        _ => set_mode(store, by, &[directory], keeps_reading.then_some(Mode::Read)),
    }
}

/// Updates a session's own leases after it has moved or deleted `directory`. `above` lists the new ancestors, or is
/// `None` after a deletion. Returns `false` if the leases cannot follow, so that the caller must recall them.
pub fn follow<S: StoreMut>(
    store: &mut S,
    by: By,
    directory: u64,
    above: Option<&[u64]>,
) -> Result<bool, S::Error> {
    if above.is_none() {
        give_back(store, by, directory, false)?;
    }
    let old = lease(store, by.session, directory)?;
    if !old.blocks(Need::Move) {
        return Ok(true);
    }
    // Only read leases can follow a move, because write leases may not be allowed at the new path.
    let Some(above @ [parent, ..]) = above.filter(|above| old.writes == 0 && above.len() < MAX_DEPTH) else {
        return Ok(false);
    };
    if !has_room(store, by.session)? {
        return Ok(false);
    }
    count(store, by, above, old.reads, 0)?;
    count(store, by, &[old.parent], -old.reads, 0)?;
    save(
        store,
        by,
        directory,
        old,
        Lease {
            parent: *parent,
            ..old
        },
    )?;
    Ok(true)
}

/// Sets the session's lease on `way[0]`, and updates the counts of its ancestors. `way` may stop at any directory for
/// which the session already has a record, because records store their parent.
fn set_mode<S: StoreMut>(store: &mut S, by: By, way: &[u64], mode: Option<Mode>) -> Result<(), S::Error> {
    let old = lease(store, by.session, way[0])?;
    let more = |of| i64::from(mode == Some(of)) - i64::from(old.is(of));
    let reads = more(Mode::Read);
    let writes = more(Mode::Write);
    let new = Lease {
        parent: way.get(1).copied().unwrap_or(old.parent),
        mode: mode.map_or(0, |mode| mode as i64),
        reads: old.reads + reads,
        writes: old.writes + writes,
        ..old
    };
    save(store, by, way[0], old, new)?;
    match &way[1..] {
        [] => count(store, by, &[new.parent], reads, writes),
        above => count(store, by, above, reads, writes),
    }
}

/// Adds `reads` and `writes` to the lease counts of the directories in `way`, and of all their ancestors.
fn count<S: StoreMut>(store: &mut S, by: By, way: &[u64], reads: i64, writes: i64) -> Result<(), S::Error> {
    let mut way = way.iter().copied();
    let mut directory = way.next().unwrap_or(0);
    while directory != 0 {
        let old = lease(store, by.session, directory)?;
        let new = Lease {
            parent: way.next().unwrap_or(old.parent),
            reads: old.reads + reads,
            writes: old.writes + writes,
            ..old
        };
        save(store, by, directory, old, new)?;
        directory = new.parent;
    }
    Ok(())
}

/// Writes or removes a `Lease` record, and updates what depends on it: the session's quota booking, the index of
/// conflicting leases (obstacles), and the record counts.
fn save<S: StoreMut>(
    store: &mut S,
    by: By,
    directory: u64,
    old: Lease,
    mut new: Lease,
) -> Result<(), S::Error> {
    if old.has_booking && new.writes == 0 {
        new.has_booking = false;
        bookings::end(store, by.session, directory)?;
    }
    for need in Need::ALL {
        let key = (obstacle(need), directory, by.session);
        match (old.blocks(need), new.blocks(need)) {
            (false, true) => put(store, key, &0_u64)?,
            (true, false) => remove_obstacle(store, by, key, need)?,
            (false, false) | (true, true) => {}
        }
    }
    let key = (LEASE, by.session, directory);
    let exists = new.blocks(Need::Move);
    let more = i64::from(exists) - i64::from(old.blocks(Need::Move));
    if more != 0 {
        change_account(store, by.session, |it| {
            it.directories = it.directories.saturating_add_signed(more)
        })?;
        let total: u64 = get(store, (TOTAL, 0, 0))?;
        put(store, (TOTAL, 0, 0), &total.saturating_add_signed(more))?;
    }
    if exists {
        put(store, key, &new)
    } else {
        store.set(key, None)
    }
}

fn remove_obstacle<S: StoreMut>(store: &mut S, by: By, key: Key, need: Need) -> Result<(), S::Error> {
    let of_recall = (RECALL, by.session, get(store, key)?);
    store.set(key, None)?;
    if of_recall.2 != 0 {
        let Recall {
            directory, since_ms, ..
        } = get(store, of_recall)?;
        store.set(of_recall, None)?;
        // A flush does not extend the back-off. Otherwise a snapshot that waited for one slow mount would block write
        // leases in the whole cluster.
        if let Some(since_ms) = since_ms.filter(|_| need != Need::Flush) {
            let took = by.now_ms.saturating_sub(since_ms);
            let mut longer = backoff(store, by, (directory, need))?.unwrap_or_default();
            longer.until_ms =
                (longer.until_ms).max(by.now_ms + took.saturating_mul(10).clamp(BACKOFF_MS.0, BACKOFF_MS.1));
            put(store, slot((directory, need)), &longer)?;
            let others = rows::<_, u64>(store, (key.0, directory), 2)?;
            if need <= Need::Change && others.iter().all(|(_, recall)| *recall == 0) {
                turns::returned(store, by, directory, took)?;
            }
        }
    }
    Ok(())
}

fn slot((directory, need): (u64, Need)) -> Key {
    (BACKOFF, directory % SLOTS, need as u64)
}

/// Returns the active back-off, if any. A back-off that ends implausibly far in the future is ignored, because the
/// clock must have gone back since it was set.
fn backoff<S: Store>(store: &S, by: By, need: (u64, Need)) -> Result<Option<Backoff>, S::Error> {
    let found: Backoff = get(store, slot(need))?;
    let holds = (1..=2 * BACKOFF_MS.1).contains(&found.until_ms.saturating_sub(by.now_ms));
    Ok((holds && !planted!(NoBackoff)).then_some(found))
}

/// Recalls the leases that conflict with `need` in `directory`, and starts a back-off against new ones. A waiting
/// request repeats this call twice a second. Returns the number of lease holders that were examined.
pub fn recall<S: StoreMut>(store: &mut S, by: By, (directory, need): (u64, Need)) -> Result<usize, S::Error> {
    let before = backoff(store, by, (directory, need))?;
    let is_alone =
        matches!(need, Need::Change | Need::Move) && before.is_none_or(|it| it.except == by.session);
    let new = Backoff {
        until_ms: before.unwrap_or_default().until_ms.max(by.now_ms + BACKOFF_MS.0),
        except: if is_alone { by.session } else { 0 },
    };
    put(store, slot((directory, need)), &new)?;
    if need <= Need::Change {
        turns::recalled(store, by, directory)?;
    }
    let holders = rows::<_, u64>(store, (obstacle(need), directory), usize::MAX)?;
    for &(holder, number) in &holders {
        let of_recall = (RECALL, holder, number);
        let is_soft = number != 0
            && matches!(need, Need::Read | Need::Flush)
            && get::<_, Recall>(store, of_recall)?.is_soft;
        if is_soft {
            store.set(of_recall, None)?;
        }
        if (number == 0 || is_soft) && is_foreign(holder, need, by.session) {
            recall_from(store, holder, (directory, need), Some(by.now_ms), false)?;
        }
    }
    Ok(holders.len())
}

/// Returns whether a lease that conflicts with `need` is still worth waiting for: it has not been recalled yet, or was
/// recalled less than [`SOFT_MS`] ago.
pub fn may_return<S: Store>(
    store: &S,
    now_ms: i64,
    (directory, need): (u64, Need),
) -> Result<bool, S::Error> {
    for (holder, number) in rows::<_, u64>(store, (obstacle(need), directory), usize::MAX)? {
        let since_ms = get::<_, Recall>(store, (RECALL, holder, number))?.since_ms;
        if since_ms.is_none_or(|since_ms| (now_ms - since_ms).abs() < SOFT_MS) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Recalls the write leases that conflict with `need`, which is a read or a flush, and starts a back-off against new
/// ones. The recall is soft: a mount that does not answer keeps its leases and its session.
pub fn recall_softly<S: StoreMut>(store: &mut S, now_ms: i64, need: (u64, Need)) -> Result<(), S::Error> {
    let directory = need.0;
    let by = By { session: 0, now_ms };
    let mut longer = backoff(store, by, need)?.unwrap_or_default();
    longer.until_ms = longer.until_ms.max(now_ms + BACKOFF_MS.0);
    if need.1 == Need::Read {
        // The reader is a visitor, from whose back-off no mount is exempt.
        longer.except = 0;
        turns::recalled(store, by, directory)?;
    }
    put(store, slot(need), &longer)?;
    for (holder, number) in rows::<_, u64>(store, (obstacle(need.1), directory), usize::MAX)? {
        if number == 0 {
            recall_from(store, holder, need, Some(now_ms), true)?;
        }
    }
    Ok(())
}

/// Recalls the write leases of `sessions` at and below `directories`, and starts a back-off against new ones. A waiting
/// request repeats this call. Returns a directory to wait for, or `None` if no such lease is left or a recall has been
/// pending for [`FLUSH_MS`].
pub fn flush<S: StoreMut>(
    store: &mut S,
    now_ms: i64,
    sessions: &[u64],
    directories: &[u64],
) -> Result<Option<u64>, S::Error> {
    let mut leased = None;
    let need = Need::Flush;
    for &directory in directories {
        let holders = rows::<_, u64>(store, (obstacle(need), directory), usize::MAX)?;
        for (holder, number) in holders.into_iter().filter(|it| sessions.contains(&it.0)) {
            match get::<_, Recall>(store, (RECALL, holder, number))?.since_ms {
                // Use the absolute difference, so that a clock that has gone far back does not prolong the wait.
                Some(since_ms) if (now_ms - since_ms).abs() >= FLUSH_MS => return Ok(None),
                _ if number == 0 => recall_from(store, holder, (directory, need), Some(now_ms), false)?,
                _ => {}
            }
            leased = Some(directory);
        }
    }
    let until_ms = now_ms + FLUSH_BACKOFF_MS;
    let except = 0;
    for &directory in directories.iter().filter(|_| leased.is_some()) {
        put(store, slot((directory, need)), &Backoff { until_ms, except })?;
    }
    Ok(leased)
}

fn recall_from<S: StoreMut>(
    store: &mut S,
    holder: u64,
    (directory, need): (u64, Need),
    since_ms: Option<i64>,
    is_soft: bool,
) -> Result<(), S::Error> {
    let number = change_account(store, holder, |account| {
        account.recalls += 1;
        account.recalls
    })?;
    put(store, (obstacle(need), directory, holder), &number)?;
    let need = need as u32;
    put(
        store,
        (RECALL, holder, number),
        &Recall {
            directory,
            need,
            since_ms,
            is_soft,
        },
    )
}

/// Recalls all leases of a session.
pub fn recall_all<S: StoreMut>(store: &mut S, session: u64) -> Result<(), S::Error> {
    let is_new = get::<_, u64>(store, (obstacle(Need::Move), ROOT, session))? == 0;
    if is_new && lease(store, session, ROOT)?.blocks(Need::Move) {
        recall_from(store, session, (ROOT, Need::Move), None, false)
    } else {
        Ok(())
    }
}

/// Marks a session as ended, and recalls all its leases. The leases stay until they are revoked, because the mount may
/// not know of the end and may rely on them until its last renewal expires.
pub fn end<S: StoreMut>(store: &mut S, session: u64) -> Result<(), S::Error> {
    if planted!(LeasesEndWithTheirSession) {
        remove_all(store, By { session, now_ms: 0 }, true)?;
    }
    recall_all(store, session)?;
    change_account(store, session, |account| account.has_ended = true)
}

/// Revokes a session's leases if the recall is still pending, and returns whether it was. In that case the caller must
/// also end the session if `revocation.ends` is set.
pub fn revoke<S: StoreMut>(store: &mut S, revocation: Revocation, now_ms: i64) -> Result<bool, S::Error> {
    let Revocation {
        session,
        recall,
        ends,
    } = revocation;
    if get::<_, Recall>(store, (RECALL, session, recall))?.directory == 0 && !planted!(LateRevocation) {
        return Ok(false);
    }
    change_account(store, session, |account| account.generation += 1)?;
    remove_all(store, By { session, now_ms }, ends)?;
    Ok(true)
}

/// Removes the read leases of a session, and with `also_writes` its write leases, too.
fn remove_all<S: StoreMut>(store: &mut S, by: By, also_writes: bool) -> Result<(), S::Error> {
    for (directory, old) in rows::<_, Lease>(store, (LEASE, by.session), usize::MAX)? {
        let mode = if old.is(Mode::Write) { old.mode } else { 0 };
        let new = if also_writes {
            Lease::default()
        } else {
            Lease {
                mode,
                reads: 0,
                ..old
            }
        };
        save(store, by, directory, old, new)?;
    }
    Ok(())
}

/// Computes the answer to a session's renewal request. The read must be linearizable: `store` must contain everything
/// that was committed before the request was sent.
pub fn renewal<S: Store>(store: &S, session: u64) -> Result<Renewal, S::Error> {
    let recalls = rows::<_, Recall>(store, (RECALL, session), usize::MAX)?;
    let mut renewal = Renewal {
        is_granted: recalls.is_empty() || planted!(RenewedThoughRecalled),
        generation: account(store, session)?.generation,
        ..Renewal::default()
    };
    let [read, change, flush, moved] = Need::ALL.map(|need| {
        let of_need = recalls.iter().filter(|(_, recall)| recall.need == need as u32);
        Vec::from_iter(of_need.map(|(_, recall)| recall.directory))
    });
    renewal.downgrade = [read, below(store, session, flush, Need::Read)?].concat();
    renewal.give_back = [change, below(store, session, moved, Need::Change)?].concat();
    Ok(renewal)
}

/// Returns the directories at and below `tops` on which the session has a lease that conflicts with `need`.
fn below<S: Store>(store: &S, session: u64, mut tops: Vec<u64>, need: Need) -> Result<Vec<u64>, S::Error> {
    if tops.is_empty() {
        return Ok(tops);
    }
    let mut leases = BTreeMap::from_iter(rows::<_, Lease>(store, (LEASE, session), usize::MAX)?);
    let mut children = BTreeMap::<u64, Vec<u64>>::new();
    let mut found = Vec::new();
    for (directory, lease) in &leases {
        children.entry(lease.parent).or_default().push(*directory);
    }
    while let Some(directory) = tops.pop() {
        found.extend(
            leases
                .remove(&directory)
                .filter(|it| it.blocks(need))
                .map(|_| directory),
        );
        tops.extend(children.remove(&directory).unwrap_or_default());
    }
    Ok(found)
}

/// Returns the oldest pending recall of each session that has one. Soft recalls are skipped, because they never lead to
/// a revocation.
pub fn standing<S: Store>(store: &S) -> Result<Vec<Standing>, S::Error> {
    let mut all = Vec::new();
    let mut from = 0;
    while let Some((_, session, mut recall)) = first_key(store, RECALL, from)? {
        from = session + 1;
        if get::<_, Recall>(store, (RECALL, session, recall))?.is_soft {
            let recalls = rows::<_, Recall>(store, (RECALL, session), usize::MAX)?;
            match recalls.into_iter().find(|(_, it)| !it.is_soft) {
                Some((number, _)) => recall = number,
                None => continue,
            }
        }
        let account = account(store, session)?;
        all.push(Standing {
            session,
            recall,
            has_reads: counts(store, session)?.0 > 0,
            last_recall: account.recalls,
            has_ended: account.has_ended,
            progress: 0,
        });
    }
    Ok(all)
}
