//! `minfs share`: creates a presigned URL for downloading a file from the S3 gateway.

use std::path::{Path, PathBuf};
use std::time::Duration;

use chrono::Utc;
use clap::Args;
use minfs_client::proto::objects::object_keys::{ATTRIBUTES, is_sealed, key_of};
use minfs_client::{Client, Error};
use minfs_daemon::settings::addresses;
use minfs_s3::keys::{AccessKey, MINIO_VARIABLES, VARIABLES};
use minfs_s3::presign::{Link, MAX_LIFETIME};
use minfs_security::Mode;
use reqwest::header::{HeaderMap, HeaderValue, RANGE};
use serde_json::json;

use crate::shared::arguments::options::duration;
use crate::shared::arguments::paths::clean;
use crate::shared::content;
use crate::shared::endpoint::{self, Endpoint};
use crate::shared::environment::variable;
use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::profiles::Profile;
use crate::shared::terminal::output::{Output, printable};

/// Create a link with which anybody can download a file for a limited time (a presigned URL)
///
/// The link points to the S3 gateway, and is signed with an S3 key. The download uses the rights of that key, and the
/// link stops working if the key is deleted. The command takes the key from --key-file, or else from MINFS_ACCESS_KEY
/// and MINFS_SECRET_KEY. Otherwise it uses the key of the AWS CLI, provided that an endpoint URL is configured as well.
#[derive(Debug, Args)]
pub(crate) struct Share {
    /// How long the link works; at most 7 days
    #[arg(long = "for", aliases = ["expire", "expires-in"], value_name = "TIME", default_value = "1day", value_parser = lifetime)]
    lasts: Duration,
    /// The public URL of the S3 gateway [env: MINFS_ENDPOINT] [default: the endpoint in the profile or in the AWS CLI's
    /// settings, the URL of `minfs server`, or port 9000 on the MetaServer's host]
    #[arg(long, alias = "endpoint-url", value_name = "URL")]
    endpoint: Option<String>,
    /// A file with an S3 key, such as `credentials` in the data directory of `minfs server`, or the saved output of
    /// `minfs user key`
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// The directory that the S3 gateway was given as --root
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub(crate) root: String,
    /// The region that the S3 gateway was given as --region
    #[arg(long, value_name = "NAME", default_value = "us-east-1")]
    region: String,
    /// Absolute path of a file in a bucket
    pub(crate) path: String,
}

fn lifetime(text: &str) -> Result<Duration, String> {
    match duration(text)? {
        lasts if (Duration::from_secs(1)..=MAX_LIFETIME).contains(&lasts) => Ok(lasts),
        _ => Err("a link of S3 works for 1 second to 7 days".to_owned()),
    }
}

impl Share {
    pub(crate) async fn run(
        &self,
        client: &Client,
        profile: &Profile,
        out: &mut Output,
    ) -> Result<Exit, Failure> {
        let path = clean(&self.path)?;
        let root = clean(&self.root)?;
        let node = content::files(client, 1).stat_file(&path).await?;
        if node.extended.get(ATTRIBUTES).is_some_and(|it| is_sealed(it)) {
            let why = format!("{path} is encrypted with a customer's key (SSE-C), which a link cannot carry");
            return Err(Error::FailedPrecondition(why).into());
        }
        let object = object_of(&path, &root)?;
        let (endpoint, key) = self.gateway(client, profile).await?;
        let (mut scheme, host) = endpoint.parts();
        let now = Utc::now();
        let link = Link {
            host,
            object: &object,
            region: &self.region,
            made: &now.format("%Y%m%dT%H%M%SZ").to_string(),
            lifetime: self.lasts,
        };
        let target = link.sign(&key);
        if !endpoint.is_https {
            scheme = check(&endpoint, &target, out).await?;
        }
        let url = format!("{scheme}://{host}{target}");
        let ends = out
            .style()
            .time((now.timestamp() + self.lasts.as_secs().cast_signed()) * 1000);
        out.result(&json!({"path": path, "url": url, "expires": ends}), url);
        out.note(format!(
            "the link expires at {ends}. If recipients do not reach S3 as {host}, give --endpoint"
        ));
        Ok(Exit::Ok)
    }

