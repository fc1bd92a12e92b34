//! The records of users.

use std::collections::BTreeMap;
use std::fmt;

/// What a user may do at a path and at everything below it. Each right includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// See, read, and read the past.
    Read,
    /// Change.
    Write,
    /// Restore, delete for ever, set quotas, and give these rights to others. At the root also everything that operators
    /// do.
    Administer,
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Right::Read => "read",
            Right::Write => "write",
            Right::Administer => "administer",
        })
    }
}

/// A person or a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The name in its certificate. Also the key of the record.
    pub name: String,
    /// The owner of what it creates.
    pub uid: u32,
    /// Its groups. The first one is that of what it creates.
    pub groups: Vec<u32>,
    /// Its rights by path.
    pub grants: BTreeMap<String, Right>,
    /// What proves who it is, where it has no certificate.
    pub keys: Vec<Key>,
}

/// A secret that a user shares with the cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct Key {
    /// Its public name: the access key id of S3.
    pub id: String,
    /// The secret, encrypted with a key that is not in the state.
    pub sealed: Vec<u8>,
    /// When it was made, Unix milliseconds by the leader's clock.
    pub since_ms: i64,
}

impl fmt::Debug for Key {
    /// Without the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id)
    }
}
