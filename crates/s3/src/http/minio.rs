//! Answers the requests below `/minio/`, which MinIO's health checks and `mc admin` send to the S3 port.
//!
//! Invariant: a bucket with the name `minio` keeps all its keys. Only an unsigned health check takes precedence.

use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use s3s::{Body, HttpResponse};

use crate::http::gateway::Gateway;
use crate::http::host::is_virtual_host;
use crate::http::monitoring::check_ready;
use crate::store::error::StoreError;

/// Words in the paths of MinIO's admin API, and what to use instead. The first match counts.
const INSTEAD: [(&[&str], &str); 6] = [
    (&["service-account", "access-key"], "`minfs user key`"),
    (
        &["user", "group", "polic", "iam"],
        "`minfs user` or `minfs apply`",
    ),
    (&["quota"], "`minfs quota`"),
    (&["heal"], "`minfs fsck`"),
    (&["metrics"], "/metrics on the monitoring port"),
    (&[""], "`minfs cluster`, or see `minfs help`"),
];

/// Returns the answer, or `None` if the request is for S3.
pub(crate) async fn answer(
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
    gateway: &Gateway,
) -> Option<HttpResponse> {
    let path = uri.path().strip_prefix("/minio/")?;
    if is_virtual_host(headers, &gateway.settings) {
        return None;
    }
    let query = uri.query().unwrap_or_default();
    let is_probe =
        method.is_safe() && !headers.contains_key(header::AUTHORIZATION) && !query.contains("Signature=");
    let status = match path {
        "health/live" if is_probe => StatusCode::OK,
        "health/cluster" if is_probe && query.contains("maintenance=true") => {
            return Some(refusal("`minfs node safe-to-stop`"));
        }
        "health/ready" | "health/cluster" | "health/cluster/read" if is_probe => {
            Box::pin(check_ready(gateway))
                .await
                .map_or(StatusCode::SERVICE_UNAVAILABLE, |()| StatusCode::OK)
        }
        _ => {
            let is_api = ["admin/v", "kms/v", "v2/metrics/", "metrics/v3"]
                .iter()
                .any(|api| path.starts_with(api));
            if !is_api
                || !matches!(
                    Box::pin(gateway.store.bucket("minio")).await,
                    Err(StoreError::NoSuchBucket(_))
                )
            {
                return None;
            }
            let (_, instead) = INSTEAD
                .iter()
                .find(|(words, _)| words.iter().any(|word| path.contains(word)))?;
            return Some(refusal(instead));
        }
    };
    let mut answer = HttpResponse::new(Body::empty());
    *answer.status_mut() = status;
    Some(answer)
}

fn refusal(instead: &str) -> HttpResponse {
    let message = format!("This server is MinFS, which does not have MinIO's admin API. Use {instead}");
    let error = serde_json::json!({"Code": "NotImplemented", "Message": message});
    let mut answer = HttpResponse::new(error.to_string().into());
    *answer.status_mut() = StatusCode::NOT_IMPLEMENTED;
    answer
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    answer
}
