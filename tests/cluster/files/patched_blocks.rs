//! A file that was changed in place, in a secured cluster: every kind of client reads it, and the upkeep keeps its bytes.

use minfs_client::files::{Files, TransferOptions};
use minfs_client::{Client, Kind, Operation, Outcome};
use minfs_proto::admin::Right;
use minfs_proto::dfs::GetReplicationInfoRequest;
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::ids::BlockId;
use minfs_proto::v1::file_system_client::FileSystemClient;
use minfs_proto::v1::write_range::Source;
use minfs_proto::v1::{Block, ByteRange, Handle, LocateRequest, Stage, StagedBytes, Write, WriteRange};
use minfs_security::transport::old_clients::address_for_old_clients;
use minfs_security::{Mode, Role};
use tonic::Code;

use crate::support::blocks::{DataServers, content, impatient, read_block};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, connect, connect_with, shared_turn};
use crate::support::requests;
use crate::support::wait::until;

const BLOCK: usize = 100_000;

fn one_node() -> Cluster {
    Cluster::new(Setup {
        nodes: 1,
        cluster: "{ default_replication: 2, heartbeat_timeout: 3s, permanent_down_threshold: 6s }",
        scheduler: "{ block_size: 100000, fsck_interval: 1s, gc_interval: 1s }",
        ..impatient()
    })
}

/// The file `/f`, and the bytes that it should have.
struct File {
    files: Files,
    handle: Option<Handle>,
    bytes: Vec<u8>,
}

impl File {
    /// It has a stored block, patched ones of staged and of inline bytes, and a hole.
    async fn create(client: Client) -> File {
        client.create("/f", Kind::File).await.unwrap();
        let target = Some("/f".into());
        let inode = client.stat("/f").await.unwrap().inode;
        let mut file = File {
            files: Files::new(client, TransferOptions::default()),
            handle: Some(Handle { target, inode }),
            bytes: Vec::new(),
        };
        for (offset, size) in [
            (0, 2 * BLOCK + 7),
            (BLOCK + 50, BLOCK),
            (BLOCK + 10, 99),
            (5 * BLOCK + 1, 3),
        ] {
            file.write(&[offset], &content(offset as u64, size)).await;
        }
        file
    }

    /// Writes the same bytes at these offsets. Many bytes need a single offset.
    async fn write(&mut self, offsets: &[usize], bytes: &[u8]) {
        let client = self.files.client();
        let file = self.handle.clone();
        let size = bytes.len() as u64;
        let mut source = Source::Content(bytes.to_vec().into());
        if bytes.len() > minfs_proto::blocks::MAX_INLINE_BYTES {
            let file = file.clone();
            let plan = None;
            let staged = client
                .change(Operation::Stage(Stage {
                    file,
                    size,
                    plan,
                    ..Stage::default()
                }))
                .await;
            let Ok(Outcome::Allocated(staged)) = staged else {
                panic!("{staged:?}");
            };
            for (block, part) in staged.blocks.iter().zip(bytes.chunks(BLOCK)) {
                let stored = self.files.store(block, staged.replication, part.to_vec().into());
                stored.await.unwrap();
            }
            let first_block = staged.blocks[0].id;
            let offset = 0;
            let length = size;
            source = Source::Staged(StagedBytes {
                first_block,
                offset,
                length,
            });
        }
        let mut write = Write {
            file,
            ..Write::default()
        };
        for &offset in offsets {
            self.bytes.resize(self.bytes.len().max(offset + bytes.len()), 0);
            self.bytes[offset..][..bytes.len()].copy_from_slice(bytes);
            let offset = Some(offset as u64);
            let source = Some(source.clone());
            write.ranges.push(WriteRange { offset, source });
        }
        client.change(Operation::Write(write)).await.unwrap();
    }

    async fn assert_readable(&self) {
        let opened = self.files.open_paged("/f").await.unwrap();
        assert!(opened.read_at(0, self.bytes.len()).await.unwrap() == self.bytes);
    }
}

