//! `connect`: turns an invitation into a profile.
//!
//! Invariant: the command saves the profile only after the server has accepted the token. It never replaces a profile that belongs to
//! another site.

use std::fs;
use std::io::{self, BufRead, IsTerminal};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use clap::Args;
use minfs_client::proto::admin::Entrance;
use minfs_client::{Error, Token, invitation};
use minfs_daemon::disk::durable;
use minfs_daemon::shell::{self, PersonalMount};
use minfs_input::{home, small_file, text_file};
use minfs_security::pki::ca_bundle;
use serde_json::json;

use super::profile::save;
use crate::commands::access::users::servers_in_place_of;
use crate::shared::connection::Connection;
use crate::shared::environment::Environment;
use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::profiles::{DEFAULT, Profile, file_of, secrets_of};
use crate::shared::terminal::output::{Output, print_error, printable};

/// The names of the files that `connect` stores in a directory next to the profile. That directory also serves as the
/// profile's `--security-dir`.
const CA: &str = "ca.pem";
const CRL: &str = "crl.pem";
pub(crate) const TOKEN: &str = "token";

/// Connect this account to a site, with an invitation
///
/// An administrator creates the invitation with `minfs user invite`, or in the console. This command tests the
/// connection and saves it as a profile, so that all other commands then use that site. If you give --server, those
/// addresses are saved instead of the addresses in the invitation.
#[derive(Debug, Args)]
pub(crate) struct Connect {
    /// The name under which to save the profile. Use it to connect to more than one site
    #[arg(long, default_value = DEFAULT)]
    name: String,
    /// The file with the invitation [default: stdin, where you can paste it]
    #[arg(value_name = "FILE")]
    invitation: Option<String>,
}

impl Connect {
    pub(crate) async fn run(
        &self,
        out: &mut Output,
        connection: &Connection,
        environment: &Environment,
    ) -> Result<Exit, Failure> {
        if connection.profile.is_some() || connection.etcd.is_some() {
            return Err(Failure::Usage(
                "connect takes neither --profile nor --etcd: give the new profile its name with --name"
                    .to_owned(),
            ));
        }
        let file = std::path::absolute(file_of(&self.name, environment)?)
            .map_err(|error| local_failure(&self.name, error))?;
        let dir = secrets_of(&file);
        let invitation =
            invitation::parse(&self.read().await?).map_err(|error| Failure::Usage(error.to_string()))?;
        let entrance = invitation.entrance.unwrap_or_default();
        let token = invitation
            .token
            .parse::<Token>()
            .map_err(|error| Failure::Usage(error.to_string()))?;
        let server = match &connection.server {
            Some(list) => servers_in_place_of(&entrance, list)?.join(","),
            None => entrance.servers.join(","),
        };
        let earlier = Profile::read(&file)?;
        let is_same_site = match fs::read_to_string(dir.join(CA)) {
            // This happens after `sudo minfs connect`, which leaves the directory owned by root.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                return Err(local_failure(&dir, error));
            }
            read => read.is_ok_and(|ca| ca == entrance.ca),
        };
        if earlier.is_some() && !is_same_site {
            let name = &self.name;
            return Err(Error::AlreadyExists(format!(
                "the profile {name} is for another site: give --name NAME, or run `minfs profile delete {name}` first"
            ))
            .into());
        }
        let profile_in = |dir: &Path| Profile {
            server: Some(server.clone()),
            security_dir: Some(dir.to_owned()),
            // Set the mode explicitly, because MINFS_TLS may hold a value that is meant for another site.
            tls: Some("required".to_owned()),
            token_file: Some(dir.join(TOKEN)),
            endpoint: Some(entrance.endpoint.clone()).filter(|url| !url.is_empty()),
            ..Profile::default()
        };

        let profiles = file.parent().unwrap_or(&file);
        let trial = durable::create_dir_all(profiles).and_then(|()| tempfile::tempdir_in(profiles));
        let trial = trial.map_err(|error| local_failure(profiles, error))?;
        store(trial.path(), &token, &entrance).map_err(|error| local_failure(profiles, error))?;
        let tried = Profile {
            timeout: connection.typed()?.timeout,
            ..profile_in(trial.path())
        };
        let client = tried.connect(environment).await?;
        let user = client.user(token.user()).await?;
        let only_backs_up = user.is_some_and(|user| user.may_back_up && user.grants.is_empty());

