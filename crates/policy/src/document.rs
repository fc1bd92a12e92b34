//! Parses the JSON of a bucket policy, and matches its statements against a request.
//!
//! Invariant: a policy that contains anything unsupported is refused. No part of an accepted policy is ignored.

use std::collections::BTreeSet;
use std::fmt;

use minfs_proto::admin::Right;
use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

use super::actions::{Action, Actions, Subject, WITHOUT_EFFECT};
use super::conditions::{Condition, ConditionKey, Fact};
use super::pattern::{Pattern, Syntax};

/// The maximum size of a policy in bytes, as in AWS.
pub const MAX_BYTES: usize = 20 << 10;

/// The version of the policy language that supports variables.
pub const VERSION: &str = "2012-10-17";

/// The prefix of the resource name (ARN) of every bucket and object.
pub const ARN: &str = "arn:aws:s3:::";

const WILDCARDS: Syntax = Syntax {
    wildcards: true,
    variables: false,
};

/// A parsed bucket policy.
#[derive(Debug, Default)]
pub struct Policy {
    /// The statements, in the order in which the policy lists them.
    pub statements: Vec<Statement>,
}

/// One statement of a policy.
#[derive(Debug)]
pub struct Statement {
    /// Whether the effect is `Allow`. Otherwise it is `Deny`.
    pub allows: bool,
    /// The users that the principal names. `None` stands for `*`, which means everybody.
    users: Option<BTreeSet<String>>,
    is_for_other_users: bool,
    actions: Actions,
    resources: Vec<Pattern>,
    /// For a `Deny`, the resources without their bucket's name. They keep it in force after a rename of the bucket.
    in_any_bucket: Vec<Pattern>,
    is_for_other_resources: bool,
    conditions: Vec<Condition>,
}

/// The input of a policy evaluation: which user wants to perform which action on which resource.
pub struct Question<'q> {
    /// The user, or `None` if the request is not signed.
    pub user: Option<&'q str>,
    /// The action that the user wants to perform.
    pub action: Action,
    /// The resource, as `bucket` or `bucket/key`.
    pub resource: &'q str,
    /// Supplies the value of each condition key.
    pub facts: &'q dyn Fn(&ConditionKey) -> Fact,
}

/// Deserializing into this type checks that no JSON object has a duplicate member name. Duplicates are ambiguous,
/// because parsers disagree on which one wins.
struct Unique;

impl<'de> Deserialize<'de> for Unique {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Unique)
    }
}

macro_rules! accept {
    ($($visit:ident: $type:ty),*) => {
        $(fn $visit<E>(self, _: $type) -> Result<Self, E> {
            Ok(self)
        })*
    };
}

impl<'de> Visitor<'de> for Unique {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value other than null")
    }

    accept!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_f64: f64, visit_str: &str);

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self, A::Error> {
        while list.next_element::<Self>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self, A::Error> {
        let mut names = BTreeSet::new();
        while let Some((name, Self)) = map.next_entry::<String, Self>()? {
            if let Some(name) = names.replace(name) {
                return Err(de::Error::custom(format!("`{name}` is there twice")));
            }
        }
        Ok(self)
    }
}

/// Returns the members of a JSON object. Fails if a member's name is not in `known`. An empty `known` allows any name.
fn members<'v>(value: &'v Value, what: &str, known: &[&str]) -> Result<&'v Map<String, Value>, String> {
    let members = value
        .as_object()
        .ok_or_else(|| format!("{what} must be a JSON object"))?;
    match members
        .keys()
        .find(|name| !known.is_empty() && !known.contains(&name.as_str()))
    {
        Some(name) => Err(format!("MinFS does not evaluate `{name}` in {what}")),
        None => Ok(members),
    }
}

/// Returns the elements of a JSON array. Any other value is treated as a list with one element.
pub fn list_of(value: &Value) -> &[Value] {
    value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn texts(value: &Value, what: &str) -> Result<Vec<String>, String> {
    let text = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    };
    let texts: Option<Vec<_>> = list_of(value).iter().map(text).collect();
    let texts = texts.filter(|texts| !texts.is_empty());
    texts.ok_or_else(|| format!("{what} must be a text, or a list of texts"))
}

