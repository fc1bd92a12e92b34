//! The rules of leases in the replicated state. Directories and sessions are numbers; session 0 is a client without one.
//!
//! Invariants:
//! - A directory with a write lease has no other lease.
//! - A lease ends only when its holder gives it back, or when a recall of its session has stood for longer than a term.
//! - A recall stands until nothing of its session is in its way. Meanwhile no renewal of that session is granted.
//!
//! The errors of all functions are those of the store.

use std::collections::BTreeMap;

use crate::records::{
    ACCOUNT, Account, BACKOFF, Backoff, Key, LEASE, Lease, RECALL, Recall, Store, StoreMut, TOTAL, first_key,
    get, obstacle, put, rows,
};
use crate::{Manner, Mode, Need, Renewal, bookings, turns};

/// The root directory.
pub const ROOT: u64 = 1;

/// A session gets no further lease when so many directories have one of it, or one below them.
pub const MAX_OF_SESSION: u64 = 8192;

/// The same for all sessions together. Each can have [`ALWAYS`] beyond that, so that no user takes all.
pub const MAX_OF_CLUSTER: u64 = 1 << 20;

/// See [`MAX_OF_CLUSTER`].
pub const ALWAYS: u64 = 64;

/// A deeper directory gets no lease, unless it is made under a write lease.
pub const MAX_DEPTH: usize = 64;

/// The most directories that one change gives back.
pub const MAX_GIVEN_BACK: usize = 32;

/// A back-off lasts ten times as long as its recall took, within these milliseconds.
const BACKOFF_MS: (i64, i64) = (1000, 30_000);

/// A request in turn passes a back-off that ends within so many milliseconds. A longer one follows a slow recall.
const SHORT_BACKOFF_MS: i64 = 7000;

/// The longest wait for a soft recall, in milliseconds. A request waits 4 s for leases.
pub const SOFT_MS: i64 = 3000;

/// The longest wait for a [`flush`], in milliseconds. Without a limit, a slow mount could keep its right.
pub const FLUSH_MS: i64 = 15_000;

/// Its back-off outlasts the pause between two tries of a client.
const FLUSH_BACKOFF_MS: i64 = 3000;

/// Directories share so many records of back-offs. So nobody has to remove these.
pub(crate) const SLOTS: u64 = 1 << 16;

/// A session, and the leader's time in Unix milliseconds. No promise depends on that time.
#[derive(Clone, Copy, Debug)]
pub struct By {
    /// The session.
    pub session: u64,
    /// The time.
    pub now_ms: i64,
}

/// The oldest recall of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Standing {
    /// The session.
    pub session: u64,
    /// The number of the recall.
    pub recall: u64,
    /// That of its newest one.
    pub last_recall: u64,
    /// The session has read leases.
    pub has_reads: bool,
    /// It has ended.
    pub has_ended: bool,
    /// The number of its last request that has carried out a step. The caller knows it, and fills it in.
    pub progress: u64,
}

/// Takes leases away, if a recall still stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Revocation {
    /// The session.
    pub session: u64,
    /// The number of the recall.
    pub recall: u64,
    /// The session ends, and loses its write leases, too.
    pub ends: bool,
}

/// Whether any lease is in the way of this need, anywhere.
pub fn any<S: Store>(store: &S, need: Need) -> Result<bool, S::Error> {
    Ok(first_key(store, obstacle(need), 0)?.is_some())
}

fn is_foreign(holder: u64, need: Need, session: u64) -> bool {
    holder != session || need == Need::Flush
}

/// A session whose lease is in the way of `session`.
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
    let holders = rows::<_, u64>(store, (obstacle(need), directory), 2)?.into_iter();
    Ok(holders
        .map(|(holder, _)| holder)
        .find(|holder| is_foreign(*holder, need, session)))
}

/// The account of a session.
pub fn account<S: Store>(store: &S, session: u64) -> Result<Account, S::Error> {
    get(store, (ACCOUNT, session, 0))
}

