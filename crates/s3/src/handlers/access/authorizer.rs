//! Authorizes requests. This is the only module that applies the policy and the ACLs of a bucket to a request.
//!
//! | the policy and the ACLs | the result |
//! |---|---|
//! | deny any action of the request | The request is refused. |
//! | allow all actions of the request | The request gets the right that those actions need, in that bucket. |
//! | do neither | The request runs with the user's own rights. An unsigned request is refused. |
//!
//! The MetaServers then check each call against those rights, as they do for any client. The crate `minfs-policy`
//! explains how a single action is evaluated.
//!
//! Invariant: a handler can get a session for the cluster only from this module, so it cannot skip the authorization.

use std::sync::Arc;

use minfs_client::proto::objects::object_keys::NULL;
use s3s::{S3Error, S3Result, s3_error};

use crate::handlers::access::facts::Facts;
use crate::handlers::call::{ANY_OWNER, Call};
use crate::handlers::fields::text_of;
use crate::policy::access::Verdict;
use crate::policy::actions::Action;
use crate::policy::conditions::{ConditionKey, Fact};
use crate::policy::document::Question;
use crate::policy::quirks::Quirk;
use crate::store::error::StoreError;
use crate::store::objects::{Find, Object};
use crate::store::session::Store;
use crate::store::settings::{BucketSettings, Versioning};
use crate::store::versions;

const ABOUT_POLICY: [Action; 3] = [
    Action::DeleteBucketPolicy,
    Action::GetBucketPolicy,
    Action::PutBucketPolicy,
];

/// The caller of a request that has not been authorized yet.
pub(crate) struct Authorizer {
    /// The handler's context with only the user's own rights, before a policy adds any.
    call: Call,
    pub(crate) facts: Facts,
}

/// Returns the error for a refused unsigned request. The error is identical for all buckets, so that it reveals nothing
/// about a bucket.
pub(crate) fn not_public() -> S3Error {
    s3_error!(
        AccessDenied,
        "the request is not signed, and no policy or ACL allows it"
    )
}

/// Returns the settings of a bucket. A missing or inaccessible bucket yields the default settings, which neither allow
/// nor deny anything.
pub(crate) async fn settings_of(store: &Arc<Store>, bucket: &str) -> S3Result<Arc<BucketSettings>> {
    match store.bucket(bucket).await {
        Err(StoreError::NoSuchBucket(_)) => Ok(Arc::default()),
        Err(failure) if failure.is_denied() => Ok(Arc::default()),
        settings => Ok(settings?),
    }
}

/// A request together with the settings of the bucket against which it is authorized.
pub(crate) struct InBucket<'a> {
    authorizer: &'a Authorizer,
    name: &'a str,
    settings: Arc<BucketSettings>,
    /// See [`Call::actions_in`].
    actions: Option<String>,
    /// The header that names the owner whom the client expects.
    expected_owner: &'static str,
}

impl Authorizer {
    pub(crate) fn new(call: Call, facts: Facts) -> Self {
        Self { call, facts }
    }

    /// Returns a context with the user's own rights, for a request that no bucket policy or ACL decides. Fails for an
    /// unsigned request.
    pub(crate) fn as_user(&self) -> S3Result<Call> {
        self.call.user().map(|_| self.call.clone()).ok_or_else(not_public)
    }

    pub(crate) async fn in_bucket<'a>(&'a self, name: &'a str) -> S3Result<InBucket<'a>> {
        let settings = settings_of(&self.call.session.store, name);
        let (settings, actions) = tokio::try_join!(settings, self.call.actions_in(name))?;
        Ok(InBucket {
            authorizer: self,
            name,
            settings,
            actions,
            expected_owner: "x-amz-expected-bucket-owner",
        })
    }

    /// Returns the key that a client means by `key`. See [`Quirk::DropLeadingSlash`].
    pub(crate) async fn meant_key(&self, bucket: &str, key: String) -> S3Result<String> {
        let rest = key.trim_start_matches('/');
        if rest.len() < key.len()
            && !rest.is_empty()
            && self.in_bucket(bucket).await?.has(Quirk::DropLeadingSlash)
        {
            return Ok(rest.to_owned());
        }
        Ok(key)
    }

