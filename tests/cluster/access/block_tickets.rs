//! What a user can make the DataServers of a secured cluster do: store no more than was allocated, connect to no stranger, and
//! leave room for others.

use std::io::ErrorKind;
use std::net::TcpListener;

use futures::{StreamExt, stream};
use minfs_client::Client;
use minfs_client::files::{Content, Files, TransferOptions};
use minfs_dataserver::testing::{self, Peer, chunk, first, unfinished};
use minfs_proto::admin::Right;
use minfs_proto::blocks::blocks_client::BlocksClient;
use minfs_proto::blocks::{NewBlock, WriteRequest, WriteResult};
use minfs_proto::dfs::meta_server_service_client::MetaServerServiceClient;
use minfs_proto::dfs::{CopyBlockRequest, WriteBlockMetadata};
use minfs_proto::v1::{Block, Finalize};
use minfs_security::transport::old_clients::address_for_old_clients;
use minfs_security::{Mode, Role};
use tonic::Code;
use tonic::transport::Channel;

use super::security::code;
use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, EVENTUALLY, Setup, connect_with, shared_turn};
use crate::support::requests;
use crate::support::wait::{eventually, until};

/// Not a power of two, so that the last block of an allocation is short.
const BLOCK: usize = 300_000;

const ARGUMENTS: [&str; 4] = ["--legacy-networks", "127.0.0.0/8", "--max-writes", "24"];

/// Two DataServers that run and one that does not yet, and the users anna and bob.
struct Site {
    cluster: Cluster,
    data: DataServers,
    anna: Client,
}

impl Site {
    async fn start() -> Site {
        let mut cluster = Cluster::new(Setup {
            cluster: "{ default_replication: 2 }",
            scheduler: "{ block_size: 300000, gc_interval: 1h }",
            ..Setup::with_nodes(1)
        });
        let servers = ["ds-0", "ds-1", "ds-2"].map(|id| (Role::DataServer, id));
        cluster.certify(&[&servers[..], &[(Role::User, "anna"), (Role::User, "bob")]].concat());
        cluster.secure_with_old_clients(Mode::Required, "[127.0.0.0/8]");
        cluster.form().await;
        let mut data = DataServers::new(cluster.servers(), 3);
        for n in 0..2 {
            data.start_secured(n, &cluster, Mode::Required, &ARGUMENTS);
        }
        data.alive(&cluster.any_client().await, 2).await;
        for user in ["anna", "bob"] {
            cluster.add_user(user, "/", Right::Write).await;
        }
        let anna = cluster.client_of("anna").await;
        let site = Site { cluster, data, anna };
        site.wait_for_keys(2).await;
        site
    }

    /// Waits until so many DataServers can verify tickets.
    async fn wait_for_keys(&self, count: usize) {
        for n in 0..count {
            eventually("it has keys", async || {
                let answer = testing::read(&self.peer(&self.data.addr(n)), 1).await;
                code(answer) == Code::Unauthenticated
            })
            .await;
        }
    }

    fn channel(&self, addr: &str) -> Channel {
        let endpoint = minfs_proto::transport::channel::endpoint(addr).unwrap();
        let tls = self.cluster.tls_of("anna", Mode::Required);
        tls.connect_lazy(&endpoint, Role::DataServer)
    }

    fn peer(&self, addr: &str) -> Peer {
        Peer::new(self.channel(addr))
    }

    async fn allocate(&self, size: usize) -> Vec<Block> {
        self.anna.allocate("/f", size as u64).await.unwrap().blocks
    }

    /// Sends a block to its first DataServer as a stream. Returns the replicas that failed.
    async fn stream(&self, block: &Block, data: &[u8]) -> Result<Vec<String>, Code> {
        let answer = testing::write(&self.peer(&block.locations[0]), metadata(block), data).await;
        answer
            .map(|answer| answer.failed_replicas)
            .map_err(|status| status.code())
    }

