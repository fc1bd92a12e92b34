//! Changes of users.

use std::fmt;

use minfs_proto::path::CleanPath;

use crate::domain::state::Right;

/// A change of a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserOp {
    /// The user's name.
    pub user: String,
    /// What changes.
    pub change: UserChange,
}

/// What changes about a user.
#[derive(Clone, PartialEq, Eq)]
pub enum UserChange {
    /// It is new, and has no rights.
    Add {
        /// See [`User::uid`](crate::domain::state::User::uid). `None`: the next free number.
        uid: Option<u32>,
        /// See [`User::groups`](crate::domain::state::User::groups).
        groups: Vec<u32>,
    },
    /// It is deleted, with its rights and keys.
    Delete,
    /// It gets a right at a path and below. A right that it has at exactly this path is replaced.
    Grant {
        /// The path. It need not exist.
        path: CleanPath,
        /// The right.
        right: Right,
    },
    /// It loses the right that was granted at exactly this path.
    Revoke {
        /// The path.
        path: CleanPath,
    },
    /// It gets a key.
    AddKey {
        /// The key's public name.
        id: String,
        /// See [`Key::sealed`](crate::domain::state::Key::sealed).
        sealed: Vec<u8>,
    },
    /// A key is deleted. Every token that was made with it is worth nothing from now on.
    DeleteKey {
        /// The key's public name.
        id: String,
    },
}

impl fmt::Debug for UserChange {
    /// Without secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UserChange::Add { uid, groups } => write!(f, "Add({uid:?}, {groups:?})"),
            UserChange::Delete => write!(f, "Delete"),
            UserChange::Grant { path, right } => write!(f, "Grant({right} at {path})"),
            UserChange::Revoke { path } => write!(f, "Revoke({path})"),
            UserChange::AddKey { id, .. } => write!(f, "AddKey({id})"),
            UserChange::DeleteKey { id } => write!(f, "DeleteKey({id})"),
        }
    }
}

impl UserOp {
    pub(super) fn size_hint(&self) -> usize {
        let change = match &self.change {
            UserChange::Add { groups, .. } => 5 * groups.len(),
            UserChange::Grant { path, .. } | UserChange::Revoke { path } => path.as_str().len(),
            UserChange::AddKey { id, sealed } => id.len() + sealed.len(),
            UserChange::DeleteKey { id } => id.len(),
            UserChange::Delete => 0,
        };
        self.user.len() + change
    }
}
