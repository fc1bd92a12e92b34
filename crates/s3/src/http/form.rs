//! Uploads through browser forms (`PostObject`). The form fields before the file correspond to the headers of a put.
//!
//! Like other requests (see `service`), each form passes through s3s twice. In the first pass, s3s verifies the
//! signature and the upload policy. In the second pass, it gets only the fields that it parses correctly. s3s never
//! gets the file. It would buffer the file even for an unsigned form, and in pieces that can take many times the file's
//! size in memory.

use std::sync::{Arc, OnceLock};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, header};
use memchr::memmem::find;
use minfs_client::proto::transport::metadata::ANONYMOUS;
use s3s::access::{S3Access, S3AccessContext};
use s3s::dto::{StreamingBlob, Tagging};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::stream::ByteStream;
use s3s::xml::{Deserialize, Deserializer};
use s3s::{Body, HttpResponse, S3Result, s3_error};

use crate::handlers::call::FormFile;
use crate::handlers::objects::content::{of_body, whole_body};
use crate::handlers::objects::properties::STORED_HEADERS;
use crate::http::admission::{check_headers, check_query};
use crate::http::caller::Caller;
use crate::http::dispatch::{Admitted, NoHandlers, answer_of};
use crate::http::form_answer;
use crate::http::gateway::{Gateway, MAX_FORM};
use crate::http::host::bucket_of;
use crate::http::operations::{FORM, Operation, TAG_ELEMENTS};
use crate::http::xml::{make_well_formed, plain_xml};
use crate::memory::{BodyMemory, Budget, Reserved};

/// The maximum total size of the fields before the file, in bytes. As in AWS, the headers of the fields count too.
const MAX_FIELDS: usize = 64 << 10;

/// Fields smaller than this many bytes need no memory reservation. So unauthenticated clients cannot block ordinary
/// forms by exhausting the memory budget.
const USUAL_FIELDS: usize = 16 << 10;

/// The maximum number of bytes after the file. These bytes are ignored.
const MAX_BEHIND: usize = 64 << 10;

/// The fields of a signature of version 4.
const SIGNATURE: [&str; 3] = ["x-amz-algorithm", "x-amz-credential", "x-amz-signature"];

/// Returns whether a request is a form upload. This must be true for every request that s3s treats as a form, because
/// only [`answer`] makes s3s check the upload policy.
pub(crate) fn is_form<B>(request: &Request<B>) -> bool {
    let is_form = |value: &HeaderValue| {
        value
            .as_bytes()
            .trim_ascii()
            .to_ascii_lowercase()
            .starts_with(b"multipart/form-data")
    };
    request.method() == Method::POST
        && request
            .headers()
            .get_all(header::CONTENT_TYPE)
            .iter()
            .any(is_form)
}

/// The hook that s3s calls after it has verified a form's signature and upload policy. The hook records the user, and
/// then returns an error to end the first pass.
struct AfterPolicy(Caller, Arc<OnceLock<String>>);

#[async_trait::async_trait]
impl S3Access for AfterPolicy {
    async fn check(&self, request: &mut S3AccessContext<'_>) -> S3Result<()> {
        if request.s3_op().name() == "PostObject" {
            let user = self.0.verified(request.credentials())?;
            self.1.get_or_init(|| user);
        }
        Err(s3_error!(
            MalformedPOSTRequest,
            "the request is not the upload of a form"
        ))
    }
}

/// The file of a form upload, before it has been read from the connection.
struct Awaited {
    gateway: Arc<Gateway>,
    boundary: String,
    begun: Bytes,
    rest: StreamingBlob,
    of_fields: Option<Reserved>,
}

