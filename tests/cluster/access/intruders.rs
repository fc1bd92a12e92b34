//! Every call of every port of a secured cluster, by everybody who must not make it: each is refused, gets one line in the record,
//! and changes nothing. The calls come from the descriptors, so a new one is tried, too. The tests of the gateway try users with
//! too few rights.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use minfs_client::Client;
use minfs_client::files::{Files, TransferOptions};
use minfs_proto::blocks::{NewBlock, ReadRequest, ReadResponse, WriteRequest, WriteResponse};
use minfs_proto::data::direct_reads;
use minfs_proto::dfs::{self, write_block_request::Content};
use minfs_proto::v1::{Block, Finalize};
use minfs_proto::{DESCRIPTORS, Rpc};
use minfs_security::{Authority, Identity, Mode, Role, Settings, Tls};
use prost::Message;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tonic::Code;
use tonic::codegen::http::Request;

use crate::single_server::standalone_accounts::open_to_others;
use crate::support::blocks::{DataServers, content, delete_request, read_request};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, shared_turn};
use crate::support::wait::{eventually, until};

/// One server of each kind, and their records.
struct Site {
    cluster: Cluster,
    data: DataServers,
    admin: Client,
    records: [Record; 2],
}

impl Site {
    async fn start() -> Site {
        let mut cluster = Cluster::new(Setup::unreplicated());
        cluster.certify(&[(Role::DataServer, "ds-0"), (Role::Gateway, "gateway")]);
        cluster.secure(Mode::Required);
        cluster.form().await;
        let records = ["record.log", "ds-record.log"].map(|name| Record {
            path: cluster.dir().join(name),
            seen: 0,
        });
        let mut data = DataServers::new(cluster.servers(), 1);
        data.start_secured(
            0,
            &cluster,
            Mode::Required,
            &["--record", records[1].path.to_str().unwrap()],
        );
        let admin = cluster.any_client().await;
        data.alive(&admin, 1).await;
        Site {
            cluster,
            data,
            admin,
            records,
        }
    }

    /// Writes a file. Returns its block, with the ticket to write it.
    async fn put(&self, path: &str, bytes: &[u8]) -> Block {
        let size = bytes.len() as u64;
        let mut allocated = self.admin.allocate(path, size).await.unwrap();
        let files = Files::new(self.admin.clone(), TransferOptions::default());
        files
            .store(&allocated.blocks[0], 1, bytes.to_vec().into())
            .await
            .unwrap();
        self.admin
            .finalize(
                path,
                &allocated,
                Finalize {
                    size,
                    ..Finalize::default()
                },
            )
            .await
            .unwrap();
        allocated.blocks.remove(0)
    }

    async fn has(&self, path: &str, bytes: &[u8]) -> bool {
        let files = Files::new(self.admin.clone(), TransferOptions::default());
        let copy = self.cluster.dir().join("copy");
        files.get(path, &copy, &|_| ()).await.unwrap();
        fs::read(copy).unwrap() == bytes
    }

    /// Who must not make calls: the name that it proves, and whether its connection is refused already.
    fn intruders(&self) -> [(&'static str, bool, Tls); 7] {
        let dir = self.cluster.dir();
        let user = |name: &str| Identity {
            role: Role::User,
            name: name.to_owned(),
        };
        let expired = Authority::open(&dir.join("security"))
            .unwrap()
            .issue(&user("old"), &[], Duration::ZERO)
            .unwrap();
        let foreign = Authority::create(&dir.join("foreign"))
            .unwrap()
            .issue(&user("admin"), &[], Duration::from_hours(1))
            .unwrap();
        let of = |own: &Path| {
            fs::copy(dir.join("security/ca.pem"), own.join("ca.pem")).unwrap();
            Tls::open(&Settings {
                tls: Mode::Required,
                dir: own.to_owned(),
            })
            .unwrap()
        };
        let named = |name| (name, false, self.cluster.tls_of(name, Mode::Required));
        [
            ("", true, Tls::off()),
            ("", true, of(&expired)),
            ("", true, of(&foreign)),
            ("", false, of(dir)),
            named("admin"),
            named("ds-0"),
            named("gateway"),
        ]
    }
}

struct Record {
    path: PathBuf,
    seen: usize,
}

impl Record {
    /// The refusals that were not looked at yet. Lines of changes may come at any time, and do not count.
    fn new_refusals(&self) -> Vec<Value> {
        let text = fs::read_to_string(&self.path).unwrap();
        let whole = text
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n') && line.contains("turned away"));
        whole
            .skip(self.seen)
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }

