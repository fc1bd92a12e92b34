//! Translates wildcard patterns to regular expressions. Patterns may contain `*`, `?`, `[a-z]`, `[!a-z]`, `[[:digit:]]`
//! and backslash escapes. These wildcards do not match a slash.

use globset::GlobBuilder;
use regex::Regex;

/// The characters that have a meaning in a pattern, beside the backslash.
pub(crate) const WILDCARDS: [char; 3] = ['*', '?', '['];

/// The regular expression for a pattern, without anchors. `**` becomes `double_star`.
///
/// # Errors
/// Returns a message for the user if the pattern is invalid.
pub(crate) fn translate(pattern: &str, double_star: &str) -> Result<String, String> {
    let mut pieces = Vec::new();
    for piece in pieces_of(pattern) {
        let mut builder = GlobBuilder::new(&piece);
        let glob = builder.literal_separator(true).allow_unclosed_class(true).build();
        let glob = glob.map_err(|error| format!("`{pattern}` is no pattern: {}", error.kind()))?;
        let regex = glob.regex().trim_start_matches("(?-u)^");
        pieces.push(with_characters(regex.strip_suffix('$').unwrap_or(regex)));
    }
    Ok(pieces.join(double_star))
}

/// Compiles `regex` so that it must match the entire text.
///
/// # Errors
/// Returns a message for the user if the expression cannot be compiled.
pub(crate) fn whole(regex: &str) -> Result<Regex, String> {
    Regex::new(&format!("(?s)^(?:{regex})$"))
        .map_err(|_| "the pattern is too long, or matches nothing".to_owned())
}

/// Splits a pattern at each `**`. Also escapes braces and a trailing backslash, which are special to the globset crate
/// but literal in MinFS patterns.
fn pieces_of(mut rest: &str) -> Vec<String> {
    let mut pieces = Vec::new();
    let mut piece = String::new();
    while let Some(first) = rest.chars().next() {
        let behind = &rest[first.len_utf8()..];
        let length = match first {
            '*' if behind.starts_with('*') => {
                pieces.push(std::mem::take(&mut piece));
                rest = rest.trim_start_matches('*');
                continue;
            }
            '\\' if !behind.is_empty() => behind.chars().next().map_or(0, char::len_utf8),
            '[' => length_of_set(behind).unwrap_or(0),
            _ => 0,
        };
        if length == 0 && "{}[\\".contains(first) {
            piece.push('\\');
        }
        piece.push(first);
        piece.push_str(&behind[..length]);
        rest = &behind[length..];
    }
    pieces.push(piece);
    pieces
}

/// Returns the length in bytes of a character class, given the text after its `[`, or `None` if the class is not
/// closed. A `]` in the first position is a member of the class.
fn length_of_set(text: &str) -> Option<usize> {
    let members = text.strip_prefix(['!', '^']).unwrap_or(text);
    let first = members.chars().next()?.len_utf8();
    Some(text.len() - members.len() + first + members[first..].find(']')? + 1)
}

/// Converts the `\xNN` byte escapes in a regular expression from the globset crate back into characters. globset
/// matches single bytes, so `?` would otherwise not match `ü`.
fn with_characters(regex: &str) -> String {
    let mut bytes = Vec::new();
    let mut rest = regex.as_bytes();
    while let [first, behind @ ..] = rest {
        rest = match (first, behind) {
            (b'\\', [b'x', high, low, behind @ ..]) => {
                bytes.extend(u8::from_str_radix(&String::from_utf8_lossy(&[*high, *low]), 16));
                behind
            }
            (b'\\', [escaped, behind @ ..]) => {
                bytes.extend([*first, *escaped]);
                behind
            }
            _ => {
                bytes.push(*first);
                behind
            }
        };
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
