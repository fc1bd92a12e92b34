//! Opens and accepts all connections of a program, with TLS if it is configured.
//!
//! Invariants: with [`Mode::Required`], nothing is sent before the other end has proven its role. The only exception is
//! the legacy DataServers that a MetaServer has named. Changed certificate files are reloaded before the next
//! connection. An open connection stays open, unless the new files would reject its other end.

use std::future::Future;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use minfs_proto::old_servers::OldServers;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tonic::Status;
use tonic::codegen::http::Extensions;

use crate::accounts::{Account, OWNER_ONLY, Owner};
use crate::certificates::{CERTIFICATE, CRL, Certificates, FileVersions, PROTOCOL, TlsError};
use crate::old_clients::{FromOldClient, OldClients};
use crate::relay::{self, KnownRelay};
use crate::stream::Encrypted;
use crate::{Https, Identity, Mode, Role, Settings, Stream};

/// The minimum time between two checks of the certificate files for changes. In tests it is zero.
pub(crate) const LOOK_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 1 });

/// If the certificate expires within this time, a warning is logged once a day.
const EXPIRES_SOON: Duration = Duration::from_secs(14 * DAY);
const DAY: u64 = 24 * 3600;

/// The first byte of a TLS connection: the type of a handshake record. HTTP/2 begins with a letter.
pub(crate) const HANDSHAKE: u8 = 0x16;

pub(crate) const MUST_ENCRYPT: &str = "only encrypted connections are served here";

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
    on_refusal: Option<Arc<dyn OnRefusal>>,
    https: Https,
    pub(crate) relay: KnownRelay,
}

/// A callback that receives the client's address and the reason whenever this server refuses a connection.
trait OnRefusal: Fn(IpAddr, &str) + Send + Sync {}

impl<F: Fn(IpAddr, &str) + Send + Sync> OnRefusal for F {}

impl std::fmt::Debug for dyn OnRefusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("OnRefusal")
    }
}

#[derive(Debug)]
pub(crate) struct Shared {
    pub mode: Mode,
    dir: Arc<Path>,
    current: Mutex<Current>,
    old_data_servers: OldServers,
}

#[derive(Debug)]
struct Current {
    certificates: Arc<Certificates>,
    versions: FileVersions,
    looked: Instant,
    /// The time of the last warning that the certificate expires soon, or that the new files cannot be used.
    warned: Option<Instant>,
}

/// The identity that the server at the other end of a connection must have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expected {
    /// The server's role.
    pub role: Role,
    /// The server's id, or `None` if the caller knows only its address.
    pub name: Option<String>,
}

impl Expected {
    /// Expects any server with this role.
    pub fn any(role: Role) -> Expected {
        Expected { role, name: None }
    }
}

/// The client that has opened a connection to this server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The client's identity, or `None` if it has presented no certificate.
    pub identity: Option<Identity>,
    /// The client's IP address.
    pub address: IpAddr,
    /// Whether the connection has arrived on the port for old clients.
    pub is_old: bool,
    /// Whether the connection is unencrypted although TLS is required. The connection is kept open, so that the client
    /// gets an explanatory status for each call instead of a broken connection.
    pub must_encrypt: bool,
    /// The Unix account on this machine that has opened the connection.
    pub account: Account,
}

impl Caller {
    /// Returns whether all requests on this connection must be refused.
    pub fn is_refused(&self) -> bool {
        self.must_encrypt || self.is_old && self.account == Account::Other
    }

