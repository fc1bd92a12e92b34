//! The response to a form upload that has stored its object. `form` calls it.
//!
//! s3s could write this response too. But it refuses some keys and URLs only after the object is stored, and the client
//! would take the upload for failed. Invariant: a stored upload always gets a status of success or a redirect.

use http::{HeaderValue, StatusCode, header};
use percent_encoding::{CONTROLS, utf8_percent_encode};
use quick_xml::escape::partial_escape;
use s3s::HttpResponse;

use crate::handlers::call::StoredForm;
use crate::http::xml::make_well_formed;

/// Turns the response 204 into the one that the form's `fields` ask for. Does nothing if the upload was refused.
///
/// As in AWS, an empty URL or an unknown status counts as absent. As in MinIO, the URL may be relative.
pub(super) fn complete(answer: &mut HttpResponse, fields: &[(String, String)]) {
    let Some(stored) = answer.extensions_mut().remove::<StoredForm>() else {
        return;
    };
    // If a field is repeated, s3s has checked the last one against the upload policy.
    let field = |name: &str| {
        let (_, value) = fields.iter().rfind(|(found, _)| found == name)?;
        Some(value.trim()).filter(|value| !value.is_empty())
    };
    let etag = format!("\"{}\"", stored.etag);
    let mut location = stored.url.clone();
    if let Some(page) = field("success_action_redirect").or(field("redirect")) {
        location = Some(redirect(page, &stored, &etag));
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

/// Returns the URL `page` with the query parameters that describe the stored object.
fn redirect(page: &str, stored: &StoredForm, etag: &str) -> String {
    let page = utf8_percent_encode(page, CONTROLS).to_string();
    let (page, fragment) = page.split_at(page.find('#').unwrap_or(page.len()));
    let separator = if page.contains('?') { '&' } else { '?' };
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs([("bucket", &*stored.bucket), ("key", &stored.key), ("etag", etag)])
        .finish();
    format!("{page}{separator}{query}{fragment}").replace(' ', "%20")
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
