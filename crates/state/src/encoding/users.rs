//! Converts callers' credentials and changes to user accounts to and from the messages of `raft.proto` and
//! `admin.proto`.

use minfs_proto::admin as pb;
use minfs_proto::admin::user_change::Change as P;
use minfs_proto::ids::InodeId;
use minfs_proto::path::CleanPath;
use minfs_proto::raft::{self, limit};

use super::{DecodeError, decode_all, invalid};
use crate::domain::command::{Credential, Limit, Subject, UserChange, UserOp};
use crate::domain::state::Right;

/// Encodes a grant, which is a right and the path at which the right applies.
pub fn grant_to_proto(path: &str, right: Right) -> pb::Grant {
    let right = match right {
        Right::Read => pb::Right::Read,
        Right::Write => pb::Right::Write,
        Right::Administer => pb::Right::Administer,
    };
    pb::Grant {
        path: path.to_owned(),
        right: right.into(),
    }
}

/// Decodes a grant into its path and its right.
///
/// # Errors
/// Fails if the path is not valid, or the right is unknown.
pub fn grant_from_proto(grant: &pb::Grant) -> Result<(CleanPath, Right), DecodeError> {
    Ok((path(&grant.path)?, right_from_proto(grant.right)?))
}

/// Decodes a right.
///
/// # Errors
/// Fails if the right is unknown.
pub fn right_from_proto(right: i32) -> Result<Right, DecodeError> {
    match pb::Right::try_from(right) {
        Ok(pb::Right::Read) => Ok(Right::Read),
        Ok(pb::Right::Write) => Ok(Right::Write),
        Ok(pb::Right::Administer) => Ok(Right::Administer),
        Err(_) => Err(invalid(format!("unknown right: {right}"))),
    }
}

fn path(path: &str) -> Result<CleanPath, DecodeError> {
    CleanPath::parse(path).map_err(|error| invalid(error.0))
}

/// Encodes a change to a user account.
pub fn user_op_to_proto(op: &UserOp) -> pb::UserChange {
    let change = match &op.change {
        UserChange::Add { uid, groups } => P::Add(pb::NewUser {
            uid: *uid,
            groups: groups.clone(),
        }),
        UserChange::GrantBackup => P::GrantBackup(true),
        UserChange::LimitS3(all) => P::LimitS3(pb::S3Actions {
            by_bucket: all.clone(),
        }),
        UserChange::Delete => P::Delete(true),
        UserChange::Grant { path, right } => P::Grant(grant_to_proto(path.as_str(), *right)),
        UserChange::Revoke { path } => P::Revoke(path.to_string()),
        UserChange::AddKey { id, sealed } => P::AddKey(pb::SealedKey {
            id: id.clone(),
            sealed: sealed.clone(),
        }),
        UserChange::LabelKey { id, label } => P::LabelKey(pb::KeyLabel {
            id: id.clone(),
            label: label.clone(),
        }),
        UserChange::DeleteKey { id } => P::DeleteKey(id.clone()),
    };
    pb::UserChange {
        user: op.user.clone(),
        change: Some(change),
    }
}

/// Decodes a change to a user account.
///
/// # Errors
/// Fails if a required field is missing or a value is invalid.
pub fn user_op_from_proto(change: pb::UserChange) -> Result<UserOp, DecodeError> {
    let pb::UserChange { user, change } = change;
    let change = match change {
        Some(P::Add(pb::NewUser { uid, groups })) => UserChange::Add { uid, groups },
        Some(P::Delete(true)) => UserChange::Delete,
        Some(P::Grant(grant)) => UserChange::Grant {
            path: path(&grant.path)?,
            right: right_from_proto(grant.right)?,
        },
        Some(P::Revoke(revoked)) => UserChange::Revoke {
            path: path(&revoked)?,
        },
        Some(P::AddKey(pb::SealedKey { id, sealed })) => {
            minfs_proto::limits::check_key_id(&id).map_err(invalid)?;
            UserChange::AddKey { id, sealed }
        }
        Some(P::LabelKey(pb::KeyLabel { id, label })) => {
            minfs_proto::limits::check_key_label(&label).map_err(invalid)?;
            UserChange::LabelKey { id, label }
        }
        Some(P::DeleteKey(id)) => UserChange::DeleteKey { id },
        Some(P::GrantBackup(true)) => UserChange::GrantBackup,
        Some(P::LimitS3(pb::S3Actions { by_bucket })) => {
            minfs_proto::limits::check_s3_actions(&by_bucket).map_err(invalid)?;
            UserChange::LimitS3(by_bucket)
        }
        Some(P::Delete(false) | P::GrantBackup(false)) | None => {
            return Err(invalid(format!("no change of user {user} is given")));
        }
    };
    Ok(UserOp { user, change })
}

