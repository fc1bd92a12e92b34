//! The client against servers that stop, refuse, lose answers and hang.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tonic::{Code, ConnectError, Status};

use super::meta_servers::endpoints::leader_first;
use minfs_proto::dfs::MetaServerMsg;

use super::meta_servers::retry::{AttemptOutcome, Decision, ServerRotation, backoff, classify};
use super::testing::{Cluster, DeadAddress, Fault, Server, SilentAddress};
use super::*;

/// Returns options for tests in which attempts must time out.
fn short_timeouts() -> Options {
    Options {
        timeout: Duration::from_millis(600),
        attempt_timeout: Duration::from_millis(100),
        ..Options::default()
    }
}

/// Returns timeouts that are long enough that no attempt times out on a slow machine.
fn two_seconds() -> Options {
    Options {
        timeout: Duration::from_secs(2),
        ..Options::default()
    }
}

async fn client(addresses: &[&str], options: Options) -> Client {
    Client::connect(Source::servers(&addresses.join(",")).unwrap(), options)
        .await
        .unwrap()
}

fn refuse(leader: &Server) -> Fault {
    Fault::Unavailable {
        leader: Some(leader.addr.clone()),
    }
}

fn ids(server: &Server, rpc: &str) -> Vec<Option<String>> {
    server
        .asked()
        .into_iter()
        .filter(|asked| asked.rpc == rpc)
        .map(|asked| asked.id)
        .collect()
}

// --- Operations ---

#[tokio::test]
async fn each_write_has_its_own_request_id_and_reads_have_none() {
    let server = Cluster::default().serve();
    let client = client(&[&server.addr], Options::default()).await;
    client.create("/f", Kind::File).await.unwrap();
    client.locate("/f").await.unwrap();
    client.stat("/f").await.unwrap();
    client.list("/").await.unwrap();
    client.delete("/f", false).await.unwrap();

    let asked = server.asked();
    let with_id: Vec<bool> = asked.iter().map(|asked| asked.id.is_some()).collect();
    assert_eq!(with_id, [true, false, false, false, true]);
    let ids: std::collections::HashSet<String> = asked.into_iter().filter_map(|asked| asked.id).collect();
    assert_eq!(ids.len(), 2);
    assert!(
        ids.iter()
            .all(|id| id.len() == 32 && id.chars().all(|c| c.is_ascii_hexdigit())),
        "{ids:?}"
    );
}

#[tokio::test]
async fn a_listing_arrives_in_pages_and_survives_broken_streams() {
    let cluster = Cluster::default();
    for i in 0..5_500 {
        cluster.put(&format!("/{i:05}"), Kind::File);
    }
    let first = cluster.serve();
    let second = cluster.serve();
    first.break_listings();
    let client = client(&[&first.addr, &second.addr], Options::default()).await;
    let mut pages = client.pages("/", "0").unwrap();
    let mut names = Vec::new();
    while let Some(page) = pages.next().await.unwrap() {
        assert!(!page.is_empty() && page.len() <= 1000);
        names.extend(page.into_iter().map(|node| node.name));
    }
    let expected: Vec<String> = (0..5_500).map(|i| format!("{i:05}")).collect();
    assert!(names == expected, "{} names", names.len());
    assert_eq!(
        client
            .pages("/", "0001")
            .unwrap()
            .next()
            .await
            .unwrap()
            .unwrap()
            .len(),
        10
    );
    assert!(first.count("List") > 5, "each page needed a new request");
}

// --- Following the leader ---

#[tokio::test]
async fn a_dead_server_is_skipped_and_then_avoided() {
    let dead = DeadAddress::new();
    let server = Cluster::default().serve();
    let client = client(&[&dead.addr, &server.addr], Options::default()).await;
    client.create("/a", Kind::Directory).await.unwrap();
    client.stat("/a").await.unwrap();
    assert_eq!(client.servers().preferred(), 1);
}

#[tokio::test]
async fn an_unreachable_server_does_not_delay_a_write_and_the_write_is_sent_once() {
    let cluster = Cluster::default();
    let silent = SilentAddress::new();
    let servers = [cluster.serve(), cluster.serve()];
    let addresses = [&silent.addr[..], &servers[0].addr, &servers[1].addr];
    let client = client(&addresses, Options::default()).await;
    let given_up = client.servers().get(0);
    tokio::select! {
        created = client.create("/a", Kind::Directory) => created.unwrap(),
        connected = given_up.connect() => panic!("the silent address was waited for: {connected}"),
    }
    let asked = servers.iter().map(|server| server.count("Create"));
    assert_eq!(asked.sum::<usize>(), 1);
}

