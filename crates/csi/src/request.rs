//! Parses ids and capabilities, and converts errors, for both the controller service and the node service.
//!
//! The id of a dynamically provisioned volume is its directory name below the volume root. The id of a static volume is
//! its absolute path.

use std::collections::HashMap;

use minfs_client::proto::path::CleanPath;
use minfs_client::{Client, Error, Node, Reason};
use ring::digest::{SHA256, digest};
use tonic::{Code, Response, Status};

use crate::proto::{Capabilities, Capability, Number, VolumeCapability};

pub(crate) type Result<T, E = Status> = std::result::Result<T, E>;
pub(crate) type CsiResult<T> = Result<Response<T>>;

/// The mount options that a storage class may set. Other options are forbidden, because they could point the mount at
/// other servers or at files on the node.
const MOUNT_OPTIONS: &str = "async cache_size= defaults dev dirsync exec no_read_leases no_write_leases noatime nodev \
                             nodiratime noexec nosuid relatime ro rw suid sync";

/// The numbers of the CSI access modes `SINGLE_NODE_READER_ONLY` and `MULTI_NODE_READER_ONLY`.
const READER_ONLY: [i32; 2] = [2, 3];

/// Converts a cluster error into a gRPC status.
pub(crate) fn status(error: Error) -> Status {
    let code = match (&error, error.reason()) {
        (_, Some(Reason::QuotaExceeded | Reason::NoSpace | Reason::LimitReached)) => Code::ResourceExhausted,
        (Error::NotFound(_), _) => Code::NotFound,
        (Error::AlreadyExists(_), _) => Code::AlreadyExists,
        (Error::InvalidArgument(_) | Error::Address(_), _) => Code::InvalidArgument,
        (Error::FailedPrecondition(_), _) => Code::FailedPrecondition,
        (Error::Denied(_), _) => Code::PermissionDenied,
        // With this code, Kubernetes repeats the call until it knows the outcome.
        (Error::Unavailable(_) | Error::OutcomeUnknown(_) | Error::Server { .. }, _) => Code::Unavailable,
    };
    // Name MinFS in the message. It appears in the events of a claim or pod, whose reader may not recognize the server
    // addresses.
    match error {
        Error::Unavailable(_) => Status::new(
            code,
            format!("the MetaServers of MinFS are not available: {error}"),
        ),
        _ => Status::new(code, error.to_string()),
    }
}

pub(crate) fn failed(error: std::io::Error) -> Status {
    Status::internal(error.to_string())
}

/// Turns a "not found" error into `None`, so that repeating a deletion succeeds.
pub(crate) fn unless_missing<T>(result: minfs_client::Result<T>) -> Result<Option<T>> {
    match result {
        Err(Error::NotFound(_)) => Ok(None),
        result => result.map(Some).map_err(status),
    }
}

pub(crate) fn capabilities(numbers: &[i32]) -> Capabilities {
    let capability = |value: &i32| Capability {
        service_or_rpc: Some(Number { value: *value }),
        volume_expansion: None,
    };
    Capabilities {
        capabilities: numbers.iter().map(capability).collect(),
    }
}

pub(crate) fn required<'t>(field: &str, text: &'t str) -> Result<&'t str> {
    if text.is_empty() {
        return Err(Status::invalid_argument(format!("{field} is missing")));
    }
    Ok(text)
}

pub(crate) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

pub(crate) fn hash(bytes: &[u8]) -> String {
    minfs_security::hex(&digest(&SHA256, bytes).as_ref()[..16])
}

/// Returns whether `id` has the form of an id that the controller assigns. This excludes the controller's internal
/// directories, whose names begin with a dot.
pub(crate) fn is_own(id: &str) -> bool {
    id.len() <= 128 && minfs_client::proto::objects::object_keys::is_bucket_name(id)
}

/// Returns the id for a volume or snapshot name. A name that is not usable as an id is hashed.
pub(crate) fn id_of(name: &str) -> String {
    if is_own(name) {
        name.to_owned()
    } else {
        format!("csi-{}", hash(name.as_bytes()))
    }
}

/// Returns the cluster path of a volume. The volume attribute `path` overrides the id, so that several static volumes
/// can use the same directory.
pub(crate) fn path_of(
    root: &CleanPath,
    id: &str,
    context: Option<&HashMap<String, String>>,
) -> Result<CleanPath> {
    let id = required("volume_id", id)?;
    context.map_or(Ok(()), |context| check_parameters(context, &["path"]))?;
    match context
        .and_then(|context| context.get("path"))
        .map_or(id, String::as_str)
    {
        // Reject an id and an attribute with different paths. Snapshots and clones receive only the id, so they would
        // copy the wrong directory.
        path if id.starts_with('/') && path != id => Err(Status::invalid_argument(format!(
            "the volume {id} names another path, {path}"
        ))),
        path if path.starts_with('/') => {
            CleanPath::parse(path).map_err(|why| Status::invalid_argument(why.0))
        }
        name if name == id && is_own(name) => Ok(root.child(name)),
        other => Err(Status::not_found(format!(
            "there is no volume {other:?}: the path of a static volume begins with /"
        ))),
    }
}

