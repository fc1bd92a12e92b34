//! `minfs server` and the other accounts of its machine: its ports, and its files.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use minfs_client::{Client, Options, Source};
use minfs_proto::data::direct_reads;
use minfs_proto::dfs::{self, write_block_request::Content};
use minfs_proto::transport::address::HostPort;
use minfs_proto::transport::metadata;
use minfs_proto::{Rpc, blocks};
use minfs_security::transport::old_clients::port_for_old_clients;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tonic::Code;

use crate::access::intruders::{all_calls, call_over, without_ticket};
use crate::single_server::standalone::{Standalone, turn};
use crate::support::blocks::content;
use crate::support::minfs::{done, got, put};
use crate::support::process::program;
use crate::support::skip::root_or_skip;

pub(crate) const NOBODY: u32 = 65534;

/// A directory that every account can enter, with the program `minfs`.
struct Machine {
    dir: tempfile::TempDir,
}

impl Machine {
    /// `None`: this test cannot act as another account.
    fn new() -> Option<Machine> {
        if !root_or_skip() {
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let built = program("minfs");
        let copy = dir.path().join("minfs");
        fs::hard_link(&built, &copy)
            .or_else(|_| fs::copy(&built, &copy).map(drop))
            .unwrap();
        Some(Machine { dir })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs `minfs` as `nobody`, who claims to be the administrator.
    fn nobody(&self, server: &str, token: &str, arguments: &[&str]) -> Output {
        let mut command = Command::new(self.path("minfs"));
        command.env_clear().env("USER", "admin").env("MINFS_TOKEN", token);
        command.uid(NOBODY).gid(NOBODY).current_dir(self.dir.path());
        command
            .args(["--server", server])
            .args(arguments)
            .output()
            .unwrap()
    }

    /// Makes a local file that everybody can read.
    fn file(&self, name: &str, size: usize) -> Vec<u8> {
        let bytes = content(size as u64, size);
        fs::write(self.path(name), &bytes).unwrap();
        fs::set_permissions(self.path(name), fs::Permissions::from_mode(0o644)).unwrap();
        bytes
    }

    /// Adds settings to the section `security`.
    fn configure(&self, settings: &str) {
        let path = self.path("data/config.yaml");
        let old = fs::read_to_string(&path).unwrap();
        fs::write(
            path,
            old.replace("security: {", &format!("security: {{ {settings},")),
        )
        .unwrap();
    }
}

#[track_caller]
fn refused(output: &Output, why: &str) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains(why), "{output:?}");
}

pub(crate) async fn connect_as(uid: u32, port: u16) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    fchown(&socket, Some(uid), None).unwrap();
    socket
        .connect(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))
        .await
        .unwrap()
}

pub(crate) async fn call_as(uid: u32, port: u16, path: &str, message: &[u8]) -> Option<Code> {
    let claims = [
        (metadata::USER, "admin"),
        (metadata::FORWARDED, "1"),
        (metadata::PEER, "127.0.0.1"),
        (metadata::PROCESS, "00"),
    ];
    call_over(connect_as(uid, port).await, ("localhost", path), &claims, message).await
}

/// The length that a direct read is answered with.
pub(crate) async fn read_directly(uid: u32, port: u16, block: u64, ticket: &[u8]) -> u64 {
    let mut stream = connect_as(uid, port).await;
    let request = [
        &direct_reads::PREFACE[..],
        &direct_reads::request(block, ticket).unwrap(),
    ];
    stream.write_all(&request.concat()).await.unwrap();
    stream.read_u64().await.unwrap()
}

pub(crate) fn port_of(address: &str) -> u16 {
    HostPort::split(address).unwrap().port
}

/// Tries every call of every port without a token.
async fn every_port_refuses_nobody(server: &str, size: u64) {
    let owner = Client::connect(Source::servers(server).unwrap(), Options::default());
    let block = owner
        .await
        .unwrap()
        .locate("/secret")
        .await
        .unwrap()
        .blocks
        .remove(0);
    let port = port_of(server);
    let data = port_of(&block.locations[0]);
    for path in all_calls() {
        let (port, message) = match Rpc::at(&path) {
            Some(rpc) => {
                let old = call_as(NOBODY, port_for_old_clients(port).unwrap(), &path, &[]).await;
                assert_eq!(old, Some(Code::Unauthenticated), "{path} for old clients");
                if matches!(
                    rpc,
                    Rpc::GetLeader | Rpc::GetClusterInfo | Rpc::SyncWAL | Rpc::RequestWALSync
                ) {
                    continue;
                }
                (port, Vec::new())
            }
            None if path.starts_with("/minfs.raft.") => (port + 1000, Vec::new()),
            None => (data, without_ticket(path.rsplit('/').next().unwrap(), block.id).0),
        };
        let code = call_as(NOBODY, port, &path, &message).await;
        assert_eq!(code, Some(Code::Unauthenticated), "{path}");
    }
    assert_eq!(
        read_directly(NOBODY, data, block.id, &[]).await,
        direct_reads::REFUSED
    );
    assert_eq!(read_directly(NOBODY, data, block.id, &block.ticket).await, size);
    assert_eq!(read_directly(0, data, block.id, &[]).await, size);
    assert!(TcpListener::bind(("::1", port)).is_err() && TcpListener::bind(("::1", data)).is_err());
}