    /// Writes a block with a batch request that contains the block `times` times. Returns the result of each write.
    async fn batch(&self, block: &Block, data: &[u8], times: usize) -> Vec<WriteResult> {
        let new = NewBlock {
            id: block.id,
            replicas: block.locations.clone(),
            crc32c: crc32c::crc32c(data),
            data: data.to_vec().into(),
            ticket: block.ticket.clone(),
        };
        let request = stream::iter([WriteRequest {
            blocks: vec![new; times],
        }]);
        let answer = BlocksClient::new(self.channel(&block.locations[0]))
            .write(request)
            .await;
        answer.unwrap().into_inner().results
    }

    fn unfinished(&self) -> usize {
        (0..2).map(|n| unfinished(self.data.data_dir(n))).sum()
    }

    async fn holds_nothing(&self) {
        eventually("nothing is stored", async || {
            self.unfinished() == 0 && self.data.replicas().is_empty()
        })
        .await;
    }
}

fn metadata(block: &Block) -> WriteBlockMetadata {
    WriteBlockMetadata {
        block_id: block.id,
        replica_locations: block.locations.clone(),
        ticket: block.ticket.clone(),
        ..WriteBlockMetadata::default()
    }
}

#[tokio::test]
async fn a_user_stores_what_was_allocated_and_takes_no_more() {
    let _turn = shared_turn();
    let mut site = Site::start().await;
    more_than_was_allocated_is_refused(&site).await;
    blocks_of_an_ended_write_are_deleted_at_once(&site).await;
    a_ticket_stores_its_block_once(&site).await;
    bytes_beyond_the_size_of_a_file_are_removed(&site).await;
    stalled_writes_leave_room_for_others(&site).await;
    strangers_get_no_connection(&site).await;
    a_new_data_server_gets_only_its_own_blocks(&mut site).await;
}

async fn more_than_was_allocated_is_refused(site: &Site) {
    let blocks = site.allocate(BLOCK + 1).await;
    assert_eq!([blocks[0].size, blocks[1].size], [BLOCK as u64, 1]);
    for block in &blocks {
        let too_much = vec![7; block.size as usize + 1];
        let renewed = site.anna.renew_ticket(block).await.unwrap();
        for block in [block, &renewed] {
            assert_eq!(site.stream(block, &too_much).await, Err(Code::PermissionDenied));
        }
        // The refusal does not wait for data that are declared, nor for the end of those that are not.
        let peer = site.peer(&block.locations[1]);
        let length = Some(block.size + 1);
        for (length, data) in [(length, Vec::new()), (None, too_much)] {
            let open = testing::write_and_wait(
                &peer,
                WriteBlockMetadata {
                    length,
                    ..metadata(block)
                },
                data,
            );
            assert_eq!(code(open.await.unwrap()), Code::PermissionDenied);
        }
    }
    let refused = site.batch(&blocks[1], b"xx", 1).await.remove(0);
    assert!(
        refused.message.contains("was allocated for 1 bytes"),
        "{refused:?}"
    );
    site.holds_nothing().await;

    // The port for old clients needs no ticket. What it has taken cannot be copied with one.
    let block = &blocks[1];
    let [one, other] = [0, 1].map(|n| site.data.addr(n));
    let old_port = testing::peer(&address_for_old_clients(&one));
    testing::write(&old_port, testing::metadata(block.id, &[]), b"xx")
        .await
        .unwrap();
    let copy = CopyBlockRequest {
        block_id: block.id,
        source_address: one,
        ticket: block.ticket.clone(),
    };
    let refused = site.peer(&other).copy_block(copy).await.unwrap_err();
    assert!(refused.message().contains("more than the 1 bytes"), "{refused}");
    assert_eq!(site.stream(&blocks[0], &[7; BLOCK]).await, Ok(Vec::new()));
    assert_eq!(
        site.data.replicas().into_values().collect::<Vec<_>>(),
        [vec![0, 1], vec![0]]
    );
}

