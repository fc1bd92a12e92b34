//! The cluster's own certificate authority (CA): a directory with the CA's key, and one subdirectory for each issued
//! certificate.
//!
//! Each subdirectory contains all files that the certificate's owner needs, and is copied to the owner's machine as
//! `security.dir`. The CA's key is needed only to issue and revoke certificates. No server needs it.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use p256::pkcs8::EncodePrivateKey;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType, SignatureAlgorithm,
};
use ring::rand::{SecureRandom, SystemRandom};
use rustls::pki_types::PrivateKeyDer;

use crate::callers::tickets::{SECRET, SECRET_BYTES};
use crate::pki::certificates::{
    CA, CERTIFICATE, CRL, KEY, TlsError, read, read_certificates, read_chain, read_private_key,
};
use crate::{Identity, Role};

/// The algorithm of all keys. `ring` signs many times faster with P-256 than with P-384, which shortens each handshake.
const KEYS: &SignatureAlgorithm = &PKCS_ECDSA_P256_SHA256;

/// The name of the file with the CA's private key.
const CA_KEY: &str = "ca.key";

/// How long the CA's certificate is valid.
pub(crate) const CA_VALIDITY: Duration = Duration::from_hours(3650 * 24);

/// Certificates are backdated by this much, so that a machine whose clock is behind accepts them.
const CLOCK_DIFFERENCE: Duration = Duration::from_hours(1);

/// The permissions of files that only their owner may read. `PUBLIC_MODE` is for files that everybody may read.
const SECRET_MODE: u32 = 0o600;
pub(crate) const PUBLIC_MODE: u32 = 0o644;

/// The reason why a CA or a certificate could not be created or revoked.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// The directory already contains a CA.
    #[error("{} exists: this directory has a CA already", .0.display())]
    Exists(PathBuf),
    /// The directory contains no CA.
    #[error("{} is missing: make a CA with `minfs security init`, or give its directory", .0.display())]
    NoAuthority(PathBuf),
    /// The directory for this name already contains the certificate of another identity.
    #[error("{} belongs to {owner}: choose another name", path.display())]
    Taken {
        /// The certificate's directory.
        path: PathBuf,
        /// The owner of the existing certificate.
        owner: Identity,
    },
    /// There is no certificate to revoke.
    #[error("no certificate of {0} is known here: name its file with --certificate")]
    NotIssued(Identity),
    /// The name or the host is not valid in a certificate.
    #[error("{0}")]
    Name(String),
    /// A file cannot be read or written.
    #[error("{}: {source}", path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The CA's files are damaged, or signing has failed.
    #[error("{}: {what}", path.display())]
    Authority {
        /// The path of the affected file or directory.
        path: PathBuf,
        /// A description of the problem.
        what: String,
    },
}

/// A CA that can make certificates.
pub struct Authority {
    pub(crate) dir: PathBuf,
    pub(crate) issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Makes a CA in `dir`. An existing CA is never replaced.
    ///
    /// # Errors
    /// Fails if `dir` already contains a CA, or if the files cannot be written.
    pub fn create(dir: &Path) -> Result<Authority, IssueError> {
        for name in [CA, CA_KEY] {
            if dir.join(name).exists() {
                return Err(IssueError::Exists(dir.join(name)));
            }
        }
        let failed = |error: rcgen::Error| authority_error(dir, error);
        let key = KeyPair::generate_for(KEYS).map_err(failed)?;
        // Give each CA a random name. If all CAs had the same name, a certificate from another cluster would look
        // damaged instead of foreign.
        let mut number = [0; 4];
        let drawn = SystemRandom::new().fill(&mut number);
        drawn.map_err(|_| failed(rcgen::Error::RingUnspecified))?;
        let name = format!("MinFS cluster CA {:08x}", u32::from_be_bytes(number));
        let params = authority_params(name, valid_for(CA_VALIDITY));
        let certificate = params.self_signed(&key).map_err(failed)?;
        create_dir(dir)?;
        replace(&dir.join(CA_KEY), key.serialize_pem().as_bytes(), SECRET_MODE)?;
        replace(&dir.join(CA), certificate.pem().as_bytes(), PUBLIC_MODE)?;
        let authority = Authority::open(dir)?;
        authority.remember(&certificate)?;
        Ok(authority)
    }

