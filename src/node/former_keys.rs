//! Re-encrypts the users' access keys after a `minfs server` has grown into a secured cluster.
//!
//! The stored keys are encrypted with the `secrets.key` of the former `minfs server`, but the cluster uses the
//! `secrets.key` that was created with its CA. Only the MetaServer that runs in the former server's directory has both
//! secrets, so it re-encrypts the keys for the whole cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::Recipient;
use minfs_security::{Mode, Secrets};

use super::core::Core;
use crate::actors::gateway::owner_of;
use crate::actors::proposer::PROPOSAL_TIMEOUT;
use crate::actors::raft_node::messages::Propose;
use crate::domain::command::{Caller, UpkeepOp};
use crate::domain::state::User;
use crate::domain::tables::ReadTables;
use crate::storage::StateReader;

/// The pause between two scans of the users' access keys: short while keys remain to be re-encrypted, and long
/// otherwise. The scans never end, because a lagging node may receive more keys later.
const PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));

/// Returns the task that re-encrypts the users' keys, or `None` if this node has no secret of a former `minfs server`.
pub(super) fn carry_over(
    core: &Core,
    raft_node: Recipient<Propose>,
) -> Option<impl Future<Output = ()> + use<>> {
    // Require TLS: only a certificate proves that `security.dir` holds the cluster's secret.
    let is_secured = core.channels.tls().mode() != Mode::Off;
    let secrets = core.security.secrets.clone().filter(|_| is_secured)?;
    let data_dir = Some(&core.settings.data_dir).filter(|dir| dir.ends_with("meta"))?;
    let former = Secrets::open(&data_dir.with_file_name("security")).ok()??;
    Some(run(core.reader.clone(), former, secrets, raft_node))
}

async fn run(state: StateReader, former: Secrets, secrets: Arc<Secrets>, raft_node: Recipient<Propose>) {
    loop {
        // A read error can be ignored here, because an unreadable state stops the node anyway.
        let users = state.read(|view| view.users()).unwrap_or_default();
        let commands = resealed(&users, &former, &secrets);
        let pause = if commands.is_empty() { PAUSE.1 } else { PAUSE.0 };
        for (owner, op) in commands {
            let proposal = Propose {
                op: op.into(),
                request_id: None,
                caller: Caller::default(),
                deadline: Instant::now() + PROPOSAL_TIMEOUT,
                forwarded: false,
            };
            match raft_node.send(proposal).await {
                Ok(Ok(Ok(_))) => log::info!("the key {owner} is encrypted with the secret of the cluster"),
                Ok(_) => break,
                Err(_) => return,
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Returns a re-encryption command for each key that the `former` secret can decrypt but the current one cannot.
fn resealed(users: &[User], former: &Secrets, secrets: &Secrets) -> Vec<(String, UpkeepOp)> {
    let keys = users
        .iter()
        .flat_map(|user| user.keys.iter().map(move |key| (user, key)));
    keys.filter_map(|(user, key)| {
        let owner = owner_of(&user.name, &key.id);
        secrets.unseal(&owner, &key.sealed).err()?;
        let secret = former.unseal(&owner, &key.sealed).ok()?;
        let op = UpkeepOp::ResealKey {
            user: user.name.clone(),
            id: key.id.clone(),
            sealed: secrets.seal(&owner, &secret).ok()?,
        };
        Some((owner, op))
    })
    .collect()
}
