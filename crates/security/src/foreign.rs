//! Verifies servers that are not part of MinFS, such as an identity provider or the API of Kubernetes, by a file of trusted certificates.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use crate::certificates::{host_in_common_name, provider};

/// Builds the TLS configuration for a client that trusts only the certificates in the text `pem`.
///
/// # Errors
/// Fails if `pem` contains no usable certificate.
pub fn client_trusting(pem: &str) -> Result<ClientConfig, String> {
    let trusted = Vec::from_iter(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
    let (mut roots, provider) = (RootCertStore::empty(), Arc::new(provider()));
    roots.add_parsable_certificates(trusted.iter().cloned());
    let chains = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone()).build();
    let chains = chains.map_err(|_| "has no certificate in PEM")?;
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?.dangerous();
    let verifier = Arc::new(AlsoSelfSigned { chains, trusted });
    Ok(builder
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth())
}

/// A verifier that also accepts a self-signed server certificate, if exactly that certificate is trusted.
///
/// `openssl req -x509` marks its certificate as a CA certificate, and webpki refuses such a certificate for a server.
/// OpenSSL and Go accept it, so this verifier does too. As in OpenSSL, the host may stand in the common name.
#[derive(Debug)]
struct AlsoSelfSigned {
    chains: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for AlsoSelfSigned {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verified = self
            .chains
            .verify_server_cert(certificate, intermediates, name, ocsp, now);
        // The validity dates need no check here, because webpki checks them before it reports either of these errors.
        let may_be_accepted = match &verified {
            Err(rustls::Error::InvalidCertificate(CertificateError::Other(why))) => {
                why.0.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity)
            }
            Err(rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. })) => true,
            _ => false,
        };
        if !may_be_accepted || !self.trusted.contains(certificate) {
            return verified;
        }
        if host_in_common_name(certificate).is_none_or(|host| host != *name) {
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_self_signed_certificate_serves_only_if_it_is_trusted_itself_valid_and_for_the_host() {
        let is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        check(is_ca, &["id.example"], "other.example");
        check(is_ca, &[], "id.example");
        check(rcgen::IsCa::ExplicitNoCa, &[], "id.example");
    }

    fn check(is_ca: rcgen::IsCa, hosts: &[&str], common_name: &str) {
        let [trusted, other] = [(); 2].map(|()| {
            let hosts = Vec::from_iter(hosts.iter().map(ToString::to_string));
            let mut fields = rcgen::CertificateParams::new(hosts).unwrap();
            fields.is_ca = is_ca;
            fields.not_after = rcgen::date_time_ymd(2030, 1, 1);
            let subject = &mut fields.distinguished_name;
            subject.push(rcgen::DnType::CommonName, common_name);
            let key = rcgen::KeyPair::generate().unwrap();
            fields.self_signed(&key).unwrap().der().clone()
        });
        let mut roots = RootCertStore::empty();
        roots.add(trusted.clone()).unwrap();
        let chains = WebPkiServerVerifier::builder_with_provider(roots.into(), provider().into());
        let verifier = AlsoSelfSigned {
            chains: chains.build().unwrap(),
            trusted: vec![trusted.clone()],
        };
        let accepts = |certificate, host: &str, year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_hours((year - 1970) * 366 * 24));
            let host = ServerName::try_from(host).unwrap();
            verifier
                .verify_server_cert(certificate, &[], &host, &[], now)
                .is_ok()
        };
        assert!(accepts(&trusted, "id.example", 2027));
        assert!(!accepts(&trusted, "other.example", 2027) && !accepts(&trusted, "id.example", 2031));
        assert!(!accepts(&other, "id.example", 2027));
    }
}
