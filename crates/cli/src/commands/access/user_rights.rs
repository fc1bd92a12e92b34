//! `minfs user show`: the rights that a user or a person has at this moment, each with its cause.

use minfs_client::proto::admin::{ExplainedRight, FindUsersRequest};
use minfs_client::{Client, grants};
use serde_json::{Value, json};

use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, printable};

pub(crate) async fn show(client: &Client, out: &mut Output, name: &str) -> Result<Exit, Failure> {
    minfs_client::proto::limits::check_user_name(name).map_err(Failure::Usage)?;
    let found = client
        .find_users(FindUsersRequest {
            explain: name.to_owned(),
            names: vec![name.to_owned()],
            ..FindUsersRequest::default()
        })
        .await?;
    let may_back_up = found.users.iter().any(|user| user.may_back_up);
    let s3_actions = found.users.iter().flat_map(|user| &user.s3_actions);
    if out.json() {
        let mut rights = Vec::from_iter(found.rights.iter().map(document));
        rights.extend(
            may_back_up.then(|| json!({"path": "/", "right": "backup", "rule": null, "as_user": null})),
        );
        let lists = s3_actions.map(|(bucket, list)| (bucket, Vec::from_iter(list.split_whitespace())));
        let lists = std::collections::BTreeMap::from_iter(lists);
        out.document(&json!({"user": name, "rights": rights, "people": found.people, "s3_actions": lists}));
        return Ok(Exit::Ok);
    }
    if found.rights.is_empty() && !may_back_up {
        out.line(format!("no grant and no rule gives {name} a right"));
    } else {
        let backup = may_back_up.then(|| ["backup", "/", "a grant"].map(str::to_owned));
        let head = ["RIGHT", "PATH", "GIVEN BY"].map(str::to_owned);
        out.table(&Vec::from_iter(
            [head]
                .into_iter()
                .chain(backup)
                .chain(found.rights.iter().map(row)),
        ));
    }
    for (bucket, list) in s3_actions {
        out.line(format!("s3_actions in {bucket}: [{}]", list.replace(' ', ", ")));
    }
    if !found.people.is_empty() {
        out.line(format!(
            "people who may act as {name}: {}",
            found.people.join(", ")
        ));
    }
    Ok(Exit::Ok)
}

fn row(right: &ExplainedRight) -> [String; 3] {
    let ExplainedRight {
        grant,
        provider,
        rule,
        conditions,
        as_user,
    } = right;
    let cause = if provider.is_empty() {
        "a grant".to_owned()
    } else if as_user.is_empty() {
        format!("rule {rule} of {provider} ({conditions})")
    } else {
        format!("rule {rule} of {provider} ({conditions}), as the user {as_user}")
    };
    let grant = grant.clone().unwrap_or_default();
    [grants::word(grant.right()), &grant.path, &cause].map(printable)
}

fn document(right: &ExplainedRight) -> Value {
    let grant = right.grant.clone().unwrap_or_default();
    let rule = (right.rule > 0)
        .then(|| json!({"provider": right.provider, "number": right.rule, "claims": right.conditions}));
    let as_user = Some(&right.as_user).filter(|user| !user.is_empty());
    json!({"path": grant.path, "right": grants::word(grant.right()), "rule": rule, "as_user": as_user})
}
