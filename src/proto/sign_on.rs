//! Single sign-on: matches the claims of a token against a rule, and recognizes the users and keys that sign-on creates.
//!
//! The MetaServers use these functions while they apply commands, so their results are part of the state's format.

use crate::admin::{Claim, ClaimCondition, Claims, SignOnProvider, SignOnRule, SignOnRules, VerifiedToken};

/// The first two group ids of a user that single sign-on has created: `nogroup`, which owns the user's files, and a
/// marker. The person's id follows in four more groups. These values are stored, so they must not change.
pub const PERSON_GROUPS: [u32; 2] = [65_534, u32::from_be_bytes(*b"oidc")];

/// Stands in place of an audience for the claims that only the provider's `userinfo` endpoint returns.
pub const USERINFO: &str = "";

/// The number of seconds by which a provider's clock may be ahead.
pub const AHEAD: u64 = 60;

/// The id prefix of the stored key (origin) from which a user's temporary keys are derived.
pub const ORIGIN_PREFIX: &str = "SSO";

/// The id prefix of a stored key from which one key without an expiry time is derived.
pub const LASTING_PREFIX: &str = "SSK";

/// The length of the id of both kinds of key.
pub const ORIGIN_LENGTH: usize = 21;

/// The number of characters in a tag, by which a key of release 0.6.0 names a rule or a person.
pub const TAG_LENGTH: usize = 8;

/// The beginning of the id of a recorded sign-in. A key of release 0.6.0 has a small version number in this place.
pub const RECORDED: &str = "99999999";

/// Returns whether `id` names an origin key, which exists only to derive temporary keys from.
pub fn is_origin(id: &str) -> bool {
    id.len() == ORIGIN_LENGTH && id.starts_with(ORIGIN_PREFIX)
}

/// Returns whether `id` names the stored part of a key that a person has created in the console.
pub fn is_lasting_origin(id: &str) -> bool {
    id.len() == ORIGIN_LENGTH && id.starts_with(LASTING_PREFIX)
}

/// Returns the id of the person for whom single sign-on has created a user with these `groups`.
pub fn person_of(groups: &[u32]) -> Option<String> {
    let hash = groups
        .strip_prefix(&PERSON_GROUPS)
        .filter(|hash| hash.len() == 4)?;
    Some(hash.iter().map(|part| format!("{part:08x}")).collect())
}

fn bytes_of(person: &str) -> [u8; 16] {
    u128::from_str_radix(person, 16).unwrap_or(0).to_be_bytes()
}

/// Returns the groups of the user of `person`.
pub fn groups_of(person: &str) -> Vec<u32> {
    let bytes = bytes_of(person);
    let hash = bytes.as_chunks().0.iter().copied().map(u32::from_be_bytes);
    PERSON_GROUPS.into_iter().chain(hash).collect()
}

/// Returns the tag for a SHA-256 hash.
pub fn tag_of_hash(hash: &[u8]) -> String {
    const LETTERS: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
    let letter = |byte: &u8| char::from(LETTERS[usize::from(byte % 32)]);
    hash.iter().take(TAG_LENGTH).map(letter).collect()
}

/// Returns the tag of `person`.
pub fn tag_of_person(person: &str) -> String {
    tag_of_hash(&bytes_of(person))
}

/// Returns whether `text` matches `pattern`, in which `*` stands for any text, and `\*` for a star.
fn fits(pattern: &str, text: &str) -> bool {
    if !pattern.contains('*') {
        return pattern == text;
    }
    let mut parts = vec![String::new()];
    for piece in pattern.split_inclusive('*') {
        let last = parts.len() - 1;
        match (piece.strip_suffix("\\*"), piece.strip_suffix('*')) {
            (Some(before), _) => parts[last].extend([before, "*"]),
            (None, Some(before)) => {
                parts[last].push_str(before);
                parts.push(String::new());
            }
            (None, None) => parts[last].push_str(piece),
        }
    }
    let [first, middle @ .., last] = &parts[..] else {
        return parts[0] == text;
    };
    // Match each literal part at its earliest position, which leaves the most text for the later parts.
    let rest = text.strip_prefix(first).and_then(|rest| {
        middle
            .iter()
            .try_fold(rest, |rest, part| Some(rest.split_once(part)?.1))
    });
    rest.is_some_and(|rest| rest.ends_with(last))
}

/// Returns whether `pattern` is one of YAML's ways to write this number or boolean.
fn spells(pattern: &str, literal: &str) -> bool {
    let is_one_of = |words: [&str; 3]| words.iter().any(|word| word.eq_ignore_ascii_case(pattern));
    match literal {
        "true" => is_one_of(["true", "yes", "on"]),
        "false" => is_one_of(["false", "no", "off"]),
        number => pattern == number,
    }
}

