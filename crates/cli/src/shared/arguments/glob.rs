//! Expands the wildcards `*`, `?`, `[a-z]` and `[!a-z]` in any component of a cluster path.
//!
//! The rules are as in a Unix shell: a wildcard does not match a leading dot, a backslash escapes the next character,
//! and a pattern without matches is kept as a literal path. There is one additional rule: a path that exists exactly as
//! written is never treated as a pattern. So every command can address a file that has `*` in its name.

use minfs_client::{Client, Error, Kind, Reason};
use regex::Regex;

use super::pattern::{WILDCARDS, translate, whole};
use crate::shared::failure::Failure;
use crate::shared::terminal::output::join;

/// Replaces each pattern by the paths that match it, in byte order.
pub(crate) async fn expand(client: &Client, paths: &[String]) -> Result<Vec<String>, Failure> {
    let mut expanded = Vec::new();
    // While listing, suppress the warnings about file versions that have expired early from the history. They matter
    // only for the matching files, which the command reads afterwards.
    let client = &client.on_stand_in(|_, _| ());
    for path in paths {
        match matches(client, path).await? {
            found if found.is_empty() => expanded.push(path.clone()),
            found => expanded.extend(found),
        }
    }
    Ok(expanded)
}

pub(crate) async fn expand_or_root(client: &Client, paths: &[String]) -> Result<Vec<String>, Failure> {
    let root = ["/".to_owned()];
    expand(client, if paths.is_empty() { &root } else { paths }).await
}

async fn matches(client: &Client, path: &str) -> Result<Vec<String>, Error> {
    if !path.contains(WILDCARDS) || exists(client, path).await? {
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
                    // Check only the last component. A missing directory in the middle is detected when the next
                    // component is looked up.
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

/// Returns whether `error` means that the path does not exist. An error about expired history does not count.
pub(crate) fn leads_nowhere(error: &Error) -> bool {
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

/// Returns the paths of the entries in `directory` that match `pattern`. If `inner` is set, returns only directories
/// and symbolic links.
async fn children(
    client: &Client,
    directory: &str,
    pattern: &Pattern,
    inner: bool,
) -> Result<Vec<String>, Error> {
    let mut pages = client.pages(directory, &pattern.prefix)?;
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

/// A pattern for one part of a path.
struct Pattern {
    /// The characters with which all matching names begin.
    prefix: String,
    /// Whether the pattern has no wildcards, so that `prefix` is the whole name.
    is_literal: bool,
    /// The compiled pattern, or `None` if the pattern is invalid and matches nothing.
    regex: Option<Regex>,
}

impl Pattern {
    fn parse(text: &str) -> Self {
        let mut prefix = String::new();
        let mut rest = text.chars();
        let is_literal = loop {
            match rest.next() {
                None => break true,
                Some(c) if WILDCARDS.contains(&c) => break false,
                Some('\\') => prefix.push(rest.next().unwrap_or('\\')),
                Some(c) => prefix.push(c),
            }
        };
        Self {
            prefix,
            is_literal,
            regex: translate(text, "[^/]*").and_then(|regex| whole(&regex)).ok(),
        }
    }

    /// Returns the unescaped name if the pattern has no wildcards.
    fn literal(&self) -> Option<String> {
        self.is_literal.then(|| self.prefix.clone())
    }

    fn matches(&self, name: &str) -> bool {
        let is_hidden = name.starts_with('.') && !self.prefix.starts_with('.');
        !is_hidden && self.regex.as_ref().is_some_and(|regex| regex.is_match(name))
    }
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
            ("[ä-ü]", &["ö"], &["o", "öö"]),
            ("{a,b}*", &["{a,b}c"], &["ac"]),
            ("[{]**", &["{", "{a\nb"], &["\\"]),
            (r"*\\xc3\", &[r"\xc3\"], &["xc3"]),
            ("[z-a]", &[], &["a", "z"]),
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
        assert_eq!(Pattern::parse("ab*c").prefix, "ab");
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
