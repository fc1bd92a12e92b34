//! Combines the access settings that a bucket had at two times, for the restore of an older backup.
//!
//! Invariant: the result has only the grants of both times, and the restrictions of either time. The newer settings alone
//! would not do: they may open a folder from which a secret was deleted first.

use serde_json::Value;

use super::access::{AccessDocument, Block, Ownership};
use super::acl::Grantee;
use super::document::list_of;
use super::quirks::Quirk;

/// Returns the stored settings `older` without the access that `newer` has taken away. Both are values of `Node::access`.
/// Returns `None` if nothing was taken away, or if one of them cannot be parsed.
pub fn narrowed_access(older: &[u8], newer: &[u8]) -> Option<Vec<u8>> {
    let older = AccessDocument::of(older)?;
    let newer = AccessDocument::of(newer)?;
    let mut both = older.clone();
    both.policy = narrowed_policy(older.policy.as_deref(), newer.policy.as_deref());
    both.acl
        .0
        .retain(|grant| grant.0 == Grantee::Owner || newer.acl.0.contains(grant));
    for (place, epoch) in &newer.closed {
        let own = both.closed.entry(place.clone()).or_default();
        *own = (*own).max(*epoch);
    }
    if newer.ownership == Some(Ownership::BucketOwnerEnforced) {
        both.ownership = newer.ownership;
    }
    if newer.has(Quirk::IgnoreAcls) {
        both.like_minio.insert(Quirk::IgnoreAcls);
    }
    add_block(&mut both, &newer);
    (both != older).then(|| both.bytes())
}

/// Returns the stored settings with a public access block that ignores all public ACLs. Returns `None` if no public ACL
/// counts in the bucket anyway.
pub fn without_public_acls(stored: &[u8]) -> Option<Vec<u8>> {
    let document = AccessDocument::of(stored)?;
    if !document.has_acls() || document.block().ignore_public_acls {
        return None;
    }
    let block = Block {
        ignore_public_acls: true,
        ..Block::default()
    };
    Some(with_block(document, block))
}

/// Returns the stored settings with which no ACL gives access. Returns `None` if none does anyway.
pub fn without_acls(stored: &[u8]) -> Option<Vec<u8>> {
    let mut document = AccessDocument::of(stored).filter(AccessDocument::has_acls)?;
    document.like_minio.insert(Quirk::IgnoreAcls);
    Some(document.bytes())
}

/// Returns the stored settings with a policy that does not depend on the tags of objects: each condition on a tag counts
/// as false in an `Allow`, and as true in a `Deny`. Returns `None` if the policy has no such condition.
pub fn without_access_by_tags(stored: &[u8]) -> Option<Vec<u8>> {
    let mut document = AccessDocument::of(stored)?;
    let mut policy = serde_json::from_str::<Value>(document.policy.as_deref()?).ok()?;
    let old = list_of(policy.get("Statement")?);
    let mut kept = Vec::new();
    for statement in old {
        let without = without_tag_conditions(statement);
        if without == *statement || statement["Effect"] == "Deny" {
            kept.push(without);
        }
    }
    if kept == old {
        return None;
    }
    let is_empty = kept.is_empty();
    policy["Statement"] = kept.into();
    document.policy = (!is_empty).then(|| policy.to_string());
    Some(document.bytes())
}

fn without_tag_conditions(statement: &Value) -> Value {
    let is_tag = |key: &str| key.to_ascii_lowercase().starts_with("s3:existingobjecttag/");
    let mut statement = statement.clone();
    if let Some(operators) = statement.get_mut("Condition").and_then(Value::as_object_mut) {
        operators.retain(|_, keys| {
            let Some(keys) = keys
                .as_object_mut()
                .filter(|keys| keys.keys().any(|key| is_tag(key)))
            else {
                return true;
            };
            keys.retain(|key, _| !is_tag(key));
            !keys.is_empty()
        });
    }
    statement
}

fn with_block(mut document: AccessDocument, block: Block) -> Vec<u8> {
    let blocked = AccessDocument {
        block: Some(block),
        ..AccessDocument::default()
    };
    add_block(&mut document, &blocked);
    document.bytes()
}

/// Adds the public access block of `newer` to `both`. A bucket without a block restricts public ACLs, too.
fn add_block(both: &mut AccessDocument, newer: &AccessDocument) {
    let restricts_acls =
        |it: &AccessDocument| it.block.map_or(!it.is_unblocked, |block| block.block_public_acls);
    let must_restrict_acls = restricts_acls(both) || restricts_acls(newer);
    let own = both.block();
    let other = newer.block();
    let mut block = Block {
        block_public_acls: own.block_public_acls || other.block_public_acls,
        ignore_public_acls: own.ignore_public_acls || other.ignore_public_acls,
        block_public_policy: own.block_public_policy || other.block_public_policy,
        restrict_public_buckets: own.restrict_public_buckets || other.restrict_public_buckets,
    };
    if both.block.is_some() || block != own {
        block.block_public_acls = must_restrict_acls;
        both.block = Some(block);
    } else if must_restrict_acls {
        both.is_unblocked = false;
    }
}

fn narrowed_policy(older: Option<&str>, newer: Option<&str>) -> Option<String> {
    let parse = |text: Option<&str>| text.and_then(|text| serde_json::from_str::<Value>(text).ok());
    let statements_of = |policy: &Option<Value>| {
        let member = policy.as_ref().and_then(|policy| policy.get("Statement"));
        member.map(list_of).unwrap_or_default().to_vec()
    };
    let older_json = parse(older);
    let newer_json = parse(newer);
    let old = statements_of(&older_json);
    let new = statements_of(&newer_json);
    let is_denial = |statement: &Value| statement["Effect"] == "Deny";
    let mut kept = Vec::new();
    for statement in &old {
        if is_denial(statement) || new.contains(statement) {
            kept.push(statement.clone());
        } else {
            kept.extend(still_allowed(statement, &new));
        }
    }
    kept.extend(
        new.iter()
            .filter(|it| is_denial(it) && !old.contains(it))
            .cloned(),
    );
    if kept == old {
        return older.map(str::to_owned);
    }
    if kept.is_empty() {
        return None;
    }
    let mut policy = newer_json.or(older_json)?;
    policy
        .as_object_mut()?
        .insert("Statement".to_owned(), kept.into());
    Some(policy.to_string())
}

/// Returns the `Allow` statement with only those resources for which one of `newer` says the same, if there are any.
fn still_allowed(statement: &Value, newer: &[Value]) -> Option<Value> {
    let terms = |statement: &Value| {
        let mut members = statement.as_object().cloned().unwrap_or_default();
        members.retain(|name, _| name != "Resource" && name != "Sid");
        members
    };
    let alike = Vec::from_iter(newer.iter().filter(|it| terms(it) == terms(statement)));
    let mut resources = list_of(statement.get("Resource")?).to_vec();
    let count = resources.len();
    resources.retain(|resource| alike.iter().any(|it| list_of(&it["Resource"]).contains(resource)));
    if resources.is_empty() {
        return None;
    }
    let mut left = statement.clone();
    if resources.len() < count {
        left["Resource"] = resources.into();
    }
    Some(left)
}