    /// Loads the settings of the source bucket of a copy, like `in_bucket`. A different header names the expected owner
    /// of that bucket.
    pub(crate) async fn in_source<'a>(&'a self, name: &'a str) -> S3Result<InBucket<'a>> {
        Ok(InBucket {
            expected_owner: "x-amz-source-expected-bucket-owner",
            ..self.in_bucket(name).await?
        })
    }

    /// Authorizes one action on a bucket, or on a key in the bucket.
    pub(crate) async fn allow(&self, action: Action, bucket: &str, key: Option<&str>) -> S3Result<Call> {
        self.in_bucket(bucket).await?.allow(&[(action, key)]).await
    }

    /// Finds an object and authorizes one action on it, like [`InBucket::object`]. Only the attributes are fetched, not
    /// the content.
    pub(crate) async fn object(
        &self,
        action: Action,
        (bucket, key): (&str, &str),
        version: Option<&str>,
    ) -> S3Result<(Call, Object)> {
        self.in_bucket(bucket)
            .await?
            .object(&[action], key, version, Find::Attributes)
            .await
    }
}

impl InBucket<'_> {
    pub(crate) fn has(&self, quirk: Quirk) -> bool {
        self.settings.access.stored.has(quirk)
    }

    /// Returns whether the policy keeps the caller from reading the metadata or the tags of `key`, or could do so. Unless
    /// the caller `has_right` to read, the policy must allow it.
    pub(crate) fn hides(&self, key: &str, version: Option<&str>, has_right: bool) -> bool {
        let least = if has_right {
            Verdict::Silent
        } else {
            Verdict::Allow
        };
        [Action::GetObject, Action::GetObjectTagging]
            .into_iter()
            .any(|action| {
                let (verdict, action) = self.about(action, (key, version), None);
                verdict < least || self.settings.access.looks_at_tags(action)
            })
    }

    fn user(&self) -> Option<&str> {
        self.authorizer.call.user()
    }

    /// Returns whether the user's `s3_actions` in this bucket lack `action`. As in MinIO, the tags of a new object count as
    /// a part of its upload, copy or rename.
    fn withholds(&self, action: Action) -> bool {
        let operation = self.authorizer.facts.operation;
        let is_of_upload = match action {
            Action::PutObjectTagging => operation != "PutObjectTagging",
            Action::GetObjectTagging | Action::GetObjectVersionTagging => {
                ["CopyObject", "RenameObject"].contains(&operation)
            }
            _ => false,
        };
        !is_of_upload && self.is_unlisted(action)
    }

    /// Returns whether the user has `s3_actions` in this bucket, and they do not name `action`.
    pub(crate) fn is_unlisted(&self, action: Action) -> bool {
        let lacks_it = |list: &String| !list.split(' ').any(|name| name == action.name());
        self.actions.as_ref().is_some_and(lacks_it)
    }

    /// Evaluates the policy and the ACLs for one action. `object` is the object at `key`, if it has been looked up and
    /// exists.
    fn verdict(&self, action: Action, key: Option<&str>, object: Option<&Object>) -> Verdict {
        let access = &self.settings.access;
        let user = self.user();
        if self.withholds(action) {
            return Verdict::Deny;
        }
        let resource = key.map(|key| format!("{}/{key}", self.name));
        let attributes = object.map(|object| &object.attributes);
        let question = Question {
            user,
            action,
            resource: resource.as_deref().unwrap_or(self.name),
            facts: &|key| {
                self.authorizer
                    .facts
                    .of(key, user, attributes.map(|attributes| &attributes.tags))
            },
        };
        let stored = key.zip(attributes.and_then(|attributes| attributes.acl.as_ref()));
        let acl = stored.map(|(key, acl)| access.stored.of_object(self.name, key, Some(acl)));
        access.decide(&question, acl.as_ref())
    }

    /// Evaluates one action for a request that may name a `version`. Also returns the action that was evaluated,
    /// because S3 has separate actions for versions, such as `GetObjectVersion`.
    pub(crate) fn about(
        &self,
        action: Action,
        (key, version): (&str, Option<&str>),
        object: Option<&Object>,
    ) -> (Verdict, Action) {
        let action = action.of_version(version);
        let verdict = self.verdict(action, Some(key), object);
        // In a bucket without versioning, older versions come from the MinFS history. A policy never grants access to
        // them, because a deleted object must not stay public.
        if self.settings.versioning == Versioning::Never && version.is_some_and(|id| id != NULL) {
            (verdict.min(Verdict::Silent), action)
        } else {
            (verdict, action)
        }
    }

    /// Authorizes all of `actions`. Each action applies to its key, or to the bucket if the key is `None`.
    pub(crate) async fn allow(&self, actions: &[(Action, Option<&str>)]) -> S3Result<Call> {
        let is_put = |(action, _): &(Action, _)| *action == Action::PutObject;
        let may_put =
            actions.iter().any(is_put) && self.settings.access.bucket_gives(self.user(), Action::PutObject);
        let verdicts = actions
            .iter()
            .map(|&(action, key)| match (self.verdict(action, key, None), action) {
                // A bucket ACL has no permission for these two actions. So allow them as part of a put that the ACL
                // allows.
                (Verdict::Silent, Action::PutObjectAcl | Action::PutObjectTagging) if may_put => {
                    (Verdict::Allow, action)
                }
                (verdict, _) => (verdict, action),
            });
        let verdicts = Vec::from_iter(verdicts);
        let call = match (self.call_for(&verdicts), actions) {
            // No policy keeps an administrator of the bucket from reading and changing that policy. Otherwise a wrong
            // one could never be corrected.
            (Err(_), &[(action, _)])
                if ABOUT_POLICY.contains(&action)
                    && !self.withholds(action)
                    && self.is_administered().await? =>
            {
                self.authorizer.as_user()?
            }
            (call, _) => call?,
        };
        self.check_owner(&call).await?;
        Ok(call)
    }

    /// Returns whether the user's own rights include administering the bucket. The bucket policy is ignored.
    pub(crate) async fn is_administered(&self) -> S3Result<bool> {
        let Ok(call) = self.authorizer.as_user() else {
            return Ok(false);
        };
        match call.session.check_administers(self.name).await {
            Err(failure) if failure.is_denied() => Ok(false),
            checked => Ok(checked.map(|()| true)?),
        }
    }

    /// Combines the verdicts for all actions of a request, as the table in the module's header shows. Returns the
    /// context for the handler, or the refusal.
    pub(crate) fn call_for(&self, verdicts: &[(Verdict, Action)]) -> S3Result<Call> {
        match verdicts.iter().min_by_key(|(verdict, _)| *verdict) {
            Some((Verdict::Allow, _)) => Ok(self.with_right_for(verdicts.iter().map(|(_, action)| *action))),
            Some((Verdict::Deny, action)) if self.withholds(*action) => Err(s3_error!(
                AccessDenied,
                "the user's s3_actions in this bucket do not include {action:?}: see `minfs apply`"
            )),
            Some((Verdict::Deny, action)) if self.user().is_some() => Err(s3_error!(
                AccessDenied,
                "the policy of the bucket denies s3:{action:?}"
            )),
            Some(_) | None => self.authorizer.as_user(),
        }
    }

    fn with_right_for(&self, actions: impl Iterator<Item = Action>) -> Call {
        let own = &self.authorizer.call;
        let grant = actions
            .map(Action::right)
            .max()
            .map(|right| (own.session.bucket_path(self.name), right, self.settings.inode));
        Call {
            session: own.session.with(Vec::from_iter(grant)),
            ..own.clone()
        }
    }

    /// Fails if the request names an expected bucket owner who is not the actual owner.
    pub(crate) async fn check_owner(&self, call: &Call) -> S3Result<()> {
        match text_of(&self.authorizer.facts.headers, self.expected_owner) {
            Some(name) if name != ANY_OWNER && name != call.bucket_owner(self.name).await? => {
                Err(s3_error!(AccessDenied, "{name} is not the owner of the bucket"))
            }
            _ => Ok(()),
        }
    }

    /// Finds an object or a version, and authorizes `actions` on it. The decision uses the tags and the ACL of exactly
    /// the object that is returned.
    pub(crate) async fn object(
        &self,
        actions: &[Action],
        key: &str,
        version: Option<&str>,
        what: Find,
    ) -> S3Result<(Call, Object)> {
        let access = &self.settings.access;
        let call_for = |object: Option<&Object>| {
            let verdicts = actions
                .iter()
                .map(|action| self.about(*action, (key, version), object));
            self.call_for(&Vec::from_iter(verdicts))
        };
        let actions = || actions.iter().map(|action| action.of_version(version));
        let looks_at_tags = actions().any(|action| access.looks_at_tags(action));
        let first = if looks_at_tags {
            self.authorizer.as_user()
        } else {
            call_for(None)
        };
        let refusal = match first {
            Ok(call) => match versions::existing(&call.session, self.name, key, version, what).await {
                Ok(object) => {
                    let call = if looks_at_tags || object.attributes.acl.is_some() {
                        call_for(Some(&object))?
                    } else {
                        call
                    };
                    return self.check_owner(&call).await.map(|()| (call, object));
                }
                Err(failure) if failure.is_denied() => failure.into(),
                Err(failure) => {
                    return Err(match call_for(None) {
                        Ok(call) => self.told(&call, key, failure).await,
                        Err(refusal) => refusal,
                    });
                }
            },
            Err(refusal) => refusal,
        };
        let may_miss = version.is_none() && self.may_list(key);
        if !may_miss && !looks_at_tags && !actions().any(|action| access.looks_at_acl(action)) {
            return Err(refusal);
        }
        // Look the object up with a temporary read right, because its own ACL or tags may allow the request. Also, a
        // user who may list the key is told if the object is missing.
        let reader = self.with_right_for([Action::GetObject].into_iter());
        match versions::existing(&reader.session, self.name, key, version, what).await {
            Ok(object) => match call_for(Some(&object)) {
                Ok(call) if !call.session.by_policy.is_empty() => {
                    self.check_owner(&call).await.map(|()| (call, object))
                }
                Ok(_) | Err(_) => Err(refusal),
            },
            Err(failure) if is_passing(&failure) || self.may_list(key) => Err(failure.into()),
            Err(_) => Err(refusal),
        }
    }

    /// Returns whether the caller, who has read `object` through `call`, may also do the reading `action` with it.
    pub(crate) async fn also_allows(
        &self,
        action: Action,
        (key, version): (&str, Option<&str>),
        call: &Call,
        object: &Object,
    ) -> S3Result<bool> {
        match self.about(action, (key, version), Some(object)).0 {
            Verdict::Silent if self.user().is_none() => Ok(false),
            // Ask the MetaServers whether the user's own grants allow the read. Do not evaluate the policy again,
            // because another client may have replaced the object meanwhile.
            Verdict::Silent if !call.session.by_policy.is_empty() => {
                let own = &self.authorizer.call.session;
                match versions::existing(own, self.name, key, version, Find::Attributes).await {
                    Err(failure) if is_passing(&failure) => Err(failure.into()),
                    found => Ok(found.is_ok()),
                }
            }
            verdict => Ok(verdict != Verdict::Deny),
        }
    }

    /// Whether the bucket lets the user list with `key` as the prefix.
    fn may_list(&self, key: &str) -> bool {
        let question = Question {
            user: self.user(),
            action: Action::ListBucket,
            resource: self.name,
            facts: &|name| match name {
                ConditionKey::Parameter("prefix") => Fact::of(Some(key)),
                name => self.authorizer.facts.of(name, self.user(), None),
            },
        };
        self.settings.access.decide(&question, None) == Verdict::Allow
    }

    /// Chooses the error to report when an object was not found. As in AWS, a caller who may not list the bucket gets
    /// `AccessDenied`, so she cannot learn which keys exist.
    async fn told(&self, call: &Call, key: &str, failure: StoreError) -> S3Error {
        if is_passing(&failure) || self.may_list(key) || self.has(Quirk::AnonymousPolicy) {
            return failure.into();
        }
        if self.user().is_none() {
            return not_public();
        }
        if call.session.by_policy.is_empty() {
            return failure.into();
        }
        // A policy has allowed the read. Only her own right to read includes the right to list.
        let own = &self.authorizer.call.session;
        match versions::existing(own, self.name, key, None, Find::Attributes).await {
            Err(refusal) if refusal.is_denied() || is_passing(&refusal) => refusal.into(),
            Ok(_) | Err(_) => failure.into(),
        }
    }
}

/// Returns whether a failure is caused by the condition of the cluster, such as an outage, rather than by the contents
/// of the bucket.
fn is_passing(failure: &StoreError) -> bool {
    matches!(failure, StoreError::Cluster(failure) if !failure.is_user_mistake())
}