/// Returns the member `name` or its negated form (such as `Action` or `NotAction`), and whether it is the negated form.
/// Exactly one of the two must be present.
fn either<'v>(statement: &'v Map<String, Value>, name: &str) -> Result<(&'v Value, bool), String> {
    match (statement.get(name), statement.get(&format!("Not{name}"))) {
        (Some(value), None) => Ok((value, false)),
        (None, Some(value)) => Ok((value, true)),
        _ => Err(format!("it needs either {name} or Not{name}")),
    }
}

/// Returns the users that a principal names, or `None` if the principal is `*`, which means everybody.
fn users_in(principal: &Value) -> Result<Option<BTreeSet<String>>, String> {
    if principal == "*" {
        return Ok(None);
    }
    let mut names = Vec::new();
    for value in members(principal, "a principal", &["AWS", "CanonicalUser"])?.values() {
        names.extend(texts(value, "a principal")?);
    }
    if names.iter().any(|name| name == "*") {
        return Ok(None);
    }
    let user = |name: &String| {
        let user = match name
            .strip_prefix("arn:aws:iam::")
            .map(|rest| rest.split_once(':'))
        {
            None => Some(name.as_str()),
            Some(Some((account, "root"))) => Some(account),
            Some(rest) => rest.and_then(|(_, user)| user.strip_prefix("user/")),
        };
        user.map(str::to_owned)
            .ok_or_else(|| format!("the principal {name} is no user"))
    };
    if names.is_empty() {
        return Err("the principal is empty".to_owned());
    }
    names.iter().map(user).collect::<Result<_, _>>().map(Some)
}

/// Adds all actions that match `name`, which may contain wildcards. Returns the kinds of resources to which those
/// actions apply.
fn add_actions(actions: &mut Actions, name: &str) -> Result<Vec<Subject>, String> {
    let pattern = Pattern::new(&name.to_ascii_lowercase(), WILDCARDS)?;
    let is_meant = |name: &str| pattern.matches(&format!("s3:{}", name.to_ascii_lowercase()), None);
    let mut subjects = Vec::new();
    for (action, _, subject) in Action::ALL.iter().filter(|(_, name, _)| is_meant(name)) {
        actions.add(*action);
        subjects.push(*subject);
    }
    for (subject, names) in WITHOUT_EFFECT {
        subjects.extend(names.split_whitespace().any(is_meant).then_some(subject));
    }
    if subjects.is_empty() {
        return Err(format!("S3 has no action {name}"));
    }
    Ok(subjects)
}

/// Returns what the pattern `resource` can match: the bucket itself, its objects, or both. Fails if the pattern is for
/// another bucket.
fn subjects_of(resource: &str, bucket: &str) -> Result<Vec<Subject>, String> {
    let (name, key) = resource
        .split_once('/')
        .map_or((resource, None), |(name, key)| (name, Some(key)));
    let syntax = Syntax {
        variables: true,
        ..WILDCARDS
    };
    // Let `${aws:username}` match the bucket's name, because a bucket may be named after a user.
    match (Pattern::new(name, syntax)?.matches(bucket, Some(bucket)), key) {
        (false, _) => Err(format!(
            "the resource {ARN}{resource} is not in the bucket {bucket}"
        )),
        (true, Some(_)) => Ok(vec![Subject::Object]),
        (true, None) if name.contains('*') => Ok(vec![Subject::Bucket, Subject::Object]),
        (true, None) => Ok(vec![Subject::Bucket]),
    }
}

/// Splits a resource into the name of its bucket and the rest, which is empty or begins with a slash.
fn split_bucket(resource: &str) -> (&str, &str) {
    resource.split_at(resource.find('/').unwrap_or(resource.len()))
}

/// Returns what the pattern `resource` matches after the name of its bucket. Returns `None` if that name has a variable,
/// because the name then decides to whom the statement applies.
fn after_bucket(resource: &str) -> Option<&str> {
    match split_bucket(resource) {
        (name, _) if name.contains("${") => None,
        (name, "") if name.ends_with('*') => Some("*"),
        (_, rest) => Some(rest),
    }
}

