//! The records of users.

use std::collections::BTreeMap;
use std::fmt;

/// What a user may do at a path and at everything below it. Each right includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// Allows listing and reading entries, including their history.
    Read,
    /// Allows creating, changing and deleting entries.
    Write,
    /// Allows restoring, deleting permanently, setting quotas, and granting rights to other users. At the root, it also
    /// allows all operator commands.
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

/// The account of a person or a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The user's name, as it appears in certificates. It is also the key of the record.
    pub name: String,
    /// The uid that owns the entries which this user creates.
    pub uid: u32,
    /// The user's group ids. Entries that the user creates get the first of these groups.
    pub groups: Vec<u32>,
    /// The user's rights, keyed by the path at which they were granted.
    pub grants: BTreeMap<String, Right>,
    /// The access keys with which the user can authenticate without a certificate.
    pub keys: Vec<Key>,
}

/// A secret that a user shares with the cluster.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Key {
    /// The public id of the key, which S3 calls the access key id.
    pub id: String,
    /// The secret, encrypted with a key that is not in the state.
    pub sealed: Vec<u8>,
    /// When the key was created, in Unix milliseconds by the leader's clock.
    pub since_ms: i64,
    /// A text that tells people where the key is used. It may be empty.
    pub label: String,
    /// When a use of the key was last recorded, in Unix milliseconds, or 0.
    pub used_ms: i64,
}

impl fmt::Debug for Key {
    /// Formats only the key's id, never its secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id)
    }
}

/// An index of users, people, sign-ins or buckets. Each maps a text to a text. The numbers are stored, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Index {
    /// From `KEY/USER` to the user who has that access key.
    Key = 1,
    /// From `UID/USER` to the user. The highest uid comes first.
    Uid = 2,
    /// From `USER` to the user, if a grant lets it administer the root.
    Administrator = 3,
    /// From the beginning of a path and its hash, to the number of users with a grant there, followed by the path.
    GrantedPath = 4,
    /// From `PERSON/USER` to a user that single sign-on has created for that person.
    UserOfPerson = 5,
    /// From `NAME/PERSON` to a person with that name.
    PersonName = 6,
    /// From `TAG/PERSON` to the person whom keys of release 0.6.0 name by that tag.
    PersonTag = 7,
    /// From `USER/PERSON` to a person who has acted as that shared user.
    ActsAs = 8,
    /// From `TIME/SIGN_IN` to a sign-in that may be unused from that time on.
    SignInExpiry = 9,
    /// From `USER/` to a user who may follow the cluster with a backup. The entry is the only record of that right.
    Follower = 10,
    /// From `USER/` to the only record of that user's `s3_actions`, with a line `BUCKET ACTIONS` for each bucket.
    S3Actions = 11,
    /// From `NAME/PERSON` to a person who had that name before her present one.
    FormerName = 20,
    /// From `UID/` to the last deleted user who had that uid. The highest uid comes first.
    RetiredUid = 21,
    /// From the hash of a user's name to the only record of that user's sign-outs from the console.
    SignOuts = 22,
    /// The inodes of the directories that have access settings, or had them at their deletion. The values are empty.
    Bucket = 75,
    /// Those entries of [`Index::Bucket`] whose policy has a `Deny` that can bind a request outside S3. While directories of
    /// an older format are still to be entered, the empty key has the next inode as its value.
    Denial = 76,
    /// From the cluster id of a restored epoch to the state that it began with. Only a restore writes and reads these
    /// entries.
    Origin = 12,
}

/// A stored set of rules of single sign-on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleSet {
    /// The rules that are in force.
    Current = 0,
    /// The first rules that a gateway has stored. Earlier releases have copied people's grants from these.
    First = 1,
}
