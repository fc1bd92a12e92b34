//! Values whose type the program does not know in advance, such as the conditions of a bucket policy.
//!
//! Without a type, the parser reads `NO` as false, `007` as 7 and `1.10` as 1.1. So an untyped value keeps only the
//! position of such a word, and takes its spelling from the text.

use std::fmt;

use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_saphyr::Spanned;

/// A field that may hold any YAML. [`Document::value_of`](super::Document::value_of) returns its value.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub struct Untyped(Spanned<Node>);

#[derive(Debug)]
enum Node {
    Null,
    Text(String),
    /// A word that the parser has read as a number or a boolean.
    Converted,
    List(Vec<Untyped>),
    /// A key is `None` if the parser has read it as null, as it does with the operator `Null` of a policy.
    Mapping(Vec<(Spanned<Option<String>>, Untyped)>),
}

impl Untyped {
    /// Returns the value, given the `text` from which it was parsed. A word becomes a boolean or a number only if that
    /// keeps its spelling.
    pub(super) fn value(&self, text: &str) -> Value {
        match &self.0.value {
            Node::Null => Value::Null,
            Node::Text(text) => Value::from(text.as_str()),
            Node::Converted => {
                let word = spelling(&self.0, text);
                let value = word.parse::<bool>().map(Value::from);
                let value = value.or_else(|_| word.parse::<i64>().map(Value::from)).ok();
                value
                    .filter(|value| value.to_string().as_str() == word)
                    .unwrap_or_else(|| Value::from(word))
            }
            Node::List(items) => items.iter().map(|item| item.as_item(text)).collect(),
            Node::Mapping(entries) => entries
                .iter()
                .map(|(key, value)| {
                    let name = key.value.as_deref().unwrap_or_else(|| spelling(key, text));
                    (name, value.value(text))
                })
                .collect(),
        }
    }

    /// Returns the value of an item of a list, where `null` is an ordinary word.
    fn as_item(&self, text: &str) -> Value {
        let word = spelling(&self.0, text);
        if word.eq_ignore_ascii_case("null") {
            return Value::from(word);
        }
        self.value(text)
    }
}

/// Returns a scalar as `text` spells it. The result is empty if the scalar is omitted.
fn spelling<'a, T>(scalar: &Spanned<T>, text: &'a str) -> &'a str {
    let span = scalar.defined.span();
    let start = span.byte_offset().unwrap_or_default() as usize;
    let length = span.byte_len().unwrap_or_default() as usize;
    // A number with a tag may be in quotes: `!!int '7'`.
    text.get(start..start + length)
        .unwrap_or_default()
        .trim_matches(['"', '\''])
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_unit<E: Error>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Node, E> {
        Ok(Node::Text(text.to_owned()))
    }

    fn visit_bool<E: Error>(self, _: bool) -> Result<Node, E> {
        Ok(Node::Converted)
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<Node, E> {
        Ok(Node::Converted)
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<Node, E> {
        Ok(Node::Converted)
    }

    fn visit_i128<E: Error>(self, _: i128) -> Result<Node, E> {
        Ok(Node::Converted)
    }

    fn visit_u128<E: Error>(self, _: u128) -> Result<Node, E> {
        Ok(Node::Converted)
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<Node, E> {
        Ok(Node::Converted)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Node, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element()? {
            items.push(item);
        }
        Ok(Node::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut mapping: A) -> Result<Node, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = mapping.next_entry()? {
            entries.push(entry);
        }
        Ok(Node::Mapping(entries))
    }
}
