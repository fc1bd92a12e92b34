//! Tests the evaluation of policies. The expected verdicts come from AWS's IAM policy reference.

use serde_json::{Value, json};

use super::access::{Access, AccessDocument, Verdict};
use super::acl::Acl;
use super::actions::Action;
use super::conditions::{ConditionKey, Fact};
use super::document::{Policy, Question};
use super::pattern::{Pattern, Syntax};

/// Returns a statement that lets everybody read the bucket `b`, with its members overridden by `changes`. A `null`
/// value removes a member.
fn statement(changes: &Value) -> Value {
    let mut statement = json!({"Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::b/*"});
    let members = statement.as_object_mut().unwrap();
    members.extend(changes.as_object().unwrap().clone());
    members.retain(|_, value| !value.is_null());
    statement
}

fn text_of(statements: &[Value]) -> String {
    json!({"Version": "2012-10-17", "Statement": Vec::from_iter(statements.iter().map(statement))})
        .to_string()
}

/// Returns the verdict for `GetObject` on `key` in the bucket `b`. Every condition key has the given `values`.
fn verdict(statements: &[Value], user: Option<&str>, key: &str, values: &[&str]) -> Verdict {
    let policy = Some(text_of(statements));
    Policy::new(policy.as_ref().unwrap(), Some("b")).unwrap();
    let access = Access::of(
        &AccessDocument {
            policy,
            ..AccessDocument::default()
        }
        .bytes(),
    );
    let question = Question {
        user,
        action: Action::GetObject,
        resource: &format!("b/{key}"),
        facts: &|_: &ConditionKey| Fact::Values(values.iter().map(ToString::to_string).collect()),
    };
    access.decide(&question, None)
}

#[test]
fn a_pattern_matches_what_trying_every_split_finds() {
    fn slowly(pattern: &[char], text: &[char]) -> bool {
        match pattern {
            [] => text.is_empty(),
            ['*', rest @ ..] => (0..=text.len()).any(|taken| slowly(rest, &text[taken..])),
            [first, rest @ ..] => {
                text.first().is_some_and(|c| [*c, '?'].contains(first)) && slowly(rest, &text[1..])
            }
        }
    }
    let words = |letters: &'static [char]| {
        (0..=4).flat_map(move |length| {
            let word = move |n: usize| {
                (0..length)
                    .map(|at| letters[n / letters.len().pow(at) % letters.len()])
                    .collect()
            };
            (0..letters.len().pow(length)).map(word)
        })
    };
    let syntax = Syntax {
        wildcards: true,
        variables: true,
    };
    for pattern in words(&['a', 'ä', '*', '?']) {
        let pattern: Vec<char> = pattern;
        let text = |chars: &[char]| String::from_iter(chars);
        let compiled = Pattern::new(&text(&pattern), syntax).unwrap();
        for word in words(&['a', 'ä', '*']) {
            assert_eq!(
                compiled.matches(&text(&word), None),
                slowly(&pattern, &word),
                "{pattern:?} {word:?}"
            );
        }
    }
}

#[test]
fn a_deny_wins_and_what_no_statement_names_is_left_to_grants() {
    let policy = [
        json!({"Resource": ["arn:aws:s3:::b/public/*", "arn:aws:s3:::b/home/${aws:username}/*", "arn:aws:s3:::b/${*}"]}),
        json!({"Principal": {"AWS": ["arn:aws:iam::123456789012:user/anna"]}, "Action": "S3:get*"}),
        json!({"Effect": "Deny", "Principal": null, "NotPrincipal": {"AWS": "anna"}, "Resource": "arn:aws:s3:::b/*.key"}),
        json!({"Effect": "Deny", "Action": null, "NotAction": "s3:PutObject", "Resource": "arn:aws:s3:::b/inbox/*"}),
    ];
    for (user, key, expected) in [
        (None, "public/a", Verdict::Allow),
        (None, "Public/a", Verdict::Silent),
        (None, "public/a.key", Verdict::Deny),
        (None, "home//a", Verdict::Silent),
        (None, "*", Verdict::Allow),
        (Some("bert"), "home/bert/a", Verdict::Allow),
        (Some("bert"), "home/anna/a", Verdict::Silent),
        (Some("*"), "home/anna/a", Verdict::Silent),
        (Some("bert"), "home/bert/a.key", Verdict::Deny),
        (Some("anna"), "home/bert/a.key", Verdict::Allow),
        (Some("anna"), "inbox/a", Verdict::Deny),
    ] {
        assert_eq!(verdict(&policy, user, key, &[]), expected, "{user:?} {key}");
    }
}