#[tokio::test]
async fn a_server_that_dies_between_two_requests_is_replaced_by_another() {
    let cluster = Cluster::default();
    let first = cluster.serve();
    let second = cluster.serve();
    let client = client(&[&first.addr, &second.addr], Options::default()).await;
    client.create("/a", Kind::Directory).await.unwrap();
    assert_eq!(second.asked(), []);
    drop(first);
    client.create("/b", Kind::Directory).await.unwrap();
    assert_eq!(second.count("Create"), 1);
    assert_eq!(cluster.paths(), ["/a", "/b"]);
}

#[tokio::test]
async fn a_hung_server_is_left_after_the_attempt_timeout() {
    let cluster = Cluster::default();
    let hung = cluster.serve();
    let live = cluster.serve();
    hung.fail_always(Fault::Hang);
    let options = Options {
        attempt_timeout: Duration::from_millis(50),
        ..Options::default()
    };
    let client = client(&[&hung.addr, &live.addr], options).await;
    client.create("/a", Kind::Directory).await.unwrap();
    assert_eq!(ids(&hung, "Create"), ids(&live, "Create"));
}

#[tokio::test]
async fn the_client_follows_a_leader_that_it_did_not_know() {
    let cluster = Cluster::default();
    let follower = cluster.serve();
    let leader = cluster.serve();
    follower.fail_always(refuse(&leader));
    let client = client(&[&follower.addr], Options::default()).await;
    client.create("/a", Kind::Directory).await.unwrap();
    client.create("/b", Kind::Directory).await.unwrap();
    assert_eq!(
        (follower.asked().len(), leader.asked().len()),
        (1, 2),
        "the leader is kept"
    );
    assert_eq!(client.addresses(), [follower.addr.clone(), leader.addr.clone()]);
}

#[tokio::test]
async fn the_named_leader_is_tried_before_the_next_server_in_the_list() {
    let cluster = Cluster::default();
    let first = cluster.serve();
    let second = cluster.serve();
    let third = cluster.serve();
    first.fail_next([refuse(&third)]);
    let client = client(&[&first.addr, &second.addr, &third.addr], Options::default()).await;
    client.create("/a", Kind::Directory).await.unwrap();
    assert_eq!((second.asked().len(), third.asked().len()), (0, 1));
}

#[tokio::test]
async fn a_pinned_client_does_not_follow_another_leader() {
    let cluster = Cluster::default();
    let follower = cluster.serve();
    let leader = cluster.serve();
    follower.fail_always(refuse(&leader));
    let client = client(
        &[&follower.addr],
        Options {
            pinned: true,
            ..short_timeouts()
        },
    )
    .await;
    std::assert_matches!(client.stat("/").await, Err(Error::Unavailable(_)));
    assert_eq!(leader.asked(), []);
}

#[tokio::test]
async fn the_client_retries_during_an_election_and_while_the_queue_is_full() {
    let server = Cluster::default().serve();
    let none = Fault::Unavailable { leader: None };
    server.fail_next([Fault::Overloaded, none.clone(), none, Fault::Overloaded]);
    let client = client(&[&server.addr], Options::default()).await;
    let last_answer = client.last_answer();
    client.create("/a", Kind::Directory).await.unwrap();
    assert_eq!(server.count("Create"), 5);
    assert!(last_answer.has_changed().unwrap());
}

#[tokio::test]
async fn servers_are_asked_until_one_knows_the_leader() {
    let cluster = Cluster::default();
    let first = cluster.serve();
    let second = Cluster::default().serve();
    let leader = MetaServerMsg {
        host: "meta1".into(),
        port: 9090,
    };
    cluster.state().leader = Some(leader.clone());
    let client = client(&[&second.addr, &first.addr], Options::default()).await;
    assert_eq!(client.leader().await.unwrap().leader, Some(leader));
    assert_eq!(second.asked().len(), 1);
}

#[tokio::test]
async fn the_leader_is_preferred_when_it_is_known() {
    let cluster = Cluster::default();
    let first = cluster.serve();
    let second = cluster.serve();
    let client = client(&[&first.addr, &second.addr], Options::default()).await;
    client.prefer_leader().await;
    assert_eq!(client.servers().preferred(), 0);
    let (host, port) = second.addr.rsplit_once(':').unwrap();
    cluster.state().leader = Some(MetaServerMsg {
        host: host.into(),
        port: port.parse().unwrap(),
    });
    client.prefer_leader().await;
    assert_eq!(client.servers().preferred(), 1);
}