    /// Puts the identity and the account into the extensions of a request.
    ///
    /// # Errors
    /// Fails with `UNAUTHENTICATED` if the connection must be encrypted but is not, or if another Unix account uses the
    /// port for old clients.
    pub fn introduce(&self, extensions: &mut Extensions) -> Result<(), Status> {
        if self.must_encrypt {
            return Err(Status::unauthenticated(
                "only encrypted connections are served here: name the directory with your certificate \
                 (--security-dir or MINFS_SECURITY_DIR)",
            ));
        }
        if self.is_refused() {
            return Err(Status::unauthenticated(OWNER_ONLY));
        }
        if self.account == Account::Other {
            extensions.insert(self.account);
        }
        if let Some(identity) = &self.identity {
            extensions.insert(identity.clone());
        }
        if self.is_old {
            extensions.insert(FromOldClient);
        }
        Ok(())
    }
}

impl Tls {
    /// Returns a `Tls` that encrypts no connection.
    pub fn off() -> Tls {
        Tls::default()
    }

    /// Returns the `Tls` for this server's separate, unencrypted port for old clients.
    pub fn for_old_clients(&self, old_clients: OldClients) -> Tls {
        Tls {
            old_clients: Some(Arc::new(old_clients)),
            owner: self.owner,
            on_refusal: self.on_refusal.clone(),
            ..Tls::default()
        }
    }

