//! Checks whether a request may see, read, write or administer a path.
//!
//! Path resolution ([`place_of`](crate::domain::tree::walk::place_of)) requires a [`Demand`], which combines the
//! caller's rights with the right that the operation needs. So nothing is read or changed without a check, and the
//! check applies to the real path that symbolic links and inode numbers lead to. A change is checked when its command
//! is applied. A read is checked in the transaction that reads the data.
//!
//! Invariants:
//!
//! - Rights are attached to paths, and a directory is checked at its current path. A user who may not read the
//!   directory there may not read its history either.
//! - A user who may not see a path gets the same answer whether or not the path exists.
//! - A right that comes from a bucket policy does not apply to the target of a symbolic link. So a user who may write
//!   to a public bucket cannot publish other files by linking to them.
//! - A request from an S3 gateway cannot use a link to bypass a `Deny` in a bucket policy, or the user's [`s3_actions`].
//! - A `Deny` in a bucket policy binds every other request, too, unless its user administers the bucket. The user's
//!   [`s3_actions`] do so unless she administers `/`.
//!
//! This module computes the caller's rights. `demand` checks them at a place, `denials` asks the bucket policies,
//! `withheld` asks the [`s3_actions`], `visible` filters listings, and `tags` hides the tags of objects.

mod demand;
pub(crate) mod denials;
mod tags;
mod visible;
mod withheld;

use std::collections::BTreeMap;

use minfs_proto::ids::InodeId;
use minfs_proto::path::CleanPath;
use minfs_proto::transport::metadata::ANONYMOUS;

pub use self::demand::Demand;
pub use self::visible::{Visibility, Visible};
use self::withheld::Withheld;
use super::{bucket_index, people};
use crate::domain::command::{Credential, Limit, Refusal, Subject};
use crate::domain::formats::{WITH_FOLLOWERS, WITH_LAPSING_TOKENS, WITH_LIMITED_ACTIONS, WITH_USERS};
use crate::domain::state::{HIDDEN, Index, Right, User};
use crate::domain::tables::ReadTables;

/// The name of the administrator that every new cluster starts with.
pub const ADMIN: &str = "admin";

/// The uid that owns the files created by anonymous (unsigned) requests. It is the user `nobody` on Linux.
const NOBODY: u32 = 65_534;

/// The effective rights of one request.
#[derive(Clone, Debug)]
pub struct Access(Scope);

#[derive(Clone, Debug)]
enum Scope {
    Everything,
    Granted(Box<Granted>),
    /// The rights of a DataServer, which may only access files that need a rewrite (defragmentation).
    Rewrites,
}

/// The rights of a user, restricted by the limits of the credential that the user presented.
#[derive(Clone, Debug)]
struct Granted {
    user: User,
    /// Whether the user authenticated with a certificate. A token proves less, because it can be handed to somebody
    /// else.
    in_person: bool,
    /// The user's rights without the rights that bucket policies add. `None` if the policies add nothing.
    own: Option<Access>,
    /// The directory that contains the buckets, if the request comes from an S3 gateway. See [`Limit::ByKey`].
    buckets: Option<CleanPath>,
    /// Whether a gateway of the cluster has evaluated the policies of the buckets in `buckets` for this request.
    is_judged: bool,
    /// The time of the request in Unix milliseconds, if the `Deny` of some bucket may bind it.
    bound_at_ms: Option<i64>,
    /// The user's [`s3_actions`], unless a gateway has enforced them.
    withheld: Withheld,
    /// The session of single sign-on to which the request belongs.
    session: Option<String>,
}

/// The permission that an operation needs at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    See,
    Right(Right),
}

impl Access {
    /// Unrestricted rights.
    pub const EVERYTHING: &'static Access = &Access(Scope::Everything);