#[tokio::test]
async fn a_client_in_use_finds_the_leader_by_itself() {
    let cluster = Cluster::default();
    let first = cluster.serve();
    let second = cluster.serve();
    let (host, port) = second.addr.rsplit_once(':').unwrap();
    cluster.state().leader = Some(MetaServerMsg {
        host: host.into(),
        port: port.parse().unwrap(),
    });
    let client = client(&[&first.addr], Options::default()).await;
    let asks_the_leader = async {
        while second.count("Stat") == 0 {
            client.stat("/").await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), asks_the_leader)
        .await
        .unwrap();
}

// --- The outcome after failures ---

#[tokio::test]
async fn a_repeat_carries_the_same_id_and_gets_the_first_answer() {
    let server = Cluster::default().serve();
    server.fail_next([Fault::ExecutedButUnknown, Fault::Unavailable { leader: None }]);
    let client = client(&[&server.addr], Options::default()).await;
    client
        .create("/a", Kind::Directory)
        .await
        .expect("it was executed, and only once");
    let ids = ids(&server, "Create");
    assert_eq!(ids.len(), 3);
    assert!(ids[0].is_some() && ids.iter().all(|id| *id == ids[0]), "{ids:?}");
}

#[tokio::test]
async fn a_refused_connection_means_unavailable() {
    let dead = DeadAddress::new();
    let client = client(&[&dead.addr], two_seconds()).await;
    let error = client.create("/a", Kind::Directory).await.unwrap_err();
    std::assert_matches!(&error, Error::Unavailable(message) if message.contains(&dead.addr));
}

#[tokio::test]
async fn refusals_by_all_servers_mean_unavailable() {
    let server = Cluster::default().serve();
    server.fail_always(Fault::Unavailable { leader: None });
    let client = client(&[&server.addr], two_seconds()).await;
    let last_answer = client.last_answer();
    let error = client.delete("/a", true).await.unwrap_err();
    std::assert_matches!(error, Error::Unavailable(_));
    assert!(!last_answer.has_changed().unwrap());
}

#[tokio::test]
async fn the_outcome_is_unknown_when_an_answer_was_lost() {
    let server = Cluster::default().serve();
    server.fail_next([Fault::Lost]);
    server.fail_always(Fault::Unavailable { leader: None });
    let client = client(&[&server.addr], short_timeouts()).await;
    let error = client.create("/a", Kind::Directory).await.unwrap_err();
    std::assert_matches!(error, Error::OutcomeUnknown(_));
    let error = client.stat("/a").await.unwrap_err();
    std::assert_matches!(error, Error::Unavailable(_), "a read changes nothing: {error}");
}

#[tokio::test]
async fn the_outcome_is_unknown_when_the_server_hangs() {
    let server = Cluster::default().serve();
    server.fail_always(Fault::Hang);
    let client = client(&[&server.addr], short_timeouts()).await;
    let error = client.create("/a", Kind::Directory).await.unwrap_err();
    std::assert_matches!(error, Error::OutcomeUnknown(_));
}

#[tokio::test]
async fn the_outcome_is_unknown_when_the_connection_breaks() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            // Read the request, then close the connection.
            let mut taken = [0; 256];
            while stream.read(&mut taken).await.is_ok_and(|n| n == taken.len()) {}
        }
    });
    let client = client(&[&addr], short_timeouts()).await;
    let error = client.create("/a", Kind::Directory).await.unwrap_err();
    std::assert_matches!(error, Error::OutcomeUnknown(_));
}

#[tokio::test]
async fn a_server_error_is_reported_unless_an_earlier_attempt_is_unknown() {
    let server = Cluster::default().serve();
    server.fail_next([Fault::Broken, Fault::Lost, Fault::Broken]);
    let client = client(&[&server.addr], Options::default()).await;
    let error = client.create("/a", Kind::Directory).await.unwrap_err();
    std::assert_matches!(
        error,
        Error::Server {
            code: Code::Internal,
            ..
        }
    );
    let error = client.create("/a", Kind::Directory).await.unwrap_err();
    std::assert_matches!(error, Error::OutcomeUnknown(_));
}

// --- Pure functions ---

