//! Reads the S3 settings from the same sources as AWS's own tools: first the environment, then the shared files in
//! `~/.aws`.
//!
//! [`BackupLocation`](crate::BackupLocation) calls [`settings`]. This module is needed because the `object_store` library does not read
//! the shared files, and queries the EC2 metadata service whenever it finds no credentials.
//!
//! Invariant: the library always gets complete credentials, unless the operator has allowed that service.
//!
//! Invariant: a web identity token goes to AWS only if the operator has named no other vendor's endpoint.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use minfs_input::text_file;
use reqwest::Url;
use serde::Deserialize;

/// Settings or environment variables, by name.
pub(crate) type Values = BTreeMap<String, String>;

pub(crate) const KEY: &str = "AWS_ACCESS_KEY_ID";
pub(crate) const SECRET: &str = "AWS_SECRET_ACCESS_KEY";
pub(crate) const TOKEN: &str = "AWS_SESSION_TOKEN";
pub(crate) const EXPIRATION: &str = "AWS_CREDENTIAL_EXPIRATION";
pub(crate) const STS: &str = "AWS_ENDPOINT_URL_STS";
const WEB_IDENTITY: &str = "AWS_WEB_IDENTITY_TOKEN_FILE";
const ROLE: &str = "AWS_ROLE_ARN";
const CONTAINER: &str = "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI";
const POD: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";

/// Pairs of environment variables: if the first is set, the second must be set too.
const PAIRS: [(&str, &str); 3] = [(KEY, SECRET), (SECRET, KEY), (WEB_IDENTITY, ROLE)];

/// The profile settings that need a login or an STS call, which `object_store` does not support.
const NOT_IMPLEMENTED: [&str; 4] = ["role_arn", "sso_session", "sso_start_url", "login_session"];

/// Returns the environment variables of this process, without the empty ones.
pub(crate) fn environment() -> Values {
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    variables.filter(|(_, value)| !value.is_empty()).collect()
}

/// Returns `environment` with the missing settings filled in from the AWS profile. Each setting is stored under the
/// name of its environment variable.
///
/// # Errors
/// Fails if no complete credentials are found, or if the AWS profile cannot be used.
pub(crate) fn settings(mut environment: Values) -> Result<Values, String> {
    for (given, needed) in PAIRS {
        if environment.contains_key(given) && !environment.contains_key(needed) {
            return Err(format!("{given} is set, but {needed} is not"));
        }
    }
    let has_credentials = environment.contains_key(KEY) || environment.contains_key(WEB_IDENTITY);
    let profile = match Profile::read(&environment) {
        Ok(profile) => profile,
        // The profile is not needed here, so ignore the error. A system service may have no access to its home
        // directory.
        Err(_) if has_credentials && !environment.contains_key("AWS_PROFILE") => Profile::default(),
        Err(why) => return Err(why),
    };
    if !has_credentials {
        environment.remove(TOKEN);
        environment.remove(EXPIRATION);
        match profile.credentials()? {
            Some(credentials) => environment.extend(credentials),
            None => check_service(&environment, &profile)?,
        }
    }
    if environment.contains_key(WEB_IDENTITY)
        && !environment.contains_key(KEY)
        && let Some(endpoint) = sts_endpoint(&environment, &profile)?
    {
        environment.insert(STS.to_owned(), endpoint);
    }
    let endpoints = ["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT"];
    let metadata = ["AWS_METADATA_ENDPOINT"];
    let service = environment.remove("AWS_EC2_METADATA_SERVICE_ENDPOINT");
    let service = service.or_else(|| profile.get("ec2_metadata_service_endpoint"));
    for (variables, value) in [
        (&["AWS_REGION", "AWS_DEFAULT_REGION"][..], profile.get("region")),
        (
            &endpoints,
            profile.get("s3.endpoint_url").or(profile.get("endpoint_url")),
        ),
        (&["AWS_CA_BUNDLE"], profile.get("ca_bundle")),
        (&metadata, service.map(|url| url.trim_end_matches('/').to_owned())),
    ] {
        if !variables.iter().any(|name| environment.contains_key(*name)) {
            environment.extend(value.map(|value| (variables[0].to_owned(), value)));
        }
    }
    // Error messages quote these URLs, and reach the log.
    let has_password = |name: &&str| {
        let url = environment.get(*name).and_then(|url| Url::parse(url).ok());
        url.is_some_and(|url| url.authority().contains('@'))
    };
    if let Some(name) = endpoints.into_iter().chain([STS]).find(has_password) {
        return Err(format!(
            "{name} must not contain a user or a password: set {KEY} and {SECRET}"
        ));
    }
    Ok(environment)
}

