//! Reads from the Kubernetes API what the kubelet does not pass on: a volume's full list of access modes, and its
//! current mount options.
//!
//! The kubelet passes only the first access mode. So `ReadOnlyMany` can mean `[ReadOnlyMany]`, which must be mounted
//! read-only, or `[ReadOnlyMany, ReadWriteMany]`, which must be writable. Only the PersistentVolume contains the whole
//! list.

use std::path::Path;
use std::time::Duration;

use minfs_daemon::outbound::{self, Http};
use serde_json::Value;
use tonic::Status;

use crate::request::Result;

/// Where Kubernetes puts the credentials of a pod.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

const TIMEOUT: Duration = Duration::from_secs(10);

/// Extracts the PersistentVolume's name from a kubelet target path of the form `…/kubernetes.io~csi/NAME/mount`.
fn volume_name(target: &Path) -> Option<&str> {
    let mut names = target.iter().rev().skip(1);
    let name = names.next()?.to_str()?;
    (names.next()? == "kubernetes.io~csi").then_some(name)
}

fn has_writer(volume: &Value) -> bool {
    let mut modes = volume["spec"]["accessModes"].as_array().into_iter().flatten();
    modes.any(|mode| mode != "ReadOnlyMany")
}

/// Returns whether the volume of `target` has an access mode that allows writing. Returns `false` if the driver has no
/// credentials for the Kubernetes API.
pub(crate) async fn allow_writing(target: &Path) -> Result<bool> {
    Ok(volume_of(target).await?.as_ref().is_some_and(has_writer))
}

/// Returns the current mount options of the volume of `target`. The kubelet keeps sending the options from when the pod
/// started, even after an operator has corrected them.
pub(crate) async fn present_options(target: &Path) -> Option<Vec<String>> {
    let volume = volume_of(target).await.ok()??;
    let options = volume["spec"]["mountOptions"].as_array().into_iter().flatten();
    Some(options.filter_map(Value::as_str).map(str::to_owned).collect())
}

/// Fetches the PersistentVolume of `target`. Returns `None` if the driver has no credentials for the Kubernetes API.
async fn volume_of(target: &Path) -> Result<Option<Value>> {
    let variable = |name| std::env::var(format!("KUBERNETES_SERVICE_{name}")).ok();
    let token = std::fs::read_to_string(Path::new(ACCOUNT).join("token"));
    let (Some(name), Some(host), Some(port), Ok(token)) =
        (volume_name(target), variable("HOST"), variable("PORT"), token)
    else {
        return Ok(None);
    };
    let host = if host.contains(':') {
        format!("[{host}]")
    } else {
        host
    };
    let asked = async {
        let url = outbound::url(&format!("https://{host}:{port}/api/v1/persistentvolumes/{name}"))?;
        let http = Http::new(&url, Some(Path::new(ACCOUNT).join("ca.crt")), TIMEOUT);
        let answer = http.client()?.get(url).bearer_auth(token.trim()).send().await;
        let answer = answer
            .and_then(|it| it.error_for_status())
            .map_err(outbound::cause)?;
        let body = answer.bytes().await.map_err(outbound::cause)?;
        serde_json::from_slice(&body).map_err(|why| why.to_string())
    };
    let unknown = |why: String| {
        Status::unavailable(format!(
            "Kubernetes does not tell the access modes of {name}: {why}"
        ))
    };
    asked.await.map(Some).map_err(unknown)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn any_mode_for_writing_counts_wherever_it_stands() {
        let target = Path::new("/var/lib/kubelet/pods/1/volumes/kubernetes.io~csi/pvc-7/mount");
        assert_eq!(volume_name(target), Some("pvc-7"));
        assert_eq!(volume_name(Path::new("/tmp/pvc-7/mount")), None);
        for (modes, expected) in [
            (json!(["ReadOnlyMany", "ReadWriteMany"]), true),
            (json!(["ReadOnlyMany", "ReadWriteOnce"]), true),
            (json!(["ReadOnlyMany"]), false),
            (json!(null), false),
        ] {
            assert_eq!(has_writer(&json!({"spec": {"accessModes": modes}})), expected);
        }
    }
}
