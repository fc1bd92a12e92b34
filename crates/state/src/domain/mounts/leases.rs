//! Connects the lease rules of [`minfs_leases::table`] to the directory tree, to rights and to sessions. `apply` calls
//! this module.
//!
//! Invariants:
//!
//! - A change that conflicts with another session's lease is rolled back, and that lease is recalled.
//! - A write lease below a quota always comes with a booked share of the quota.
//! - No write lease is granted in a bucket with versioning, because a mount cannot predict which changes the servers
//!   would refuse there.
//! - No lease is granted where a bucket policy may deny what the mount would do without asking.

use std::collections::BTreeSet;

use minfs_leases::table::{self, By, Revocation};
use minfs_leases::{Manner, Mode, Need, RESERVED_INODES, turns};
use minfs_policy::other_doors::{DELETE, EXPIRE, LIST, PUT, READ};
use minfs_proto::errors::refusals;
use minfs_proto::ids::{ID_LIMIT, InodeId};
use minfs_proto::path::CleanPath;

use super::claims::{Counted, Leases};
use super::locks::session_of;
use super::{bookings, sessions};
use crate::domain::access::rights::Demand;
use crate::domain::access::rights::denials::Reach;
use crate::domain::command::{Applied, ClientOp, LeaseOp, MountOp, NewKind, Outcome, Refusal, Target};
use crate::domain::formats::WITH_FLUSH_BEFORE_RIGHTS;
use crate::domain::history::past::ChangeContext;
use crate::domain::state::{Right, SessionId, Stamp};
use crate::domain::tables::{ReadTables, Tables};
use crate::domain::tree::buckets::versioning_at;
use crate::domain::tree::quotas::quotas_above;
use crate::domain::tree::walk::{LastLink, allowed, find, is_in_tree, with_those_above};

/// One command stops recalling after this many leases. The blocked command is sent again, and then recalls more.
const RECALLED_AT_ONCE: usize = 10_000;

/// Returns which table accesses of `op` must be checked against leases. `has_returned` means that the mount queued the
/// change and has already reported success. Such a change reads only directories that its session has leased.
pub(crate) fn counted(op: &ClientOp, has_returned: bool) -> Counted {
    match op {
        // These operations change nothing that a mount could have cached.
        ClientOp::Stage { .. }
        | ClientOp::Abandon { .. }
        | ClientOp::Mount(MountOp::Pin(_) | MountOp::Unpin(_)) => Counted::None,
        ClientOp::Mount(MountOp::Lease(_)) => Counted::Writes,
        _ if has_returned => Counted::Writes,
        _ => Counted::All,
    }
}

/// Returns whether `op` requests a lease and wants to wait for its turn if another session holds it.
pub(crate) fn wants_turn(op: &ClientOp) -> bool {
    matches!(
        op,
        ClientOp::Mount(MountOp::Lease(LeaseOp::Take {
            manner: Manner::InTurn,
            ..
        }))
    )
}

/// The first lease conflict, if any: the session on whose behalf leases must be recalled, and the blocked directory
/// with the access that is needed there.
type LeaseConflict = Option<(By, (u64, Need))>;

pub(crate) fn first_in_the_way<T: Tables>(
    tables: &mut T,
    by: By,
    needs: &BTreeSet<(u64, Need)>,
) -> Result<LeaseConflict, T::Error> {
    for &need in needs {
        if table::in_the_way(&Leases(&*tables), by.session, need)?.is_some() {
            return Ok(Some((by, need)));
        }
    }
    for &(directory, need) in needs
        .iter()
        .filter(|(_, need)| *need == Need::Move && by.session != 0)
    {
        let record = tables
            .directory(InodeId(directory))?
            .filter(|record| record.deleted.is_none());
        let above = record.map(|record| way_from(tables, record.parent)).transpose()?;
        if !table::follow(&mut Leases(&mut *tables), by, directory, above.as_deref())? {
            return Ok(Some((By { session: 0, ..by }, (directory, need))));
        }
    }
    Ok(None)
}

fn way_from<T: ReadTables>(tables: &T, directory: InodeId) -> Result<Vec<u64>, T::Error> {
    Ok(with_those_above(tables, directory)?
        .iter()
        .map(|it| it.0)
        .collect())
}