/// The DataServer's connections count as the owner's. A ticket to write must not send them anywhere.
async fn a_ticket_opens_no_connection(server: &str) {
    let owner = Client::connect(Source::servers(server).unwrap(), Options::default());
    let block = owner
        .await
        .unwrap()
        .allocate("/new", 300_000)
        .await
        .unwrap()
        .blocks
        .remove(0);
    let elsewhere = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = elsewhere.local_addr().unwrap().to_string();
    let content = Some(Content::Metadata(dfs::WriteBlockMetadata {
        block_id: block.id,
        ticket: block.ticket.clone(),
        replica_locations: vec![address.clone()],
        ..Default::default()
    }));
    let copy = dfs::CopyBlockRequest {
        block_id: block.id,
        ticket: block.ticket.clone(),
        source_address: address.clone(),
    };
    let blocks = vec![blocks::NewBlock {
        id: block.id,
        ticket: block.ticket,
        replicas: vec![address],
        ..Default::default()
    }];
    for (path, message) in [
        (
            "/dfs_project.DataServerService/WriteBlock",
            dfs::WriteBlockRequest { content }.encode_to_vec(),
        ),
        ("/dfs_project.DataServerService/CopyBlock", copy.encode_to_vec()),
        (
            "/minfs.blocks.Blocks/Write",
            blocks::WriteRequest { blocks }.encode_to_vec(),
        ),
    ] {
        let code = call_as(NOBODY, port_of(&block.locations[0]), path, &message).await;
        assert_eq!(code, Some(Code::PermissionDenied), "{path}");
    }
    elsewhere.set_nonblocking(true).unwrap();
    assert!(elsewhere.accept().is_err());
}

#[test]
fn other_accounts_need_a_token_until_the_ports_are_opened() {
    let Some(machine) = Machine::new() else { return };
    let _turn = turn();
    drop(Standalone::start(&machine.path("data"), &[]));
    machine.configure("legacy_networks: [127.0.0.1], legacy_user: admin");
    let running = Standalone::start(&machine.path("data"), &[]);
    let server = &running.server.clone();
    let secret = machine.file("secret", 300_000);
    put(server, &machine.path("secret"), "/secret");
    for command in [
        &["cat", "/secret"][..],
        &["user", "key", "admin"],
        &["rm", "--forever", "/secret"],
    ] {
        refused(&machine.nobody(server, "", command), "MINFS_TOKEN");
    }
    let runtime = tokio::runtime::LocalRuntime::new().unwrap();
    runtime.block_on(every_port_refuses_nobody(server, secret.len() as u64));
    runtime.block_on(a_ticket_opens_no_connection(server));

    done(server, &["mkdir", "/anna"]);
    done(server, &["user", "add", "anna"]);
    done(server, &["user", "grant", "anna", "write", "/anna"]);
    let token = done(server, &["user", "token", "anna"]);
    // In the MetaServer, in a pack, and in a file of its own.
    for size in [100, 70_000, 600_000] {
        let bytes = machine.file("local", size);
        let path = format!("/anna/{size}");
        let written = machine.nobody(server, &token, &["put", "local", &path]);
        assert!(written.status.success(), "{written:?}");
        assert!(
            machine.nobody(server, &token, &["cat", &path]).stdout == bytes && got(server, &path) == bytes
        );
    }
    for command in [&["cat", "/secret"][..], &["user", "key", "admin"]] {
        refused(&machine.nobody(server, &token, command), "anna has no right");
    }
    drop(running);

    machine.configure("open_to_all: true");
    let _running = Standalone::start(&machine.path("data"), &[]);
    assert!(machine.nobody(server, "", &["cat", "/secret"]).stdout == secret);
}

/// The paths at and below `path` that have a permission for the group or for others.
pub fn open_to_others(path: &Path) -> Vec<PathBuf> {
    // A server may remove a file meanwhile.
    let is_open = fs::metadata(path).is_ok_and(|found| found.mode() & 0o077 != 0);
    let below = fs::read_dir(path).into_iter().flatten().flatten();
    let below = below.flat_map(|entry| open_to_others(&entry.path()));
    is_open
        .then(|| path.to_owned())
        .into_iter()
        .chain(below)
        .collect()
}

#[test]
fn files_are_private_and_those_of_an_earlier_release_are_closed() {
    let _turn = turn();
    let dir = tempfile::tempdir().unwrap();
    let [data, backups, local] = ["data", "backups", "local"].map(|name| dir.path().join(name));
    fs::create_dir(&backups).unwrap();
    fs::write(&local, content(1, 300_000)).unwrap();
    for _ in ["new", "made by an earlier release"] {
        let opened = Command::new("chmod")
            .args(["-R", "go+rX"])
            .arg(dir.path())
            .status();
        assert!(opened.unwrap().success());
        let running = Standalone::start(&data, &[]);
        put(&running.server, &local, "/file");
        done(
            &running.server,
            &["backup", "create", "--metadata-only", backups.to_str().unwrap()],
        );
        assert_eq!(open_to_others(&data), [] as [PathBuf; 0]);
        assert_eq!(open_to_others(&backups), [backups.as_path()]);
    }
    assert_eq!(fs::read_dir(&backups).unwrap().count(), 4);
    assert_eq!(fs::metadata(dir.path()).unwrap().mode() & 0o055, 0o055);
}