impl Awaited {
    /// Reads the file into memory, which is charged to the budget of `user`.
    async fn read(mut self, user: &str) -> S3Result<(Bytes, Reserved)> {
        drop(self.of_fields);
        let too_large = || s3_error!(EntityTooLarge, "the file of a form has {MAX_FORM} bytes at most");
        let announced = self.rest.remaining_length().exact();
        let length = announced.map_or(MAX_FORM + MAX_BEHIND, |rest| {
            rest.saturating_add(self.begun.len())
        });
        if length > MAX_FORM + MAX_BEHIND {
            return Err(too_large());
        }
        let needs = |length| length + 4 * MAX_FIELDS;
        let mut memory = BodyMemory::new(&self.gateway.memory, user, length, needs);
        let stall = self.gateway.settings.stall;
        let all = whole_body(
            &mut self.rest,
            self.begun.into(),
            length,
            stall,
            Some(&mut memory),
        )
        .await?;
        let mut all = all.ok_or_else(too_large)?;
        let reserved = memory.complete(&mut all).await?;
        let all = Bytes::from(all);
        let end = find(&all, format!("\r\n{}", self.boundary).as_bytes());
        let end = end.ok_or_else(|| s3_error!(MalformedPOSTRequest, "the file of the form has no end"))?;
        Ok((all.slice(..end), reserved))
    }
}

/// Returns a stream of `length` zero bytes. s3s gets this stream instead of the file, so that it can check the size
/// against the upload policy.
fn zeros(length: usize) -> impl Stream<Item = std::io::Result<Bytes>> {
    static ZEROS: [u8; 32 << 10] = [0; 32 << 10];
    let pieces = (0..length).step_by(ZEROS.len());
    stream::iter(pieces.map(move |at| Ok(Bytes::from_static(&ZEROS[..ZEROS.len().min(length - at)]))))
}

/// Handles a form upload, and returns the response.
pub(crate) async fn answer(
    gateway: &Arc<Gateway>,
    dispatcher: &S3Service,
    request: Request<Body>,
    caller: &Caller,
) -> S3Result<HttpResponse> {
    let bucket = bucket_of(&request, &gateway.settings);
    let (mut parts, body) = request.into_parts();
    // s3s gets a form of another length, and would derive the file's size for the upload policy from this header.
    parts.headers.remove(header::CONTENT_LENGTH);
    let mut rest = StreamingBlob::from(body);
    let fields = Form::read(&parts.headers, &mut rest, &gateway.memory.unsigned);
    let late = |_| s3_error!(RequestTimeout, "the fields of the form did not arrive in time");
    let (form, begun, of_fields) = tokio::time::timeout(gateway.settings.stall, fields)
        .await
        .map_err(late)??;
    let awaited = Awaited {
        gateway: gateway.clone(),
        boundary: form.boundary.clone(),
        begun,
        rest,
        of_fields,
    };
    let file = Arc::new(OnceLock::new());
    let arrived = file.clone();
    let sender = caller.clone();
    let has = |name: &str| form.fields.iter().any(|(found, _)| found == name);
    let signature = match (has("x-amz-signature"), has("signature")) {
        (true, _) => Some(("POST", "AWS4-HMAC-SHA256")),
        (false, true) => Some(("POST", "AWS")),
        (false, false)
            if ["policy", "awsaccesskeyid", "x-amz-credential"]
                .into_iter()
                .any(has) =>
        {
            return Err(s3_error!(
                InvalidArgument,
                "the form has a policy or a key, and no signature"
            ));
        }
        (false, false) => {
            gateway.admit_stranger(&parts.method, bucket.as_deref()).await?;
            None
        }
    };
    // The file is read lazily: s3s polls this stream only after it has verified the signature, or if the form names no
    // access key.
    let stand_in = stream::once(async move {
        let read = awaited.read(sender.claimed().unwrap_or(ANONYMOUS)).await;
        let read = read.map_err(|failure| sender.refuse_body(failure))?;
        std::io::Result::Ok(zeros(arrived.get_or_init(|| read).0.len()))
    });
    // Disable the age limit for signatures, because only the upload policy determines how long a form is valid.
    let mut policies = gateway.set_up(S3ServiceBuilder::new(NoHandlers), |config| {
        config.presigned_url_max_skew_time_secs = u32::MAX;
    });
    policies.set_auth(caller.clone());
    let user = Arc::new(OnceLock::new());
    policies.set_access(AfterPolicy(caller.clone(), user.clone()));
    let first = Request::from_parts(parts.clone(), form.body(|_| true, stand_in.try_flatten()));
    let refusal = answer_of(&policies.build(), first).await?;
    let (Some((file, memory)), Some(user)) = (file.get().cloned(), user.get().cloned()) else {
        return Ok(refusal);
    };
    form.check_expiration()?;
    let headers = form.admitted_headers(&parts)?;
    caller.check_token(&headers)?;
    caller.check_token(&parts.headers)?;
    let admitted = Admitted {
        user,
        scope: caller.scope(),
        peer: caller.peer(),
        signature,
        operation: &FORM,
        uri: parts.uri.clone(),
        headers,
        trailers: None,
        memory,
    };
    parts.extensions.insert(admitted);
    parts.extensions.insert(FormFile(file));
    let is_for_s3s = |name: &str| name == "key" || name.starts_with("x-amz-meta-");
    let second = Request::from_parts(parts, form.body(is_for_s3s, stream::empty()));
    let mut answer = answer_of(dispatcher, second).await?;
    make_well_formed(answer.body_mut());
    form_answer::complete(&mut answer, &form.fields);
    Ok(answer)
}

