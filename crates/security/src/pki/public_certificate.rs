//! Serves a certificate from a public CA for S3 and the console, using the files that certbot, cert-manager or
//! `tailscale cert` write.
//!
//! A thread compares the contents of the files every second. So it notices every way of replacing them, including
//! switching a symbolic link to another directory, and no connection has to wait for a disk.
//!
//! Invariant: a certificate that works for a host is replaced only by another one that works for this host.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::pki::certificates::{
    TlsError, host_in_common_name, hosts, invalid, read, read_chain, read_private_key,
    server_without_clients, validity,
};

const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// A renewal is overdue during the last sixth of a certificate's lifetime or its last 14 days, whichever is shorter.
/// certbot renews earlier, when a third is left.
const OVERDUE: (u32, Duration) = (6, Duration::from_hours(14 * 24));

/// A certificate with its key, which is read again when the files change.
#[derive(Debug)]
pub struct PublicCertificate {
    chain: PathBuf,
    key: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The certificate in use. `None` if the files have never been usable.
    served: Option<Served>,
    /// An earlier certificate that covers a host which the certificate in `served` lacks. The earlier certificate is
    /// served for that host until it expires, or until the program restarts.
    former: Option<Served>,
    /// The reason why the current content of the files was rejected, if it was.
    refusal: Option<String>,
}

#[derive(Debug)]
struct Served {
    config: Arc<ServerConfig>,
    certificate: CertificateDer<'static>,
    valid: (SystemTime, SystemTime),
}

/// Returns the hosts that `certificate` is for.
fn names(certificate: &CertificateDer<'_>) -> Vec<String> {
    host_in_common_name(certificate).map_or_else(|| hosts(certificate), |it| vec![it.to_str().into()])
}

impl Served {
    fn load(chain_file: &Path, key_file: &Path) -> Result<Served, TlsError> {
        let chain = read_chain(chain_file)?;
        let key = read_private_key(key_file)?;
        let certificate = chain[0].clone();
        let valid =
            validity(&certificate).ok_or_else(|| invalid(chain_file, "the certificate is damaged"))?;
        let is_for_servers = X509Certificate::from_der(&certificate)
            .ok()
            .and_then(|(_, parsed)| {
                let usage = parsed.extended_key_usage().ok()??.value;
                Some(usage.server_auth || usage.any)
            });
        if is_for_servers == Some(false) {
            return Err(invalid(
                chain_file,
                "the certificate is not for servers (extendedKeyUsage)",
            ));
        }
        let config = server_without_clients(chain, key).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) if names(&certificate).is_empty() => invalid(
                chain_file,
                "its first certificate names no host, and has another key: give the file that begins with the server's own, such as fullchain.pem",
            ),
            rustls::Error::InconsistentKeys(_) => {
                invalid(key_file, format!("is not the key of {}", chain_file.display()))
            }
            // rustls reports this same generic error for every key that it cannot use.
            rustls::Error::General(_) => invalid(
                key_file,
                "the key is damaged, or of a kind that is not supported, such as P-521: use P-256, P-384 or RSA with 2048 to 4096 bits",
            ),
            error => invalid(key_file, error),
        })?;
        Ok(Served {
            config,
            certificate,
            valid,
        })
    }

    fn is_valid(&self, now: SystemTime) -> bool {
        (self.valid.0..=self.valid.1).contains(&now)
    }

    fn is_for(&self, host: &str) -> bool {
        match host_in_common_name(&self.certificate) {
            Some(only) => only.to_str().eq_ignore_ascii_case(host),
            None => crate::pki::hosts::allows(&self.certificate, host),
        }
    }

    /// Returns the first host of this certificate that the certificate `new` does not cover.
    fn host_lost_in(&self, new: &Served) -> Option<String> {
        let kept = hosts(&new.certificate);
        let mut own = names(&self.certificate).into_iter();
        own.find(|host| !kept.contains(host) && !new.is_for(host))
    }
}

