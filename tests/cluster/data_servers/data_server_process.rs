//! Tests of the DataServer as a process: data after `kill -9`, a second process on the same data, and the
//! DataServer's key in etcd.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use crate::support::cluster::shared_turn;
use crate::support::etcd::Etcd;
use crate::support::process::{Running, Signal, signal};
use minfs_dataserver::testing::{
    MetaServer, Peer, block_file, declared, metadata, peer, read, some_bytes, unfinished, until, write,
    write_and_wait,
};
use serde_json::Value;
use tempfile::TempDir;
use tonic::Code;

fn command(dir: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_dataserver"));
    command
        .args(["--port", "0", "--monitoring-port", "0"])
        .args(["--reserved-space", "0", "--data-dir"])
        .arg(dir)
        .args(arguments)
        .env_remove("RUST_LOG")
        .stdin(Stdio::null());
    command
}

/// A DataServer process. Dropping it sends SIGKILL.
struct Process {
    child: Running,
    peer: Peer,
    addr: String,
}

impl Process {
    /// Starts a DataServer and waits until it has sent a heartbeat to `meta` as `id`.
    async fn start(meta: &MetaServer, id: &str, dir: &Path, arguments: &[&str]) -> Process {
        meta.state().heartbeats.clear();
        let mut command = command(dir, arguments);
        let child = command
            .args(["--id", id])
            .stderr(Stdio::null())
            .spawn()
            .map(Running)
            .unwrap();
        let addr = until(&format!("{id} beats"), async || {
            meta.last_heartbeat(id).map(|beat| beat.data_server_addr)
        })
        .await;
        let peer = peer(&addr);
        Process { child, peer, addr }
    }

    fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Sends SIGTERM and returns the exit code.
    async fn stop(&mut self) -> Option<i32> {
        signal(&self.child, Signal::TERM);
        until("it ends", async || self.child.try_wait().unwrap())
            .await
            .code()
    }
}