impl Statement {
    fn new(json: &Value, variables: bool, bucket: Option<&str>) -> Result<Self, String> {
        let known = [
            "Action",
            "Condition",
            "Effect",
            "NotAction",
            "NotPrincipal",
            "NotResource",
            "Principal",
            "Resource",
            "Sid",
        ];
        let json = members(json, "a statement", &known)?;
        let allows = match json.get("Effect").and_then(Value::as_str) {
            Some("Allow") => true,
            Some("Deny") => false,
            _ => return Err("Effect must be Allow or Deny".to_owned()),
        };
        let (principal, is_for_other_users) = either(json, "Principal")?;
        if allows && is_for_other_users {
            return Err("NotPrincipal goes only with Deny".to_owned());
        }

        let (named, is_for_other_resources) = either(json, "Resource")?;
        let mut resources = Vec::new();
        let mut in_any_bucket = Vec::new();
        let mut covered = Vec::new();
        let syntax = Syntax {
            variables,
            ..WILDCARDS
        };
        for name in texts(named, "a resource")? {
            let resource = name.strip_prefix(ARN).or((name == "*").then_some("*"));
            let resource = resource.ok_or_else(|| format!("a resource begins with {ARN}, not as {name}"))?;
            resources.push(Pattern::new(resource, syntax)?);
            if !allows
                && !is_for_other_resources
                && let Some(rest) = after_bucket(resource)
            {
                in_any_bucket.push(Pattern::new(rest, syntax)?);
            }
            if let Some(bucket) = bucket {
                covered.extend(subjects_of(resource, bucket)?);
            }
        }

        let (named, is_for_other_actions) = either(json, "Action")?;
        let mut actions = Actions::default();
        let mut subjects = Vec::new();
        for name in texts(named, "an action")? {
            subjects.extend(add_actions(&mut actions, &name)?);
        }
        let must_apply = bucket.is_some() && !is_for_other_actions && !is_for_other_resources;
        if must_apply && !subjects.iter().any(|subject| covered.contains(subject)) {
            return Err(format!(
                "no action applies to its resources: objects are {ARN}BUCKET/*, and the bucket is {ARN}BUCKET"
            ));
        }

        let mut conditions = Vec::new();
        let operators = json.get("Condition").map(|json| members(json, "Condition", &[]));
        for (operator, keys) in operators.transpose()?.into_iter().flatten() {
            for (key, values) in members(keys, operator, &[])? {
                conditions.push(Condition::new(operator, key, &texts(values, key)?, variables)?);
            }
        }
        Ok(Self {
            allows,
            users: users_in(principal)?,
            is_for_other_users,
            actions: if is_for_other_actions {
                actions.others()
            } else {
                actions
            },
            resources,
            in_any_bucket,
            is_for_other_resources,
            conditions,
        })
    }

    /// Returns whether the principal includes `user`, who is `None` for an unsigned request.
    pub fn is_for(&self, user: Option<&str>) -> bool {
        let is_named = |users: &BTreeSet<String>| user.is_some_and(|user| users.contains(user));
        self.users.as_ref().is_none_or(is_named) != self.is_for_other_users
    }

    fn applies_to(&self, question: &Question<'_>) -> bool {
        self.has_terms_of(question)
            && self.names(question.resource, question.user) != self.is_for_other_resources
    }

    /// Returns whether the statement may apply to any resource that begins with the resource of `question`.
    fn may_apply_below(&self, question: &Question<'_>) -> bool {
        let Question { user, resource, .. } = *question;
        let (_, rest) = split_bucket(resource);
        let may_be_named = if self.is_for_other_resources {
            !self
                .resources
                .iter()
                .any(|it| it.matches_all_below(resource, user))
        } else {
            self.resources.iter().any(|it| it.may_match_below(resource, user))
                || self.in_any_bucket.iter().any(|it| it.may_match_below(rest, user))
        };
        may_be_named && self.has_terms_of(question)
    }

    /// Returns whether the action, the principal and the conditions match. The resource is not compared.
    fn has_terms_of(&self, question: &Question<'_>) -> bool {
        let user = question.user;
        let holds = |condition: &Condition| match (question.facts)(&condition.key) {
            Fact::Elsewhere => self.allows,
            Fact::Unknown => !self.allows,
            // A condition that cannot be evaluated must not give access: it fails in an `Allow`, and holds in a `Deny`.
            Fact::Values(values) => condition.holds(&values, user).unwrap_or(!self.allows),
        };
        self.actions.has(question.action) && self.is_for(user) && self.conditions.iter().all(holds)
    }

    /// Returns whether one of the statement's resources matches `resource`, which is in the policy's bucket.
    fn names(&self, resource: &str, user: Option<&str>) -> bool {
        let (_, rest) = split_bucket(resource);
        self.resources
            .iter()
            .any(|pattern| pattern.matches(resource, user))
            || self
                .in_any_bucket
                .iter()
                .any(|pattern| pattern.matches(rest, user))
    }

