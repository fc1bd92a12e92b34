//! Revokes certificates. The CA keeps a copy of each certificate that it issues, and signs a list (CRL) of the revoked
//! ones.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::time::SystemTime;

use minfs_input::pem::{Block, PemKind};
use minfs_input::text_file;
use rcgen::{CertificateRevocationListParams, KeyIdMethod, RevokedCertParams};
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{ASN1Time, CertificateRevocationList, FromDer, X509Certificate};

use crate::pki::authority::{CA_VALIDITY, PUBLIC_MODE, authority_error, replace};
use crate::pki::certificates::{
    CA, CERTIFICATE, CRL, TlsError, invalid, read, read_blocks, read_certificates, read_chain,
};
use crate::pki::trust::{issuer_of, parse_lists};
use crate::{Authority, Identity, IssueError};

/// The file that contains the CA's own certificate, followed by all certificates that it has issued. If the CA's
/// certificate is not first, the CA is older than this file, and the list may be incomplete.
const ISSUED: &str = "issued.pem";

/// The result of a revocation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revoked {
    /// The owner of the revoked certificates.
    pub identity: Identity,
    /// The number of revoked certificates.
    pub certificates: usize,
    /// Whether the CA may have issued further certificates for this identity, which are missing from `issued.pem` and
    /// so were not revoked.
    pub may_have_more: bool,
}

impl Authority {
    /// Revokes all certificates that were made for `identity` so far.
    ///
    /// # Errors
    /// Fails if no certificate of `identity` is known, or if the revocation list cannot be signed and written.
    pub fn revoke(&self, identity: &Identity) -> Result<Revoked, IssueError> {
        let own = self.certificate()?;
        let record = self.dir.join(ISSUED);
        let mut issued = if record.exists() {
            read_certificates(&record)?
        } else {
            Vec::new()
        };
        let may_have_more = issued.first() != Some(&own);
        // Also include the certificate in the identity's directory, which may be older than `issued.pem`.
        let present = read_chain(&self.dir.join(&identity.name).join(CERTIFICATE));
        issued.extend(present.into_iter().flatten().take(1));
        issued.retain(|certificate| Identity::of(certificate).as_ref() == Some(identity));
        let mut serials = Vec::new();
        for certificate in &issued {
            serials.extend(serial(certificate, &own));
        }
        serials.sort_unstable();
        serials.dedup();
        if serials.is_empty() {
            return Err(IssueError::NotIssued(identity.clone()));
        }
        let certificates = serials.len();
        self.extend_list(&own, &serials)?;
        Ok(Revoked {
            identity: identity.clone(),
            certificates,
            may_have_more,
        })
    }

    /// Revokes the first certificate in a file, and no other.
    ///
    /// # Errors
    /// Fails if another CA has issued the certificate, or if the revocation list cannot be signed and written.
    pub fn revoke_file(&self, path: &Path) -> Result<Revoked, IssueError> {
        let own = self.certificate()?;
        let certificate = read_chain(path)?.swap_remove(0);
        let serial = serial(&certificate, &own).ok_or_else(|| invalid(path, "another CA has made it"))?;
        let identity = Identity::of(&certificate).ok_or_else(|| invalid(path, "names no owner"))?;
        self.extend_list(&own, &[serial])?;
        Ok(Revoked {
            identity,
            certificates: 1,
            may_have_more: false,
        })
    }

    /// Remembers a certificate, so that it can be revoked.
    pub(crate) fn remember(&self, certificate: &rcgen::Certificate) -> Result<(), IssueError> {
        let path = self.dir.join(ISSUED);
        // Normalize the file before appending. An editor may have saved it in another encoding, or without the final
        // newline.
        if let Ok(old) = read(&path) {
            let text = text_file::decode(&old).map_err(|what| invalid(&path, what))?;
            if text.as_bytes() != old || text.ends_with(|last| last != '\n') {
                replace(&path, format!("{}\n", text.trim_end()).as_bytes(), PUBLIC_MODE)?;
            }
        }
        let append = || {
            let mut file = OpenOptions::new().append(true).create(true).open(&path)?;
            file.write_all(certificate.pem().as_bytes())?;
            file.sync_all()
        };
        append().map_err(|source| IssueError::File {
            path: path.clone(),
            source,
        })
    }