    /// Opens the CA in `dir`. This can be a CA that `minfs security` has created, or any other CA whose key is in
    /// `ca.key`.
    ///
    /// # Errors
    /// Fails if `dir` contains no CA, or if the CA's files cannot be used.
    pub fn open(dir: &Path) -> Result<Authority, IssueError> {
        let failed = |error| match error {
            TlsError::Read { path, source } if source.kind() == io::ErrorKind::NotFound => {
                IssueError::NoAuthority(path)
            }
            error => error.into(),
        };
        let key = read_private_key(&dir.join(CA_KEY)).map_err(failed)?;
        let certificates = read_certificates(&dir.join(CA)).map_err(failed)?;
        let key = key_pair(&key).map_err(|error| authority_error(&dir.join(CA_KEY), error))?;
        let issuer = Issuer::from_ca_cert_der(&certificates[0], key);
        Ok(Authority {
            dir: dir.to_owned(),
            issuer: issuer.map_err(|error| authority_error(&dir.join(CA), error))?,
        })
    }

    /// Issues or renews the certificate for `identity`, and returns its directory. If `hosts` is not empty, clients
    /// accept a server with this certificate only at those hosts.
    ///
    /// # Errors
    /// Fails if the name or a host is invalid, if the name belongs to an identity with another role, or if the
    /// certificate cannot be signed and written.
    pub fn issue(
        &self,
        identity: &Identity,
        hosts: &[String],
        valid: Duration,
    ) -> Result<PathBuf, IssueError> {
        check_name(&identity.name)?;
        let dir = self.dir.join(&identity.name);
        if let Some(owner) = owner(&dir)
            && owner != *identity
        {
            return Err(IssueError::Taken { path: dir, owner });
        }
        let failed = |error: rcgen::Error| authority_error(&self.dir, error);
        let key = KeyPair::generate_for(KEYS).map_err(failed)?;
        let params = identity_params(identity, hosts, valid_for(valid))?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?;
        self.remember(&certificate)?;
        create_dir(&dir)?;
        if identity.role == Role::MetaServer {
            replace(&dir.join(SECRET), &self.secret()?, SECRET_MODE)?;
        }
        for name in [CA, CRL] {
            let path = self.dir.join(name);
            if name == CA || path.exists() {
                replace(&dir.join(name), &read(&path)?, PUBLIC_MODE)?;
            }
        }
        replace(&dir.join(KEY), key.serialize_pem().as_bytes(), SECRET_MODE)?;
        replace(&dir.join(CERTIFICATE), certificate.pem().as_bytes(), PUBLIC_MODE)?;
        Ok(dir)
    }
}

impl Authority {
    /// Returns the secret that all MetaServers of the cluster share. The first call generates it.
    fn secret(&self) -> Result<Vec<u8>, IssueError> {
        let path = self.dir.join(SECRET);
        let file = |source| IssueError::File {
            path: path.clone(),
            source,
        };
        match minfs_input::small_file::read(&path) {
            Ok(secret) => return Ok(secret),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(file(error)),
        }
        let mut secret = vec![0; SECRET_BYTES];
        let drawn = SystemRandom::new().fill(&mut secret);
        drawn.map_err(|_| file(io::Error::other("the system gives no random numbers")))?;
        replace(&path, &secret, SECRET_MODE)?;
        Ok(secret)
    }
}

/// Reads the key of a CA. rcgen takes only PKCS #8, but Helm and `openssl ecparam` write a P-256 key in the format SEC 1.
fn key_pair(key: &PrivateKeyDer<'_>) -> Result<KeyPair, rcgen::Error> {
    let PrivateKeyDer::Sec1(key) = key else {
        return KeyPair::try_from(key);
    };
    let key = p256::SecretKey::from_sec1_der(key.secret_sec1_der()).ok();
    let converted = key.and_then(|key| key.to_pkcs8_der().ok());
    KeyPair::try_from(converted.ok_or(rcgen::Error::CouldNotParseKeyPair)?.as_bytes())
}

