//! A user's grants in the form that configuration files use, such as `{ /photos: write }`, and the changes that give an
//! existing user exactly these grants.

use std::collections::BTreeMap;

use minfs_proto::admin::user_change::Change;
use minfs_proto::admin::{Grant, Right, User};
use minfs_proto::limits::MAX_GRANTS;
use minfs_proto::path::CleanPath;
use serde::{Deserialize, Serialize};

/// A map from normalized absolute paths to the right that applies at and below each path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "BTreeMap<String, String>", into = "BTreeMap<String, String>")]
pub struct Grants {
    rights: BTreeMap<String, Right>,
    /// The session of single sign-on for which the MetaServers have computed these grants, or an empty string.
    session: String,
}

/// Returns the name of a right as users write it: `read`, `write` or `administer`.
pub fn word(right: Right) -> &'static str {
    match right {
        Right::Read => "read",
        Right::Write => "write",
        Right::Administer => "administer",
    }
}

impl TryFrom<BTreeMap<String, String>> for Grants {
    type Error = String;

    fn try_from(typed: BTreeMap<String, String>) -> Result<Self, String> {
        let mut grants = BTreeMap::new();
        for (path, right) in typed {
            let clean = CleanPath::parse(&path).ok().filter(|_| path.starts_with('/'));
            let clean = clean
                .ok_or_else(|| format!("a grant is `/PATH: RIGHT`, and {path:?} is no absolute path"))?;
            let named = [Right::Read, Right::Write, Right::Administer]
                .into_iter()
                .find(|it| word(*it).eq_ignore_ascii_case(&right));
            let right =
                named.ok_or_else(|| format!("a right is read, write or administer, and not {right:?}"))?;
            if grants.insert(clean.to_string(), right).is_some() {
                return Err(format!("there are two grants at {clean}"));
            }
        }
        if grants.len() > MAX_GRANTS {
            return Err(format!("a user can have {MAX_GRANTS} grants"));
        }
        Ok(Grants::new(grants))
    }
}

impl From<Grants> for BTreeMap<String, String> {
    fn from(grants: Grants) -> Self {
        grants
            .rights
            .into_iter()
            .map(|(path, right)| (path, word(right).to_owned()))
            .collect()
    }
}

/// Merges several sets of grants, keeping the highest right for each path.
impl<'g> FromIterator<&'g Grants> for Grants {
    fn from_iter<T: IntoIterator<Item = &'g Grants>>(all: T) -> Self {
        let mut sum = BTreeMap::new();
        for (path, right) in all.into_iter().flat_map(|grants| &grants.rights) {
            let highest = sum.entry(path.clone()).or_insert(*right);
            *highest = (*right).max(*highest);
        }
        Grants::new(sum)
    }
}

impl Grants {
    fn new(rights: BTreeMap<String, Right>) -> Grants {
        Grants {
            rights,
            session: String::new(),
        }
    }

    /// Decodes the scope of a key.
    pub(crate) fn of_scope(scope: User) -> Grants {
        Grants {
            rights: scope
                .grants
                .iter()
                .map(|grant| (grant.path.clone(), grant.right()))
                .collect(),
            session: scope.name,
        }
    }

    /// Encodes these grants as the scope of a request. A session is only named, and the MetaServers judge it anew.
    pub(crate) fn to_scope(&self) -> User {
        User {
            name: self.session.clone(),
            grants: if self.session.is_empty() {
                self.to_vec()
            } else {
                Vec::new()
            },
            ..User::default()
        }
    }

    /// Returns grants that allow everything on every path. Used as a scope, they do not restrict a user at all.
    pub fn everything() -> Grants {
        Grants::new([("/".to_owned(), Right::Administer)].into())
    }

    /// Returns whether there are no grants.
    pub fn is_empty(&self) -> bool {
        self.rights.is_empty()
    }

    /// The grants in the order of their paths.
    pub fn to_vec(&self) -> Vec<Grant> {
        let grant = |(path, right): (&String, &Right)| Grant {
            path: path.clone(),
            right: (*right).into(),
        };
        self.rights.iter().map(grant).collect()
    }

    /// Returns the changes that give `user` each grant in this set that the user does not have yet. Changes that lower
    /// a right come last, so that a right which moves to another path is never missing.
    pub fn grants<'a>(&'a self, user: &'a User) -> impl Iterator<Item = Change> + 'a {
        let mut new = Vec::from_iter(
            self.to_vec()
                .into_iter()
                .filter(|grant| !user.grants.contains(grant)),
        );
        new.sort_by_key(|new| {
            user.grants
                .iter()
                .any(|old| old.path == new.path && old.right() > new.right())
        });
        new.into_iter().map(Change::Grant)
    }

    /// Returns the changes that revoke the grants of `user` at all paths that are not in this set.
    pub fn revokes<'a>(&'a self, user: &'a User) -> impl Iterator<Item = Change> + 'a {
        let others = user
            .grants
            .iter()
            .filter(|grant| !self.rights.contains_key(&grant.path));
        others.map(|grant| Change::Revoke(grant.path.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_right_is_lowered_after_the_others_are_given() {
        let grant = |path: &str, right: Right| Grant {
            path: path.to_owned(),
            right: right.into(),
        };
        let user = User {
            grants: vec![grant("/u", Right::Write), grant("/u/c", Right::Read)],
            ..User::default()
        };
        let wanted = [
            ("/u/b", Right::Write),
            ("/u/c", Right::Write),
            ("/u", Right::Read),
        ];
        let grants = Grants::new(wanted.map(|(path, right)| (path.to_owned(), right)).into());
        assert_eq!(
            Vec::from_iter(grants.grants(&user)),
            wanted.map(|(path, right)| Change::Grant(grant(path, right)))
        );
    }
}