    async fn gateway(&self, client: &Client, profile: &Profile) -> Result<(Endpoint, AccessKey), Failure> {
        let named = self
            .endpoint
            .clone()
            .or(profile.endpoint.clone())
            .or(variable("MINFS_ENDPOINT"));
        let of_variables = |names| AccessKey::from_variables(names).map_err(Failure::Usage);
        let key = match self.key_file.as_ref().or(profile.key_file.as_ref()) {
            Some(file) => Some(read_key(file)?),
            None => of_variables(VARIABLES)?,
        };
        // Use the AWS CLI's key only if an endpoint is configured. Otherwise that key is meant for Amazon's S3.
        let aws = (named.is_none() || key.is_none())
            .then(minfs_backup::aws_cli)
            .flatten();
        let aws = aws.filter(|aws| named.is_some() || aws.endpoint.is_some());
        let (of_aws, aws_key) = aws
            .map(|aws| {
                (
                    aws.endpoint,
                    AccessKey {
                        id: aws.key,
                        secret: aws.secret,
                    },
                )
            })
            .unzip();
        let key = match key.or(aws_key) {
            Some(key) => key,
            None => of_variables(MINIO_VARIABLES)?.ok_or_else(|| Failure::Usage(NO_KEY.to_owned()))?,
        };
        let named = match named.or(of_aws.flatten()) {
            None => reported_endpoint(client).await,
            named => named,
        };
        let endpoint = named.unwrap_or_else(|| {
            let server = client.addresses().into_iter().next().unwrap_or_default();
            let scheme = client.options().tls.mode().http_scheme();
            let host = server.rsplit_once(':').map_or("localhost", |(host, _)| host);
            format!("{scheme}://{host}:{}", addresses::S3)
        });
        Ok((Endpoint::parse(&endpoint)?, key))
    }
}

/// Returns the S3 URL that a `minfs server` reports. In a secured cluster, any DataServer could report a false one.
async fn reported_endpoint(client: &Client) -> Option<String> {
    let tls = &client.options().tls;
    if tls.mode() != Mode::Off && !tls.has_relay() {
        return None;
    }
    let gateways = client.gateways().await.ok()?;
    gateways.into_iter().map(|it| it.url).find(|url| !url.is_empty())
}

const NO_KEY: &str = "a link needs an S3 key: give --key-file, such as `credentials` in the directory of `minfs server`, or set \
                      MINFS_ACCESS_KEY and MINFS_SECRET_KEY";

fn read_key(file: &Path) -> Result<AccessKey, Failure> {
    let text = minfs_input::text_file::read(file).map_err(|error| local_failure(file, error))?;
    AccessKey::from_text(&text).map_err(|why| Failure::Usage(format!("{}: {why}", file.display())))
}

/// Converts the normalized path of a file to its S3 name, `bucket/key`.
fn object_of(path: &str, root: &str) -> Result<String, Error> {
    let outside = |why: &str| Error::InvalidArgument(format!("S3 does not reach {path}: {why}"));
    let below = path
        .strip_prefix(root.trim_end_matches('/'))
        .and_then(|rest| rest.strip_prefix('/'));
    let parts = below.and_then(|below| below.split_once('/'));
    let (bucket, rest) =
        parts.ok_or_else(|| outside(&format!("only the directories in {root} are buckets")))?;
    if !minfs_s3::is_bucket_name(bucket) {
        return Err(outside(
            "the name of a bucket has only letters, digits, `-`, `_` and `.`",
        ));
    }
    let key = key_of(rest).ok_or_else(|| outside("it belongs to an upload that is not complete"))?;
    Ok(format!("{bucket}/{key}"))
}

/// Tests the link, and fails if the gateway rejects it. An unreachable gateway causes only a warning, because it may be
/// reachable from the recipient's network. Returns the URL scheme that the gateway expects.
async fn check(endpoint: &Endpoint, target: &str, out: &Output) -> Result<&'static str, Failure> {
    // The HTTP client would resolve `.` and `..` as browsers do, and so ask for another key.
    let (path, _) = target.split_once('?').unwrap_or((target, ""));
    if path.split('/').any(|part| matches!(part, "." | "..")) {
        out.remark("the link was not tried: its key contains `.` or `..`, so it needs `curl --path-as-is`");
        return Ok("http");
    }
    let address = &endpoint.address;
    let url = format!("http://{address}{target}");
    let first_byte = HeaderMap::from_iter([(RANGE, HeaderValue::from_static("bytes=0-0"))]);
    match endpoint::get(&url, first_byte, endpoint::WITHIN).await {
        Ok((status @ (403 | 404), answer)) => {
            let code = answer
                .split_once("<Code>")
                .and_then(|(_, rest)| rest.split_once('<'));
            let code = code.map_or(status.to_string(), |(code, _)| code.to_owned());
            Err(Failure::Client(match status {
                403 => Error::Denied(format!(
                    "{address} refuses the link with {code}: is the key one of this gateway?"
                )),
                _ => Error::NotFound(format!(
                    "{address} answers the link with {code}: are --endpoint and --root right?"
                )),
            }))
        }
        Ok((400, answer)) if answer.contains("HTTPS") => Ok("https"),
        Ok(_) => Ok("http"),
        Err(error) => {
            out.remark(printable(&format!("the link was not tried: {address}: {error}")));
            Ok("http")
        }
    }
}
