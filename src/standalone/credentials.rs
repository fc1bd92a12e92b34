//! The S3 key of `minfs server` itself. It comes from the environment, or is generated at the first start and saved in
//! the data directory.
//!
//! The saved file has the format of an AWS credentials file, so AWS tools can read it through
//! `AWS_SHARED_CREDENTIALS_FILE`.

use std::io::{self, ErrorKind, IsTerminal};
use std::path::{Path, PathBuf};

use minfs_daemon::disk::durable;
use minfs_s3::OneKey;
use minfs_s3::keys::{AccessKey, MINIO_VARIABLES, VARIABLES};
use rand::distr::{Alphanumeric, SampleString};

use super::network::Network;

const ACCESS_KEY: &str = "aws_access_key_id";
const SECRET_KEY: &str = "aws_secret_access_key";

/// The access key that is shown at the start, and where it comes from.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Credentials {
    key: AccessKey,
    origin: Origin,
    /// The key from the `credentials` file, if the main key comes from MinIO's variables. It stays valid, because those
    /// variables may have been set for another program.
    second: Option<AccessKey>,
}

#[derive(Debug, PartialEq, Eq)]
enum Origin {
    Variables([&'static str; 2]),
    File(PathBuf),
}

impl Credentials {
    /// Returns the S3 key from MinFS's environment variables, or else from MinIO's. Returns `None` if neither set
    /// defines a key.
    pub(super) fn from_environment() -> Result<Option<Credentials>, String> {
        let of = |names| {
            let found = AccessKey::from_variables(names)?;
            Ok::<_, String>(found.map(|key| Credentials {
                key,
                origin: Origin::Variables(names),
                second: None,
            }))
        };
        let found = of(VARIABLES)?.or_else(|| {
            of(MINIO_VARIABLES).unwrap_or_else(|why| {
                super::say(&format!("warning: {why}"));
                None
            })
        });
        if let Some(Credentials {
            key,
            origin: Origin::Variables([id_in, _]),
            ..
        }) = &found
        {
            key.check_id(id_in)?;
        }
        Ok(found)
    }

    /// Returns the key from the `environment` if there is one, and otherwise the key saved in `dir`. Generates and
    /// saves a key if neither exists.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub(super) fn of(environment: Option<Credentials>, dir: &Path) -> io::Result<Credentials> {
        let file = dir.join("credentials");
        match environment {
            Some(found) if found.origin == Origin::Variables(MINIO_VARIABLES) && file.exists() => {
                Ok(Credentials {
                    second: Some(read(&file)?),
                    ..found
                })
            }
            Some(found) => Ok(found),
            None => Ok(Credentials {
                key: read(&file)?,
                origin: Origin::File(file),
                second: None,
            }),
        }
    }

    /// Returns the server's own access keys in the form that the S3 gateway needs. Requests with these keys have the
    /// rights of `user`.
    pub(super) fn keys(&self, user: &str) -> impl Iterator<Item = OneKey> {
        let keys = [&self.key].into_iter().chain(&self.second);
        keys.map(move |key| OneKey::new(&key.id, &key.secret, user))
    }

    /// Returns the id of the access key that the server prints at startup.
    pub(super) fn id(&self) -> &str {
        &self.key.id
    }

    /// Returns the welcome text that the server prints when it is ready: its addresses, its key and, unless
    /// `is_quiet`, example commands.
    pub(super) fn instructions(
        &self,
        endpoint: &str,
        meta_server: &str,
        console: Option<&str>,
        network: Option<&Network>,
        is_quiet: bool,
    ) -> String {
        let is_logged = output_may_be_logged();
        let omissions = if is_logged {
            self.omissions(meta_server, console.is_some())
        } else {
            String::new()
        };
        let console = console.map(|link| match link.split_once("login?") {
            Some((address, _)) if is_logged => format!("console  {address}\n"),
            _ => format!("console  {link}\n"),
        });
        let console = console.unwrap_or_default();
        let AccessKey { id, secret } = &self.key;
        let (key, export) = match &self.origin {
            Origin::File(file) => (
                if is_logged {
                    format!("{id}, with the secret in {}", file.display())
                } else {
                    format!("{id}, with the secret {secret}")
                },
                format!("AWS_SHARED_CREDENTIALS_FILE={}", quoted(file)),
            ),
            // Print only the name of the variable, not the secret itself.
            Origin::Variables([id_in, secret_in]) => (
                format!("{id}, with the secret in {secret_in}"),
                format!("AWS_ACCESS_KEY_ID=\"${id_in}\" AWS_SECRET_ACCESS_KEY=\"${secret_in}\""),
            ),
        };
        // The host in the printed URL selects the certificate. Invitations may contain a different URL.
        let host = (endpoint.trim_start_matches("https://").rsplit_once(':')).map_or("", |(host, _)| host);
        let ca_file = network
            .filter(|it| !it.https.is_public(host))
            .and_then(|it| it.ca_file.as_ref());
        let [aws_ca, rclone_ca] = ["AWS_CA_BUNDLE=", "--ca-cert "].map(|option| {
            ca_file
                .map(|file| format!(" {option}{}", quoted(file)))
                .unwrap_or_default()
        });
        // rclone 1.60 fails if this variable names a file.
        let without_bundle = if ca_file.is_some() {
            "env -u AWS_CA_BUNDLE "
        } else {
            ""
        };
        let with_variables = match &self.origin {
            Origin::File(_) => String::new(),
            Origin::Variables([id_in, secret_in]) => format!(" that has {id_in} and {secret_in}"),
        };
        let (relay, invite) = network
            .map(|network| {
                let invite = format!(
                    "
To connect a person on another machine:

  minfs --server {meta_server} user add anna
  minfs --server {meta_server} user grant anna write /photos
  minfs --server {meta_server} user invite anna        # she gives the text to `minfs connect`
"
                );
                (
                    format!("network  {}\n", network.entrance.servers.join(",")),
                    invite,
                )
            })
            .unwrap_or_default();
        let addresses = format!(
            "\
MinFS is ready.

S3       {endpoint}
key      {key}
minfs    --server {meta_server}
{relay}{console}"
        );
        if is_quiet {
            return addresses;
        }
        format!(
            "{addresses}
Try it in another terminal{with_variables}:

  export AWS_ENDPOINT_URL={endpoint} {export}{aws_ca}
  aws s3 mb s3://photos
  {without_bundle}rclone{rclone_ca} copy ~/Pictures \":s3,provider=Other,env_auth,endpoint='{endpoint}':photos\"
  minfs --server {meta_server} ls -l -R /
{invite}{omissions}"
        )
    }

    /// Returns the end of a welcome text without secrets, which says how to get in without them.
    fn omissions(&self, meta_server: &str, has_console: bool) -> String {
        let mut text = "\nThis output may be a log, so it has no secret.\n".to_owned();
        if let Origin::File(file) = &self.origin {
            text += &format!(
                "Read the secret with `cat {}`, or create another key with `minfs --server {meta_server} user key admin`.\n",
                quoted(file)
            );
        }
        if has_console {
            text += "Sign in to the console with the key. A server that starts in a terminal also prints a link that signs in.\n";
        }
        text
    }
}

/// Returns whether stdout may end up in a log, which other people read. Process 1 is the main process of a container,
/// whose output the runtime logs even if it is a terminal.
fn output_may_be_logged() -> bool {
    !io::stdout().is_terminal() || std::process::id() == 1
}

/// Quotes a path for use in a shell command.
fn quoted(path: &Path) -> String {
    minfs_daemon::shell::quoted(&path.to_string_lossy())
}

fn read(path: &Path) -> io::Result<AccessKey> {
    let text = match minfs_input::text_file::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => create(path)?,
        text => text.map_err(|error| in_file(path, &error.to_string()))?,
    };
    let key = AccessKey::from_text(&text).map_err(|why| in_file(path, &why))?;
    key.check_id(ACCESS_KEY).map_err(|why| in_file(path, &why))?;
    Ok(key)
}

