//! Parses YAML, and records the line of each field for error messages.

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_saphyr::NonFiniteFloatPolicy;
use serde_saphyr::granit_parser::{Event, Parser};

use super::{Untyped, spaces};

/// The number of keys, values and brackets that all aliases of a document may stand for. That is enough for ten thousand
/// users who share their grants.
const MAX_EXPANDED: usize = 250_000;

/// The most memory for the names of all fields, in bytes. Each name repeats the keys above it, so the names can be far
/// larger than the text. Beyond this limit, errors name no field.
const MAX_FIELD_BYTES: usize = 32 << 20;

/// A YAML text.
#[derive(Debug, Clone, Default)]
pub struct Document {
    text: String,
    /// All fields, in the order in which they appear in the text.
    fields: Vec<Field>,
}

#[derive(Debug, Clone)]
struct Field {
    /// The field's full name, such as `raft.peers[1].id`.
    name: String,
    /// The last key in the field's name, or an empty string for an item of a list.
    key: String,
    /// The line and column at which the field begins, both counted from 1.
    at: (usize, usize),
}

/// A mapping or list whose end the parser has not reached yet. The first value is its full name.
enum Open {
    /// A mapping. The second value is the name of the field whose value comes next, once its key has been read.
    Mapping(String, Option<String>),
    List(String, usize),
}

fn fields_of(text: &str) -> Vec<Field> {
    let mut fields = Vec::new();
    let mut open = Vec::new();
    let mut bytes = 0;
    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        let word = match &event {
            Event::Scalar { value, .. } => value,
            Event::Alias { .. } | Event::MappingStart { .. } | Event::SequenceStart { .. } => "",
            Event::MappingEnd { .. } | Event::SequenceEnd { .. } => {
                open.pop();
                continue;
            }
            _ => continue,
        };
        let mut add = |name: String, key: &str| {
            let key = key.to_owned();
            let at = (span.start.line(), span.start.col() + 1);
            fields.push(Field {
                name: name.clone(),
                key,
                at,
            });
            name
        };
        let name = match open.last_mut() {
            None => String::new(),
            Some(Open::List(list, count)) => {
                *count += 1;
                add(format!("{list}[{}]", *count - 1), "")
            }
            Some(Open::Mapping(mapping, next)) => next.take().unwrap_or_else(|| {
                let point = if mapping.is_empty() { "" } else { "." };
                next.insert(add(format!("{mapping}{point}{word}"), word)).clone()
            }),
        };
        bytes += size_of::<Field>() + name.len();
        if bytes > MAX_FIELD_BYTES {
            return Vec::new();
        }
        match event {
            Event::MappingStart { .. } => open.push(Open::Mapping(name, None)),
            Event::SequenceStart { .. } => open.push(Open::List(name, 0)),
            _ => {}
        }
    }
    fields
}

impl Document {
    /// Finds the fields of `text`. This never fails; syntax errors are reported by [`Document::parse`].
    pub fn new(text: &str) -> Document {
        Document {
            text: text.to_owned(),
            fields: fields_of(text),
        }
    }

    /// Deserializes the document into a `T`. A `String` gets the text as it was typed, also for `NO` or `007`. For a
    /// field without a fixed type, use [`Untyped`], because a [`Value`] would turn those words into false and 7.
    ///
    /// # Errors
    /// The message names the field and the line.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, String> {
        spaces::check(&self.text)?;
        let options = serde_saphyr::options! {
            // A snippet would quote the lines around the error, which may contain a secret.
            with_snippet: false,
            coerce_quoted_scalars: true,
            reject_unsupported_tags: true,
            // `1e999` may be meant as text.
            non_finite_float_policy: NonFiniteFloatPolicy::PassThrough,
            // Allow many aliases per anchor, because many user entries may refer to one anchor. The limits on the total
            // size still apply.
            budget: serde_saphyr::budget! {
                enforce_alias_anchor_ratio: false,
                max_total_scalar_bytes: minfs_input::small_file::MAX_BYTES as usize,
            },
            alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: MAX_EXPANDED },
        };
        serde_saphyr::from_str_with_options(&self.text, options).map_err(|error| {
            let why = error.render_with_formatter(&serde_saphyr::UserMessageFormatter);
            let Some(at) = error
                .location()
                .map(|at| (at.line() as usize, at.column() as usize))
            else {
                return why;
            };
            match self.fields.iter().rfind(|field| field.at <= at) {
                Some(field) => format!("{}: {why}", field.name),
                None => why,
            }
        })
    }

    /// Returns the value of an untyped field of this document, with each word as it was typed.
    pub fn value_of(&self, field: &Untyped) -> Value {
        field.value(&self.text)
    }

    /// Returns the whole document as a value, with each word as it was typed.
    ///
    /// # Errors
    /// Fails as [`Document::parse`] does.
    pub fn value(&self) -> Result<Value, String> {
        self.parse().map(|root| self.value_of(&root))
    }

    /// Returns the line of the field `name`, such as `raft.peers[1].id`. If that field is missing, returns the line of
    /// its nearest ancestor.
    pub fn line(&self, name: &str) -> Option<usize> {
        let above = self.fields.iter().filter(|field| is_within(name, &field.name));
        above.max_by_key(|field| field.name.len()).map(|field| field.at.0)
    }

    /// Appends a line number to the message `why` about the field `name`. If the message mentions a key nested in that
    /// field, the line of that key is used.
    pub fn with_line(&self, name: &str, why: &str) -> String {
        // A message may spell `NoncurrentDays` as `noncurrent_days`.
        let plain = |word: &str| word.to_lowercase().replace('_', "");
        let words = Vec::from_iter(
            why.split(|c: char| c.is_whitespace() || "`\"():,;".contains(c))
                .map(plain),
        );
        let is_named = |field: &&Field| !field.key.is_empty() && words.contains(&plain(&field.key));
        let mut found = name;
        // Descend repeatedly to the first nested key that the message mentions.
        while let Some(below) = self
            .fields
            .iter()
            .filter(is_named)
            .find(|field| field.name != found && is_within(&field.name, found))
        {
            found = &below.name;
        }
        match self.line(found) {
            Some(line) => format!("{why} (line {line})"),
            None => why.to_owned(),
        }
    }
}