/// The fields of a form upload that precede the file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Form {
    /// The multipart boundary, including the two leading dashes.
    boundary: String,
    /// The names (in lower case) and values of the fields. In the values, `${filename}` has been replaced by the name
    /// of the file.
    pub(crate) fields: Vec<(String, String)>,
}

/// The value of `name` in a header such as `form-data; name="a"; filename="b"`.
fn parameter<'h>(header: &'h str, name: &str) -> Option<&'h str> {
    let mut rest = header.split_once(';')?.1;
    loop {
        let (found, value) = rest.split_once('=')?;
        let (value, behind) = match value.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => value.split_once(';').unwrap_or((value, "")),
        };
        if found.trim_matches([';', ' ', '\t']).eq_ignore_ascii_case(name) {
            return Some(value);
        }
        rest = behind;
    }
}

impl Form {
    /// Reads the fields. Also returns the first bytes of the file, and the memory reservation if the fields are
    /// unusually long.
    async fn read(
        headers: &HeaderMap,
        body: &mut StreamingBlob,
        memory: &Budget,
    ) -> S3Result<(Self, Bytes, Option<Reserved>)> {
        let content_type = headers
            .get(header::CONTENT_TYPE)
            .and_then(|value| value.to_str().ok());
        let Some(boundary) = content_type.and_then(|value| parameter(value, "boundary")) else {
            return Err(s3_error!(MalformedPOSTRequest, "the form has no boundary"));
        };
        let mut begun = BytesMut::new();
        let mut parsed = 0;
        let mut reserved = None;
        while begun.len() < MAX_FIELDS
            && let Some(bytes) = body.next().await
        {
            begun.extend_from_slice(&bytes.map_err(|failure| of_body(&failure))?);
            // The file begins after an empty line, so parse only when a new empty line has arrived. Otherwise each byte
            // from a slow client would cause the whole buffer to be parsed again.
            let has_empty_line = find(&begun[parsed..], b"\r\n\r\n").is_some();
            parsed = begun.len().saturating_sub(3);
            let head = &begun[..begun.len().min(MAX_FIELDS)];
            if has_empty_line && let Some((form, file)) = Self::parse(head, boundary) {
                let file = head.len() - file.len();
                return Ok((form?, begun.split_off(file).freeze(), reserved));
            }
            if reserved.is_none() && (USUAL_FIELDS..MAX_FIELDS).contains(&begun.len()) {
                reserved = Some(memory.reserve("", 4 * MAX_FIELDS).await?);
            }
        }
        Err(s3_error!(
            MalformedPOSTRequest,
            "the form has no field \"file\" behind at most {MAX_FIELDS} bytes of text"
        ))
    }

