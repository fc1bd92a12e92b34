//! Decides which certificates are trusted: those issued by a CA in `ca.pem`, unless `crl.pem` lists them as revoked.

use std::collections::HashMap;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use minfs_input::pem::{self, PemKind};
use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use crate::pki::certificates::{CA, CRL, TlsError, invalid, read, read_certificates};
use crate::pki::verifier::{Exception, ServerVerifier};

/// The revocation list of each CA that has one, by the encoded name of the CA.
pub(crate) type Lists = HashMap<Vec<u8>, CertificateRevocationListDer<'static>>;

/// Verifies the certificates of servers and of clients.
#[derive(Debug)]
pub(crate) struct Trust {
    pub servers: Arc<ServerVerifier>,
    pub clients: Arc<dyn ClientCertVerifier>,
    authorities: Vec<CertificateDer<'static>>,
    lists: Lists,
}

impl Trust {
    /// Returns the earliest expiry among the CA certificates.
    pub fn expires(&self) -> Option<std::time::SystemTime> {
        self.authorities
            .iter()
            .filter_map(crate::pki::certificates::expiry)
            .min()
    }

    /// Reads the CAs and the revocation lists in `dir`. `own` is the chain from `node.pem`, whose intermediate CAs may
    /// have revocation lists too.
    pub fn load(
        dir: &Path,
        own: &[CertificateDer<'static>],
        provider: &Arc<CryptoProvider>,
    ) -> Result<Trust, TlsError> {
        let path = dir.join(CA);
        let mut authorities = read_certificates(&path)?;
        let mut roots = RootCertStore::empty();
        for authority in &authorities {
            let added = roots.add(authority.clone());
            added.map_err(|error| invalid(&path, error))?;
        }
        let roots = Arc::new(roots);
        authorities.extend(own.iter().skip(1).cloned());
        let path = dir.join(CRL);
        let lists = match read(&path) {
            // A missing file means that nothing is revoked. But a dangling symbolic link means that the list was lost,
            // which is an error.
            Err(TlsError::Read { source, .. })
                if source.kind() == io::ErrorKind::NotFound && !path.is_symlink() =>
            {
                Lists::new()
            }
            text => parse_lists(&path, &text?, &authorities)?,
        };
        let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
            .with_crls(lists.values().cloned())
            .allow_unknown_revocation_status()
            .build();
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            .with_crls(lists.values().cloned())
            .allow_unknown_revocation_status()
            .allow_unauthenticated()
            .build();
        Ok(Trust {
            servers: Arc::new(ServerVerifier(
                servers.map_err(|error| invalid(&path, error))?,
                Exception::AnyHost,
            )),
            clients: clients.map_err(|error| invalid(&path, error))?,
            authorities,
            lists,
        })
    }

    /// Returns whether a CA that is still trusted had a revocation list in `old`, and has none here.
    pub fn has_lost_a_list(&self, old: &Trust) -> bool {
        let is_lost = |(issuer, list): (&Vec<u8>, &CertificateRevocationListDer<'_>)| {
            !self.lists.contains_key(issuer) && issuer_of(list, &self.authorities).is_ok()
        };
        old.lists.iter().any(is_lost)
    }

    /// Verifies the peer of an open connection again. The validity dates are checked at `then`, when the connection was
    /// opened, so an expiry since then does not close it.
    pub fn verify(&self, connection: &TlsStream<TcpStream>, then: UnixTime) -> Result<(), rustls::Error> {
        let Some([certificate, others @ ..]) = connection.get_ref().1.peer_certificates() else {
            return Ok(());
        };
        match connection {
            TlsStream::Client(_) => {
                let any = ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into());
                let verified = self
                    .servers
                    .verify_server_cert(certificate, others, &any, &[], then);
                verified.map(drop)
            }
            TlsStream::Server(_) => {
                let verified = self.clients.verify_client_cert(certificate, others, then);
                verified.map(drop)
            }
        }
    }
}

/// Parses the revocation lists in `text`, the content of the file at `path`.
///
/// # Errors
/// Fails if the file contains no list, a list that no trusted CA has signed, or two lists from the same CA.
pub(crate) fn parse_lists(
    path: &Path,
    text: &[u8],
    authorities: &[CertificateDer<'_>],
) -> Result<Lists, TlsError> {
    let mut lists = Lists::new();
    for block in pem::parse(text, PemKind::Lists).map_err(|what| invalid(path, what))? {
        let list = CertificateRevocationListDer::from(block.der);
        let issuer = issuer_of(&list, authorities).map_err(|what| invalid(path, what))?;
        // Refuse two lists from one CA, because only one of them would be used.
        if lists.insert(issuer, list).is_some() {
            return Err(invalid(path, "has two lists of one CA: keep the newer one"));
        }
    }
    Ok(lists)
}

/// Returns the encoded name of the CA that has signed the revocation list `list`.
///
/// # Errors
/// Fails unless the list's issuer is among `authorities`, and its signature is valid for every CA with that name. All
/// of them must match, because a verifier finds the list by the CA's name alone.
pub(crate) fn issuer_of(list: &[u8], authorities: &[CertificateDer<'_>]) -> Result<Vec<u8>, String> {
    let (_, list) = CertificateRevocationList::from_der(list).map_err(|error| error.to_string())?;
    let issuer = &list.tbs_cert_list.issuer;
    let mut is_known = false;
    for authority in authorities {
        let (_, authority) = X509Certificate::from_der(authority).map_err(|error| error.to_string())?;
        if authority.subject().as_raw() == issuer.as_raw() {
            let verified = list.verify_signature(authority.public_key());
            verified.map_err(|_| format!("the list of {issuer} is not signed by this CA"))?;
            is_known = true;
        }
    }
    if !is_known {
        return Err(format!("has a list of {issuer}, which is no trusted CA"));
    }
    Ok(issuer.as_raw().to_vec())
}
