//! Parses the extra rights that an S3 gateway attaches to a request, based on a bucket's policy or ACLs.
//! [`guard`](super::guard) adds these rights to the caller's own.
//!
//! Invariant: the headers add rights only if they come from a gateway, which can act for any user anyway. From any
//! other sender they can only restrict rights.

use minfs_proto::admin::{Grant, User};
use minfs_proto::ids::InodeId;
use minfs_proto::limits::MAX_GRANTS;
use minfs_proto::path::CleanPath;
use minfs_proto::raft::JudgedBucket;
use minfs_proto::transport::metadata::{
    ANONYMOUS, BY_KEY, BY_POLICY, JUDGED_BUCKET, MAX_BY_POLICY, USER, WITHIN,
};
use minfs_state::domain::command::{Credential, Limit, Subject};
use minfs_state::domain::state::Right;
use minfs_state::encoding::grant_from_proto;
use prost::Message;
use tonic::codegen::http::{HeaderMap, HeaderValue};
use tonic::metadata::MetadataMap;

use crate::gateway::call::header;

/// The extra rights and restrictions in the headers of one request.
pub(crate) struct ByPolicy {
    grants: Vec<(CleanPath, Right)>,
    /// The buckets from which `grants` come, from the header [`JUDGED_BUCKET`].
    judged: Vec<Limit>,
    /// The directory that contains the buckets, from the header [`BY_KEY`].
    buckets: Option<CleanPath>,
    /// The grants or the session to which the request is restricted, from the header [`WITHIN`].
    within: Option<Limit>,
    is_anonymous: bool,
    is_from_gateway: bool,
}

impl ByPolicy {
    /// Parses the headers of a request. A malformed grant is ignored, so it gives no rights.
    ///
    /// A session of single sign-on can have more rights than the sender's own credential. Unless `may_name_session` is
    /// set, a request that names one gets no rights, also at the leader if this node forwards it.
    pub fn of(headers: &mut HeaderMap, is_from_gateway: bool, may_name_session: bool) -> Self {
        let mut sent = HeaderMap::new();
        for (name, value) in &*headers {
            if [BY_POLICY, BY_KEY, JUDGED_BUCKET, WITHIN].contains(&name.as_str()) {
                sent.append(name, value.clone());
            }
        }
        let is_anonymous = header(headers, USER).is_some_and(|user| user == ANONYMOUS);
        if sent.is_empty() {
            return ByPolicy {
                grants: Vec::new(),
                judged: Vec::new(),
                buckets: None,
                within: None,
                is_anonymous,
                is_from_gateway,
            };
        }
        let sent = MetadataMap::from_headers(sent);
        let buckets = sent.get_bin(BY_KEY).and_then(|root| root.to_bytes().ok());
        let grants = sent
            .get_all_bin(BY_POLICY)
            .into_iter()
            .take(MAX_BY_POLICY)
            .filter_map(|value| {
                let grant = Grant::decode(value.to_bytes().ok()?).ok()?;
                grant_from_proto(&grant).ok()
            });
        let judged = sent
            .get_all_bin(JUDGED_BUCKET)
            .into_iter()
            .take(MAX_BY_POLICY)
            .filter_map(|value| {
                let bucket = JudgedBucket::decode(value.to_bytes().ok()?).ok()?;
                Some(Limit::Bucket(
                    CleanPath::parse(&bucket.path).ok()?,
                    InodeId(bucket.inode),
                ))
            });
        let within = sent.get_bin(WITHIN).map(|value| {
            let user = value.to_bytes().ok().and_then(|bytes| User::decode(bytes).ok());
            let User { name, grants, .. } = user.unwrap_or_default();
            if name.is_empty() {
                Limit::Within(
                    grants
                        .iter()
                        .take(MAX_GRANTS)
                        .filter_map(|grant| grant_from_proto(grant).ok())
                        .collect(),
                )
            } else if may_name_session {
                Limit::Session(name)
            } else {
                headers.insert(WITHIN, HeaderValue::from_static(""));
                Limit::Within(Vec::new())
            }
        });
        ByPolicy {
            within,
            grants: grants.collect(),
            judged: judged.collect(),
            buckets: buckets.and_then(|root| CleanPath::parse(str::from_utf8(&root).ok()?).ok()),
            is_anonymous,
            is_from_gateway,
        }
    }

    /// Adds the extra rights and restrictions to the caller's `subject`.
    pub fn apply_to(mut self, subject: &mut Subject) {
        match subject {
            Subject::User(credential) if self.is_from_gateway => credential.by_policy = self.grants,
            // An open cluster allows everything, so only the S3 gateway's checks keep anonymous users out. Limit the
            // request to the rights that the gateway found.
            Subject::Anyone if self.is_anonymous => {
                self.is_from_gateway = true;
                *subject = Subject::User(Credential {
                    user: ANONYMOUS.to_owned(),
                    by_policy: self.grants,
                    ..Credential::default()
                });
            }
            // The gateway authenticates with a user's token. Restrict that user's rights to the paths that the policy
            // opens to anonymous requests.
            Subject::User(credential) if self.is_anonymous => {
                let confined = self.grants.into_iter().map(|(path, _)| Limit::Below(path));
                credential.limits.extend(confined);
            }
            Subject::User(_) | Subject::Anyone | Subject::DataServer => {}
        }
        if let Subject::User(credential) = subject {
            if self.buckets.is_some() && !self.is_from_gateway {
                credential.limits.push(Limit::Untrusted);
            }
            credential.limits.extend(self.buckets.map(Limit::ByKey));
            credential.limits.extend(self.judged);
            credential.limits.extend(self.within);
        }
    }
}
