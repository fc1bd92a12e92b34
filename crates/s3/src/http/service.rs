//! Takes a request from the verification of its signature to its handler.
//!
//! First the signature is verified, which covers the request exactly as the client sent it. `signature_v4` does that
//! for most requests, and a pass through s3s for the others. Then `admission` and `xml` check that the gateway supports
//! all of the request, and the headers that s3s would parse wrongly are set aside. Finally, s3s parses the rest and
//! calls the handler.

use std::sync::{Arc, Mutex, PoisonError};

use http::{Extensions, HeaderMap, HeaderValue, Method, Request, StatusCode, Uri, header};
use percent_encoding::percent_decode_str;
use s3s::auth::Credentials;
use s3s::route::S3Route;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::stream::ByteStream;
use s3s::{Body, HttpResponse, S3Request, S3Response, S3Result, s3_error};

use crate::handlers::access::authorizer::not_public;
use crate::handlers::buckets::configuration::parse_lifecycle;
use crate::handlers::errors::writable;
use crate::handlers::extensions::MoreElements;
use crate::handlers::fields::text_of;
use crate::handlers::objects::content::{Announced, SHA256, SHA256_OF_NOTHING, whole_body};
use crate::handlers::objects::properties::{STORED_HEADERS, protect_encoded_words};
use crate::http::admission::{add_headers_of_query, admit, is_of_signature};
use crate::http::caller::Caller;
use crate::http::dispatch::{Admitted, NoHandlers, answer_of, dispatcher};
use crate::http::form::{self, is_form};
use crate::http::gateway::Gateway;
use crate::http::host::{bucket_of, is_virtual_host, level_of};
use crate::http::operations::{Level, Operation};
use crate::http::signature::{Signature, check_date};
use crate::http::{aside, regions, signature_v2, signature_v4, xml};
use crate::memory::{BodyMemory, Reserved};
use crate::store::changes::write::MAX_PUT;
use crate::store::clock::now_ms;

/// An XML body longer than this many bytes is checked on a blocking thread, instead of in the async task.
const CHECKED_HERE: usize = 64 << 10;

/// A response of up to this many bytes does not keep its memory reservation while it is being sent.
const SMALL_ANSWER: usize = 16 << 10;

/// The HTTP service that verifies and answers S3 requests. CORS preflights (`OPTIONS`) and STS requests are answered
/// elsewhere.
#[derive(Clone)]
pub(crate) struct Service {
    gateway: Arc<Gateway>,
    dispatcher: S3Service,
}

impl Service {
    pub(crate) fn new(gateway: &Arc<Gateway>) -> Self {
        Self {
            gateway: gateway.clone(),
            dispatcher: dispatcher(gateway),
        }
    }

    pub(crate) async fn answer(&self, mut request: Request<Body>, caller: &Caller) -> S3Result<HttpResponse> {
        // Do this first, because the query may contain the content type that makes the request a form upload.
        add_headers_of_query(&request.uri().clone(), request.headers_mut())?;
        let answer = if is_form(&request) {
            Box::pin(form::answer(&self.gateway, &self.dispatcher, request, caller)).await
        } else {
            self.verify(request, caller).await
        };
        caller.body_failure().map_or(answer, Err)
    }

