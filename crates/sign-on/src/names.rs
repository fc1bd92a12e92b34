//! Derives a person's identity and user name from the claims of a token. This module does no I/O.

use minfs_client::keys::Membership;
use minfs_client::proto::limits::{MAX_USER_NAME_BYTES, check_user_name};
use ring::digest::{SHA256, digest};
use serde_json::Value;

use crate::claims::{claim, is_trusted};
use crate::provider::Provider;
use crate::{Claims, Refusal, Result, text};

impl Provider {
    /// Returns the claim that identifies the person, which is normally `sub`. Microsoft Entra ID gives each client a
    /// different `sub`, so there `oid` is used. Entra ID is recognized by an issuer that contains the tenant id `tid`.
    fn subject<'c>(&self, claims: &'c Claims) -> &'c str {
        let object = text(claims, "oid");
        let tenant = text(claims, "tid");
        let is_entra =
            !object.is_empty() && !tenant.is_empty() && self.issuer.split('/').any(|part| part == tenant);
        if is_entra { object } else { text(claims, "sub") }
    }

    /// Returns the permanent id of the person, which unlike a name is never reassigned. If release 0.5.0 has used another
    /// id, which it derived from `sub` alone, that one follows.
    pub(crate) fn identities(&self, claims: &Claims) -> Vec<String> {
        let id = |subject| Membership::person_id(&format!("{} {subject}", self.issuer));
        let mut ids = vec![id(self.subject(claims)), id(text(claims, "sub"))];
        ids.dedup();
        ids
    }

    pub(crate) fn name_by_subject(&self, claims: &Claims) -> String {
        valid_user_name(&format!("{}.{}", self.name, self.subject(claims)))
    }

    /// Returns the prefix of the user names of this provider's people.
    pub(crate) fn prefix(&self) -> String {
        format!("{}.", self.name)
    }

    /// Returns the user name that follows from the claims of a token.
    pub(crate) fn user_name(&self, claims: &Claims) -> Result<String> {
        let Some(name) = &self.name_claim else {
            return Ok(self.name_by_subject(claims));
        };
        let denied = |why: &str| Refusal::Denied(format!("the claim {name} cannot name a user: {why}"));
        let own = match claim(claims, name) {
            Some(Value::String(text)) if !text.is_empty() => text.clone(),
            Some(Value::Number(number)) => number.to_string(),
            Some(_) => return Err(denied("it is no text")),
            None => return Err(denied("the token lacks it")),
        };
        if !is_trusted(claims, name) {
            return Err(denied("the address is not verified"));
        }
        Ok(valid_user_name(&format!("{}.{own}", self.name)))
    }
}

/// Returns `name`, which has the form `PROVIDER.PERSON`, if it is a valid user name. Otherwise replaces invalid
/// characters with dashes, truncates the name, and appends a hash to keep it unique.
pub fn valid_user_name(name: &str) -> String {
    if check_user_name(name).is_ok() {
        return name.to_owned();
    }
    let hash = digest(&SHA256, name.as_bytes());
    let end = String::from_iter(hash.as_ref()[..8].iter().map(|byte| format!("{byte:02x}")));
    let plain = |c: char| {
        if c.is_ascii_alphanumeric() || "._@".contains(c) {
            c
        } else {
            '-'
        }
    };
    let beginning = String::from_iter(name.chars().map(plain).take(MAX_USER_NAME_BYTES - end.len() - 1));
    format!("{beginning}-{end}")
}
