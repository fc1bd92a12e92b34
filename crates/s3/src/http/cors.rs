//! Cross-origin resource sharing (CORS): tells browsers whether a web page from another site may access the objects of
//! a bucket.

use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, StatusCode};
use s3s::{HttpResponse, S3ErrorCode, S3Result};

use crate::handlers::errors::error;
use crate::http::gateway::Gateway;
use crate::http::host::bucket_of;
use crate::policy::quirks::Quirk;
use crate::store::settings::{Cors, CorsRule};

/// The maximum number of headers that a preflight request can ask about. A real request cannot have more headers, and
/// the limit bounds the cost of comparing each header with all patterns.
const MAX_ASKED: usize = 100;

/// Whether a text fits a pattern with up to one `*`.
fn fits(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        Some((begin, end)) => {
            text.len() >= begin.len() + end.len() && text.starts_with(begin) && text.ends_with(end)
        }
        None => pattern == text,
    }
}

/// The first rule that allows a request.
fn rule_for<'c>(cors: &'c Cors, origin: &str, method: &str, headers: &str) -> Option<&'c CorsRule> {
    let headers = headers.split(',').map(|name| name.trim().to_ascii_lowercase());
    let headers: Vec<String> = headers
        .filter(|name| !name.is_empty())
        .take(MAX_ASKED + 1)
        .collect();
    if headers.len() > MAX_ASKED {
        return None;
    }
    cors.cors_rules.iter().find(|rule| {
        let allowed: Vec<String> = rule
            .allowed_headers
            .iter()
            .flatten()
            .map(|name| name.to_ascii_lowercase())
            .collect();
        rule.allowed_origins.iter().any(|pattern| fits(pattern, origin))
            && rule.allowed_methods.iter().any(|allowed| allowed == method)
            && headers
                .iter()
                .all(|name| allowed.iter().any(|pattern| fits(pattern, name)))
    })
}

fn set(headers: &mut HeaderMap, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
        headers.insert(name, value);
    }
}

