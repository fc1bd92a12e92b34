//! Implements `AssumeRoleWithWebIdentity`, which exchanges a single sign-on token for a temporary access key. This is
//! the only supported action of AWS's Security Token Service (STS). Its requests are not signed.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use http::{HeaderValue, Method, Request, StatusCode, header};
use minfs_sign_on::{Refusal, SignInServer, SignedIn};
use quick_xml::escape::escape;
use s3s::{Body, HttpResponse};

use crate::handlers::fields::is_forbidden_in_xml;
use crate::handlers::objects::content::whole_body;
use crate::http::caller::SESSION_TOKEN;
use crate::http::gateway::Gateway;
use crate::http::host::level_of;
use crate::http::operations::Level;

pub(crate) const ACTION: &str = "AssumeRoleWithWebIdentity";

const NAMESPACE: &str = "https://sts.amazonaws.com/doc/2011-06-15/";

/// The maximum size of the request body in bytes. This is enough for a token, which has at most 20,000 characters.
const MAX_BODY: usize = 64 << 10;

/// The allowed lifetimes of a temporary key in seconds, as in AWS.
const LIFETIMES: std::ops::RangeInclusive<u64> = 900..=43_200;
const DEFAULT_LIFETIME: u64 = 3600;

/// The accepted parameters. `Policy` and `PolicyArns` are refused, because ignoring them would grant more rights than
/// the client asked for.
const PARAMETERS: [&str; 6] = [
    "Action",
    "DurationSeconds",
    "RoleArn",
    "RoleSessionName",
    "Version",
    "WebIdentityToken",
];

/// An STS error: the HTTP status, the error code and the message.
type Failure = (StatusCode, &'static str, String);

pub(crate) fn is_for_sts(request: &Request<Body>, gateway: &Gateway) -> bool {
    let names_action = || {
        request
            .uri()
            .query()
            .is_some_and(|query| query.split('&').any(|it| it.starts_with("Action=")))
    };
    let is_preflight = request.method() == Method::OPTIONS
        && gateway.sign_on.is_some()
        && request
            .headers()
            .get(header::ACCESS_CONTROL_REQUEST_METHOD)
            .is_some_and(|it| it == "POST");
    request.uri().path() == "/"
        && (is_preflight
            || request.method() == Method::POST
            || request.method() == Method::GET && names_action())
        && level_of(request.uri(), request.headers(), &gateway.settings) == Level::Root
}

fn element(name: &str, text: &str) -> String {
    format!(
        "<{name}>{}</{name}>",
        escape(text.replace(is_forbidden_in_xml, "\u{fffd}"))
    )
}

/// Handles an STS request, or the CORS preflight for one. `id` is the request id for the response.
pub(crate) async fn answer(
    request: Request<Body>,
    gateway: &Gateway,
    address: IpAddr,
    id: &str,
) -> HttpResponse {
    // Allowing every origin is safe: the request must carry its own token, and cookies are ignored.
    let any = HeaderValue::from_static("*");
    if request.method() == Method::OPTIONS {
        let asked = request
            .headers()
            .get(header::ACCESS_CONTROL_REQUEST_HEADERS)
            .cloned();
        let mut answer = HttpResponse::new(Body::empty());
        answer.headers_mut().extend([
            (header::ACCESS_CONTROL_ALLOW_HEADERS, asked.unwrap_or(any.clone())),
            (
                header::ACCESS_CONTROL_ALLOW_METHODS,
                HeaderValue::from_static("POST"),
            ),
            (header::ACCESS_CONTROL_ALLOW_ORIGIN, any),
        ]);
        return answer;
    }
    let id = element("RequestId", id);
    let (status, body) = match assume(request, gateway, address).await {
        Ok(result) => (
            StatusCode::OK,
            format!(
                "<{ACTION}Response xmlns=\"{NAMESPACE}\"><{ACTION}Result>{result}</{ACTION}Result>\
                 <ResponseMetadata>{id}</ResponseMetadata></{ACTION}Response>"
            ),
        ),
        Err((status, code, why)) => {
            let side = if status.is_server_error() {
                "Receiver"
            } else {
                "Sender"
            };
            let error = [
                element("Type", side),
                element("Code", code),
                element("Message", &why),
            ]
            .concat();
            (
                status,
                format!("<ErrorResponse xmlns=\"{NAMESPACE}\"><Error>{error}</Error>{id}</ErrorResponse>"),
            )
        }
    };
    let mut answer = HttpResponse::new(body.into());
    *answer.status_mut() = status;
    answer
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("text/xml"));
    answer
        .headers_mut()
        .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    answer
        .headers_mut()
        .insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, any);
    answer
}