    /// Parses the fields, and returns them with the bytes that follow them. Returns `None` if `begun` does not reach
    /// the start of the file.
    pub(crate) fn parse<'b>(begun: &'b [u8], boundary: &str) -> Option<(S3Result<Self>, &'b [u8])> {
        let boundary = format!("--{boundary}");
        let between = format!("\r\n{boundary}\r\n");
        let mut rest = &begun[find(begun, &between.as_bytes()[2..])? + between.len() - 2..];
        let mut fields = Vec::new();
        loop {
            let (head, behind) = rest.split_at(find(rest, b"\r\n\r\n")? + 4);
            let head = String::from_utf8_lossy(head);
            let mut lines = head.lines().filter_map(|line| line.split_once(':'));
            let (_, disposition) =
                lines.find(|(name, _)| name.eq_ignore_ascii_case("content-disposition"))?;
            let name = parameter(disposition, "name")?.to_ascii_lowercase();
            if name == "file" {
                let file = parameter(disposition, "filename").unwrap_or_default();
                return Some((Self::filled(boundary, fields, file), behind));
            }
            let end = find(behind, between.as_bytes())?;
            fields.push((name, std::str::from_utf8(&behind[..end]).ok()?));
            rest = &behind[end + between.len()..];
        }
    }

    /// Builds the form, replacing `${filename}` in each field by the name of the file.
    fn filled(boundary: String, fields: Vec<(String, &str)>, file: &str) -> S3Result<Self> {
        const NAME: &str = "${filename}";
        let file = file.rsplit(['/', '\\']).next().unwrap_or_default();
        let count: usize = fields.iter().map(|(_, value)| value.matches(NAME).count()).sum();
        if count * file.len() > MAX_FIELDS {
            return Err(s3_error!(
                MaxPostPreDataLengthExceededError,
                "with the name of the file, the fields are too long"
            ));
        }
        let fields = fields
            .into_iter()
            .map(|(name, value)| (name, value.replace(NAME, file)));
        let fields: Vec<_> = fields.collect();
        // The fields are serialized again for s3s, which must see exactly these fields when it checks the policy. A
        // quote or a boundary could inject other fields.
        if let Some((name, _)) = fields
            .iter()
            .find(|(name, value)| name.contains('"') || value.contains(&boundary))
        {
            return Err(s3_error!(
                MalformedPOSTRequest,
                "the field {name} has a quote in its name, or the boundary in its value"
            ));
        }
        Ok(Self { boundary, fields })
    }

    /// Serializes the form as a request body, with the fields that `is_wanted` selects and with `file` as the file's
    /// content.
    pub(crate) fn body(
        &self,
        is_wanted: impl Fn(&str) -> bool,
        file: impl Stream<Item = std::io::Result<Bytes>> + Send + Sync + 'static,
    ) -> Body {
        let head = |name: &str| {
            format!(
                "{}\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n",
                self.boundary
            )
        };
        let fields = self.fields.iter().filter(|(name, _)| is_wanted(name));
        let fields: String = fields
            .map(|(name, value)| format!("{}{value}\r\n", head(name)))
            .collect();
        // s3s replaces `${filename}` in the key once more. With this file name, that changes nothing.
        let of_file = head("file\"; filename=\"${filename}");
        let [before, behind] = [fields + &of_file, format!("\r\n{}--\r\n", self.boundary)]
            .map(|text| stream::iter([Ok(Bytes::from(text))]));
        StreamingBlob::wrap(before.chain(file).chain(behind)).into()
    }

    /// Refuses an expiration time with a space between the date and the time. s3s accepts that, following RFC 3339, but
    /// the policy must use ISO 8601.
    fn check_expiration(&self) -> S3Result<()> {
        let policy = self.fields.iter().find(|(name, _)| name == "policy");
        let policy = policy.and_then(|(_, policy)| BASE64_STANDARD.decode(policy).ok());
        let policy: serde_json::Value =
            serde_json::from_slice(&policy.unwrap_or_default()).unwrap_or_default();
        if policy["expiration"]
            .as_str()
            .is_some_and(|time| time.contains(' '))
        {
            return Err(s3_error!(
                InvalidPolicyDocument,
                "the expiration must be in ISO 8601, such as 2030-01-01T12:00:00Z"
            ));
        }
        Ok(())
    }

    /// Returns [`Self::headers`], after checking that the gateway supports those headers, and also the query and
    /// headers of the request itself.
    fn admitted_headers(&self, request: &http::request::Parts) -> S3Result<HeaderMap> {
        let headers = self.headers()?;
        check_query(&FORM, &request.uri)?;
        check_headers(&FORM, &headers)?;
        let plain = Operation {
            headers: &[],
            method: Method::POST,
            ..FORM
        };
        check_headers(&plain, &request.headers)?;
        Ok(headers)
    }

    /// Converts the fields into the headers of an equivalent `PutObject` request.
    pub(crate) fn headers(&self) -> S3Result<HeaderMap> {
        let mut headers = HeaderMap::new();
        for (name, value) in &self.fields {
            let (name, value) = match name.as_str() {
                "acl" => ("x-amz-acl", value.clone()),
                "tagging" if !value.is_empty() => ("x-amz-tagging", tags_in(value)?),
                name if SIGNATURE.contains(&name) => continue,
                // Leave the value empty, because it may span several lines. s3s reads it from the form instead.
                name if name.starts_with("x-amz-meta-") => (name, String::new()),
                name if name.starts_with("x-amz-")
                    || name.starts_with("if-")
                    || name == "content-md5" && !value.is_empty()
                    || STORED_HEADERS.contains(&name) =>
                {
                    (name, value.clone())
                }
                _ => continue,
            };
            let (Ok(header), Ok(value)) = (
                HeaderName::try_from(name),
                HeaderValue::from_bytes(value.as_bytes()),
            ) else {
                return Err(s3_error!(InvalidArgument, "the field {name} cannot be a header"));
            };
            headers.insert(header, value);
        }
        Ok(headers)
    }
}

