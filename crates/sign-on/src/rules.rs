//! Finds the rules that admit a token, and explains a refusal if none does. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use minfs_client::grants::Grants;
use minfs_client::proto::limits::check_user_name;
use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::provider::Provider;
use crate::{Claims, Refusal, text};

/// The claims that describe a single sign-in or job rather than the person. A token that fails a rule only on these
/// claims does not affect the person's other sessions. The entries from `actor` on belong to GitHub Actions, GitLab and
/// Kubernetes.
const OF_ONE_SIGN_IN: [&str; 22] = [
    "acr",
    "acrs",
    "amr",
    "aud",
    "auth_time",
    "azp",
    "client_id",
    "ipaddr",
    "scope",
    "scp",
    "actor",
    "environment",
    "event_name",
    "job_workflow_ref",
    "ref",
    "ref_protected",
    "ref_type",
    "runner_environment",
    "workflow",
    "workflow_ref",
    "pipeline_source",
    "kubernetes.io.pod.name",
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rule {
    pub(crate) claims: BTreeMap<String, Patterns>,
    pub(crate) user: Option<String>,
    pub(crate) grants: Option<Grants>,
}

/// The values that a rule accepts for a claim. In a value, `*` matches any text, and `\*` matches a literal star.
#[derive(Debug, PartialEq)]
pub(crate) struct Patterns(pub(crate) Vec<String>);

impl<'de> Deserialize<'de> for Patterns {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(OneOrList)
    }
}

struct OneOrList;

impl<'de> Visitor<'de> for OneOrList {
    type Value = Patterns;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value, or a list of values")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Patterns, E> {
        Ok(Patterns(vec![text.to_owned()]))
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Patterns, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Patterns, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Patterns, E> {
        self.visit_str(&value.to_string())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Patterns, A::Error> {
        std::iter::from_fn(|| list.next_element().transpose())
            .collect::<Result<_, _>>()
            .map(Patterns)
    }
}

/// The result of matching a token against one rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Finding {
    Admits,
    /// The person does not satisfy the rule, for example after leaving a group.
    NotThisPerson,
    /// Only this sign-in fails the rule. Another token of the same person may satisfy it, such as one with a second
    /// factor.
    NotThisSignIn,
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

fn fits(pattern: &str, text: &str) -> bool {
    let mut parts = vec![String::new()];
    for piece in pattern.split_inclusive('*') {
        let last = parts.len() - 1;
        match (piece.strip_suffix("\\*"), piece.strip_suffix('*')) {
            (Some(before), _) => parts[last].extend([before, "*"]),
            (None, Some(before)) => {
                parts[last].push_str(before);
                parts.push(String::new());
            }
            (None, None) => parts[last].push_str(piece),
        }
    }
    let [first, middle @ .., last] = &parts[..] else {
        return parts[0] == text;
    };
    // Match each literal part at its earliest position, which leaves the most text for the later parts.
    let rest = text.strip_prefix(first).and_then(|rest| {
        middle
            .iter()
            .try_fold(rest, |rest, part| Some(rest.split_once(part)?.1))
    });
    rest.is_some_and(|rest| rest.ends_with(last))
}

fn has(value: &Value, pattern: &str) -> bool {
    match value {
        Value::String(text) => fits(pattern, text),
        Value::Array(all) => all.iter().any(|value| has(value, pattern)),
        // For an object, match its member names: Zitadel reports each role as a member.
        Value::Object(all) => all
            .iter()
            .any(|(key, it)| fits(pattern, key) && !matches!(it, Value::Null | Value::Bool(false))),
        Value::Bool(_) | Value::Number(_) => {
            pattern == "*" || serde_json::from_str::<Value>(pattern).is_ok_and(|wanted| wanted == *value)
        }
        Value::Null => false,
    }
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

impl Rule {
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.claims.is_empty() {
            return Err("it has no claims. To admit everybody, name the claim `iss`".to_owned());
        }
        if let Some((name, _)) = self.claims.iter().find(|(_, patterns)| patterns.0.is_empty()) {
            return Err(format!("the list of the claim {name} is empty"));
        }
        match (&self.user, &self.grants) {
            (Some(user), None) => check_user_name(user),
            (None, Some(grants)) if !grants.is_empty() => Ok(()),
            _ => Err("it needs either a user or grants".to_owned()),
        }
    }

    /// Returns the names of the rule's claims that the token does not satisfy.
    fn unmet<'r>(&'r self, claims: &'r Claims) -> impl Iterator<Item = &'r str> {
        let is_met = |name: &str, Patterns(patterns): &Patterns| {
            let fits = |value| patterns.iter().any(|pattern| has(value, pattern));
            is_trusted(claims, name) && claim(claims, name).is_some_and(fits)
        };
        let unmet = self
            .claims
            .iter()
            .filter(move |(name, patterns)| !is_met(name, patterns));
        unmet.map(|(name, _)| name.as_str())
    }

    pub(crate) fn judge(&self, claims: &Claims) -> Finding {
        match Vec::from_iter(self.unmet(claims)) {
            unmet if unmet.is_empty() => Finding::Admits,
            unmet if unmet.iter().all(|name| OF_ONE_SIGN_IN.contains(name)) => Finding::NotThisSignIn,
            _ => Finding::NotThisPerson,
        }
    }
}

impl Provider {
    /// Returns the role name that selects `rule`: the user that the rule names, or the provider's name for a rule with
    /// grants.
    fn role_of<'r>(&'r self, rule: &'r Rule) -> &'r str {
        rule.user.as_ref().unwrap_or(&self.name)
    }