    /// Verifies the signature, and continues in `Verified::answer`. An unusual signature goes to an s3s service built for
    /// this one request, which looks up the access key through `caller`.
    async fn verify(&self, mut request: Request<Body>, caller: &Caller) -> S3Result<HttpResponse> {
        let authorization = request.headers().get(header::AUTHORIZATION);
        if authorization.is_some_and(|value| value.is_empty()) {
            request.headers_mut().remove(header::AUTHORIZATION);
        }
        let signature = Signature::of(request.uri(), request.headers())?;
        let settings = &self.gateway.settings;
        let mut bucket = None;
        // Like MinIO, accept the requests of curl before version 8.1, which signs the hash of empty content and does not
        // send it. The content of such a request is unsigned.
        let lacks_hash = matches!(&signature, Signature::V4Header(signed) if !signed.contains(SHA256))
            && !request.headers().contains_key(SHA256);
        match signature {
            _ if lacks_hash => {
                request
                    .headers_mut()
                    .insert(SHA256, HeaderValue::from_static(SHA256_OF_NOTHING));
            }
            Signature::Missing if !request.headers().contains_key(header::AUTHORIZATION) => {
                bucket = bucket_of(&request, settings);
                self.gateway
                    .admit_stranger(request.method(), bucket.as_deref())
                    .await?;
            }
            Signature::V2Header => check_date(request.headers(), now_ms() / 1000)?,
            Signature::Missing | Signature::V2Url | Signature::V4Url(_) | Signature::V4Header(_) => (),
        }
        let authorization = text_of(request.headers(), "authorization")
            .filter(|_| matches!(signature, Signature::V4Header(_)));
        let claim = authorization
            .as_ref()
            .and_then(|_| signature_v4::Claim::of(&request, now_ms() / 1000));
        let credentials = match claim {
            Some(claim) => claim.verified(caller).await?,
            None => None,
        };
        if credentials.is_none() && matches!(signature, Signature::V4Header(_) | Signature::V4Url(_)) {
            let (mut parts, body) = request.into_parts();
            if let Some(claim) = regions::Claim::of(&parts) {
                Box::pin(claim.sign_again(&mut parts, caller)).await?;
            }
            request = Request::from_parts(parts, body);
        }
        // With Signature Version 2, some clients sign `/bucket/` but send `/bucket`. If the first check fails, it is
        // repeated with the slash.
        let may_lack_slash = matches!(signature, Signature::V2Header | Signature::V2Url)
            && !request.uri().path().ends_with('/')
            && level_of(request.uri(), request.headers(), settings) == Level::Bucket;
        let host_bucket =
            bucket_of(&request, settings).filter(|_| is_virtual_host(request.headers(), settings));
        let aside = Mutex::new(std::mem::take(request.body_mut()));
        let verified = Verified {
            service: self.clone(),
            caller: caller.clone(),
            signature,
            bucket,
            aside: Arc::new(aside),
            authorization,
            lacks_hash,
            credentials,
        };
        if verified.credentials.is_some() {
            let (request, _) = request.into_parts();
            return Box::pin(verified.answer(request.method, request.uri, request.headers, None)).await;
        }
        let check = async |mut request: Request<Body>| {
            let mut verified = verified.clone();
            if matches!(verified.signature, Signature::V2Header) {
                let proof = signature_v2::take_verified(&mut request, host_bucket.as_deref(), caller);
                verified.credentials = Some(proof.await?);
            }
            let mut s3s = self.gateway.set_up(S3ServiceBuilder::new(NoHandlers), |config| {
                config.unsigned_amz_header_allowlist = verified.signature.unlisted_headers(request.headers());
            });
            s3s.set_auth(caller.clone());
            s3s.set_route(verified);
            answer_of(&s3s.build(), request).await
        };
        if !may_lack_slash {
            return check(request).await;
        }
        let (mut parts, body) = request.into_parts();
        let answer = check(Request::from_parts(parts.clone(), body)).await;
        match format!("{}/?{}", parts.uri.path(), parts.uri.query().unwrap_or_default()).parse() {
            Ok(uri) if !caller.is_proven() && caller.claimed().is_some() => parts.uri = uri,
            _ => return answer,
        }
        check(Request::from_parts(parts, Body::empty())).await
    }

    /// Reads and checks a body that is XML or a bucket policy. The returned reservation covers the body and the structs
    /// that are parsed from it.
    async fn xml_body(
        &self,
        user: &str,
        operation: &'static Operation,
        headers: &HeaderMap,
        body: Body,
        announced: Announced,
    ) -> S3Result<(Body, Reserved)> {
        let most = xml::MAX_BYTES;
        let too_long = || s3_error!(MaxMessageLengthExceeded, "an XML body has {most} bytes at most");
        let declared = text_of(headers, "content-length").and_then(|length| length.parse().ok());
        let length = body.remaining_length().exact().or(declared).unwrap_or(most);
        if length > most {
            return Err(too_long());
        }
        let mut memory = BodyMemory::new(&self.gateway.memory, user, length, xml::memory_for);
        let stall = self.gateway.settings.stall;
        let sent = whole_body(&mut body.into(), Vec::new(), length, stall, Some(&mut memory)).await?;
        let mut sent = sent.ok_or_else(too_long)?;
        let reserved = memory.complete(&mut sent).await?;
        let check = move || {
            announced.verify_whole(&sent)?;
            if operation.is_policy() {
                let text = String::from_utf8(sent)
                    .map_err(|_| s3_error!(MalformedPolicy, "a policy is JSON in UTF-8"))?;
                return Ok((text.into(), reserved));
            }
            S3Result::Ok((xml::plain_xml(&sent, operation.elements)?.into(), reserved))
        };
        if length > CHECKED_HERE {
            tokio::task::spawn_blocking(check)
                .await
                .map_err(s3s::S3Error::internal_error)?
        } else {
            check()
        }
    }
}