/// Encodes the subject of a command: the identity whose rights are checked. Returns `None` for `Subject::Anyone`, who
/// may do everything.
pub(super) fn subject_to_proto(subject: &Subject) -> Option<raft::Subject> {
    let limit = |limit: &Limit| {
        let limit = match limit {
            Limit::Below(path) => limit::Limit::Below(path.to_string()),
            Limit::Session(session) => limit::Limit::Session(session.clone()),
            Limit::ReadOnly => limit::Limit::ReadOnly(true),
            Limit::Untrusted => limit::Limit::Untrusted(true),
            Limit::Bucket(path, inode) => limit::Limit::Bucket(raft::JudgedBucket {
                path: path.to_string(),
                inode: inode.0,
            }),
            Limit::Until(ms) => limit::Limit::UntilMs(*ms),
            Limit::ByKey(path) => limit::Limit::ByKey(path.to_string()),
            Limit::Within(grants) => limit::Limit::Within(raft::Within {
                grants: grants
                    .iter()
                    .map(|(path, right)| grant_to_proto(path.as_str(), *right))
                    .collect(),
            }),
        };
        raft::Limit { limit: Some(limit) }
    };
    match subject {
        Subject::Anyone => None,
        Subject::DataServer => Some(raft::Subject::default()),
        Subject::User(Credential {
            user,
            key,
            limits,
            by_policy,
        }) => Some(raft::Subject {
            user: user.clone(),
            key: key.clone().unwrap_or_default(),
            limits: limits.iter().map(limit).collect(),
            by_policy: by_policy
                .iter()
                .map(|(path, right)| grant_to_proto(path.as_str(), *right))
                .collect(),
        }),
    }
}

/// Decodes the subject of a command: the identity whose rights are checked.
///
/// # Errors
/// Fails if the credential contains an unknown restriction. Ignoring the restriction would give the caller too many
/// rights.
pub(super) fn subject_from_proto(subject: Option<raft::Subject>) -> Result<Subject, DecodeError> {
    let Some(raft::Subject {
        user,
        key,
        limits,
        by_policy,
    }) = subject
    else {
        return Ok(Subject::Anyone);
    };
    if user.is_empty() {
        return Ok(Subject::DataServer);
    }
    let limit = |found: raft::Limit| match found.limit {
        Some(limit::Limit::Below(below)) => Ok(Limit::Below(path(&below)?)),
        Some(limit::Limit::Session(session)) => Ok(Limit::Session(session)),
        Some(limit::Limit::ReadOnly(_)) => Ok(Limit::ReadOnly),
        Some(limit::Limit::Untrusted(_)) => Ok(Limit::Untrusted),
        Some(limit::Limit::Bucket(bucket)) => Ok(Limit::Bucket(path(&bucket.path)?, InodeId(bucket.inode))),
        Some(limit::Limit::UntilMs(ms)) => Ok(Limit::Until(ms)),
        Some(limit::Limit::ByKey(root)) => Ok(Limit::ByKey(path(&root)?)),
        Some(limit::Limit::Within(within)) => decode_all(&within.grants, grant_from_proto).map(Limit::Within),
        None => Err(invalid("unknown limit of a token")),
    };
    Ok(Subject::User(Credential {
        user,
        key: Some(key).filter(|key| !key.is_empty()),
        limits: decode_all(limits, limit)?,
        by_policy: decode_all(&by_policy, grant_from_proto)?,
    }))
}
