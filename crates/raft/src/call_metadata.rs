//! The metadata of every call between MetaServers: the cluster, the sender and the receiver.
//!
//! The clients of both peer services add it with [`stamp`]. The servers check it with [`check`] before they read the
//! message.
//!
//! Invariant: a node executes no call for another cluster, and none for an earlier incarnation of itself.

use minfs_proto::transport::metadata::{CLUSTER, FROM, TARGET};
use tonic::Status;
use tonic::codegen::http::HeaderMap;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::identity::Identity;
use super::types::NodeId;

/// This node belongs to no cluster yet, so it cannot call peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this node is in no cluster yet")]
pub struct InNoCluster;

/// Marks a call as sent by `identity` to the node `target` of the same cluster.
///
/// # Errors
/// The node is in no cluster.
pub fn stamp(identity: &Identity, target: NodeId, metadata: &mut MetadataMap) -> Result<(), InNoCluster> {
    let cluster = identity.cluster().ok_or(InNoCluster)?;
    let cluster = MetadataValue::try_from(cluster.to_string()).map_err(|_| InNoCluster)?;
    metadata.insert(CLUSTER, cluster);
    metadata.insert(FROM, identity.incarnation().into());
    metadata.insert(TARGET, target.into());
    Ok(())
}

/// Checks that a call with these headers is for this node and its cluster. Returns the caller's node id.
///
/// # Errors
/// `FAILED_PRECONDITION`: the call is for another cluster or incarnation, or this node is in no cluster.
/// `INVALID_ARGUMENT`: the call lacks its metadata.
pub fn check(identity: &Identity, metadata: &HeaderMap) -> Result<NodeId, Status> {
    let cluster = text(metadata, CLUSTER)?;
    let from = number(metadata, FROM)?;
    let target = number(metadata, TARGET)?;
    let Some(ours) = identity.cluster() else {
        let message = format!(
            "{} is in no cluster, the call is for cluster {cluster}",
            identity.name()
        );
        return Err(Status::failed_precondition(message));
    };
    if cluster != ours.to_string() {
        let message = format!(
            "{} is in cluster {ours}, the call is for cluster {cluster}",
            identity.name()
        );
        return Err(Status::failed_precondition(message));
    }
    if target != identity.incarnation() {
        let message = format!(
            "{} is incarnation {}, the call is for incarnation {target}",
            identity.name(),
            identity.incarnation()
        );
        return Err(Status::failed_precondition(message));
    }
    Ok(from)
}

fn text<'m>(metadata: &'m HeaderMap, key: &'static str) -> Result<&'m str, Status> {
    metadata
        .get(key)
        .and_then(|value| value.to_str().ok())
        .ok_or_else(|| Status::invalid_argument(format!("call without {key}")))
}

fn number(metadata: &HeaderMap, key: &'static str) -> Result<NodeId, Status> {
    let text = text(metadata, key)?;
    text.parse()
        .map_err(|_| Status::invalid_argument(format!("{key} is no number: {text}")))
}
