//! Parses the operator's rules, converts them for the cluster, and explains why none admits a token.
//! This module does no I/O.

use std::collections::BTreeMap;

use minfs_client::grants::Grants;
use minfs_client::proto::admin::{ClaimCondition, SignOnProvider, SignOnRule};
use minfs_client::proto::limits::check_user_name;
use minfs_client::proto::sign_on::{USERINFO, tag_of_hash};
use minfs_daemon::settings::yaml::{Document, Untyped};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::Value;

use crate::claims::{claim, is_trusted};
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

/// A rule as the operator's file has it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RuleConfig {
    claims: BTreeMap<String, Untyped>,
    user: Option<String>,
    grants: Option<Grants>,
}

pub(crate) struct Rule {
    pub(crate) claims: BTreeMap<String, Patterns>,
    pub(crate) user: Option<String>,
    pub(crate) grants: Option<Grants>,
}

/// The values that a rule accepts for a claim. In a value, `*` matches any text, and `\*` matches a literal star.
#[derive(Debug, PartialEq)]
pub(crate) struct Patterns(pub(crate) Vec<String>);

impl Patterns {
    /// Returns `None` unless `typed` is a value or a list of values.
    fn new(typed: Value) -> Option<Self> {
        let values = match typed {
            Value::Array(values) => values,
            value => vec![value],
        };
        let pattern = |value| match value {
            Value::String(text) => Some(text),
            Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
            Value::Null | Value::Array(_) | Value::Object(_) => None,
        };
        values
            .into_iter()
            .map(pattern)
            .collect::<Option<_>>()
            .map(Patterns)
    }

    /// Returns whether the only value looks like a list. A name from LDAP, such as `cn=a,ou=b`, does not.
    fn may_lack_brackets(&self) -> bool {
        matches!(&self.0[..], [only] if only.contains(',') && !only.contains('='))
    }
}

impl Rule {
    /// Converts and checks a rule of `document`.
    pub(crate) fn new(config: RuleConfig, document: &Document) -> Result<Self, String> {
        let mut claims = BTreeMap::new();
        for (name, typed) in config.claims {
            let patterns = Patterns::new(document.value_of(&typed))
                .ok_or_else(|| format!("the claim {name} needs a value, or a list of values"))?;
            claims.insert(name, patterns);
        }
        let rule = Rule {
            claims,
            user: config.user,
            grants: config.grants,
        };
        rule.check()?;
        Ok(rule)
    }

    fn check(&self) -> Result<(), String> {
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

    /// Returns the tag by which keys of release 0.6.0 name this rule, for claims from `source`.
    fn former_tag(&self, source: &str) -> String {
        let claims = Vec::from_iter(self.claims.iter().map(|(name, patterns)| (name, &patterns.0)));
        let text = serde_json::json!([source, claims]).to_string();
        tag_of_hash(digest(&SHA256, text.as_bytes()).as_ref())
    }
}

impl Provider {
    /// The audiences of the tokens for the console and for STS.
    pub(crate) fn all_audiences(&self) -> impl Iterator<Item = &String> {
        self.client_id.iter().chain(&self.audiences)
    }

    /// Returns what the cluster stores about this provider.
    pub(crate) fn for_cluster(&self) -> SignOnProvider {
        SignOnProvider {
            name: self.name.clone(),
            issuer: self.issuer.clone(),
            audiences: self.all_audiences().cloned().collect(),
            keys_last_s: self.keys_last.map_or(0, |time| time.as_secs()),
            rules: self
                .rules
                .iter()
                .map(|rule| self.rule_for_cluster(rule))
                .collect(),
        }
    }

    fn rule_for_cluster(&self, rule: &Rule) -> SignOnRule {
        // The jobs of one workload can have different claims at the same time, so none says anything about the others.
        let is_for_workloads = self.client_id.is_none() && rule.user.is_some();
        let condition = |(claim, Patterns(typed)): (&String, &Patterns)| {
            // Some providers send a boolean as text.
            let booleans = typed
                .iter()
                .filter(|it| ["True", "TRUE", "False", "FALSE"].contains(&it.as_str()));
            ClaimCondition {
                claim: claim.clone(),
                patterns: typed
                    .iter()
                    .cloned()
                    .chain(booleans.map(|it| it.to_lowercase()))
                    .collect(),
                is_personal: !is_for_workloads
                    && !OF_ONE_SIGN_IN.contains(&&**claim)
                    && claim != "sub"
                    && claim != "iss",
            }
        };
        let sources = self.all_audiences().map(String::as_str).chain([USERINFO]);
        SignOnRule {
            conditions: rule.claims.iter().map(condition).collect(),
            user: rule.user.clone().unwrap_or_default(),
            grants: rule.grants.iter().flat_map(Grants::to_vec).collect(),
            former_tags: sources
                .map(|source| (rule.former_tag(source), source.to_owned()))
                .collect(),
        }
    }

    /// Returns the refusal of a token whose claims `unmet` satisfy no rule of `role`.
    pub(crate) fn no_rule(&self, claims: &Claims, role: &str, unmet: &[String]) -> Refusal {
        let mut causes = Vec::from_iter(unmet.iter().map(|name| cause(claims, name)));
        let mut conditions = self.rules.iter().flat_map(|rule| &rule.claims);
        if conditions.any(|(name, patterns)| unmet.contains(name) && patterns.may_lack_brackets()) {
            causes.push("a rule expects one value with a comma: write a list as [a, b]".to_owned());
        }
        let name = self
            .name_claim
            .as_ref()
            .and_then(|name| claim(claims, name)?.as_str());
        Refusal::Denied(format!(
            "no rule of {} admits {:?}{}{role}: {}",
            self.name,
            name.unwrap_or(text(claims, "sub")),
            if role.is_empty() { "" } else { " as " },
            causes.join("; ")
        ))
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