        store(&dir, &token, &entrance).map_err(|error| local_failure(&dir, error))?;
        let bundle = ca_bundle::with_public_authorities(&entrance.ca);
        durable::replace_file(&dir.join(ca_bundle::FILE), bundle.as_bytes())
            .map_err(|error| local_failure(&dir, error))?;
        save(profile_in(&dir).or(earlier.unwrap_or_default()), &file)?;
        let document = json!({
            "name": self.name, "file": file.to_string_lossy(), "directory": dir.to_string_lossy(),
            "user": token.user(), "key": token.key(), "server": server, "endpoint": entrance.endpoint,
        });
        out.done(
            &document,
            printable(&format!("Connected to {server} as {}.", token.user())),
        );
        self.advice(&file, &dir, &entrance, only_backs_up)
            .iter()
            .for_each(|line| out.summary(printable(line)));
        let variables = [
            ("MINFS_SERVER", &environment.server),
            ("MINFS_ETCD", &environment.etcd),
            ("MINFS_PROFILE", &environment.profile),
        ];
        // These variables override only the default profile. A profile that is selected with --profile takes precedence
        // over them.
        for (name, value) in variables {
            if self.name == DEFAULT && value.is_some() {
                out.remark(format!("warning: {name} overrides this profile: unset it"));
            }
        }
        Ok(Exit::Ok)
    }

    async fn read(&self) -> Result<String, Failure> {
        match self.invitation.as_deref() {
            Some(text) if invitation::unwrapped(text).contains(invitation::BEGINNING) => Ok(text.to_owned()),
            None | Some("-") => {
                let read = tokio::task::spawn_blocking(read_pasted)
                    .await
                    .map_err(io::Error::other);
                read.flatten()
                    .map_err(|error| local_failure("the standard input", error))
            }
            Some(file) => text_file::read(&home::expand(file)).map_err(|error| local_failure(file, error)),
        }
    }

    /// Returns example commands and an fstab line that help a new user to get started.
    fn advice(&self, file: &Path, dir: &Path, entrance: &Entrance, only_backs_up: bool) -> Vec<String> {
        let quoted = |path: PathBuf| shell::quoted(&path.to_string_lossy());
        let minfs = match &*self.name {
            DEFAULT => "minfs".to_owned(),
            name => format!("minfs --profile {name}"),
        };
        if only_backs_up {
            return vec![String::new(), format!("  {minfs} backup follow DIRECTORY")];
        }
        let mut in_fstab = file.display().to_string();
        let mut heading = "In /etc/fstab:".to_owned();
        // mount(8) splits options at every comma, even an escaped one. So suggest a symbolic link whose path has no
        // comma.
        if in_fstab.contains(',') {
            in_fstab = format!("/etc/minfs-{}.yaml", self.name);
            let file = quoted(file.to_owned());
            heading = format!("In /etc/fstab, after `sudo ln -s {file} {in_fstab}`:");
        }
        // Under sudo, use the uid of the person who ran sudo instead of root's.
        let uid = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok());
        let uid = uid.unwrap_or(rustix::process::getuid().as_raw());
        // A mount would hide the files in ~/minfs, such as a clone of MinFS, or collide with the mount of another site.
        let is_taken =
            fs::read_dir(home::expand("~/minfs")).is_ok_and(|mut entries| entries.next().is_some());
        let name = if self.name == DEFAULT && !is_taken {
            "minfs".to_owned()
        } else {
            format!("minfs-{}", self.name)
        };
        let mount = PersonalMount {
            path: "/",
            name: &name,
        };
        let mut lines = vec![
            String::new(),
            format!("  {minfs} ls /"),
            format!("  {}", mount.command(&minfs)),
            String::new(),
            heading,
            format!("  {}", mount.fstab_line(&in_fstab, uid)),
            String::new(),
            format!(
                "For S3 and the console, you need a key of your user. The site's CA is in {}.",
                dir.join(CA).display()
            ),
        ];
        if !entrance.endpoint.is_empty() {
            let ca = entrance
                .endpoint_has_ca
                .then(|| format!(" AWS_CA_BUNDLE={}", quoted(dir.join(ca_bundle::FILE))));
            let url = shell::quoted(&entrance.endpoint);
            lines.push(format!(
                "  export AWS_ENDPOINT_URL={url}{}",
                ca.unwrap_or_default()
            ));
            if entrance.endpoint_has_ca {
                // rclone 1.60 fails if AWS_CA_BUNDLE names a file.
                let bundle = quoted(dir.join(ca_bundle::FILE));
                lines.push(format!(
                    "  alias rclone={}",
                    shell::quoted(&format!("env -u AWS_CA_BUNDLE rclone --ca-cert {bundle}"))
                ));
            }
        }
        lines
    }
}

/// Reads the standard input. On a terminal, the end of the invitation ends the input.
fn read_pasted() -> io::Result<String> {
    if !io::stdin().is_terminal() {
        let bytes = small_file::read_from(io::stdin(), small_file::MAX_BYTES)?;
        return text_file::decode(&bytes).map_err(io::Error::other);
    }
    print_error("paste the invitation, and press Enter");
    let mut text = String::new();
    for line in io::stdin().lock().lines() {
        let line = line?;
        text.push_str(&invitation::unwrapped(&line));
        let rest = text.split_once(invitation::BEGINNING).map(|(_, rest)| rest);
        if rest.is_some_and(|rest| rest.contains(invitation::END) || line.trim().is_empty()) {
            break;
        }
    }
    Ok(text)
}

/// Writes the files of an invitation into `dir`. Each is replaced in one step, because a running mount reloads them.
pub(crate) fn store(dir: &Path, token: &Token, entrance: &Entrance) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let token = format!("{token}\n");
    for (name, content) in [(CA, &entrance.ca), (CRL, &entrance.crl), (TOKEN, &token)] {
        if !content.is_empty() {
            durable::replace_private_file(&dir.join(name), content.as_bytes())?;
        }
    }
    Ok(())
}
