//! Tests the rules with tokens from common providers, and how later tokens change the rights of earlier sessions.

use minfs_client::keys::Membership;
use serde_json::json;

use super::*;

fn read(settings: &str) -> Result<Arc<Provider>, String> {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("sign-on.yaml");
    std::fs::write(&file, format!("providers:\n  corp: {{ {settings} }}")).unwrap();
    Ok(SignOn::read(&file)?.providers.remove(0))
}

fn provider(issuer: &str, claims: &str) -> Arc<Provider> {
    read(&format!(
        "issuer: '{issuer}', client_id: minfs, rules: [{{ claims: {{ {claims} }}, grants: {{ /a: write }} }}]"
    ))
    .unwrap()
}

fn claims(token: Value) -> Claims {
    serde_json::from_value(token).unwrap()
}

fn refusal(rule: &str, token: Value) -> Option<String> {
    let provider = provider("https://id.example.com", rule);
    provider
        .admitting(&claims(token), None)
        .err()
        .map(|why| why.to_string())
}

#[test]
fn the_tokens_of_the_usual_providers_are_admitted_and_get_a_name() {
    let (tenant, object) = (
        "9188040d-6c67-4c5b-b112-36a304b66dad",
        "0b0e7d6c-1111-4222-8333-444455556666",
    );
    let entra = format!("https://login.microsoftonline.com/{tenant}/v2.0");
    let zitadel = "urn:zitadel:iam:org:project:roles";
    for (issuer, rule, token, name) in [
        (
            &*entra,
            "roles: Editor",
            json!({"sub": "AAAA_kz-", "oid": object, "tid": tenant, "roles": ["Editor"]}),
            "corp.0b0e7d6c-1111-",
        ),
        (
            &entra,
            "email: '*@example.com'",
            json!({"sub": "A", "email": "a@example.com", "xms_edov": true}),
            "corp.A",
        ),
        (
            "https://accounts.google.com",
            "hd: example.com",
            json!({"sub": "110169484474386276334", "hd": "example.com"}),
            "corp.110169484474386276334",
        ),
        (
            "https://x.eu.auth0.com/",
            "'https://example.com/roles': editor",
            json!({"sub": "auth0|64f1", "https://example.com/roles": ["editor"]}),
            "corp.auth0-64f1-",
        ),
        (
            "https://x.okta.com/oauth2/default",
            "groups: [Editors, Staff]",
            json!({"sub": "00uid4BxXw6I6TV4m0g3", "groups": ["Everyone", "Staff"]}),
            "corp.00uid4",
        ),
        (
            "https://id.example.com/application/o/minfs/",
            "groups: authentik Admins",
            json!({"sub": "ab".repeat(32), "groups": ["authentik Admins"]}),
            "corp.abab",
        ),
        (
            "https://auth.example.com",
            "groups: dev, amr: mfa",
            json!({"sub": object, "groups": ["dev"], "amr": ["pwd", "otp", "mfa"]}),
            "corp.0b0e7d6c",
        ),
        (
            "https://x.zitadel.cloud",
            &format!("'{zitadel}': editor"),
            json!({"sub": "283746", zitadel: {"editor": {"201982": "example.com"}}}),
            "corp.283746",
        ),
        (
            "https://dex.example.com/dex",
            "groups: 'example:*'",
            json!({"sub": "Cil1aWQ9".repeat(12), "groups": ["example:dev"]}),
            "corp.Cil1aWQ9",
        ),
        (
            "https://token.actions.githubusercontent.com",
            "sub: 'repo:example/*:ref:refs/heads/*'",
            json!({"sub": "repo:example/site:ref:refs/heads/main"}),
            "corp.repo-example-site-",
        ),
        (
            "https://kubernetes.default.svc",
            "kubernetes.io.namespace: shop",
            json!({"sub": "system:serviceaccount:shop:app", "kubernetes.io": {"namespace": "shop"}}),
            "corp.system-serviceaccount-shop-app-",
        ),
    ] {
        let (provider, token) = (provider(issuer, rule), claims(token));
        assert!(provider.admitting(&token, None).is_ok(), "{issuer}");
        let user = provider.user_name(&token).unwrap();
        assert!(user.starts_with(name), "{user}");
        minfs_client::proto::limits::check_user_name(&user).unwrap();
    }
}