/// Converts the XML in the form field `tagging` into the value of an `x-amz-tagging` header.
fn tags_in(xml: &str) -> S3Result<String> {
    let xml = plain_xml(xml.as_bytes(), TAG_ELEMENTS)?;
    let tagging = Tagging::deserialize(&mut Deserializer::new(xml.as_bytes()));
    let tagging = tagging.map_err(|why| s3_error!(MalformedXML, "the field tagging is not valid: {why}"))?;
    let tags = tagging
        .tag_set
        .into_iter()
        .map(|tag| (tag.key.unwrap_or_default(), tag.value.unwrap_or_default()));
    Ok(form_urlencoded::Serializer::new(String::new())
        .extend_pairs(tags)
        .finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a form, and returns its `key` field and the first bytes of its file.
    fn parsed(key: &str, file: &str) -> Option<(String, String)> {
        let part = "--x\r\nContent-Disposition: form-data;";
        let form = format!("{part} name=Key\r\n\r\n{key}\r\n{part} {file}${{filename}}");
        let (form, rest) = Form::parse(form.as_bytes(), "x")?;
        Some((
            form.unwrap().fields.remove(0).1,
            String::from_utf8(rest.to_vec()).unwrap(),
        ))
    }

    #[test]
    fn the_key_has_the_name_of_the_file() {
        for (name, key) in [
            ("C:\\b;c.txt", "a/b;c.txt"),
            ("${filename}", "a/${filename}"),
            ("", "a/"),
        ] {
            let file = format!("filename=\"{name}\"; name=\"file\"\r\n\r\n");
            assert_eq!(
                parsed("a/${filename}", &file),
                Some((key.to_owned(), "${filename}".to_owned()))
            );
        }
        assert_eq!(parsed("a", "name=\"file\"; filena"), None);
    }
}
