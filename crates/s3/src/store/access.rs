//! Changes the access settings of a bucket, such as its policy and its ACL. This requires the right to administer the
//! bucket.

use minfs_client::proto::v1::ConfigureBucket;
use minfs_client::{Client, Error, Node, Operation, Reason};

use crate::policy::access::AccessDocument;
use crate::store::directories::require;
use crate::store::error::StoreError;
use crate::store::session::{Session, TRIES};

/// Returns the operation that stores `access` as the settings of the bucket at `path`.
pub(crate) fn configuration(path: &str, access: &AccessDocument) -> Operation {
    Operation::ConfigureBucket(ConfigureBucket {
        bucket: Some(path.into()),
        access: Some(access.bytes()),
        object_lock: None,
    })
}

/// Stores new access settings, unless the bucket's directory has changed since the caller read it as `seen`. Returns
/// whether the settings were stored.
pub(crate) async fn replace(
    client: &Client,
    path: &str,
    seen: &Node,
    new: &AccessDocument,
) -> Result<bool, Error> {
    match client
        .change_all(vec![require(path, seen.version), configuration(path, new)])
        .await
    {
        Err(failure) if failure.reason() == Some(Reason::ConditionFailed) => Ok(false),
        replaced => replaced.map(|_| true),
    }
}

/// Reads the bucket's access settings, applies `change`, and stores the result. Retries after a concurrent change.
/// Stored settings that cannot be parsed are replaced, starting from the defaults.
pub(crate) async fn change<E: From<StoreError>>(
    session: &Session,
    bucket: &str,
    change: impl Fn(&mut AccessDocument) -> Result<(), E>,
) -> Result<(), E> {
    for _ in 0..TRIES {
        let node = session.bucket_node(bucket).await?;
        let mut stored = AccessDocument::of(&node.access).unwrap_or_default();
        stored.guards_acls = node.guards_acls;
        change(&mut stored)?;
        let replaced = replace(session.client(), &session.bucket_path(bucket), &node, &stored).await;
        session.store.forget_bucket(bucket);
        if replaced.map_err(StoreError::from)? {
            return Ok(());
        }
    }
    Err(StoreError::Contended(format!("others change the same bucket: {bucket}")).into())
}
