//! Tests the rules with tokens from common providers.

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
    let token = claims(token);
    let tested = Vec::from_iter(provider.rules[0].claims.keys().cloned());
    (!admits(&provider, &token)).then(|| provider.no_rule(&token, "", &tested).to_string())
}

fn admits(provider: &Provider, token: &Claims) -> bool {
    let proof = Proof {
        token: token.clone(),
        with_userinfo: None,
    };
    provider.for_cluster().rules[0].admits(&provider.verified(&proof).claims.unwrap())
}

#[test]
fn the_tokens_of_the_usual_providers_are_admitted_and_get_a_name() {
    let tenant = "9188040d-6c67-4c5b-b112-36a304b66dad";
    let object = "0b0e7d6c-1111-4222-8333-444455556666";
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
        let provider = provider(issuer, rule);
        let token = claims(token);
        assert!(admits(&provider, &token), "{issuer}");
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
            provider.identities(&token).remove(0),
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
        ("True", json!(true), true),
        ("TRUE", json!("true"), true),
        ("True", json!("True"), true),
        ("yes", json!(true), true),
        ("False", json!(false), true),
        ("False", json!(true), false),
        ("'1*'", json!(12), false),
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
    for value in ["~", "{ a: b }", "[[a]]"] {
        let rules = format!("rules: [{{ claims: {{ x: {value} }}, user: a }}]");
        let refused = read(&format!("issuer: 'https://a.example', client_id: a, {rules}"));
        assert!(refused.err().unwrap().contains("the claim x needs a value"));
    }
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
        ("groups: 'a, secret'", json!({"groups": ["a"]}), "write a list as"),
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
