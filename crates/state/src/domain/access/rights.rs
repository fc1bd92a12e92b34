//! Who may do what, and where.
//!
//! A walk to a place ([`place_of`](crate::domain::tree::walk::place_of)) needs a [`Demand`]: what for, and for whom. So nothing is read or
//! changed without a check, and the check sees the place that links and inodes lead to. Changes are judged where they are
//! applied, reads in the transaction that reads.
//!
//! Invariants:
//! - Rights belong to paths, and to the present place of a directory. Whoever may not read it now may not read its past.
//! - Whoever may not see a place gets the same answer whether there is something or not.
//! - A right that a bucket's policy gives does not hold behind a symbolic link. So a writer cannot make other files public.
//! - No link leads a request of an S3 gateway past a `Deny`.

use minfs_proto::ids::InodeId;
use minfs_proto::metadata::ANONYMOUS;
use minfs_proto::path::CleanPath;

use crate::domain::command::{Credential, Limit, Refusal, Subject, Target};
use crate::domain::formats::WITH_USERS;
use crate::domain::state::{Entry, HIDDEN, Right, User};
use crate::domain::tables::ReadTables;

/// The work of building a path and comparing it with a few grants. It is part of the format: never change it.
const CHECK_OF_RIGHTS: u64 = 16;

/// The first user of every cluster.
pub const ADMIN: &str = "admin";

// Programs that were written for 0.5.0 know the gate by this name.
#[doc(hidden)]
pub use crate::domain::formats::WITH_USERS as SINCE_FORMAT;

/// The owner of what is created without a signature: `nobody` on Linux.
const NOBODY: u32 = 65_534;

/// What a request may do.
#[derive(Clone, Debug)]
pub struct Access(Scope);

#[derive(Clone, Debug)]
enum Scope {
    Everything,
    Granted(Box<Granted>),
    /// Only files that a DataServer should write anew.
    Rewrites,
}

/// What a user may do with what it has shown.
#[derive(Clone, Debug)]
struct Granted {
    user: User,
    /// A certificate proves that it is the user, and not only somebody who got a token.
    in_person: bool,
    /// The same without what policies add, if they add something.
    own: Option<Access>,
    /// See [`Limit::ByKey`].
    buckets: Option<CleanPath>,
}

/// How much of a place a request may see.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sight {
    /// Everything.
    Whole,
    /// That it is there: it is on the way to something that may be read.
    Way,
}

/// What a request wants to do with a place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Need {
    See,
    Right(Right),
}

/// What is needed at a place, and by whom.
#[derive(Clone, Copy, Debug)]
pub struct Demand<'a> {
    access: &'a Access,
    need: Need,
}

impl Demand<'static> {
    /// For reads and changes that the cluster makes for itself.
    pub const UNCHECKED: Demand<'static> = Access::EVERYTHING.to_see();
}

impl Access {
    /// Whatever the cluster can do.
    pub const EVERYTHING: &'static Access = &Access(Scope::Everything);

