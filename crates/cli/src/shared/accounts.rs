//! Translates between names and the numeric ids that the cluster stores.
//!
//! A uid stands for the MinFS user who has it. Only a uid without such a user is looked up among this machine's accounts,
//! because it then comes from a mount or from an upload that has kept its owners.

use std::collections::{BTreeSet, HashMap};
use std::process::Command;

use minfs_client::Client;
use minfs_client::proto::admin::FindUsersRequest;
use minfs_client::proto::limits::MAX_FOUND_USERS;

use super::failure::Failure;

/// The accounts of this machine, and the MinFS users that have been looked up.
pub(crate) struct Accounts {
    pub(crate) users: Names,
    pub(crate) groups: Names,
    owners: HashMap<u32, Owner>,
}

/// What the cluster says about a uid.
enum Owner {
    User(String),
    NoUser,
    /// Only an administrator may look up other users.
    Hidden,
}

/// A table of names and numeric ids, for either users or groups.
pub(crate) struct Names {
    /// The database to query with `getent`: `passwd` or `group`.
    database: &'static str,
    /// The names and ids, in the order in which `/etc/passwd` or `/etc/group` lists them.
    known: Vec<(String, u32)>,
    by_number: HashMap<u32, usize>,
}

impl Accounts {
    /// Reads `/etc/passwd` and `/etc/group`. An unreadable file is treated as empty.
    pub(crate) fn read() -> Self {
        let read =
            |path, database| Names::parse(database, &std::fs::read_to_string(path).unwrap_or_default());
        Self {
            users: read("/etc/passwd", "passwd"),
            groups: read("/etc/group", "group"),
            owners: HashMap::from([(0, Owner::NoUser)]),
        }
    }

    /// Asks the cluster for the users with these uids. If it gives no answer, the uids are shown as numbers.
    pub(crate) async fn look_up(&mut self, client: &Client, uids: impl IntoIterator<Item = u32>) {
        let new = BTreeSet::from_iter(uids.into_iter().filter(|uid| !self.owners.contains_key(uid)));
        for uids in Vec::from_iter(new).chunks(MAX_FOUND_USERS) {
            let request = FindUsersRequest {
                uids: uids.to_vec(),
                only_names: true,
                ..FindUsersRequest::default()
            };
            let found = client.find_users(request).await.unwrap_or_default();
            let other = || {
                if found.sees_all {
                    Owner::NoUser
                } else {
                    Owner::Hidden
                }
            };
            self.owners.extend(uids.iter().map(|uid| (*uid, other())));
            self.owners.extend(
                found
                    .users
                    .into_iter()
                    .map(|user| (user.uid, Owner::User(user.name))),
            );
        }
    }

    /// Converts a typed user name or number to a uid. An account of this machine goes before a MinFS user of that name.
    pub(crate) async fn uid_of(&self, client: &Client, typed: &str) -> Result<u32, Failure> {
        let unknown = match self.users.number(typed) {
            Ok(uid) => return Ok(uid),
            Err(unknown) => unknown,
        };
        let request = FindUsersRequest {
            names: vec![typed.to_owned()],
            only_names: true,
            ..FindUsersRequest::default()
        };
        let found = client.find_users(request).await.unwrap_or_default();
        found.users.first().map(|user| user.uid).ok_or(unknown)
    }

    /// The owner and the group of a file, as `anna:staff`. Call [`Self::look_up`] first.
    pub(crate) fn owner(&self, uid: u32, gid: u32) -> String {
        match self.owners.get(&uid) {
            // A user without groups has her uid as her gid.
            Some(Owner::User(name)) if gid == uid => format!("{name}:{name}"),
            Some(Owner::User(name)) => format!("{name}:{gid}"),
            Some(Owner::NoUser) => format!("{}:{}", self.users.name(uid), self.groups.name(gid)),
            Some(Owner::Hidden) | None => format!("{uid}:{gid}"),
        }
    }
}

impl Names {
    fn parse(database: &'static str, text: &str) -> Self {
        let mut names = Self {
            database,
            known: Vec::new(),
            by_number: HashMap::new(),
        };
        for (name, number) in text.lines().filter_map(entry) {
            names.by_number.entry(number).or_insert(names.known.len());
            names.known.push((name.to_owned(), number));
        }
        names
    }

    /// Returns the name for a numeric id, or the id itself as text if it has no name.
    pub(crate) fn name(&self, number: u32) -> String {
        match self.by_number.get(&number) {
            Some(index) => self.known[*index].0.clone(),
            None => number.to_string(),
        }
    }

    /// Converts a typed name or number to a numeric id. A name that is not in the local file is looked up with
    /// `getent`, which also knows network accounts.
    pub(crate) fn number(&self, typed: &str) -> Result<u32, Failure> {
        if let Some((_, number)) = self.known.iter().find(|(name, _)| name == typed) {
            return Ok(*number);
        }
        if let Ok(number) = typed.parse() {
            return Ok(number);
        }
        let asked = Command::new("getent").args([self.database, typed]).output();
        let answer = asked.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
        let found = answer
            .unwrap_or_default()
            .lines()
            .find_map(|line| Some(entry(line)?.1));
        found.ok_or_else(|| {
            let what = if self.database == "passwd" {
                "user"
            } else {
                "group"
            };
            Failure::Usage(format!("invalid {what}: {typed:?}"))
        })
    }
}

/// Returns the name and the numeric id from a passwd or group line such as `anna:x:1000:…`.
fn entry(line: &str) -> Option<(&str, u32)> {
    let mut fields = line.split(':');
    let name = fields.next()?;
    Some((name, fields.nth(1)?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_are_found_in_the_file() {
        let names = Names::parse(
            "passwd",
            "root:x:0:0:r:/root:/bin/sh\ntoor:x:0:0::/:\n# no\nanna:x:7:7:::\n",
        );
        assert_eq!(
            (names.name(0), names.name(7), names.name(8)),
            ("root".into(), "anna".into(), "8".into())
        );
        assert_eq!(
            (names.number("toor").unwrap(), names.number("anna").unwrap()),
            (0, 7)
        );
        assert_eq!(names.number("1234").unwrap(), 1234);
        let error = names.number("no such user").unwrap_err();
        assert_eq!(error.to_string(), "invalid user: \"no such user\"");
    }
}
