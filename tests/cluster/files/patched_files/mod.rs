//! Tests that a file which a mount has modified in place can be read through every other interface: the Rust client,
//! the `minfs` command, S3, and clients of the old protocol. Secured clusters are covered, too.
//!
//! Begin with `file`, which modifies a file as a mount does and tracks its expected bytes. `doors` tests the command
//! and S3. `recovery::restored` tests such a file in a backup.

mod doors;
pub mod file;

use std::io::Cursor;
use std::os::unix::fs::MetadataExt;

use minfs_client::files::{Content, Files, TransferError, TransferOptions};
use minfs_client::{Client, Replace};
use minfs_dataserver::testing::{self, Peer};
use minfs_proto::admin::Right;
use minfs_proto::blocks::ReadRequest;
use minfs_proto::blocks::blocks_client::BlocksClient;
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::dfs::{BlockLocations, ReadBlockRequest};
use minfs_proto::ids::{BlockId, PATCHED_FROM};
use minfs_security::transport::old_clients::address_for_old_clients;
use minfs_security::{Mode, Role};
use tonic::transport::Channel;
use tonic::{Code, Status};

use self::file::{BLOCK, PatchedFile};
use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, connect, connect_with, shared_turn};
use crate::support::requests;
use crate::support::wait::until;

/// Each of three DataServers lacks some blocks. No past keeps a block.
fn setup() -> Setup {
    Setup {
        cluster: "{ default_replication: 2 }",
        scheduler: "{ block_size: 1500000, gc_interval: 1s }",
        history: "{ keep: 0 }",
        ..Setup::with_nodes(1)
    }
}

fn files_of(client: &Client, jobs: usize) -> Files {
    let options = TransferOptions {
        jobs,
        ..TransferOptions::default()
    };
    Files::new(client.clone(), options)
}

pub async fn whole(client: &Client, path: &str) -> Vec<u8> {
    let opened = files_of(client, 8).open(path).await.unwrap();
    opened.read_at(0, usize::MAX).await.unwrap().into()
}

async fn old_locations(meta: Channel, path: &str) -> Vec<BlockLocations> {
    let request = requests::locations(path, 0);
    let answer = MetaServerServiceClient::new(meta)
        .get_block_locations(request)
        .await;
    answer.unwrap().into_inner().block_locations
}

async fn read_block(mut peer: Peer, request: ReadBlockRequest) -> Result<Vec<u8>, Status> {
    let mut messages = peer.read_block(request).await?.into_inner();
    let mut data = Vec::new();
    while let Some(message) = messages.message().await? {
        data.extend_from_slice(&message.chunk_data);
    }
    Ok(data)
}

fn request_for(block: &BlockLocations) -> ReadBlockRequest {
    ReadBlockRequest {
        block_id: block.block_id,
        ticket: block.ticket.clone(),
        ..ReadBlockRequest::default()
    }
}

/// Reads a file as the old contract says: each block whole, from its first location.
pub async fn read_as_old_client(meta: Channel, peer: impl Fn(&str) -> Peer, path: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for block in old_locations(meta, path).await {
        bytes.extend(
            read_block(peer(&block.locations[0]), request_for(&block))
                .await
                .unwrap(),
        );
    }
    bytes
}

#[tokio::test(flavor = "multi_thread")]
async fn every_reader_gets_what_a_mount_wrote() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(setup());
    cluster.bootstrap(0);
    let mut data = DataServers::started(&cluster, 3).await;
    let client = cluster.any_client().await;
    let file = PatchedFile::of_all_kinds(&client, "/f").await;
    the_reader_gets_any_range(&client, &file).await;
    a_download_keeps_the_holes(&client, &file).await;
    the_writer_changes_a_copy(&client, &file).await;
    each_data_server_assembles(&cluster, &data, &file).await;
    a_handle_follows_its_file(&client).await;
    small_writes_are_merged_and_their_block_stays(&cluster, &client).await;
    a_reader_notices_an_amendment(&client, &data).await;
    data.healthy(&client, EVENTUALLY).await;
    doors::the_command_reads_and_shows_it(&cluster, &file).await;
    doors::s3_reads_and_copies_it(&cluster).await;

    // A small write is on DataServers by now, or still in the MetaServers.
    data.kill(0);
    assert!(whole(&client, "/f").await == file.bytes);
    let blocks = old_locations(cluster.channel(0), "/f").await;
    let first = read_block(testing::peer(&data.addr(1)), request_for(&blocks[0])).await;
    assert!(first.unwrap() == file.bytes[..BLOCK]);
}