/// Returns the number of bytes to reserve for a handler's work and its response.
fn memory_for(operation: &Operation, uri: &Uri, headers: &HeaderMap) -> usize {
    let of_operation = match operation.name {
        "CompleteMultipartUpload" | "DeleteBucket" | "DeleteObjects" => 16 << 20,
        name if name.starts_with("List") => 16 << 20,
        // This leaves room for one buffer of the object's content.
        "GetObject" => 320 << 10,
        _ => 64 << 10,
    };
    // A request may handle each parent directory by its full path, so the memory grows with the path's length times its
    // depth.
    let path: Vec<u8> = percent_decode_str(uri.path()).collect();
    let of_directories = 4 * path.len() * path.iter().filter(|byte| **byte == b'/').count();
    // An upload also needs memory for the addresses and tickets of its new blocks.
    let length = text_of(headers, "content-length").and_then(|length| length.parse().ok());
    let of_blocks = length.unwrap_or(0).min(MAX_PUT) >> 14;
    of_operation + of_directories + usize::try_from(of_blocks).unwrap_or(0)
}

/// The s3s route that receives a request after its signature has been verified. It also receives unsigned requests.
#[derive(Clone)]
struct Verified {
    service: Service,
    caller: Caller,
    signature: Signature,
    /// The bucket that the request addresses. It is set only for an unsigned request.
    bucket: Option<String>,
    /// The request body, which is kept away from s3s during the signature check.
    aside: Arc<Mutex<Body>>,
    /// The header with a Version 4 signature as the client has sent it. `regions` may replace it in the request.
    authorization: Option<String>,
    /// Whether the header with the hash of the content was added only for the signature check.
    lacks_hash: bool,
    /// The credentials that have been verified without s3s.
    credentials: Option<Credentials>,
}

#[async_trait::async_trait]
impl S3Route for Verified {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, _: &mut Extensions) -> bool {
        true
    }

    async fn check_access(&self, _: &mut S3Request<Body>) -> S3Result<()> {
        Ok(())
    }

    async fn call(&self, request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let answer = self.answer(request.method, request.uri, request.headers, request.credentials);
        let (answer, body) = answer.await.map_err(writable)?.into_parts();
        Ok(S3Response {
            status: Some(answer.status),
            ..S3Response::with_headers(body, answer.headers)
        })
    }
}

