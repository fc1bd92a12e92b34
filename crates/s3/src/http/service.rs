//! The way of a request from its signature to its handler.
//!
//! s3s gets each request twice. First it verifies the signature, which is about the request as the client sent it. Then
//! `admission` and `xml` check that all of the request is understood, and the headers that s3s reads wrongly are taken aside.
//! Then s3s parses the rest for the handler.

use std::sync::Arc;

use http::{Extensions, HeaderMap, Method, Request, StatusCode, Uri, header};
use s3s::route::S3Route;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, HttpResponse, S3Request, S3Response, S3Result};

use crate::handlers::content::{Announced, whole_body};
use crate::handlers::properties::STORED_HEADERS;
use crate::http::admission::{add_headers_of_query, admit, is_of_signature};
use crate::http::dispatch::{Admitted, NoHandlers, answer_of, dispatcher};
use crate::http::form::{Forms, is_form};
use crate::http::gateway::Gateway;
use crate::http::host::level_of;
use crate::http::xml::plain_xml;

/// Answers all requests but those with the method `OPTIONS`.
#[derive(Clone)]
pub(crate) struct Service {
    signatures: S3Service,
    forms: Forms,
}

impl Service {
    pub(crate) fn new(gateway: &Arc<Gateway>) -> Self {
        let dispatcher = dispatcher(gateway);
        let mut signatures = gateway.set_up(S3ServiceBuilder::new(NoHandlers), None);
        signatures.set_auth(gateway.users.clone());
        signatures.set_route(Verified {
            gateway: gateway.clone(),
            dispatcher: dispatcher.clone(),
        });
        Self {
            signatures: signatures.build(),
            forms: Forms::new(gateway, dispatcher),
        }
    }

    pub(crate) async fn answer(&self, request: Request<Body>) -> S3Result<HttpResponse> {
        let (mut parts, body) = request.into_parts();
        // First, because the query may have the content type that makes the request a form.
        add_headers_of_query(&parts.uri, &mut parts.headers)?;
        let request = Request::from_parts(parts, body);
        match is_form(&request) {
            true => self.forms.answer(request).await,
            false => answer_of(&self.signatures, request).await,
        }
    }
}

/// Gets each request whose signature s3s has verified.
struct Verified {
    gateway: Arc<Gateway>,
    dispatcher: S3Service,
}

#[async_trait::async_trait]
impl S3Route for Verified {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        true
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let user = self.gateway.user_of(request.credentials.as_ref())?;
        let S3Request {
            input: mut body,
            method,
            uri,
            mut headers,
            trailing_headers: trailers,
            ..
        } = request;
        let settings = &self.gateway.settings;
        let operation = admit(&method, level_of(&uri, &headers, settings), &uri, &headers)?;
        if !operation.elements.is_empty() {
            let mut announced = Announced::new(&headers, trailers.clone());
            if operation.name == "CompleteMultipartUpload" {
                announced = announced.only_md5();
            }
            let xml = whole_body(body, announced).await?;
            body = plain_xml(&xml, operation.elements)?.into();
        }
        let mut request = Request::new(body);
        *request.method_mut() = method;
        *request.uri_mut() = without_own_parameters(&uri);
        let own = take_own_headers(&mut headers);
        *request.headers_mut() = headers;
        request.extensions_mut().insert(Admitted {
            user,
            operation,
            uri,
            headers: own,
            trailers,
        });
        let (answer, body) = answer_of(&self.dispatcher, request).await?.into_parts();
        // s3s answers a HEAD of a range with 200.
        let is_partial = answer.status.is_success() && answer.headers.contains_key(header::CONTENT_RANGE);
        Ok(S3Response {
            status: Some(if is_partial {
                StatusCode::PARTIAL_CONTENT
            } else {
                answer.status
            }),
            ..S3Response::with_headers(body, answer.headers)
        })
    }
}

/// Removes the signature, and the headers that handlers read themselves. s3s would refuse values that HTTP allows.
fn take_own_headers(headers: &mut HeaderMap) -> HeaderMap {
    headers.remove(header::AUTHORIZATION);
    let is_own = |name: &str| {
        name == "range"
            || name.starts_with("if-")
            || name.starts_with("x-amz-copy-source-if-")
            || STORED_HEADERS.contains(&name)
    };
    let names: Vec<_> = headers
        .keys()
        .filter(|name| is_own(name.as_str()))
        .cloned()
        .collect();
    let mut own = HeaderMap::new();
    for name in names {
        for value in headers.get_all(&name) {
            own.append(&name, value.clone());
        }
        headers.remove(name);
    }
    own
}

/// The same for query parameters.
fn without_own_parameters(uri: &Uri) -> Uri {
    let Some(query) = uri.query() else {
        return uri.clone();
    };
    let is_own = |pair: &str| {
        form_urlencoded::parse(pair.as_bytes())
            .any(|(name, _)| is_of_signature(&name) || name.starts_with("response-"))
    };
    let kept: Vec<&str> = query.split('&').filter(|pair| !is_own(pair)).collect();
    // Parts of a valid URI make a valid one.
    format!("{}?{}", uri.path(), kept.join("&"))
        .parse()
        .unwrap_or_else(|_| uri.clone())
}
