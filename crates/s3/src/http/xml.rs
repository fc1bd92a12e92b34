//! Checks the XML body of a request before s3s reads it.
//!
//! s3s skips some unknown elements, all CDATA sections and text between elements, and it reads `1.5` as 1. In a lifecycle
//! rule, each of these would delete objects that nobody meant.

use quick_xml::Reader;
use quick_xml::escape::{escape, unescape};
use quick_xml::events::Event;
use s3s::{S3Error, S3Result, s3_error};

fn malformed(why: impl std::fmt::Display) -> S3Error {
    s3_error!(MalformedXML, "the XML is not valid: {why}")
}

/// The same document with only elements and plain text, if it has only these `elements` (see `Operation::elements`).
///
/// # Errors
/// `NotImplemented` for other elements, `MalformedXML`.
pub(crate) fn plain_xml(body: &[u8], elements: &[&str]) -> S3Result<String> {
    let mut reader = Reader::from_str(std::str::from_utf8(body).map_err(malformed)?);
    reader.config_mut().expand_empty_elements = true;
    let (mut plain, mut text) = (String::new(), String::new());
    // The open elements, the root first.
    let mut open: Vec<String> = Vec::new();
    loop {
        match reader.read_event().map_err(malformed)? {
            Event::Start(start) => {
                check_no_text(&std::mem::take(&mut text), &open)?;
                let name = String::from_utf8_lossy(start.name().as_ref()).into_owned();
                if name.is_empty() || name.contains('/') {
                    return Err(malformed(format!("<{name}> is not an element")));
                }
                open.push(name);
                entry_of(&open, elements)?;
                plain.extend(["<", &String::from_utf8_lossy(&start), ">"]);
            }
            Event::End(_) => {
                let text = std::mem::take(&mut text);
                match entry_of(&open, elements)? {
                    Some(entry) => plain.push_str(&escape(checked_text(&text, entry)?)),
                    None => check_no_text(&text, &open)?,
                }
                plain.extend(["</", &open.pop().unwrap_or_default(), ">"]);
            }
            Event::Text(part) => text.push_str(&part.decode().map_err(malformed)?),
            Event::CData(part) => text.push_str(&part.decode().map_err(malformed)?),
            Event::GeneralRef(name) => {
                let reference = format!("&{};", name.decode().map_err(malformed)?);
                text.push_str(&unescape(&reference).map_err(malformed)?);
            }
            Event::Comment(_) | Event::Decl(_) | Event::PI(_) | Event::DocType(_) | Event::Empty(_) => (),
            Event::Eof => return check_no_text(&text, &open).map(|()| plain),
        }
    }
}

/// The entry of the innermost open element. `None`: it has other elements, and no text.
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
    match text.trim().is_empty() {
        true => Ok(()),
        false => Err(malformed(format!(
            "text between the elements of /{}",
            open.join("/")
        ))),
    }
}

/// The text of an element, if its entry allows it.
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