    /// Sets the Unix account that owns this server. If `owner` is given, the server determines the [`Account`] of each
    /// connection that it accepts.
    #[must_use]
    pub fn owned_by(self, owner: Option<Owner>) -> Tls {
        Tls { owner, ..self }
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

    /// Keeps the certificates, but forgets the detected [`relay`]. Use this for a new client, which may connect to
    /// another site and must detect its own relay.
    #[must_use]
    pub fn without_relay(self) -> Tls {
        let relay = KnownRelay::default();
        Tls { relay, ..self }
    }

    /// Whether the MetaServer that was reached is behind a [`relay`].
    pub fn has_relay(&self) -> bool {
        self.relay.get().is_some()
    }

    /// Calls `report` with the client's address and the reason for each connection that this server refuses.
    #[must_use]
    pub fn on_refusal(self, report: impl Fn(IpAddr, &str) + Send + Sync + 'static) -> Tls {
        Tls {
            on_refusal: Some(Arc::new(report)),
            ..self
        }
    }

    /// Allows unencrypted connections to the legacy DataServers at `addresses` for the next minute, if they do not
    /// support TLS. The addresses must come from a MetaServer.
    pub fn allow_old_data_servers(&self, addresses: &[String]) {
        if let Some(shared) = &self.shared {
            for address in addresses {
                shared.old_data_servers.add(address);
            }
        }
    }

    /// The mode for a connection to the server of this role at `address`.
    pub(crate) fn mode_for(&self, address: &str, role: Role) -> Mode {
        match &self.shared {
            Some(shared) if role == Role::DataServer && shared.old_data_servers.contains(address) => {
                Mode::Optional
            }
            _ => self.mode(),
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
        let versions = FileVersions::of(&dir);
        let current = Current {
            certificates: Arc::new(Certificates::load(&dir)?),
            versions,
            looked: Instant::now(),
            warned: None,
        };
        let shared = Shared {
            mode: settings.tls,
            dir: dir.clone(),
            current: Mutex::new(current),
            old_data_servers: OldServers::default(),
        };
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

    /// Opens a connection to the `expected` server at `host`. `dial` opens the TCP connection. It is called a second
    /// time if the server does not speak TLS and the mode is [`Mode::Optional`].
    ///
    /// # Errors
    /// Fails if the server is unreachable, or if its certificate is not the expected one.
    pub async fn connect<F>(
        &self,
        expected: &Expected,
        host: &str,
        dial: impl Fn() -> F,
    ) -> io::Result<Stream>
    where
        F: Future<Output = io::Result<TcpStream>>,
    {
        self.connect_in(self.mode(), expected, host, &[PROTOCOL], dial)
            .await
    }

    /// Connects like `connect`, but in the given `mode`, and offers the server these application `protocols` (ALPN).
    pub(crate) async fn connect_in<F>(
        &self,
        mode: Mode,
        expected: &Expected,
        host: &str,
        protocols: &[&[u8]],
        dial: impl Fn() -> F,
    ) -> io::Result<Stream>
    where
        F: Future<Output = io::Result<TcpStream>>,
    {
        let Some(shared) = &self.shared else {
            return dial().await.map(Stream::Plain);
        };
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        // The server name is only an SNI hint. `check_server` verifies the server's identity.
        let hint =
            ServerName::try_from(host.clone()).unwrap_or(ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into()));
        let certificates = shared.current();
        let connector = TlsConnector::from(certificates.client.clone());
        let connector = connector.with_alpn(protocols.iter().map(|it| it.to_vec()).collect());
        match connector.connect(hint, dial().await?).await {
            Ok(stream) => {
                let stream = Encrypted::new(stream, Some((shared.clone(), certificates)));
                check_server(expected, &host, stream.peer())?;
                Ok(Stream::Tls(Box::new(stream)))
            }
            Err(error) if mode == Mode::Optional && is_plaintext(&error) => dial().await.map(Stream::Plain),
            Err(error) => Err(wrong_time(&error, &host).map_or(error, refused)),
        }
    }

    /// Accepts a connection to this server, and identifies the client. The caller must apply a timeout.
    ///
    /// # Errors
    /// Fails if the client disconnects, violates the TLS protocol, or presents a certificate that this server does not
    /// accept. On the port for old clients, also fails if the client's address is not allowed.
    pub async fn accept(&self, socket: TcpStream) -> io::Result<(Stream, Caller)> {
        let address = socket.peer_addr()?.ip().to_canonical();
        let accepted = self.identify(socket, address).await;
        match &accepted {
            Ok((_, caller)) if caller.must_encrypt => self.report(address, &refused(MUST_ENCRYPT)),
            Ok((_, caller)) if caller.is_refused() => self.report(address, &refused(OWNER_ONLY)),
            Ok(_) => {}
            Err(error) => self.report(address, error),
        }
        accepted
    }

    /// Reports why a connection has failed, unless the client has simply disconnected.
    fn report(&self, address: IpAddr, error: &io::Error) {
        if let Some(report) = &self.on_refusal
            && matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidData)
        {
            report(address, &error.to_string());
        }
    }

    async fn identify(&self, mut socket: TcpStream, mut address: IpAddr) -> io::Result<(Stream, Caller)> {
        let mut account = self.owner.map_or(Account::Any, |owner| owner.account_of(&socket));
        // Accept a relay header only from the server's owner, who runs the relay. From any other account the header is
        // a protocol error, which ends the connection.
        if account == Account::Owner
            && let Some(client) = relay::read_header(&mut socket).await?
        {
            (account, address) = (Account::Other, client);
        }
        let plain = |socket, must_encrypt| {
            let caller = Caller {
                address,
                identity: None,
                is_old: false,
                must_encrypt,
                account,
            };
            (Stream::Plain(socket), caller)
        };
        if let Some(old_clients) = &self.old_clients {
            if !old_clients.allows(address) {
                return Err(refused(format!("{address} is in no network of old clients")));
            }
            let caller = Caller {
                address,
                identity: Some(Identity {
                    role: Role::User,
                    name: old_clients.user.clone(),
                }),
                is_old: true,
                must_encrypt: false,
                account,
            };
            return Ok((Stream::Plain(socket), caller));
        }
        let Some(shared) = &self.shared else {
            return Ok(plain(socket, false));
        };
        let begins_with_handshake = begins_with_handshake(&socket).await?;
        let certificates = shared.current();
        let Some(server) = certificates.server.clone().filter(|_| begins_with_handshake) else {
            return Ok(plain(socket, shared.mode == Mode::Required));
        };
        let stream = TlsAcceptor::from(server).accept(socket).await?;
        let stream = Encrypted::new(stream, Some((shared.clone(), certificates)));
        let identity = match stream.peer() {
            None => None,
            Some(certificate) => {
                Some(Identity::of(certificate).ok_or_else(|| refused("the certificate names no owner"))?)
            }
        };
        let caller = Caller {
            address,
            identity,
            is_old: false,
            must_encrypt: false,
            account,
        };
        Ok((Stream::Tls(Box::new(stream)), caller))
    }

    /// Accepts a connection from an HTTP/1.1 client, such as an S3 client. The client needs no certificate. The caller
    /// must apply a timeout.
    ///
    /// # Errors
    /// Fails if the client disconnects, violates the TLS protocol, or uses plain HTTP although TLS is required.
    pub async fn accept_http(&self, socket: TcpStream) -> io::Result<Stream> {
        let address = socket.peer_addr()?.ip().to_canonical();
        let accepted = self.https.accept(socket, self.shared.as_ref()).await;
        accepted.inspect_err(|error| self.report(address, error))
    }
}

/// Waits for the first byte from the client, and returns whether it begins a TLS handshake.
pub(crate) async fn begins_with_handshake(socket: &TcpStream) -> io::Result<bool> {
    Ok(first_byte(socket).await? == HANDSHAKE)
}

/// Waits for the first byte from the client, and leaves it in the socket.
pub(crate) async fn first_byte(socket: &TcpStream) -> io::Result<u8> {
    let mut first = [0];
    match socket.peek(&mut first).await? {
        0 => Err(ErrorKind::UnexpectedEof.into()),
        _ => Ok(first[0]),
    }
}

impl Shared {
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
                    Duration::from_secs(60),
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
        match new.identity == old.identity {
            true => Ok(new),
            false => Err(TlsError::Invalid {
                path: self.dir.join(CERTIFICATE),
                what: "has another owner now: restart this program to change who it is".to_owned(),
            }),
        }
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

pub(crate) fn refused(why: impl Into<String>) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, why.into())
}