#[tokio::test]
async fn an_old_client_reads_it_also_after_a_repair() {
    let _turn = shared_turn();
    let mut cluster = one_node();
    cluster.certify(&["ds-0", "ds-1", "ds-2"].map(|id| (Role::DataServer, id)));
    cluster.secure_with_old_clients(Mode::Required, "[127.0.0.0/8]");
    cluster.form().await;
    cluster.add_user("legacy", "/", Right::Write).await;
    let mut data = DataServers::new(cluster.servers(), 3);
    let admin = cluster.any_client().await;
    for n in 0..3 {
        data.start_secured(n, &cluster, Mode::Required, &["--legacy-networks", "127.0.0.0/8"]);
    }
    data.alive(&admin, 3).await;
    let file = File::create(admin.clone()).await;
    let old = MetaServerServiceClient::new(connect(&address_for_old_clients(&cluster.servers())));
    let path = || "/f".to_owned();
    let read = async || {
        let request = requests::locations(&path(), 0);
        let located = old.clone().get_block_locations(request).await.ok()?.into_inner();
        let mut bytes = Vec::new();
        for block in located.block_locations {
            bytes.extend(read_block(&block.locations[0], block.block_id).await.ok()?);
        }
        Some(bytes)
    };
    assert!(until("DataServers assemble", EVENTUALLY, read).await == file.bytes);

    let in_place = requests::finalize(
        &path(),
        file.handle.as_ref().unwrap().inode,
        file.bytes.len() as i64,
        "",
    );
    let refused = old.clone().finalize_write(in_place).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");

    // Three staged blocks and two inline contents. The fourth staged block is covered.
    assert!(data.healthy(&admin, EVENTUALLY).await.blocks >= 5);
    let info = old
        .clone()
        .get_replication_info(GetReplicationInfoRequest { path: path() })
        .await;
    let info = info.unwrap().into_inner().files.remove(0);
    assert_eq!(
        (&*info.status, info.actual_replicas, info.blocks.len()),
        ("healthy", 2, 6)
    );
    data.kill(0);
    until("the others have every stored block", 3 * EVENTUALLY, async || {
        let [first, second] = [1, 2].map(|n| Vec::from_iter(data.blocks(n).into_keys()));
        (first.len() == 5 && first == second).then_some(())
    })
    .await;
    assert!(until("it is readable", EVENTUALLY, read).await == file.bytes);
    file.assert_readable().await;

    admin.delete("/f", false).await.unwrap();
    let is_empty = async || (data.blocks(1).is_empty() && data.blocks(2).is_empty()).then_some(());
    until("its blocks are deleted", 3 * EVENTUALLY, is_empty).await;
}

#[tokio::test]
async fn extents_need_a_ticket_and_come_in_bounded_pages() {
    let _turn = shared_turn();
    let mut cluster = one_node();
    let _data = DataServers::secured(&mut cluster, 2, &[]).await;
    let admin = cluster.any_client().await;
    let mut file = File::create(admin.clone()).await;
    let located = until("DataServers assemble", EVENTUALLY, async || {
        admin.locate("/f").await.ok()
    })
    .await;
    let is_patched = |block: &Block| BlockId(block.id).is_patched();
    let kinds: Vec<_> = located.blocks.iter().map(is_patched).collect();
    assert_eq!(kinds, [false, true, true, true, true, true]);
    let patched = &located.blocks[1];
    let other = &located.blocks[2];
    let ticket = admin.renew_ticket(patched).await.unwrap().ticket;
    let as_server = connect_with(&cluster.tls_of("ds-0", Mode::Required), &cluster.servers());
    let ask = async |channel, ticket| {
        let request = Block {
            id: patched.id,
            ticket,
            ..Block::default()
        };
        let answer = FileSystemClient::new(channel).locate_patched(request).await;
        answer
            .map(tonic::Response::into_inner)
            .map_err(|status| status.code())
    };
    let mut extents = ask(as_server.clone(), ticket.clone()).await.unwrap().extents;
    assert_eq!(extents.len(), 3, "staged, inline, staged");
    for (channel, ticket) in [(as_server, other.ticket.clone()), (cluster.channel(0), ticket)] {
        assert_eq!(ask(channel, ticket).await, Err(Code::PermissionDenied));
    }
    let stored = Block {
        file: Some("/f".into()),
        ..extents.remove(2).stored.unwrap()
    };
    admin.renew_ticket(&stored).await.unwrap();

    // Each extent comes with the 16,000 bytes of its stored block.
    for block in 6..9 {
        let offsets: Vec<_> = (0..100).map(|index| block * BLOCK + 200 * index).collect();
        file.write(&offsets, &content(block as u64, 160)).await;
    }
    let request = LocateRequest {
        target: Some("/f".into()),
        range: Some(ByteRange {
            offset: Some(0),
            length: u64::MAX,
        }),
        contents: true,
        extents: true,
        ..LocateRequest::default()
    };
    let page = FileSystemClient::new(cluster.channel(0)).locate(request).await;
    assert_eq!(page.unwrap().into_inner().blocks.len(), 7);
    file.assert_readable().await;
}
