//! Works out which rules admit a person at one sign-in, and updates the person's stored [`Membership`] accordingly.
//! This module does no I/O.
//!
//! Tokens for different audiences can have different claims, and `userinfo` can have more claims than any token. So a
//! separate verdict is stored for each of these *sources* and each rule, under a *tag*: a short hash of the source and
//! the rule. A temporary key lists the tags that admitted its sign-in, and has the grants of those tags whose verdict
//! is still positive.
//!
//! For example, Anna signs in with a password, and gets a key for the rule `groups: staff`. Then she signs in with a
//! second factor, and gets a key that also has the rule `amr: mfa`. Her first key does not gain that rule. If a later
//! token lacks the group, both keys lose the first rule. If a later token only lacks the second factor, neither key
//! loses anything.
//!
//! Invariants: a session gets the grants of a rule only if its own token satisfies that rule. A stored verdict changes
//! only when a newer token arrives, or when the person signs in to the console.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, PoisonError};

use minfs_client::grants::Grants;
use minfs_client::keys::{KEYS_LAST, Membership, TAG_LENGTH, Verdict};
use ring::digest::{SHA256, digest};
use serde_json::Value;

use crate::Claims;
use crate::provider::Provider;
use crate::rules::{Finding, Rule};

/// The name under which a rule's verdict is stored if it depends on claims that only the provider's `userinfo` endpoint
/// returns. Other verdicts are stored under the token's audience, which is never empty.
const USERINFO: &str = "";

/// The number of seconds by which a provider's clock may be ahead.
pub(crate) const AHEAD: u64 = 60;

/// A gateway remembers at most this many refused sign-ins for each provider. At this limit, it forgets the older half of them.
const MAX_REFUSALS: usize = 100_000;

/// The verified claims from one sign-in.
pub(crate) struct Proof {
    /// The claims of the token.
    pub(crate) token: Claims,
    /// The token's claims merged with the claims from `userinfo`. This is set only for a sign-in to the console.
    pub(crate) with_userinfo: Option<Claims>,
}

impl Proof {
    pub(crate) fn claims(&self) -> &Claims {
        self.with_userinfo.as_ref().unwrap_or(&self.token)
    }
}

/// The result of checking one sign-in against the rules.
#[derive(Clone)]
pub(crate) struct Contact {
    identity: String,
    /// The time at which the token was issued, in Unix seconds.
    at: u64,
    /// The stored time of the last sign-in is updated only after this many seconds, so that a burst of sign-ins causes
    /// one write.
    precision: u64,
    /// Whether the claims are known to be current. In the console, the provider has just answered, but a token sent to
    /// STS may be old.
    is_fresh: bool,
    /// Maps each tag (a hash of a rule and of the source of the claims) that this sign-in gives evidence about to
    /// whether that rule admits the person.
    findings: BTreeMap<String, bool>,
    /// The tags of each rule: one for each source of claims, which is a token audience or `userinfo`.
    siblings: Vec<Vec<String>>,
    /// The grants of each tag, according to the current rules in the operator's file.
    grants: BTreeMap<String, Grants>,
}

/// Maps a person's identity and a rule's tag to the issue time of the latest token that did not satisfy that rule.
///
/// The cluster stores nothing about people whom no rule has admitted, because anybody with an account at a public
/// provider could fill its storage. So each gateway remembers these refusals in memory, and does not accept an older
/// token for the same rule.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<HashMap<(String, String), u64>>);

impl Refusals {
    /// Removes the admissions from `findings` that a token issued after `at` has contradicted.
    fn drop_outdated(&self, person: &str, at: u64, findings: &mut BTreeMap<String, bool>) {
        let known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let refused_at = |tag: &String| known.get(&(person.to_owned(), tag.clone()));
        findings.retain(|tag, admits| !*admits || refused_at(tag).is_none_or(|refused| *refused <= at));
    }

    fn remember(&self, person: &str, at: u64, findings: &BTreeMap<String, bool>) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if known.len() >= MAX_REFUSALS {
            let mut times = Vec::from_iter(known.values().copied());
            let median = *times.select_nth_unstable(MAX_REFUSALS / 2).1;
            known.retain(|_, refused| *refused > median);
        }
        for (tag, _) in findings.iter().filter(|(_, admits)| !**admits) {
            let refused = known.entry((person.to_owned(), tag.clone())).or_default();
            *refused = at.max(*refused);
        }
    }
}

/// Returns the tag for a source and a rule. The tag depends only on the source and the rule's claims, so it stays the
/// same when the rules are reordered or their grants change.
fn tag(source: &str, rule: &Rule) -> String {
    let claims = Vec::from_iter(rule.claims.iter().map(|(name, patterns)| (name, &patterns.0)));
    tag_of(&serde_json::json!([source, claims]).to_string())
}

/// Returns a hash of `text` that is short enough to be embedded in the id of an access key.
pub(crate) fn tag_of(text: &str) -> String {
    const LETTERS: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
    let hash = digest(&SHA256, text.as_bytes());
    let letter = |byte: &u8| char::from(LETTERS[usize::from(byte % 32)]);
    hash.as_ref()[..TAG_LENGTH].iter().map(letter).collect()
}