    pub(crate) fn has_role(&self, role: &str) -> bool {
        self.rules.iter().any(|rule| self.role_of(rule) == role)
    }

    fn rules_of<'r>(&'r self, role: Option<&'r str>) -> impl Iterator<Item = &'r Rule> {
        self.rules
            .iter()
            .filter(move |rule| role.is_none_or(|role| self.role_of(rule) == role))
    }

    /// Returns the matching rule that determines the user for a token. If no `role` is given, a rule with grants takes
    /// precedence over rules that name a user.
    pub(crate) fn admitting<'r>(
        &'r self,
        claims: &Claims,
        role: Option<&'r str>,
    ) -> Result<&'r Rule, Refusal> {
        let matching = self
            .rules_of(role)
            .filter(|rule| rule.judge(claims) == Finding::Admits);
        matching.min_by_key(|rule| rule.user.is_some()).ok_or_else(|| {
            let unmet = BTreeSet::from_iter(self.rules_of(role).flat_map(|rule| rule.unmet(claims)));
            let causes = Vec::from_iter(unmet.into_iter().map(|name| cause(claims, name)));
            let name = self
                .name_claim
                .as_ref()
                .and_then(|name| claim(claims, name)?.as_str());
            Refusal::Denied(format!(
                "no rule of {} admits {:?}{}: {}",
                self.name,
                name.unwrap_or(text(claims, "sub")),
                role.map(|role| format!(" as {role}")).unwrap_or_default(),
                causes.join("; ")
            ))
        })
    }
}

/// Explains why a claim satisfies no rule. The message shows the token's value, but does not reveal which values the
/// rules accept.
fn cause(claims: &Claims, name: &str) -> String {
    let is_elsewhere = claims
        .get("_claim_names")
        .is_some_and(|names| names.get(name).is_some());
    match claim(claims, name) {
        None if is_elsewhere || name == "groups" && claims.contains_key("hasgroups") => format!(
            "the provider has left the claim {name} out, because it is too long (group overage): let it send only the groups of this \
             application, or use roles"
        ),
        None => format!("the token has no claim {name}"),
        Some(_) if !is_trusted(claims, name) => "the address is not verified (email_verified)".to_owned(),
        Some(value) => format!("the claim {name} is {:.200}", value.to_string()),
    }
}
