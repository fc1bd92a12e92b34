//! Matches text against the patterns in a policy, which can contain the wildcards `*` and `?` and variables such as
//! `${aws:username}`.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Token {
    Char(char),
    One,
    Any,
    /// The variable for the user's name. The name is matched literally, without wildcards.
    User,
}

/// A parsed pattern: a sequence of literal characters, wildcards and variables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pattern(Vec<Token>);

/// Selects which special syntax is recognized when a pattern is parsed.
#[derive(Debug, Clone, Copy)]
pub struct Syntax {
    /// Whether `*` and `?` are wildcards.
    pub wildcards: bool,
    /// Whether `${...}` is a variable. Policies of version 2008-10-17 do not support variables.
    pub variables: bool,
}

impl Pattern {
    /// Parses a pattern.
    ///
    /// # Errors
    /// Fails if `text` contains an unknown or unterminated variable.
    pub fn new(mut text: &str, syntax: Syntax) -> Result<Self, String> {
        let mut tokens = Vec::new();
        while let Some(first) = text.chars().next() {
            if let Some(rest) = text.strip_prefix("${").filter(|_| syntax.variables) {
                let (name, rest) = rest.split_once('}').ok_or("a variable has no end")?;
                tokens.push(match name.to_ascii_lowercase().as_str() {
                    "*" => Token::Char('*'),
                    "?" => Token::Char('?'),
                    "$" => Token::Char('$'),
                    "aws:username" | "aws:userid" => Token::User,
                    _ => return Err(format!("MinFS does not know the variable ${{{name}}}")),
                });
                text = rest;
                continue;
            }
            tokens.push(match first {
                '*' if syntax.wildcards => Token::Any,
                '?' if syntax.wildcards => Token::One,
                plain => Token::Char(plain),
            });
            text = &text[first.len_utf8()..];
        }
        Ok(Self(tokens))
    }

    /// Returns whether the pattern is plain text, without wildcards and variables.
    pub fn is_fixed(&self) -> bool {
        self.0.iter().all(|token| matches!(token, Token::Char(_)))
    }

    /// Returns whether the pattern matches some text that begins with `prefix`.
    pub(crate) fn may_match_below(&self, mut prefix: &str, user: Option<&str>) -> bool {
        for token in &self.0 {
            let rest = match token {
                _ if prefix.is_empty() => return true,
                Token::Any => return true,
                Token::Char(wanted) => prefix.strip_prefix(*wanted),
                Token::One => prefix.strip_prefix(|_| true),
                Token::User if user.is_some_and(|user| user.starts_with(prefix)) => return true,
                Token::User => user.and_then(|user| prefix.strip_prefix(user)),
            };
            let Some(rest) = rest else { return false };
            prefix = rest;
        }
        prefix.is_empty()
    }

    /// Returns whether the pattern certainly matches every text that begins with `prefix`.
    pub(crate) fn matches_all_below(&self, prefix: &str, user: Option<&str>) -> bool {
        self.0.last() == Some(&Token::Any) && self.matches(prefix, user)
    }

    /// Returns whether the pattern matches all of `text`. If `user` is `None`, a pattern that contains the user
    /// variable matches nothing.
    pub fn matches(&self, text: &str, user: Option<&str>) -> bool {
        // `again` is the backtracking point: after a mismatch, the last `*` consumes one more character, and matching
        // resumes there.
        let mut tokens = &self.0[..];
        let mut text = text;
        let mut again = None;
        loop {
            let rest = match tokens.first() {
                None if text.is_empty() => return true,
                None => None,
                Some(Token::Any) if tokens.len() == 1 => return true,
                Some(Token::Any) => {
                    again = Some((&tokens[1..], text));
                    Some(text)
                }
                Some(Token::Char(wanted)) => text.strip_prefix(*wanted),
                Some(Token::One) => text.strip_prefix(|_| true),
                Some(Token::User) => user.and_then(|user| text.strip_prefix(user)),
            };
            (tokens, text) = match rest {
                Some(rest) => (&tokens[1..], rest),
                None => {
                    again = again.and_then(|(tokens, text)| Some((tokens, text.strip_prefix(|_| true)?)));
                    match again {
                        Some(again) => again,
                        None => return false,
                    }
                }
            };
        }
    }
}