#[test]
fn identities_and_names_keep_people_apart() {
    let entra = provider("https://login.microsoftonline.com/t/v2.0", "iss: '*'");
    let of = |provider: &Provider, sub: &str| {
        let token = claims(json!({"sub": sub, "oid": "o", "tid": "t"}));
        (
            provider.identity(&token).stable,
            provider.user_name(&token).unwrap(),
        )
    };
    assert_eq!(of(&entra, "of the console"), of(&entra, "of a script"));
    // At another provider, people may be able to set these claims themselves.
    let other = provider("https://id.example.com", "iss: '*'");
    assert_ne!(of(&other, "a|b").0, of(&other, "a:b").0);
    assert_ne!(of(&other, "a|b").1, of(&other, "a:b").1);
    assert_eq!(other.issuers(), ["https://id.example.com"]);
    assert_eq!(
        provider("https://accounts.google.com", "hd: a").issuers()[1],
        "accounts.google.com"
    );
}

#[test]
fn a_value_matches_only_as_a_whole() {
    for (rule, value, matches) in [
        ("a", json!("ab"), false),
        ("'a*'", json!("a"), true),
        ("'*a'", json!("ab"), false),
        ("'ab*ba'", json!("aba"), false),
        ("'a*b*c'", json!("acbbc"), true),
        (r"'a\*'", json!("ab"), false),
        (r"'a\*'", json!("a*"), true),
        ("'*'", json!(null), false),
        ("'*'", json!([]), false),
        ("7", json!(7), true),
        ("[007, NO, 1.10, 8]", json!("NO"), true),
        ("[007, NO, 1.10, 8]", json!("8"), true),
        ("007", json!("7"), false),
        ("1.10", json!("1.10"), true),
        ("12345678901234567890123", json!("12345678901234567890123"), true),
        ("true", json!(true), true),
        ("true", json!("true"), true),
        ("admin", json!({"admin": false}), false),
    ] {
        assert_eq!(
            refusal(&format!("x: {rule}"), json!({"x": value})).is_none(),
            matches,
            "{rule} {value}"
        );
    }
    let empty = read("issuer: 'https://a.example', client_id: a, rules: [{ claims: { x: [] }, user: a }]");
    assert!(empty.err().unwrap().contains("is empty"));
}

#[test]
fn a_refusal_names_its_cause_and_nothing_of_the_rules() {
    for (rule, token, cause) in [
        (
            "groups: secret",
            json!({"_claim_names": {"groups": "src1"}}),
            "group overage",
        ),
        ("groups: secret", json!({"hasgroups": true}), "group overage"),
        ("groups: secret", json!({}), "has no claim groups"),
        (
            "groups: secret",
            json!({"groups": ["/staff"]}),
            r#"groups is ["/staff"]"#,
        ),
        (
            "email: secret@example.com",
            json!({"email": "a@example.com"}),
            "not verified",
        ),
    ] {
        let why = refusal(rule, token).unwrap();
        assert!(why.contains(cause) && !why.contains("secret"), "{why}");
    }
}

/// A test person who signs in several times, with different tokens.
struct Anna {
    provider: Arc<Provider>,
    membership: Membership,
}

const NOW: u64 = 1000;

impl Anna {
    fn new() -> Anna {
        let rules = "[{ claims: { groups: staff }, grants: { /photos: read } }, { claims: { groups: staff, amr: mfa }, grants: { /vault: read } },
                      { claims: { groups: shop }, grants: { /shop: write } }]".replace('\n', "");
        let provider = read(&format!(
            "issuer: 'https://a.example', client_id: minfs, audiences: [minfs, scripts], rules: {rules}"
        ))
        .unwrap();
        Anna {
            provider,
            membership: Membership::default(),
        }
    }

    /// Signs in, and returns the tags of the new session. Passing `userinfo` simulates a sign-in to the console.
    fn signs_in(&mut self, issued: u64, token: Value, userinfo: Option<Value>) -> Vec<String> {
        let token: Claims = claims(json!({"sub": "1", "aud": "minfs", "iat": issued}))
            .into_iter()
            .chain(claims(token))
            .collect();
        let with_userinfo = userinfo.map(|more| claims(more).into_iter().chain(token.clone()).collect());
        self.provider
            .contact(&Proof { token, with_userinfo }, None, NOW)
            .apply(&mut self.membership, NOW)
    }

    fn paths(&self, session: &[String]) -> String {
        let grants = self
            .membership
            .grants_of(session.iter().map(String::as_str))
            .to_vec();
        Vec::from_iter(grants.into_iter().map(|grant| grant.path)).join(" ")
    }
}

