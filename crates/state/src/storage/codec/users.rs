//! Encodes the records of user accounts.

use minfs_proto::admin as pb;
use prost::Message;

use super::{StorageError, decode, encode};
use crate::domain::state::{Key, Right, User};
use crate::encoding;

/// The stored form of a user. The user's name is in the record's key.
#[derive(Clone, PartialEq, Message)]
struct UserRecord {
    #[prost(uint32, tag = "1")]
    uid: u32,
    #[prost(uint32, repeated, tag = "2")]
    groups: Vec<u32>,
    #[prost(message, repeated, tag = "3")]
    grants: Vec<pb::Grant>,
    #[prost(message, repeated, tag = "4")]
    keys: Vec<KeyRecord>,
}

#[derive(Clone, PartialEq, Message)]
struct KeyRecord {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(bytes = "vec", tag = "2")]
    sealed: Vec<u8>,
    #[prost(int64, tag = "3")]
    since_ms: i64,
    #[prost(string, tag = "4")]
    label: String,
    #[prost(int64, tag = "5")]
    used_ms: i64,
}

pub fn encode_user(user: &User) -> Vec<u8> {
    let User {
        name: _,
        uid,
        groups,
        grants,
        keys,
    } = user;
    let grant = |(path, right): (&String, &Right)| encoding::grant_to_proto(path, *right);
    let key = |key: &Key| KeyRecord {
        id: key.id.clone(),
        sealed: key.sealed.clone(),
        label: key.label.clone(),
        used_ms: key.used_ms,
        since_ms: key.since_ms,
    };
    encode(&UserRecord {
        uid: *uid,
        groups: groups.clone(),
        grants: grants.iter().map(grant).collect(),
        keys: keys.iter().map(key).collect(),
    })
}

pub fn decode_user(name: &str, bytes: &[u8]) -> Result<User, StorageError> {
    let record: UserRecord = decode("user", bytes)?;
    let grant = |grant: pb::Grant| {
        let right = encoding::right_from_proto(grant.right).map_err(|source| StorageError::Decode {
            what: format!("user {name}"),
            source,
        })?;
        Ok((grant.path, right))
    };
    let key = |key: KeyRecord| Key {
        id: key.id,
        sealed: key.sealed,
        label: key.label,
        used_ms: key.used_ms,
        since_ms: key.since_ms,
    };
    Ok(User {
        name: name.to_owned(),
        uid: record.uid,
        groups: record.groups,
        grants: record
            .grants
            .into_iter()
            .map(grant)
            .collect::<Result<_, StorageError>>()?,
        keys: record.keys.into_iter().map(key).collect(),
    })
}
