//! Adds the missing details to the error responses of s3s, so that they look like the errors of AWS.

use http::{HeaderValue, StatusCode, header};
use quick_xml::escape::escape;
use s3s::{HttpResponse, S3ErrorCode};

/// Returns the message for an error code, for errors that s3s has written without a message of their own.
fn message_of(code: &str) -> Option<&'static str> {
    Some(match code {
        "IncompleteBody" => "the content is shorter than Content-Length says",
        "InvalidBucketName" => {
            "the name of a bucket has only letters, digits, -, _ and ., and begins with a letter or a digit"
        }
        "InvalidPolicyDocument" => "the policy of the form is not valid",
        "InvalidURI" => "the path or the query is not UTF-8 in percent-encoding",
        "KeyTooLongError" => "a key has 1024 bytes at most",
        "MalformedPOSTRequest" => "the body is not valid multipart/form-data",
        "MalformedXML" => "an XML element is missing, is repeated, or has a wrong value",
        "MethodNotAllowed" => "this method cannot be used with this path",
        "MissingContentLength" => "the length of the content is missing",
        "MissingRequestBodyError" => "the request has no body",
        "SignatureDoesNotMatch" => "the signature does not match",
        _ => return None,
    })
}

/// Adds the request id to an error response, and a message if it has none. `host` is the `Host` header of the request.
pub(crate) fn complete(answer: &mut HttpResponse, id: &str, host: Option<&HeaderValue>) {
    let body = answer.body().bytes().filter(|_| answer.status().as_u16() >= 400);
    let text = body.as_deref().map(std::str::from_utf8);
    let (Some(text), Some(code)) = (
        text.and_then(|text| text.ok()?.strip_suffix("</Error>")),
        code_of(answer),
    ) else {
        return;
    };
    // Messages can quote object keys, and a key can contain characters that XML 1.0 forbids.
    let is_forbidden = |c: char| c.is_control() || matches!(c, '\u{fffe}' | '\u{ffff}');
    let mut text = text.replace(is_forbidden, "\u{fffd}");
    let message = message_of(&code);
    // The default messages of s3s are excerpts from the documentation of AWS, which do not name the cause.
    let default = S3ErrorCode::from_bytes(code.as_bytes()).and_then(|code| code.default_message());
    if let Some((default, message)) = default.zip(message) {
        text = text.replacen(&*escape(default), message, 1);
    }
    if !text.contains("<Message>") {
        let message = message.unwrap_or("the request could not be carried out");
        text = format!("{text}<Message>{message}</Message>");
    }
    if code == "SignatureDoesNotMatch" {
        let host = String::from_utf8_lossy(host.map_or(b"", HeaderValue::as_bytes));
        let hint = format!(
            ": check the secret key, and that the request is signed for the host that the gateway saw, {}</Message>",
            escape(host)
        );
        text = text.replacen("</Message>", &hint, 1);
    }
    // A form that violates its upload policy must get `AccessDenied`. s3s uses the error code of a malformed policy for
    // that case, so only the message distinguishes the two.
    let begins = |start: &str| text.contains(&format!("<Code>InvalidPolicyDocument</Code><Message>{start}"));
    if begins("Policy condition") || begins("Bucket in form field") {
        text = text.replacen("InvalidPolicyDocument", "AccessDenied", 1);
        *answer.status_mut() = StatusCode::FORBIDDEN;
    }
    *answer.body_mut() = format!("{text}<RequestId>{id}</RequestId></Error>").into();
    answer
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/xml"));
}

/// Returns the error code in the XML body of an error response, such as `NoSuchKey`.
pub(crate) fn code_of(answer: &HttpResponse) -> Option<String> {
    let body = answer.body().bytes()?;
    let (_, rest) = std::str::from_utf8(&body).ok()?.split_once("<Code>")?;
    Some(rest.split_once('<')?.0.to_owned())
}
