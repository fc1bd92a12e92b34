//! Verifies servers that are not part of MinFS, such as an identity provider or the API of Kubernetes, by a file of trusted certificates.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};

use crate::pki::certificates::provider;
use crate::pki::verifier::{Exception, ServerVerifier};

/// Builds the TLS configuration for a client that trusts only the certificates in the text `pem`.
///
/// # Errors
/// Fails if `pem` contains no usable certificate.
pub fn client_trusting(pem: &str) -> Result<ClientConfig, String> {
    let trusted = Vec::from_iter(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
    let mut roots = RootCertStore::empty();
    let provider = Arc::new(provider());
    roots.add_parsable_certificates(trusted.iter().cloned());
    let chains = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone()).build();
    let chains = chains.map_err(|_| "has no certificate in PEM")?;
    let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?.dangerous();
    let verifier = Arc::new(ServerVerifier(chains, Exception::SelfSigned(trusted)));
    Ok(builder
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::client::danger::ServerCertVerifier;
    use rustls::pki_types::{ServerName, UnixTime};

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
        let exception = Exception::SelfSigned(vec![trusted.clone()]);
        let verifier = ServerVerifier(chains.build().unwrap(), exception);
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
