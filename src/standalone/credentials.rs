//! The first key for S3: from the environment, or made at the first start and kept in the data directory.
//!
//! The file has the format of AWS's programs, so they can read it (`AWS_SHARED_CREDENTIALS_FILE`).

use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use minfs_daemon::durable;
use rand::distr::{Alphanumeric, SampleString};

const ACCESS_KEY: &str = "aws_access_key_id";
const SECRET_KEY: &str = "aws_secret_access_key";

/// An access key for S3.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Credentials {
    pub(super) access_key: String,
    pub(super) secret_key: String,
    /// The file that has them. `None`: they are from the environment.
    pub(super) file: Option<PathBuf>,
}

impl Credentials {
    /// The keys in the environment, or those in `dir`. If there are none, it makes new ones.
    ///
    /// # Errors
    /// Only one of the two is in the environment, or the file cannot be read or written.
    pub(super) fn of(environment: [Option<String>; 2], dir: &Path) -> io::Result<Credentials> {
        match environment {
            [Some(access_key), Some(secret_key)] => Ok(Credentials {
                access_key,
                secret_key,
                file: None,
            }),
            [None, None] => read(&dir.join("credentials")),
            [Some(_), None] | [None, Some(_)] => Err(io::Error::other(
                "set both MINFS_ACCESS_KEY and MINFS_SECRET_KEY, or none of them",
            )),
        }
    }
}

impl Credentials {
    /// What a new user tries first.
    pub(super) fn instructions(&self, endpoint: &str, meta_server: &str) -> String {
        let Credentials {
            access_key,
            secret_key,
            file,
        } = self;
        let (key, export) = match file {
            Some(file) => (
                format!("{access_key}, with the secret {secret_key}"),
                format!("AWS_SHARED_CREDENTIALS_FILE={}", quoted(file)),
            ),
            // The secret stays where it is.
            None => (
                format!("{access_key}, with the secret in MINFS_SECRET_KEY"),
                "AWS_ACCESS_KEY_ID=\"$MINFS_ACCESS_KEY\" AWS_SECRET_ACCESS_KEY=\"$MINFS_SECRET_KEY\""
                    .to_owned(),
            ),
        };
        format!(
            "\
MinFS is ready.

S3       {endpoint}
key      {key}
minfs    --server {meta_server}

Try it in another terminal:

  export AWS_ENDPOINT_URL={endpoint} {export}
  aws s3 mb s3://photos
  rclone copy ~/Pictures \":s3,provider=Other,env_auth,endpoint='{endpoint}':photos\"
  minfs --server {meta_server} ls -l -R /
"
        )
    }
}

/// A path for a shell.
fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}

fn read(path: &Path) -> io::Result<Credentials> {
    let text = match minfs_proto::text_file::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => create(path)?,
        text => text.map_err(|error| in_file(path, &error.to_string()))?,
    };
    let value = |name| {
        let values = text.lines().filter_map(|line| line.split_once('='));
        let mut named = values.filter(|(key, _)| key.trim() == name);
        let value = named.next().map(|(_, value)| value.trim().to_owned());
        value.ok_or_else(|| in_file(path, &format!("{name} is missing")))
    };
    Ok(Credentials {
        access_key: value(ACCESS_KEY)?,
        secret_key: value(SECRET_KEY)?,
        file: Some(path.to_owned()),
    })
}

/// Writes a new key that only the owner of the file can read.
fn create(path: &Path) -> io::Result<String> {
    let secret_key = Alphanumeric.sample_string(&mut rand::rng(), 40);
    let text = format!("[default]\n{ACCESS_KEY} = minfs\n{SECRET_KEY} = {secret_key}\n");
    write_private(path, text.as_bytes())?;
    Ok(text)
}

/// Writes a file that only its owner can read. After a crash it is complete or missing.
pub(super) fn write_private(path: &Path, content: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let write = || {
        let mut file = options.open(&new)?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(&new, path)
    };
    write().map_err(|error| durable::with_path(path, &error))?;
    durable::sync_dir(path.parent().unwrap_or(Path::new(".")))
}

fn in_file(path: &Path, what: &str) -> io::Error {
    io::Error::other(format!("{}: {what}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn new_keys_are_kept_and_private() {
        let dir = tempfile::tempdir().unwrap();
        let first = Credentials::of([None, None], dir.path()).unwrap();
        assert_eq!((&*first.access_key, first.secret_key.len()), ("minfs", 40));
        let mode = fs::metadata(first.file.as_ref().unwrap())
            .unwrap()
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(Credentials::of([None, None], dir.path()).unwrap(), first);
        let other = tempfile::tempdir().unwrap();
        assert_ne!(
            Credentials::of([None, None], other.path()).unwrap().secret_key,
            first.secret_key
        );
    }

    #[test]
    fn the_environment_comes_first_and_must_be_complete() {
        let dir = tempfile::tempdir().unwrap();
        let [access, secret] = ["a", "s"].map(|key| Some(key.to_owned()));
        let keys = Credentials::of([access.clone(), secret], dir.path()).unwrap();
        assert_eq!(
            (&*keys.access_key, &*keys.secret_key, keys.file),
            ("a", "s", None)
        );
        let error = Credentials::of([access, None], dir.path()).unwrap_err();
        assert!(error.to_string().contains("MINFS_SECRET_KEY"), "{error}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_damaged_file_is_named() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(
            dir.path().join("credentials"),
            "[default]\naws_access_key_id = a\n",
        )
        .unwrap();
        let error = Credentials::of([None, None], dir.path()).unwrap_err().to_string();
        assert!(
            error.ends_with("credentials: aws_secret_access_key is missing"),
            "{error}"
        );
    }
}