    /// Computes the rights of `subject` at the time `now_ms` (Unix milliseconds).
    ///
    /// # Errors
    /// The outer error means that the tables cannot be read. The inner refusal means that the credential is invalid:
    /// its user or key does not exist, or the token has expired.
    pub fn of<T: ReadTables>(
        tables: &T,
        subject: &Subject,
        now_ms: i64,
    ) -> Result<Result<Access, Refusal>, T::Error> {
        let Credential {
            user: name,
            key,
            limits,
            by_policy,
        } = match subject {
            Subject::Anyone => return Ok(Ok(Access(Scope::Everything))),
            Subject::DataServer => return Ok(Ok(Access(Scope::Rewrites))),
            Subject::User(credential) => credential,
        };
        let refused = |why: String| Ok(Err(Refusal::permission_denied(why)));
        let anonymous = (name == ANONYMOUS).then(|| User {
            name: name.clone(),
            uid: NOBODY,
            groups: Vec::new(),
            grants: Default::default(),
            keys: Vec::new(),
        });
        let Some(mut user) = user(tables, name)?.or(anonymous) else {
            return refused(format!("there is no user {name}"));
        };
        if let Some(id) = key
            && !user.keys.iter().any(|key| key.id == *id)
        {
            return refused(format!("the key {id} of {name} was deleted"));
        }
        let session = limits.iter().find_map(|limit| match limit {
            Limit::Session(session) => Some(session),
            _ => None,
        });
        let standing = match session {
            Some(session) => Some(people::of_session(tables, &user, session)?),
            None => people::of_user(tables, &user)?,
        };
        if let Some(standing) = standing {
            if standing.has_ended() {
                return refused(format!(
                    "no rule of single sign-on admits this person as {name} any more"
                ));
            }
            if session.is_none()
                && standing.has_lapsed(&user, now_ms)
                && tables.counters()?.format >= WITH_LAPSING_TOKENS
            {
                return refused(format!(
                    "{name} has not signed in for longer than keys_last: sign in to the console"
                ));
            }
            user.grants = standing.grants(&user);
        }
        let mut buckets = None;
        for limit in limits {
            match limit {
                Limit::Until(until_ms) if now_ms >= *until_ms => {
                    return refused(format!("the token of {name} has expired"));
                }
                Limit::Until(_) | Limit::Session(_) | Limit::Untrusted | Limit::Bucket(..) => {}
                Limit::ReadOnly => user.grants.values_mut().for_each(|right| *right = Right::Read),
                Limit::Below(path) => intersect(&mut user, &[(path.clone(), Right::Administer)]),
                Limit::ByKey(root) => buckets = Some(root),
                Limit::Within(grants) => intersect(&mut user, grants),
            }
        }
        let in_person = key.is_none() && limits.is_empty();
        let is_judged = !limits.contains(&Limit::Untrusted);
        let is_bound = user.grants.get("/") != Some(&Right::Administer);
        let may_be_denied = is_bound && bucket_index::may_have_denials(tables)?;
        let withheld = if is_bound && !(is_judged && buckets.is_some()) {
            Withheld::from_user(tables, &user)?
        } else {
            Withheld::default()
        };
        let access = |user, own| {
            let buckets = buckets.cloned();
            Access(Scope::Granted(Box::new(Granted {
                user,
                in_person,
                own,
                buckets,
                is_judged,
                bound_at_ms: may_be_denied.then_some(now_ms),
                withheld: withheld.clone(),
                session: session.cloned(),
            })))
        };
        let own = (!by_policy.is_empty()).then(|| access(user.clone(), None));
        for (path, right) in by_policy {
            if is_replaced(tables, path, limits)? {
                continue;
            }
            let has = user.grants.entry(path.to_string()).or_insert(*right);
            *has = (*right).max(*has);
        }
        Ok(Ok(access(user, own)))
    }

    /// Returns `true` if the caller is a user, and `false` if it is a server or a client of a cluster without
    /// authentication.
    pub(crate) fn is_of_user(&self) -> bool {
        matches!(self.0, Scope::Granted(_))
    }

    /// Returns the uid and gid for entries that the caller creates. Returns `None` if the caller is not a user, in
    /// which case the default owner applies.
    pub(crate) fn owner(&self) -> Option<(u32, u32)> {
        match &self.0 {
            Scope::Granted(granted) => {
                let User { uid, groups, .. } = &granted.user;
                Some((*uid, groups.first().copied().unwrap_or(*uid)))
            }
            Scope::Everything | Scope::Rewrites => None,
        }
    }