#[test]
fn operators_treat_missing_single_and_several_values_as_iam_does() {
    let cases: [(&str, Value, &[&str], bool); 30] = [
        ("StringEquals", json!(["a", "b"]), &["b"], true),
        ("StringEquals", json!("a*"), &["ab"], false),
        ("StringEquals", json!("a"), &[], false),
        ("StringEqualsIfExists", json!("a"), &[], true),
        ("StringEqualsIfExists", json!("a"), &["b"], false),
        ("StringNotEquals", json!(["a", "b"]), &["b"], false),
        ("StringNotEquals", json!(["a", "b"]), &["c"], true),
        ("StringNotEquals", json!("a"), &[], true),
        ("StringEqualsIgnoreCase", json!("Ä"), &["ä"], true),
        (
            "StringLike",
            json!("https://*.example.com/*"),
            &["https://a.example.com/"],
            true,
        ),
        ("StringNotLike", json!("a?"), &["ab"], false),
        ("ForAllValues:StringEquals", json!(["a", "b"]), &["a", "c"], false),
        ("ForAllValues:StringEquals", json!(["a", "b"]), &[], true),
        ("ForAnyValue:StringEquals", json!("a"), &["c", "a"], true),
        ("ForAnyValue:StringNotEquals", json!("a"), &["a", "c"], true),
        ("ForAnyValue:StringNotEquals", json!("a"), &[], false),
        ("Null", json!("true"), &[], true),
        ("Null", json!(false), &[], false),
        ("Bool", json!(false), &["false"], true),
        ("Bool", json!("True"), &["false"], false),
        ("NumericLessThanEquals", json!(10), &["10"], true),
        ("NumericLessThan", json!("10"), &["9"], true),
        ("NumericGreaterThan", json!(10), &["many"], false),
        ("NumericNotEquals", json!(10), &["10.0"], false),
        (
            "DateLessThan",
            json!("2001-01-01T01:00:00+01:00"),
            &["978307199"],
            true,
        ),
        (
            "DateGreaterThanEquals",
            json!("2001-01-01"),
            &["978307199"],
            false,
        ),
        ("IpAddress", json!(["10.0.0.0/8", "::1"]), &["::1"], true),
        ("IpAddress", json!("10.1.2.3/24"), &["10.1.2.200"], true),
        ("NotIpAddress", json!("10.0.0.0/8"), &["10.1.2.3"], false),
        ("NotIpAddress", json!("10.0.0.0/8"), &["::1"], true),
    ];
    for (operator, wanted, values, holds) in cases {
        let policy = [json!({"Condition": {operator: {"aws:Referer": wanted}}})];
        let is_allowed = verdict(&policy, None, "a", values) == Verdict::Allow;
        assert_eq!(is_allowed, holds, "{operator} {wanted} {values:?}");
    }
}

#[test]
fn a_value_that_is_too_long_to_compare_gains_nothing() {
    let long = "a".repeat(5000);
    let condition = json!({"StringLike": {"aws:Referer": "b*"}});
    let deny = [json!({}), json!({"Effect": "Deny", "Condition": condition})];
    assert_eq!(verdict(&deny, None, "a", &[&long]), Verdict::Deny);
    let allow = [json!({"Condition": {"StringNotLike": {"aws:Referer": "b*"}}})];
    assert_eq!(verdict(&allow, None, "a", &[&long]), Verdict::Silent);
}

