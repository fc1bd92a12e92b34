//! The task that watches the DataServers' keys and reports them to the registrar.
//!
//! A session begins with a complete list, and the watch continues from its revision, so no change is lost. Changes between
//! two sessions are in the next list. The registrar answers each report when the DataServer registry has it. So a slow
//! registry slows the watch down, and no queue grows.

use std::convert::Infallible;

use actix::WeakAddr;
use minfs_etcd::{Key, KeyEvent, Link};
use tokio::sync::watch;

use super::data_server_keys::DataServerKey;
use super::messages::{DataServerKeyGone, DataServerKeyPut, DataServersListed, EtcdTask};
use super::supervisor::{RegistrarHandle, SessionError, Supervisor};
use super::{Desired, Registrar, RegistrarSettings};

/// Runs until the registrar stops or unregisters this node.
pub(super) async fn run(
    settings: RegistrarSettings,
    desired: watch::Receiver<Desired>,
    registrar: WeakAddr<Registrar>,
) {
    let mut supervisor = Supervisor::new(EtcdTask::DataServers, &settings, desired, registrar);
    let handle = supervisor.registrar();
    let prefix = settings.data_server_key_prefix;
    supervisor
        .run(async |link| session(link, &prefix, &handle).await)
        .await;
}

async fn session(link: &Link, prefix: &str, registrar: &RegistrarHandle) -> Result<Infallible, SessionError> {
    let list = link.list(prefix).await?;
    let mut watch = link.watch(prefix, list.revision + 1).await?;
    let keys = list
        .keys
        .into_iter()
        .filter_map(|key| data_server_key(prefix, key));
    registrar.send(DataServersListed(keys.collect())).await?;
    registrar.reached().await?;
    loop {
        for event in watch.next().await? {
            report(event, prefix, registrar).await?;
        }
    }
}

async fn report(event: KeyEvent, prefix: &str, registrar: &RegistrarHandle) -> Result<(), SessionError> {
    match event {
        KeyEvent::Put(key) => match data_server_key(prefix, key) {
            Some(key) => registrar.send(DataServerKeyPut(key)).await,
            None => Ok(()),
        },
        KeyEvent::Deleted { name, .. } => match id_of(prefix, &name) {
            Some(id) => registrar.send(DataServerKeyGone { id: id.to_owned() }).await,
            None => Ok(()),
        },
    }
}

fn data_server_key(prefix: &str, key: Key) -> Option<DataServerKey> {
    let id = id_of(prefix, &key.name)?.to_owned();
    Some(DataServerKey { id, value: key.value })
}

/// The DataServer that a key belongs to: the last part of its name. `None` when this part is empty
/// or not UTF-8.
fn id_of<'a>(prefix: &str, name: &'a [u8]) -> Option<&'a str> {
    let id = std::str::from_utf8(name)
        .ok()?
        .strip_prefix(prefix)?
        .rsplit('/')
        .next()?;
    (!id.is_empty()).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_is_the_last_part_of_the_key() {
        for (prefix, name, id) in [
            ("/dfs/dataServers/", &b"/dfs/dataServers/ds-1"[..], Some("ds-1")),
            ("/dfs/dataServers", b"/dfs/dataServers/ds-1", Some("ds-1")),
            ("/dfs/dataServers/", b"/dfs/dataServers/rack-2/ds-1", Some("ds-1")),
            ("/dfs/dataServers/", b"/dfs/dataServers/", None),
            ("/dfs/dataServers/", b"/dfs/dataServers/\xff", None),
        ] {
            assert_eq!(id_of(prefix, name), id);
        }
    }
}