async fn small_writes_are_merged_and_their_block_stays(cluster: &Cluster, client: &Client) {
    use minfs_proto::limits::{MAX_EXTENTS, MAX_LAYERS};
    let mut file = PatchedFile::put(client, "/table", BLOCK).await;
    let base = client.locate("/table").await.unwrap().blocks[0].id;
    for row in 0..150 {
        file.write(&[(row * 7919 % 150 * 9000, 100)]).await;
    }
    let opened = files_of(client, 1).open("/table").await.unwrap();
    let extents = &opened.blocks()[0].extents;
    let stored = extents.iter().map(|extent| extent.stored.as_ref().unwrap().id);
    let layers = std::collections::BTreeSet::from_iter(stored);
    assert!(
        extents.len() > MAX_EXTENTS && layers.len() <= MAX_LAYERS + 1 && layers.contains(&base),
        "{layers:?}"
    );
    assert!(whole(client, "/table").await == file.bytes);
    assert!(read_as_old_client(cluster.channel(0), testing::peer, "/table").await == file.bytes);
}

async fn the_reader_gets_any_range(client: &Client, file: &PatchedFile) {
    let opened = files_of(client, 1).open("/f").await.unwrap();
    let size = file.bytes.len();
    let mut numbers = (1..).map(|n: usize| n.wrapping_mul(2_654_435_761));
    for length in [1, 5000, 300_000, 2 * BLOCK].repeat(12) {
        let offset = numbers.next().unwrap() % (size.min(4 * length.max(BLOCK)));
        let read = opened.read_at(offset as u64, length).await.unwrap();
        assert!(
            read == file.bytes[offset..size.min(offset + length)],
            "{offset}, {length}"
        );
    }
    assert!(whole(client, "/f").await == file.bytes);
    let mut kinds = String::new();
    for index in 0..9 {
        let block = opened
            .block_at((index * BLOCK + 1) as u64)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(block.offset, (index * BLOCK) as u64);
        kinds.push(match (block.is_hole, block.extents) {
            (true, _) => '0',
            (false, 0) => 's',
            (false, _) => 'p',
        });
    }
    assert_eq!(kinds, "ppsp00p00");
    assert_eq!(opened.block_at(size as u64).await.unwrap(), None);
}

async fn a_download_keeps_the_holes(client: &Client, file: &PatchedFile) {
    let dir = tempfile::tempdir().unwrap();
    let local = dir.path().join("f");
    files_of(client, 1).get("/f", &local, &|_| ()).await.unwrap();
    assert!(std::fs::read(&local).unwrap() == file.bytes);
    let used = local.metadata().unwrap().blocks() * 512;
    assert!(used < 4 * BLOCK as u64, "{used}");
}

async fn the_writer_changes_a_copy(client: &Client, file: &PatchedFile) {
    let files = files_of(client, 1);
    let mut bytes = file.bytes.clone();
    let new = content(7, 1000);
    let at = BLOCK + 349_500;
    let source = || Content::new(Box::new(Cursor::new(new.clone())), Some(1000), "content");
    client.copy("/f", "/edited", false).await.unwrap();
    files
        .write_at(source(), "/edited", at as u64, &|_| ())
        .await
        .unwrap();
    files.append(source(), "/edited", &|_| ()).await.unwrap();
    bytes[at..at + 1000].copy_from_slice(&new);
    bytes.extend(&new);
    assert!(whole(client, "/edited").await == bytes);
    files.truncate("/edited", 6 * BLOCK as u64 + 100).await.unwrap();
    files.copy(&files, "/edited", "/copied", &|_| ()).await.unwrap();
    assert!(whole(client, "/copied").await == bytes[..6 * BLOCK + 100]);
}

async fn each_data_server_assembles(cluster: &Cluster, data: &DataServers, file: &PatchedFile) {
    assert!(read_as_old_client(cluster.channel(0), testing::peer, "/f").await == file.bytes);
    let mut small = PatchedFile::put(&cluster.any_client().await, "/small", 100_000).await;
    small.write(&[(5, 5)]).await;
    let large = old_locations(cluster.channel(0), "/f").await.remove(1);
    let batch = ReadRequest {
        block_ids: vec![
            old_locations(cluster.channel(0), "/small").await[0].block_id,
            large.block_id,
        ],
        ..ReadRequest::default()
    };
    for addr in (0..3).map(|n| data.addr(n)) {
        let range = ReadBlockRequest {
            offset: 333,
            length: 1_400_000,
            ..request_for(&large)
        };
        let read = read_block(testing::peer(&addr), range).await.unwrap();
        assert!(read == file.bytes[BLOCK + 333..][..1_400_000]);
        let answer = BlocksClient::new(connect(&addr)).read(batch.clone()).await;
        let results = answer.unwrap().into_inner().results;
        assert!(results[0].data == small.bytes);
        assert_eq!(results[1].code, Code::OutOfRange as u32);

        let peer = testing::peer(&addr);
        let unused = PATCHED_FROM + (1 << 50);
        assert_eq!(
            testing::read(&peer, unused).await.unwrap_err().code(),
            Code::NotFound
        );
        let written = testing::write(&peer, testing::metadata(large.block_id, &[]), b"x").await;
        assert_eq!(written.unwrap_err().code(), Code::InvalidArgument);
    }
    assert!(!data.replicas().keys().any(|id| BlockId(*id).is_patched()));
}

