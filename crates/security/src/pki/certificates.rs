//! Reads the files in `security.dir`, and builds the TLS configurations from them.
//!
//! | file | content |
//! |---|---|
//! | `ca.pem` | the certificates of the CAs that this cluster trusts; there are two while one CA replaces another |
//! | `node.pem` | this program's certificate, followed by any intermediate certificates |
//! | `node.key` | this program's private key |
//! | `crl.pem` | the lists of revoked certificates; this file is optional |
//!
//! All TLS configurations for connections within a cluster are built here. Session resumption is disabled, because a
//! resumed session skips the certificate check. That costs little, because connections are long-lived.

use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use minfs_input::pem::{self, Block, PemKind};
use rustls::client::Resumption;
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, InconsistentKeys, ServerConfig};
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate};

use crate::Identity;
use crate::pki::trust::Trust;

/// The names of the files in `security.dir`.
pub(crate) const CA: &str = "ca.pem";
pub(crate) const CERTIFICATE: &str = "node.pem";
pub(crate) const KEY: &str = "node.key";
pub(crate) const CRL: &str = "crl.pem";

/// The ALPN name of HTTP/2, which connections within a cluster use.
pub(crate) const PROTOCOL: &[u8] = b"h2";

/// Why the files of `security.dir` cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file has the wrong content.
    #[error("{}: {what}", path.display())]
    Invalid {
        /// The path of the file.
        path: PathBuf,
        /// A description of the problem.
        what: String,
    },
}

/// The certificates from `security.dir`, and the TLS configurations built from them.
#[derive(Debug)]
pub(crate) struct Certificates {
    /// The trusted CAs and their revocation lists.
    pub trust: Trust,
    pub client: Arc<ClientConfig>,
    /// The configuration for accepting connections. `None` if the program has no certificate, and so cannot be a TLS
    /// server.
    pub server: Option<Arc<ServerConfig>>,
    /// The owner of `node.pem`.
    pub identity: Option<Identity>,
    /// When `node.pem` expires.
    pub expires: Option<SystemTime>,
    /// The earliest expiry among all certificates in `node.pem`, including intermediate ones.
    pub chain_expires: Option<SystemTime>,
}

impl Certificates {
    /// Reads `dir`. `node.pem` and `node.key` may both be missing: a client may prove who it is in another way.
    pub fn load(dir: &Path) -> Result<Certificates, TlsError> {
        let provider = Arc::new(provider());
        let path = dir.join(CERTIFICATE);
        let chain = if path.exists() || dir.join(KEY).exists() {
            read_chain(&path)?
        } else {
            Vec::new()
        };
        let trust = Trust::load(dir, &chain, &provider)?;
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| invalid(dir, error))?
            .dangerous()
            .with_custom_certificate_verifier(trust.servers.clone());
        let Some(certificate) = chain.first() else {
            return Ok(Certificates {
                trust,
                client: client_config(client.with_no_client_auth()),
                server: None,
                identity: None,
                expires: None,
                chain_expires: None,
            });
        };
        let key = read_private_key(&dir.join(KEY))?;
        let identity =
            Identity::of(certificate).ok_or_else(|| invalid(&path, "the certificate names no owner"))?;
        let expires =
            expiry(certificate).ok_or_else(|| invalid(&path, "the certificate has no expiry date"))?;
        let chain_expires = chain.iter().filter_map(expiry).min();
        let client = client
            .with_client_auth_cert(chain.clone(), key.clone_key())
            .map_err(|error| invalid(&path, error))?;
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| invalid(dir, error))?
            .with_client_cert_verifier(trust.clients.clone())
            .with_single_cert(chain, key)
            .map_err(|error| invalid(&path, error))?;
        server.alpn_protocols = vec![PROTOCOL.to_vec()];
        server.send_tls13_tickets = 0;
        Ok(Certificates {
            trust,
            client: client_config(client),
            server: Some(Arc::new(server)),
            identity: Some(identity),
            expires: Some(expires),
            chain_expires,
        })
    }
}

/// Returns the cryptography provider `ring`, which MinFS uses everywhere. It is deprecated only because it has no
/// post-quantum algorithms. The alternative, aws-lc, has them, but takes minutes to build.
///
/// X25519 is preferred for the key exchange. With P-384, rustls' first choice, a handshake takes several times as long.
#[allow(deprecated)]
pub(crate) fn provider() -> CryptoProvider {
    CryptoProvider {
        kx_groups: vec![X25519, SECP256R1, SECP384R1],
        ..ring::default_provider()
    }
}