    /// Returns the host names and IP addresses in the latest certificate for `name`, so that a renewal can keep them.
    /// Falls back to `issued.pem`, because the certificate's directory may have been moved to its server.
    pub fn hosts_of(&self, name: &str) -> Vec<String> {
        let present = read_chain(&self.dir.join(name).join(CERTIFICATE)).unwrap_or_default();
        let issued = read_certificates(&self.dir.join(ISSUED)).unwrap_or_default();
        let recorded = issued
            .iter()
            .rfind(|it| Identity::of(it).is_some_and(|owner| owner.name == name));
        present
            .first()
            .or(recorded)
            .map(crate::pki::certificates::hosts)
            .unwrap_or_default()
    }

    fn certificate(&self) -> Result<CertificateDer<'static>, TlsError> {
        Ok(read_certificates(&self.dir.join(CA))?.swap_remove(0))
    }

    /// Adds serial numbers to the CA's list. The lists of other CAs stay as they are.
    fn extend_list(&self, own: &CertificateDer<'_>, serials: &[Vec<u8>]) -> Result<(), IssueError> {
        let path = self.dir.join(CRL);
        let failed = |error| authority_error(&path, error);
        let old = if path.exists() {
            read_blocks(&path, PemKind::Lists)?
        } else {
            Vec::new()
        };
        let (mut revoked, others) = split(&old, own).map_err(|what| invalid(&path, what))?;
        let now = SystemTime::now();
        for serial in serials {
            if !revoked.iter().any(|old| old.serial_number.as_ref() == serial) {
                revoked.push(entry(serial, ASN1Time::now()));
            }
        }
        let seconds = now
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs();
        let list = CertificateRevocationListParams {
            this_update: now.into(),
            // MinFS uses a revocation list until a newer one replaces it, regardless of this date.
            next_update: (now + CA_VALIDITY).into(),
            crl_number: seconds.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&self.issuer).and_then(|list| list.pem());
        let lists = list.map_err(failed)? + &others;
        // Validate the new file first. A file that the servers would reject must not replace their working one.
        parse_lists(&path, lists.as_bytes(), &read_certificates(&self.dir.join(CA))?)?;
        self.publish(lists.as_bytes())
    }

    /// Writes `crl.pem` into the CA's directory, and into the directory of each certificate.
    fn publish(&self, lists: &[u8]) -> Result<(), IssueError> {
        let failed = |source| IssueError::File {
            path: self.dir.clone(),
            source,
        };
        replace(&self.dir.join(CRL), lists, PUBLIC_MODE)?;
        for entry in fs::read_dir(&self.dir).map_err(failed)? {
            let dir = entry.map_err(failed)?.path();
            if dir.join(CERTIFICATE).exists() {
                replace(&dir.join(CRL), lists, PUBLIC_MODE)?;
            }
        }
        Ok(())
    }
}

/// Returns the serial number of a certificate, or `None` if `authority` has not issued it.
fn serial(certificate: &CertificateDer<'_>, authority: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let (_, authority) = X509Certificate::from_der(authority).ok()?;
    let verified = certificate.verify_signature(Some(authority.public_key()));
    verified.ok().map(|()| certificate.raw_serial().to_vec())
}

/// Splits the revocation lists in a file into the entries of this CA, and the PEM text of the lists of other CAs.
fn split(lists: &[Block], own: &CertificateDer<'_>) -> Result<(Vec<RevokedCertParams>, String), String> {
    let mut revoked = Vec::new();
    let mut others = String::new();
    for list in lists {
        if issuer_of(&list.der, std::slice::from_ref(own)).is_err() {
            others += &list.to_pem();
            continue;
        }
        let (_, list) = CertificateRevocationList::from_der(&list.der).map_err(|error| error.to_string())?;
        let entries = list.iter_revoked_certificates();
        revoked.extend(entries.map(|old| entry(old.raw_serial(), old.revocation_date)));
    }
    Ok((revoked, others))
}

fn entry(serial: &[u8], since: ASN1Time) -> RevokedCertParams {
    RevokedCertParams {
        serial_number: serial.to_vec().into(),
        revocation_time: since.to_datetime(),
        reason_code: None,
        invalidity_date: None,
    }
}
