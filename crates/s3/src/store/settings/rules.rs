//! Parses and validates lifecycle rules. A bucket stores its rules as the client wrote them ([`RawRule`]). The gateway
//! applies only a [`Rule`], which can be obtained only by fully validating a raw rule. The validation matches AWS,
//! but also accepts two rules of MinIO: keeping the newest versions whatever their age, and expiring all versions.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::store::error::{Result, StoreError};

pub(crate) const DAY_MS: i64 = 24 * 3600 * 1000;

/// The maximum number of rules in a lifecycle configuration, as in AWS.
pub(crate) const MAX_RULES: usize = 1000;

/// The maximum value of `NewerNoncurrentVersions`, the number of noncurrent versions that a rule keeps, as in AWS.
const MAX_SPARED: u32 = 100;

/// A validated lifecycle rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rule {
    pub(crate) is_enabled: bool,
    pub(crate) filter: Filter,
    pub(crate) expiration: Option<Expiration>,
    /// Whether `expiration` removes all versions of an object.
    pub(crate) expires_all_versions: bool,
    pub(crate) noncurrent: Option<NoncurrentExpiration>,
    /// Multipart uploads are aborted this many days after they began. If this is set, the filter can only have a
    /// prefix.
    pub(crate) upload_days: Option<u32>,
}

/// Selects the objects to which a rule applies. An object must match all fields.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Filter {
    pub(crate) prefix: String,
    pub(crate) tags: BTreeMap<String, String>,
    /// The exclusive lower bound for the object's size in bytes. `smaller_than` is the exclusive upper bound.
    pub(crate) larger_than: Option<u64>,
    pub(crate) smaller_than: Option<u64>,
}

/// When the current version of a key expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expiration {
    /// The object expires this many days after it was stored. The value is at least 1.
    Days(u32),
    /// All matching objects are expired from this date on. The value is a midnight in UTC, in Unix milliseconds.
    Date(i64),
    /// No object expires, but a delete marker is removed once its key has no other version. The filter can only have a
    /// prefix.
    ExpiredDeleteMarker,
}

/// When a noncurrent version expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NoncurrentExpiration {
    /// A version expires this many days after it became noncurrent, or at once if the value is 0.
    pub(crate) days: u32,
    /// The number of newest noncurrent versions of each key that are always kept.
    pub(crate) spared: u32,
}

impl Filter {
    /// Returns whether a version with these tags and this size matches the filter. The caller must check the prefix.
    pub(crate) fn includes(&self, tags: &BTreeMap<String, String>, size: u64) -> bool {
        self.tags
            .iter()
            .all(|(name, value)| tags.get(name) == Some(value))
            && self.larger_than.is_none_or(|limit| size > limit)
            && self.smaller_than.is_none_or(|limit| size < limit)
    }

    pub(crate) fn is_only_prefix(&self) -> bool {
        self.tags.is_empty() && self.larger_than.is_none() && self.smaller_than.is_none()
    }
}

/// The rules of a bucket, in the stored form. The names of all fields below are part of that format.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct RawRules {
    pub(crate) rules: Vec<RawRule>,
    /// Whether `x-amz-transition-default-minimum-object-size` was set to `varies_by_storage_class`. This has no effect,
    /// because MinFS has no transitions. It is stored because Terraform waits until it can read the value back.
    #[serde(default)]
    pub(crate) varies_by_storage_class: bool,
    /// Set if a rule expires all versions. By this name the MetaServers know that only an administrator may set the rules.
    #[serde(
        default,
        rename = "noncurrent_days",
        skip_serializing_if = "std::ops::Not::not"
    )]
    pub(crate) needs_administrator: bool,
}

