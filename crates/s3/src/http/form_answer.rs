//! The response to a form upload that has stored its object. `form` calls it.
//!
//! s3s could write this response too. But it refuses some keys and URLs only after the object is stored, and the client
//! would take the upload for failed. Invariant: a stored upload always gets a status of success or a redirect.

use http::{HeaderValue, StatusCode, header};
use quick_xml::escape::partial_escape;
use reqwest::Url;
use s3s::HttpResponse;

use crate::handlers::call::StoredForm;
use crate::http::xml::make_well_formed;

/// Turns the response 204 into the one that the form's `fields` ask for. Does nothing if the upload was refused.
///
/// As in AWS, a URL or a status that is not valid counts as absent.
pub(super) fn complete(answer: &mut HttpResponse, fields: &[(String, String)]) {
    let Some(stored) = answer.extensions_mut().remove::<StoredForm>() else {
        return;
    };
    // If a field is repeated, s3s has checked the last one against the upload policy.
    let field = |name: &str| {
        let (_, value) = fields.iter().rfind(|(found, _)| found == name)?;
        Some(value.as_str())
    };
    let etag = format!("\"{}\"", stored.etag);
    let redirect = ["success_action_redirect", "redirect"]
        .into_iter()
        .find_map(|name| Url::parse(field(name)?).ok());
    let mut location = stored.url.clone();
    if let Some(mut page) = redirect {
        page.query_pairs_mut()
            .append_pair("bucket", &stored.bucket)
            .append_pair("key", &stored.key)
            .append_pair("etag", &etag);
        location = Some(page.into());
        *answer.status_mut() = StatusCode::SEE_OTHER;
    } else if field("success_action_status") == Some("200") {
        *answer.status_mut() = StatusCode::OK;
    } else if field("success_action_status") == Some("201") {
        *answer.status_mut() = StatusCode::CREATED;
        *answer.body_mut() = document(&stored, &etag).into();
        make_well_formed(answer.body_mut());
        let xml = HeaderValue::from_static("application/xml");
        answer.headers_mut().insert(header::CONTENT_TYPE, xml);
    }
    for (name, value) in [
        ("location", location),
        ("etag", Some(etag)),
        ("x-amz-version-id", stored.version),
    ] {
        if let Some(value) = value.and_then(|value| value.try_into().ok()) {
            answer.headers_mut().insert(name, value);
        }
    }
}

/// Returns the body of the response 201.
fn document(stored: &StoredForm, etag: &str) -> String {
    let location = partial_escape(stored.url.as_deref().unwrap_or_default());
    let bucket = partial_escape(&stored.bucket);
    let key = partial_escape(&stored.key);
    format!(
        "<?xml version=\"1.0\" encoding=\"UTF-8\"?><PostResponse><Location>{location}</Location>\
         <Bucket>{bucket}</Bucket><Key>{key}</Key><ETag>{etag}</ETag></PostResponse>"
    )
}