/// Returns whether the field `name` is the field `above` or is nested in it.
fn is_within(name: &str, above: &str) -> bool {
    let rest = name.strip_prefix(above);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;

    #[test]
    fn words_stay_as_they_were_typed() {
        let words = "yes NO on Off y True 007 0123 1.10 0x1f 0o7 1e5 1e999 +1 -0 1_000 .inf .NaN 99999999999999999999 \
                     -99999999999999999999 2012-10-17";
        for word in words.split(' ') {
            let typed =
                format!("# ä\nä: &a {word} # b\nb: [{word}, *a]\n{word}: &m {{c: {word}}}\nd: {{<<: *m}}\n");
            let expected = json!({"ä": word, "b": [word, word], word: {"c": word}, "d": {"c": word}});
            for text in [
                typed.clone(),
                format!("\u{feff}{typed}"),
                typed.replace('\n', "\r\n"),
            ] {
                assert_eq!(Document::new(&text).value().as_ref(), Ok(&expected));
            }
            let parsed = Document::new(&format!("{word}: {word}")).parse();
            assert_eq!(parsed, Ok(BTreeMap::from([(word.to_owned(), word.to_owned())])));
        }
        let exact =
            Document::new("[7, -7, true, '7', null, {Null: null, a: }, ~, !!int '7', !!str 7]").value();
        let expected = json!([7, -7, true, "7", "null", {"Null": null, "a": null}, null, 7, "7"]);
        assert_eq!(exact, Ok(expected));
        assert_eq!(Document::new("# nothing\n").value(), Ok(Value::Null));
    }

    #[test]
    fn a_text_field_refuses_a_missing_value() {
        for text in ["prefix: #tmp/", "prefix: ~", "prefix: null"] {
            let why = Document::new(text)
                .parse::<BTreeMap<String, String>>()
                .unwrap_err();
            assert!(why.starts_with("prefix: "), "{why}");
        }
    }

    #[test]
    fn a_field_converts_text_to_what_it_expects() {
        let parsed = Document::new("['7', 0x7, yes, 'no', 1.10, 7, true]").parse();
        assert_eq!(
            parsed,
            Ok((7, 7, true, false, 1.1, "7".to_owned(), "true".to_owned()))
        );
    }

    #[test]
    fn errors_name_the_field_and_the_line() {
        let document = Document::new("users:\n  anna: {uid: [1]}\n  bob:\n    uid: [2, x]\n");
        let parsed = document.parse::<BTreeMap<String, BTreeMap<String, BTreeMap<String, Vec<u32>>>>>();
        let why = parsed.unwrap_err();
        assert!(
            why.starts_with("users.bob.uid[1]: ") && why.contains("line 4"),
            "{why}"
        );
        assert_eq!(
            document.with_line("users.bob", "it is wrong"),
            "it is wrong (line 3)"
        );
        assert_eq!(
            document.with_line("users.bob", "uid: wrong"),
            "uid: wrong (line 4)"
        );
        assert_eq!(document.line("users.anna.missing"), Some(2));
    }

    #[test]
    fn aliases_cannot_multiply_a_small_text() {
        let mut nested = "a0: &a0 [x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..6 {
            nested += &format!(
                "a{level}: &a{level} [{}]\n",
                format!("*a{}, ", level - 1).repeat(9)
            );
        }
        let long = format!("[&a {}{}]", "x".repeat(1 << 20), ", *a".repeat(20));
        for text in [nested, long] {
            assert!(Document::new(&text).value().is_err(), "{text:.40}");
        }
    }

    #[test]
    fn a_long_key_is_not_repeated_for_all_its_items() {
        let text = format!("? {}\n: [{}]", "k".repeat(1 << 16), "x, ".repeat(1 << 16));
        assert!(Document::new(&text).fields.is_empty());
    }

    #[test]
    fn many_entries_can_share_one_anchor() {
        let typed = format!("[&a x{}]", ", *a".repeat(5000));
        assert_eq!(Document::new(&typed).parse::<Vec<String>>().unwrap().len(), 5001);
    }
}
