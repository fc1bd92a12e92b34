//! The rights that a gateway has found for one request in the policy or the ACLs of a bucket. [`guard`](super::guard) adds them to
//! whoever asks.
//!
//! Invariant: only a gateway adds rights, which can act for any user anyway. From everybody else they can only take rights away.

use minfs_proto::admin::{Grant, User};
use minfs_proto::limits::MAX_GRANTS;
use minfs_proto::metadata::{ANONYMOUS, BY_KEY, BY_POLICY, MAX_BY_POLICY, USER, WITHIN};
use minfs_proto::path::CleanPath;
use minfs_state::domain::command::{Credential, Limit, Subject};
use minfs_state::domain::state::Right;
use minfs_state::encoding::grant_from_proto;
use prost::Message;
use tonic::codegen::http::{HeaderMap, HeaderName};
use tonic::metadata::MetadataMap;

/// What a request says about itself.
pub(super) struct ByPolicy {
    grants: Vec<(CleanPath, Right)>,
    /// See [`BY_KEY`].
    buckets: Option<CleanPath>,
    /// See [`WITHIN`].
    within: Option<Vec<(CleanPath, Right)>>,
    is_anonymous: bool,
    is_from_gateway: bool,
}

impl ByPolicy {
    /// A grant that cannot be read gives nothing.
    pub fn of(headers: &HeaderMap, is_from_gateway: bool) -> Self {
        let mut sent = HeaderMap::new();
        for value in headers.get_all(BY_POLICY).iter().take(MAX_BY_POLICY) {
            sent.append(BY_POLICY, value.clone());
        }
        sent.extend(
            headers
                .get(BY_KEY)
                .map(|root| (HeaderName::from_static(BY_KEY), root.clone())),
        );
        sent.extend(
            headers
                .get(WITHIN)
                .map(|grants| (HeaderName::from_static(WITHIN), grants.clone())),
        );
        let sent = MetadataMap::from_headers(sent);
        let buckets = sent.get_bin(BY_KEY).and_then(|root| root.to_bytes().ok());
        let grants = sent.get_all_bin(BY_POLICY).into_iter().filter_map(|value| {
            let grant = Grant::decode(value.to_bytes().ok()?).ok()?;
            grant_from_proto(&grant).ok()
        });
        let within = sent.get_bin(WITHIN).map(|value| {
            let user = value.to_bytes().ok().and_then(|bytes| User::decode(bytes).ok());
            let grants = user.into_iter().flat_map(|user| user.grants).take(MAX_GRANTS);
            grants.filter_map(|grant| grant_from_proto(&grant).ok()).collect()
        });
        ByPolicy {
            within,
            grants: grants.collect(),
            buckets: buckets.and_then(|root| CleanPath::parse(str::from_utf8(&root).ok()?).ok()),
            is_anonymous: headers.get(USER).is_some_and(|user| user == ANONYMOUS),
            is_from_gateway,
        }
    }

    /// Changes the rights that count.
    pub fn apply_to(self, subject: &mut Subject) {
        match subject {
            Subject::User(credential) if self.is_from_gateway => credential.by_policy = self.grants,
            // In an open cluster, only S3 keeps strangers out.
            Subject::Anyone if self.is_anonymous => {
                *subject = Subject::User(Credential {
                    user: ANONYMOUS.to_owned(),
                    by_policy: self.grants,
                    ..Credential::default()
                });
            }
            // A gateway with the token of a user.
            Subject::User(credential) if self.is_anonymous => {
                let confined = self.grants.into_iter().map(|(path, _)| Limit::Below(path));
                credential.limits.extend(confined);
            }
            Subject::User(_) | Subject::Anyone | Subject::DataServer => {}
        }
        if let Subject::User(credential) = subject {
            credential.limits.extend(self.buckets.map(Limit::ByKey));
            credential.limits.extend(self.within.map(Limit::Within));
        }
    }
}