impl Provider {
    /// Checks `proof` against the rules that name the user `shared`. If `shared` is `None`, checks it against the rules
    /// that have their own grants.
    pub(crate) fn contact(&self, proof: &Proof, shared: Option<&str>, now: u64) -> Contact {
        let (token, is_fresh) = (&proof.token, proof.with_userinfo.is_some());
        let sources = || self.client_id.iter().chain(&self.audiences).map(String::as_str);
        let is_for = |audience: &&str| match token.get("aud") {
            Some(Value::Array(all)) => all.iter().any(|it| it == audience),
            one => one.is_some_and(|it| it == audience),
        };
        let source = sources().find(is_for).unwrap_or_default();
        let (mut findings, mut grants) = (BTreeMap::new(), BTreeMap::<String, Grants>::new());
        let mut siblings = Vec::new();
        let everything = Grants::everything();
        for rule in self.rules.iter().filter(|rule| rule.user.as_deref() == shared) {
            let own = rule.grants.as_ref().unwrap_or(&everything);
            let tags = Vec::from_iter(sources().chain([USERINFO]).map(|source| tag(source, rule)));
            for tag in &tags {
                let sum = grants.entry(tag.clone()).or_default();
                *sum = Grants::from_iter([&*sum, own]);
            }
            siblings.push(tags);
            match rule.judge(proof.claims()) {
                Finding::Admits if rule.judge(token) == Finding::Admits => {
                    findings.extend([(tag(source, rule), true)])
                }
                Finding::Admits => findings.extend([(tag(USERINFO, rule), true)]),
                Finding::NotThisPerson => {
                    let asked = [source].into_iter().chain(is_fresh.then_some(USERINFO));
                    findings.extend(asked.map(|source| (tag(source, rule), false)));
                }
                Finding::NotThisSignIn => {}
            }
        }
        // Tokens are ordered by `iat` or `nbf`. If both claims are missing, the expiry time orders them.
        let time = |name: &str| {
            token
                .get(name)
                .and_then(Value::as_f64)
                .map(|seconds| seconds as u64)
        };
        // Cap the time. Otherwise one token from a provider whose clock was far ahead would override all later tokens.
        let issued = time("iat").or(time("nbf")).map(|at| at.min(now + AHEAD));
        let at = issued.or(time("exp")).unwrap_or(now);
        let person = self.identity(proof.claims()).stable;
        if !is_fresh {
            self.refusals.drop_outdated(&person, at, &mut findings);
        }
        self.refusals.remember(&person, at, &findings);
        Contact {
            identity: match shared {
                Some(_) => self.prefix(),
                None => person,
            },
            at,
            precision: (self.keys_last.unwrap_or(KEYS_LAST).as_secs() / 100).max(1),
            is_fresh,
            findings,
            siblings,
            grants,
        }
    }
}

impl Contact {
    /// Returns a copy in which no rule admits the person. It is applied to the old user of a renamed person, which
    /// loses all grants.
    pub(crate) fn for_former_name(&self) -> Contact {
        Contact {
            findings: self.grants.keys().map(|tag| (tag.clone(), false)).collect(),
            ..self.clone()
        }
    }

    /// Brings `membership` up to date at the Unix time `now`. Returns the tags of the rules that the new session gets.
    pub(crate) fn apply(&self, membership: &mut Membership, now: u64) -> Vec<String> {
        // The operator may have changed the rules.
        membership.rules.retain(|tag, _| self.grants.contains_key(tag));
        for (tag, verdict) in &mut membership.rules {
            verdict.grants = verdict.grants.as_ref().and(self.grants.get(tag).cloned());
        }
        let mut admitted = Vec::new();
        for (tag, admits) in &self.findings {
            // Skip the rule if a newer token, perhaps for another audience, has shown that the person has lost it.
            let of_rule = self.siblings.iter().filter(|tags| tags.contains(tag)).flatten();
            let mut verdicts = of_rule.filter_map(|tag| membership.rules.get(tag));
            if *admits && !self.is_fresh && verdicts.any(|it| it.grants.is_none() && it.lost > self.at) {
                continue;
            }
            let new = Verdict {
                at: self.at,
                lost: match membership.rules.get(tag) {
                    Some(old) if old.grants.is_some() && !admits => self.at,
                    old => old.map_or(0, |old| old.lost),
                },
                grants: self.grants.get(tag).filter(|_| *admits).cloned(),
            };
            let stored = membership.rules.entry(tag.clone()).or_insert(new.clone());
            // If two tokens were issued in the same second, the one that does not satisfy the rule wins.
            if self.is_fresh || new.at > stored.at || new.at == stored.at && !admits {
                *stored = new;
            }
            if *admits && stored.grants.is_some() {
                admitted.push(tag.clone());
            }
        }
        if !admitted.is_empty() && now.abs_diff(membership.signed_in) >= self.precision {
            membership.signed_in = now;
        }
        membership.identity.clone_from(&self.identity);
        admitted
    }
}