/// A lifecycle rule as a client wrote it. Even a stored rule may be invalid, because release 0.3.0 validates less
/// strictly.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RawRule {
    abort_incomplete_multipart_upload: Option<RawAbort>,
    expiration: Option<RawExpiration>,
    filter: Option<RawFilter>,
    pub(crate) id: Option<String>,
    noncurrent_version_expiration: Option<RawNoncurrent>,
    noncurrent_version_transitions: Option<Value>,
    prefix: Option<String>,
    status: String,
    transitions: Option<Value>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawAbort {
    days_after_initiation: Option<i64>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawExpiration {
    date: Option<String>,
    days: Option<i64>,
    expired_object_delete_marker: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expired_object_all_versions: Option<bool>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawNoncurrent {
    newer_noncurrent_versions: Option<i64>,
    noncurrent_days: Option<i64>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawFilter {
    and: Option<RawAnd>,
    object_size_greater_than: Option<i64>,
    object_size_less_than: Option<i64>,
    prefix: Option<String>,
    tag: Option<RawTag>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawAnd {
    object_size_greater_than: Option<i64>,
    object_size_less_than: Option<i64>,
    prefix: Option<String>,
    tags: Option<Vec<RawTag>>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawTag {
    key: Option<String>,
    value: Option<String>,
}

fn malformed(why: &str) -> StoreError {
    StoreError::Malformed(why.to_owned())
}

fn invalid(why: &str) -> StoreError {
    StoreError::InvalidRequest(why.to_owned())
}

/// Returns the value of the element `name`. Fails if the value is missing or not positive.
fn positive(name: &str, value: Option<i64>) -> Result<u32> {
    let value = value.ok_or_else(|| StoreError::Malformed(format!("a lifecycle rule lacks {name}")))?;
    let valid = u32::try_from(value).ok().filter(|value| *value > 0);
    valid.ok_or_else(|| StoreError::InvalidArgument(format!("{name} must be more than 0, not {value}")))
}

/// Rewrites a date of ISO 8601 or YAML in the form of RFC 3339, which is stored. A date without a time means midnight,
/// and a time without an offset is in UTC. Returns any other text unchanged, so that its refusal can quote it.
pub(crate) fn as_rfc3339(typed: &str) -> String {
    let (day, rest) = typed.split_once(['T', 't', ' ']).unwrap_or((typed, "00:00:00"));
    let rest = rest.trim_start();
    let is_of_time = |letter: char| letter.is_ascii_digit() || letter == ':' || letter == '.';
    let zone = rest.trim_start_matches(is_of_time);
    let time = &rest[..rest.len() - zone.len()];
    let zone = zone.trim_start();
    let offset = match zone.split_at_checked("+00".len()) {
        _ if ["", "z", "UTC"].contains(&zone) => "Z".to_owned(),
        Some((hours, "")) => format!("{hours}:00"),
        Some((hours, minutes)) => format!("{hours}:{}", minutes.strip_prefix(':').unwrap_or(minutes)),
        None => zone.to_owned(),
    };
    let date = format!("{day}T{time}{offset}");
    if OffsetDateTime::parse(&date, &Rfc3339).is_ok() {
        date
    } else {
        typed.to_owned()
    }
}

impl RawRules {
    /// Checks all rules, and gives an id to each that has none.
    pub(crate) fn complete(&mut self, mut new_id: impl FnMut() -> String) -> Result<()> {
        let mut ids = BTreeSet::new();
        for rule in &mut self.rules {
            self.needs_administrator |= rule.checked()?.expires_all_versions;
            let id = rule.id.get_or_insert_with(&mut new_id);
            if id.len() > 255 || !ids.insert(id.clone()) {
                let why = format!("each rule has an id of its own, of up to 255 characters: {id}");
                return Err(StoreError::InvalidArgument(why));
            }
        }
        Ok(())
    }
}

impl RawRule {
    /// Returns the element `ExpiredObjectAllVersions`, or `None` if the rule has no `Expiration`.
    pub(crate) fn all_versions(&mut self) -> Option<&mut Option<bool>> {
        Some(&mut self.expiration.as_mut()?.expired_object_all_versions)
    }

    /// Validates the rule, and converts it into the form that the gateway applies.
    ///
    /// # Errors
    /// Fails if the rule is incomplete, contradicts itself, or uses a feature that MinFS does not support.
    pub(crate) fn checked(&self) -> Result<Rule> {
        let is_enabled = match self.status.as_str() {
            "Enabled" => true,
            "Disabled" => false,
            _ => return Err(malformed("the Status of a lifecycle rule is Enabled or Disabled")),
        };
        if self.transitions.is_some() || self.noncurrent_version_transitions.is_some() {
            return Err(StoreError::Unsupported("MinFS has no other storage classes"));
        }
        let filter = match (&self.prefix, &self.filter) {
            (Some(_), Some(_)) => {
                return Err(malformed("a lifecycle rule has a Prefix or a Filter, not both"));
            }
            (None, Some(filter)) => filter.checked()?,
            (prefix, None) => Filter {
                prefix: prefix.clone().unwrap_or_default(),
                ..Filter::default()
            },
        };
        let abort = self.abort_incomplete_multipart_upload.as_ref();
        let noncurrent = self.noncurrent_version_expiration.as_ref();
        if self.expiration.is_none() && abort.is_none() && noncurrent.is_none() {
            return Err(invalid("a lifecycle rule does nothing"));
        }
        let upload_days = abort.map(|abort| positive("DaysAfterInitiation", abort.days_after_initiation));
        let rule = Rule {
            is_enabled,
            filter,
            expiration: self
                .expiration
                .as_ref()
                .map_or(Ok(None), RawExpiration::checked)?,
            expires_all_versions: self
                .expiration
                .as_ref()
                .is_some_and(|it| it.expired_object_all_versions == Some(true)),
            noncurrent: noncurrent.map(RawNoncurrent::checked).transpose()?,
            upload_days: upload_days.transpose()?,
        };
        if rule.expires_all_versions && !matches!(rule.expiration, Some(Expiration::Days(_))) {
            return Err(malformed("ExpiredObjectAllVersions needs Days"));
        }
        let is_without_content = abort.is_some() || rule.expiration == Some(Expiration::ExpiredDeleteMarker);
        if is_without_content && !rule.filter.is_only_prefix() {
            return Err(invalid(
                "a lifecycle rule for uploads or delete markers cannot filter by tags or sizes",
            ));
        }
        if self.filter.is_none()
            && rule
                .noncurrent
                .is_some_and(|noncurrent| noncurrent.spared > 0 && noncurrent.days > 0)
        {
            return Err(invalid(
                "a lifecycle rule with NewerNoncurrentVersions needs a Filter",
            ));
        }
        Ok(rule)
    }
}

impl RawExpiration {
    /// Validates an `Expiration` element. Returns `None` if it only sets `ExpiredObjectDeleteMarker` to false, and so
    /// expires nothing.
    fn checked(&self) -> Result<Option<Expiration>> {
        Ok(match (self.days, &self.date, self.expired_object_delete_marker) {
            (Some(_), None, None | Some(false)) => Some(Expiration::Days(positive("Days", self.days)?)),
            (None, Some(date), None | Some(false)) => {
                let unreadable = |_| {
                    let why = format!("Date must be like 2030-01-31T00:00:00Z, not {date}");
                    StoreError::InvalidArgument(why)
                };
                let parsed = OffsetDateTime::parse(date, &Rfc3339).map_err(unreadable)?;
                let ms = i64::try_from(parsed.unix_timestamp_nanos() / 1_000_000).ok();
                let wrong =
                    || StoreError::InvalidArgument(format!("Date must be midnight in UTC, not {date}"));
                Some(Expiration::Date(
                    ms.filter(|ms| ms % DAY_MS == 0).ok_or_else(wrong)?,
                ))
            }
            (None, None, Some(marker)) => marker.then_some(Expiration::ExpiredDeleteMarker),
            _ => {
                return Err(malformed(
                    "an Expiration has one of Days, Date and ExpiredObjectDeleteMarker",
                ));
            }
        })
    }
}

impl RawNoncurrent {
    fn checked(&self) -> Result<NoncurrentExpiration> {
        if self.noncurrent_days.is_none() && self.newer_noncurrent_versions.is_some() {
            let spared = positive("NewerNoncurrentVersions", self.newer_noncurrent_versions)?;
            return Ok(NoncurrentExpiration { days: 0, spared });
        }
        let days = positive("NoncurrentDays", self.noncurrent_days)?;
        let spared = match self.newer_noncurrent_versions {
            None => 0,
            count => positive("NewerNoncurrentVersions", count)?,
        };
        if spared > MAX_SPARED {
            let why = format!("NewerNoncurrentVersions can be {MAX_SPARED} at most, not {spared}");
            return Err(StoreError::InvalidArgument(why));
        }
        Ok(NoncurrentExpiration { days, spared })
    }
}

impl RawFilter {
    fn checked(&self) -> Result<Filter> {
        let single = RawAnd {
            object_size_greater_than: self.object_size_greater_than,
            object_size_less_than: self.object_size_less_than,
            prefix: self.prefix.clone(),
            tags: self.tag.clone().map(|tag| vec![tag]),
        };
        match (&self.and, single.conditions()) {
            (None, 0 | 1) => single.checked(),
            (Some(and), 0) if and.conditions() > 0 => and.checked(),
            (Some(_), 0) => Err(malformed("the And of a Filter is empty")),
            _ => Err(malformed("a Filter has one condition, or several inside And")),
        }
    }
}

impl RawAnd {
    fn conditions(&self) -> usize {
        let sizes = [self.object_size_greater_than, self.object_size_less_than];
        sizes.iter().flatten().count() + self.prefix.iter().count() + self.tags.iter().flatten().count()
    }

    fn checked(&self) -> Result<Filter> {
        let mut tags = BTreeMap::new();
        for tag in self.tags.iter().flatten() {
            let (Some(name), Some(value)) = (&tag.key, &tag.value) else {
                return Err(malformed("the Tag of a Filter has a Key and a Value"));
            };
            if name.is_empty() || tags.insert(name.clone(), value.clone()).is_some() {
                return Err(invalid("each Tag of a Filter has a Key of its own"));
            }
        }
        let size = |size: Option<i64>| {
            let size = size.map(u64::try_from).transpose();
            size.map_err(|_| invalid("a size in a Filter must not be negative"))
        };
        let larger_than = size(self.object_size_greater_than)?;
        let smaller_than = size(self.object_size_less_than)?;
        if smaller_than.is_some_and(|limit| limit <= larger_than.unwrap_or(0)) {
            return Err(invalid(
                "ObjectSizeLessThan must be more than 0 and than ObjectSizeGreaterThan",
            ));
        }
        Ok(Filter {
            prefix: self.prefix.clone().unwrap_or_default(),
            tags,
            larger_than,
            smaller_than,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expiration_at(typed: &str) -> Result<Option<Expiration>> {
        let raw = serde_json::json!({"date": as_rfc3339(typed)});
        serde_json::from_value::<RawExpiration>(raw).unwrap().checked()
    }

    #[test]
    fn a_date_may_have_the_forms_of_iso_8601_and_yaml() {
        for typed in [
            "2028-03-04",
            "2028-03-04T00:00:00",
            "2028-03-04T00:00:00.000Z",
            "2028-03-04 00:00:00Z",
            "2028-03-04t00:00:00z",
            "2028-03-04T00:00:00+0000",
            "2028-03-04 00:00:00 +00",
            "2028-03-04 00:00:00 +0000",
            "2028-03-04 00:00:00 UTC",
            "2028-03-04T05:30:00+0530",
            "2028-03-03T19:00:00-05:00",
        ] {
            let midnight = Expiration::Date(21_247 * DAY_MS);
            assert_eq!(expiration_at(typed).unwrap(), Some(midnight), "{typed}");
        }
    }

    #[test]
    fn a_wrong_date_is_refused_with_the_cause() {
        for typed in [
            "",
            "2028-02-30",
            "4 March",
            "2028-03-04T00:00:00 CET",
            "2028-03-04T00:00:00+0é",
        ] {
            let why = format!("Date must be like 2030-01-31T00:00:00Z, not {typed}");
            assert_eq!(expiration_at(typed).unwrap_err().to_string(), why);
        }
        assert_eq!(
            expiration_at("2028-03-04 00:00:00+0100").unwrap_err().to_string(),
            "Date must be midnight in UTC, not 2028-03-04T00:00:00+01:00"
        );
    }
}