/// Completes `params` for the certificate of a CA.
pub(crate) fn authority_params(name: String, mut params: CertificateParams) -> CertificateParams {
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Completes `params` for the certificate of a server or a user.
pub(crate) fn identity_params(
    identity: &Identity,
    hosts: &[String],
    mut params: CertificateParams,
) -> Result<CertificateParams, IssueError> {
    let name = |error: rcgen::Error| IssueError::Name(format!("{}: {error}", identity.name));
    let uri = identity.to_uri().try_into().map_err(name)?;
    params.subject_alt_names = vec![SanType::URI(uri)];
    for host in hosts {
        params.subject_alt_names.push(host_name(host)?);
    }
    params
        .distinguished_name
        .push(DnType::CommonName, identity.name.as_str());
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = match identity.role {
        Role::User => vec![ExtendedKeyUsagePurpose::ClientAuth],
        Role::MetaServer | Role::DataServer | Role::Gateway => {
            vec![
                ExtendedKeyUsagePurpose::ClientAuth,
                ExtendedKeyUsagePurpose::ServerAuth,
            ]
        }
    };
    Ok(params)
}

/// Checks that `name` is safe to use as a directory name and as a part of a URI.
fn check_name(name: &str) -> Result<(), IssueError> {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    if (1..=64).contains(&name.len()) && name.chars().all(plain) && !name.starts_with('.') {
        Ok(())
    } else {
        Err(IssueError::Name(format!(
            "a name must be 1 to 64 letters, digits, `-`, `_`, `.` and `@`, is `{name}`"
        )))
    }
}

/// Returns the owner of the certificate in `dir`.
fn owner(dir: &Path) -> Option<Identity> {
    let chain = read_chain(&dir.join(CERTIFICATE)).ok()?;
    Identity::of(chain.first()?)
}

fn host_name(host: &str) -> Result<SanType, IssueError> {
    let wrong = |_| IssueError::Name(format!("not a host name or IP address: `{host}`"));
    // Accept an IPv6 address in brackets, as it is written when a port follows.
    match host.trim_matches(['[', ']']).parse() {
        Ok(ip) => Ok(SanType::IpAddress(ip)),
        Err(_) => {
            rustls::pki_types::DnsName::try_from(host.strip_prefix("*.").unwrap_or(host).to_owned())
                .map_err(|_| IssueError::Name(format!("not a host name or IP address: `{host}`")))?;
            host.try_into().map(SanType::DnsName).map_err(wrong)
        }
    }
}

fn valid_for(time: Duration) -> CertificateParams {
    let now = SystemTime::now();
    valid_between(now - CLOCK_DIFFERENCE, now + time)
}

pub(crate) fn valid_between(from: SystemTime, until: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.not_before = from.into();
    // `not_after` is inclusive, so subtract a second.
    params.not_after = (until - Duration::from_secs(1)).into();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params
}

pub(crate) fn authority_error(path: &Path, error: rcgen::Error) -> IssueError {
    IssueError::Authority {
        path: path.to_owned(),
        what: error.to_string(),
    }
}

impl From<TlsError> for IssueError {
    fn from(error: TlsError) -> IssueError {
        match error {
            TlsError::Read { path, source } => IssueError::File { path, source },
            TlsError::Invalid { path, what } => IssueError::Authority { path, what },
        }
    }
}

fn create_dir(dir: &Path) -> Result<(), IssueError> {
    fs::create_dir_all(dir).map_err(|source| IssueError::File {
        path: dir.to_owned(),
        source,
    })
}

/// Atomically replaces a file. The temporary file is created with `mode`, so a secret is never readable by other
/// accounts.
pub(crate) fn replace(path: &Path, content: &[u8], mode: u32) -> Result<(), IssueError> {
    let temporary = path.with_extension("new");
    let write = || {
        // Remove a temporary file from an interrupted run, because it may have different permissions.
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&temporary)?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    };
    write().map_err(|source| IssueError::File {
        path: path.to_owned(),
        source,
    })
}
