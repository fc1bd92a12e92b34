//! Reads the ACLs of the source, so that the import can report them. It copies none: they name the source's accounts.

use std::sync::atomic::Ordering::Relaxed;

use serde::Deserialize;

use super::report::{Event, Result};
use super::run::Run;
use super::source::{Address, parse};

/// An ACL has at most 100 grants. A longer answer is the object, from a server that ignores the subresource.
const MAX_BYTES: usize = 128 << 10;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Acl {
    #[serde(default)]
    owner: Party,
    #[serde(default)]
    access_control_list: Grants,
}

#[derive(Deserialize, Default)]
struct Grants {
    #[serde(rename = "Grant", default)]
    all: Vec<Grant>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Grant {
    #[serde(default)]
    grantee: Party,
    permission: String,
}

#[derive(Deserialize, Default)]
struct Party {
    #[serde(rename = "ID")]
    id: Option<String>,
    #[serde(rename = "URI")]
    group: Option<String>,
    #[serde(rename = "EmailAddress")]
    email: Option<String>,
}

impl Party {
    fn name(&self) -> Option<&str> {
        let group = self.group.as_deref().and_then(|uri| uri.rsplit('/').next());
        let names = [group, self.id.as_deref(), self.email.as_deref()];
        names.into_iter().flatten().find(|name| !name.is_empty())
    }
}

impl Acl {
    /// Describes the grants to others than the owners of the object and of the bucket, if there are any.
    fn grants_to_others(&self, bucket_owner: Option<&str>) -> Option<String> {
        let grants = self.access_control_list.all.iter().filter_map(|grant| {
            let name = grant.grantee.name()?;
            let is_owner = [self.owner.name(), bucket_owner].contains(&Some(name));
            (!is_owner).then(|| format!("{:.20} to {name:.80}", grant.permission))
        });
        Some(Vec::from_iter(grants).join(", ")).filter(|text| !text.is_empty())
    }
}

/// Returns the ACL at `address`, or `None` if the source has none there.
async fn read(run: &Run, address: &Address) -> Result<Option<Acl>> {
    let body = match run.source.body(&address.with("acl", ""), MAX_BYTES).await {
        Ok(body) => body,
        Err(error) if matches!(error.status(), Some(400 | 404 | 405 | 501)) => return Ok(None),
        Err(error) => return Err(error),
    };
    let text = String::from_utf8_lossy(&body);
    if !text.contains("<AccessControlPolicy") {
        return Ok(None);
    }
    parse(&text).map(Some)
}

/// Reports the bucket's ACL, unless somebody has given the bucket one at MinFS. Decides whether the ACLs of its versions
/// are read, which takes a request for each.
pub(super) async fn report_of_bucket(run: &Run, has_own_acl: bool) -> Result<()> {
    let address = Address::of_bucket(&run.bucket);
    if run.source.is_minio() {
        return Ok(());
    }
    let ownership = run.source.setting(&address, "ownershipControls").await;
    if ownership.is_ok_and(|xml| xml.is_some_and(|xml| xml.contains("BucketOwnerEnforced"))) {
        return Ok(());
    }
    run.reads_acls.store(true, Relaxed);
    let what = format!("{}: ACL", run.bucket);
    let acl = match read(run, &address).await {
        Ok(Some(acl)) => acl,
        Ok(None) => return Ok(()),
        Err(error) => return run.fail(what, error).await,
    };
    if let Some(owner) = acl.owner.name() {
        run.owner.get_or_init(|| owner.to_owned());
    }
    if let Some(grants) = acl.grants_to_others(None).filter(|_| !has_own_acl) {
        run.tell(Event::Failed {
            what,
            why: format!("it gives {grants}: use `minfs public`, a policy or grants"),
        });
    }
    Ok(())
}

/// Reports the ACL of the version `id` of `key`.
pub(super) async fn report_of_version(run: &Run, key: &str, id: &str) -> Result<()> {
    if !run.reads_acls.load(Relaxed) {
        return Ok(());
    }
    match read(run, &run.address(key, id)?).await {
        Ok(acl) => {
            let owner = run.owner.get().map(String::as_str);
            if let Some(grants) = acl.and_then(|acl| acl.grants_to_others(owner)) {
                run.tell(Event::DroppedAcl {
                    what: run.name(key, id),
                    grants,
                });
            }
            Ok(())
        }
        Err(error) if error.is_denied() => {
            if run.reads_acls.swap(false, Relaxed) {
                run.fail(format!("{}: ACLs of objects", run.bucket), error)
                    .await?;
            }
            Ok(())
        }
        Err(error) => run.fail(format!("{}: ACL", run.name(key, id)), error).await,
    }
}