    /// Returns the name of the calling user, unless that is the built-in administrator.
    pub(crate) fn added_user(&self) -> Option<&str> {
        match &self.0 {
            Scope::Granted(granted) => Some(granted.user.name.as_str()).filter(|name| *name != ADMIN),
            Scope::Everything | Scope::Rewrites => None,
        }
    }

    /// Returns the calling user, with the rights of this request as its grants.
    pub fn user(&self) -> Option<&User> {
        match &self.0 {
            Scope::Granted(granted) => granted.own.as_ref().map_or(Some(&granted.user), Access::user),
            Scope::Everything | Scope::Rewrites => None,
        }
    }

    /// Returns the caller's session of single sign-on, if the caller acts as the user `name`.
    pub(super) fn session_of(&self, name: &str) -> Option<&str> {
        match &self.0 {
            Scope::Granted(granted) => granted.session.as_deref().filter(|_| self.is_by(name)),
            Scope::Everything | Scope::Rewrites => None,
        }
    }

    /// Returns whether the caller is the user `name`.
    pub fn is_by(&self, name: &str) -> bool {
        matches!(&self.0, Scope::Granted(granted) if granted.user.name == name)
    }

    /// Returns whether the caller authenticated as the user `name` with a certificate rather than a token. Also returns
    /// `true` for unrestricted access.
    pub fn is_in_person(&self, name: &str) -> bool {
        match &self.0 {
            Scope::Everything => true,
            Scope::Granted(granted) => granted.in_person && granted.user.name == name,
            Scope::Rewrites => false,
        }
    }

    /// Checks that the caller has `right` at `path`. The path must already be resolved, because this function follows
    /// no symbolic links.
    ///
    /// # Errors
    /// Returns a `PermissionDenied` refusal if the caller lacks the right.
    pub fn check_path(&self, right: Right, path: &str) -> Result<(), Refusal> {
        if !self.is_allowed(path, Need::Right(right)) {
            return Err(self.to(right).refusal(&path));
        }
        Ok(())
    }

    /// Returns whether the caller is a DataServer, which may only rewrite (defragment) files.
    pub(crate) fn only_rewrites(&self) -> bool {
        matches!(self.0, Scope::Rewrites)
    }

    fn is_allowed(&self, path: &str, need: Need) -> bool {
        let granted = match &self.0 {
            Scope::Everything => return true,
            Scope::Rewrites => return false,
            Scope::Granted(granted) => granted,
        };
        granted.user.grants.iter().any(|(at, right)| match need {
            Need::See => is_below(path, at) || is_below(at, path),
            Need::Right(needed) => *right >= needed && is_below(path, at),
        })
    }
}

/// Returns whether the directory at `path` is another one than the bucket that a [`Limit::Bucket`] in `limits` names.
fn is_replaced<T: ReadTables>(tables: &T, path: &CleanPath, limits: &[Limit]) -> Result<bool, T::Error> {
    let judged = limits.iter().find_map(|limit| match limit {
        Limit::Bucket(own, inode) if own == path => Some(*inode),
        _ => None,
    });
    let Some(judged) = judged else {
        return Ok(false);
    };
    let (found, rest) = denials::descend(tables, InodeId::ROOT, path.as_str().trim_start_matches('/'), true)?;
    Ok(rest.is_empty() && found != judged)
}

/// Returns the record of the initial user `admin`, who may do everything.
pub(crate) fn first_user() -> User {
    User {
        name: ADMIN.to_owned(),
        uid: 0,
        groups: Vec::new(),
        grants: [("/".to_owned(), Right::Administer)].into(),
        keys: Vec::new(),
    }
}

/// Looks up a user by name. In a format without user records, only `admin` exists.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn user<T: ReadTables>(tables: &T, name: &str) -> Result<Option<User>, T::Error> {
    match tables.user(name)? {
        None if name == ADMIN && tables.counters()?.format < WITH_USERS => Ok(Some(first_user())),
        found => Ok(found),
    }
}