/// Recalls the leases that conflict with `needs`.
pub(crate) fn recall<T: Tables>(
    tables: &mut T,
    by: By,
    needs: impl IntoIterator<Item = (u64, Need)>,
) -> Result<(), T::Error> {
    let mut recalled = 0;
    for need in needs {
        if recalled < RECALLED_AT_ONCE {
            recalled += table::recall(&mut Leases(&mut *tables), by, need)?;
        }
    }
    Ok(())
}

/// Recalls the write leases of a user who is about to lose a right at `paths`. Returns `Outcome::Leased` if the change
/// of rights must wait for them.
///
/// The user's mounts must commit their queues first. A refused queued change would end the whole session, and the mount
/// would lose its queued files and its locks in other directories, too.
pub(crate) fn flush_of_user<T: Tables>(
    tables: &mut T,
    now_ms: i64,
    user: &str,
    paths: &[&str],
) -> Result<Option<Outcome>, T::Error> {
    if tables.counters()?.format < WITH_FLUSH_BEFORE_RIGHTS {
        return Ok(None);
    }
    let sessions = tables.sessions()?.into_iter().filter(|it| it.user == user);
    let sessions = Vec::from_iter(sessions.map(|it| it.id.0));
    let mut directories = Vec::new();
    for path in paths.iter().filter_map(|path| CleanPath::parse(path).ok()) {
        let found = find(
            tables,
            Demand::UNCHECKED,
            &path.into(),
            Stamp::PRESENT,
            LastLink::Keep,
        )?;
        directories.extend(found.ok().flatten().map(|entry| entry.inode.0));
    }
    let leased = table::flush(&mut Leases(tables), now_ms, &sessions, &directories)?;
    Ok(leased.map(|directory| Outcome::Leased {
        directory: InodeId(directory),
        need: Need::Flush,
    }))
}

/// Recalls all write leases softly.
pub(crate) fn ask_to_flush<T: Tables>(tables: &mut T, now_ms: i64) -> Result<Applied, T::Error> {
    ask_for(tables, now_ms, &[InodeId::ROOT], Need::Flush)
}

/// Recalls softly the leases that conflict with `need` in `directories`.
pub(crate) fn ask_for<T: Tables>(
    tables: &mut T,
    now_ms: i64,
    directories: &[InodeId],
    need: Need,
) -> Result<Applied, T::Error> {
    for directory in directories {
        table::recall_softly(&mut Leases(&mut *tables), now_ms, (directory.0, need))?;
    }
    Ok(Ok(Outcome::Changed))
}

/// Recalls the leases of a user who may have lost a right.
pub(crate) fn recall_of_user<T: Tables>(tables: &mut T, user: &str) -> Result<(), T::Error> {
    for session in tables.sessions()?.iter().filter(|session| session.user == user) {
        table::recall_all(&mut Leases(&mut *tables), session.id.0)?;
    }
    Ok(())
}

/// Revokes leases that a mount did not return in time, and ends its session if the revocation requires that.
pub(crate) fn revoke<T: Tables>(
    tables: &mut T,
    now_ms: i64,
    revocation: Revocation,
) -> Result<Applied, T::Error> {
    if table::revoke(&mut Leases(&mut *tables), revocation, now_ms)? && revocation.ends {
        sessions::end(tables, SessionId(revocation.session))?;
    }
    Ok(Ok(Outcome::Changed))
}

