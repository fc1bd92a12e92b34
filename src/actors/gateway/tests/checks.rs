//! CheckFiles: every state of a file, and every file on exactly one page.

use std::collections::BTreeSet;

use minfs_proto::admin::{
    BlockProblem, CheckFilesRequest, CheckFilesResponse, CheckStopRequest, FileCounts, FileProblem, FileState,
};
use minfs_proto::ids::InodeId;
use minfs_state::storage::testing::plan_of;

use super::*;
use crate::testing::{allocate, finalize, mkdir};

impl Rig {
    async fn check(&self, path: &str, after: &str, max_problems: u32) -> Result<CheckFilesResponse, Status> {
        let request = CheckFilesRequest {
            with_history: false,
            path: path.into(),
            after: after.into(),
            max_problems,
            describe_all: false,
        };
        Ok(self.admin().check_files(request).await?.into_inner())
    }

    /// Everything below `path`, page by page.
    async fn check_all(&self, path: &str, max_problems: u32) -> Vec<CheckFilesResponse> {
        let mut pages = vec![self.check(path, "", max_problems).await.unwrap()];
        while let Some(after) = pages
            .last()
            .map(|page| page.next.clone())
            .filter(|next| !next.is_empty())
        {
            pages.push(self.check(path, &after, max_problems).await.unwrap());
            assert!(pages.len() < 1000, "it never ends");
        }
        pages
    }
}

/// A file of one block, in one go.
fn written(file: &str, inode: u64) -> [Op; 2] {
    let plan = plan_of(BLOCK, 3, &[1, 2, 3]);
    [allocate(file, 4, Some(plan)), finalize(file, InodeId(inode), 4)]
}

#[actix::test]
async fn every_state_of_a_file_is_reported() {
    let rig = Rig::with_data_servers(4).await;
    rig.mkdir("/d").await;
    for name in [
        "/d/corrupt",
        "/d/healthy",
        "/d/missing",
        "/d/moved",
        "/d/over",
        "/d/under",
    ] {
        rig.write(name, 4).await; // blocks 1 to 6, on ds-1,2,3
    }
    rig.blocks("/d/open", 8).await.unwrap();
    rig.create("/d/empty", 2).await.unwrap();
    let reports = vec![
        report(1, &[1, 2, 4, 5, 6]),
        report(2, &[1, 2, 5]),
        DataServerReport {
            corrupt: [1, 3].into(),
            ..report(3, &[2, 4, 5])
        },
        report(4, &[1, 4, 5]),
        DataServerReport {
            alive: false,
            ..report(5, &[3, 6])
        },
    ];
    rig.with(move |neighbour, _| {
        let moved = crate::testing::move_replica(4, 2, 4);
        neighbour.apply_ops(vec![moved]);
        neighbour.reports = reports;
    })
    .await;

    let answer = rig.check("", "", 100).await.unwrap();
    assert_eq!(answer.next, "");
    let counts = FileCounts {
        disputed_blocks: 0,
        files: 8,
        healthy: 3,
        under_replicated: 2, // readers do not find the fourth replica of `corrupt`
        missing: 1,
        over_replicated: 1,
        being_written: 1,
        corrupt: 2,
        blocks: 6,
        bytes: 24,
        unreported: 0,
        unsealed_blocks: 6,
    };
    assert_eq!(answer.counts, Some(counts));
    let at = |servers: &[u32]| servers.iter().map(|n| format!("ds-{n}:8000")).collect();
    let problem = |name: &str, inode, state: FileState, block| FileProblem {
        scheme: String::new(),
        path: format!("/d/{name}"),
        inode,
        size: 4,
        expected_replicas: 3,
        state: state.into(),
        blocks: vec![block],
        bad_blocks: 1,
        kept: None,
    };
    let block = |block_id, live: &[u32], missing: &[u32], corrupt: &[u32], surplus: &[u32]| BlockProblem {
        is_disputed: false,
        block_id,
        index: 0,
        live: at(live),
        missing: at(missing),
        corrupt: at(corrupt),
        surplus: at(surplus),
    };
    let first = rig.blocks("/d/corrupt", 0).await.unwrap().inode;
    let expected = [
        problem(
            "corrupt",
            first,
            FileState::FileUnderReplicated,
            block(1, &[1, 2, 4], &[3], &[3], &[4]),
        ),
        problem(
            "missing",
            first + 2,
            FileState::FileMissing,
            block(3, &[], &[1, 2, 3], &[3], &[]),
        ),
        problem(
            "under",
            first + 5,
            FileState::FileUnderReplicated,
            block(6, &[1], &[2, 3], &[], &[]),
        ),
    ];
    assert_eq!(answer.problems, expected);

    let fewer = rig.check("/d", "", 1).await.unwrap();
    assert_eq!(
        (fewer.counts, &fewer.problems[..]),
        (Some(counts), &expected[..1])
    );
    let one = rig.check("/d/x/../under", "", 9).await.unwrap();
    assert_eq!(
        (one.counts.unwrap().files, &one.problems[..]),
        (1, &expected[2..])
    );
    let rest = rig.check("/d", "/d/over", 9).await.unwrap();
    assert_eq!(
        (rest.counts.unwrap().files, &rest.problems[..]),
        (1, &expected[2..])
    );
    let reads = rig.with(|neighbour, _| neighbour.reads.len()).await;
    assert!(reads >= 4, "a leader makes sure that it is one");
}

