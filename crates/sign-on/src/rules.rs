//! Whose user a verified token gets. It asks nobody.

use std::collections::BTreeMap;

use minfs_client::grants::Grants;
use minfs_client::proto::limits::check_user_name;
use serde::Deserialize;
use serde_json::Value;

use crate::provider::Provider;
use crate::{Claims, Refusal, Result, text};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rule {
    claims: BTreeMap<String, String>,
    user: Option<String>,
    grants: Option<Grants>,
}

/// A user that exists only through a provider.
pub(crate) struct Person {
    pub(crate) name: String,
    /// The issuer and the subject. A name may pass to somebody else, and these do not.
    pub(crate) identity: String,
    pub(crate) grants: Grants,
}

pub(crate) enum Account {
    Existing(String),
    Person(Person),
}

/// The claim with this name, or else that at this path of names with dots. Names can have dots, too.
fn claim<'c>(claims: &'c Claims, name: &str) -> Option<&'c Value> {
    let inner = |(dot, _)| claim(claims.get(&name[..dot])?.as_object()?, &name[dot + 1..]);
    claims
        .get(name)
        .or_else(|| name.match_indices('.').find_map(inner))
}

fn has(value: &Value, wanted: &str) -> bool {
    match value {
        Value::String(text) => text == wanted,
        Value::Array(all) => all.iter().any(|value| has(value, wanted)),
        Value::Bool(_) | Value::Number(_) => {
            serde_json::from_str::<Value>(wanted).is_ok_and(|wanted| wanted == *value)
        }
        Value::Null | Value::Object(_) => false,
    }
}

/// At many providers people can type any address.
fn is_trusted(claims: &Claims, name: &str) -> bool {
    name != "email"
        || claims
            .get("email_verified")
            .is_some_and(|value| has(value, "true"))
}

impl Rule {
    pub(crate) fn check(&self) -> Result<(), String> {
        if self.claims.is_empty() {
            return Err("it has no claims. To admit everybody, name the claim `iss`".to_owned());
        }
        match (&self.user, &self.grants) {
            (Some(user), None) => check_user_name(user),
            (None, Some(grants)) if !grants.is_empty() => Ok(()),
            _ => Err("it needs either a user or grants".to_owned()),
        }
    }

    fn matches(&self, claims: &Claims) -> bool {
        let holds = |(name, wanted): (&String, &String)| {
            is_trusted(claims, name) && claim(claims, name).is_some_and(|value| has(value, wanted))
        };
        self.claims.iter().all(holds)
    }
}

impl Provider {
    /// A role is the user of a rule. The role of people is the name of their provider.
    pub(crate) fn has_role(&self, role: &str) -> bool {
        self.rules
            .iter()
            .any(|rule| rule.user.as_ref().unwrap_or(&self.name) == role)
    }

    pub(crate) fn identity(&self, claims: &Claims) -> String {
        format!("{} {}", self.issuer, text(claims, "sub"))
    }

    /// Whether there are all claims that some rule with grants asks about.
    pub(crate) fn decides_grants(&self, claims: &Claims) -> bool {
        let is_decided = |rule: &Rule| rule.claims.keys().all(|name| claim(claims, name).is_some());
        self.rules
            .iter()
            .any(|rule| rule.grants.is_some() && is_decided(rule))
    }

    /// With the grants of all matching rules, which may be none.
    pub(crate) fn person(&self, claims: &Claims) -> Result<Person> {
        let denied =
            |why: String| Refusal::Denied(format!("the claim {} cannot name a user: {why}", self.name_claim));
        let own = claim(claims, &self.name_claim)
            .and_then(Value::as_str)
            .filter(|own| !own.is_empty());
        let name = format!(
            "{}.{}",
            self.name,
            own.ok_or_else(|| denied("it is missing".to_owned()))?
        );
        check_user_name(&name).map_err(denied)?;
        if !is_trusted(claims, &self.name_claim) {
            return Err(denied("the address is not verified".to_owned()));
        }
        let matching = self.rules.iter().filter(|rule| rule.matches(claims));
        Ok(Person {
            name,
            identity: self.identity(claims),
            grants: matching.filter_map(|rule| rule.grants.as_ref()).collect(),
        })
    }

    /// The account of `role`. Without one: the person if a rule has grants for it, or else the user of the first rule.
    pub(crate) fn account(&self, claims: &Claims, role: Option<&str>) -> Result<Account> {
        let is_asked =
            |rule: &&Rule| role.is_none_or(|role| rule.user.as_ref().unwrap_or(&self.name) == role);
        let matching = self
            .rules
            .iter()
            .filter(is_asked)
            .filter(|rule| rule.matches(claims));
        match matching
            .min_by_key(|rule| rule.user.is_some())
            .map(|rule| rule.user.clone())
        {
            Some(Some(user)) => Ok(Account::Existing(user)),
            Some(None) => self.person(claims).map(Account::Person),
            None => Err(Refusal::Denied(format!(
                "no rule of {} admits {:?}{}",
                self.name,
                claim(claims, &self.name_claim)
                    .and_then(Value::as_str)
                    .unwrap_or(text(claims, "sub")),
                role.map(|role| format!(" as {role}")).unwrap_or_default()
            ))),
        }
    }
}