#[tokio::test]
async fn complete_blocks_survive_a_kill_during_a_write() {
    let _turn = shared_turn();
    let meta = MetaServer::start();
    let dir_a = TempDir::new().unwrap();
    let dir_b = TempDir::new().unwrap();
    let to = ["--metaserver", &meta.addr];
    let mut a = Process::start(&meta, "a", dir_a.path(), &to).await;
    let b = Process::start(&meta, "b", dir_b.path(), &to).await;
    let all = [a.addr.as_str(), b.addr.as_str()];
    for block in 1..=3 {
        let data = some_bytes(200_000 * block as usize, block as u8);
        let answer = write(&a.peer, declared(block, &all, &data), &data).await.unwrap();
        assert!(answer.success, "{answer:?}");
    }
    // The client sends no length and no checksum, as the deployed clients do. So only the broken connection tells the
    // replica that the write is incomplete.
    let writing = write_and_wait(&a.peer, metadata(9, &all), some_bytes(1 << 20, 0));
    until("both write", async || {
        (unfinished(dir_a.path()) == 1 && unfinished(dir_b.path()) == 1).then_some(())
    })
    .await;
    a.kill();
    assert!(writing.await.unwrap().is_err());
    until("the replica gave up", async || {
        (unfinished(dir_b.path()) == 0).then_some(())
    })
    .await;
    assert_eq!(read(&b.peer, 9).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(unfinished(dir_a.path()), 1);

    let a = Process::start(&meta, "a", dir_a.path(), &to).await;
    assert_eq!(unfinished(dir_a.path()), 0);
    let beat = meta.reported("a", &[1, 2, 3], &[]).await;
    assert!(beat.free_space > 0 && beat.free_space <= beat.total_capacity);
    for block in 1..=3 {
        let data = some_bytes(200_000 * block as usize, block as u8);
        assert_eq!(read(&a.peer, block).await.unwrap(), data);
    }
    assert_eq!(read(&a.peer, 9).await.unwrap_err().code(), Code::NotFound);

    // After the next kill, the DataServer still knows which block is damaged.
    let mut content = std::fs::read(block_file(dir_a.path(), 2)).unwrap();
    content[5] ^= 1;
    std::fs::write(block_file(dir_a.path(), 2), content).unwrap();
    assert_eq!(read(&a.peer, 2).await.unwrap_err().code(), Code::DataLoss);
    drop(a);
    let mut a = Process::start(&meta, "a", dir_a.path(), &to).await;
    meta.reported("a", &[1, 3], &[2]).await;
    assert_eq!(read(&a.peer, 2).await.unwrap_err().code(), Code::DataLoss);
    assert_eq!(a.stop().await, Some(0));
}

fn stderr(output: &Output) -> &str {
    std::str::from_utf8(&output.stderr).unwrap()
}

#[tokio::test]
async fn a_dataserver_that_cannot_start_reports_the_reason() {
    let _turn = shared_turn();
    let meta = MetaServer::start();
    let dir = TempDir::new().unwrap();
    let to = ["--metaserver", meta.addr.as_str()];
    let a = Process::start(&meta, "a", dir.path(), &to).await;
    let second = command(dir.path(), &to).output().unwrap();
    assert_eq!(second.status.code(), Some(1));
    let named = format!(
        "data directory {} is in use by process {}",
        dir.path().display(),
        a.child.id()
    );
    assert!(stderr(&second).contains(&named), "{}", stderr(&second));

    let fresh = TempDir::new().unwrap();
    let port = a.addr.rsplit_once(':').unwrap().1;
    let taken = Command::new(env!("CARGO_BIN_EXE_dataserver"))
        .args(["--port", port, "--data-dir"])
        .arg(fresh.path())
        .args(to)
        .output()
        .unwrap();
    assert_eq!(taken.status.code(), Some(1));
    assert!(
        stderr(&taken).contains(&format!("cannot listen on 127.0.0.1:{port}")),
        "{}",
        stderr(&taken)
    );

    let lonely = command(fresh.path(), &[]).output().unwrap();
    assert_eq!(lonely.status.code(), Some(2));
    assert!(stderr(&lonely).contains("--metaserver"), "{}", stderr(&lonely));
    let wrong = command(fresh.path(), &["--metaserver", "nonsense"])
        .output()
        .unwrap();
    assert_eq!(wrong.status.code(), Some(2));
    assert!(
        stderr(&wrong).starts_with("dataserver: --metaserver: not an address"),
        "{}",
        stderr(&wrong)
    );
}

const KEY: &str = "/dfs/dataServers/ds-7";

/// The value of the DataServer's key, which must have a lease. `None` when there is no key or etcd does not answer.
async fn registered(etcd: &Etcd) -> Option<Value> {
    let mut client = etcd.client().await;
    let asked = tokio::time::timeout(Duration::from_secs(1), client.get(KEY, None)).await;
    let answer = asked.ok()?.ok()?;
    let pair = answer.kvs().first()?;
    assert!(pair.lease() != 0);
    Some(serde_json::from_slice(pair.value()).unwrap())
}

#[tokio::test]
async fn its_key_is_in_etcd_while_it_runs() {
    let _turn = shared_turn();
    let Some(mut etcd) = Etcd::start().await else {
        return;
    };
    let meta = MetaServer::start();
    // The DataServer also finds the leader in etcd.
    let node = format!(
        r#"{{"id":"meta-1","addr":"{}","register_at":"2026-01-02T03:04:05Z","role":"metaServer","is_leader":true}}"#,
        meta.addr
    );
    let mut client = etcd.client().await;
    client
        .put("/minfs/metaServer/nodes/meta-1", node, None)
        .await
        .unwrap();
    let dir = TempDir::new().unwrap();
    let endpoint = etcd.endpoint();
    let to = ["--etcd", endpoint.as_str()];
    let mut a = Process::start(&meta, "ds-7", dir.path(), &to).await;
    let value = until("it is registered", async || registered(&etcd).await).await;
    assert_eq!(
        (&value["id"], &value["addr"]),
        (&"ds-7".into(), &a.addr.as_str().into())
    );
    let at = value["register_at"].as_str().unwrap();
    chrono::DateTime::parse_from_rfc3339(at).unwrap();

    // The key was deleted, and then etcd loses all data.
    client.delete(KEY, None).await.unwrap();
    until("it is registered again", async || registered(&etcd).await).await;
    etcd.kill();
    etcd.wipe();
    assert!(write(&a.peer, metadata(1, &[]), b"x").await.unwrap().success);
    meta.reported("ds-7", &[1], &[]).await;
    etcd.run().await;
    until("it is registered in the new etcd", async || {
        registered(&etcd).await
    })
    .await;

    // After a crash, the key stays until its lease expires. After a clean stop, the key is removed.
    a.kill();
    until("the lease runs out", async || {
        registered(&etcd).await.is_none().then_some(())
    })
    .await;
    let to = ["--etcd", endpoint.as_str(), "--metaserver", meta.addr.as_str()];
    let mut a = Process::start(&meta, "ds-7", dir.path(), &to).await;
    until("it is registered", async || registered(&etcd).await).await;
    assert_eq!(a.stop().await, Some(0));
    assert_eq!(registered(&etcd).await, None);
}

/// Neither etcd nor a MetaServer runs. The DataServer still serves its blocks, and it registers when they start.
#[tokio::test]
async fn it_starts_without_etcd_and_metaservers() {
    let _turn = shared_turn();
    let Some(mut etcd) = Etcd::absent() else { return };
    let dir = TempDir::new().unwrap();
    let endpoint = etcd.endpoint();
    let port = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let child = Command::new(env!("CARGO_BIN_EXE_dataserver"))
        .args([
            "--port",
            &port.to_string(),
            "--id",
            "ds-7",
            "--etcd",
            &endpoint,
            "--data-dir",
        ])
        .arg(dir.path())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let addr = format!("localhost:{port}");
    let a = Process {
        child: Running(child),
        peer: peer(&addr),
        addr,
    };
    until(
        "it answers, and takes no block into a directory that may be a mount point",
        async || {
            let refused = write(&a.peer, metadata(1, &[&a.addr]), b"x").await.unwrap_err();
            refused.message().contains("is its disk mounted?").then_some(())
        },
    )
    .await;
    etcd.run().await;
    until("it is registered", async || registered(&etcd).await).await;
    let meta = MetaServer::start();
    let node = format!(r#"{{"id":"m","addr":"{}","is_leader":true}}"#, meta.addr);
    etcd.client()
        .await
        .put("/minfs/metaServer/nodes/m", node, None)
        .await
        .unwrap();
    until("it takes blocks", async || {
        let answer = write(&a.peer, metadata(1, &[&a.addr]), b"x").await;
        answer.ok()?.success.then_some(())
    })
    .await;
    meta.reported("ds-7", &[1], &[]).await;
}
