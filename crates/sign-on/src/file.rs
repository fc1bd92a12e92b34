//! The operator's file of providers and rules. `docs/guides/single-sign-on.md` describes it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use minfs_client::proto::limits::check_user_name;
use minfs_daemon::outbound;
use minfs_daemon::settings::values::parse_duration;
use minfs_daemon::settings::yaml::{self, Secret};
use serde::Deserialize;

use crate::SignOn;
use crate::provider::{Provider, is_safe};
use crate::rules::{Rule, RuleConfig};

/// How long a request to a provider may take.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    console_url: Option<String>,
    providers: BTreeMap<String, ProviderConfig>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProviderConfig {
    issuer: String,
    label: Option<String>,
    client_id: Option<String>,
    client_secret_file: Option<PathBuf>,
    client_secret_env: Option<String>,
    scopes: Option<Vec<String>>,
    audiences: Option<Vec<String>>,
    name_claim: Option<String>,
    keys_last: Option<String>,
    userinfo: Option<bool>,
    ca_file: Option<PathBuf>,
    token_file: Option<PathBuf>,
    rules: Vec<RuleConfig>,
}

pub(crate) fn read(path: &Path) -> Result<SignOn, String> {
    let (
        File {
            console_url,
            providers: entries,
        },
        document,
    ) = yaml::read(path)?;
    let failed = |why: String| format!("{}: {why}", path.display());
    let console_url = console_url.map(|text| match outbound::url(&text) {
        Ok(url) if url.query().or(url.fragment()).is_none() => {
            Ok(format!("{}/", url.as_str().trim_end_matches('/')))
        }
        Ok(_) | Err(_) => Err(failed(document.with_line(
            "console_url",
            "console_url must be a URL such as https://files.example.com/",
        ))),
    });
    let mut providers = Vec::<Arc<Provider>>::new();
    for (name, mut entry) in entries {
        let field = format!("providers.{name}");
        let in_field = |field: &str, why: String| {
            failed(format!(
                "the provider {name:?}: {}",
                document.with_line(field, &why)
            ))
        };
        let mut rules = Vec::new();
        for (index, rule) in entry.rules.drain(..).enumerate() {
            let in_rule = |why| {
                in_field(
                    &format!("{field}.rules[{index}]"),
                    format!("rule {}: {why}", index + 1),
                )
            };
            rules.push(Rule::new(rule, &document).map_err(in_rule)?);
        }
        let new = provider(path, &name, entry, rules).map_err(|why| in_field(&field, why))?;
        if let Some(other) = providers.iter().find(|other| other.issuer == new.issuer) {
            return Err(in_field(
                &field,
                format!("{} and {name} have the same issuer", other.name),
            ));
        }
        providers.push(Arc::new(new));
    }
    Ok(SignOn {
        console_url: console_url.transpose()?,
        providers,
        stored: Default::default(),
    })
}

fn provider(path: &Path, name: &str, entry: ProviderConfig, rules: Vec<Rule>) -> Result<Provider, String> {
    // User names have the form `PROVIDER.NAME`. If a provider's name could contain a dot, two providers could produce
    // the same user name.
    if name.contains('.') || check_user_name(name).is_err() {
        return Err("its name must have only letters, digits, - and _".to_owned());
    }
    let url = outbound::url(&entry.issuer).map_err(|why| format!("issuer {why}"))?;
    if !is_safe(&url, &url) {
        return Err("issuer must begin with https://, unless it is on this machine".to_owned());
    }
    if url.path().contains("/.well-known/") {
        return Err(
            "issuer must be the claim `iss` of its tokens, without /.well-known/openid-configuration"
                .to_owned(),
        );
    }
    let audiences = entry.audiences.or(entry.client_id.clone().map(|id| vec![id]));
    if rules.is_empty() {
        return Err("it has no rules, so nobody could sign in".to_owned());
    }
    let secret_file = entry.client_secret_file.as_deref();
    let secret_variable = entry.client_secret_env.as_deref();
    let ca_file = entry.ca_file.map(|file| yaml::beside(path, &file));
    let keys_last = entry.keys_last.as_deref().map(parse_duration).transpose();
    let keys_last = keys_last.map_err(|why| format!("keys_last {why}"))?;
    if keys_last.is_some_and(|time| time < Duration::from_secs(1)) {
        return Err("keys_last must be at least a second".to_owned());
    }
    Ok(Provider {
        name: name.to_owned(),
        label: entry.label.unwrap_or_else(|| name.to_owned()),
        issuer: entry.issuer.trim().to_owned(),
        audiences: audiences.ok_or("it needs client_id or audiences")?,
        client_id: entry.client_id,
        client_secret: Secret::of(path, "client_secret", secret_file, secret_variable)?,
        scopes: entry.scopes,
        keys_last,
        name_claim: entry.name_claim,
        token: Secret::of(path, "token", entry.token_file.as_deref(), None)?,
        rules,
        asks_userinfo: entry.userinfo != Some(false),
        http: outbound::Http::new(&url, ca_file, TIMEOUT),
        url,
        refusals: Default::default(),
        known: Default::default(),
        fetches: Default::default(),
    })
}
