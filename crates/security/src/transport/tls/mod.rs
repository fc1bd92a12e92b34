//! Opens and accepts all connections of a program, with TLS if it is configured.
//!
//! Invariants: with [`Mode::Required`], nothing is sent before the other end has proven its role. The only exception is
//! the legacy DataServers that a MetaServer has named. Changed certificate files are reloaded before the next
//! connection. An open connection stays open, unless the new files would reject its other end.
//!
//! - `dial` opens connections, and checks the server's certificate.
//! - `accept` accepts connections, and identifies the client.
//! - `reload` keeps the certificates up to date, and watches their expiry.
//! - `accounts` finds the Unix account behind a connection, and knows who needs no certificate.
//! - `relay` holds what a client remembers about a relay.
//! - `old_clients` makes the exceptions for the Java SDK and the Go DataServer.

mod accept;
mod accounts;
mod dial;
mod old_clients;
mod relay;
mod reload;

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

pub use self::accept::Caller;
use self::accept::OnRefusal;
pub(crate) use self::accept::{HANDSHAKE, MUST_ENCRYPT, begins_with_handshake, first_byte};
pub use self::dial::Expected;
pub(crate) use self::reload::{LOOK_INTERVAL, Shared};
use crate::callers::accounts::Owner;
use crate::callers::trusted::Trusted;
use crate::pki::certificates::{CERTIFICATE, TlsError};
use crate::transport::old_clients::OldClients;
use crate::transport::relay::KnownRelay;
use crate::{Https, Identity, Mode, Role, Settings};

/// How a program secures its connections. Clones share the certificates.
#[derive(Debug, Clone, Default)]
pub struct Tls {
    dir: Option<Arc<Path>>,
    /// The mode and the certificates. `None` if TLS is off.
    shared: Option<Arc<Shared>>,
    /// The settings for old clients, if this instance serves the port for them.
    old_clients: Option<Arc<OldClients>>,
    /// The Unix account that runs the server. If `None`, all accounts on this machine are treated alike.
    owner: Option<Owner>,
    /// The callers that need no certificate. If `None`, only the mode decides about callers without one.
    trusted: Option<Arc<Trusted>>,
    on_refusal: Option<Arc<dyn OnRefusal>>,
    https: Https,
    pub(crate) relay: KnownRelay,
}

impl Tls {
    /// Returns a `Tls` that encrypts no connection.
    pub fn off() -> Tls {
        Tls::default()
    }

    /// Gives this program further certificates for [`Self::accept_http`].
    #[must_use]
    pub fn with_https(self, https: Https) -> Tls {
        Tls { https, ..self }
    }

    /// Returns the certificates that were set with [`Self::with_https`].
    pub fn https(&self) -> &Https {
        &self.https
    }

    /// Returns the URL scheme (`http` or `https`) of this program's S3 gateway and console.
    pub fn http_scheme(&self) -> &'static str {
        if self.https.is_on() {
            "https"
        } else {
            self.mode().http_scheme()
        }
    }

    /// Reads the files in `settings.dir`, unless the mode is [`Mode::Off`].
    ///
    /// # Errors
    /// Fails if a certificate or key file cannot be read, or is invalid.
    pub fn open(settings: &Settings) -> Result<Tls, TlsError> {
        let dir: Arc<Path> = settings.dir.as_path().into();
        if settings.tls == Mode::Off {
            return Ok(Tls {
                dir: Some(dir),
                ..Tls::default()
            });
        }
        let shared = Shared::load(settings.tls, dir.clone())?;
        Ok(Tls {
            dir: Some(dir),
            shared: Some(Arc::new(shared)),
            ..Tls::default()
        })
    }

    /// Reads the files like [`Self::open`], and checks that the certificate belongs to this server.
    ///
    /// # Errors
    /// Fails if a file cannot be read or used, or if the certificate is missing or does not match `role` and `name`.
    pub fn open_server(settings: &Settings, role: Role, name: Option<&str>) -> Result<Tls, TlsError> {
        let tls = Tls::open(settings)?;
        let identity = tls.identity();
        let is_own =
            |identity: &Identity| identity.role == role && name.is_none_or(|name| identity.name == name);
        if tls.is_off() || identity.as_ref().is_some_and(is_own) {
            return Ok(tls);
        }
        let what = match identity {
            Some(other) => format!(
                "is the certificate of {other}, and not of {role} {}",
                name.unwrap_or_default()
            ),
            None => format!(
                "is missing: make it with `minfs security issue {role} {}`",
                name.unwrap_or("NAME")
            ),
        };
        Err(TlsError::Invalid {
            path: settings.dir.join(CERTIFICATE),
            what: what.trim_end().to_owned(),
        })
    }

    pub(crate) fn is_off(&self) -> bool {
        self.shared.is_none()
    }

    /// Returns `security.dir`, even if TLS is off. The directory may contain files for connections to other programs.
    pub fn dir(&self) -> Option<&Path> {
        self.dir.as_deref()
    }

    /// Returns the TLS mode, which determines whether connections are encrypted.
    pub fn mode(&self) -> Mode {
        self.shared.as_ref().map_or(Mode::Off, |shared| shared.mode)
    }

    /// The owner of this program's certificate.
    pub fn identity(&self) -> Option<Identity> {
        self.shared.as_ref()?.current().identity.clone()
    }
}

pub(crate) fn refused(why: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, why.into())
}
