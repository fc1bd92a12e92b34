//! The addresses of the MetaServers: a list from the caller, or the nodes registered in etcd.
//!
//! The contract with other clients defines the keys and values in etcd: one key per node below
//! [`META_SERVERS`]. The value is JSON with at least `addr` (`host:port`) and `is_leader`.

use std::time::Duration;

use etcd_client::GetOptions;
use futures::future::BoxFuture;
use minfs_etcd::{META_SERVERS, connect_options};
use minfs_proto::transport::address::{self, HostPort};
use minfs_security::Tls;
use serde::Deserialize;

use crate::error::Error;

/// The time limit for one attempt to read the MetaServers' addresses from etcd.
const ETCD_TIMEOUT: Duration = Duration::from_secs(3);

/// Where the addresses of the MetaServers come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// These MetaServers (`host:port`). The client tries them in this order.
    Servers(Vec<String>),
    /// The MetaServers that are registered in etcd. The list holds the etcd endpoints (`host:port`).
    Etcd(Vec<String>),
}

impl Source {
    /// Parses `host:port[,host:port…]` as a list of MetaServers.
    ///
    /// # Errors
    /// Returns [`Error::Address`] with the first invalid address.
    pub fn servers(list: &str) -> Result<Self, Error> {
        Ok(Source::Servers(address::parse_list(list)?))
    }

    /// Parses `host:port[,host:port…]` as the endpoints of an etcd cluster.
    ///
    /// # Errors
    /// Returns [`Error::Address`] with the first invalid address.
    pub fn etcd(list: &str) -> Result<Self, Error> {
        Ok(Source::Etcd(address::parse_list(list)?))
    }
}

/// The fields that the client reads from the JSON value that a MetaServer registers in etcd.
#[derive(Deserialize)]
struct Registration {
    addr: String,
    /// The address for current clients. It is present if `addr` serves only old clients.
    new_addr: Option<String>,
    #[serde(default)]
    is_leader: bool,
}

/// The addresses of the registered MetaServers, the leader first.
///
/// # Errors
/// Returns [`Error::Unavailable`] if etcd does not answer or has no MetaServer.
pub(crate) fn discover<'a>(etcd: &'a [String], tls: &'a Tls) -> BoxFuture<'a, Result<Vec<String>, Error>> {
    Box::pin(async move {
        let asked = tokio::time::timeout(ETCD_TIMEOUT, read_nodes(etcd, tls)).await;
        let values = match asked {
            Ok(Ok(values)) => values,
            Ok(Err(error)) => {
                return Err(Error::Unavailable(format!("etcd at {}: {error}", etcd.join(","))));
            }
            Err(_) => {
                return Err(Error::Unavailable(format!(
                    "etcd at {} does not answer",
                    etcd.join(",")
                )));
            }
        };
        let found = leader_first(&values);
        if found.is_empty() {
            return Err(Error::Unavailable(format!(
                "no MetaServer is registered in etcd at {} below {META_SERVERS}",
                etcd.join(",")
            )));
        }
        Ok(found)
    })
}

async fn read_nodes(etcd: &[String], tls: &Tls) -> Result<Vec<Vec<u8>>, etcd_client::Error> {
    let options = connect_options(tls.dir())?
        .with_connect_timeout(ETCD_TIMEOUT)
        .with_timeout(ETCD_TIMEOUT);
    let mut client = etcd_client::Client::connect(etcd, Some(options)).await?;
    let answer = client
        .get(META_SERVERS, Some(GetOptions::new().with_prefix()))
        .await?;
    Ok(answer.kvs().iter().map(|pair| pair.value().to_vec()).collect())
}

/// Returns the addresses in the etcd registrations `values`: leaders first, otherwise in key order. Skips invalid
/// values, so that one broken registration does not hide the other MetaServers.
pub(crate) fn leader_first(values: &[Vec<u8>]) -> Vec<String> {
    let mut leaders = Vec::new();
    let mut others = Vec::new();
    for value in values {
        let node = match serde_json::from_slice::<Registration>(value) {
            Ok(node) => node,
            Err(error) => {
                log::warn!("ignored an invalid MetaServer registration in etcd: {error}");
                continue;
            }
        };
        let addr = node.new_addr.unwrap_or(node.addr);
        match HostPort::parse(&addr) {
            Ok(_) if node.is_leader => leaders.push(addr),
            Ok(_) => others.push(addr),
            Err(error) => log::warn!("ignored an invalid MetaServer registration in etcd: {error}"),
        }
    }
    leaders.append(&mut others);
    leaders
}
