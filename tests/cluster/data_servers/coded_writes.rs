//! Writers that store shards themselves, and writers and readers whose DataServers fail meanwhile. The cluster is secured.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use md5::{Digest, Md5};
use minfs_client::data_servers::direct_writes::DirectWrites;
use minfs_client::files::{Files, TransferError, TransferOptions};
use minfs_client::{AttributeChange, Client, Operation, Outcome};
use minfs_net::link::Movement;
use minfs_proto::data::shards::Scheme;
use minfs_proto::dfs::WriteBlockMetadata;
use minfs_proto::ids::BlockId;
use minfs_proto::v1::{Allocate, Wishes};
use minfs_security::{Mode, Role};
use rustix::fs::{CWD, FileType, mknodat};
use rustix::process::{Pid, Signal, kill_process};
use tonic::Code;

use crate::files::patched_files::file::{BLOCK, PatchedFile};
use crate::files::patched_files::whole;
use crate::support::blocks::{DataServers, content};
use crate::support::cluster::{Cluster, Setup, shared_turn, turn};
use crate::support::minfs::done;
use crate::support::wait::until;

const PATIENCE: Duration = Duration::from_secs(90);

const NO_CONVERSION: &str = "{ block_size: 1500000, erasure_delay: 1h, fsck_interval: 1s, gc_interval: 1s }";

/// Six DataServers. Nothing is converted in the background, so only a writer or a repair makes shards.
async fn site(scheme: &str) -> (Cluster, Client, DataServers) {
    site_with(1, NO_CONVERSION, scheme).await
}

async fn site_with(nodes: usize, scheduler: &'static str, scheme: &str) -> (Cluster, Client, DataServers) {
    site_of(nodes, scheduler, scheme, |_| Vec::new()).await
}

/// `arguments`: those of each DataServer.
async fn site_of(
    nodes: usize,
    scheduler: &'static str,
    scheme: &str,
    arguments: fn(usize) -> Vec<&'static str>,
) -> (Cluster, Client, DataServers) {
    let mut cluster = Cluster::new(Setup {
        scheduler,
        history: "{ keep: 0 }",
        ..Setup::with_nodes(nodes)
    });
    cluster.certify(&["ds-0", "ds-1", "ds-2", "ds-3", "ds-4", "ds-5"].map(|id| (Role::DataServer, id)));
    cluster.secure(Mode::Required);
    cluster.form().await;
    let client = cluster.any_client().await;
    let mut data = DataServers::new(cluster.servers(), 6);
    (0..6).for_each(|n| data.start_secured(n, &cluster, Mode::Required, &arguments(n)));
    data.alive(&client, 6).await;
    client.set_erasure_coding(scheme.parse().ok()).await.unwrap();
    (cluster, client, data)
}

/// Whether each block of a file is coded.
async fn forms(client: &Client, path: &str) -> Vec<bool> {
    let blocks = client.locate(path).await.unwrap().blocks;
    blocks.iter().map(|block| block.shards.is_some()).collect()
}