/// Returns whether the user `name` has the right `backup`.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn is_follower<T: ReadTables>(tables: &T, name: &str) -> Result<bool, T::Error> {
    Ok(tables.counters()?.format >= WITH_FOLLOWERS
        && !tables
            .indexed(Index::Follower, &format!("{name}/"), 1)?
            .is_empty())
}

/// Returns the only S3 actions that the user `name` may perform in some buckets, by the name of the bucket. Like a grant,
/// such a limit belongs to the user, and also applies to a later bucket with that name.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn s3_actions<T: ReadTables>(tables: &T, name: &str) -> Result<BTreeMap<String, String>, T::Error> {
    if tables.counters()?.format < WITH_LIMITED_ACTIONS {
        return Ok(BTreeMap::new());
    }
    let found = tables.indexed(Index::S3Actions, &format!("{name}/"), 1)?;
    let lines = found.iter().flat_map(|(_, lines)| lines.lines());
    let lists = lines.filter_map(|line| line.split_once(' '));
    Ok(lists
        .map(|(bucket, list)| (bucket.to_owned(), list.to_owned()))
        .collect())
}

/// Checks that `subject` may read all metadata and all blocks for a backup.
///
/// # Errors
/// The outer error means that the tables cannot be read.
pub fn check_backup<T: ReadTables>(
    tables: &T,
    subject: &Subject,
    now_ms: i64,
) -> Result<Result<(), Refusal>, T::Error> {
    let administers =
        Access::of(tables, subject, now_ms)?.map(|access| access.check_path(Right::Administer, "/"));
    let (Ok(Err(_)), Subject::User(Credential { user, limits, .. })) = (&administers, subject) else {
        return Ok(administers.flatten());
    };
    let covers_all = limits
        .iter()
        .all(|limit| matches!(limit, Limit::ReadOnly | Limit::Until(_)));
    if covers_all && is_follower(tables, user)? {
        return Ok(Ok(()));
    }
    Ok(Err(Refusal::permission_denied(format!(
        "{user} has no right to back up /: see `minfs user grant {user} backup /`"
    ))))
}

/// Returns whether `path` equals `above` or lies below it. Both paths must be normalized.
pub fn is_below(path: &str, above: &str) -> bool {
    let rest = path.strip_prefix(above.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Reduces the user's grants to the rights that both the grants and `limits` allow.
fn intersect(user: &mut User, limits: &[(CleanPath, Right)]) {
    let own = std::mem::take(&mut user.grants);
    for (limit, most) in limits {
        for (path, right) in &own {
            let lower = match (is_below(path, limit.as_str()), is_below(limit.as_str(), path)) {
                (true, _) => path.as_str(),
                (false, true) => limit.as_str(),
                (false, false) => continue,
            };
            let right = *right.min(most);
            let left = user.grants.entry(lower.to_owned()).or_insert(right);
            *left = right.max(*left);
        }
    }
}

/// Returns the current absolute path of `name` in `directory`. For a deleted directory, returns the last path that it
/// had. An empty name means the directory itself. Returns `None` if the record of the directory or of an ancestor has
/// expired.
///
/// # Errors
/// Fails if the tables cannot be read.
pub fn real_path<T: ReadTables>(
    tables: &T,
    mut directory: InodeId,
    name: &str,
) -> Result<Option<String>, T::Error> {
    if directory == HIDDEN
        && let Ok(inode) = name.parse()
    {
        let deleted = tables.names(InodeId(inode))?.and_then(|names| names.deleted);
        return Ok(deleted.map(|deleted| deleted.path));
    }
    let mut names = Vec::new();
    while ![InodeId::ROOT, InodeId::NONE].contains(&directory) {
        let Some(record) = tables.directory(directory)? else {
            return Ok(None);
        };
        names.push(record.name);
        directory = record.parent;
    }
    names.reverse();
    if !name.is_empty() {
        names.push(name.to_owned());
    }
    Ok(Some(format!("/{}", names.join("/"))))
}