async fn assume(request: Request<Body>, gateway: &Gateway, address: IpAddr) -> Result<String, Failure> {
    let invalid = |code, why: &str| (StatusCode::BAD_REQUEST, code, why.to_owned());
    let query = request.uri().query().unwrap_or_default().to_owned();
    let body = whole_body(
        &mut request.into_body().into(),
        Vec::new(),
        MAX_BODY,
        gateway.settings.stall,
        None,
    )
    .await;
    let body = body
        .ok()
        .flatten()
        .ok_or_else(|| invalid("ValidationError", "the form is too long, or did not arrive"))?;
    let form: HashMap<_, _> = form_urlencoded::parse(query.as_bytes())
        .chain(form_urlencoded::parse(&body))
        .collect();
    let get = |name: &str| {
        form.get(name)
            .map(|value| value.trim())
            .filter(|value| !value.is_empty())
    };
    if get("Action") != Some(ACTION) {
        return Err(invalid(
            "InvalidAction",
            &format!("of STS, MinFS has only the action {ACTION}"),
        ));
    }
    if let Some(name) = form
        .keys()
        .find(|name| !PARAMETERS.contains(&name.as_ref()) && get(name).is_some())
    {
        return Err(invalid(
            "InvalidParameterValue",
            &format!("MinFS does not implement the parameter {name:.40}"),
        ));
    }
    let seconds = get("DurationSeconds").map_or(Some(DEFAULT_LIFETIME), |text| text.parse().ok());
    let seconds = seconds.filter(|seconds| LIFETIMES.contains(seconds));
    let lifetime = Duration::from_secs(
        seconds.ok_or_else(|| invalid("ValidationError", "DurationSeconds is from 900 to 43200"))?,
    );
    let token =
        get("WebIdentityToken").ok_or_else(|| invalid("MissingParameter", "WebIdentityToken is missing"))?;
    let sign_on = gateway.sign_on.as_ref();
    let sign_on = sign_on.ok_or_else(|| {
        invalid(
            "InvalidIdentityToken",
            "this gateway has no identity providers (--sign-on)",
        )
    })?;
    let session = gateway.store.own_session();
    let frontend = SignInServer {
        client: session.client(),
        record: &gateway.settings.record,
        address,
    };
    let role = get("RoleArn").and_then(|arn| arn.rsplit('/').next());
    let assumed = sign_on.assume(frontend, token, role, lifetime).await;
    let SignedIn {
        user,
        issuer,
        subject,
        key,
    } = assumed.map_err(|why| {
        // Count only invalid tokens as guesses. Kubernetes pods keep retrying while the identity provider is down, and
        // that must not slow down other clients behind the same proxy.
        if matches!(why, Refusal::Invalid(_)) {
            gateway.guard.note_guess(address);
        }
        let (status, code) = match why {
            Refusal::Invalid(_) => (StatusCode::BAD_REQUEST, "InvalidIdentityToken"),
            Refusal::Expired => (StatusCode::BAD_REQUEST, "ExpiredTokenException"),
            Refusal::Denied(_) => (StatusCode::FORBIDDEN, "AccessDenied"),
            Refusal::Provider(_) => (StatusCode::BAD_REQUEST, "IDPCommunicationError"),
            Refusal::Cluster(_) => (StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable"),
        };
        (status, code, why.to_string())
    })?;
    let name = get("RoleSessionName").unwrap_or("session");
    let credentials = [
        element("AccessKeyId", &key.key.id),
        element("SecretAccessKey", &key.key.secret),
        element("SessionToken", SESSION_TOKEN),
        element(
            "Expiration",
            &humantime::format_rfc3339_seconds(key.expires).to_string(),
        ),
    ];
    let assumed = [
        element(
            "Arn",
            &format!("arn:aws:sts::000000000000:assumed-role/{user}/{name}"),
        ),
        element("AssumedRoleId", &format!("{user}:{name}")),
    ];
    Ok(format!(
        "<Credentials>{}</Credentials><AssumedRoleUser>{}</AssumedRoleUser>{}{}",
        credentials.concat(),
        assumed.concat(),
        element("SubjectFromWebIdentityToken", &subject),
        element("Provider", &issuer),
    ))
}