impl Claim {
    /// All values of the claim.
    pub fn values(&self) -> impl Iterator<Item = &String> {
        self.texts.iter().chain(&self.literals)
    }
}

impl Claims {
    /// Returns whether the claim `name` has `value`.
    pub fn has(&self, name: &str, value: &String) -> bool {
        let has_it = |claim: &Claim| {
            claim.texts.binary_search(value).is_ok() || claim.literals.binary_search(value).is_ok()
        };
        self.by_name.get(name).is_some_and(has_it)
    }

    /// Removes the values that `keeps` refuses. That function gets the name of a claim and one of its values.
    pub fn retain(&mut self, keeps: impl Fn(&str, &String) -> bool) {
        for (name, claim) in &mut self.by_name {
            claim.texts.retain(|value| keeps(name, value));
            claim.literals.retain(|value| keeps(name, value));
        }
    }
}

impl ClaimCondition {
    /// Returns whether `claims` satisfy this condition.
    pub fn is_met(&self, claims: &Claims) -> bool {
        let Some(claim) = claims.by_name.get(&self.claim) else {
            return false;
        };
        self.patterns.iter().any(|pattern| {
            let has_text = if pattern.contains('*') {
                claim.texts.iter().any(|text| fits(pattern, text))
            } else {
                claim.texts.binary_search(pattern).is_ok()
            };
            has_text
                || claim
                    .literals
                    .iter()
                    .any(|literal| pattern == "*" || spells(pattern, literal))
        })
    }
}

impl SignOnRule {
    /// Returns whether `claims` satisfy all conditions.
    pub fn admits(&self, claims: &Claims) -> bool {
        self.conditions.iter().all(|condition| condition.is_met(claims))
    }

    /// Returns whether `claims` show that the rule is not for their person, for example because she has left a group. A
    /// token that only lacks a second factor does not show that.
    pub fn excludes(&self, claims: &Claims) -> bool {
        self.conditions
            .iter()
            .any(|condition| condition.is_personal && !condition.is_met(claims))
    }

    /// Returns whether a personal condition asks for this value of the claim `name`.
    pub fn asks_for(&self, name: &str, value: &str) -> bool {
        let conditions = self
            .conditions
            .iter()
            .filter(|it| it.is_personal && it.claim == name);
        conditions
            .flat_map(|it| &it.patterns)
            .any(|pattern| fits(pattern, value) || spells(pattern, value))
    }

    /// The conditions, as the operator's file could have them.
    pub fn conditions_text(&self) -> String {
        let text = |condition: &ClaimCondition| match &condition.patterns[..] {
            [only] => format!("{}: {only}", condition.claim),
            several => format!("{}: [{}]", condition.claim, several.join(", ")),
        };
        Vec::from_iter(self.conditions.iter().map(text)).join(", ")
    }
}

impl SignOnProvider {
    /// Returns the rules that `role` selects: a user's name selects the rules that name this user, and the provider's
    /// name selects those with grants. An empty role selects all rules.
    pub fn rules_of<'p>(&'p self, role: &'p str) -> impl Iterator<Item = &'p SignOnRule> {
        self.rules.iter().filter(move |rule| {
            role.is_empty() || rule.user == role || rule.user.is_empty() && self.name == role
        })
    }
}

impl SignOnRules {
    /// Returns whether the rules fit into the request that stores them.
    pub fn fit_into_a_request(&self) -> bool {
        const ENVELOPE: usize = 6;
        prost::Message::encoded_len(self) + ENVELOPE <= 1 << 20
    }

    /// Returns the provider with this issuer.
    pub fn of_issuer(&self, issuer: &str) -> Option<&SignOnProvider> {
        self.providers.iter().find(|provider| provider.issuer == issuer)
    }

    /// Returns the provider with whose name the name of a person's `user` begins.
    pub fn of_user(&self, user: &str) -> Option<&SignOnProvider> {
        let (name, _) = user.split_once('.')?;
        self.providers.iter().find(|provider| provider.name == name)
    }
}

impl VerifiedToken {
    /// The id of the token's person.
    pub fn person(&self) -> &str {
        self.identities.first().map_or("", String::as_str)
    }

    /// Returns the time by which a person's tokens are ordered. It is at most a little later than `now`. Otherwise one
    /// token from a provider whose clock was far ahead would override all later tokens.
    pub fn order(&self, now: u64) -> u64 {
        match self.issued {
            0 => self.expires,
            issued => issued.min(now + AHEAD),
        }
    }
}
