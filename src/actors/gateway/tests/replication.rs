//! GetReplicationInfo: compares the records with the reports.

use super::*;
use crate::testing::create;

async fn rig() -> Rig {
    let rig = Rig::with_data_servers(4).await;
    rig.mkdir("/d").await;
    rig.mkdir("/d/e").await;
    rig.write("/d/e/two", 8).await; // blocks 1, 2 on ds-1,2,3 and ds-2,3,4
    rig.write("/d/one", 4).await; // block 3 on ds-1,2,3
    rig.create("/empty", 2).await.unwrap();
    rig
}

async fn reported(rig: &Rig, reports: Vec<DataServerReport>) {
    rig.with(move |neighbour, _| neighbour.reports = reports).await;
}

#[actix::test]
async fn under_and_over_replicated_files_are_reported() {
    let rig = rig().await;
    let all = vec![
        report(1, &[1, 3]),
        report(2, &[1, 2, 3]),
        report(3, &[1, 2, 3]),
        report(4, &[2]),
    ];
    reported(&rig, all.clone()).await;

    let answer = rig.replication("/d//e/../e/two").await.unwrap();
    assert_eq!((answer.total_files, answer.healthy_files), (1, 1));
    let [file] = &answer.files[..] else {
        panic!("{answer:?}")
    };
    assert_eq!(
        (file.path.as_str(), file.size, file.status.as_str()),
        ("/d/e/two", 8, "healthy")
    );
    assert_eq!((file.expected_replicas, file.actual_replicas), (3, 3));
    assert_eq!(file.inode, rig.blocks("/d/e/two", 0).await.unwrap().inode);
    assert_eq!(file.blocks[1].block_id, 2);
    assert_eq!(file.blocks[1].replica_count, 3);
    assert_eq!(file.blocks[1].locations, ["ds-2:8000", "ds-3:8000", "ds-4:8000"]);
    assert_eq!(
        file.blocks[1].expected_locations,
        ["ds-2:8000", "ds-3:8000", "ds-4:8000"]
    );

    // One replica of block 2 is on another DataServer than recorded, and another DataServer is dead.
    let mut fewer = all.clone();
    fewer[3] = report(4, &[]);
    fewer[0].alive = false;
    reported(&rig, fewer).await;
    let answer = rig.replication("/d/e/two").await.unwrap();
    let file = &answer.files[0];
    assert_eq!(file.status, "under_replicated");
    assert_eq!(file.actual_replicas, 2);
    assert_eq!(file.blocks[0].locations, ["ds-2:8000", "ds-3:8000"]);
    assert_eq!(file.blocks[0].expected_locations.len(), 3);
    assert_eq!(answer.under_replicated_files, 1);

    let mut more = all;
    more[3] = report(4, &[1, 2]);
    reported(&rig, more).await;
    let answer = rig.replication("/d/e/two").await.unwrap();
    let file = &answer.files[0];
    assert_eq!(file.status, "over_replicated");
    assert_eq!(file.actual_replicas, 3);
    assert_eq!(file.blocks[0].replica_count, 4);
    assert_eq!(answer.over_replicated_files, 1);
    for location in file.blocks.iter().flat_map(|block| &block.locations) {
        assert_eq!(location.matches(':').count(), 1);
    }
}

#[actix::test]
async fn the_empty_path_means_every_file() {
    let rig = rig().await;
    let reports = [(1, &[3][..]), (2, &[3]), (3, &[3]), (4, &[])];
    reported(&rig, reports.map(|(n, blocks)| report(n, blocks)).into()).await;
    let paths = |answer: &GetReplicationInfoResponse| {
        answer
            .files
            .iter()
            .map(|file| file.path.clone())
            .collect::<Vec<_>>()
    };
    let answer = rig.replication("").await.unwrap();
    assert_eq!(paths(&answer), ["/d/e/two", "/d/one", "/empty"]);
    assert_eq!(
        (
            answer.total_files,
            answer.healthy_files,
            answer.under_replicated_files
        ),
        (3, 2, 1)
    );
    let empty = &answer.files[2];
    assert_eq!((empty.status.as_str(), empty.blocks.len()), ("healthy", 0));
    for directory in ["/", "/d/e"] {
        let (code, message) = refused(rig.replication(directory).await);
        assert_eq!(
            (code, message),
            (Code::FailedPrecondition, format!("not a file: {directory}"))
        );
    }
    assert_eq!(
        rig.replication("/d/one").await.unwrap().files[0].status,
        "healthy"
    );
}

#[actix::test]
async fn damaged_replicas_do_not_count() {
    let rig = rig().await;
    let mut third = report(3, &[]);
    third.corrupt = [3].into();
    reported(&rig, vec![report(1, &[3]), report(2, &[3]), third]).await;
    let answer = rig.replication("/d/one").await.unwrap();
    let file = &answer.files[0];
    assert_eq!(file.status, "under_replicated");
    assert_eq!(file.actual_replicas, 2);
    assert_eq!(file.blocks[0].locations, ["ds-1:8000", "ds-2:8000"]);
    assert_eq!(
        file.blocks[0].expected_locations,
        ["ds-1:8000", "ds-2:8000", "ds-3:8000"]
    );
}

#[actix::test]
async fn the_response_describes_as_many_files_as_old_clients_accept() {
    let rig = Rig::leading().await;
    let mut directory = String::new();
    for _ in 0..15 {
        directory += &format!("/{}", "d".repeat(250));
        rig.mkdir(&directory).await;
    }
    let files = (0..1_200).map(|n| create(&format!("{directory}/{n}"))).collect();
    rig.with(|neighbour, _| drop(neighbour.apply_ops(files))).await;
    // This client has the default limit of gRPC.
    let answer = rig.replication("").await.unwrap();
    assert_eq!((answer.total_files, answer.healthy_files), (1_200, 1_200));
    assert!(
        (1_000..1_200).contains(&answer.files.len()),
        "{}",
        answer.files.len()
    );
}

#[actix::test]
async fn blocks_that_are_not_finalized_are_left_out() {
    let rig = Rig::with_data_servers(4).await;
    let blocks = rig.blocks("/new", 8).await.unwrap();
    let first = blocks.block_locations[0].block_id;
    reported(&rig, vec![report(1, &[first])]).await;
    let answer = rig.replication("/new").await.unwrap();
    assert_eq!((answer.healthy_files, answer.under_replicated_files), (1, 0));
    assert_eq!(answer.files[0].blocks, []);
    rig.finalize("/new", blocks.inode, 8).await.unwrap();
    // From now on replicas count. A replica is missing when all DataServers have reported.
    for (servers, status) in [(1, "healthy"), (4, "under_replicated")] {
        reported(&rig, (1..=servers).map(|n| report(n, &[first])).collect()).await;
        let file = &rig.replication("/new").await.unwrap().files[0];
        assert_eq!(
            (file.status.as_str(), file.expected_replicas, file.actual_replicas),
            (status, 3, 0)
        );
    }
}

#[actix::test]
async fn a_reported_replica_comes_first() {
    let rig = rig().await;
    let mut dead = report(1, &[3]);
    dead.alive = false;
    reported(&rig, vec![dead, report(2, &[]), report(3, &[3]), report(4, &[])]).await;
    for size in [0, 4] {
        let found = rig.blocks("/d/one", size).await.unwrap();
        let locations = &found.block_locations[0].locations;
        assert_eq!(locations, &["ds-3:8000", "ds-1:8000", "ds-2:8000"]);
    }
}
