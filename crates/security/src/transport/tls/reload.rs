//! Holds a program's certificates, reloads them when their files change, and warns before they expire.
//!
//! Invariant: a reload never changes who the program is, and never drops a revocation list.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use minfs_proto::transport::old_servers::OldServers;

use super::Tls;
use crate::Mode;
use crate::pki::certificates::{CERTIFICATE, CRL, Certificates, FileVersions, TlsError};

/// The minimum time between two checks of the certificate files for changes. In tests it is zero.
pub(crate) const LOOK_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 1 });

/// If the certificate expires within this time, a warning is logged once a day.
const EXPIRES_SOON: Duration = Duration::from_secs(14 * DAY);
const DAY: u64 = 24 * 3600;

/// What the clones of a [`Tls`] share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub mode: Mode,
    dir: Arc<Path>,
    current: Mutex<Current>,
    pub(super) old_data_servers: OldServers,
}

#[derive(Debug)]
struct Current {
    certificates: Arc<Certificates>,
    versions: FileVersions,
    looked: Instant,
    /// The time of the last warning that the certificate expires soon, or that the new files cannot be used.
    warned: Option<Instant>,
}

impl Shared {
    /// Reads the certificates in `dir` for the first time.
    pub(super) fn load(mode: Mode, dir: Arc<Path>) -> Result<Shared, TlsError> {
        let versions = FileVersions::of(&dir);
        let current = Current {
            certificates: Arc::new(Certificates::load(&dir)?),
            versions,
            looked: Instant::now(),
            warned: None,
        };
        Ok(Shared {
            mode,
            dir,
            current: Mutex::new(current),
            old_data_servers: OldServers::default(),
        })
    }

    /// Returns the current certificates. Reloads the files first if they have changed.
    pub fn current(&self) -> Arc<Certificates> {
        // A poisoned lock is usable, because each update is a single assignment that a panic cannot leave half done.
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if current.looked.elapsed() < LOOK_INTERVAL {
            return current.certificates.clone();
        }
        current.looked = Instant::now();
        let versions = FileVersions::of(&self.dir);
        if versions != current.versions {
            match self.load_again(&current.certificates) {
                Ok(certificates) => {
                    current.certificates = Arc::new(certificates);
                    current.versions = versions;
                    current.warned = None;
                    log::info!("new certificates from {}", self.dir.display());
                }
                // The files may be half replaced. They are read again before the next connection.
                Err(error) => current.warn(
                    Duration::from_mins(1),
                    &format!("the certificates are not renewed: {error}"),
                ),
            }
        }
        let left = current
            .certificates
            .expires
            .map(|end| end.duration_since(SystemTime::now()).unwrap_or_default());
        if let Some(left) = left.filter(|left| *left < EXPIRES_SOON) {
            let file = self.dir.join(CERTIFICATE);
            let message = format!(
                "{} expires in {} days: renew it",
                file.display(),
                left.as_secs() / DAY
            );
            current.warn(Duration::from_secs(DAY), &message);
        }
        current.certificates.clone()
    }

    fn load_again(&self, old: &Certificates) -> Result<Certificates, TlsError> {
        let new = Certificates::load(&self.dir)?;
        if new.trust.has_lost_a_list(&old.trust) {
            return Err(TlsError::Invalid {
                path: self.dir.join(CRL),
                what: "a revocation list is gone: restart this program to accept all certificates again"
                    .to_owned(),
            });
        }
        if new.identity != old.identity {
            return Err(TlsError::Invalid {
                path: self.dir.join(CERTIFICATE),
                what: "has another owner now: restart this program to change who it is".to_owned(),
            });
        }
        Ok(new)
    }
}

impl Current {
    fn warn(&mut self, pause: Duration, message: &str) {
        if self.warned.is_none_or(|last| last.elapsed() >= pause) {
            self.warned = Some(Instant::now());
            log::warn!("{message}");
        }
    }
}

impl Tls {
    /// When this program's certificate expires.
    pub fn expires(&self) -> Option<SystemTime> {
        self.shared.as_ref()?.current().expires
    }

    /// Checks that this program's certificate has not expired. An expiry could otherwise go unnoticed for a while,
    /// because open connections keep working.
    ///
    /// # Errors
    /// Fails if a certificate in `node.pem` has expired. The message tells the operator what to do, and is also logged
    /// once for each certificate.
    pub fn check_expiry(&self) -> Result<(), String> {
        static LOGGED: Mutex<Option<SystemTime>> = Mutex::new(None);
        let end = self
            .shared
            .as_ref()
            .and_then(|shared| shared.current().chain_expires);
        let (Some(end), Some(dir)) = (end.filter(|end| *end < SystemTime::now()), self.dir()) else {
            return Ok(());
        };
        let why = format!(
            "a certificate in {}/node.pem has expired: renew it with `minfs security issue`",
            dir.display()
        );
        if LOGGED
            .lock()
            .is_ok_and(|mut logged| logged.replace(end) != Some(end))
        {
            log::error!("{why}");
        }
        Err(why)
    }

    /// Returns the earliest expiry among the CA certificates in `ca.pem` and the intermediate certificates in
    /// `node.pem`.
    pub fn authority_expires(&self) -> Option<SystemTime> {
        self.shared.as_ref()?.current().trust.expires()
    }
}
