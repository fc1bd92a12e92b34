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

use std::collections::BTreeMap;

use minfs_proto::ids::InodeId;
use minfs_proto::path::CleanPath;
use minfs_proto::transport::metadata::ANONYMOUS;

use super::people;
use crate::domain::command::{Credential, Limit, Refusal, Subject, Target};
use crate::domain::formats::{WITH_FOLLOWERS, WITH_LAPSING_TOKENS, WITH_LIMITED_ACTIONS, WITH_USERS};
use crate::domain::state::{Entry, HIDDEN, Index, Right, User};
use crate::domain::tables::ReadTables;

/// The cost, in work units, of building a path and comparing it with a few grants. All nodes must count the same work,
/// so this value is part of the format: never change it.
const CHECK_OF_RIGHTS: u64 = 16;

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
    /// The session of single sign-on to which the request belongs.
    session: Option<String>,
}

/// How much of a file or directory is visible to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visibility {
    /// The request may read the entry.
    Whole,
    /// The request may only see that the directory exists, because it is an ancestor of a path that the request may
    /// read.
    Way,
}

/// The permission that an operation needs at a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    See,
    Right(Right),
}

/// A permission check that is still to be made: the caller's rights, and the permission that the operation needs.
#[derive(Clone, Copy, Debug)]
pub struct Demand<'a> {
    access: &'a Access,
    need: Need,
}

impl Demand<'static> {
    /// A check that always passes. The cluster uses it for its own reads and changes.
    pub const UNCHECKED: Demand<'static> = Access::EVERYTHING.to_see();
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
                Limit::Until(_) | Limit::Session(_) => {}
                Limit::ReadOnly => user.grants.values_mut().for_each(|right| *right = Right::Read),
                Limit::Below(path) => intersect(&mut user, &[(path.clone(), Right::Administer)]),
                Limit::ByKey(root) => buckets = Some(root),
                Limit::Within(grants) => intersect(&mut user, grants),
            }
        }
        let in_person = key.is_none() && limits.is_empty();
        let access = |user, own| {
            let buckets = buckets.cloned();
            Access(Scope::Granted(Box::new(Granted {
                user,
                in_person,
                own,
                buckets,
                session: session.cloned(),
            })))
        };
        let own = (!by_policy.is_empty()).then(|| access(user.clone(), None));
        for (path, right) in by_policy {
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

    /// Returns a check that the caller may see whether a path exists.
    pub const fn to_see(&self) -> Demand<'_> {
        let need = Need::See;
        Demand { access: self, need }
    }

    /// Returns a check that the caller has `right` at a path.
    pub const fn to(&self, right: Right) -> Demand<'_> {
        let need = Need::Right(right);
        Demand { access: self, need }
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

    /// Returns the visibility of a resolved path, or `None` if the caller may not see it at all.
    pub fn visibility(&self, path: &str) -> Option<Visibility> {
        if self.is_allowed(path, Need::Right(Right::Read)) {
            return Some(Visibility::Whole);
        }
        self.is_allowed(path, Need::See).then_some(Visibility::Way)
    }

    /// Returns the visibility of an entry that path resolution has found. Returns `None` for a directory from the
    /// history that has since moved to a path which the caller may not see.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn visibility_of<T: ReadTables>(
        &self,
        tables: &T,
        entry: &Entry,
    ) -> Result<Option<Visibility>, T::Error> {
        if !entry.is_directory() || self.is_allowed("/", Need::Right(Right::Read)) {
            return Ok(Some(Visibility::Whole));
        }
        let path = real_path(tables, entry.inode, "")?;
        Ok(path.and_then(|path| self.visibility(&path)))
    }

    /// Returns a filter for the children of `directory` that the caller may see. Returns `None` if the caller may not
    /// even know that the directory exists.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn visible_in<T: ReadTables>(
        &self,
        tables: &T,
        directory: InodeId,
    ) -> Result<Option<Visible<'_>>, T::Error> {
        let access = self;
        let mut above = None;
        if !self.is_allowed("/", Need::Right(Right::Read)) {
            let path = real_path(tables, directory, "")?;
            match path.map(|path| (self.visibility(&path), path)) {
                Some((Some(Visibility::Whole), _)) => {}
                Some((Some(Visibility::Way), path)) => above = Some(path),
                Some((None, _)) | None => return Ok(None),
            }
        }
        Ok(Some(Visible { access, above }))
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

/// A filter that decides which children of a directory the caller may see.
#[derive(Clone, Debug)]
pub struct Visible<'a> {
    access: &'a Access,
    /// The directory's path if the caller may see only some of its children, or `None` if the caller may see all of
    /// them.
    above: Option<String>,
}

impl Visible<'_> {
    /// Returns whether the caller may see all children of the directory.
    pub fn is_everything(&self) -> bool {
        self.above.is_none()
    }

    /// Returns the visibility of the child `name`, or `None` if the child is hidden from the caller.
    pub fn visibility(&self, name: &str, is_directory: bool) -> Option<Visibility> {
        let Some(above) = &self.above else {
            return Some(Visibility::Whole);
        };
        let path = format!("{}/{name}", above.trim_end_matches('/'));
        let visibility = self.access.visibility(&path);
        visibility.filter(|visibility| *visibility == Visibility::Whole || is_directory)
    }
}