/// Applies a change that a mount queued under a write lease and has already reported as done. An entry that the change
/// creates gets the session's next reserved inode number.
pub(crate) fn returned<T: Tables>(
    tables: &mut T,
    mut context: ChangeContext<'_>,
    op: &ClientOp,
    perform: impl FnOnce(&mut T, ChangeContext<'_>) -> Result<Applied, T::Error>,
) -> Result<Applied, T::Error> {
    let ClientOp::Create { target, kind, .. } = op else {
        return perform(tables, context);
    };
    let by = allowed!(by_of(tables, context)?);
    let account = table::account(&Leases(&*tables), by.session)?;
    if account.inodes == 0 || target.path.names().count() != 1 {
        return Ok(Err(refusals::no_lease().into()));
    }
    context.inode = Some(InodeId(account.next_inode));
    let outcome = allowed!(perform(tables, context)?);
    let leases = &mut Leases(tables);
    table::change_account(leases, by.session, |it| {
        (it.next_inode, it.inodes) = (it.next_inode + 1, it.inodes - 1)
    })?;
    if *kind == NewKind::Directory {
        table::inherit(leases, by, account.next_inode, target.directory.0)?;
    }
    Ok(Ok(outcome))
}

fn by_of<T: ReadTables>(tables: &T, context: ChangeContext<'_>) -> Result<Result<By, Refusal>, T::Error> {
    let now_ms = context.now_ms;
    Ok(session_of(tables, context)?.map(|it| By {
        session: it.id.0,
        now_ms,
    }))
}

/// Changes the leases of a session.
pub(crate) fn change<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    op: &LeaseOp,
) -> Result<Applied, T::Error> {
    let by = allowed!(by_of(tables, context)?);
    match op {
        LeaseOp::Take {
            directory,
            mode,
            generation,
            books,
            manner,
        } => {
            let request = LeaseRequest {
                directory: *directory,
                mode: *mode,
                manner: *manner,
                books: *books,
                generation: *generation,
            };
            return take(tables, context, by, request);
        }
        LeaseOp::Reserve { lacks_space } => return reserve(tables, by, *lacks_space),
        LeaseOp::GiveBack {
            directories,
            keeps_reading,
        } => {
            for directory in directories {
                table::give_back(&mut Leases(&mut *tables), by, directory.0, *keeps_reading)?;
            }
        }
        LeaseOp::Describe(description) => {
            table::change_account(&mut Leases(tables), by.session, |account| {
                (account.caller, account.description) = (context.caller.to_owned(), description.clone());
            })?
        }
    }
    Ok(Ok(Outcome::Changed))
}

/// The fields of [`LeaseOp::Take`], which describes them.
struct LeaseRequest {
    directory: InodeId,
    mode: Mode,
    manner: Manner,
    books: bool,
    generation: u64,
}

fn take<T: Tables>(
    tables: &mut T,
    context: ChangeContext<'_>,
    by: By,
    request: LeaseRequest,
) -> Result<Applied, T::Error> {
    let LeaseRequest {
        directory,
        mode,
        manner,
        books,
        generation,
    } = request;
    let demand = context.access.to(if mode == Mode::Write {
        Right::Write
    } else {
        Right::Read
    });
    if !demand.is_granted(tables, directory, "", None)? {
        return Ok(Err(demand.refusal(&Target::from(directory))));
    }
    let actions = match mode {
        Mode::Write => &[LIST, READ, PUT, DELETE, EXPIRE][..],
        Mode::Read => &[LIST, READ][..],
    };
    let denial = context
        .access
        .check_denials(tables, (directory, ""), None, actions, Reach::Keys)?;
    if denial.is_err() {
        return Ok(Err(refusals::no_lease().into()));
    }
    let quotas = match mode {
        Mode::Write => quotas_above(tables, directory)?,
        Mode::Read => Vec::new(),
    };
    let may_be_refused = mode == Mode::Write
        && (!quotas.is_empty() && !books || versioning_at(tables, directory, "")?.is_some());
    if !may_be_refused && is_in_tree(tables, directory)? {
        if manner == Manner::InTurn && turns::is_of_other(&Leases(&*tables), by, directory.0)? {
            let need = Need::Change;
            return Ok(Ok(Outcome::Leased { directory, need }));
        }
        let way = way_from(tables, directory)?;
        if let Some((_, need)) = table::take(&mut Leases(&mut *tables), by, generation, &way, mode, manner)? {
            tables.claim(directory, need);
            return if quotas.is_empty() {
                Ok(Ok(Outcome::Changed))
            } else {
                bookings::book(tables, by.session, &quotas).map(Ok)
            };
        }
    }
    Ok(Err(refusals::no_lease().into()))
}

/// Returns the session's next reserved inode number. A new range of numbers is reserved only when the session has used
/// up the previous range.
fn reserve<T: Tables>(tables: &mut T, by: By, lacks_space: bool) -> Result<Applied, T::Error> {
    let mut counters = tables.counters()?;
    let leases = &mut Leases(&mut *tables);
    if lacks_space
        || counters.next_inode + RESERVED_INODES >= ID_LIMIT
        || !table::has_room(leases, by.session)?
    {
        return Ok(Err(refusals::no_lease().into()));
    }
    let inode = table::change_account(leases, by.session, |account| {
        if account.inodes == 0 {
            (account.next_inode, account.inodes) = (counters.next_inode, RESERVED_INODES);
            counters.next_inode += RESERVED_INODES;
        }
        InodeId(account.next_inode)
    })?;
    tables.put_counters(counters)?;
    Ok(Ok(Outcome::Created { inode }))
}
