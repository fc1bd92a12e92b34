//! Parses and evaluates the conditions of a policy statement.
//!
//! Invariant: an unsupported operator or condition key makes the policy invalid when it is parsed. No condition is
//! silently ignored.

use std::cmp::Ordering;
use std::net::IpAddr;

use ipnet::IpNet;
use minfs_security::transport::old_clients::parse_network;
use time::format_description::well_known::Iso8601;
use time::{Date, OffsetDateTime, PrimitiveDateTime};

use super::pattern::{Pattern, Syntax};

/// The maximum total length in bytes of the request values that a condition evaluates. Matching longer values against
/// patterns could take too long.
const MAX_VALUE: usize = 4096;

/// A condition key: the property of the request that a condition tests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConditionKey {
    /// A request header, with its name in lower case.
    Header(&'static str),
    /// A query parameter.
    Parameter(&'static str),
    /// The client's address.
    SourceIp,
    /// Whether the connection has TLS.
    SecureTransport,
    /// The time of the request, in Unix seconds.
    Time,
    /// The user's name.
    User,
    /// `User` or `Anonymous`.
    PrincipalType,
    /// Where the request has its signature.
    AuthType,
    /// The algorithm of the signature.
    SignatureVersion,
    /// Whether the request creates an object. This is false for the requests that start a multipart upload or upload a
    /// part.
    CreatesObject,
    /// The length of the retention that the request sets.
    RemainingRetentionDays,
    /// The value of a tag that the request sets.
    RequestTag(String),
    /// The names of the tags that the request sets.
    RequestTagNames,
    /// The value of a tag that the object has.
    ExistingTag(String),
}

/// The headers whose condition key is `s3:` followed by the header's name.
const HEADERS: [&str; 17] = [
    "if-match",
    "if-none-match",
    "x-amz-acl",
    "x-amz-content-sha256",
    "x-amz-copy-source",
    "x-amz-grant-full-control",
    "x-amz-grant-read",
    "x-amz-grant-read-acp",
    "x-amz-grant-write",
    "x-amz-grant-write-acp",
    "x-amz-metadata-directive",
    "x-amz-object-ownership",
    "x-amz-server-side-encryption",
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-customer-algorithm",
    "x-amz-storage-class",
    "x-amz-website-redirect-location",
];

impl ConditionKey {
    fn named(name: &str) -> Option<Self> {
        let (name, tag) = name
            .split_once('/')
            .map_or((name, None), |(name, tag)| (name, Some(tag)));
        Some(match (name.to_ascii_lowercase().as_str(), tag) {
            ("s3:existingobjecttag", Some(tag)) => Self::ExistingTag(tag.to_owned()),
            ("s3:requestobjecttag", Some(tag)) => Self::RequestTag(tag.to_owned()),
            (_, Some(_)) => return None,
            ("aws:currenttime" | "aws:epochtime", _) => Self::Time,
            ("aws:principaltype", _) => Self::PrincipalType,
            ("aws:referer", _) => Self::Header("referer"),
            ("aws:securetransport", _) => Self::SecureTransport,
            ("aws:sourceip", _) => Self::SourceIp,
            ("aws:useragent", _) => Self::Header("user-agent"),
            ("aws:userid" | "aws:username", _) => Self::User,
            ("s3:authtype", _) => Self::AuthType,
            ("s3:delimiter", _) => Self::Parameter("delimiter"),
            ("s3:max-keys", _) => Self::Parameter("max-keys"),
            ("s3:object-lock-legal-hold", _) => Self::Header("x-amz-object-lock-legal-hold"),
            ("s3:object-lock-mode", _) => Self::Header("x-amz-object-lock-mode"),
            ("s3:object-lock-remaining-retention-days", _) => Self::RemainingRetentionDays,
            ("s3:object-lock-retain-until-date", _) => Self::Header("x-amz-object-lock-retain-until-date"),
            ("s3:objectcreationoperation", _) => Self::CreatesObject,
            ("s3:prefix", _) => Self::Parameter("prefix"),
            ("s3:requestobjecttagkeys", _) => Self::RequestTagNames,
            ("s3:signatureversion", _) => Self::SignatureVersion,
            ("s3:versionid", _) => Self::Parameter("versionId"),
            (name, _) => {
                let name = name.strip_prefix("s3:")?;
                Self::Header(HEADERS.into_iter().find(|header| *header == name)?)
            }
        })
    }
}

/// The value of a condition key in a request.
pub enum Fact {
    /// The values of the key. The list is empty if the request does not have the key.
    Values(Vec<String>),
    /// The condition is about other requests, such as the first one of a multipart upload. It must not block this one.
    Elsewhere,
    /// The value is not known. The condition then holds in a `Deny`, and fails in an `Allow`.
    Unknown,
}

impl Fact {
    /// Returns the fact for a key with at most one value.
    pub fn of(value: Option<impl Into<String>>) -> Self {
        Self::Values(value.map(Into::into).into_iter().collect())
    }
}

/// The comparison that a condition performs, with the values from the policy. A request value passes if it matches any
/// one of them.
#[derive(Debug)]
enum Test {
    /// Text patterns. If the flag is set, the comparison ignores case.
    Texts(Vec<Pattern>, bool),
    Numbers(Vec<f64>, &'static [Ordering]),
    /// Dates in Unix seconds, and the comparison results that count as a match.
    Dates(Vec<f64>, &'static [Ordering]),
    Networks(Vec<IpNet>),
    IsMissing(Vec<bool>),
}

/// A single condition: one operator applied to one condition key.
#[derive(Debug)]
pub(crate) struct Condition {
    pub(crate) key: ConditionKey,
    test: Test,
    is_negated: bool,
    /// Whether the condition holds when the request does not have the key.
    if_missing: bool,
    /// Whether all of the request's values must pass the test. Otherwise one value is enough.
    for_all: bool,
}

fn number(text: &str) -> Option<f64> {
    text.trim().parse().ok().filter(|number: &f64| number.is_finite())
}

/// Parses an ISO 8601 time or a plain number, and returns Unix seconds.
pub fn seconds(text: &str) -> Option<f64> {
    let format = &Iso8601::DEFAULT;
    let time = OffsetDateTime::parse(text, format)
        .or_else(|_| PrimitiveDateTime::parse(text, format).map(PrimitiveDateTime::assume_utc))
        .or_else(|_| Date::parse(text, format).map(|date| date.midnight().assume_utc()));
    number(text).or_else(|| Some(time.ok()?.unix_timestamp() as f64))
}

fn truth(text: &str) -> Option<bool> {
    text.to_ascii_lowercase().parse().ok()
}

fn each<T>(values: &[String], what: &str, read: impl Fn(&str) -> Option<T>) -> Result<Vec<T>, String> {
    let read = |value: &String| read(value).ok_or_else(|| format!("`{value}` is not {what}"));
    values.iter().map(read).collect()
}

impl Condition {
    /// # Errors
    /// Fails if the operator, the key or a value is not supported. The message names it.
    pub(crate) fn new(operator: &str, key: &str, values: &[String], variables: bool) -> Result<Self, String> {
        let unknown = || format!("MinFS does not evaluate the operator {operator}");
        let (set, name) = operator
            .split_once(':')
            .map_or((None, operator), |(set, name)| (Some(set), name));
        let (name, if_exists) = name
            .strip_suffix("IfExists")
            .map_or((name, false), |name| (name, true));
        let is_negated = name.contains("Not");
        let texts = |wildcards, ignores_case| {
            let syntax = Syntax { wildcards, variables };
            let pattern = |value: &String| {
                if ignores_case {
                    Pattern::new(&value.to_lowercase(), syntax)
                } else {
                    Pattern::new(value, syntax)
                }
            };
            let patterns: Result<_, String> = values.iter().map(pattern).collect();
            patterns.map(|patterns| Test::Texts(patterns, ignores_case))
        };
        let order = |name: &str| -> Result<&'static [Ordering], String> {
            Ok(match name {
                "Equals" | "NotEquals" => &[Ordering::Equal],
                "LessThan" => &[Ordering::Less],
                "LessThanEquals" => &[Ordering::Less, Ordering::Equal],
                "GreaterThan" => &[Ordering::Greater],
                "GreaterThanEquals" => &[Ordering::Greater, Ordering::Equal],
                _ => return Err(unknown()),
            })
        };
        let test = match name {
            "StringEquals" | "StringNotEquals" => texts(false, false)?,
            "StringEqualsIgnoreCase" | "StringNotEqualsIgnoreCase" => texts(false, true)?,
            "StringLike" | "StringNotLike" => texts(true, false)?,
            "Bool" => each(values, "true or false", truth).and_then(|_| texts(false, true))?,
            "Null" if !if_exists && set.is_none() => Test::IsMissing(each(values, "true or false", truth)?),
            "IpAddress" | "NotIpAddress" => {
                Test::Networks(each(values, "a network", |text| parse_network(text).ok())?)
            }
            name => match (name.strip_prefix("Numeric"), name.strip_prefix("Date")) {
                (Some(name), _) => Test::Numbers(each(values, "a number", number)?, order(name)?),
                (_, Some(name)) => Test::Dates(each(values, "a time", seconds)?, order(name)?),
                (None, None) => return Err(unknown()),
            },
        };
        let for_all = match set {
            None => is_negated,
            Some("ForAllValues") => true,
            Some("ForAnyValue") => false,
            Some(_) => return Err(unknown()),
        };
        Ok(Self {
            key: ConditionKey::named(key)
                .ok_or_else(|| format!("MinFS does not evaluate the condition key {key}"))?,
            test,
            is_negated,
            if_missing: if_exists || for_all,
            for_all,
        })
    }

    /// Returns whether the condition holds for these values of its key, or `None` if the values are too long to
    /// evaluate.
    pub(crate) fn holds(&self, values: &[String], user: Option<&str>) -> Option<bool> {
        let compare = |value: Option<f64>, limits: &[f64], wanted: &[Ordering]| {
            let is_wanted = |limit| value.and_then(|value| value.partial_cmp(limit));
            limits
                .iter()
                .filter_map(is_wanted)
                .any(|order| wanted.contains(&order))
        };
        let fits = |value: &String| match &self.test {
            Test::Texts(patterns, false) => patterns.iter().any(|pattern| pattern.matches(value, user)),
            Test::Texts(patterns, true) => {
                let value = value.to_lowercase();
                let user = user.map(str::to_lowercase);
                patterns
                    .iter()
                    .any(|pattern| pattern.matches(&value, user.as_deref()))
            }
            Test::Numbers(limits, wanted) => compare(number(value), limits, wanted),
            Test::Dates(limits, wanted) => compare(seconds(value), limits, wanted),
            Test::Networks(networks) => value
                .parse::<IpAddr>()
                .is_ok_and(|address| networks.iter().any(|network| network.contains(&address))),
            Test::IsMissing(_) => false,
        };
        let passes = |value| fits(value) != self.is_negated;
        Some(match &self.test {
            Test::IsMissing(wanted) => wanted.contains(&values.is_empty()),
            _ if values.is_empty() => self.if_missing,
            _ if values.iter().map(String::len).sum::<usize>() > MAX_VALUE => return None,
            _ if self.for_all => values.iter().all(passes),
            _ => values.iter().any(passes),
        })
    }

    /// Returns whether only specific users or networks can satisfy this condition. As in AWS, a statement with such a
    /// condition does not count as public.
    pub(crate) fn keeps_strangers_out(&self) -> bool {
        let is_narrow = |network: &IpNet| network.prefix_len() >= network.max_prefix_len() / 4;
        match (&self.key, &self.test) {
            _ if self.is_negated => false,
            (ConditionKey::SourceIp, Test::Networks(networks)) => networks.iter().all(is_narrow),
            (ConditionKey::User, Test::Texts(names, _)) => {
                !self.if_missing && names.iter().all(Pattern::is_fixed)
            }
            _ => false,
        }
    }
}
