//! Decides whom a `metaserver` or `dataserver` serves without a certificate, while it does not require TLS.
//!
//! A server asks [`Exposure::trusted`] at its start, and gives the answer to its [`Tls`](crate::Tls), which applies it to
//! every connection.
//!
//! Invariant: only a server whose data directory is older than this check, and that has no trusted networks, serves
//! everybody.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use ipnet::IpNet;
use tokio::net::TcpStream;

use crate::Mode;
use crate::callers::accounts::{Account, Owner};
use crate::transport::old_clients::parse_network;

/// The option `--trusted-networks`, which both servers have.
#[derive(Debug, Clone, Default, clap::Args)]
#[group(id = "trusted")]
pub struct Arguments {
    /// Networks whose machines may read, change and delete everything without TLS, such as 10.1.0.0/16. All servers of
    /// the cluster must be in them. 127.0.0.0/8 admits the other accounts of this machine
    #[arg(
        long,
        value_name = "NETWORK[,…]",
        env = "MINFS_TRUSTED_NETWORKS",
        hide_env_values = true
    )]
    trusted_networks: Option<NetworkList>,
}

impl Arguments {
    /// Returns the given networks. An empty value counts as unset.
    pub fn networks(self) -> Option<Vec<IpNet>> {
        let networks = self.trusted_networks?.0;
        (!networks.is_empty()).then_some(networks)
    }
}

/// Networks that are separated by commas. Unlike a list that clap splits, this one may be empty.
#[derive(Debug, Clone)]
struct NetworkList(Vec<IpNet>);

impl FromStr for NetworkList {
    type Err = String;

    fn from_str(text: &str) -> Result<NetworkList, String> {
        let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
        let networks: Result<_, _> = parts.map(parse_network).collect();
        networks.map(NetworkList)
    }
}

/// Why a server must not start.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// Other machines can reach the server, and it has no way to tell its cluster from strangers.
    #[error(
        "other machines can reach {address}, and this server has no way to tell them from strangers. There are two ways. \
         First: use certificates. Make them with `minfs security init` and `minfs security issue`, or set up the whole cluster \
         with `minfs init-cluster`. A MetaServer needs security.tls: required and security.dir in config.yaml, and a \
         DataServer needs --security-dir. \
         Second: name the networks that may come without TLS, including those of the servers. Every machine in them can read, \
         change and delete all files. Give each server --trusted-networks 10.1.0.0/16 or set MINFS_TRUSTED_NETWORKS; a \
         MetaServer also reads security.trusted_networks in config.yaml. \
         A server that joins a cluster without TLS needs the second way. If {} should hold the data of an earlier \
         release, check that its disk is mounted. See docs/guides/security.md",
        dir.display()
    )]
    Exposed {
        /// The address that the server advertises.
        address: String,
        /// The data directory.
        dir: PathBuf,
    },
    /// The server could admit nobody, because it cannot recognize its own account.
    #[error(
        "this system does not tell which account opens a connection: allow netlink sockets or /proc/net/tcp, or admit all \
         accounts of this machine with --trusted-networks 127.0.0.0/8"
    )]
    NoAccounts(#[source] io::Error),
}

/// What a starting server knows about its protection.
#[derive(Debug, Clone, Copy)]
pub struct Exposure<'a> {
    /// The server's TLS mode.
    pub tls: Mode,
    /// The trusted networks that the operator has named.
    pub networks: &'a [IpNet],
    /// An advertised address at which other machines can reach the server, if it has one.
    pub public_address: Option<&'a str>,
    /// The data directory.
    pub dir: &'a Path,
    /// Whether a release that served everybody has created the data directory.
    pub was_open: bool,
}

impl Exposure<'_> {
    /// Returns who may connect without a certificate. `None` means that this check does not apply: either TLS is
    /// required, or the server stays open.
    ///
    /// # Errors
    /// See [`TrustError`].
    pub fn trusted(&self) -> Result<Option<Trusted>, TrustError> {
        if self.tls == Mode::Required || self.was_open && self.networks.is_empty() {
            return Ok(None);
        }
        let admits_only_accounts = self.tls == Mode::Off && self.networks.is_empty();
        if admits_only_accounts && let Some(address) = self.public_address {
            return Err(TrustError::Exposed {
                address: address.to_owned(),
                dir: self.dir.to_owned(),
            });
        }
        let owner = match Owner::of_this_process() {
            Ok(owner) => Some(owner),
            Err(error) if admits_only_accounts => return Err(TrustError::NoAccounts(error)),
            Err(_) => None,
        };
        let networks = self.networks.to_vec();
        Ok(Some(Trusted { owner, networks }))
    }
}

/// The callers that need no certificate: the server's own account and root on its machine, and the trusted networks.
#[derive(Debug, Clone)]
pub struct Trusted {
    /// `None` if the system does not tell which account opens a connection.
    owner: Option<Owner>,
    networks: Vec<IpNet>,
}

impl Trusted {
    /// Returns whether the client on `socket`, which has the canonical `address`, needs no certificate.
    pub(crate) fn admits(&self, socket: &TcpStream, address: IpAddr) -> bool {
        let is_owner = |owner: Owner| owner.account_of(socket) == Account::Owner;
        self.networks.iter().any(|network| network.contains(&address)) || self.owner.is_some_and(is_owner)
    }

    /// Returns whether a trusted network contains every address of its family, as `0.0.0.0/0` does.
    pub fn admits_everybody(&self) -> bool {
        self.networks.iter().any(|network| network.prefix_len() == 0)
    }
}

impl fmt::Display for Trusted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let accounts = self.owner.map(|_| "its own account and root".to_owned());
        let networks = self.networks.iter().map(|it| format!("everybody in {it}"));
        let all = Vec::from_iter(accounts.into_iter().chain(networks));
        if all.is_empty() {
            return f.write_str("nobody");
        }
        f.write_str(&all.join(", "))
    }
}

/// Returns the error message for a caller at `address` that has no certificate and is not [`Trusted`].
pub(crate) fn refusal(address: IpAddr) -> String {
    format!(
        "without a certificate, this server serves only its own account, root and its trusted networks. To admit {address}, \
         name its network in --trusted-networks or security.trusted_networks on every MetaServer and DataServer"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(tls: Mode, networks: &str, is_public: bool, was_open: bool) -> String {
        let NetworkList(networks) = networks.parse().unwrap();
        let exposure = Exposure {
            tls,
            networks: &networks,
            public_address: is_public.then_some("m1:9090"),
            dir: Path::new("/data"),
            was_open,
        };
        match exposure.trusted() {
            Ok(Some(trusted)) => trusted.to_string(),
            Ok(None) => "unchecked".to_owned(),
            Err(TrustError::Exposed { .. }) => "refused".to_owned(),
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn only_an_older_directory_without_networks_stays_open() {
        let own = "its own account and root";
        let both = "its own account and root, everybody in 10.1.0.0/16, everybody in ::1/128";
        for (tls, networks, is_public, was_open, expected) in [
            (Mode::Off, "", true, false, "refused"),
            (Mode::Off, "", false, false, own),
            (Mode::Optional, "", true, false, own),
            (Mode::Off, "10.1.0.0/16, ::1", true, false, both),
            (Mode::Off, "10.1.0.0/16,::1", true, true, both),
            (Mode::Off, "", true, true, "unchecked"),
            (Mode::Optional, "", true, true, "unchecked"),
            (Mode::Required, "10.1.0.0/16", true, false, "unchecked"),
        ] {
            assert_eq!(
                outcome(tls, networks, is_public, was_open),
                expected,
                "{tls} {networks:?} {is_public} {was_open}"
            );
        }
    }
}