/// Changes it.
pub fn change_account<S: StoreMut, R>(
    store: &mut S,
    session: u64,
    change: impl FnOnce(&mut Account) -> R,
) -> Result<R, S::Error> {
    let (mut account, key) = (account(store, session)?, (ACCOUNT, session, 0));
    let result = change(&mut account);
    match account.has_ended && account.directories == 0 {
        true => store.set(key, None)?,
        false => put(store, key, &account)?,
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

/// Gives a session a lease on the first directory of `way`, which goes on up to the root. Returns what that needs: the caller
/// [`recall`]s it, and reverts this, if a lease is [`in_the_way`]. `None`: it is declined.
pub fn take<S: StoreMut>(
    store: &mut S,
    by: By,
    generation: u64,
    way: &[u64],
    (mode, manner): (Mode, Manner),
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
        new.mode = 0;
    }
    if manner == Manner::InTurn && !turns::begin(store, by, directory)? {
        return Ok(None);
    }
    set_mode(store, by, way, Some(mode))?;
    Ok(Some(needed))
}

/// Gives a session the write lease on a directory that it has made under its write lease on `parent`.
pub fn inherit<S: StoreMut>(store: &mut S, by: By, directory: u64, parent: u64) -> Result<(), S::Error> {
    match lease(store, by.session, parent)?.is(Mode::Write) {
        true => set_mode(store, by, &[directory, parent], Some(Mode::Write)),
        false => Ok(()),
    }
}

/// Ends a lease, if there is one. `keeps_reading`: a read lease stays.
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

/// A session has moved a directory below `above`, or deleted it. Its own leases follow. Returns whether they can.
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
    // The new place may allow no write leases.
    let Some(above @ [parent, ..]) = above.filter(|above| old.writes == 0 && above.len() < MAX_DEPTH) else {
        return Ok(false);
    };
    if !has_room(store, by.session)? {
        return Ok(false);
    }
    count(store, by, above, (old.reads, 0))?;
    count(store, by, &[old.parent], (-old.reads, 0))?;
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

/// `way` may end where the records of the session go on.
fn set_mode<S: StoreMut>(store: &mut S, by: By, way: &[u64], mode: Option<Mode>) -> Result<(), S::Error> {
    let old = lease(store, by.session, way[0])?;
    let more = |of| i64::from(mode == Some(of)) - i64::from(old.is(of));
    let (reads, writes) = (more(Mode::Read), more(Mode::Write));
    let new = Lease {
        parent: way.get(1).copied().unwrap_or(old.parent),
        mode: mode.map_or(0, |mode| mode as i64),
        reads: old.reads + reads,
        writes: old.writes + writes,
        ..old
    };
    save(store, by, way[0], old, new)?;
    match &way[1..] {
        [] => count(store, by, &[new.parent], (reads, writes)),
        above => count(store, by, above, (reads, writes)),
    }
}

/// Adds to the counts of the directories of `way`, and of those above.
fn count<S: StoreMut>(
    store: &mut S,
    by: By,
    way: &[u64],
    (reads, writes): (i64, i64),
) -> Result<(), S::Error> {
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

/// Writes a record with all that follows from it.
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
    let (key, exists) = ((LEASE, by.session, directory), new.blocks(Need::Move));
    let more = i64::from(exists) - i64::from(old.blocks(Need::Move));
    if more != 0 {
        change_account(store, by.session, |it| {
            it.directories = it.directories.saturating_add_signed(more)
        })?;
        let total: u64 = get(store, (TOTAL, 0, 0))?;
        put(store, (TOTAL, 0, 0), &total.saturating_add_signed(more))?;
    }
    match exists {
        true => put(store, key, &new),
        false => store.set(key, None),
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
        // A snapshot that has met a slow mount must not slow the whole cluster.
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

/// The back-off that holds now. One that ends too late is from a clock that has gone back since.
fn backoff<S: Store>(store: &S, by: By, need: (u64, Need)) -> Result<Option<Backoff>, S::Error> {
    let found: Backoff = get(store, slot(need))?;
    let holds = (1..=2 * BACKOFF_MS.1).contains(&found.until_ms.saturating_sub(by.now_ms));
    Ok((holds && !planted!(NoBackoff)).then_some(found))
}

/// Recalls the leases that are in the way, and keeps new ones away. Who waits repeats this twice a second. Returns how many
/// leases it has looked at.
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
        let is_soft = number != 0 && need == Need::Flush && get::<_, Recall>(store, of_recall)?.is_soft;
        if is_soft {
            store.set(of_recall, None)?;
        }
        if (number == 0 || is_soft) && is_foreign(holder, need, by.session) {
            recall_from(store, holder, (directory, need), Some(by.now_ms), false)?;
        }
    }
    Ok(holders.len())
}

/// Whether a write lease at or below a directory is not recalled yet, or since less than [`SOFT_MS`]. Its mount may still answer.
pub fn may_return<S: Store>(store: &S, now_ms: i64, directory: u64) -> Result<bool, S::Error> {
    for (holder, number) in rows::<_, u64>(store, (obstacle(Need::Flush), directory), usize::MAX)? {
        let since_ms = get::<_, Recall>(store, (RECALL, holder, number))?.since_ms;
        if since_ms.is_none_or(|since_ms| (now_ms - since_ms).abs() < SOFT_MS) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Recalls the write leases at and below a directory, and keeps new ones away. A mount that does not answer keeps its session.
pub fn recall_softly<S: StoreMut>(store: &mut S, now_ms: i64, directory: u64) -> Result<(), S::Error> {
    let (need, by) = ((directory, Need::Flush), By { session: 0, now_ms });
    let mut longer = backoff(store, by, need)?.unwrap_or_default();
    longer.until_ms = longer.until_ms.max(now_ms + BACKOFF_MS.0);
    put(store, slot(need), &longer)?;
    for (holder, number) in rows::<_, u64>(store, (obstacle(need.1), directory), usize::MAX)? {
        if number == 0 {
            recall_from(store, holder, need, Some(now_ms), true)?;
        }
    }
    Ok(())
}

/// Recalls the write leases of `sessions` at and below `directories`, and keeps new ones away. Who waits repeats this. Returns a
/// directory to wait for, unless there is none or a recall has stood for [`FLUSH_MS`].
pub fn flush<S: StoreMut>(
    store: &mut S,
    now_ms: i64,
    sessions: &[u64],
    directories: &[u64],
) -> Result<Option<u64>, S::Error> {
    let (mut leased, need) = (None, Need::Flush);
    for &directory in directories {
        let holders = rows::<_, u64>(store, (obstacle(need), directory), usize::MAX)?;
        for (holder, number) in holders.into_iter().filter(|it| sessions.contains(&it.0)) {
            match get::<_, Recall>(store, (RECALL, holder, number))?.since_ms {
                // A clock that has gone back must not prolong it.
                Some(since_ms) if (now_ms - since_ms).abs() >= FLUSH_MS => return Ok(None),
                _ if number == 0 => recall_from(store, holder, (directory, need), Some(now_ms), false)?,
                _ => {}
            }
            leased = Some(directory);
        }
    }
    let (until_ms, except) = (now_ms + FLUSH_BACKOFF_MS, 0);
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
    match is_new && lease(store, session, ROOT)?.blocks(Need::Move) {
        true => recall_from(store, session, (ROOT, Need::Move), None, false),
        false => Ok(()),
    }
}

/// A session has ended. Its mount may not know that, so its leases stay for a term.
pub fn end<S: StoreMut>(store: &mut S, session: u64) -> Result<(), S::Error> {
    if planted!(LeasesEndWithTheirSession) {
        remove_all(store, By { session, now_ms: 0 }, true)?;
    }
    recall_all(store, session)?;
    change_account(store, session, |account| account.has_ended = true)
}

/// Returns whether the recall still stood. Then the caller ends the session, if the revocation says so.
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

/// Removes the read leases of a session, or all.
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

/// The answer to a renewal. The store must have all that was committed before the request was sent.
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

/// The directories at and below `tops` where a session's lease is in the way of `need`.
fn below<S: Store>(store: &S, session: u64, mut tops: Vec<u64>, need: Need) -> Result<Vec<u64>, S::Error> {
    if tops.is_empty() {
        return Ok(tops);
    }
    let mut leases = BTreeMap::from_iter(rows::<_, Lease>(store, (LEASE, session), usize::MAX)?);
    let (mut children, mut found) = (BTreeMap::<u64, Vec<u64>>::new(), Vec::new());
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

/// The oldest recall of each session that has one. Soft recalls do not count.
pub fn standing<S: Store>(store: &S) -> Result<Vec<Standing>, S::Error> {
    let (mut all, mut from) = (Vec::new(), 0);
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
