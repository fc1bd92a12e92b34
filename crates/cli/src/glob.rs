//! Patterns in cluster paths: `*`, `?`, `[a-z]` and `[!a-z]`, in every part of a path.
//!
//! The rules are those of shells: a pattern does not match a dot at the beginning of a name, a backslash makes the
//! next character an ordinary one, and a pattern that matches nothing stands for itself. One rule is added: if a path
//! exists exactly as it is written, it is not a pattern. So a name with a star can be given to every command.

use minfs_client::{Client, Error, Kind, Reason};

use super::Failure;
use super::output::join;

/// Replaces each pattern by the paths that match it, in byte order.
pub(super) async fn expand(client: &Client, paths: &[String]) -> Result<Vec<String>, Failure> {
    let mut expanded = Vec::new();
    // The command reads what matches. The other names that are listed here are of no interest.
    let client = &client.on_stand_in(|_, _| ());
    for path in paths {
        match matches(client, path).await? {
            found if found.is_empty() => expanded.push(path.clone()),
            found => expanded.extend(found),
        }
    }
    Ok(expanded)
}

async fn matches(client: &Client, path: &str) -> Result<Vec<String>, Error> {
    if !path.contains(['*', '?', '[']) || exists(client, path).await? {
        return Ok(Vec::new());
    }
    let directory_meant = path.ends_with('/');
    let mut found = vec!["/".to_owned()];
    let mut parts = path.split('/').filter(|part| !part.is_empty()).peekable();
    while let Some(part) = parts.next() {
        let pattern = Pattern::parse(part);
        let inner = directory_meant || parts.peek().is_some();
        let mut next = Vec::new();
        for directory in found {
            match pattern.literal() {
                Some(name) => {
                    let path = join(&directory, &name);
                    // Between patterns, only the next listing tells whether it exists.
                    if parts.peek().is_some() || exists(client, &path).await? {
                        next.push(path);
                    }
                }
                None => next.extend(children(client, &directory, &pattern, inner).await?),
            }
        }
        found = next;
    }
    if directory_meant {
        found.iter_mut().for_each(|path| path.push('/'));
    }
    Ok(found)
}

/// Whether the error says that nothing is at a path. That a moment has expired does not say so.
pub(super) fn leads_nowhere(error: &Error) -> bool {
    matches!(
        error.reason(),
        Some(Reason::NotFound | Reason::ParentNotFound | Reason::NotADirectory | Reason::TooManyLinks)
    )
}

