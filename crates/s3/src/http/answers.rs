//! Completes the errors that s3s writes.

use s3s::HttpResponse;

/// Completes an error that s3s has written, as programs know it from AWS: people are told the id of the request, and what
/// breaks the policy of a form is forbidden.
pub(crate) fn complete(answer: &mut HttpResponse, id: &str) {
    let body = answer.body().bytes().filter(|_| !answer.status().is_success());
    let text = body.as_deref().map(std::str::from_utf8);
    let Some(text) = text.and_then(|text| text.ok()?.strip_suffix("</Error>")) else {
        return;
    };
    let mut text = format!("{text}<RequestId>{id}</RequestId></Error>");
    const BROKEN_POLICY: &str = "<Code>InvalidPolicyDocument</Code><Message>Policy condition";
    if text.contains(BROKEN_POLICY) {
        text = text.replacen("InvalidPolicyDocument", "AccessDenied", 1);
        *answer.status_mut() = http::StatusCode::FORBIDDEN;
    }
    *answer.body_mut() = text.into();
}

/// The code in an error that s3s has written.
pub(crate) fn code_of(answer: &HttpResponse) -> Option<String> {
    let body = answer.body().bytes()?;
    let (_, rest) = std::str::from_utf8(&body).ok()?.split_once("<Code>")?;
    Some(rest.split_once('<')?.0.to_owned())
}