impl Verified {
    /// `by_s3s` has the credentials that s3s has verified, if any.
    async fn answer(
        &self,
        method: Method,
        uri: Uri,
        mut headers: HeaderMap,
        by_s3s: Option<Credentials>,
    ) -> S3Result<HttpResponse> {
        let credentials = by_s3s.as_ref().or(self.credentials.as_ref());
        let user = self.caller.verified(credentials)?;
        if self.caller.is_proven() {
            self.signature.check(&uri, &headers, now_ms() / 1000)?;
        } else if self.signature.facts().is_some() {
            return Err(s3_error!(AccessDenied, "the signature is not verified"));
        }
        self.caller.check_token(&headers)?;
        let Service { gateway, dispatcher } = &self.service;
        let level = level_of(&uri, &headers, &gateway.settings);
        let operation = match admit(&method, level, &uri, &headers) {
            Err(_) if !self.caller.is_proven() && !gateway.is_public(self.bucket.as_deref()).await? => {
                return Err(not_public());
            }
            admitted => admitted?,
        };
        if self.lacks_hash {
            headers.remove(SHA256);
        }
        let body = std::mem::take(&mut *self.aside.lock().unwrap_or_else(PoisonError::into_inner));
        let secret = credentials.map(|it| it.secret_key.expose());
        let signed = self.authorization.as_deref().zip(secret);
        let (mut body, trailers) = aside::content_of(body, &mut headers, &self.caller, signed)?;
        let mut extensions = Extensions::new();
        let _of_body;
        if !operation.elements.is_empty() || operation.is_policy() {
            let mut announced = Announced::new(&headers, trailers.clone());
            if operation.name == "CompleteMultipartUpload" {
                announced = announced.only_md5();
            }
            (body, _of_body) = self
                .service
                .xml_body(&user, operation, &headers, body, announced)
                .await?;
        }
        if operation.name == "PutBucketLifecycleConfiguration" {
            // s3s cannot parse one of MinIO's elements, so the handler gets the rules from here.
            let text = body.bytes().unwrap_or_default();
            extensions.insert(parse_lifecycle(&String::from_utf8_lossy(&text))?);
            body = Body::from(
                "<LifecycleConfiguration><Rule><Status>Disabled</Status></Rule></LifecycleConfiguration>"
                    .to_owned(),
            );
        }
        protect_encoded_words(&mut headers);
        let memory = gateway
            .memory
            .work
            .reserve(&user, memory_for(operation, &uri, &headers))
            .await?;
        let mut request = Request::new(body);
        *request.extensions_mut() = extensions;
        *request.method_mut() = method;
        *request.uri_mut() = without_own_parameters(&uri);
        let own = take_own_headers(&mut headers);
        *request.headers_mut() = headers;
        request.extensions_mut().insert(Admitted {
            user,
            scope: self.caller.scope(),
            operation,
            uri,
            headers: own,
            trailers,
            peer: self.caller.peer(),
            signature: self.signature.facts(),
            memory: memory.clone(),
        });
        let (mut answer, mut body) = answer_of(dispatcher, request).await?.into_parts();
        let headers = &mut answer.headers;
        if let Some(more) = answer.extensions.get::<MoreElements>() {
            body = more
                .added_to(&String::from_utf8_lossy(&body.bytes().unwrap_or_default()))
                .into();
        }
        match operation.name {
            _ if answer.status == StatusCode::NOT_MODIFIED => {
                headers.remove(header::CONTENT_TYPE);
                body = Body::empty();
            }
            _ if !answer.status.is_success() => (),
            "GetObject" => (),
            "GetBucketPolicy" => {
                drop(headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json")))
            }
            "GetObjectAttributes" => xml::unquote_etag(&mut body),
            _ => xml::make_well_formed(&mut body),
        }
        if let Some(bytes) = body.bytes().filter(|bytes| bytes.len() > SMALL_ANSWER) {
            // Keep twice the response's length reserved, because its buffer may have grown to that capacity.
            memory.shrink_to(2 * bytes.len());
            body = memory.held_by(bytes).into();
        }
        // s3s answers a HEAD request for a byte range with status 200, so correct that to 206.
        if answer.status.is_success() && headers.contains_key(header::CONTENT_RANGE) {
            answer.status = StatusCode::PARTIAL_CONTENT;
        }
        Ok(HttpResponse::from_parts(answer, body))
    }
}

/// Removes the signature from `headers`. Also removes and returns the headers that the handlers parse themselves,
/// because s3s would refuse some values that HTTP allows.
fn take_own_headers(headers: &mut HeaderMap) -> HeaderMap {
    headers.remove(header::AUTHORIZATION);
    let is_own = |name: &str| {
        ["content-md5", "range"].contains(&name)
            || name.starts_with("x-amz-object-lock-")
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

/// Returns `uri` without the query parameters that s3s must not see: the signature, and `renameObject` and the
/// `response-*` parameters, which the handlers parse themselves.
fn without_own_parameters(uri: &Uri) -> Uri {
    let Some(query) = uri.query() else {
        return uri.clone();
    };
    let is_own = |pair: &str| {
        form_urlencoded::parse(pair.as_bytes()).any(|(name, _)| {
            is_of_signature(&name) || name == "renameObject" || name.starts_with("response-")
        })
    };
    let kept: Vec<&str> = query.split('&').filter(|pair| !is_own(pair)).collect();
    // Parsing cannot fail, because a valid URI stays valid when parameters are removed.
    format!("{}?{}", uri.path(), kept.join("&"))
        .parse()
        .unwrap_or_else(|_| uri.clone())
}
