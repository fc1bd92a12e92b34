//! Shares a file or a folder: creates expiring download links, and shows the commands with which other programs can
//! access it.

use askama::Template;
use http::StatusCode;
use minfs_client::keys::TemporaryKey;
use minfs_client::proto::transport::address::HostPort;
use minfs_client::{Client, Kind, Moment};
use minfs_daemon::shell::{PersonalMount, quoted};
use minfs_s3::public::{Public, place_of};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::content;
use super::public::Lookup;
use crate::failure::{Failure, Result};
use crate::place::{PageLocation, encode};
use crate::response::Response;
use crate::signature::{Purpose, Signer};
use crate::text::Time;
use crate::visit::{Request, Visit};

const IN_URL: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

const MAX_LIFETIME_MS: i64 = minfs_sign_on::LINKS_LAST.as_millis() as i64;

#[derive(Template)]
#[template(path = "share.html")]
struct Share<'a> {
    place: &'a PageLocation,
    token: &'a str,
    link: Option<(String, Time)>,
    /// What everybody may do with the path through S3, and its S3 URL.
    public: Option<(Public, String)>,
}

async fn page(visit: &Visit, place: &PageLocation, link: Option<(String, Time)>) -> Result<Response> {
    let token = visit.token();
    let node = place.stat(visit.client()).await?;
    let public = Lookup::at(visit, place).await?.public(place, &node);
    let at = place_of(
        &visit.request.console.settings.s3_root,
        place.path.as_str(),
        node.kind() == Kind::Directory,
    );
    let url = at.map(|(bucket, key)| {
        let name = bucket.rsplit('/').next().unwrap_or_default();
        let key = Vec::from_iter(
            key.split('/')
                .map(|part| utf8_percent_encode(part, IN_URL).to_string()),
        );
        format!(
            "{}/{name}/{}",
            endpoint(visit).trim_end_matches('/'),
            key.join("/")
        )
    });
    let public = public.zip(url);
    visit.page(
        "files",
        &format!("Share {}", place.title()),
        &Share {
            place,
            token,
            link,
            public,
        },
    )
}

pub(crate) async fn form(visit: &Visit) -> Result<Response> {
    page(visit, &visit.params().place(visit.client()).await?, None).await
}

/// Returns the part of a share link that the signature covers.
fn signed(place: &PageLocation, key: &str, until_ms: i64) -> String {
    format!("{}&key={}&until={until_ms}", place.url("shared"), encode(key))
}

/// Pins `place` to one moment, and fails if its path contains a symbolic link at that moment. Otherwise anyone with
/// write access there could redirect a share link to any file that the link's creator may read.
async fn without_links(client: &Client, place: &PageLocation) -> Result<PageLocation> {
    let place = if place.is_past() {
        place.clone()
    } else {
        place.at(client.present_moment(place.path.as_str()).await?)
    };
    for part in place.ancestors().iter().chain([&place]) {
        if part.stat(client).await?.kind() == Kind::Symlink {
            let what = format!("{} is a symbolic link, and those are not shared", part.path);
            return Err(Failure::new(
                StatusCode::FORBIDDEN,
                what,
                "Share the file or folder that it leads to.",
            ));
        }
    }
    Ok(place)
}

pub(crate) async fn link(visit: &Visit) -> Result<Response> {
    let place = visit.params().place(visit.client()).await?;
    without_links(visit.client(), &place).await?;
    let lifetime = i64::try_from(visit.params().duration("for")?.as_millis()).ok();
    let lifetime = lifetime.filter(|ms| *ms <= MAX_LIFETIME_MS);
    let until =
        Time::now().0 + lifetime.ok_or_else(|| Failure::invalid("a link works for 30 days at most"))?;
    // Sign with a long-lived key, because the link must outlive the temporary key of a single sign-on session.
    let lasting = TemporaryKey::parse(&visit.identity.session.key)
        .map(|id| id.lasting().unwrap_or(id.origin.to_owned()));
    let id = lasting.as_ref().unwrap_or(&visit.identity.session.key);
    let key = visit
        .request
        .console
        .key(id)
        .await?
        .ok_or_else(|| Failure::invalid("your key was deleted"))?;
    let url = signed(&place, id, until);
    let url = format!(
        "{url}&signature={}",
        Signer::new(&key.secret).sign(Purpose::Share, &url)
    );
    page(visit, &place, Some((url, Time(until)))).await
}