/// Checks that the server's certificate has the expected role and name. If no name is expected and the certificate
/// lists hosts, `host` must be among them.
fn check_server(expected: &Expected, host: &str, certificate: Option<&CertificateDer<'_>>) -> io::Result<()> {
    let identity = certificate.and_then(Identity::of);
    let (Some(certificate), Some(identity)) = (certificate, identity) else {
        return Err(refused(format!(
            "the server at {host} shows no certificate with a name"
        )));
    };
    let is_expected = |name: &String| *name == identity.name;
    if identity.role != expected.role || !expected.name.as_ref().is_none_or(is_expected) {
        let name = expected.name.as_deref().unwrap_or_default();
        let wanted = format!("{} {name}", expected.role);
        return Err(refused(format!(
            "{identity} answers at {host}, and not {}",
            wanted.trim_end()
        )));
    }
    if expected.name.is_none() && !crate::hosts::allows(certificate, host) {
        return Err(refused(format!(
            "the certificate of {identity} is for other hosts than {host}"
        )));
    }
    Ok(())
}

/// Returns a clearer message for a certificate that has expired or is not valid yet. The message of rustls shows Unix
/// timestamps, and does not mention that a clock may be wrong.
fn wrong_time(error: &io::Error, host: &str) -> Option<String> {
    use rustls::CertificateError::{ExpiredContext, NotValidYetContext};
    let what = match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::InvalidCertificate(ExpiredContext { .. }) => "has expired",
        rustls::Error::InvalidCertificate(NotValidYetContext { .. }) => "is not valid yet",
        _ => return None,
    };
    Some(format!(
        "the certificate of the server at {host} {what}, or the clock of one of the two machines is wrong"
    ))
}

/// Whether a handshake failed because the server does not know TLS: it closed the connection, or sent something else.
fn is_plaintext(error: &io::Error) -> bool {
    let cause = error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<rustls::Error>());
    match cause {
        Some(cause) => matches!(cause, rustls::Error::InvalidMessage(_)),
        None => matches!(
            error.kind(),
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
        ),
    }
}
