//! Converts the claims of a token to the flat form that the cluster stores and matches. This module does no I/O.

use std::collections::BTreeSet;

use minfs_client::proto::admin::{self, Claim, VerifiedToken};
use serde_json::Value;

use crate::Claims;
use crate::provider::Provider;

/// The claims that differ for each token. Without them, all sign-ins of a person can share one record.
const OF_ONE_TOKEN: [&str; 15] = [
    "aio",
    "at_hash",
    "auth_time",
    "c_hash",
    "exp",
    "iat",
    "jti",
    "nbf",
    "nonce",
    "rat",
    "rh",
    "s_hash",
    "session_state",
    "sid",
    "uti",
];

/// A longer value, such as a photo, is stored only if a rule tests its claim.
const MAX_VALUE: usize = 1024;

/// The verified claims from one sign-in.
pub(crate) struct Proof {
    /// The claims of the token.
    pub(crate) token: Claims,
    /// The token's claims merged with the claims from `userinfo`. This is set only for a sign-in to the console.
    pub(crate) with_userinfo: Option<Claims>,
}

impl Proof {
    pub(crate) fn claims(&self) -> &Claims {
        self.with_userinfo.as_ref().unwrap_or(&self.token)
    }
}

/// Looks up a claim by `name`. If there is no such claim, `name` is treated as a dotted path into nested objects, whose
/// member names may also contain dots.
pub(crate) fn claim<'c>(claims: &'c Claims, name: &str) -> Option<&'c Value> {
    let inner = |(dot, _)| claim(claims.get(&name[..dot])?.as_object()?, &name[dot + 1..]);
    let found = claims
        .get(name)
        .or_else(|| name.match_indices('.').find_map(inner));
    found.filter(|value| !value.is_null())
}

/// Returns whether the claim `name` can be trusted. `email` is trusted only if it is verified, because many providers
/// let people enter any address. Entra ID uses `xms_edov` instead of `email_verified`.
pub(crate) fn is_trusted(claims: &Claims, name: &str) -> bool {
    let is_true = |name| {
        claims
            .get(name)
            .is_some_and(|value| value == true || value == "true")
    };
    name != "email" || is_true("email_verified") || is_true("xms_edov")
}

/// Collects the names of all claims, including the dotted names of nested claims.
fn names(claims: &Claims, prefix: &str, found: &mut BTreeSet<String>) {
    for (name, value) in claims {
        if let Value::Object(inner) = value {
            names(inner, &format!("{prefix}{name}."), found);
        }
        found.insert(format!("{prefix}{name}"));
    }
}

fn add_values(value: &Value, to: &mut Claim) {
    match value {
        Value::String(text) => to.texts.push(text.clone()),
        Value::Array(all) => all.iter().for_each(|value| add_values(value, to)),
        // The values of an object are its member names: Zitadel reports each role as a member.
        Value::Object(all) => {
            let set = all
                .iter()
                .filter(|(_, it)| !matches!(it, Value::Null | Value::Bool(false)));
            to.texts.extend(set.map(|(name, _)| name.clone()));
        }
        Value::Bool(_) | Value::Number(_) => to.literals.push(value.to_string()),
        Value::Null => {}
    }
}

fn trusted<'c>(claims: &'c Claims, name: &str) -> Option<&'c Value> {
    claim(claims, name).filter(|_| is_trusted(claims, name))
}

impl Provider {
    fn flat_claims(&self, proof: &Proof) -> admin::Claims {
        let is_tested = |name: &str| self.rules.iter().any(|rule| rule.claims.contains_key(name));
        let mut all = BTreeSet::new();
        names(proof.claims(), "", &mut all);
        all.retain(|name| !OF_ONE_TOKEN.contains(&&**name) || is_tested(name));
        let flat = |name: String| {
            let mut flat = Claim {
                is_from_userinfo: trusted(&proof.token, &name).is_none(),
                ..Claim::default()
            };
            add_values(trusted(proof.claims(), &name)?, &mut flat);
            flat.texts
                .retain(|text| text.len() <= MAX_VALUE || is_tested(&name));
            flat.texts.sort();
            flat.literals.sort();
            Some((name, flat))
        };
        admin::Claims {
            by_name: all.into_iter().filter_map(flat).collect(),
        }
    }

    /// Returns what the cluster needs to know about a sign-in.
    pub(crate) fn verified(&self, proof: &Proof) -> VerifiedToken {
        let is_for = |audience: &&String| match proof.token.get("aud") {
            Some(Value::Array(all)) => all.iter().any(|it| it == *audience),
            one => one.is_some_and(|it| it == *audience),
        };
        let time = |name: &str| Some(proof.token.get(name)?.as_f64()? as u64);
        let name = self.user_name(proof.claims()).ok();
        VerifiedToken {
            issuer: self.issuer.clone(),
            identities: self.identities(proof.claims()),
            audience: self.all_audiences().find(is_for).cloned().unwrap_or_default(),
            claims: Some(self.flat_claims(proof)),
            issued: time("iat").or(time("nbf")).unwrap_or(0),
            expires: time("exp").unwrap_or(0),
            is_fresh: proof.with_userinfo.is_some(),
            renames: self.name_claim.is_some() && name.is_some(),
            lacks_name: name.is_none(),
            name: name.unwrap_or_else(|| self.name_by_subject(proof.claims())),
        }
    }
}