#[test]
fn what_is_not_evaluated_is_refused_by_name() {
    for (changes, named) in [
        (json!({"Effect": "allow"}), "Effect"),
        (json!({"Conditions": {}}), "Conditions"),
        (json!({"Principal": null}), "Principal"),
        (json!({"Principal": {}}), "principal"),
        (
            json!({"Principal": {"Service": "logging.s3.amazonaws.com"}}),
            "Service",
        ),
        (json!({"Principal": {"AWS": "arn:aws:iam::1:role/x"}}), "role/x"),
        (
            json!({"Principal": null, "NotPrincipal": {"AWS": "anna"}}),
            "NotPrincipal",
        ),
        (json!({"Action": "s3:GetObjects"}), "s3:GetObjects"),
        (json!({"Action": []}), "action"),
        (json!({"NotAction": "s3:PutObject"}), "NotAction"),
        (json!({"Resource": "b/*"}), "arn:aws:s3:::"),
        (json!({"Resource": "arn:aws:s3:::other/*"}), "other"),
        (json!({"Resource": "arn:aws:s3:::b"}), "no action applies"),
        (json!({"Resource": "arn:aws:s3:::b/${jwt:sub}"}), "jwt:sub"),
        (json!({"Condition": {"ArnLike": {"aws:Referer": "a"}}}), "ArnLike"),
        (
            json!({"Condition": {"NumericLike": {"s3:max-keys": "1"}}}),
            "NumericLike",
        ),
        (
            json!({"Condition": {"StringEquals": {"aws:SourceVpc": "a"}}}),
            "aws:SourceVpc",
        ),
        (
            json!({"Condition": {"IpAddress": {"aws:SourceIp": "10.0.0.0/33"}}}),
            "10.0.0.0/33",
        ),
        (
            json!({"Condition": {"Bool": {"aws:SecureTransport": "no"}}}),
            "`no`",
        ),
    ] {
        let why = Policy::new(&text_of(&[json!({}), changes]), Some("b")).unwrap_err();
        assert!(why.starts_with("statement 2: ") && why.contains(named), "{why}");
    }
    let twice = text_of(&[json!({})]).replace("\"Effect\"", "\"Effect\":\"Deny\",\"Effect\"");
    assert!(
        Policy::new(&twice, Some("b"))
            .unwrap_err()
            .contains("`Effect` is there twice")
    );
}

#[test]
fn only_fixed_users_and_narrow_networks_keep_a_policy_from_being_public() {
    for (condition, is_public) in [
        (json!({"IpAddress": {"aws:SourceIp": "10.0.0.0/8"}}), false),
        (
            json!({"IpAddress": {"aws:SourceIp": ["10.0.0.0/8", "0.0.0.0/1"]}}),
            true,
        ),
        (json!({"NotIpAddress": {"aws:SourceIp": "10.0.0.0/8"}}), true),
        (json!({"StringEquals": {"aws:username": "anna"}}), false),
        (json!({"StringEqualsIfExists": {"aws:username": "anna"}}), true),
        (json!({"StringLike": {"aws:username": "*"}}), true),
        (json!({"StringEquals": {"aws:Referer": "secret"}}), true),
    ] {
        let policy = Policy::new(&text_of(&[json!({"Condition": condition})]), None).unwrap();
        assert_eq!(policy.is_public(), is_public, "{condition}");
    }
}

#[test]
fn settings_of_a_later_release_deny_everything() {
    let question = Question {
        user: Some("anna"),
        action: Action::ListBucket,
        resource: "b",
        facts: &|_: &ConditionKey| Fact::Elsewhere,
    };
    for stored in [r#"{"later":1}"#, r#"{"policy":"{}"}"#] {
        assert_eq!(
            Access::of(stored.as_bytes()).decide(&question, None),
            Verdict::Deny
        );
    }
}

#[test]
fn the_acl_of_an_object_holds_at_its_key_until_that_is_made_private() {
    let mut bucket = AccessDocument::default();
    let public = Acl::canned("public-read").unwrap();
    let old = bucket.for_object("b", "a/b", public.clone());
    assert!(bucket.of_object("b", "a/c", old.as_ref()).is_private());
    assert!(bucket.of_object("c", "a/b", old.as_ref()).is_private());
    bucket.close("a");
    assert_eq!(bucket.of_object("b", "a/b", old.as_ref()), public);
    bucket.close("a/");
    let new = bucket.for_object("b", "a/b", public.clone());
    assert!(bucket.of_object("b", "a/b", old.as_ref()).is_private());
    assert_eq!(bucket.of_object("b", "a/b", new.as_ref()), public);
}