async fn blocks_of_an_ended_write_are_deleted_at_once(site: &Site) {
    let tls = site.cluster.tls_of("anna", Mode::Required);
    let meta = MetaServerServiceClient::new(connect_with(&tls, &site.cluster.servers()));
    let allocate = async || {
        let request = requests::with_id("plain", requests::locations("/plain", 2 * BLOCK as i64));
        let answer = meta.clone().get_block_locations(request).await.unwrap();
        let blocks = answer
            .into_inner()
            .block_locations
            .into_iter()
            .map(|block| Block {
                id: block.block_id,
                locations: block.locations,
                ticket: block.ticket,
                ..Block::default()
            });
        blocks.collect::<Vec<_>>()
    };
    let before = site.data.replicas();
    let blocks = allocate().await;
    assert_eq!(site.stream(&blocks[0], &[7; BLOCK]).await, Ok(Vec::new()));
    site.anna.delete("/plain", false).await.unwrap();
    // The ticket is still valid, but neither a repeated request nor a renewal gives a new one.
    assert_eq!(site.stream(&blocks[1], &[7; BLOCK]).await, Ok(Vec::new()));
    assert_eq!(
        site.stream(&allocate().await[1], &[7; BLOCK]).await,
        Err(Code::PermissionDenied)
    );
    assert!(site.anna.renew_ticket(&blocks[1]).await.is_err());
    // The next pass of garbage collection is an hour away.
    eventually("the blocks are deleted", async || site.data.replicas() == before).await;
}

async fn a_ticket_stores_its_block_once(site: &Site) {
    let allocated = site.anna.allocate("/once", 1_000).await.unwrap();
    let block = &allocated.blocks[0];
    let data = content(1, 1_000);
    let stored = site.batch(block, &data, 128).await;
    assert_eq!(stored.iter().filter(|result| result.code == 0).count(), 4);
    let finalize = Finalize {
        size: 1_000,
        ..Finalize::default()
    };
    site.anna.finalize("/once", &allocated, finalize).await.unwrap();
    assert_eq!(site.batch(block, &data, 1).await, [WriteResult::default()]);
    assert_eq!(site.stream(block, &data).await, Ok(Vec::new()));
    for n in 0..2 {
        let pack = std::fs::read(&site.data.blocks(n)[&block.id]).unwrap();
        assert_eq!(pack.windows(data.len()).filter(|part| *part == data).count(), 4);
    }
}

async fn bytes_beyond_the_size_of_a_file_are_removed(site: &Site) {
    let data = content(3, BLOCK);
    let mut files = Vec::new();
    // From a file to a file, from a file to a pack, and within a pack. The last is written after it is finalized.
    for (written, size, is_late) in [
        (BLOCK, BLOCK - 1, false),
        (BLOCK, 1, false),
        (70_000, 65_537, true),
    ] {
        let path = format!("/{size}");
        let allocated = site.anna.allocate(path.as_str(), written as u64).await.unwrap();
        let write = site.stream(&allocated.blocks[0], &data[..written]);
        let finalize = Finalize {
            size: size as u64,
            ..Finalize::default()
        };
        let finalize = site.anna.finalize(path.as_str(), &allocated, finalize);
        let (stored, finalized) = if is_late {
            let finalized = finalize.await;
            (write.await, finalized)
        } else {
            (write.await, finalize.await)
        };
        assert!(
            stored == Ok(Vec::new()) && finalized.is_ok(),
            "{stored:?} {finalized:?}"
        );
        files.push((allocated.blocks[0].id, size));
    }
    for (n, (block, size)) in files.into_iter().flat_map(|file| [(0, file), (1, file)]) {
        let old_port = testing::peer(&address_for_old_clients(&site.data.addr(n)));
        eventually("the block has the bytes of its file", async || {
            testing::read(&old_port, block).await.unwrap() == data[..size]
        })
        .await;
    }
    let admin = site.cluster.any_client().await;
    assert_eq!(admin.block_sizes(vec![1; 4096]).await.unwrap().len(), 4096);
    assert!(admin.block_sizes(vec![1; 4097]).await.is_err());
}

