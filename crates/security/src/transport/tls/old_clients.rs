//! The unencrypted connections of a secured cluster: those from old clients, and those to Go DataServers.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use super::{Caller, Tls, refused};
use crate::callers::accounts::Account;
use crate::transport::old_clients::OldClients;
use crate::{Identity, Mode, Role};

impl Tls {
    /// Returns the `Tls` for this server's separate, unencrypted port for old clients.
    pub fn for_old_clients(&self, old_clients: OldClients) -> Tls {
        Tls {
            old_clients: Some(Arc::new(old_clients)),
            owner: self.owner,
            on_refusal: self.on_refusal.clone(),
            ..Tls::default()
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
}

impl Caller {
    /// Identifies a client on the port for old clients. Fails if its `address` is in none of their networks.
    pub(super) fn old_client(
        old_clients: &OldClients,
        address: IpAddr,
        account: Account,
    ) -> io::Result<Caller> {
        if !old_clients.allows(address) {
            return Err(refused(format!("{address} is in no network of old clients")));
        }
        Ok(Caller {
            address,
            identity: Some(Identity {
                role: Role::User,
                name: old_clients.user.clone(),
            }),
            is_old: true,
            must_encrypt: false,
            is_stranger: false,
            account,
        })
    }
}
