//! A request to the console, and the authentication of its user.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use askama::DynTemplate;
use http::{HeaderMap, header};
use minfs_client::Client;
use minfs_client::files::Files;
use minfs_client::keys::ScopedKey;
use minfs_daemon::connections::Connection;
use minfs_daemon::observability::record::Author;

use crate::console::Console;
use crate::failure::{Failure, Result};
use crate::params::Params;
use crate::response::{self, Response, Viewer};
use crate::signature::{Purpose, SessionCookie, Signer};
use crate::text::{Time, shown};

/// The other end of a connection.
pub(crate) struct Peer {
    pub connection: Arc<Connection>,
    pub is_encrypted: bool,
    pub has_guessed: AtomicBool,
}

/// A request that has not been authenticated yet.
pub(crate) struct Request {
    pub console: Arc<Console>,
    pub peer: Arc<Peer>,
    /// The last segment of the URL's path, which names the requested page, such as `files` or `cluster`.
    pub view: String,
    pub query: String,
    pub headers: HeaderMap,
    pub params: Params,
}

impl Request {
    /// Returns the value of a header, or an empty string if it is missing.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers
            .get(name)
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default()
    }

    /// The host and port that the browser uses.
    pub(crate) fn host(&self) -> &str {
        let forwarded = self.header("x-forwarded-host").split(',').next();
        forwarded
            .filter(|host| !host.is_empty())
            .unwrap_or(self.header("host"))
    }

    /// Returns whether the browser uses TLS, either directly to this console or to a proxy in front of it.
    pub(crate) fn is_https(&self) -> bool {
        self.peer.is_encrypted
            || self.header("x-forwarded-proto") == "https"
            || self.header("origin").starts_with("https:")
            || self
                .console
                .settings
                .sign_on
                .as_ref()
                .is_some_and(|it| it.is_https_at(self.host()))
    }

    /// Returns whether a page of another origin has sent this request. Browsers send `Sec-Fetch-Site` only over TLS and
    /// to `localhost`, so `Origin` is the fallback.
    pub(crate) fn is_foreign(&self) -> bool {
        match (self.header("sec-fetch-site"), self.header("origin")) {
            ("", "") => false,
            ("", origin) => origin
                .split_once("://")
                .is_none_or(|(_, host)| host != self.host()),
            (site, _) => !["same-origin", "none"].contains(&site),
        }
    }

    pub(crate) fn address(&self) -> IpAddr {
        self.peer.connection.address()
    }

    /// Delays the request if its address has sent too many wrong secrets. Call this before every check of a secret or a
    /// signature, and do the check with [`Self::judge`].
    pub(crate) async fn take_turn(&self) -> Result<()> {
        if self.peer.connection.is_verified() || self.console.guesses.take_turn(self.address()).await {
            Ok(())
        } else {
            Err(Failure::busy(format!(
                "too many wrong keys came from {}",
                self.address()
            )))
        }
    }

    /// Returns `key` if it exists and `is_proven` accepts it. Otherwise counts a failed authentication for the client's
    /// address, and writes the request to the audit log.
    pub(crate) fn judge(
        &self,
        key: Option<ScopedKey>,
        is_proven: impl FnOnce(&ScopedKey) -> bool,
    ) -> Option<ScopedKey> {
        let user = key.as_ref().map(|key| key.user.clone());
        let key = key.filter(is_proven);
        let peer = &self.peer;
        if key.is_none() {
            self.console.guesses.add(self.address());
            peer.has_guessed.store(true, Ordering::Relaxed);
            peer.connection.mark_unverified();
            let author = Author {
                proven: false,
                ..Author::of(user.as_deref(), Some(self.address()))
            };
            let record = &self.console.settings.record;
            record.turned_away(&author, "console", &shown(&self.view), "a wrong key or signature");
        } else if !peer.has_guessed.load(Ordering::Relaxed) {
            peer.connection.mark_verified();
        }
        key
    }

    /// Returns the name of the session cookie. The name includes the port, because browsers send a cookie to all ports
    /// of a host, and two consoles must not share one.
    pub(crate) fn cookie_name(&self) -> String {
        let mut named = ["x-forwarded-host", "x-forwarded-port", "host"].into_iter();
        let port = named.find_map(|name| {
            let first = self.header(name).split(',').next()?;
            first.rsplit(':').next()?.parse::<u16>().ok()
        });
        port.map_or("minfs_session".to_owned(), |port| format!("minfs_session_{port}"))
    }

    pub(crate) fn cookie(&self, name: &str) -> Option<&str> {
        let start = format!("{name}=");
        let lines = self.headers.get_all(header::COOKIE).into_iter();
        // Other programs on this host may have cookies that are not ASCII.
        let mut cookies = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        cookies.find_map(|cookie| str::from_utf8(cookie).ok()?.trim().strip_prefix(&start))
    }

    /// Returns the signed-in user, or `None` if the session cookie is missing, invalid, expired or signed out.
    pub(crate) async fn authenticate(&self) -> Result<Option<Identity>> {
        let cookie = self.cookie(&self.cookie_name()).unwrap_or_default();
        let Some(session) = SessionCookie::claimed_by(cookie).filter(|it| it.until_ms > Time::now().0) else {
            return Ok(None);
        };
        self.take_turn().await?;
        let works_in_outage = ["cluster", "logout"].contains(&self.view.as_str());
        let key = if works_in_outage {
            self.console.key_in_outage(&session.key).await?
        } else {
            self.console.key(&session.key).await?
        };
        let key = self.judge(key, |key| {
            SessionCookie::is_signed(cookie, &Signer::new(&key.secret))
        });
        let Some(key) = key else {
            return Ok(None);
        };
        let is_signed_out = if works_in_outage {
            self.console
                .sign_outs
                .contains_in_outage(&key.user, &session)
                .await?
        } else {
            self.console.sign_outs.contains(&key.user, &session).await?
        };
        if is_signed_out {
            return Ok(None);
        }
        let signer = Signer::new(&key.secret);
        let sent = [self.header("x-minfs-token"), self.params.get("token")];
        Ok(Some(Identity {
            has_token: sent
                .iter()
                .any(|token| signer.verify(Purpose::Form, cookie, token)),
            viewer: Viewer {
                user: key.user.clone(),
                is_administrator: session.is_administrator,
                token: signer.sign(Purpose::Form, cookie),
            },
            session,
            rights: key,
        }))
    }
}

/// The identity that a verified session cookie proves.
pub(crate) struct Identity {
    pub viewer: Viewer,
    pub session: SessionCookie,
    /// The user of the access key, and the rights to which the key is restricted.
    pub rights: ScopedKey,
    /// Whether the request carries this session's anti-forgery token, which proves that it comes from a console page.
    pub has_token: bool,
}

/// An authenticated request.
pub(crate) struct Visit {
    pub request: Request,
    pub identity: Identity,
    /// The client that accesses the cluster with the signed-in user's rights.
    pub files: Files,
}

impl Visit {
    pub(crate) fn client(&self) -> &Client {
        self.files.client()
    }

    pub(crate) fn params(&self) -> &Params {
        &self.request.params
    }

    pub(crate) fn token(&self) -> &str {
        &self.identity.viewer.token
    }

    /// Renders `content` as a whole page, which belongs to `section` in the navigation.
    pub(crate) fn page(&self, section: &str, title: &str, content: &dyn DynTemplate) -> Result<Response> {
        response::page(
            Some(&self.identity.viewer),
            section,
            title,
            &content.dyn_render()?,
        )
    }
}
