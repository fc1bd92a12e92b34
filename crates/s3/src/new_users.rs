//! Checks the name of a new user, for every door at which an administrator adds one.
//!
//! Policies and ACLs refer to users by name, and they outlast a deleted user. A new user with that name would inherit
//! their rights.
//!
//! Invariant: objects are listed only if the cluster knows a deleted user with the name.

use minfs_client::proto::admin::FindUsersRequest;
use minfs_client::proto::objects::object_keys::is_bucket_name;
use minfs_client::proto::v1::ListObjectsRequest;
use minfs_client::{Client, Error, Kind, Node, Result};

use crate::policy::access::Access;
use crate::policy::acl::{Acl, Grantee};
use crate::store::attributes::Attributes;
use crate::store::settings::Versioning;

/// The maximum number of policies and ACLs that a refusal names.
const NAMED: usize = 10;

/// Checks that no policy and no ACL in the buckets below `root` gives a right to `name`, unless that user exists. The
/// policies of the buckets whose paths are in `replaced` do not count, because the caller is about to replace them.
///
/// # Errors
/// Returns [`Error::FailedPrecondition`] with the policies and ACLs that name the user. Also fails if the cluster is
/// unavailable.
pub async fn check_name(client: &Client, root: &str, name: &str, replaced: &[String]) -> Result<()> {
    let request = FindUsersRequest {
        names: vec![name.to_owned()],
        only_names: true,
        deleted: name.to_owned(),
        ..FindUsersRequest::default()
    };
    let found = client.find_users(request).await?;
    // In these cases, the MetaServers refuse to add the user, and say why.
    if !found.sees_all || !found.users.is_empty() {
        return Ok(());
    }
    let mut places = Vec::new();
    for bucket in buckets_in(client, root).await? {
        let path = format!("{}/{}", root.trim_end_matches('/'), bucket.name);
        let access = Access::of_bucket(&bucket);
        if access.policy.favours(name) && !replaced.contains(&path) {
            places.push(format!("the policy of {}", bucket.name));
        }
        if has_grant(&access.stored.acl, name) {
            places.push(format!("the ACL of {}", bucket.name));
        }
        if found.was_deleted && access.stored.has_acls() {
            add_objects(client, &path, &bucket, name, &mut places).await?;
        }
    }
    if places.is_empty() {
        return Ok(());
    }
    if places.len() > NAMED {
        places.truncate(NAMED);
        places.push("and more".to_owned());
    }
    Err(Error::FailedPrecondition(format!(
        "a new user {name} would inherit the rights of a deleted user. Choose another name, or remove {name} from: {}",
        places.join(", ")
    )))
}

async fn buckets_in(client: &Client, root: &str) -> Result<Vec<Node>> {
    let is_bucket = |node: &Node| node.kind() == Kind::Directory && is_bucket_name(&node.name);
    let mut buckets = Vec::new();
    let mut pages = client.pages(root, "")?;
    loop {
        match pages.next().await {
            Ok(Some(page)) => buckets.extend(page.into_iter().filter(is_bucket)),
            Ok(None) | Err(Error::NotFound(_)) => return Ok(buckets),
            Err(error) => return Err(error),
        }
    }
}

fn has_grant(acl: &Acl, name: &str) -> bool {
    let mut grantees = acl.0.iter().map(|(grantee, _)| grantee);
    grantees.any(|grantee| matches!(grantee, Grantee::User(user) if user == name))
}

/// Adds the objects and versions whose ACLs have a grant for `name` to `places`, until those are more than [`NAMED`].
async fn add_objects(
    client: &Client,
    path: &str,
    bucket: &Node,
    name: &str,
    places: &mut Vec<String>,
) -> Result<()> {
    let settings = Access::of_bucket(bucket).stored;
    let has_versions = Versioning::of(bucket) != Versioning::Never;
    let mut request = ListObjectsRequest {
        target: Some(path.into()),
        limit: 1000,
        ..ListObjectsRequest::default()
    };
    while places.len() <= NAMED {
        let page = match client.list_versions(request.clone()).await {
            Err(Error::NotFound(_)) => break,
            page => page?,
        };
        for version in page.versions.iter().filter(|it| has_versions || it.is_latest) {
            let stored = version.node.as_ref().and_then(|node| Attributes::of(node).acl);
            let acl = settings.of_object(&bucket.name, &version.key, stored.as_ref());
            if has_grant(&acl, name) {
                let older = if version.is_latest {
                    ""
                } else {
                    "an older version of "
                };
                places.push(format!("the ACL of {older}{}/{}", bucket.name, version.key));
            }
        }
        let Some(next) = page.next else { break };
        request.after = Some(next);
    }
    Ok(())
}
