//! Verifies the certificate of a server with webpki, and accepts one kind of certificate that webpki refuses.

use std::sync::Arc;

use rustls::CertificateError::{NotValidForName, NotValidForNameContext, Other};
use rustls::Error::InvalidCertificate;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{DigitallySignedStruct, SignatureScheme};

use crate::pki::certificates::host_in_common_name;

#[derive(Debug)]
pub(crate) struct ServerVerifier(pub(crate) Arc<WebPkiServerVerifier>, pub(crate) Exception);

#[derive(Debug)]
pub(crate) enum Exception {
    /// A certificate from a trusted CA serves for any host. The caller checks the certificate's owner after the handshake,
    /// because a MinFS server is identified by its role and name, not by its address.
    AnyHost,
    /// Exactly these certificates may be self-signed. `openssl req -x509` marks its certificate as a CA certificate, which
    /// webpki refuses for a server, but OpenSSL and Go accept. As in OpenSSL, the host may stand in the common name.
    SelfSigned(Vec<CertificateDer<'static>>),
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let ServerVerifier(chains, exception) = self;
        let verified = chains.verify_server_cert(certificate, intermediates, name, ocsp, now);
        // webpki checks the validity dates before it reports either of these errors, and it checks the host name last.
        let is_for_other_host = matches!(
            verified,
            Err(InvalidCertificate(
                NotValidForName | NotValidForNameContext { .. }
            ))
        );
        let is_of_ca = matches!(&verified, Err(InvalidCertificate(Other(why)))
            if why.0.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity));
        match exception {
            Exception::AnyHost if is_for_other_host => {}
            Exception::SelfSigned(trusted)
                if (is_for_other_host || is_of_ca) && trusted.contains(certificate) =>
            {
                if host_in_common_name(certificate).is_none_or(|host| host != *name) {
                    verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                }
            }
            Exception::AnyHost | Exception::SelfSigned(_) => return verified,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