/// Existing clusters have stored this JSON, so its meaning must never change.
#[test]
fn the_stored_form_stays() {
    let json = concat!(
        r#"{"policy":"{}","acl":[["everybody","read"],[{"user":"anna"},"write_acp"],["owner","full_control"]],"#,
        r#""block":{"block_public_acls":true,"ignore_public_acls":false,"block_public_policy":false,"#,
        r#""restrict_public_buckets":false},"ownership":"ObjectWriter","closed":{"a/":2}}"#
    );
    let stored = AccessDocument::of(json.as_bytes()).unwrap();
    assert_eq!(stored.bytes(), json.as_bytes());
    let acl = stored.for_object("b", "k", Acl::canned("authenticated-read").unwrap());
    assert_eq!(
        serde_json::to_string(&acl).unwrap(),
        r#"{"grants":[["users","read"],["owner","full_control"]],"of":"bcad96c5a93a065fb51707e44396e6f1","epoch":2}"#
    );
}

#[test]
fn a_deny_follows_a_renamed_bucket_and_an_allow_does_not() {
    let denial = |resource: &str| json!({"Effect": "Deny", "Resource": format!("arn:aws:s3:::{resource}")});
    for (statement, resource, expected) in [
        (denial("b/secret/*"), "renamed/secret/x", Verdict::Deny),
        (denial("b/secret/*"), "renamed/open/secret/x", Verdict::Silent),
        (denial("b*"), "renamed/x", Verdict::Deny),
        (denial("b"), "renamed", Verdict::Deny),
        (denial("b"), "renamed/x", Verdict::Silent),
        (json!({}), "renamed/x", Verdict::Silent),
    ] {
        let stored = AccessDocument {
            policy: Some(text_of(&[statement])),
            ..AccessDocument::default()
        };
        let question = Question {
            user: Some("bert"),
            action: Action::GetObject,
            resource,
            facts: &|_: &ConditionKey| Fact::Values(Vec::new()),
        };
        assert_eq!(
            Access::of(&stored.bytes()).decide(&question, None),
            expected,
            "{resource}"
        );
    }
}

#[test]
fn narrowed_settings_have_the_grants_of_both_times_and_the_denials_of_either() {
    let with = |statements: &[Value]| {
        let stored = AccessDocument {
            policy: Some(text_of(statements)),
            ..AccessDocument::default()
        };
        stored.bytes()
    };
    let open = |keys: &[&str]| json!({"Resource": Vec::from_iter(keys.iter().map(|key| format!("arn:aws:s3:::b/{key}")))});
    let denial = json!({"Effect": "Deny", "Principal": {"AWS": "eve"}});
    let older = with(&[open(&["a", "b"])]);
    let newer = with(&[open(&["b", "c"]), denial.clone()]);
    assert_eq!(
        crate::narrowing::narrowed_access(&older, &newer),
        Some(with(&[open(&["b"]), denial]))
    );
    assert_eq!(crate::narrowing::narrowed_access(&older, &[]), Some(Vec::new()));
    assert_eq!(crate::narrowing::narrowed_access(&older, &older), None);
    assert_eq!(crate::narrowing::narrowed_access(&[], &older), None);
}

#[test]
fn without_tags_an_allow_goes_and_a_deny_always_applies() {
    let with = |statements: &[Value]| {
        let stored = AccessDocument {
            policy: Some(text_of(statements)),
            ..AccessDocument::default()
        };
        stored.bytes()
    };
    let tag = json!({"StringEquals": {"s3:ExistingObjectTag/class": "a"}});
    let older = with(&[
        json!({"Condition": tag}),
        json!({"Effect": "Deny", "Condition": tag}),
        json!({}),
    ]);
    let narrowed = with(&[json!({"Effect": "Deny", "Condition": {}}), json!({})]);
    assert_eq!(
        crate::narrowing::without_access_by_tags(&older).as_ref(),
        Some(&narrowed)
    );
    assert!(!Access::of(&narrowed).is_unreadable);
    assert_eq!(crate::narrowing::without_access_by_tags(&narrowed), None);
}