/// Returns the endpoint that exchanges the web identity token, or `None` for that of AWS. As in AWS's SDKs, the endpoint
/// for all services applies to STS, too. The library knows only [`STS`].
///
/// # Errors
/// Fails if only S3 has another vendor's endpoint. Keys from AWS would not work there, and that server may not be meant
/// to see the token.
fn sts_endpoint(environment: &Values, profile: &Profile) -> Result<Option<String>, String> {
    let variable = |name: &str| environment.get(name).cloned();
    let is_foreign = |url: &String| !is_of_aws(url);
    let named = variable(STS)
        .or_else(|| variable("AWS_ENDPOINT_URL").filter(is_foreign))
        .or_else(|| profile.get("sts.endpoint_url"));
    if named.is_some() {
        return Ok(named);
    }
    if !environment.contains_key("AWS_ENDPOINT_URL")
        && let Some(url) = profile.get("endpoint_url").filter(is_foreign)
    {
        return Ok(Some(url));
    }
    let of_s3 = variable("AWS_ENDPOINT_URL_S3")
        .or_else(|| variable("AWS_ENDPOINT"))
        .or_else(|| variable("AWS_ENDPOINT_URL"))
        .or_else(|| profile.get("s3.endpoint_url"));
    match of_s3.filter(is_foreign) {
        Some(url) => Err(format!(
            "{url} is not AWS, and no endpoint is named for the token in {WEB_IDENTITY}: set {STS}, or use {KEY} and {SECRET}"
        )),
        None => Ok(None),
    }
}

fn is_of_aws(url: &str) -> bool {
    let Ok(url) = Url::parse(url) else {
        return false;
    };
    let host = url.host_str().unwrap_or_default();
    // Anybody can run a server under other names of these domains, for example behind a load balancer.
    let is_s3 = host
        .split('.')
        .any(|label| label == "s3" || label.starts_with("s3-"));
    is_s3
        && [".amazonaws.com", ".amazonaws.com.cn"]
            .iter()
            .any(|domain| host.ends_with(domain))
}

/// The key and the endpoint that the AWS CLI would use.
pub struct AwsCli {
    /// The access key id.
    pub key: String,
    /// The secret access key.
    pub secret: String,
    /// The URL of the S3 endpoint, or `None` for AWS itself.
    pub endpoint: Option<String>,
}

/// Returns the settings that the AWS CLI would use, or `None` if they contain no access key.
pub fn aws_cli() -> Option<AwsCli> {
    let mut settings = settings(environment()).ok()?;
    Some(AwsCli {
        key: settings.remove(KEY)?,
        secret: settings.remove(SECRET)?,
        endpoint: settings
            .remove("AWS_ENDPOINT_URL_S3")
            .or(settings.remove("AWS_ENDPOINT_URL")),
    })
}

/// Checks that the operator has named a service that gives out credentials.
fn check_service(environment: &Values, profile: &Profile) -> Result<(), String> {
    let has = |name| environment.contains_key(name);
    let token_file = "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE";
    let disabled = environment.get("AWS_EC2_METADATA_DISABLED");
    if has(POD) && !has(token_file) && !has(CONTAINER) {
        return Err(format!("{POD} is set, but {token_file} is not"));
    }
    if has(CONTAINER) || has(POD) || disabled.is_some_and(|value| value.eq_ignore_ascii_case("false")) {
        return Ok(());
    }
    Err(format!(
        "no credentials: {KEY} and {SECRET} are not set, and the profile `{}` has none in {}. For the role of an EC2 \
         instance, set AWS_EC2_METADATA_DISABLED=false",
        profile.name, profile.files
    ))
}