/// Serves a share link. The download uses the current rights of the user who created the link.
pub(crate) async fn download(request: &Request) -> Result<Response> {
    let params = &request.params;
    let ended = |what| Failure::new(StatusCode::FORBIDDEN, what, "Ask the sender for a new link.");
    let place = params
        .present_place()?
        .at(Moment::of_change(params.number("at").unwrap_or(0)));
    let until = params.get("until").parse().unwrap_or(0);
    let url = signed(&place, params.get("key"), until);
    request.take_turn().await?;
    let key = request.console.key(params.get("key")).await?;
    let key = request.judge(key, |key| {
        Signer::new(&key.secret).verify(Purpose::Share, &url, params.get("signature"))
    });
    let key = key.ok_or_else(|| ended("this link is not complete, or its key has ended"))?;
    if until < Time::now().0 {
        return Err(ended("this link has expired"));
    }
    let files = request.console.files_of(&key);
    content::attachment(request, &files, &without_links(files.client(), &place).await?).await
}

#[derive(Template)]
#[template(path = "connect.html")]
struct Connect<'a> {
    place: &'a PageLocation,
    /// The example commands, each with a label such as the program's name.
    commands: Vec<(&'static str, String)>,
    has_s3: bool,
    has_entrance: bool,
}

/// The URL of the S3 gateway.
fn endpoint(visit: &Visit) -> String {
    let settings = &visit.request.console.settings;
    settings.s3_endpoint.clone().unwrap_or_else(|| {
        let host = visit.request.host();
        let host = HostPort::split(host).map_or(host, |address| address.host);
        let scheme = visit.client().options().tls.http_scheme();
        format!("{scheme}://{host}:{}", settings.s3_port)
    })
}

pub(crate) fn commands(visit: &Visit) -> Result<Response> {
    let place = visit.params().present_place()?;
    let settings = &visit.request.console.settings;
    let endpoint = endpoint(visit);
    let mut commands = Vec::new();
    let prefix = prefix_of(place.path.as_str(), &settings.s3_root);
    if let Some(prefix) = &prefix {
        let key = format!(
            "export AWS_ACCESS_KEY_ID={} AWS_SECRET_ACCESS_KEY=YOUR_SECRET",
            TemporaryKey::parse(&visit.identity.session.key)
                .filter(|id| !id.is_lasting)
                .map_or(quoted(&visit.identity.session.key), |_| "YOUR_KEY".to_owned())
        );
        let aws = format!(
            "aws --endpoint-url {} s3 ls {}",
            quoted(&endpoint),
            quoted(&format!("s3://{prefix}"))
        );
        let remote = quoted(&format!(":s3,provider=Other,env_auth:{prefix}"));
        let rclone = format!("rclone lsf --s3-endpoint {} {remote}", quoted(&endpoint));
        commands.extend([
            ("Your key, for both S3 clients", key),
            ("AWS CLI", aws),
            ("rclone", rclone),
        ]);
    }
    let servers = quoted(&visit.client().addresses().join(","));
    let has_entrance = visit.request.console.has_entrance();
    // After `minfs connect`, the user's profile contains the server addresses. Passing `--server` would disable that
    // profile.
    let server = if has_entrance {
        String::new()
    } else {
        format!(" --server {servers}")
    };
    let mount = PersonalMount {
        path: place.path.as_str(),
        name: "minfs",
    };
    commands.push(("Mount", mount.command(&format!("minfs{server}"))));
    let page = Connect {
        place: &place,
        commands,
        has_s3: prefix.is_some(),
        has_entrance,
    };
    visit.page("files", &format!("Connect to {}", place.title()), &page)
}

/// Returns the S3 prefix of a folder as `bucket/key/`, or `None` if the folder is not accessible through S3.
fn prefix_of(path: &str, root: &str) -> Option<String> {
    if path.trim_end_matches('/') == root.trim_end_matches('/') {
        return Some(String::new());
    }
    let (bucket, prefix) = place_of(root, path, true)?;
    Some(format!("{}/{prefix}", bucket.rsplit('/').next()?))
}

#[cfg(test)]
mod tests {
    #[test]
    fn s3_reaches_the_folders_in_buckets() {
        for (path, root, prefix) in [
            ("/", "/", Some("")),
            ("/photos", "/", Some("photos/")),
            ("/s3/photos/a b/%..", "/s3", Some("photos/a b/../")),
            ("/my photos/a", "/", None),
            ("/s3x/photos", "/s3", None),
        ] {
            assert_eq!(super::prefix_of(path, root).as_deref(), prefix, "{path}");
        }
    }
}