#[test]
fn a_session_has_the_rights_of_its_own_token() {
    let mut anna = Anna::new();
    let weak = anna.signs_in(1, json!({"groups": ["staff"], "amr": ["pwd"]}), None);
    let strong = anna.signs_in(2, json!({"groups": ["staff"], "amr": ["mfa"]}), Some(json!({})));
    let later = anna.signs_in(3, json!({"groups": ["staff", "shop"]}), None);
    assert_eq!(
        [&weak, &strong, &later].map(|it| anna.paths(it)),
        ["/photos", "/photos /vault", "/photos /shop"]
    );
    assert_eq!(
        anna.membership.signed_in, 0,
        "a thousand seconds are less than the precision"
    );
}

#[test]
fn a_lost_group_is_lost_in_each_session_and_no_old_token_brings_it_back() {
    for groups in [json!(["shop"]), json!([]), json!(null)] {
        let (mut anna, old) = (Anna::new(), json!({"groups": ["staff", "shop"], "amr": "mfa"}));
        let sessions = [
            anna.signs_in(1, old.clone(), None),
            anna.signs_in(2, old.clone(), Some(json!({}))),
        ];
        anna.signs_in(5, json!({"groups": groups}), None);
        let left = if groups == json!(["shop"]) { "/shop" } else { "" };
        for issued in [1, 4, 5] {
            let replayed = anna.signs_in(issued, old.clone(), None);
            assert_eq!(
                [&sessions[0], &sessions[1], &replayed].map(|it| anna.paths(it)),
                [left; 3]
            );
        }
        let back = anna.signs_in(6, old, None);
        anna.signs_in(5, json!({"groups": groups}), None);
        assert_eq!(anna.paths(&back), "/photos /shop /vault");
    }
}

#[test]
fn an_older_token_gives_nothing_to_somebody_whose_refusal_was_not_stored() {
    let (mut anna, staff) = (Anna::new(), json!({"groups": ["staff"]}));
    anna.signs_in(5, json!({}), None);
    anna.membership = Membership::default();
    assert!(anna.signs_in(4, staff.clone(), None).is_empty());
    assert!(
        !anna
            .signs_in(4, json!({"sub": "2", "groups": ["staff"]}), None)
            .is_empty()
    );
    assert!(!anna.signs_in(6, staff, None).is_empty());
}

#[test]
fn a_token_takes_away_only_what_such_tokens_gave() {
    let (mut anna, staff) = (Anna::new(), json!({"groups": ["staff"]}));
    let console = anna.signs_in(1, json!({}), Some(staff.clone()));
    let script = anna.signs_in(2, json!({"aud": ["other", "scripts"], "groups": ["staff"]}), None);
    let program = anna.signs_in(3, staff.clone(), None);
    anna.signs_in(4, json!({}), Some(staff));
    assert_eq!(anna.paths(&program), "/photos");
    assert!(anna.signs_in(5, json!({}), None).is_empty());
    assert_eq!(
        [&console, &script, &program].map(|it| anna.paths(it)),
        ["/photos", "/photos", ""]
    );
    let for_scripts = json!({"aud": "scripts", "groups": ["staff"]});
    assert!(anna.signs_in(4, for_scripts.clone(), None).is_empty());
    assert!(!anna.signs_in(6, for_scripts, None).is_empty());
    anna.signs_in(6, json!({}), Some(json!({})));
    assert_eq!(anna.paths(&console), "");
}

#[test]
fn a_provider_whose_clock_was_ahead_does_not_decide_for_long() {
    let mut anna = Anna::new();
    let session = anna.signs_in(NOW + 365 * 24 * 3600, json!({"groups": ["staff"]}), None);
    anna.signs_in(NOW + 61, json!({}), None);
    assert_eq!(anna.paths(&session), "");
}

#[test]
fn a_changed_file_changes_the_sessions_at_the_next_contact() {
    let mut anna = Anna::new();
    let session = anna.signs_in(1, json!({"groups": ["staff", "shop"]}), None);
    anna.provider = provider("https://a.example", "groups: shop");
    anna.signs_in(2, json!({"groups": ["staff", "shop"]}), None);
    assert_eq!(anna.paths(&session), "/a");
}
