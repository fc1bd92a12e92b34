//! Translates between this machine's user and group names and the numeric ids that the cluster stores.

use std::collections::HashMap;
use std::process::Command;

use super::failure::Failure;

/// The accounts of this machine.
pub(crate) struct Accounts {
    pub(crate) users: Names,
    pub(crate) groups: Names,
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
        }
    }

    /// The owner and the group of a file, as `anna:staff`.
    pub(crate) fn owner(&self, uid: u32, gid: u32) -> String {
        format!("{}:{}", self.users.name(uid), self.groups.name(gid))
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