    /// Returns whether this is an `Allow` statement for everybody, including unsigned requests. The statement may still
    /// have conditions.
    pub fn is_for_everybody(&self) -> bool {
        self.allows && self.users.is_none()
    }

    /// Returns whether any action of this statement modifies data or settings.
    pub fn changes(&self) -> bool {
        self.actions.iter().any(|action| action.right() > Right::Read)
    }

    /// Returns whether the statement is about `action`.
    pub fn has(&self, action: Action) -> bool {
        self.actions.has(action)
    }

    /// Returns the keys that the conditions of the statement test.
    pub(crate) fn condition_keys(&self) -> impl Iterator<Item = &ConditionKey> {
        self.conditions.iter().map(|condition| &condition.key)
    }

    /// Returns whether the statement has any condition.
    pub fn has_conditions(&self) -> bool {
        !self.conditions.is_empty()
    }
}

impl Policy {
    /// Parses a policy. If `bucket` is given, also refuses statements that can have no effect in that bucket.
    ///
    /// # Errors
    /// Fails if the policy is invalid or uses an unsupported feature. The message names the problem and its statement.
    pub fn new(text: &str, bucket: Option<&str>) -> Result<Self, String> {
        if text.len() > MAX_BYTES {
            return Err(format!(
                "a policy has {MAX_BYTES} bytes at most, not {}",
                text.len()
            ));
        }
        let json = serde_json::from_str::<Unique>(text).and_then(|_| serde_json::from_str(text));
        let json: Value = json.map_err(|why| format!("the policy is not valid JSON: {why}"))?;
        // Accept `ID` as well as `Id`, because MinIO writes that spelling.
        let json = members(&json, "a policy", &["ID", "Id", "Statement", "Version"])?;
        let variables = match json.get("Version").map(Value::as_str) {
            Some(Some(VERSION)) => true,
            None | Some(Some("2008-10-17")) => false,
            Some(_) => return Err(format!("Version must be {VERSION}")),
        };
        let statement = |(number, json): (usize, _)| {
            Statement::new(json, variables, bucket).map_err(|why| format!("statement {number}: {why}"))
        };
        let statements = (1..).zip(json.get("Statement").map_or(&[][..], list_of));
        let statements = statements.map(statement).collect::<Result<Vec<_>, _>>()?;
        if statements.is_empty() {
            return Err("the policy has no statement".to_owned());
        }
        Ok(Self { statements })
    }

    /// Returns whether any `Allow` statement (if `allows` is set) or any `Deny` statement (otherwise) applies to
    /// `question`.
    pub(crate) fn says(&self, allows: bool, question: &Question<'_>) -> bool {
        let mut statements = self.statements.iter();
        statements.any(|statement| statement.allows == allows && statement.applies_to(question))
    }

    /// Returns whether a `Deny` statement may apply to any resource that begins with the resource of `question`.
    pub(crate) fn may_deny_below(&self, question: &Question<'_>) -> bool {
        let mut statements = self.statements.iter();
        statements.any(|statement| !statement.allows && statement.may_apply_below(question))
    }

    /// Returns the users that the policy names as principals.
    pub fn users(&self) -> impl Iterator<Item = &String> {
        self.statements
            .iter()
            .flat_map(|statement| statement.users.iter().flatten())
    }

    /// Returns whether a principal names `user` in an `Allow`, or as an exception from a `Deny`.
    pub fn favours(&self, user: &str) -> bool {
        self.statements.iter().any(|statement| {
            let is_named = statement.users.as_ref().is_some_and(|users| users.contains(user));
            is_named && (statement.allows || statement.is_for_other_users)
        })
    }

    /// Returns whether the policy allows anything to everybody, without a condition that limits it to specific users or
    /// networks.
    pub fn is_public(&self) -> bool {
        let mut open = self
            .statements
            .iter()
            .filter(|statement| statement.is_for_everybody());
        open.any(|statement| !statement.conditions.iter().any(Condition::keeps_strangers_out))
    }

    /// Returns whether any statement for `action` has a condition on the tags of the existing object.
    pub(crate) fn looks_at_objects(&self, action: Action) -> bool {
        let statements = self.statements.iter().filter(|statement| statement.has(action));
        let mut conditions = statements.flat_map(|statement| &statement.conditions);
        conditions.any(|condition| matches!(condition.key, ConditionKey::ExistingTag(_)))
    }
}