/// One profile from the AWS config and credentials files.
#[derive(Default)]
struct Profile {
    name: String,
    /// The paths of the two files, for error messages.
    files: String,
    values: Values,
}

/// The JSON that a `credential_process` prints.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Printed {
    access_key_id: String,
    secret_access_key: String,
    session_token: Option<String>,
    expiration: Option<String>,
}

impl Profile {
    fn read(environment: &Values) -> Result<Profile, String> {
        let named = ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"];
        let named = named.iter().find_map(|name| environment.get(*name));
        let name = named.map_or("default", String::as_str);
        let home = environment.get("HOME").map(PathBuf::from);
        let home = home.or_else(std::env::home_dir).unwrap_or_else(|| "/".into());
        let path = |variable, default| {
            let path = environment.get(variable).map_or(default, String::as_str);
            path.strip_prefix("~/")
                .map_or_else(|| path.into(), |path| home.join(path))
        };
        let config: PathBuf = path("AWS_CONFIG_FILE", "~/.aws/config");
        let credentials: PathBuf = path("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials");
        let files = format!("{} and {}", credentials.display(), config.display());
        let mut config = sections(&config)?;
        let mut credentials = sections(&credentials)?;
        // Later sections in this list override earlier ones.
        let parts = [
            config.remove(name).filter(|_| name == "default"),
            config.remove(&format!("profile {name}")),
            credentials.remove(name),
        ];
        if name != "default" && parts.iter().all(Option::is_none) {
            return Err(format!("there is no profile `{name}` (AWS_PROFILE) in {files}"));
        }
        let mut values: Values = parts.into_iter().flatten().flatten().collect();
        let services = values.get("services");
        let services = services.and_then(|name| config.remove(&format!("services {name}")));
        values.extend(services.into_iter().flatten());
        let name = name.to_owned();
        Ok(Profile { name, files, values })
    }

    fn get(&self, name: &str) -> Option<String> {
        self.values.get(name).cloned()
    }

    /// Returns the profile's credentials under the names of their environment variables, or `None` if it has no
    /// credentials.
    fn credentials(&self) -> Result<Option<Values>, String> {
        let problem = |what: String| format!("the profile `{}` in {}: {what}", self.name, self.files);
        let has = |name: &str| self.values.contains_key(name);
        let variables = |names: &[&str], values: Vec<Option<String>>| {
            let pairs = names.iter().zip(values);
            Some(
                pairs
                    .filter_map(|(name, value)| Some((name.to_string(), value?)))
                    .collect(),
            )
        };
        if has("web_identity_token_file") && has("role_arn") {
            let values =
                ["web_identity_token_file", "role_arn", "role_session_name"].map(|name| self.get(name));
            return Ok(variables(
                &[WEB_IDENTITY, ROLE, "AWS_ROLE_SESSION_NAME"],
                values.into(),
            ));
        }
        if let Some(setting) = NOT_IMPLEMENTED.iter().find(|name| has(name)) {
            return Err(problem(format!(
                "{setting} is not implemented. Use another profile with `credential_process = aws configure \
                 export-credentials --profile {}`",
                self.name
            )));
        }
        let keys = ["aws_access_key_id", "aws_secret_access_key", "aws_session_token"];
        let keys = match (keys.map(|name| self.get(name)), self.get("credential_process")) {
            (keys @ [Some(_), Some(_), _], _) => keys.into(),
            ([None, None, _], None) => return Ok(None),
            ([None, None, _], Some(command)) => {
                run(&command).map_err(|why| problem(format!("credential_process: {why}")))?
            }
            _ => {
                return Err(problem(
                    "it needs both aws_access_key_id and aws_secret_access_key".into(),
                ));
            }
        };
        Ok(variables(&[KEY, SECRET, TOKEN, EXPIRATION], keys))
    }
}

