//! `minfs user show`: the rights that a user or a person has at this moment, each with its cause.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use minfs_client::proto::admin::{ExplainedRight, FindUsersRequest, FindUsersResponse};
use minfs_client::proto::limits::check_user_name;
use minfs_client::{Client, Error, Kind, grants};
use minfs_s3::is_bucket_name;
use minfs_s3::rights::{BucketRights, S3Right};
use serde_json::{Value, json};

use crate::shared::arguments::paths::clean;
use crate::shared::failure::{Exit, Failure};
use crate::shared::terminal::output::{Output, join, printable};

/// The number of objects whose ACLs are read without `--all-objects`.
const OBJECTS: usize = 100_000;

/// Show what a user or a person of single sign-on may do now, and what gives each right
///
/// The list has grants and rules, and what bucket policies and ACLs allow or deny in S3. It names the buckets whose
/// objects it has not searched for ACLs.
#[derive(Debug, Args)]
pub(crate) struct Show {
    /// Read the ACLs of all objects, and not only those of the first 100,000
    #[arg(long)]
    all_objects: bool,
    /// The directory that the S3 gateway was given as --root
    #[arg(long, value_name = "PATH", default_value = "/")]
    root: String,
    /// The name of the user or the person
    name: String,
}

/// What policies and ACLs say about the users as whom somebody acts.
#[derive(Default)]
struct InS3 {
    rights: Vec<S3Right>,
    /// The buckets whose objects may have further ACLs.
    unsearched: BTreeSet<String>,
}

/// Returns the name of the user for `name`, which may be a person's name as her provider spells it: `corp.Jörg`.
pub(super) fn stored_name(name: String) -> String {
    if name.contains('.') {
        minfs_sign_on::valid_user_name(&name)
    } else {
        name
    }
}

async fn explained(client: &Client, name: &str) -> Result<FindUsersResponse, Error> {
    let request = FindUsersRequest {
        explain: name.to_owned(),
        names: vec![name.to_owned()],
        ..FindUsersRequest::default()
    };
    client.find_users(request).await
}

fn shared_users(found: &FindUsersResponse) -> BTreeSet<&str> {
    let names = found.rights.iter().map(|right| right.as_user.as_str());
    names.filter(|name| !name.is_empty()).collect()
}

/// Returns why there is no user `name`, if that is the name of a person who acts only as shared users.
pub(super) async fn explain_missing(client: &Client, name: &str) -> Option<String> {
    let found = explained(client, name).await.ok()?;
    let shared = Vec::from_iter(shared_users(&found)).join(" and ");
    (found.users.is_empty() && !shared.is_empty()).then(|| {
        format!("{name} has no user and no keys of her own: single sign-on lets her act as {shared}, whose keys all its people share")
    })
}

/// Returns the rights of a key that an administrator makes for a person, if her sessions have more. That happens until
/// her first sign-in after the upgrade from 0.6.0.
fn of_plain_keys(found: &FindUsersResponse) -> Option<Vec<String>> {
    let user = found.users.first().filter(|_| found.sees_all)?;
    let own = found.rights.iter().filter(|right| right.as_user.is_empty());
    let is_less = own.filter_map(|right| right.grant.as_ref()).any(|listed| {
        let mut there = user.grants.iter().filter(|grant| grant.path == listed.path);
        there.all(|grant| grant.right() < listed.right())
    });
    let texts = user.grants.iter();
    is_less.then(|| {
        texts
            .map(|it| format!("{} {}", grants::word(it.right()), it.path))
            .collect()
    })
}

impl Show {
    pub(super) async fn run(&self, client: &Client, out: &mut Output) -> Result<Exit, Failure> {
        let name = stored_name(self.name.clone());
        check_user_name(&name).map_err(Failure::Usage)?;
        let found = explained(client, &name).await?;
        let in_s3 = self.in_s3(client, &found).await?;
        if out.json() {
            out.document(&whole_document(&name, &found, &in_s3));
        } else {
            print_grants(out, &name, &found);
            print_s3(out, &name, &found, &in_s3);
        }
        Ok(Exit::Ok)
    }