/// Adds the CORS response headers for the rule that allows a request.
fn describe(rule: &CorsRule, origin: &str, answer: &mut HeaderMap) {
    let any = rule.allowed_origins.iter().any(|origin| origin == "*");
    set(
        answer,
        header::ACCESS_CONTROL_ALLOW_ORIGIN,
        if any { "*" } else { origin },
    );
    if !any {
        set(answer, header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true");
    }
    set(
        answer,
        header::ACCESS_CONTROL_ALLOW_METHODS,
        &rule.allowed_methods.join(", "),
    );
    if let Some(exposed) = rule.expose_headers.as_ref().filter(|names| !names.is_empty()) {
        set(answer, header::ACCESS_CONTROL_EXPOSE_HEADERS, &exposed.join(", "));
    }
    if let Some(seconds) = rule.max_age_seconds {
        set(answer, header::ACCESS_CONTROL_MAX_AGE, &seconds.to_string());
    }
    let vary = "Origin, Access-Control-Request-Headers, Access-Control-Request-Method";
    set(answer, header::VARY, vary);
}

/// A request from a page of another site.
pub(crate) struct CrossOrigin {
    bucket: String,
    origin: String,
    method: String,
    /// The names of the headers that the browser wants to send, from `Access-Control-Request-Headers`.
    headers: Option<String>,
}

impl CrossOrigin {
    /// Extracts the CORS details of a request. Returns `None` if the request has no `Origin`, or names no bucket.
    pub(crate) fn of<B>(request: &Request<B>, gateway: &Gateway) -> Option<Self> {
        let text = |name: HeaderName| Some(request.headers().get(name)?.to_str().ok()?.to_owned());
        let method = match request.method() {
            &Method::OPTIONS => text(header::ACCESS_CONTROL_REQUEST_METHOD)?,
            method => method.as_str().to_owned(),
        };
        Some(Self {
            bucket: bucket_of(request, &gateway.settings)?,
            origin: text(header::ORIGIN)?,
            method,
            headers: text(header::ACCESS_CONTROL_REQUEST_HEADERS),
        })
    }

    /// Adds the CORS headers to a response. Returns whether a CORS rule of the bucket allows the request.
    pub(crate) async fn allow(&self, gateway: &Arc<Gateway>, answer: &mut HeaderMap) -> bool {
        let Ok(bucket) = gateway.store.bucket(&self.bucket).await else {
            return false;
        };
        let headers = self.headers.as_deref().unwrap_or_default();
        if bucket.cors.is_none() && bucket.access.stored.has(Quirk::AllowAnyOrigin) {
            self.describe(&self.rule_of_minio(answer), answer);
            return true;
        }
        let rule = bucket
            .cors
            .as_ref()
            .and_then(|cors| rule_for(cors, &self.origin, &self.method, headers));
        if bucket.cors.is_some() {
            // Without `Vary`, a cache could serve the response for one origin to a different origin.
            set(answer, header::VARY, "Origin");
        }
        if let Some(rule) = rule {
            self.describe(rule, answer);
        }
        rule.is_some()
    }

    fn describe(&self, rule: &CorsRule, answer: &mut HeaderMap) {
        describe(rule, &self.origin, answer);
        if let Some(headers) = &self.headers {
            set(answer, header::ACCESS_CONTROL_ALLOW_HEADERS, headers);
        }
    }

    /// Returns a rule that allows this request, and lets the page read all headers of `answer`.
    fn rule_of_minio(&self, answer: &HeaderMap) -> CorsRule {
        let exposed = answer
            .keys()
            .map(HeaderName::as_str)
            .chain(["date", "x-amz-request-id"]);
        CorsRule {
            allowed_methods: vec![self.method.clone()],
            expose_headers: Some(exposed.map(str::to_owned).collect()),
            ..CorsRule::default()
        }
    }
}

/// Answers a preflight request, in which a browser asks whether a page may send a certain request. Preflight requests
/// are not signed.
pub(crate) async fn preflight<B>(request: &Request<B>, gateway: &Arc<Gateway>) -> S3Result<HttpResponse> {
    let Some(asked) = CrossOrigin::of(request, gateway) else {
        let why = "the headers Origin and Access-Control-Request-Method are missing";
        return Err(error(S3ErrorCode::InvalidRequest, why));
    };
    let mut answer = HttpResponse::new(s3s::Body::empty());
    if asked.allow(gateway, answer.headers_mut()).await {
        return Ok(answer);
    }
    let why = "no CORS rule of the bucket allows this request";
    let mut refused = error(S3ErrorCode::Custom("AccessForbidden".into()), why);
    refused.set_status_code(StatusCode::FORBIDDEN);
    Err(refused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_fits_origin_method_and_headers() {
        let rule = CorsRule {
            allowed_headers: Some(vec!["x-amz-*".to_owned()]),
            allowed_methods: vec!["PUT".to_owned()],
            allowed_origins: vec!["https://*.example.com".to_owned()],
            ..CorsRule::default()
        };
        let cors = Cors {
            cors_rules: vec![rule],
        };
        let allows = |origin, method, headers| rule_for(&cors, origin, method, headers).is_some();
        assert!(allows("https://a.example.com", "PUT", "X-Amz-Date, x-amz-meta-a"));
        assert!(allows("https://a.example.com", "PUT", ""));
        assert!(!allows("https://a.example.com", "GET", ""));
        assert!(!allows("https://example.com", "PUT", ""));
        assert!(!allows("https://a.example.com", "PUT", "content-type"));
        let asked = ["x-amz-a,".repeat(MAX_ASKED), "x-amz-a,".repeat(MAX_ASKED + 1)];
        let allowed = asked.map(|asked| rule_for(&cors, "https://a.example.com", "PUT", &asked).is_some());
        assert_eq!(allowed, [true, false]);
        assert!(fits("a*a", "aa") && !fits("a*a", "a"));
    }
}
