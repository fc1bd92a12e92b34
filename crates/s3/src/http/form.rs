//! Forms that browsers send. s3s does most of the work. This module puts the name of the user's file where the key has
//! `${filename}`, and sees whether the form names a page to go to.

use bytes::{Bytes, BytesMut};
use futures::{StreamExt, stream};
use http::{Method, Request, header};
use s3s::access::S3Access;
use s3s::dto::{PostObjectInput, StreamingBlob};
use s3s::{Body, S3Request, S3Result};

use crate::handlers::call::Redirects;

/// What stands for the name of the file.
const NAME: &[u8] = b"${filename}";

/// The most bytes before the file, as in AWS together with their headers.
const MAX_FIELDS: usize = 64 << 10;

fn find(text: &[u8], wanted: &[u8]) -> Option<usize> {
    text.windows(wanted.len()).position(|part| part == wanted)
}

/// The name of the file and where its part begins, if that has arrived.
fn file_in(form: &[u8]) -> Option<(&[u8], usize)> {
    let begins = find(form, b"name=\"file\"")?;
    let line = &form[begins..begins + find(&form[begins..], b"\r\n")?];
    let name = line.get(find(line, b"filename=\"")? + b"filename=\"".len()..)?;
    Some((name.split(|byte| *byte == b'"').next()?, begins))
}

/// The form with the name of the file in its fields.
fn filled(form: &[u8]) -> Option<Vec<u8>> {
    let (name, mut end) = file_in(form)?;
    let name = name.rsplit(|byte| *byte == b'/' || *byte == b'\\').next()?;
    let mut filled = form.to_vec();
    while let Some(at) = find(&filled[..end], NAME) {
        filled.splice(at..at + NAME.len(), name.iter().copied());
        end = end + name.len() - NAME.len();
    }
    Some(filled)
}

/// Puts the name of the file into a form. Other requests stay as they are.
pub(crate) async fn with_file_name(request: Request<Body>) -> Request<Body> {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    let is_form = content_type.is_some_and(|value| value.as_bytes().starts_with(b"multipart/form-data"));
    if request.method() != Method::POST || !is_form {
        return request;
    }
    let (parts, body) = request.into_parts();
    let mut body = StreamingBlob::from(body);
    let mut begun = BytesMut::new();
    let mut failed = None;
    while file_in(&begun).is_none() && begun.len() < MAX_FIELDS {
        match body.next().await {
            Some(Ok(bytes)) => begun.extend_from_slice(&bytes),
            Some(Err(failure)) => {
                failed = Some(Err(failure));
                break;
            }
            None => break,
        }
    }
    let begun = filled(&begun).map_or_else(|| begun.freeze(), Bytes::from);
    let whole = stream::iter([Ok(begun)]).chain(stream::iter(failed)).chain(body);
    let body = StreamingBlob::wrap(whole.map(|bytes| bytes.map_err(std::io::Error::other)));
    Request::from_parts(parts, body.into())
}

/// Sees forms before they are carried out.
pub(crate) struct Forms;

#[async_trait::async_trait]
impl S3Access for Forms {
    async fn post_object(&self, request: &mut S3Request<PostObjectInput>) -> S3Result<()> {
        if request.input.success_action_redirect.is_some() {
            request.extensions.insert(Redirects);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_has_the_name_of_the_file() {
        let form = |key: &str| {
            format!(
                "--x\r\nname=\"key\"\r\n\r\n{key}\r\n--x\r\nname=\"file\"; filename=\"C:\\b.txt\"\r\n\r\n${{filename}}"
            )
        };
        assert_eq!(
            filled(form("a/${filename}").as_bytes()),
            Some(form("a/b.txt").into_bytes())
        );
        assert_eq!(filled(form("a").as_bytes()), Some(form("a").into_bytes()));
        assert_eq!(filled(b"name=\"file\"; filena"), None);
    }
}
