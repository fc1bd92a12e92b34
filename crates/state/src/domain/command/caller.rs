//! Who asks for a change.

use minfs_proto::path::CleanPath;

use crate::domain::state::Right;

/// Who asks for a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// For people: a user, an address, or both (`anna@10.0.0.7`). Empty for upkeep.
    pub name: String,
    /// For the rules: whose rights count.
    pub subject: Subject,
}

impl Caller {
    /// Whose share of the cluster's time the command uses: that of the proven user from any address, or else that of the name.
    pub fn tenant(&self) -> &str {
        match &self.subject {
            Subject::User(credential) => &credential.user,
            Subject::Anyone | Subject::DataServer => &self.name,
        }
    }
}

impl From<&str> for Caller {
    /// Somebody of this name who may do everything.
    fn from(name: &str) -> Self {
        Caller {
            name: name.to_owned(),
            subject: Subject::Anyone,
        }
    }
}

/// Whose rights count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Subject {
    /// Everything is allowed: the cluster asks for itself, or it is open.
    #[default]
    Anyone,
    /// The rights of a user count.
    User(Credential),
    /// A DataServer may write anew those files that need it, and nothing else.
    DataServer,
}

/// What proves that a user asks, as far as its rights depend on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credential {
    /// The user's name.
    pub user: String,
    /// The id of the key behind its token. Without this key the token is worth nothing. `None`: it has a certificate.
    pub key: Option<String>,
    /// What the token leaves of the user's rights.
    pub limits: Vec<Limit>,
    /// What policies and ACLs of buckets add to them for this request, as a gateway has found.
    pub by_policy: Vec<(CleanPath, Right)>,
}

/// Something that a token or a gateway does not allow, although its user may do it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Limit {
    /// What is not at this path or below it.
    Below(CleanPath),
    /// Changes.
    ReadOnly,
    /// Everything from this time on, Unix milliseconds.
    Until(i64),
    /// What a link leads to in a bucket that may deny it. An S3 gateway has judged the key, and its buckets are in this directory.
    ByKey(CleanPath),
    /// What none of these grants allows. They are those of the rules that have admitted a session of single sign-on.
    Within(Vec<(CleanPath, Right)>),
}