    /// What `subject` may do at `now_ms`, Unix milliseconds.
    ///
    /// # Errors
    /// Those of the tables. Inside: what the subject has shown is not valid any more.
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
        let mut buckets = None;
        for limit in limits {
            match limit {
                Limit::Until(until_ms) if now_ms >= *until_ms => {
                    return refused(format!("the token of {name} has expired"));
                }
                Limit::Until(_) => {}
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
            })))
        };
        let own = (!by_policy.is_empty()).then(|| access(user.clone(), None));
        for (path, right) in by_policy {
            let has = user.grants.entry(path.to_string()).or_insert(*right);
            *has = (*right).max(*has);
        }
        Ok(Ok(access(user, own)))
    }

    /// Whether a user asks, and not a server or a client of an open cluster.
    pub(crate) fn is_of_user(&self) -> bool {
        matches!(self.0, Scope::Granted(_))
    }

    /// To see that something is there.
    pub const fn to_see(&self) -> Demand<'_> {
        let need = Need::See;
        Demand { access: self, need }
    }

    /// To do something that needs a right.
    pub const fn to(&self, right: Right) -> Demand<'_> {
        let need = Need::Right(right);
        Demand { access: self, need }
    }

    /// The owner of what is created: user and group. `None`: the usual one.
    pub(crate) fn owner(&self) -> Option<(u32, u32)> {
        match &self.0 {
            Scope::Granted(granted) => {
                let User { uid, groups, .. } = &granted.user;
                Some((*uid, groups.first().copied().unwrap_or(*uid)))
            }
            Scope::Everything | Scope::Rewrites => None,
        }
    }

    /// Whether the rights are those of this user.
    pub fn is_by(&self, name: &str) -> bool {
        matches!(&self.0, Scope::Granted(granted) if granted.user.name == name)
    }

    /// Whether it is this user in person.
    pub fn is_in_person(&self, name: &str) -> bool {
        match &self.0 {
            Scope::Everything => true,
            Scope::Granted(granted) => granted.in_person && granted.user.name == name,
            Scope::Rewrites => false,
        }
    }

    /// Checks a right at a path that is the real one: no link is followed.
    ///
    /// # Errors
    /// The right is missing.
    pub fn check_path(&self, right: Right, path: &str) -> Result<(), Refusal> {
        match self.is_allowed(path, Need::Right(right)) {
            true => Ok(()),
            false => Err(self.to(right).refusal(&path)),
        }
    }

    /// How much of a real path may be seen.
    pub fn sight(&self, path: &str) -> Option<Sight> {
        if self.is_allowed(path, Need::Right(Right::Read)) {
            return Some(Sight::Whole);
        }
        self.is_allowed(path, Need::See).then_some(Sight::Way)
    }

    /// How much of something may be seen that a walk has found. `None`: a directory that was there, but is now where it may
    /// not be seen.
    ///
    /// # Errors
    /// Those of the tables.
    pub fn sight_of<T: ReadTables>(&self, tables: &T, entry: &Entry) -> Result<Option<Sight>, T::Error> {
        if !entry.is_directory() || self.is_allowed("/", Need::Right(Right::Read)) {
            return Ok(Some(Sight::Whole));
        }
        let path = real_path(tables, entry.inode, "")?;
        Ok(path.and_then(|path| self.sight(&path)))
    }

    /// What may be seen in a directory. `None`: nothing, also not that it exists.
    ///
    /// # Errors
    /// Those of the tables.
    pub fn visible_in<T: ReadTables>(
        &self,
        tables: &T,
        directory: InodeId,
    ) -> Result<Option<Visible<'_>>, T::Error> {
        let (access, mut above) = (self, None);
        if !self.is_allowed("/", Need::Right(Right::Read)) {
            let path = real_path(tables, directory, "")?;
            match path.map(|path| (self.sight(&path), path)) {
                Some((Some(Sight::Whole), _)) => {}
                Some((Some(Sight::Way), path)) => above = Some(path),
                Some((None, _)) | None => return Ok(None),
            }
        }
        Ok(Some(Visible { access, above }))
    }

    /// Whether the only thing that is allowed is to write files anew.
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

/// What may be seen in a directory.
#[derive(Clone, Debug)]
pub struct Visible<'a> {
    access: &'a Access,
    /// The directory's path, if only some names may be seen.
    above: Option<String>,
}

impl Visible<'_> {
    /// Whether all children may be seen.
    pub fn is_everything(&self) -> bool {
        self.above.is_none()
    }

    /// How much of a child may be seen.
    pub fn sight(&self, name: &str, is_directory: bool) -> Option<Sight> {
        let Some(above) = &self.above else {
            return Some(Sight::Whole);
        };
        let path = format!("{}/{name}", above.trim_end_matches('/'));
        let sight = self.access.sight(&path);
        sight.filter(|sight| *sight == Sight::Whole || is_directory)
    }
}