    async fn in_s3(&self, client: &Client, found: &FindUsersResponse) -> Result<InS3, Failure> {
        let mut in_s3 = InS3::default();
        let mut users = shared_users(found);
        for name in &users {
            let limits = client.user(name).await?.unwrap_or_default().s3_actions;
            in_s3.rights.extend(limits.iter().map(|(bucket, list)| S3Right {
                allows: false,
                actions: format!("all but {}", list.replace(' ', ", ")),
                resources: format!("{bucket}, {bucket}/*"),
                conditions: None,
                given_by: format!("the s3_actions of {name}"),
            }));
        }
        let shared = users.clone();
        users.extend(found.users.iter().map(|user| user.name.as_str()));
        let root = clean(&self.root)?;
        let mut budget = if self.all_objects { usize::MAX } else { OBJECTS };
        let mut pages = client.pages(root.as_str(), "")?;
        loop {
            let page = match pages.next().await {
                Ok(Some(page)) => page,
                Ok(None) => return Ok(in_s3),
                Err(Error::Denied(_)) if !found.sees_all => return Ok(in_s3),
                Err(error) => return Err(error.into()),
            };
            for bucket in page
                .iter()
                .filter(|it| it.kind() == Kind::Directory && is_bucket_name(&it.name))
            {
                for user in &users {
                    let settings = BucketRights::new(user, bucket);
                    let mut rights = settings.of_bucket();
                    let path = join(&root, &bucket.name);
                    if !settings
                        .add_objects(client, &path, &mut budget, &mut rights)
                        .await?
                    {
                        in_s3.unsearched.insert(bucket.name.clone());
                    }
                    for right in rights.iter_mut().filter(|_| shared.contains(user)) {
                        right.given_by += &format!(", as the user {user}");
                    }
                    in_s3.rights.append(&mut rights);
                }
            }
        }
    }
}

fn whole_document(name: &str, found: &FindUsersResponse, in_s3: &InS3) -> Value {
    let may_back_up = found.users.iter().any(|user| user.may_back_up);
    let mut rights = Vec::from_iter(found.rights.iter().map(document));
    rights
        .extend(may_back_up.then(|| json!({"path": "/", "right": "backup", "rule": null, "as_user": null})));
    let limits = found.users.iter().flat_map(|user| &user.s3_actions);
    let limits =
        BTreeMap::from_iter(limits.map(|(bucket, list)| (bucket, Vec::from_iter(list.split_whitespace()))));
    json!({
        "user": name,
        "rights": rights,
        "rights_of_plain_keys": of_plain_keys(found),
        "people": found.people,
        "s3_actions": limits,
        "s3_rights": in_s3.rights,
        "unsearched_buckets": in_s3.unsearched,
        "sees_all_buckets": found.sees_all,
    })
}

fn print_grants(out: &mut Output, name: &str, found: &FindUsersResponse) {
    let may_back_up = found.users.iter().any(|user| user.may_back_up);
    if found.rights.is_empty() && !may_back_up {
        out.line(format!("no grant and no rule gives {name} a right"));
    } else {
        let mut rows = vec![["RIGHT", "PATH", "GIVEN BY"].map(str::to_owned)];
        rows.extend(may_back_up.then(|| ["backup", "/", "a grant"].map(str::to_owned)));
        rows.extend(found.rights.iter().map(row));
        out.table(&rows);
    }
    if let Some(rights) = of_plain_keys(found) {
        out.line(printable(&format!(
            "until her next sign-in, a key from an administrator has only: [{}]",
            rights.join(", ")
        )));
    }
    if !found.people.is_empty() {
        out.line(format!(
            "people who may act as {name}: {}",
            found.people.join(", ")
        ));
    }
}

fn print_s3(out: &mut Output, name: &str, found: &FindUsersResponse, in_s3: &InS3) {
    for (bucket, list) in found.users.iter().flat_map(|user| &user.s3_actions) {
        out.line(format!("s3_actions in {bucket}: [{}]", list.replace(' ', ", ")));
    }
    for right in &in_s3.rights {
        let S3Right {
            actions,
            resources,
            given_by,
            ..
        } = right;
        let verb = if right.allows { "allows" } else { "denies" };
        let conditions = right
            .conditions
            .as_ref()
            .map_or(String::new(), |it| format!(" if {it}"));
        out.line(printable(&format!(
            "S3 {verb} {actions} on {resources}{conditions} ({given_by})"
        )));
    }
    if !found.sees_all {
        out.line(format!(
            "policies and ACLs that you may not read can give {name} more in S3: an administrator sees them"
        ));
    } else if !in_s3.unsearched.is_empty() {
        let buckets = Vec::from_iter(in_s3.unsearched.iter().map(String::as_str)).join(", ");
        out.line(format!(
            "the ACLs of further objects in {buckets} can give {name} more in S3: --all-objects lists them"
        ));
    }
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