/// Generates an S3 key, and saves it in a file that only its owner can read. Returns the text of that file.
fn create(path: &Path) -> io::Result<String> {
    let secret_key = Alphanumeric.sample_string(&mut rand::rng(), 40);
    let text = format!("[default]\n{ACCESS_KEY} = minfs\n{SECRET_KEY} = {secret_key}\n");
    durable::replace_private_file(path, text.as_bytes())?;
    Ok(text)
}

fn in_file(path: &Path, what: &str) -> io::Error {
    io::Error::other(format!("{}: {what}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use std::fs;

    use super::*;

    #[test]
    fn new_keys_are_kept_and_private() {
        let dir = tempfile::tempdir().unwrap();
        let first = Credentials::of(None, dir.path()).unwrap();
        assert_eq!((&*first.key.id, first.key.secret.len()), ("minfs", 40));
        let mode = fs::metadata(dir.path().join("credentials"))
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(Credentials::of(None, dir.path()).unwrap(), first);
        let other = tempfile::tempdir().unwrap();
        assert_ne!(Credentials::of(None, other.path()).unwrap().key, first.key);
    }

    #[test]
    fn the_environment_comes_first_and_only_that_of_minio_leaves_the_file_valid() {
        let dir = tempfile::tempdir().unwrap();
        let keys = |names| {
            let environment = Credentials {
                key: AccessKey::from_text("a s").unwrap(),
                origin: Origin::Variables(names),
                second: None,
            };
            let Credentials { key, second, .. } = Credentials::of(Some(environment), dir.path()).unwrap();
            (key.id, second.map(|key| key.id))
        };
        assert_eq!(keys(MINIO_VARIABLES), ("a".to_owned(), None));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        Credentials::of(None, dir.path()).unwrap();
        assert_eq!(keys(VARIABLES), ("a".to_owned(), None));
        assert_eq!(keys(MINIO_VARIABLES), ("a".to_owned(), Some("minfs".to_owned())));
    }

    #[test]
    fn a_damaged_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(
            dir.path().join("credentials"),
            "[default]\naws_access_key_id = a\n",
        )
        .unwrap();
        let error = Credentials::of(None, dir.path()).unwrap_err().to_string();
        assert!(
            error.ends_with("credentials: aws_secret_access_key is missing"),
            "{error}"
        );
    }
}