/// Runs a `credential_process`. Returns the access key id, the secret key, the session token and the expiry time.
fn run(command: &str) -> Result<Vec<Option<String>>, String> {
    let mut shell = Command::new("sh");
    let output = shell.args(["-c", command]).stderr(Stdio::inherit()).output();
    let output = output.map_err(|error| error.to_string())?;
    if !output.status.success() {
        return Err(format!("it ended with {}", output.status));
    }
    // Discard the parser's error message, because it could quote a secret.
    let printed: Printed = serde_json::from_slice(&output.stdout)
        .map_err(|_| "it printed no JSON with AccessKeyId and SecretAccessKey")?;
    Ok(vec![
        Some(printed.access_key_id),
        Some(printed.secret_access_key),
        printed.session_token,
        printed.expiration,
    ])
}

/// Parses an AWS config or credentials file into its sections. A missing file has none. A setting `name` that is
/// indented below `s3 =` is returned as `s3.name`.
fn sections(path: &Path) -> Result<BTreeMap<String, Values>, String> {
    let text = match text_file::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.map_err(|error| format!("{}: {error}", path.display()))?,
    };
    let mut sections = BTreeMap::<String, Values>::new();
    let mut section = None;
    let mut parent = None::<(String, usize)>;
    for (number, whole) in text.lines().enumerate() {
        let line = whole.trim();
        let indent = whole.len() - whole.trim_start().len();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        if let Some((title, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            let words: Vec<_> = title.split_whitespace().collect();
            let title = words.join(" ").replace(['"', '\''], "");
            (section, parent) = (Some(sections.entry(title).or_default()), None);
            continue;
        }
        let (Some(section), Some((name, value))) = (&mut section, line.split_once(['=', ':'])) else {
            let path = path.display();
            let number = number + 1;
            return Err(format!(
                "{path}, line {number}: expected `[profile]` or `name = value`"
            ));
        };
        let name = name.trim().to_ascii_lowercase();
        let value = value.trim().to_owned();
        parent = parent.filter(|(_, outer)| indent > *outer);
        match &parent {
            Some((parent, _)) => drop(section.insert(format!("{parent}.{name}"), value)),
            None if value.is_empty() => parent = Some((name, indent)),
            None => drop(section.insert(name, value)),
        }
    }
    Ok(sections)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = r#"
[default]
region = eu-west-1
aws_access_key_id = overridden
aws_secret_access_key = overridden
# A comment.
[profile  other]
s3 =
  region = not-this-one
region=eu-north-1
services = own
credential_process = echo '{"Version": 1, "AccessKeyId": "P", "SecretAccessKey": "p", "SessionToken": "t"}'
[services own]
s3 =
  endpoint_url = http://127.0.0.1:1
[profile role]
role_arn = arn:aws:iam::1:role/a
source_profile = default
[profile half]
aws_access_key_id = H
[profile fails]
credential_process = exit 3
[profile none]
[profile pod]
web_identity_token_file = /token
role_arn = arn:aws:iam::1:role/a
endpoint_url = https://profile
"#;

    /// Returns the settings that result from these environment variables and the test's AWS files, formatted as
    /// `NAME=value`.
    fn with(variables: &[(&str, &str)]) -> Result<String, String> {
        let home = tempfile::tempdir().unwrap();
        let aws = home.path().join(".aws");
        std::fs::create_dir(&aws).unwrap();
        std::fs::write(aws.join("config"), CONFIG).unwrap();
        let credentials = "[default]\r\nAWS_ACCESS_KEY_ID = D\r\naws_secret_access_key = d=\r\n";
        std::fs::write(aws.join("credentials"), credentials).unwrap();
        let home = [("HOME", home.path().to_str().unwrap())];
        let variables = variables.iter().chain(&home);
        let found = settings(
            variables
                .map(|(name, value)| (name.to_string(), value.to_string()))
                .collect(),
        )?;
        let found = found
            .iter()
            .filter(|(name, _)| !["HOME", "AWS_PROFILE"].contains(&name.as_str()));
        let found: Vec<_> = found
            .map(|(name, value)| format!("{}={value}", &name[4..]))
            .collect();
        Ok(found.join(" "))
    }

    #[test]
    fn the_environment_comes_before_the_profile() {
        for (variables, expected) in [
            (
                &[(TOKEN, "stale")][..],
                "ACCESS_KEY_ID=D REGION=eu-west-1 SECRET_ACCESS_KEY=d=",
            ),
            (
                &[(KEY, "E"), (SECRET, "e"), ("AWS_DEFAULT_REGION", "r")],
                "ACCESS_KEY_ID=E DEFAULT_REGION=r SECRET_ACCESS_KEY=e",
            ),
            (
                &[("AWS_PROFILE", "other")],
                "ACCESS_KEY_ID=P ENDPOINT_URL=http://127.0.0.1:1 REGION=eu-north-1 SECRET_ACCESS_KEY=p SESSION_TOKEN=t",
            ),
        ] {
            assert_eq!(with(variables).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn an_endpoint_with_a_password_is_refused_without_showing_it() {
        let variables = [
            (KEY, "k"),
            (SECRET, "s"),
            ("AWS_ENDPOINT_URL", "http://u:hidden@s3"),
        ];
        let why = with(&variables).unwrap_err();
        assert!(
            why.contains("AWS_ENDPOINT_URL") && !why.contains("hidden"),
            "{why}"
        );
    }

    #[test]
    fn a_token_goes_to_aws_only_if_no_other_endpoint_is_named() {
        let sts = |variables: &[(&str, &str)]| {
            let found = with(&[&[(WEB_IDENTITY, "/token"), (ROLE, "role")], variables].concat())?;
            let endpoint = found
                .split(' ')
                .find_map(|it| it.strip_prefix("ENDPOINT_URL_STS="));
            Ok::<_, String>(endpoint.unwrap_or("AWS").to_owned())
        };
        let all = ("AWS_ENDPOINT_URL", "https://all");
        let only_s3 = ("AWS_ENDPOINT_URL_S3", "https://s3");
        let pod = ("AWS_PROFILE", "pod");
        for (variables, expected) in [
            (&[][..], "AWS"),
            (
                &[("AWS_ENDPOINT_URL", "https://s3.eu-west-1.amazonaws.com")],
                "AWS",
            ),
            (&[all, only_s3, pod], "https://all"),
            (&[all, (STS, "https://sts")], "https://sts"),
            (&[pod], "https://profile"),
        ] {
            assert_eq!(sts(variables).as_deref(), Ok(expected), "{variables:?}");
        }
        for variable in [
            only_s3,
            ("AWS_ENDPOINT", "https://minio.elb.amazonaws.com"),
            ("AWS_PROFILE", "other"),
        ] {
            assert!(sts(&[variable]).unwrap_err().contains(STS), "{variable:?}");
        }
        assert!(with(&[pod]).unwrap().contains("ENDPOINT_URL_STS=https://profile"));
    }

    #[test]
    fn incomplete_credentials_are_named_and_never_lead_to_a_metadata_service() {
        let none = ("AWS_PROFILE", "none");
        for (variables, why) in [
            (&[(KEY, "E")][..], "but AWS_SECRET_ACCESS_KEY is not"),
            (&[(WEB_IDENTITY, "/token")], "but AWS_ROLE_ARN is not"),
            (&[none, (POD, "http://127.0.0.1:1")], "TOKEN_FILE is not"),
            (&[none], "no credentials"),
            (&[none, ("AWS_EC2_METADATA_DISABLED", "true")], "no credentials"),
            (&[("AWS_PROFILE", "missing")], "there is no profile `missing`"),
            (&[("AWS_PROFILE", "role")], "role_arn is not implemented"),
            (&[("AWS_PROFILE", "half")], "needs both"),
            (&[("AWS_PROFILE", "fails")], "exit status: 3"),
        ] {
            let said = with(variables).unwrap_err();
            assert!(said.contains(why), "{variables:?}: {said}");
        }
    }
}