impl Demand<'_> {
    /// Returns whether the caller may do everything, so that the check needs no lookups.
    pub(crate) fn is_unlimited(self) -> bool {
        matches!(self.access.0, Scope::Everything)
    }

    /// Returns whether the caller has the needed permission for `entry`, which is or was called `name` in `directory`.
    /// An empty name means the directory itself.
    ///
    /// # Errors
    /// Fails if the tables cannot be read.
    pub fn is_met<T: ReadTables>(
        self,
        tables: &T,
        directory: InodeId,
        name: &str,
        entry: Option<&Entry>,
    ) -> Result<bool, T::Error> {
        match &self.access.0 {
            Scope::Everything => Ok(true),
            Scope::Rewrites => {
                Ok(self.need != Need::Right(Right::Administer) && entry.is_some_and(Entry::needs_rewrite))
            }
            Scope::Granted(granted) => {
                tables.count_work(CHECK_OF_RIGHTS + granted.user.grants.len() as u64 / 2)?;
                let to_read = Need::Right(Right::Read);
                let need = match entry {
                    // Only a directory can be visible as the ancestor of a readable path. Seeing a file requires the
                    // right to read it.
                    Some(entry) if self.need == Need::See && !entry.is_directory() => to_read,
                    _ => self.need,
                };
                if self
                    .access
                    .is_allowed("/", if need == Need::See { to_read } else { need })
                {
                    return Ok(true);
                }
                let path = real_path(tables, directory, name)?;
                Ok(path.is_some_and(|path| self.access.is_allowed(&path, need)))
            }
        }
    }

    /// Checks the permission at a resolved path. `path` is `None` if the path cannot be determined; then only
    /// unrestricted access passes.
    pub(crate) fn check_path(
        self,
        path: Option<&str>,
        target: &dyn std::fmt::Display,
    ) -> Result<(), Refusal> {
        let is_met = |path| self.access.is_allowed(path, self.need);
        if self.is_unlimited() || path.is_some_and(is_met) {
            Ok(())
        } else {
            Err(self.refusal(target))
        }
    }

    /// Returns whether the operation only needs to see or read the path.
    pub(crate) fn only_reads(self) -> bool {
        matches!(self.need, Need::See | Need::Right(Right::Read))
    }

    /// Returns the check for the target of a symbolic link. Rights that come from bucket policies do not apply there.
    pub(crate) fn behind_link(self) -> Self {
        let access = match &self.access.0 {
            Scope::Granted(granted) => granted.own.as_ref().unwrap_or(self.access),
            Scope::Everything | Scope::Rewrites => self.access,
        };
        Demand { access, ..self }
    }

    /// Returns whether a request from an S3 gateway has bypassed a bucket policy that might deny it. That happens if a
    /// link leads from the requested path `target` to a different real path, which is `name` in `directory`. The
    /// gateway evaluates the policy only for the requested key, so its decision is valid only if that key is the real
    /// path of the object.
    pub(crate) fn evades_policy<T: ReadTables>(
        self,
        tables: &T,
        target: &Target,
        mut directory: InodeId,
        name: &str,
        entry: Option<&Entry>,
    ) -> Result<bool, T::Error> {
        let Scope::Granted(granted) = &self.access.0 else {
            return Ok(false);
        };
        let Some(root) = &granted.buckets else {
            return Ok(false);
        };
        let limited = s3_actions(tables, &granted.user.name)?;
        let may_deny = |entry: &Entry| {
            // JSON can write any letter as a `\u` escape, so a policy with escapes might contain `Deny`, too.
            let settings = String::from_utf8_lossy(&entry.attributes.access);
            settings.contains("Deny") || settings.contains("\\u")
        };
        let is_limited = entry.is_some_and(Entry::is_directory) && limited.contains_key(name);
        let mut path = name.to_owned();
        let mut has_policy = is_limited || entry.is_some_and(may_deny);
        loop {
            let is_judged =
                || target.directory == InodeId::ROOT && target.path == root.descendant(path.split('/'));
            if has_policy && !is_judged() {
                return Ok(true);
            }
            let Some(record) = tables.directory(directory)? else {
                return Ok(false);
            };
            let above = tables.entry(record.parent, &record.name)?;
            has_policy = limited.contains_key(&record.name) || above.as_ref().is_some_and(may_deny);
            (directory, path) = (record.parent, format!("{}/{path}", record.name));
        }
    }

    /// Returns a check that the same caller may see whether a path exists.
    pub(crate) fn to_see(self) -> Self {
        let need = Need::See;
        Demand { need, ..self }
    }

    /// Returns a check that the same caller may read a path.
    pub(crate) fn to_read(self) -> Self {
        let need = Need::Right(Right::Read);
        Demand { need, ..self }
    }

    /// Builds the `PermissionDenied` refusal that the caller gets if the check fails.
    pub fn refusal(self, target: &dyn std::fmt::Display) -> Refusal {
        let right = match self.need {
            Need::See => Right::Read,
            Need::Right(right) => right,
        };
        let who = match &self.access.0 {
            Scope::Granted(granted) => granted.user.name.as_str(),
            Scope::Everything | Scope::Rewrites => "a DataServer",
        };
        Refusal::permission_denied(format!("{who} has no right to {right} {target}"))
    }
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
/// such a limit belongs to the user, and also applies to a later bucket with that name. The S3 gateways enforce it.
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
