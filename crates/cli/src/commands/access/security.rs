//! `security`: makes the certificates of a cluster. It needs no server.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use minfs_daemon::disk::secret_files;
use minfs_security::{Authority, Identity, IssueError, Revoked, Role};
use serde_json::json;

use crate::shared::arguments::options::duration;
use crate::shared::failure::{Exit, Failure, local_failure};
use crate::shared::frontend::ADMINISTRATOR;
use crate::shared::terminal::output::Output;

/// Create certificates for the servers and users of a secured cluster
///
/// These commands need no running server. docs/guides/security.md explains how to secure a cluster.
#[derive(Debug, Subcommand)]
pub(crate) enum SecurityCommand {
    /// Create the certificate authority (CA) of a cluster, and the certificate of the first administrator
    Init(CertificateOptions),
    /// Create or renew the certificate of a server or user
    ///
    /// The command writes a directory with all the files that this server or user needs. Copy that directory to the
    /// machine where it will be used. There, point to it with security.dir in config.yaml, with --security-dir, or with
    /// MINFS_SECURITY_DIR.
    Issue {
        #[command(flatten)]
        place: CertificateOptions,
        /// The host names and IP addresses for which the certificate is valid. Third-party clients, such as S3 clients
        /// and grpcurl, require them [default: the hosts of the certificate being renewed; for a new certificate, any
        /// host]
        #[arg(long = "host", value_name = "HOST[,…]", value_delimiter = ',')]
        hosts: Vec<String>,
        /// When renewing, drop the old certificate's hosts, so that MinFS clients accept the new one for any host
        #[arg(long, conflicts_with = "hosts")]
        any_host: bool,
        /// The role of the certificate's holder: metaserver, dataserver, gateway or user
        role: Role,
        /// The id of the MetaServer, DataServer or gateway, or the name of the user
        name: String,
    },
    /// Revoke all existing certificates of a server or user, for example because a key was stolen
    ///
    /// The command writes the revocation list crl.pem next to ca.pem, and into the directory of each certificate. Copy
    /// crl.pem to all servers and clients: they refuse the revoked certificates as soon as they have the file.
    /// Certificates that you issue afterwards for the same name are valid.
    Revoke {
        /// Directory of the CA
        #[arg(long, value_name = "DIR", default_value = "security")]
        dir: PathBuf,
        /// Revoke only the certificate in this file
        #[arg(long, value_name = "FILE", conflicts_with_all = ["role", "name"])]
        certificate: Option<PathBuf>,
        /// The role of the certificate's holder: metaserver, dataserver, gateway or user
        #[arg(required_unless_present = "certificate")]
        role: Option<Role>,
        /// The id of the MetaServer, DataServer or gateway, or the name of the user
        #[arg(required_unless_present = "certificate")]
        name: Option<String>,
    },
    /// Copy a certificate's directory so that readers never see a mix of old and renewed files
    ///
    /// The Helm chart uses this command to give each pod only its own certificate.
    Copy {
        /// Keep running until SIGTERM, and copy the files again whenever they change
        #[arg(long)]
        follow: bool,
        /// The directory with the certificate
        from: PathBuf,
        /// The directory for the copy
        to: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CertificateOptions {
    /// Directory of the CA
    #[arg(long, value_name = "DIR", default_value = "security")]
    dir: PathBuf,
    /// How long the certificate is valid
    #[arg(long, value_name = "TIME", default_value = "365days", value_parser = duration)]
    valid: Duration,
}

/// Calls `copy` once a second, forever. If it fails, the previously copied files stay in place.
async fn copy_again(out: &mut Output, copy: impl Fn() -> std::io::Result<bool>) {
    let mut has_failed = false;
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let copied = copy();
        match &copied {
            Ok(true) => out.remark("copied the changed files"),
            Err(error) if !has_failed => out.remark(format!("the last copy stays: {error}")),
            Ok(false) | Err(_) => {}
        }
        has_failed = copied.is_err();
    }
}

pub(crate) async fn run(out: &mut Output, command: SecurityCommand) -> Result<Exit, Failure> {
    match command {
        SecurityCommand::Copy { follow, from, to } => {
            let copy = || secret_files::copy(&from, &to);
            copy().map_err(|error| local_failure(&to, error))?;
            if follow {
                copy_again(out, copy).await;
            }
            Ok(Exit::Ok)
        }
        SecurityCommand::Init(CertificateOptions { dir, valid }) => {
            let authority = Authority::create(&dir)?;
            out.note(format!(
                "made a CA in {}: keep ca.key secret, no server needs it",
                dir.display()
            ));
            issue(out, &authority, Role::User, ADMINISTRATOR, &[], valid)
        }
        SecurityCommand::Issue {
            place: CertificateOptions { dir, valid },
            hosts,
            any_host,
            role,
            name,
        } => {
            let authority = Authority::open(&dir)?;
            let mut former = authority.hosts_of(&name);
            let keeps = hosts.is_empty() && !any_host;
            let exit = issue(
                out,
                &authority,
                role,
                &name,
                if keeps { &former } else { &hosts },
                valid,
            )?;
            let present = authority.hosts_of(&name);
            if keeps && !present.is_empty() {
                out.note(format!("it keeps its hosts: {}", present.join(", ")));
            } else if keeps && role == Role::Gateway {
                out.note("it names no host: S3 clients and browsers need --host");
            }
            former.retain(|host| !present.contains(host));
            if !former.is_empty() {
                out.remark(format!(
                    "the new certificate does not name {}: --host replaces all hosts",
                    former.join(", ")
                ));
            }
            Ok(exit)
        }
        SecurityCommand::Revoke {
            dir,
            certificate,
            role,
            name,
        } => {
            let authority = Authority::open(&dir)?;
            let revoked = match (certificate, role, name) {
                (None, Some(role), Some(name)) => authority.revoke(&Identity { role, name })?,
                (certificate, ..) => authority.revoke_file(&certificate.unwrap_or_default())?,
            };
            print_revoked(out, &revoked, &dir);
            Ok(Exit::Ok)
        }
    }
}

fn issue(
    out: &mut Output,
    authority: &Authority,
    role: Role,
    name: &str,
    hosts: &[String],
    valid: Duration,
) -> Result<Exit, Failure> {
    let identity = Identity {
        role,
        name: name.to_owned(),
    };
    let dir = authority.issue(&identity, hosts, valid)?;
    print(out, &identity, &dir);
    Ok(Exit::Ok)
}

fn print(out: &mut Output, identity: &Identity, dir: &Path) {
    if out.json() {
        out.document(&json!({
            "role": identity.role.as_str(),
            "name": identity.name,
            "dir": dir,
        }));
    } else {
        out.line(format!("{identity}: {}", dir.display()));
    }
}

fn print_revoked(out: &mut Output, revoked: &Revoked, dir: &Path) {
    let Revoked {
        identity,
        certificates,
        may_have_more,
    } = revoked;
    if out.json() {
        out.document(&json!({
            "role": identity.role.as_str(),
            "name": identity.name,
            "certificates": certificates,
            "may_have_more": may_have_more,
        }));
    } else {
        out.line(format!("{identity}: {certificates} revoked"));
    }
    let list = dir.join("crl.pem");
    out.remark(format!("copy {} to all servers and clients", list.display()));
    if *may_have_more {
        out.remark(format!(
            "{identity} may have more certificates: this CA is older than its record. Revoke each with --certificate FILE"
        ));
    }
}

impl From<IssueError> for Failure {
    fn from(error: IssueError) -> Failure {
        match error {
            IssueError::File { path, source } => Failure::Local { path, source },
            mistake => Failure::Usage(mistake.to_string()),
        }
    }
}