impl Demand<'_> {
    /// Whether the access has no limits, so that nothing must be looked up.
    pub(crate) fn is_unlimited(self) -> bool {
        matches!(self.access.0, Scope::Everything)
    }

    /// Whether `entry`, which is or was called `name` in `directory`, may be used so. An empty name means the directory
    /// itself.
    ///
    /// # Errors
    /// Those of the tables.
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
                    // Only directories are on the way to something.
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

    /// Checks it at a real path. `None`: nobody knows the path any more.
    pub(crate) fn check_path(
        self,
        path: Option<&str>,
        target: &dyn std::fmt::Display,
    ) -> Result<(), Refusal> {
        let is_met = |path| self.access.is_allowed(path, self.need);
        match self.is_unlimited() || path.is_some_and(is_met) {
            true => Ok(()),
            false => Err(self.refusal(target)),
        }
    }

    /// Whether it changes nothing.
    pub(crate) fn only_reads(self) -> bool {
        matches!(self.need, Need::See | Need::Right(Right::Read))
    }

    /// The same demand for a place that a symbolic link has led to.
    pub(crate) fn behind_link(self) -> Self {
        let access = match &self.access.0 {
            Scope::Granted(granted) => granted.own.as_ref().unwrap_or(self.access),
            Scope::Everything | Scope::Rewrites => self.access,
        };
        Demand { access, ..self }
    }

    /// Whether a link has led `target` to `name` in `directory`, past a policy that may deny it. A gateway knows only the key that
    /// was asked for, so it has judged the place only if that is its real key.
    pub(crate) fn evades_policy<T: ReadTables>(
        self,
        tables: &T,
        target: &Target,
        (mut directory, name): (InodeId, &str),
        entry: Option<&Entry>,
    ) -> Result<bool, T::Error> {
        let Some(root) = (match &self.access.0 {
            Scope::Granted(granted) => granted.buckets.as_ref(),
            Scope::Everything | Scope::Rewrites => None,
        }) else {
            return Ok(false);
        };
        let may_deny = |entry: &Entry| {
            // JSON can write any letter as an escape.
            let settings = String::from_utf8_lossy(&entry.attributes.access);
            settings.contains("Deny") || settings.contains("\\u")
        };
        let (mut path, mut has_policy) = (name.to_owned(), entry.is_some_and(may_deny));
        loop {
            let is_judged =
                || target.directory == InodeId::ROOT && target.path == root.descendant(path.split('/'));
            if has_policy && !is_judged() {
                return Ok(true);
            }
            let Some(record) = tables.directory(directory)? else {
                return Ok(false);
            };
            has_policy = tables
                .entry(record.parent, &record.name)?
                .as_ref()
                .is_some_and(may_deny);
            (directory, path) = (record.parent, format!("{}/{path}", record.name));
        }
    }

    /// The same demand, but only to see.
    pub(crate) fn to_see(self) -> Self {
        let need = Need::See;
        Demand { need, ..self }
    }

    /// The same demand, but to read all of it.
    pub(crate) fn to_read(self) -> Self {
        let need = Need::Right(Right::Read);
        Demand { need, ..self }
    }

    /// The answer if it is not met.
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

/// The first user, who may do everything.
pub(crate) fn first_user() -> User {
    User {
        name: ADMIN.to_owned(),
        uid: 0,
        groups: Vec::new(),
        grants: [("/".to_owned(), Right::Administer)].into(),
        keys: Vec::new(),
    }
}

/// The user of this name.
///
/// # Errors
/// Those of the tables.
pub fn user<T: ReadTables>(tables: &T, name: &str) -> Result<Option<User>, T::Error> {
    match tables.user(name)? {
        None if name == ADMIN && tables.counters()?.format < WITH_USERS => Ok(Some(first_user())),
        found => Ok(found),
    }
}

/// Whether a path is `above` or below it. Both are clean.
pub(super) fn is_below(path: &str, above: &str) -> bool {
    let rest = path.strip_prefix(above.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Leaves the user only what `limits` allow, too.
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

/// The present path of `name` in `directory`, also if the directory is deleted: then it is the path that it had. An empty
/// name means the directory itself. `None`: records on the way have expired.
///
/// # Errors
/// Those of the tables.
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
