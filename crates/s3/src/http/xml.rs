//! Validates the XML body of a request before s3s parses it, and corrects the XML of a response after s3s has written
//! it.
//!
//! s3s skips some unknown elements, all CDATA sections and text between elements, and it reads `1.5` as 1. In a
//! lifecycle rule, each of these mistakes could delete objects that the user wanted to keep.

use quick_xml::Reader;
use quick_xml::escape::{partial_escape, unescape};
use quick_xml::events::Event;
use s3s::{Body, S3Error, S3Result, s3_error};

use crate::handlers::fields::is_forbidden_in_xml;

/// The maximum size of an XML body in bytes. 1,000 keys of 1,024 bytes fit, even if each byte is escaped.
pub(crate) const MAX_BYTES: usize = 8 << 20;

/// The maximum number of elements directly below the root. This equals the maximum number of parts in a multipart
/// upload.
const MAX_ENTRIES: usize = 10_000;

/// The maximum total number of elements. Each part of a multipart upload needs up to eight. The depth needs no limit,
/// because an operation accepts only known elements.
const MAX_ELEMENTS: usize = 100_000;

/// The maximum size of a start tag with its attributes, in bytes. `MAX_TEXT` limits the text of an element.
const MAX_TAG: usize = 1024;
const MAX_TEXT: usize = 16 << 10;

/// Returns the number of bytes to reserve for a body of this length: enough for its copies, and for the structs parsed
/// from it.
pub(crate) fn memory_for(length: usize) -> usize {
    4 * length + (64 * length).min(8 << 20)
}

fn malformed(why: impl std::fmt::Display) -> S3Error {
    // Truncate the reason, because it may quote the body.
    s3_error!(MalformedXML, "the XML is not valid: {:.300}", why.to_string())
}

fn check_limit(found: usize, most: usize, what: &str) -> S3Result<()> {
    if found > most {
        return Err(malformed(format!("it has more than {most} {what}")));
    }
    Ok(())
}

/// Escapes carriage returns in a response, and replaces the characters that XML 1.0 forbids in the elements that we add.
/// A parser would read a carriage return as a line feed, and would reject the whole response because of one forbidden
/// character.
pub(crate) fn make_well_formed(answer: &mut Body) {
    let may_need_it = |bytes: &bytes::Bytes| bytes.iter().any(|byte| *byte < b' ' || *byte == 0xef);
    if let Some(bytes) = answer.bytes().filter(may_need_it) {
        let text = String::from_utf8_lossy(&bytes).replace(is_forbidden_in_xml, "\u{fffd}");
        *answer = text.replace('\r', "&#13;").into();
    }
}

/// Removes the quotes that s3s writes around the ETag. The response to `GetObjectAttributes` must not have them.
pub(crate) fn unquote_etag(answer: &mut Body) {
    let bytes = answer.bytes().unwrap_or_default();
    *answer = String::from_utf8_lossy(&bytes)
        .replace("<ETag>\"", "<ETag>")
        .replace("\"</ETag>", "</ETag>")
        .into();
}

/// Rewrites an XML document so that it contains only elements and plain text, without CDATA sections or comments.
/// `elements` lists the accepted elements (see `Operation::elements`).
///
/// # Errors
/// Fails with `NotImplemented` if the document contains any other element, and with `MalformedXML` if it is invalid or
/// too large.
pub(crate) fn plain_xml(body: &[u8], elements: &[&str]) -> S3Result<String> {
    let mut reader = Reader::from_str(std::str::from_utf8(body).map_err(malformed)?);
    reader.config_mut().expand_empty_elements = true;
    let mut plain = String::new();
    let mut text = String::new();
    // The names of the XML elements that have started but not yet ended, beginning with the root.
    let mut open: Vec<String> = Vec::new();
    let mut entries = 0;
    let mut all = 0;
    loop {
        check_limit(text.len(), MAX_TEXT, "bytes of text in one element")?;
        check_limit(plain.len(), MAX_BYTES, "bytes")?;
        match reader.read_event().map_err(malformed)? {
            Event::Start(start) => {
                (entries, all) = (entries + usize::from(open.len() == 1), all + 1);
                check_limit(entries, MAX_ENTRIES, "elements in its root")?;
                check_limit(all, MAX_ELEMENTS, "elements")?;
                check_limit(start.len(), MAX_TAG, "bytes in one tag")?;
                check_no_text(&std::mem::take(&mut text), &open)?;
                let name = start.name().as_ref().to_owned();
                if name.is_empty() || name.contains('/') {
                    return Err(malformed(format!("<{name}> is not an element")));
                }
                open.push(name);
                entry_of(&open, elements)?;
                plain.extend(["<", &*start, ">"]);
            }
            Event::End(_) => {
                let text = std::mem::take(&mut text);
                match entry_of(&open, elements)? {
                    Some(entry) => {
                        plain.push_str(&partial_escape(checked_text(&text, entry)?).replace('\r', "&#13;"))
                    }
                    None => check_no_text(&text, &open)?,
                }
                plain.extend(["</", &open.pop().unwrap_or_default(), ">"]);
            }
            Event::Text(part) => text.push_str(&part),
            Event::CData(part) => text.push_str(&part),
            Event::GeneralRef(name) => {
                let reference = format!("&{};", &*name);
                text.push_str(&unescape(&reference).map_err(malformed)?);
            }
            Event::Comment(_) | Event::Decl(_) | Event::PI(_) | Event::DocType(_) | Event::Empty(_) => (),
            Event::Eof => return check_no_text(&text, &open).map(|()| plain),
        }
    }
}