#[actix::test]
async fn all_bad_blocks_are_counted_and_the_first_ones_described() {
    let rig = Rig::with_data_servers(3).await;
    rig.write("/f", 80).await;
    rig.with(|neighbour, _| {
        neighbour.reports = vec![report(1, &[1, 2, 7]), report(2, &[1, 7]), report(3, &[1, 7])];
    })
    .await;
    let answer = rig.check("/", "", 9).await.unwrap();
    let [file] = &answer.problems[..] else {
        panic!("{answer:?}")
    };
    assert_eq!(
        (file.bad_blocks, file.blocks.len(), file.state()),
        (18, 16, FileState::FileMissing)
    );
    let described: Vec<_> = file
        .blocks
        .iter()
        .map(|block| (block.block_id, block.index))
        .collect();
    let expected = (2..=6).chain(8..=18).map(|block| (block, block - 1));
    assert_eq!(described, expected.collect::<Vec<_>>());
    assert_eq!(answer.counts.unwrap().blocks, 20);
}

#[actix::test]
async fn every_file_is_in_exactly_one_page() {
    // A page also ends at half of the timeout, which would make its size depend on the machine's load.
    let rig = Rig::leading_with(|settings| settings.request_timeout = Duration::from_hours(1)).await;
    rig.data_servers(3).await;
    let files: BTreeSet<String> = (0..6_000)
        .map(|n: u32| {
            let deep = "/deep".repeat(n as usize % 40);
            match n % 4 {
                0 => format!("/a{deep}/{n}"),
                1 => format!("/a-b/{n}"),
                2 => format!("/a/b/{n}"),
                _ => format!("/a!{n}"),
            }
        })
        .collect();
    let mut directories = BTreeSet::new();
    for file in &files {
        let cuts = file.match_indices('/').skip(1);
        directories.extend(cuts.map(|(at, _)| file[..at].to_owned()));
    }
    let mut ops: Vec<Op> = directories.iter().map(|directory| mkdir(directory)).collect();
    for (file, inode) in files.iter().zip(2 + directories.len() as u64..) {
        ops.extend(written(file, inode));
    }
    rig.with(move |neighbour, _| {
        for answer in neighbour.apply_ops(ops) {
            answer.unwrap();
        }
        neighbour.reports = (1..=3).map(|n| report(n, &[])).collect();
    })
    .await;

    // No DataServer has any block, so every page reports the blocks of its files as missing.
    let pages = rig.check_all("", u32::MAX).await;
    assert!(pages.len() > 1);
    let mut seen = Vec::new();
    for page in &pages {
        let named = page.problems.iter().map(|problem| problem.path.clone());
        seen.extend(named);
        assert_eq!(page.counts.unwrap().files, page.problems.len() as u64);
        assert!(page.problems.len() <= 5_000);
        assert!(prost::Message::encoded_len(page) < 2 << 20, "clients take 4 MiB");
        if !page.next.is_empty() {
            assert_eq!(Some(&page.next), seen.last());
        }
    }
    assert_eq!(seen.len(), files.len());
    assert_eq!(seen.into_iter().collect::<BTreeSet<_>>(), files);

    let pages = rig.check_all("/", 0).await;
    let counted: u64 = pages.iter().map(|page| page.counts.unwrap().missing).sum();
    assert_eq!(counted, files.len() as u64);
    assert_eq!(pages[0].counts.unwrap().files, 5_000);
    let below: u64 = rig
        .check_all("/a-b", 0)
        .await
        .iter()
        .map(|page| page.counts.unwrap().files)
        .sum();
    assert_eq!(below, 1_500);
}