async fn stalled_writes_leave_room_for_others(site: &Site) {
    let stall = |n: usize, block: &Block| {
        let messages = stream::iter([first(metadata(block)), chunk(vec![7; BLOCK])]).chain(stream::pending());
        let mut peer = site.peer(&site.data.addr(n));
        tokio::spawn(async move { code(peer.write_block(messages).await) })
    };
    let blocks = site.allocate(14 * BLOCK).await;
    let mut stalled = Vec::new();
    // Half of the places on each DataServer, whether the block comes from anna or from the other DataServer.
    for (n, block) in blocks[..12].iter().enumerate() {
        stalled.push(stall(n % 2, block));
        eventually("it is being written", async || site.unfinished() == 2 * (n + 1)).await;
    }
    for n in 0..2 {
        assert_eq!(stall(n, &blocks[12 + n]).await.unwrap(), Code::ResourceExhausted);
    }
    let bob = Files::new(site.cluster.client_of("bob").await, TransferOptions::default());
    let bytes = content(2, BLOCK + 1);
    let of_bob = Content::new(Box::new(std::io::Cursor::new(bytes)), None, "bytes");
    assert_eq!(
        bob.put(of_bob, "/bob", &|_| ())
            .await
            .unwrap()
            .under_replicated_blocks,
        0
    );
    stalled.iter().for_each(|write| write.abort());
    eventually("no partial block is left", async || site.unfinished() == 0).await;
}

async fn strangers_get_no_connection(site: &Site) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let stranger = listener.local_addr().unwrap().to_string();
    let mut block = site.allocate(1).await.remove(0);
    let copy = CopyBlockRequest {
        block_id: block.id,
        source_address: stranger.clone(),
        ticket: block.ticket.clone(),
    };
    let old_ports: Vec<_> = block
        .locations
        .iter()
        .map(|addr| address_for_old_clients(addr))
        .collect();
    let old_port = testing::peer(&old_ports[0]);
    let port = site.peer(&block.locations[0]);
    for mut peer in [old_port.clone(), port] {
        assert_eq!(code(peer.copy_block(copy.clone()).await), Code::PermissionDenied);
    }
    let of_old_client = testing::metadata(block.id, &[&old_ports[0], &old_ports[1], &stranger]);
    let answer = testing::write(&old_port, of_old_client, b"x").await.unwrap();
    assert_eq!(answer.failed_replicas, [&*stranger]);
    block.locations.push(stranger.clone());
    assert_eq!(site.stream(&block, b"x").await.unwrap(), [&*stranger]);
    assert_eq!(site.batch(&block, b"x", 1).await[0].failed_replicas, [stranger]);
    assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

async fn a_new_data_server_gets_only_its_own_blocks(site: &mut Site) {
    let mut elsewhere = site.allocate(1).await.remove(0);
    site.data
        .start_secured(2, &site.cluster, Mode::Required, &ARGUMENTS);
    site.wait_for_keys(3).await;
    // It gets blocks only after a later heartbeat than the one that brought the keys.
    until("it gets blocks", EVENTUALLY, async || {
        let blocks = site.allocate(3 * BLOCK).await;
        let new = site.data.addr(2);
        blocks
            .iter()
            .find(|block| block.locations.contains(&new))
            .map(drop)
    })
    .await;
    for block in site.allocate(3 * BLOCK).await {
        assert_eq!(site.stream(&block, b"x").await, Ok(Vec::new()));
    }
    assert_eq!(site.data.blocks(2).len(), 2);
    elsewhere.locations.push(site.data.addr(2));
    assert_eq!(site.stream(&elsewhere, b"x").await.unwrap(), [site.data.addr(2)]);
    assert_eq!(site.data.blocks(2).len(), 2);
}