async fn a_handle_follows_its_file(client: &Client) {
    // Its last block is not in the first page.
    let mut file = PatchedFile::put(client, "/old-name", 0).await;
    let client = client.linearizable();
    let end = 1100 * BLOCK as u64;
    file.write_far_behind(end, b"end").await;
    client
        .rename("/old-name", "/new-name", Replace::No)
        .await
        .unwrap();
    let opened = files_of(&client, 1)
        .open_handle(file.handle.clone())
        .await
        .unwrap();
    assert_eq!(opened.read_at(end - 1, 10).await.unwrap(), &b"\0end"[..]);
    assert_eq!(client.stat_handle(file.handle).await.unwrap().size, end + 3);
    client.delete("/new-name", false).await.unwrap();
}

async fn a_reader_notices_an_amendment(client: &Client, data: &DataServers) {
    let mut file = PatchedFile::put(client, "/busy", 0).await;
    file.write(&[(0, 2 * BLOCK)]).await;
    let opened = files_of(client, 1).open("/busy").await.unwrap();
    let before = file.bytes.clone();
    file.write(&[(BLOCK, BLOCK)]).await;
    let replaced = opened.blocks()[1].id;
    let is_freed = async || (!data.replicas().contains_key(&replaced)).then_some(());
    until("the replaced block is deleted", EVENTUALLY, is_freed).await;
    assert!(opened.read_at(0, 100).await.unwrap() == before[..100]);
    let error = opened.read_at(0, 2 * BLOCK).await.unwrap_err();
    std::assert_matches!(error, TransferError::Changed(_));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secured_cluster_assembles_for_who_has_a_ticket_and_for_old_clients() {
    let _turn = shared_turn();
    let mut cluster = Cluster::new(setup());
    let servers = ["ds-0", "ds-1", "ds-2"].map(|id| (Role::DataServer, id));
    cluster.certify(&[&servers[..], &[(Role::User, "anna")]].concat());
    cluster.secure_with_old_clients(Mode::Required, "[127.0.0.0/8]");
    cluster.form().await;
    let mut data = DataServers::new(cluster.servers(), 3);
    for n in 0..3 {
        data.start_secured(n, &cluster, Mode::Required, &["--legacy-networks", "127.0.0.0/8"]);
    }
    data.alive(&cluster.any_client().await, 3).await;
    for user in ["anna", "legacy"] {
        cluster.add_user(user, "/", Right::Write).await;
    }
    let tls = cluster.tls_of("anna", Mode::Required);
    let anna = cluster.client_of("anna").await;
    let file = PatchedFile::of_all_kinds(&anna, "/f").await;
    assert!(whole(&anna, "/f").await == file.bytes);

    let meta = &cluster.node(0).grpc_addr;
    let old_port = address_for_old_clients;
    assert!(read_as_old_client(connect(&old_port(meta)), testing::peer, "/f").await == file.bytes);
    let peer = |addr: &str| {
        let endpoint = minfs_proto::transport::channel::endpoint(addr).unwrap();
        Peer::new(tls.connect_lazy(&endpoint, Role::DataServer))
    };
    assert!(read_as_old_client(connect_with(&tls, meta), peer, "/f").await == file.bytes);

    let blocks = old_locations(connect_with(&tls, meta), "/f").await;
    for (ticket, code) in [
        (blocks[1].ticket.clone(), Code::PermissionDenied),
        (Default::default(), Code::Unauthenticated),
    ] {
        let request = ReadBlockRequest {
            ticket,
            ..request_for(&blocks[0])
        };
        let refused = read_block(peer(&blocks[0].locations[0]), request).await;
        assert_eq!(refused.unwrap_err().code(), code);
    }

    // The tickets of a patched block and of its extents can be renewed, also after a rename.
    let assembled = anna.locate("/f").await.unwrap().blocks.remove(0);
    assert!(!anna.renew_ticket(&assembled).await.unwrap().ticket.is_empty());
    let opened = files_of(&anna, 1).open_handle(file.handle.clone()).await.unwrap();
    anna.rename("/f", "/g", Replace::No).await.unwrap();
    let patched = &opened.blocks()[1];
    let mut stored = patched.extents[0].stored.clone().unwrap();
    (stored.file, stored.inode) = (patched.file.clone(), patched.inode);
    assert!(!anna.renew_ticket(&stored).await.unwrap().ticket.is_empty());
}