#[actix::test]
async fn wrong_requests_are_refused() {
    let rig = Rig::leading().await;
    rig.mkdir("/d").await;
    rig.create("/f", 2).await.unwrap();
    for (path, after, code, message) in [
        ("/no", "", Code::NotFound, "not found: /no"),
        ("d", "", Code::InvalidArgument, "path is not absolute: d"),
        ("/d", "e", Code::InvalidArgument, "path is not absolute: e"),
        ("/d", "/f", Code::InvalidArgument, "not below /d: /f"),
        ("/d", "/d-e", Code::InvalidArgument, "not below /d: /d-e"),
    ] {
        let refused = refused(rig.check(path, after, 1).await);
        assert_eq!(refused, (code, message.to_owned()));
    }
    assert_eq!(rig.check("/f", "", 1).await.unwrap().counts.unwrap().files, 1);
    assert_eq!(rig.check("/f", "/f", 1).await.unwrap().counts.unwrap().files, 0);
    assert_eq!(rig.check("/d", "/d/gone", 1).await.unwrap().next, "");
}

#[actix::test]
async fn only_the_leader_checks_files() {
    let rig = Rig::start("meta-1", |_| {}).await;
    let unknown = (Code::Unavailable, "not the leader".to_owned(), None);
    assert_eq!(refusal(rig.check("", "", 1).await), unknown);
    let other = leader("meta-9", "localhost:9099");
    rig.tell(news(2, Role::Follower, Some(other))).await;
    let named = redirection();
    assert_eq!(refusal(rig.check("", "", 1).await), named);
    assert!(rig.with(|neighbour, _| neighbour.reads.is_empty()).await);

    let rig = Rig::leading().await;
    rig.with(|neighbour, _| neighbour.on_read = Script::Answer(Err(ReadError::NoLeader(None))))
        .await;
    assert_eq!(refused(rig.check("", "", 1).await).0, Code::Unavailable);
}

#[actix::test]
async fn a_new_leader_does_not_check_files_before_it_has_all_reports() {
    let rig = Rig::with_data_servers(3).await;
    rig.write("/f", 4).await;
    rig.with(|neighbour, _| neighbour.complete = false).await;
    let status = rig.check("/", "", 10).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);
    assert!(status.message().contains("waits for the reports"), "{status}");

    rig.with(|neighbour, _| neighbour.complete = true).await;
    let page = rig.check("/", "", 10).await.unwrap();
    assert_eq!(page.counts.unwrap().unreported, 1);
}

#[actix::test]
async fn a_new_file_is_not_missing_before_its_data_servers_have_reported() {
    let rig = Rig::with_data_servers(3).await;
    rig.write("/f", 4).await;
    let reported = |reported_ms, blocks: &'static [u64]| {
        let before = move |n| DataServerReport {
            reported_ms: Some(reported_ms),
            ..report(n, blocks)
        };
        (1..=3).map(before).collect::<Vec<_>>()
    };
    for (reports, unreported, missing) in [
        (reported(1, &[]), 1, 0),
        (reported(i64::MAX, &[]), 0, 1),
        (reported(1, &[1]), 0, 0),
    ] {
        rig.with(move |neighbour, _| neighbour.reports = reports).await;
        let page = rig.check("/", "", 10).await.unwrap();
        let counts = page.counts.unwrap();
        assert_eq!((counts.unreported, counts.missing), (unreported, missing));
        assert_eq!(counts.healthy, 1 - unreported - missing);
        assert_eq!(page.problems.len() as u64, missing);
    }
}

#[actix::test]
async fn a_stop_waits_for_open_writes_that_have_no_other_data_server() {
    let rig = Rig::with_data_servers(6).await;
    rig.blocks("/open", 4).await.unwrap(); // on ds-1,2,3
    let reports = Vec::from_iter((1..=6).map(|n| report(n, if n <= 3 { &[1] } else { &[] })));
    rig.with(move |neighbour, _| neighbour.reports = reports).await;
    let why = "1 blocks that are being written could not be read: wait until their writes end";
    for (node, problems) in [("ds-1,ds-2", &[][..]), ("ds-1,ds-2,ds-3", &[why])] {
        let node = node.to_owned();
        let from = 0;
        let answer = rig.admin().check_stop(CheckStopRequest { node, from }).await;
        assert_eq!(answer.unwrap().into_inner().problems, problems);
    }
}