/// Puts ten blocks and a rest. After the allocation and `before` blocks, `fault` happens. Returns the content.
async fn put_across(client: &Client, before: usize, fault: impl FnOnce()) -> Vec<u8> {
    let options = TransferOptions {
        pause: Duration::from_millis(10),
        read_back: true,
        ..TransferOptions::default()
    };
    let files = Files::new(client.clone(), options);
    let bytes = content(7, 10 * BLOCK + 999);
    let mut fault = Some(fault);
    let begun = files.begin("/f", bytes.len() as u64).await.unwrap();
    let pieces = futures::stream::iter(bytes.chunks(BLOCK).enumerate()).map(|(index, piece)| {
        fault
            .take_if(|_| index == before)
            .into_iter()
            .for_each(|fault| fault());
        Ok::<_, TransferError>(Bytes::copy_from_slice(piece))
    });
    let written = files.write_stream(begun, pieces).await.unwrap();
    assert_eq!(
        written.md5(),
        String::from_iter(Md5::digest(&bytes).iter().map(|byte| format!("{byte:02x}")))
    );
    files
        .finish("/f", &written, AttributeChange::default(), None)
        .await
        .unwrap();
    assert!(whole(client, "/f").await == bytes);
    bytes
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_store_shards_and_no_replica_and_a_missing_shard_is_made_later() {
    let _turn = shared_turn();
    let (cluster, client, mut data) = site("4+2").await;
    let mut file = PatchedFile::put(&client, "/g", 2 * BLOCK).await;
    file.write(&[(BLOCK, BLOCK)]).await;
    assert_eq!(forms(&client, "/g").await, [true, true]);
    assert!(
        data.replicas()
            .keys()
            .all(|number| BlockId(*number).shard().is_some())
    );
    assert!(whole(&client, "/g").await == file.bytes);
    PatchedFile::put(&client, "/small", 100_000).await;
    assert_eq!(forms(&client, "/small").await, [false]);

    let bytes = put_across(&client, 0, || data.kill(0)).await;
    assert_eq!(forms(&client, "/f").await, [true; 11]);
    data.start_secured(0, &cluster, Mode::Required, &[]);
    data.alive(&client, 6).await;
    let blocks = Vec::from_iter(
        client
            .locate("/f")
            .await
            .unwrap()
            .blocks
            .iter()
            .map(|block| block.id),
    );
    until("it has a shard of each block", PATIENCE, async || {
        let held = data
            .blocks(0)
            .into_keys()
            .filter(|number| blocks.contains(&BlockId(*number).whole().0));
        (held.count() == blocks.len()).then_some(())
    })
    .await;
    (1..3).for_each(|n| data.kill(n));
    assert!(whole(&client, "/f").await == bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_get_replicas_when_too_few_data_servers_take_shards() {
    let _turn = shared_turn();
    let (_cluster, client, mut data) = site("4+2").await;
    put_across(&client, 6, || (0..2).for_each(|n| data.kill(n))).await;
    let forms = forms(&client, "/f").await;
    assert!(
        forms[0] && forms[6..].iter().all(|is_coded| !is_coded),
        "{forms:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_block_whose_data_servers_are_dead_is_placed_anew() {
    let _turn = shared_turn();
    let (_cluster, client, mut data) = site("off").await;
    // The allocation names all six, so some of its blocks have two of these three.
    put_across(&client, 0, || (0..3).for_each(|n| data.kill(n))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_does_not_wait_for_a_paused_data_server_while_others_are_dead() {
    let _turn = shared_turn();
    let (_cluster, client, mut data) = site("off").await;
    let paused = Pid::from_raw(data.process(2) as i32).unwrap();
    let began = Instant::now();
    put_across(&client, 0, || {
        (0..2).for_each(|n| data.kill(n));
        kill_process(paused, Signal::STOP).unwrap();
    })
    .await;
    assert!(
        began.elapsed() < 2 * TransferOptions::default().stall,
        "{:?}",
        began.elapsed()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_outlives_two_data_servers_that_die_with_the_leader() {
    let _turn = shared_turn();
    for scheme in ["off", "4+2"] {
        let (mut cluster, client, mut data) = site_with(3, "{ block_size: 1500000 }", scheme).await;
        let leader = cluster.leader().await;
        put_across(&client, 3, || {
            cluster.kill(leader);
            (0..2).for_each(|n| data.kill(n));
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_acknowledged_file_survives_the_loss_of_a_zone_also_if_a_shard_was_not_stored() {
    let _turn = shared_turn();
    let zones = |n| vec!["--zone", ["a", "b", "c"][n / 2]];
    let (_cluster, client, mut data) = site_of(1, NO_CONVERSION, "4+2", zones).await;
    let bytes = put_across(&client, 0, || data.kill(5)).await;
    (0..2).for_each(|n| data.kill(n));
    assert!(whole(&client, "/f").await == bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_data_servers_get_shards_all_the_same() {
    let _turn = shared_turn();
    let (_cluster, client, _data) = site_of(1, NO_CONVERSION, "4+2", |_| vec!["--max-writes", "2"]).await;
    put_across(&client, 0, || ()).await;
    assert_eq!(forms(&client, "/f").await, [true; 11]);
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_that_are_placed_anew_count_once_for_a_quota() {
    let _turn = shared_turn();
    let (cluster, client, mut data) = site("4+2").await;
    let admin = cluster.security_dir("admin");
    let quota = [
        "--security-dir",
        admin.to_str().unwrap(),
        "quota",
        "/",
        "--bytes",
        "15001000",
    ];
    done(&cluster.servers(), &quota);
    put_across(&client, 9, || (0..2).for_each(|n| data.kill(n))).await;
    assert!(forms(&client, "/f").await.contains(&false));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conversion_reads_each_block_once() {
    const BLOCKS: usize = 8;
    // On an overloaded machine, the DataServers read some blocks again.
    let _turn = turn();
    let scheduler = "{ block_size: 1500000, erasure_delay: 0s, fsck_interval: 1s, gc_interval: 1s }";
    let (_cluster, client, data) = site_with(1, scheduler, "off").await;
    let file = PatchedFile::put(&client, "/f", BLOCKS * BLOCK).await;
    // The kernel counts the reads of files here, and not those of sockets.
    let read = || {
        let counts =
            (0..6).map(|n| std::fs::read_to_string(format!("/proc/{}/io", data.process(n))).unwrap());
        let counts = counts.map(|count| count.split_whitespace().nth(1).unwrap().parse::<usize>().unwrap());
        counts.sum::<usize>()
    };
    let before = read();
    client.set_erasure_coding("4+2".parse().ok()).await.unwrap();
    until("all blocks are coded", PATIENCE, async || {
        (forms(&client, "/f").await == [true; BLOCKS]).then_some(())
    })
    .await;
    let times = (read() - before) as f64 / file.bytes.len() as f64;
    assert!((1.0..2.0).contains(&times), "{times}");
    assert!(whole(&client, "/f").await == file.bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ticket_for_shards_stores_only_its_shard_on_each_data_server() {
    let _turn = shared_turn();
    let (_cluster, client, _data) = site("2+1").await;
    let allocate = Operation::Allocate(Allocate {
        target: Some("/f".into()),
        size: 1_000_000,
        wishes: Some(Wishes {
            takes_shards: true,
            ..Wishes::default()
        }),
        ..Allocate::default()
    });
    let Ok(Outcome::Allocated(mut allocated)) = client.change(allocate).await else {
        panic!("nothing is allocated")
    };
    let block = allocated.blocks.remove(0);
    let scheme = "2+1".parse::<Scheme>().unwrap();
    let writes = DirectWrites::new(client.options().tls.clone());
    let addr = &block.shards.as_ref().unwrap().locations[0];
    let ticket = client.renew_ticket(&block).await.unwrap().ticket;
    let write = async |number: BlockId, length: u64| {
        let data = Bytes::from(vec![1; length as usize]);
        let metadata = WriteBlockMetadata {
            block_id: number.0,
            length: Some(length),
            crc32c: Some(crc32c::crc32c(&data)),
            ticket: ticket.clone(),
            replica_locations: Vec::new(),
        };
        let connection = writes.connect(addr).await.unwrap().unwrap();
        let sent = connection
            .send(&metadata, futures::stream::iter([Ok(data)]), &Movement::default())
            .await;
        sent.map(drop).map_err(|status| status.code())
    };
    let id = BlockId(block.id);
    let size = scheme.shard_bytes(1_000_000);
    for (number, length) in [
        (id, size),
        (scheme.shard(id, 1), size),
        (scheme.shard(id, 0), size + 1),
    ] {
        assert_eq!(write(number, length).await, Err(Code::PermissionDenied));
    }
    assert_eq!(write(scheme.shard(id, 0), size).await, Ok(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_asks_a_second_source_when_one_block_hangs() {
    let _turn = shared_turn();
    let (_cluster, client, data) = site("2+1").await;
    let coded = PatchedFile::put(&client, "/coded", BLOCK).await;
    client.set_erasure_coding(None).await.unwrap();
    let replicated = PatchedFile::put(&client, "/replicated", BLOCK).await;
    for (path, file) in [("/coded", coded), ("/replicated", replicated)] {
        // To open a FIFO hangs, while the DataServer goes on answering its health checks.
        let block = client.locate(path).await.unwrap().blocks.remove(0);
        let hanging = block.shards.map_or(block.locations[..2].to_vec(), |shards| {
            shards.locations[..1].to_vec()
        });
        for addr in hanging {
            let mut stored = data.blocks(data.at(&addr)).into_iter();
            let (_, place) = stored
                .find(|(number, _)| BlockId(*number).whole().0 == block.id)
                .unwrap();
            std::fs::remove_file(&place).unwrap();
            mknodat(CWD, &place, FileType::Fifo, rustix::fs::Mode::RUSR, 0).unwrap();
        }
        let began = Instant::now();
        assert!(whole(&client, path).await == file.bytes);
        assert!(
            began.elapsed() < TransferOptions::default().stall,
            "{path}: {:?}",
            began.elapsed()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_stall_affects_only_the_blocks_of_its_time() {
    const BLOCKS: usize = 40;
    let _turn = shared_turn();
    let (_cluster, client, data) = site("4+2").await;
    let signal = |signal| {
        (0..2).for_each(|n| kill_process(Pid::from_raw(data.process(n) as i32).unwrap(), signal).unwrap())
    };
    let files = Files::new(client.clone(), TransferOptions::default());
    let bytes = content(7, BLOCKS * BLOCK);
    let begun = files.begin("/f", bytes.len() as u64).await.unwrap();
    // The source gives four blocks a second, so the upload lasts well beyond the stall.
    let paced = futures::stream::iter(bytes.chunks(BLOCK)).then(async |piece| {
        tokio::time::sleep(Duration::from_millis(250)).await;
        Ok::<_, TransferError>(Bytes::copy_from_slice(piece))
    });
    signal(Signal::STOP);
    let (written, ()) = tokio::join!(files.write_stream(begun, Box::pin(paced)), async {
        tokio::time::sleep(Duration::from_secs(4)).await;
        signal(Signal::CONT);
    });
    files
        .finish("/f", &written.unwrap(), AttributeChange::default(), None)
        .await
        .unwrap();
    let forms = forms(&client, "/f").await;
    assert_eq!(forms[BLOCKS - 10..], [true; 10], "{forms:?}");
    assert!(whole(&client, "/f").await == bytes);
}
