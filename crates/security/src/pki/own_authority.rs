//! The CA of `minfs server --network`. This CA has no files of its own: its key is derived from `secrets.key`.
//!
//! So the CA survives on every disk and in every backup that contains that secret, and a full disk cannot prevent the
//! renewal of a certificate. The signatures are deterministic (RFC 6979). Each start therefore produces identical
//! certificates, and a browser that was told to accept one does not ask again.
//!
//! Invariant: the derivation must never change, because users have stored the CA's certificate. A test checks the
//! certificate's exact bytes.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use p256::ecdsa::signature::Signer;
use p256::ecdsa::{DerSignature, SigningKey};
use p256::pkcs8::EncodePrivateKey;
use rcgen::{Issuer, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm};
use ring::hmac;
use rustls::ServerConfig;
use rustls::pki_types::PrivatePkcs8KeyDer;

use crate::pki::authority::{authority_params, identity_params, valid_between};
use crate::pki::certificates::server_without_clients;
use crate::{Identity, IssueError, Role, Secrets, hex};

const DAY: u64 = 24 * 3600;

/// The CA is valid from 2020 to 2120, in Unix seconds. It never needs to be replaced on the machines that trust it.
const CA_VALIDITY: (u64, u64) = (1_577_836_800, 4_733_510_400);

/// The time for which one certificate is served, in seconds. The certificate is also valid for one period before and
/// one period after, to tolerate wrong clocks. The three periods together stay below the 398 days that browsers accept.
const PERIOD: u64 = 120 * DAY;

/// A key that is derived from a secret.
struct DerivedKey {
    key: SigningKey,
    public: Box<[u8]>,
}

impl DerivedKey {
    fn new(secret: &hmac::Key, purpose: &str) -> DerivedKey {
        let mut bytes = hmac::sign(secret, purpose.as_bytes());
        // About one value in four billion is too large to be a P-256 key. In that case, hash again.
        let key = loop {
            match SigningKey::from_slice(bytes.as_ref()) {
                Ok(key) => break key,
                Err(_) => bytes = hmac::sign(secret, bytes.as_ref()),
            }
        };
        let public = key.verifying_key().to_sec1_point(false).as_bytes().into();
        DerivedKey { key, public }
    }
}

impl PublicKeyData for DerivedKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

impl rcgen::SigningKey for DerivedKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature: Result<DerSignature, _> = self.key.try_sign(message);
        Ok(signature
            .map_err(|_| rcgen::Error::RemoteKeyError)?
            .as_bytes()
            .to_vec())
    }
}

/// The CA of a standalone `minfs server`.
pub struct OwnAuthority {
    secret: hmac::Key,
    issuer: Issuer<'static, DerivedKey>,
    pem: String,
}

fn failed(error: impl ToString) -> IssueError {
    IssueError::Name(format!("a certificate cannot be made: {}", error.to_string()))
}

fn time_of(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds)
}

impl OwnAuthority {
    /// Derives the CA from the server's `secrets`.
    ///
    /// # Errors
    /// Fails if the CA's certificate cannot be signed.
    pub fn new(secrets: &Secrets) -> Result<Arc<OwnAuthority>, IssueError> {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secrets.file());
        let key = DerivedKey::new(&secret, "key of the CA");
        // Programs look up a CA by its name, so the CAs of two servers need different names.
        let name = format!("MinFS server CA {}", hex(&key.public[1..5]));
        let params = authority_params(
            name,
            valid_between(time_of(CA_VALIDITY.0), time_of(CA_VALIDITY.1)),
        );
        let pem = params.self_signed(&key).map_err(failed)?.pem();
        let issuer = Issuer::new(params, key);
        Ok(Arc::new(OwnAuthority { secret, issuer, pem }))
    }

    /// Returns the CA's certificate as PEM, for a `ca.pem` file.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Issues a self-renewing certificate for one of the server's ports. If `hosts` is empty, MinFS clients accept it
    /// at any address.
    ///
    /// # Errors
    /// Fails if an entry of `hosts` is neither a host name nor an IP address.
    pub fn certificate(
        self: &Arc<Self>,
        role: Role,
        hosts: Vec<String>,
    ) -> Result<OwnCertificate, IssueError> {
        let period = period_of(SystemTime::now());
        Ok(OwnCertificate {
            current: Mutex::new((period, self.issue(role, &hosts, period)?)),
            authority: self.clone(),
            role,
            hosts,
        })
    }

    fn issue(&self, role: Role, hosts: &[String], period: u64) -> Result<Arc<ServerConfig>, IssueError> {
        let name = "server".to_owned();
        let [from, until] = [period.saturating_sub(1), period + 2].map(|it| time_of(it * PERIOD));
        let params = identity_params(&Identity { role, name }, hosts, valid_between(from, until))?;
        // Each certificate needs its own key: the serial number is derived from the key, and Firefox refuses two
        // certificates with the same serial number.
        let purpose = format!("key of the {role} at {} in period {period}", hosts.join(","));
        let key = DerivedKey::new(&self.secret, &purpose);
        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?;
        let private = PrivatePkcs8KeyDer::from(key.key.to_pkcs8_der().map_err(failed)?.as_bytes().to_vec());
        server_without_clients(vec![certificate.into()], private.into()).map_err(failed)
    }
}

fn period_of(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / PERIOD
}

/// A certificate of an [`OwnAuthority`] that renews itself.
pub struct OwnCertificate {
    authority: Arc<OwnAuthority>,
    role: Role,
    hosts: Vec<String>,
    current: Mutex<(u64, Arc<ServerConfig>)>,
}

impl std::fmt::Debug for OwnCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "OwnCertificate({} at {:?})", self.role, self.hosts)
    }
}

impl OwnCertificate {
    /// Returns when the certificate that is served at `now` expires. It is replaced long before.
    pub fn expires(&self, now: SystemTime) -> SystemTime {
        time_of((period_of(now) + 2) * PERIOD)
    }

    /// Returns the TLS configuration for a connection that is opened at `now`. The certificate depends only on the
    /// current time, so a clock that was wrong earlier has no lasting effect.
    pub(crate) fn config(&self, now: SystemTime) -> Arc<ServerConfig> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let period = period_of(now);
        if period != current.0 {
            match self.authority.issue(self.role, &self.hosts, period) {
                Ok(config) => *current = (period, config),
                Err(error) => log::error!("the certificate of this server is not renewed: {error}"),
            }
        }
        current.1.clone()
    }
}