/// Looks up a volume's directory without following symbolic links, which a pod could have placed in the path of a
/// static volume.
pub(crate) async fn directory(client: &Client, path: &CleanPath) -> Result<Node> {
    client.directory_below("/", path.as_str()).await.map_err(status)
}

/// Fails if a parameter is neither listed in `known` nor added by Kubernetes itself.
pub(crate) fn check_parameters(parameters: &HashMap<String, String>, known: &[&str]) -> Result<()> {
    let is_added =
        |name: &str| name.starts_with("csi.storage.k8s.io/") || name.starts_with("storage.kubernetes.io/");
    match parameters
        .keys()
        .find(|name| !is_added(name) && !known.contains(&name.as_str()))
    {
        Some(name) => Err(Status::invalid_argument(format!(
            "the driver has no parameter {name:?}"
        ))),
        None => Ok(()),
    }
}

/// Validates a volume capability, and returns its mount options.
pub(crate) fn options_of(capability: Option<&VolumeCapability>) -> Result<Vec<String>> {
    let refused = |why: &str| Err(Status::invalid_argument(why));
    let Some(VolumeCapability {
        block,
        mount,
        access_mode,
    }) = capability
    else {
        return refused("volume_capability is missing");
    };
    let (None, Some(mount)) = (block, mount) else {
        return refused("a volume of MinFS is a file system, and no block device");
    };
    let Some(Number { value: 1..=5 }) = access_mode else {
        return refused("the access mode is missing or unknown");
    };
    if !["", "minfs", "fuse.minfs"].contains(&mount.fs_type.as_str()) {
        return refused(&format!(
            "a volume of MinFS cannot have the fsType {:?}",
            mount.fs_type
        ));
    }
    let flags = mount.mount_flags.iter().flat_map(|list| list.split(','));
    let options = Vec::from_iter(
        flags
            .map(str::trim)
            .filter(|it| !it.is_empty())
            .map(str::to_owned),
    );
    for option in &options {
        // Use only the option's name in error messages, because its value may be a secret.
        let name = option
            .split_inclusive('=')
            .next()
            .unwrap_or_default()
            .replace('-', "_");
        if !MOUNT_OPTIONS.split(' ').any(|known| known == name) {
            return refused(&format!(
                "a volume has no mount option {name:?}; it has: {MOUNT_OPTIONS}"
            ));
        }
        if name == "cache_size="
            && let Err(why) = minfs_daemon::settings::values::parse_bytes(&option[name.len()..])
        {
            return refused(&format!("the mount option cache_size {why}"));
        }
    }
    Ok(options)
}

/// Whether the access mode of a capability allows only reading.
pub(crate) fn is_for_readers(capability: Option<&VolumeCapability>) -> bool {
    let mode = capability.and_then(|it| it.access_mode.as_ref());
    mode.is_some_and(|mode| READER_ONLY.contains(&mode.value))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::volume_capability::Mount;

    fn options(flags: &[&str]) -> Result<Vec<String>> {
        options_of(Some(&VolumeCapability {
            block: None,
            mount: Some(Mount {
                mount_flags: flags.iter().map(|it| (*it).to_owned()).collect(),
                ..Mount::default()
            }),
            access_mode: Some(Number { value: 5 }),
        }))
    }

    #[test]
    fn only_harmless_mount_options_are_taken_and_no_value_is_repeated() {
        let taken = options(&["noexec, cache-size=1G", ""]).unwrap();
        assert_eq!(taken, ["noexec", "cache-size=1G"]);
        for flag in ["server=secret", "token_file=secret", "hard", "cache_size=lots"] {
            let refused = options(&[flag]).unwrap_err();
            assert_eq!(refused.code(), Code::InvalidArgument);
            assert!(!refused.message().contains("secret"), "{refused}");
        }
    }

    #[test]
    fn no_id_leads_out_of_the_root() {
        let root = CleanPath::parse("/volumes").unwrap();
        let path = |id: &str| path_of(&root, id, None).map(|it| it.to_string()).ok();
        assert_eq!(path("pvc-1").as_deref(), Some("/volumes/pvc-1"));
        assert_eq!(path("/photos").as_deref(), Some("/photos"));
        assert_eq!(["..", ".new", "a/b", ""].map(path), [None, None, None, None]);
        assert!(is_own(&id_of("../Any Name")));
    }
}