impl PublicCertificate {
    /// Reads the files, and watches them until the result is dropped. `key` may be the same file as `chain`. If they cannot be
    /// used, [`Self::check`] says why.
    pub fn watch(chain: PathBuf, key: PathBuf) -> Arc<PublicCertificate> {
        let state = Mutex::default();
        let certificate = Arc::new(PublicCertificate { chain, key, state });
        let mut loaded = certificate.contents();
        certificate.load(SystemTime::now());
        let watched = Arc::downgrade(&certificate);
        std::thread::spawn(move || {
            let mut before = loaded.clone();
            loop {
                std::thread::sleep(LOOK_INTERVAL);
                let Some(certificate) = watched.upgrade() else {
                    return;
                };
                let now = certificate.contents();
                // The two files are replaced one after the other, so load them only after they have been unchanged for
                // one interval. Keep retrying a rejected certificate, because it may just not be valid yet.
                if now == before && (now != loaded || certificate.state().refusal.is_some()) {
                    certificate.load(SystemTime::now());
                    loaded.clone_from(&now);
                }
                before = now;
            }
        });
        certificate
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn contents(&self) -> [Option<Vec<u8>>; 2] {
        [&self.chain, &self.key].map(|file| read(file).ok())
    }

    pub(crate) fn load(&self, now: SystemTime) {
        let new = Served::load(&self.chain, &self.key);
        let mut state = self.state();
        let works = state.served.as_ref().is_some_and(|old| old.is_valid(now));
        let has_names = |it: &Served| !names(&it.certificate).is_empty();
        state.refusal = match new {
            Err(error) => Some(error.to_string()),
            Ok(new) if works && !new.is_valid(now) => {
                Some(invalid(&self.chain, "the certificate has expired, or is not valid yet").to_string())
            }
            Ok(new) if state.served.as_ref().is_some_and(has_names) && !has_names(&new) => {
                Some(invalid(&self.chain, "the certificate names no host").to_string())
            }
            Ok(new) => {
                if state.served.is_some() {
                    log::info!("new certificate from {}", self.chain.display());
                }
                // If `former` is already set, the certificate served since then was a mistake, and its hosts need not
                // be kept.
                let former = state.former.take().filter(|old| old.is_valid(now));
                let old = former.or(state.served.take());
                state.former = old.filter(|old| old.host_lost_in(&new).is_some());
                state.served = Some(new);
                None
            }
        };
    }

    /// Returns when the certificate in use expires, if there is one.
    pub fn expires(&self) -> Option<SystemTime> {
        Some(self.state().served.as_ref()?.valid.1)
    }

    /// Returns the hosts that the certificate in use is for. They may be wildcards.
    pub fn hosts(&self) -> Vec<String> {
        let state = self.state();
        state
            .served
            .iter()
            .flat_map(|it| names(&it.certificate))
            .collect()
    }

    /// Checks that there is a certificate to serve.
    ///
    /// # Errors
    /// Fails if no certificate has been loaded. The message explains why the files cannot be used.
    pub fn check(&self) -> Result<(), String> {
        let state = self.state();
        let refusal = state.refusal.clone().filter(|_| state.served.is_none());
        refusal.map_or(Ok(()), Err)
    }

    /// Returns the problem with this certificate that an operator must fix at the time `now`, if any.
    pub(crate) fn problem(&self, now: SystemTime) -> Option<String> {
        let state = self.state();
        let file = self.chain.display();
        let (from, until) = match (&state.served, &state.refusal) {
            (Some(_), Some(why)) => return Some(format!("the certificate for HTTPS is not renewed: {why}")),
            (None, why) => {
                return Some(format!(
                    "the certificate for HTTPS is not used: {}",
                    why.as_ref()?
                ));
            }
            (Some(served), None) => served.valid,
        };
        let former = state.former.as_ref().filter(|former| former.is_valid(now));
        if let Some(host) = former.and_then(|former| former.host_lost_in(state.served.as_ref()?)) {
            return Some(format!(
                "the certificate for HTTPS in {file} lacks the name {host}, so the old one still serves that name: renew it with the name, or \
                 restart if the name is given up"
            ));
        }
        let overdue = (until.duration_since(from).unwrap_or_default() / OVERDUE.0).min(OVERDUE.1);
        let what = match until.duration_since(now) {
            _ if now < from => "is not valid yet: check the clock",
            Ok(left) if left > overdue => return None,
            Ok(_) => "expires soon: renew it",
            Err(_) => "has expired: renew it",
        };
        Some(format!("the certificate for HTTPS in {file} {what}"))
    }

    /// Returns the TLS configuration that serves this certificate. If `host` is given, returns `None` unless an
    /// unexpired certificate covers that host.
    pub(crate) fn config(&self, host: Option<&str>) -> Option<Arc<ServerConfig>> {
        let state = self.state();
        // Skip an expired certificate, so that the caller falls back to the certificate from the site's own CA. That
        // still works for clients that trust this CA.
        let works_for = |served: &Served, host| served.is_for(host) && SystemTime::now() <= served.valid.1;
        let mut all = state.served.iter().chain(&state.former);
        let found = all.find(|served| host.is_none_or(|host| works_for(served, host)));
        Some(found?.config.clone())
    }
}