/// Builds the configuration for a server that does not request client certificates.
pub(crate) fn server_without_clients(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    // rustls's own comparison of the keys refuses certificates that OpenSSL makes and accepts, such as those of version 1.
    let key = ring::sign::any_supported_type(&key)?;
    let parsed = chain.first().and_then(|it| X509Certificate::from_der(it).ok());
    if parsed.map(|(_, it)| it.subject_pki.raw) != key.public_key().as_deref() {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    let mut server = ServerConfig::builder_with_provider(Arc::new(provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))));
    server.send_tls13_tickets = 0;
    Ok(Arc::new(server))
}

fn client_config(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

pub(crate) fn invalid(path: &Path, what: impl ToString) -> TlsError {
    TlsError::Invalid {
        path: path.to_owned(),
        what: what.to_string(),
    }
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    minfs_input::small_file::read(path).map_err(|source| TlsError::Read {
        path: path.to_owned(),
        source,
    })
}

/// Reads the blocks of a PEM file. Fails unless there is at least one.
pub(crate) fn read_blocks(path: &Path, content: PemKind) -> Result<Vec<Block>, TlsError> {
    pem::parse(&read(path)?, content).map_err(|what| invalid(path, what))
}

/// Reads the certificates from a file that may also contain their private key.
pub(crate) fn read_chain(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    read_blocks(path, PemKind::Chain).map(certificates)
}

/// Reads the certificates from a file that must contain nothing else.
pub(crate) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    read_blocks(path, PemKind::Certificates).map(certificates)
}

fn certificates(blocks: Vec<Block>) -> Vec<CertificateDer<'static>> {
    blocks.into_iter().map(|block| block.der.into()).collect()
}

/// The private key in a file, as PEM.
fn read_key(path: &Path) -> Result<String, TlsError> {
    Ok(read_blocks(path, PemKind::Key)?.swap_remove(0).to_pem())
}

pub(crate) fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(read_key(path)?.as_bytes()).map_err(|error| invalid(path, error))
}

/// The host names and IP addresses in a certificate.
pub(crate) fn hosts(certificate: &CertificateDer<'_>) -> Vec<String> {
    use x509_parser::extensions::GeneralName;
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else {
        return Vec::new();
    };
    let names = parsed.subject_alternative_name().ok().flatten();
    let hosts = names
        .iter()
        .flat_map(|names| &names.value.general_names)
        .filter_map(|name| match *name {
            GeneralName::DNSName(name) => Some(name.to_owned()),
            GeneralName::IPAddress(&[a, b, c, d]) => Some(std::net::Ipv4Addr::new(a, b, c, d).to_string()),
            GeneralName::IPAddress(bytes) => {
                Some(std::net::Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).to_string())
            }
            _ => None,
        });
    hosts.collect()
}

/// The host in the common name of a certificate that has no subject alternative names. OpenSSL accepts such a
/// certificate for that host, but rustls does not.
pub(crate) fn host_in_common_name(certificate: &CertificateDer<'_>) -> Option<ServerName<'static>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let name = parsed.subject().iter_common_name().next()?.as_str().ok()?;
    let host = ServerName::try_from(name.to_owned()).ok();
    host.filter(|_| matches!(parsed.subject_alternative_name(), Ok(None)))
}

pub(crate) fn expiry(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    Some(validity(certificate)?.1)
}

/// From when and until when a certificate is valid.
pub(crate) fn validity(certificate: &CertificateDer<'_>) -> Option<(SystemTime, SystemTime)> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let time = |time: ASN1Time| UNIX_EPOCH + Duration::from_secs(time.timestamp().try_into().unwrap_or(0));
    Some((
        time(parsed.validity().not_before),
        time(parsed.validity().not_after),
    ))
}

/// The inode, mtime and size of each file in `security.dir`. Comparing two values shows whether any file has changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileVersions([Option<(u64, i64, i64, u64)>; 4]);

impl FileVersions {
    pub fn of(dir: &Path) -> FileVersions {
        let version = |file: Metadata| (file.ino(), file.mtime(), file.mtime_nsec(), file.len());
        FileVersions([CA, CERTIFICATE, KEY, CRL].map(|name| fs::metadata(dir.join(name)).ok().map(version)))
    }
}
