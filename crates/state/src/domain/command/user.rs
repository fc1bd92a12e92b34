//! Defines the commands that change users, their grants and their access keys.

use std::collections::BTreeMap;
use std::fmt;

use minfs_proto::path::CleanPath;

use crate::domain::state::Right;

/// A change of a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UserOp {
    /// The user's name.
    pub user: String,
    /// The change to apply to the user.
    pub change: UserChange,
}

/// What changes about a user.
#[derive(Clone, PartialEq, Eq)]
pub enum UserChange {
    /// Creates the user, without any rights.
    Add {
        /// The user's [`uid`](crate::domain::state::User::uid), or `None` to assign the next free number.
        uid: Option<u32>,
        /// See [`User::groups`](crate::domain::state::User::groups).
        groups: Vec<u32>,
    },
    /// Deletes the user, including all grants and keys.
    Delete,
    /// Grants the user a right at a path and below it. Replaces an existing grant at exactly this path.
    Grant {
        /// The path. It need not exist.
        path: CleanPath,
        /// The right.
        right: Right,
    },
    /// Lets the user follow the cluster with a backup. A revocation at the root ends that.
    GrantBackup,
    /// Replaces the user's [`s3_actions`](crate::domain::access::rights::s3_actions).
    LimitS3(BTreeMap<String, String>),
    /// Removes the user's grant at exactly this path.
    Revoke {
        /// The path.
        path: CleanPath,
    },
    /// Adds an access key to the user.
    AddKey {
        /// The key's public name.
        id: String,
        /// See [`Key::sealed`](crate::domain::state::Key::sealed).
        sealed: Vec<u8>,
    },
    /// Sets the label of an access key.
    LabelKey {
        /// The key's public name.
        id: String,
        /// See [`Key::label`](crate::domain::state::Key::label).
        label: String,
    },
    /// Deletes an access key, which invalidates all tokens that were made with it.
    DeleteKey {
        /// The key's public name.
        id: String,
    },
}

impl fmt::Debug for UserChange {
    /// Formats the change without the secret of a key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UserChange::Add { uid, groups } => write!(f, "Add({uid:?}, {groups:?})"),
            UserChange::GrantBackup => write!(f, "Grant(backup at /)"),
            UserChange::LimitS3(by_bucket) => write!(f, "LimitS3({by_bucket:?})"),
            UserChange::Delete => write!(f, "Delete"),
            UserChange::Grant { path, right } => write!(f, "Grant({right} at {path})"),
            UserChange::Revoke { path } => write!(f, "Revoke({path})"),
            UserChange::AddKey { id, .. } => write!(f, "AddKey({id})"),
            UserChange::LabelKey { id, label } => write!(f, "LabelKey({id}, {label:?})"),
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
            UserChange::LabelKey { id, label } => id.len() + label.len(),
            UserChange::DeleteKey { id } => id.len(),
            UserChange::LimitS3(all) => all.iter().map(|(bucket, list)| bucket.len() + list.len()).sum(),
            UserChange::Delete | UserChange::GrantBackup => 0,
        };
        self.user.len() + change
    }
}
