//! Carries the keys of users over when `minfs server` has grown into a secured cluster.
//!
//! The keys are encrypted with the secret in the directory of `minfs server`. The cluster has the secret of its CA. Only the
//! MetaServer of that directory has both, so it encrypts the keys again for all.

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

/// The pause while keys are left, and the time until the next look otherwise: this node may be behind the others.
const PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));

/// The task that does it; `None` if this node has no former secret.
pub(super) fn carry_over(
    core: &Core,
    raft_node: Recipient<Propose>,
) -> Option<impl Future<Output = ()> + use<>> {
    // Without certificates nothing proves that `security.dir` is that of the cluster.
    let is_secured = core.channels.tls().mode() != Mode::Off;
    let secrets = core.security.secrets.clone().filter(|_| is_secured)?;
    let data_dir = Some(&core.settings.data_dir).filter(|dir| dir.ends_with("meta"))?;
    let former = Secrets::open(&data_dir.with_file_name("security")).ok()??;
    Some(run(core.reader.clone(), (former, secrets), raft_node))
}

async fn run(state: StateReader, (former, secrets): (Secrets, Arc<Secrets>), raft_node: Recipient<Propose>) {
    loop {
        // A state that cannot be read stops the node.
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

/// A command for each key that only the `former` secret decrypts.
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
