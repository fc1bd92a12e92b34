//! Who the person of a token is, and the name of her user. It asks nobody.

use minfs_client::proto::limits::{MAX_USER_NAME_BYTES, check_user_name};
use ring::digest::{SHA256, digest};
use serde_json::Value;

use crate::provider::Provider;
use crate::rules::{claim, is_trusted};
use crate::{Claims, Refusal, Result, text};

/// A name may pass to somebody else, and an identity does not.
pub(crate) struct Identity {
    /// The same for each client of the provider.
    pub(crate) stable: String,
    /// The issuer and the claim `sub`. The release 0.5.0 knew only this one.
    pub(crate) by_subject: String,
}

impl Provider {
    /// Entra ID gives each client another `sub`, and has the person in `oid`. Its issuer has the tenant that `tid` names.
    fn subject<'c>(&self, claims: &'c Claims) -> &'c str {
        let (object, tenant) = (text(claims, "oid"), text(claims, "tid"));
        let is_entra =
            !object.is_empty() && !tenant.is_empty() && self.issuer.split('/').any(|part| part == tenant);
        if is_entra { object } else { text(claims, "sub") }
    }

    pub(crate) fn identity(&self, claims: &Claims) -> Identity {
        let [stable, by_subject] =
            [self.subject(claims), text(claims, "sub")].map(|it| format!("{} {it}", self.issuer));
        Identity { stable, by_subject }
    }

    /// How the names of its people begin.
    pub(crate) fn prefix(&self) -> String {
        format!("{}.", self.name)
    }

    /// The name of the user that this token asks for.
    pub(crate) fn user_name(&self, claims: &Claims) -> Result<String> {
        let Some(name) = &self.name_claim else {
            return Ok(usable(&self.name, self.subject(claims)));
        };
        let denied = |why: &str| Refusal::Denied(format!("the claim {name} cannot name a user: {why}"));
        let own = match claim(claims, name) {
            Some(Value::String(text)) if !text.is_empty() => text.clone(),
            Some(Value::Number(number)) => number.to_string(),
            Some(_) => return Err(denied("it is no text")),
            None => return Err(denied("the token lacks it")),
        };
        match is_trusted(claims, name) {
            true => Ok(usable(&self.name, &own)),
            false => Err(denied("the address is not verified")),
        }
    }
}

/// `PROVIDER.OWN` if a user can have that name. Otherwise its other characters become dashes, it is cut, and a hash keeps it apart
/// from the names of others.
fn usable(provider: &str, own: &str) -> String {
    let name = format!("{provider}.{own}");
    if check_user_name(&name).is_ok() {
        return name;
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
