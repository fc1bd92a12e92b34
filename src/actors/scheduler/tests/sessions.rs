//! When the leader ends a session.

use minfs_state::domain::command::MountOp;
use minfs_state::domain::formats::WITH_MOUNTS;
use minfs_state::domain::state::SessionId;

use super::*;
use crate::scheduler::messages::{LockWanted, SessionRenewed};

#[actix::test]
async fn a_session_whose_lock_is_wanted_ends_after_ten_silent_seconds_of_one_leader() {
    let poll_interval = Duration::from_secs(6);
    let harness = Harness::leading(
        SchedulerSettings {
            poll_interval,
            ..settings()
        },
        0,
    )
    .await;
    let state = &harness.state;
    let actor = &harness.actor;
    let format = WITH_MOUNTS;
    state.apply(UpkeepOp::RaiseFormat { format }.into()).unwrap();
    let Ok(Outcome::Created { inode }) = state.apply(ClientOp::Mount(MountOp::OpenSession).into()) else {
        panic!("no session");
    };
    let session = SessionId(inode.0);
    let acknowledged = Stamp::default();
    let ends_after_a_poll = async || {
        actor.send(ReclaimDue).await.unwrap();
        actor.send(LockWanted { holder: session }).await.unwrap()
    };
    for _ in 0..3 {
        actor
            .send(SessionRenewed {
                session,
                acknowledged,
                waits_for_space: false,
            })
            .await
            .unwrap();
        assert!(!ends_after_a_poll().await, "it is renewed");
    }
    harness.becomes(2, Role::Leader).await;
    assert!(!ends_after_a_poll().await, "a new leader has just heard of it");
    assert!(!ends_after_a_poll().await);
    assert!(ends_after_a_poll().await);
    assert_eq!(state.reader().read(|view| view.sessions()).unwrap(), []);
}
