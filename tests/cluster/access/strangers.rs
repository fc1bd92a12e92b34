//! Without TLS, every port of a new cluster refuses the other accounts of its machine. `tests/hardware/strangers.py`
//! tries other machines.

use std::path::{Path, PathBuf};

use minfs_proto::Rpc;
use minfs_proto::data::{direct_reads, direct_writes};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Code;

use crate::access::intruders::{all_calls, without_ticket};
use crate::single_server::standalone_accounts::{NOBODY, call_as, connect_as, port_of, read_directly};
use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, Setup};
use crate::support::minfs::{got, put};
use crate::support::process::TRUSTED_NETWORKS;
use crate::support::skip::root_or_skip;

#[tokio::test]
async fn every_call_of_another_account_is_refused() {
    if !root_or_skip() {
        return;
    }
    let (variable, _) = TRUSTED_NETWORKS;
    let mut cluster = Cluster::new(Setup::unreplicated());
    cluster.environment(0, variable, Path::new(""));
    cluster.bootstrap(0);
    cluster.complete().await;
    let mut data = DataServers::new(cluster.servers(), 1);
    data.environment(0, &[(variable, PathBuf::new())]);
    data.start(0);
    let client = cluster.any_client().await;
    data.alive(&client, 1).await;
    let secret = content(1, 300_000);
    let local = cluster.dir().join("secret");
    std::fs::write(&local, &secret).unwrap();
    put(&cluster.servers(), &local, "/secret");
    let block = client.locate("/secret").await.unwrap().blocks[0].id;

    let node = cluster.node(0);
    let data_port = port_of(&data.addr(0));
    for path in all_calls() {
        let (port, message) = match Rpc::at(&path) {
            Some(_) => (port_of(&node.grpc_addr), Vec::new()),
            None if path.starts_with("/minfs.raft.") => (port_of(&node.raft_addr), Vec::new()),
            None => (
                data_port,
                without_ticket(path.rsplit('/').next().unwrap(), block).0,
            ),
        };
        let code = call_as(NOBODY, port, &path, &message).await;
        assert_eq!(code, Some(Code::Unauthenticated), "{path}");
    }

    // The direct protocols have no status for a refusal. The server takes their preface for broken HTTP/2, and hangs up.
    let read = [
        &direct_reads::PREFACE[..],
        &direct_reads::request(block, &[]).unwrap(),
    ]
    .concat();
    for request in [&read[..], &direct_writes::PREFACE[..]] {
        let mut stream = connect_as(NOBODY, data_port).await;
        stream.write_all(request).await.unwrap();
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer).await;
        let is_http2_settings = answer.get(3).is_none_or(|kind| *kind == 4);
        assert!(answer.len() < 200 && is_http2_settings, "{answer:?}");
    }
    assert_eq!(read_directly(0, data_port, block, &[]).await, 300_000);
    assert!(got(&cluster.servers(), "/secret") == secret);
}
