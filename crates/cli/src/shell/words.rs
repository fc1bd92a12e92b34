//! Splits a line into words with the quoting rules of other shells, but without variables, patterns and
//! operators.
//!
//! Blanks separate words. A backslash escapes the next character. Single quotes keep everything between them;
//! in double quotes a backslash escapes only `"` and `\\`. A `#` at the beginning of a word starts a comment.

/// One word of a line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Word {
    /// The byte offset in the line at which the word begins, including any opening quote.
    pub(super) start: usize,
    /// The word without quotes.
    pub(super) text: String,
}

/// The result of splitting a line.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Line {
    pub(super) words: Vec<Word>,
    /// Whether the line ends inside the last word.
    pub(super) last_is_open: bool,
    /// The quote or backslash that is still open at the end of the line.
    pub(super) unclosed: Option<char>,
}

pub(super) fn split(line: &str) -> Line {
    let mut split = Line::default();
    let mut quote: Option<char> = None;
    let mut characters = line.char_indices().peekable();
    while let Some((at, c)) = characters.next() {
        if quote.is_none() && c.is_whitespace() {
            split.last_is_open = false;
            continue;
        }
        if !split.last_is_open {
            if c == '#' {
                return split;
            }
            split.words.push(Word {
                start: at,
                text: String::new(),
            });
            split.last_is_open = true;
        }
        let Some(word) = split.words.last_mut() else {
            continue;
        };
        match (quote, c) {
            (Some(open), c) if c == open => quote = None,
            (None, '\'' | '"') => quote = Some(c),
            (None | Some('"'), '\\') => {
                let special = |next: char| quote.is_none() || next == '"' || next == '\\';
                match characters.peek().copied() {
                    Some((_, next)) if special(next) => {
                        word.text.push(next);
                        characters.next();
                    }
                    Some(_) => word.text.push(c),
                    None => split.unclosed = Some(c),
                }
            }
            (_, c) => word.text.push(c),
        }
    }
    split.unclosed = quote.or(split.unclosed);
    split
}

/// Quotes `text` so that the shell reads it as one word. `begun` is the quote that the user has typed
/// already.
pub(super) fn quoted(text: &str, begun: Option<char>) -> String {
    let special = |c: char| c.is_whitespace() || "'\"\\".contains(c);
    match begun {
        Some('\'') if !text.contains('\'') => format!("'{text}"),
        Some('"') => {
            let escaped = text.replace('\\', "\\\\").replace('"', "\\\"");
            format!("\"{escaped}")
        }
        _ => {
            let mut quoted = String::with_capacity(text.len());
            for (at, c) in text.char_indices() {
                if special(c) || (at == 0 && c == '#') {
                    quoted.push('\\');
                }
                quoted.push(c);
            }
            quoted
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn words(line: &str) -> Vec<String> {
        split(line).words.into_iter().map(|word| word.text).collect()
    }

    #[test]
    fn words_are_quoted_as_in_other_shells() {
        assert_eq!(words("  put a\\ b  /x\t"), ["put", "a b", "/x"]);
        assert_eq!(words(r#"'a "b' "c 'd" e'f'"g""#), [r#"a "b"#, "c 'd", "efg"]);
        assert_eq!(words(r#""a\"b\\c\d" 'a\b'"#), [r#"a"b\c\d"#, r"a\b"]);
        assert_eq!(words("ls '' \"\""), ["ls", "", ""]);
        assert_eq!(words("ls a#b # the rest"), ["ls", "a#b"]);
        assert_eq!(words("# nothing"), [""; 0]);
        assert_eq!(words(" "), [""; 0]);
    }

    #[test]
    fn an_unclosed_quote_is_reported() {
        assert_eq!(split("ls 'a b").unclosed, Some('\''));
        assert_eq!(split("ls \"a").unclosed, Some('"'));
        assert_eq!(split("ls a\\").unclosed, Some('\\'));
        assert_eq!(split("ls 'a'").unclosed, None);
        assert!(split("ls").last_is_open && split("ls a").last_is_open);
        assert!(!split("ls ").last_is_open && !split("").last_is_open);
        let starts: Vec<usize> = split("ls 'ü x' y").words.iter().map(|word| word.start).collect();
        assert_eq!(starts, [0, 3, 10]);
    }

    proptest! {
        #[test]
        fn a_quoted_word_is_read_back(text in "\\PC{1,12}|[ '\"\\\\#a]{1,8}") {
            let line = quoted(&text, None);
            prop_assert_eq!(words(&line), [text.clone()]);
            for quote in ['"', '\''] {
                let mut line = quoted(&text, Some(quote));
                if line.starts_with(quote) {
                    line.push(quote);
                }
                prop_assert_eq!(words(&line), [text.clone()]);
            }
        }
    }
}
