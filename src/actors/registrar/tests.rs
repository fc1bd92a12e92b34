//! The registrar without etcd: the tests send the reports of its tasks, and a probe gets its messages.

use std::sync::{Arc, Mutex};

use actix::{ActorContext, Addr};
use minfs_raft::types::Node;

use super::data_server_keys::DataServerKey;
use super::*;
use crate::raft_node::messages::{Leader, Role};

/// Takes the place of the DataServer registry.
#[derive(Clone, Default)]
struct Probe(Arc<Mutex<Vec<DataServerChange>>>);

impl Probe {
    fn take(&self) -> Vec<DataServerChange> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

impl Actor for Probe {
    type Context = Context<Self>;

    fn started(&mut self, ctx: &mut Context<Self>) {
        ctx.set_mailbox_capacity(1);
    }
}

impl Handler<DataServerAnnounced> for Probe {
    type Result = ();
    fn handle(&mut self, change: DataServerAnnounced, _: &mut Context<Self>) {
        self.0.lock().unwrap().push(DataServerChange::Announced(change));
    }
}

impl Handler<DataServerWithdrawn> for Probe {
    type Result = ();
    fn handle(&mut self, change: DataServerWithdrawn, _: &mut Context<Self>) {
        self.0.lock().unwrap().push(DataServerChange::Withdrawn(change));
    }
}

#[derive(actix::Message)]
#[rtype(result = "()")]
struct Stop;

impl Handler<Stop> for Probe {
    type Result = ();
    fn handle(&mut self, _: Stop, ctx: &mut Context<Self>) {
        ctx.terminate();
    }
}

/// A registrar without discovery, the value that its tasks would watch, and the probe.
fn registrar() -> (Addr<Registrar>, watch::Receiver<Desired>, Probe) {
    let probe = Probe::default();
    let neighbour = probe.clone().start();
    let registrar = Registrar::new(settings(), neighbour.clone().recipient(), neighbour.recipient());
    let desired = registrar.desired.subscribe();
    (registrar.start(), desired, probe)
}

fn settings() -> RegistrarSettings {
    RegistrarSettings {
        node_name: "meta-9090".into(),
        grpc_addr: "localhost:9090".into(),
        endpoints: Vec::new(),
        security_dir: None,
        has_old_clients: false,
        timeout: Duration::from_secs(1),
        data_server_key_prefix: "/dfs/dataServers/".into(),
    }
}

fn leadership(term: u64, role: Role) -> LeadershipChanged {
    LeadershipChanged {
        term,
        role,
        leader: Some(Leader {
            id: 1,
            node: Node::default(),
        }),
    }
}

fn gone(id: &str) -> DataServerKeyGone {
    DataServerKeyGone { id: id.into() }
}

fn key(id: &str, value: &str) -> DataServerKey {
    DataServerKey {
        id: id.into(),
        value: value.into(),
    }
}

fn announced(id: &str, addr: &str) -> DataServerChange {
    DataServerChange::Announced(DataServerAnnounced {
        id: id.into(),
        addr: addr.into(),
    })
}

fn withdrawn(id: &str) -> DataServerChange {
    DataServerChange::Withdrawn(DataServerWithdrawn { id: id.into() })
}

#[actix::test]
async fn the_desired_state_follows_leadership() {
    let (registrar, mut desired, _) = registrar();
    let leads = |term, leads| Desired::Registered(KnownLeader { term, leads });
    assert_eq!(*desired.borrow_and_update(), leads(0, false));
    for (change, expected) in [
        (leadership(7, Role::Leader), Some(leads(7, true))),
        (leadership(7, Role::Leader), None),
        (leadership(6, Role::Follower), None),
        (leadership(7, Role::Follower), Some(leads(7, false))),
        (leadership(6, Role::Leader), None),
        (leadership(8, Role::Follower), Some(leads(8, false))),
        (crate::testing::role(9, Role::Candidate), None),
        (leadership(9, Role::Leader), Some(leads(9, true))),
        (leadership(8, Role::Follower), None),
    ] {
        registrar.send(change.clone()).await.unwrap();
        assert_eq!(desired.has_changed().unwrap(), expected.is_some(), "{change:?}");
        if let Some(expected) = expected {
            assert_eq!(*desired.borrow_and_update(), expected);
        }
    }
}

#[actix::test]
async fn unregister_is_answered_when_the_tasks_have_ended() {
    let (registrar, mut desired, _) = registrar();
    let answer = actix::spawn(registrar.send(Unregister));
    desired
        .wait_for(|desired| *desired == Desired::Unregistered)
        .await
        .unwrap();
    registrar.send(leadership(7, Role::Leader)).await.unwrap();
    assert_eq!(*desired.borrow(), Desired::Unregistered);
    assert!(!answer.is_finished(), "a task is not done yet");
    drop(desired);
    answer.await.unwrap().unwrap();
    registrar.send(Unregister).await.unwrap();
}

#[actix::test]
async fn the_tasks_end_with_the_actor() {
    let (registrar, mut desired, _) = registrar();
    drop(registrar);
    assert!(
        desired
            .wait_for(|desired| *desired == Desired::Unregistered)
            .await
            .is_err(),
        "and take nothing out of etcd"
    );
}

#[actix::test]
async fn data_servers_are_announced_in_order_through_a_small_mailbox() {
    let (registrar, _desired, probe) = registrar();
    let many = Vec::from_iter((1..100).map(|i| key(&format!("ds-{i:02}"), &format!("h:{i}"))));
    registrar.send(DataServersListed(many)).await.unwrap();
    let heard = probe.take();
    assert!(heard.iter().eq(&Vec::from_iter(
        (1..100).map(|i| announced(&format!("ds-{i:02}"), &format!("h:{i}")))
    )));
    registrar
        .send(DataServerKeyPut(key("ds-01", "h:100")))
        .await
        .unwrap();
    registrar.send(gone("ds-01")).await.unwrap();
    registrar.send(gone("ds-01")).await.unwrap();
    assert_eq!(probe.take(), [announced("ds-01", "h:100"), withdrawn("ds-01")]);
}

#[actix::test]
async fn the_registrar_works_when_the_data_server_registry_has_stopped() {
    let neighbour = Probe::default().start();
    neighbour.send(Stop).await.unwrap();
    assert!(!neighbour.connected());
    let registrar = Registrar::new(settings(), neighbour.clone().recipient(), neighbour.recipient()).start();
    registrar
        .send(DataServersListed(vec![key("ds-1", "h:1")]))
        .await
        .unwrap();
    registrar.send(gone("ds-1")).await.unwrap();
    registrar.send(leadership(7, Role::Leader)).await.unwrap();
}

#[test]
fn a_new_list_withdraws_missing_data_servers_and_announces_the_rest() {
    let mut data_servers = KnownDataServers::default();
    let first = data_servers.listed(vec![key("a", "h:1"), key("b", "h:2"), key("c", "h:3")]);
    assert_eq!(
        first,
        [
            announced("a", "h:1"),
            announced("b", "h:2"),
            announced("c", "h:3")
        ]
    );
    let second = data_servers.listed(vec![key("b", "h:2"), key("c", "h:4"), key("d", "h:5")]);
    assert_eq!(
        second,
        [
            withdrawn("a"),
            announced("b", "h:2"),
            announced("c", "h:4"),
            announced("d", "h:5")
        ]
    );
    assert_eq!(
        data_servers.listed(vec![]),
        [withdrawn("b"), withdrawn("c"), withdrawn("d")]
    );
}

#[test]
fn a_malformed_value_does_not_replace_a_valid_one() {
    let mut data_servers = KnownDataServers::default();
    assert_eq!(data_servers.put(key("a", "h:1")), Some(announced("a", "h:1")));
    assert_eq!(data_servers.put(key("a", "nonsense")), None);
    assert_eq!(
        data_servers.listed(vec![key("a", "nonsense"), key("b", "{}")]),
        []
    );
    assert_eq!(data_servers.gone("b".into()), None);
    assert_eq!(data_servers.put(key("a", "h:2")), Some(announced("a", "h:2")));
    assert_eq!(data_servers.gone("a".into()), Some(withdrawn("a")));
}

#[test]
fn the_log_says_once_that_etcd_is_unavailable_and_once_that_it_is_back() {
    let mut availability = Availability::default();
    assert!(!availability.reached(EtcdTask::DataServers));
    assert!(
        availability.reached(EtcdTask::Registration),
        "the first registration"
    );
    assert!(availability.lost(EtcdTask::Registration), "it goes away");
    assert!(!availability.lost(EtcdTask::DataServers));
    assert!(!availability.lost(EtcdTask::Registration));
    assert!(
        !availability.reached(EtcdTask::Registration),
        "the other task has not reached it yet"
    );
    assert!(!availability.lost(EtcdTask::DataServers));
    assert!(availability.reached(EtcdTask::DataServers), "it is back");
    assert!(!availability.reached(EtcdTask::DataServers));

    let mut absent = Availability::default();
    assert!(
        absent.lost(EtcdTask::Registration),
        "absent from the start is worth a line, too"
    );
    assert!(!absent.lost(EtcdTask::DataServers));
}
