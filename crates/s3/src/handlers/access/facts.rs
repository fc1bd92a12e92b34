//! Supplies the values of a policy's condition keys, such as `aws:SourceIp`, for a request.

use std::collections::BTreeMap;
use std::net::IpAddr;

use http::{HeaderMap, Uri};

use crate::handlers::conditions::if_none_match;
use crate::handlers::fields::{parameters_of, tags_in, text_of};
use crate::policy::conditions::{ConditionKey, Fact, seconds};
use crate::store::clock::now_ms;
use crate::store::conditions::ETags;

/// Where a request comes from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Peer {
    /// The client's IP address. `None` if a trusted proxy has forwarded a value that is not an IP address.
    pub(crate) address: Option<IpAddr>,
    pub(crate) is_encrypted: bool,
}

/// The properties of a request that the conditions of a policy can test.
pub(crate) struct Facts {
    /// The name of the operation in the S3 API reference, such as `PutObject`.
    pub(crate) operation: &'static str,
    pub(crate) peer: Peer,
    /// The values of `s3:authType` and `s3:signatureversion`.
    pub(crate) signature: Option<(&'static str, &'static str)>,
    pub(crate) uri: Uri,
    /// The request headers. If a request carries a value such as tags in its body, the handler adds the equivalent
    /// header here.
    pub(crate) headers: HeaderMap,
}

/// Returns whether a condition key tests a property of a new object, such as its ACL, tags or retention.
fn describes_object(key: &ConditionKey) -> bool {
    match key {
        ConditionKey::Header(name) => {
            name.starts_with("x-amz-") && !["x-amz-content-sha256", "x-amz-copy-source"].contains(name)
        }
        ConditionKey::RemainingRetentionDays
        | ConditionKey::RequestTag(_)
        | ConditionKey::RequestTagNames => true,
        _ => false,
    }
}

impl Facts {
    /// Records the tags that the request sets on an object, so that conditions can test them.
    pub(crate) fn set_tags(&mut self, tags: &BTreeMap<String, String>) {
        let header = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(tags)
            .finish();
        if let Ok(header) = header.try_into() {
            self.headers.insert("x-amz-tagging", header);
        }
    }

    /// Returns the value of the condition key `key`. `tags` are the tags of the existing object that the request
    /// addresses.
    pub(crate) fn of(
        &self,
        key: &ConditionKey,
        user: Option<&str>,
        tags: Option<&BTreeMap<String, String>>,
    ) -> Fact {
        let is_part = ["UploadPart", "UploadPartCopy"].contains(&self.operation);
        let creates = !is_part && self.operation != "CreateMultipartUpload";
        let now = || now_ms() / 1000;
        match key {
            key if describes_object(key) && (is_part || self.operation == "CompleteMultipartUpload") => {
                Fact::Elsewhere
            }
            ConditionKey::Header("if-match" | "if-none-match") if !creates => Fact::Elsewhere,
            // A write-once policy demands `If-None-Match`, but only the value `*` keeps a write from replacing an
            // object. So a write that lists ETags in this header is treated as if it lacked the header.
            ConditionKey::Header("if-none-match")
                if !["Get", "Head", "List"]
                    .iter()
                    .any(|read| self.operation.starts_with(read)) =>
            {
                Fact::of((if_none_match(&self.headers) == Some(ETags::Any)).then_some("*"))
            }
            // The same source can be written in several ways, so normalize it before the comparison.
            ConditionKey::Header(name @ "x-amz-copy-source") => {
                Fact::of(text_of(&self.headers, name).map(|source| {
                    let source = percent_encoding::percent_decode_str(&source).decode_utf8_lossy();
                    source.strip_prefix('/').unwrap_or(&source).to_owned()
                }))
            }
            ConditionKey::Header(name) => Fact::of(text_of(&self.headers, name)),
            // Only listings use these parameters. Other operations ignore them, so there they must not satisfy a
            // condition.
            ConditionKey::Parameter(name) if *name != "versionId" && !self.operation.starts_with("List") => {
                Fact::Values(Vec::new())
            }
            ConditionKey::Parameter(name) => {
                let values = parameters_of(&self.uri).filter(|(found, _)| found == name);
                let mut values: Vec<_> = values.map(|(_, value)| value.into_owned()).collect();
                // A listing without a `prefix` parameter is treated as a listing with an empty prefix.
                if values.is_empty() && *name == "prefix" {
                    values.push(String::new());
                }
                Fact::Values(values)
            }
            ConditionKey::SourceIp => Fact::of(self.peer.address.map(|address| address.to_string())),
            ConditionKey::SecureTransport => Fact::of(Some(self.peer.is_encrypted.to_string())),
            ConditionKey::Time => Fact::of(Some(now().to_string())),
            ConditionKey::User => Fact::of(user),
            ConditionKey::PrincipalType => Fact::of(Some(user.map_or("Anonymous", |_| "User"))),
            ConditionKey::AuthType => Fact::of(self.signature.map(|(kind, _)| kind)),
            ConditionKey::SignatureVersion => Fact::of(self.signature.map(|(_, version)| version)),
            ConditionKey::CreatesObject => Fact::of(Some(creates.to_string())),
            ConditionKey::RemainingRetentionDays => {
                let until = text_of(&self.headers, "x-amz-object-lock-retain-until-date");
                let days = until.and_then(|until| Some((seconds(&until)? - now() as f64) / 86_400.0));
                Fact::of(days.map(|days| days.ceil().to_string()))
            }
            ConditionKey::RequestTag(name) => {
                let tags = tags_in(&self.headers).into_iter();
                Fact::Values(
                    tags.filter(|(found, _)| found == name)
                        .map(|(_, value)| value)
                        .collect(),
                )
            }
            ConditionKey::RequestTagNames => {
                Fact::Values(tags_in(&self.headers).into_iter().map(|(name, _)| name).collect())
            }
            ConditionKey::ExistingTag(name) => Fact::of(tags.and_then(|tags| tags.get(name))),
        }
    }
}