    /// There is exactly one new refusal, and it says this.
    async fn expect(&mut self, user: &str, operation: &str) {
        let what = format!("a line for {operation} by {user:?}");
        let lines = until(&what, EVENTUALLY, async || {
            Some(self.new_refusals()).filter(|lines| !lines.is_empty())
        })
        .await;
        let found: Vec<_> = lines
            .iter()
            .map(|line| ["user", "address", "operation"].map(|key| &line[key]))
            .collect();
        assert_eq!(found, [[user, "127.0.0.1", operation]]);
        self.seen += 1;
    }
}

/// The HTTP paths of all calls.
pub fn all_calls() -> Vec<String> {
    let mut calls = Vec::new();
    for file in DESCRIPTORS
        .into_iter()
        .flat_map(|set| prost_types::FileDescriptorSet::decode(set).unwrap().file)
    {
        for service in &file.service {
            calls.extend(
                service
                    .method
                    .iter()
                    .map(|method| format!("/{}.{}/{}", file.package(), service.name(), method.name())),
            );
        }
    }
    calls
}

/// A call to a DataServer without a ticket, and its name in the record.
pub fn without_ticket(call: &str, id: u64) -> (Vec<u8>, &'static str) {
    let block_id = id;
    match call {
        "ReadBlock" => (read_request(block_id).encode_to_vec(), "ReadBlock"),
        "DeleteBlock" => (delete_request(block_id).encode_to_vec(), "DeleteBlock"),
        "CopyBlock" => (
            dfs::CopyBlockRequest {
                block_id,
                ..Default::default()
            }
            .encode_to_vec(),
            "WriteBlock",
        ),
        "WriteBlock" => {
            let content = Some(Content::Metadata(dfs::WriteBlockMetadata {
                block_id,
                ..Default::default()
            }));
            (dfs::WriteBlockRequest { content }.encode_to_vec(), "WriteBlock")
        }
        "Read" => (
            ReadRequest {
                block_ids: vec![id],
                ..Default::default()
            }
            .encode_to_vec(),
            "ReadBlock",
        ),
        "GetChecksums" => {
            let request = minfs_proto::blocks::GetChecksumsRequest {
                block_id,
                ..Default::default()
            };
            (request.encode_to_vec(), "ReadBlock")
        }
        "Write" => {
            let blocks = vec![NewBlock {
                id,
                ..Default::default()
            }];
            (WriteRequest { blocks }.encode_to_vec(), "WriteBlock")
        }
        other => panic!("this test needs a request for {other}"),
    }
}

/// Makes a call on exactly one new connection. `None`: the connection broke.
async fn ask(tls: &Tls, (addr, role): (&str, Role), path: &str, message: &[u8]) -> Option<Code> {
    call_over(tls.connect_to(addr, role).await.ok()?, (addr, path), &[], message).await
}

/// Makes a call with this metadata on a connection that is open.
pub async fn call_over(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    (addr, path): (&str, &str),
    metadata: &[(&str, &str)],
    message: &[u8],
) -> Option<Code> {
    let (mut sender, connection) = h2::client::handshake(stream).await.ok()?;
    tokio::spawn(connection);
    let request = Request::post(format!("http://{addr}{path}")).header("content-type", "application/grpc");
    let request = metadata
        .iter()
        .fold(request, |request, (name, value)| request.header(*name, *value));
    let (answer, mut body) = sender.send_request(request.body(()).unwrap(), false).ok()?;
    let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    body.send_data(framed.into(), true).ok()?;
    let mut answer = answer.await.ok()?;
    if let Some(code) = answer.headers().get("grpc-status") {
        return Some(Code::from_bytes(code.as_bytes()));
    }
    let message = answer.body_mut().data().await.unwrap().unwrap().split_off(5);
    Some(Code::from(match path {
        "/minfs.blocks.Blocks/Read" => ReadResponse::decode(message).unwrap().results[0].code as i32,
        "/minfs.blocks.Blocks/Write" => WriteResponse::decode(message).unwrap().results[0].code as i32,
        _ => 0,
    }))
}

#[tokio::test]
async fn every_port_refuses_intruders_and_records_them() {
    let _turn = shared_turn();
    let mut site = Site::start().await;
    let bytes = content(1, 300_000);
    let block = site.put("/secret", &bytes).await;
    let before = (site.admin.list("/").await.unwrap(), site.data.blocks(0));
    let node = site.cluster.node(0);
    let data = site.data.addr(0);
    for (name, cannot_connect, tls) in site.intruders() {
        for path in all_calls() {
            let call = path.rsplit('/').next().unwrap();
            let (port, (message, operation)) = match Rpc::at(&path) {
                Some(_) if !name.is_empty() => continue,
                Some(Rpc::GetLeader | Rpc::GetClusterInfo | Rpc::SyncWAL | Rpc::RequestWALSync)
                    if !cannot_connect =>
                {
                    continue;
                }
                Some(_) => ((&*node.grpc_addr, Role::MetaServer), (Vec::new(), call)),
                None if path.starts_with("/minfs.raft.") => {
                    ((&*node.raft_addr, Role::MetaServer), (Vec::new(), call))
                }
                None => ((&*data, Role::DataServer), without_ticket(call, block.id)),
            };
            let code = ask(&tls, port, &path, &message).await;
            let is_refused = code.map_or(cannot_connect, |code| {
                matches!(code, Code::Unauthenticated | Code::PermissionDenied)
            });
            assert!(is_refused, "{path} by {name:?}: {code:?}");
            let record = &mut site.records[usize::from(port.1 == Role::DataServer)];
            record
                .expect(name, if cannot_connect { "connect" } else { operation })
                .await;
        }
        let length = async {
            let mut stream = tls.connect_to(&data, Role::DataServer).await?;
            stream
                .write_all(
                    &[
                        &direct_reads::PREFACE[..],
                        &direct_reads::request(block.id, &[0; 32]).unwrap(),
                    ]
                    .concat(),
                )
                .await?;
            stream.flush().await?;
            stream.read_u64().await
        };
        assert_ne!(
            length.await.ok(),
            Some(bytes.len() as u64),
            "a direct read by {name:?}"
        );
        site.records[1]
            .expect(name, if cannot_connect { "connect" } else { "ReadBlock" })
            .await;
    }
    println!("{:?} refusals", site.records.each_ref().map(|record| record.seen));
    assert_eq!((site.admin.list("/").await.unwrap(), site.data.blocks(0)), before);
    assert!(site.has("/secret", &bytes).await);
    let files = site.records.iter().map(|record| &*record.path);
    for path in files.chain([site.data.data_dir(0), site.cluster.data_dir(0)]) {
        assert!(
            path.exists() && open_to_others(path).is_empty(),
            "{}",
            path.display()
        );
    }
}

#[tokio::test]
async fn a_replayed_ticket_does_not_change_a_file() {
    let _turn = shared_turn();
    let site = Site::start().await;
    let files = Files::new(
        site.admin.clone(),
        TransferOptions {
            pause: Duration::ZERO,
            ..TransferOptions::default()
        },
    );
    for (path, size) in [("/in-a-pack", 70_000), ("/in-a-file", 300_000)] {
        let bytes = content(1, size);
        let block = site.put(path, &bytes).await;
        let mut changed = bytes.clone();
        changed[size - 1] ^= 1;
        for other in [
            changed,
            bytes[..size - 1].to_vec(),
            [&bytes[..], b"more"].concat(),
            Vec::new(),
        ] {
            let refused = files
                .store(&block, 1, other.into())
                .await
                .unwrap_err()
                .to_string();
            assert!(refused.contains("has other content already"), "{refused}");
        }
        // A client whose answer was lost does this.
        files.store(&block, 1, Bytes::from(bytes.clone())).await.unwrap();
        assert!(site.has(path, &bytes).await);
    }
    eventually("the record has them", async || {
        site.records[1].new_refusals().len() >= 8
    })
    .await;
}