async fn exists(client: &Client, path: &str) -> Result<bool, Error> {
    match client.stat_link(path).await {
        Ok(_) => Ok(true),
        Err(error) if leads_nowhere(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// The paths in a directory that match. With `inner`, only what can be a directory.
async fn children(
    client: &Client,
    directory: &str,
    pattern: &Pattern,
    inner: bool,
) -> Result<Vec<String>, Error> {
    let mut pages = client.pages(directory, &pattern.prefix())?;
    let mut found = Vec::new();
    loop {
        let nodes = match pages.next().await {
            Ok(Some(nodes)) => nodes,
            Ok(None) => return Ok(found),
            Err(error) if leads_nowhere(&error) => return Ok(found),
            Err(error) => return Err(error),
        };
        let fits = nodes
            .iter()
            .filter(|node| (!inner || node.kind() != Kind::File) && pattern.matches(&node.name));
        found.extend(fits.map(|node| join(directory, &node.name)));
    }
}

/// A part of a pattern.
#[derive(Debug, PartialEq)]
enum Token {
    Character(char),
    /// `?`
    Any,
    /// `*`
    AnyNumber,
    /// `[a-z]`, or with `!` any other character.
    Set {
        negated: bool,
        ranges: Vec<(char, char)>,
    },
}

/// A pattern for one part of a path.
struct Pattern(Vec<Token>);

impl Pattern {
    fn parse(text: &str) -> Self {
        let mut tokens = Vec::new();
        let mut rest = text.chars();
        while let Some(c) = rest.next() {
            tokens.push(match c {
                '*' => Token::AnyNumber,
                '?' => Token::Any,
                '\\' => Token::Character(rest.next().unwrap_or(c)),
                '[' => match set(rest.as_str()) {
                    Some((set, behind)) => {
                        rest = behind.chars();
                        set
                    }
                    None => Token::Character(c),
                },
                c => Token::Character(c),
            });
        }
        Pattern(tokens)
    }

    /// The name, if the pattern matches only one.
    fn literal(&self) -> Option<String> {
        let characters = self.0.iter().map(|token| match token {
            Token::Character(c) => Some(*c),
            Token::Any | Token::AnyNumber | Token::Set { .. } => None,
        });
        characters.collect()
    }

    /// The characters with which all matching names begin.
    fn prefix(&self) -> String {
        let characters = self.0.iter().map_while(|token| match token {
            Token::Character(c) => Some(*c),
            Token::Any | Token::AnyNumber | Token::Set { .. } => None,
        });
        characters.collect()
    }

    fn matches(&self, name: &str) -> bool {
        if name.starts_with('.') && self.0.first() != Some(&Token::Character('.')) {
            return false;
        }
        let name: Vec<char> = name.chars().collect();
        let (mut token, mut at) = (0, 0);
        // Where to go on if the last `*` takes one character more.
        let mut again: Option<(usize, usize)> = None;
        while at < name.len() {
            match self.0.get(token) {
                Some(Token::AnyNumber) => {
                    again = Some((token + 1, at + 1));
                    token += 1;
                }
                Some(one) if one.fits(name[at]) => (token, at) = (token + 1, at + 1),
                _ => match again {
                    Some((after, next)) => {
                        (token, at) = (after, next);
                        again = Some((after, next + 1));
                    }
                    None => return false,
                },
            }
        }
        self.0[token..].iter().all(|token| *token == Token::AnyNumber)
    }
}

impl Token {
    fn fits(&self, c: char) -> bool {
        match self {
            Token::Character(wanted) => *wanted == c,
            Token::Any => true,
            Token::AnyNumber => false,
            Token::Set { negated, ranges } => {
                ranges.iter().any(|(first, last)| (*first..=*last).contains(&c)) != *negated
            }
        }
    }
}

/// Reads a set behind its `[`. Returns it and the rest; `None` if it does not end.
fn set(text: &str) -> Option<(Token, &str)> {
    let negated = text.starts_with(['!', '^']);
    let text = &text[usize::from(negated)..];
    // A `]` at the beginning belongs to the set.
    let first = text.chars().next()?.len_utf8();
    let end = first + text[first..].find(']')?;
    let characters: Vec<char> = text[..end].chars().collect();
    let mut ranges = Vec::new();
    let mut at = 0;
    while at < characters.len() {
        let last = match characters.get(at + 1..at + 3) {
            Some(['-', last]) => *last,
            _ => characters[at],
        };
        ranges.push((characters[at], last));
        at += if last == characters[at] { 1 } else { 3 };
    }
    Some((Token::Set { negated, ranges }, &text[end + 1..]))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn patterns_match_as_in_shells() {
        for (pattern, matching, others) in [
            (
                "*.gz",
                &["a.gz", "a.b.gz", "ü.gz"][..],
                &["a.gzip", ".gz", ".a.gz", "gz"][..],
            ),
            ("a?c", &["abc", "aüc"], &["ac", "abbc"]),
            ("[a-cx]*", &["a", "bb", "x1"], &["d", "-"]),
            ("[!a-c]", &["d", "-"], &["a", "dd"]),
            ("[]-]", &["]", "-"], &["a"]),
            ("a[b", &["a[b"], &["ab"]),
            (r"\*\?", &["*?"], &["ab"]),
            ("*a*b*", &["ab", "xaxbx", "aab"], &["ba", "a"]),
            (".*", &[".a"], &["a"]),
            ("*", &["a"], &[".a"]),
        ] {
            let parsed = Pattern::parse(pattern);
            for name in matching {
                assert!(parsed.matches(name), "{pattern} {name}");
            }
            for name in others {
                assert!(!parsed.matches(name), "{pattern} {name}");
            }
        }
        assert_eq!(Pattern::parse(r"a\*b").literal().as_deref(), Some("a*b"));
        assert_eq!(Pattern::parse("ab*c").prefix(), "ab");
    }

    proptest! {
        #[test]
        fn a_name_matches_itself_and_a_star(name in "[a-c*?\\[\\]\\\\-]{1,8}", cut in 0usize..8) {
            let escaped: String = name.chars().flat_map(|c| ['\\', c]).collect();
            prop_assert!(Pattern::parse(&escaped).matches(&name));
            let cut = cut.min(name.len()) * 2;
            let pattern = format!("{}*{}", &escaped[..cut], &escaped[cut..]);
            prop_assert!(Pattern::parse(&pattern).matches(&name));
        }
    }
}
