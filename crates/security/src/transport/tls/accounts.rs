//! Finds out which Unix account, or which client of the relay, has opened a connection.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use tokio::net::TcpStream;

use super::Tls;
use crate::callers::accounts::{Account, Owner};
use crate::callers::trusted::Trusted;
use crate::transport::relay;

impl Tls {
    /// Sets the Unix account that owns this server. If `owner` is given, the server determines the [`Account`] of each
    /// connection that it accepts.
    #[must_use]
    pub fn owned_by(self, owner: Option<Owner>) -> Tls {
        Tls { owner, ..self }
    }

    /// If `trusted` is given, the server refuses all other callers that present no certificate.
    #[must_use]
    pub fn trusting(self, trusted: Option<Trusted>) -> Tls {
        let trusted = trusted.map(Arc::new);
        Tls { trusted, ..self }
    }

    /// Returns the callers that were set with [`Self::trusting`].
    pub fn trusted(&self) -> Option<&Trusted> {
        self.trusted.as_deref()
    }

    /// Returns whether the client on `socket` is refused unless it presents a certificate.
    pub(super) fn needs_certificate(&self, socket: &TcpStream, address: IpAddr) -> bool {
        self.trusted
            .as_ref()
            .is_some_and(|trusted| !trusted.admits(socket, address))
    }

    /// Returns the account and the address of the client on `socket`, whose other end has the address `peer`.
    pub(super) async fn origin_of(
        &self,
        socket: &mut TcpStream,
        peer: IpAddr,
    ) -> io::Result<(Account, IpAddr)> {
        let account = self.owner.map_or(Account::Any, |owner| owner.account_of(socket));
        // Accept a relay header only from the server's owner, who runs the relay. From any other account the header is
        // a protocol error, which ends the connection.
        if account == Account::Owner
            && let Some(client) = relay::read_header(socket).await?
        {
            return Ok((Account::Other, client));
        }
        Ok((account, peer))
    }
}