/// Returns the entry in `elements` for the innermost open element. Returns `None` if that element is a container, which
/// may have child elements but no text.
fn entry_of<'e>(open: &[String], elements: &[&'e str]) -> S3Result<Option<&'e str>> {
    let path = open.get(1..).unwrap_or_default().join("/");
    if path.is_empty() {
        return Ok(None);
    }
    for entry in elements {
        match entry.strip_prefix(path.as_str()).map(|rest| rest.chars().next()) {
            Some(Some('/')) => return Ok(None),
            Some(None | Some('#' | '=')) => return Ok(Some(entry)),
            Some(Some(_)) | None => (),
        }
    }
    Err(s3_error!(
        NotImplemented,
        "MinFS does not implement the element {}",
        open.join("/")
    ))
}

fn check_no_text(text: &str, open: &[String]) -> S3Result<()> {
    if !text.trim().is_empty() {
        return Err(malformed(format!(
            "text between the elements of /{}",
            open.join("/")
        )));
    }
    Ok(())
}

/// Validates the text of an element against its `entry`, which may require an integer or one specific value.
fn checked_text<'t>(text: &'t str, entry: &str) -> S3Result<&'t str> {
    if let Some(path) = entry.strip_suffix('#') {
        let number = text.trim().parse::<i64>().map(|_| text.trim());
        return number.map_err(|_| malformed(format!("{path} is not an integer")));
    }
    match entry.split_once('=') {
        Some((path, only)) if text != only => Err(s3_error!(
            NotImplemented,
            "MinFS implements {path} only as {only}"
        )),
        Some(_) | None => Ok(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plain(inner: &str) -> Result<String, String> {
        let body = format!("<?xml version=\"1.0\"?>\n<R a=\"b\">{inner}</R>\n");
        let plain = plain_xml(body.as_bytes(), &["A/Text", "A/Number#", "Switch=Off"]);
        let plain = plain.map_err(|refused| refused.code().as_str().to_owned())?;
        Ok(plain.replace("<R a=\"b\">", "").replace("</R>", ""))
    }

    #[test]
    fn all_forms_of_text_become_plain_text() {
        assert_eq!(
            plain("<A> <Text> <![CDATA[a<]]><!-- no -->&#x1F600;&amp;</Text><Number> 7 </Number></A><A/>")
                .unwrap(),
            "<A><Text> a&lt;😀&amp;</Text><Number>7</Number></A><A></A>"
        );
    }

    #[test]
    fn each_limit_holds_exactly() {
        type Make = fn(usize) -> String;
        let bodies: [(usize, Make); 4] = [
            (MAX_ENTRIES, |count| "<A/>".repeat(count)),
            (MAX_ELEMENTS, |count| {
                format!("<A>{}</A>", "<Text/>".repeat(count - 2))
            }),
            (MAX_TAG, |length| format!("<A b='{}'/>", "c".repeat(length - 6))),
            (MAX_TEXT, |length| {
                format!("<A><Text>&lt;{}</Text></A>", "c".repeat(length - 1))
            }),
        ];
        for (most, body) in bodies {
            assert!(plain(&body(most)).is_ok(), "{most}");
            assert_eq!(plain(&body(most + 1)).unwrap_err(), "MalformedXML", "{most}");
        }
        assert_eq!(plain(&"<A>".repeat(100_000)).unwrap_err(), "NotImplemented");
    }

    #[test]
    fn an_answer_has_only_characters_of_xml() {
        let mut answer = Body::from("<K>a\r\n\t\u{1}\u{ffff}\u{ff21}</K>".to_owned());
        make_well_formed(&mut answer);
        assert_eq!(
            answer.bytes().unwrap(),
            "<K>a&#13;\n\t\u{fffd}\u{fffd}\u{ff21}</K>"
        );
    }

    #[test]
    fn nothing_is_skipped() {
        for (inner, code) in [
            ("<B/>", "NotImplemented"),
            ("<A><Tex/></A>", "NotImplemented"),
            ("<A><Text><Text/></Text></A>", "NotImplemented"),
            ("<Switch>On</Switch>", "NotImplemented"),
            ("<A>logs/</A>", "MalformedXML"),
            ("<A>logs/<Text/></A>", "MalformedXML"),
            ("<A><Number>1e3</Number></A>", "MalformedXML"),
            ("<A><Text>&unknown;</Text></A>", "MalformedXML"),
            ("<A>", "MalformedXML"),
        ] {
            assert_eq!(plain(inner).unwrap_err(), code, "{inner}");
        }
    }
}
