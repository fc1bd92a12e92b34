//! Defines the identity and the credential of the caller who requests a command.

use minfs_proto::ids::InodeId;
use minfs_proto::path::CleanPath;

use crate::domain::state::Right;

/// The caller who requests a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// The name that is shown to people: a user, an address, or both (`anna@10.0.0.7`). It is empty for upkeep
    /// commands.
    pub name: String,
    /// The identity that permission checks use.
    pub subject: Subject,
}

impl Caller {
    /// Returns the tenant whose fair share of the cluster's time the command uses. This is the authenticated user,
    /// regardless of address, or otherwise the caller's `name`.
    pub fn tenant(&self) -> &str {
        match &self.subject {
            Subject::User(credential) => &credential.user,
            Subject::Anyone | Subject::DataServer => &self.name,
        }
    }
}

impl From<&str> for Caller {
    /// Creates a caller with this display name and unrestricted rights.
    fn from(name: &str) -> Self {
        Caller {
            name: name.to_owned(),
            subject: Subject::Anyone,
        }
    }
}

/// The identity whose rights apply to a command.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Subject {
    /// Everything is allowed, because the command comes from the cluster itself or the cluster has no authentication.
    #[default]
    Anyone,
    /// The rights of the user with this credential apply.
    User(Credential),
    /// The caller is a DataServer. It may rewrite (defragment) the files that need it, and nothing else.
    DataServer,
}

/// The parts of a user's certificate or token that determine the rights of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credential {
    /// The user's name.
    pub user: String,
    /// The id of the access key with which the token was made. Deleting that key invalidates the token. `None` if the
    /// user presented a certificate.
    pub key: Option<String>,
    /// The restrictions that the token puts on the user's rights.
    pub limits: Vec<Limit>,
    /// The extra rights that bucket policies and ACLs grant to this request, as evaluated by an S3 gateway.
    pub by_policy: Vec<(CleanPath, Right)>,
}

/// A restriction that a token or an S3 gateway puts on the rights of a user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Limit {
    /// Allows access only to this path and below it.
    Below(CleanPath),
    /// Forbids all changes.
    ReadOnly,
    /// Forbids everything from this time on (Unix milliseconds).
    Until(i64),
    /// Forbids following a link to an object whose bucket policy might deny the request, because the S3 gateway has
    /// checked only the requested key. The path is the directory that contains the gateway's buckets.
    ByKey(CleanPath),
    /// Accompanies a [`Limit::ByKey`] whose sender is no gateway of the cluster. So the sender is not trusted to have
    /// evaluated any bucket policy.
    Untrusted,
    /// Ends the right that a policy gives at this path if another directory than this one is there. The gateway may have
    /// evaluated the cached policy of a bucket that has since been renamed or deleted.
    Bucket(CleanPath, InodeId),
    /// Allows only what at least one of these grants allows.
    Within(Vec<(CleanPath, Right)>),
    /// Allows what the rules of single sign-on give to this session. See
    /// [`of_session`](crate::domain::access::people::of_session).
    Session(String),
}