#[test]
fn a_status_decides_whether_a_retry_is_safe() {
    let retry = |outcome| Decision::Retry {
        outcome,
        leader: None,
    };
    assert_eq!(
        classify(&Status::unavailable(""), false),
        retry(AttemptOutcome::NotExecuted)
    );
    assert_eq!(
        classify(&Status::resource_exhausted(""), false),
        retry(AttemptOutcome::NotExecuted)
    );
    assert_eq!(
        classify(&Status::unknown("x"), false),
        retry(AttemptOutcome::Unknown)
    );
    std::assert_matches!(
        classify(&Status::unknown("x"), true),
        Decision::Final(_),
        "of the first server"
    );
    assert_eq!(
        classify(&Status::deadline_exceeded(""), false),
        retry(AttemptOutcome::Unknown)
    );
    assert_eq!(
        classify(&Status::not_found("x"), false),
        Decision::Final(Error::NotFound("x".into()))
    );

    let mut hinted = Status::unavailable("");
    hinted
        .metadata_mut()
        .insert("minfs-leader", "meta2:9091".parse().unwrap());
    let leader = Some("meta2:9091".to_string());
    assert_eq!(
        classify(&hinted, false),
        Decision::Retry {
            outcome: AttemptOutcome::NotExecuted,
            leader
        }
    );

    let mut refused = Status::unavailable("");
    refused.set_source(Arc::new(ConnectError("connection refused".into())));
    assert_eq!(classify(&refused, false), retry(AttemptOutcome::NotExecuted));
    let mut torn = Status::unavailable("");
    torn.set_source(Arc::new(std::io::Error::from(
        std::io::ErrorKind::ConnectionReset,
    )));
    assert_eq!(
        classify(&torn, false),
        retry(AttemptOutcome::Unknown),
        "whatever the code, the transport made it"
    );
}

#[test]
fn every_server_is_tried_once_per_round() {
    let mut rotation = ServerRotation::from(1);
    let mut visited = vec![rotation.current];
    for _ in 0..5 {
        rotation.advance(3, None);
        visited.push(rotation.current);
    }
    assert_eq!(visited, [1, 2, 0, 1, 2, 0]);
    assert_eq!(rotation.rounds, 1);
}

#[test]
fn the_leader_is_tried_once_per_round() {
    let mut rotation = ServerRotation::from(0);
    assert!(!rotation.advance(3, Some(2)));
    assert_eq!(rotation.current, 2);
    assert!(!rotation.advance(3, Some(0)), "0 was asked in this round");
    assert_eq!(rotation.current, 1);
    assert!(rotation.advance(3, Some(0)));
    assert_eq!(rotation.current, 0);
}

#[test]
fn the_backoff_grows_to_a_limit() {
    assert_eq!(backoff(0, false), Duration::from_millis(20));
    assert_eq!(backoff(1, true), Duration::from_millis(50));
    assert_eq!(backoff(2, true), Duration::from_millis(100));
    assert_eq!(backoff(9_000, true), Duration::from_millis(400));
}

#[test]
fn registrations_are_read_leader_first_and_invalid_ones_are_skipped() {
    let values: Vec<Vec<u8>> = [
        r#"{"id":"meta-9090","addr":"h:9090","register_at":"2025-01-01T00:00:00Z","is_leader":false}"#,
        "not json",
        r#"{"id":"meta-9091","addr":"h:9091","is_leader":true,"role":"metaServer"}"#,
        r#"{"id":"meta-9092","addr":"h:9092"}"#,
        r#"{"id":"meta-9093","addr":"nowhere"}"#,
    ]
    .iter()
    .map(|value| value.as_bytes().to_vec())
    .collect();
    assert_eq!(leader_first(&values), ["h:9091", "h:9090", "h:9092"]);
}

#[tokio::test]
async fn an_unreachable_etcd_is_named_in_the_error() {
    let dead = DeadAddress::new();
    let source = Source::etcd(&dead.addr).unwrap();
    let error = Client::connect(source, short_timeouts()).await.unwrap_err();
    std::assert_matches!(&error, Error::Unavailable(message) if message.contains(&dead.addr));
}

#[tokio::test]
async fn a_call_that_the_server_does_not_know_says_that_the_server_is_too_old() {
    let server = Cluster::default().serve();
    let source = Source::servers(&server.addr).unwrap();
    let client = Client::connect(source, two_seconds()).await.unwrap();
    let error = client.erasure_coding().await.unwrap_err();
    assert!(error.to_string().contains("the MetaServer is too old"), "{error}");
    assert_eq!(error.kind(), "server");
}
