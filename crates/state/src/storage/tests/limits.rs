//! The limits of apply, at each limit and just past it: work, depth, sizes and shared totals. What an older format has stored
//! beyond a limit stays readable, and can be deleted.

use minfs_proto::errors::refusals;
use minfs_proto::limits::{MAX_ALLOCATED_BLOCKS, MAX_DEPTH, MAX_PIECES};

use super::*;
use crate::domain::apply::requests::MAX_REQUESTS;
use crate::domain::command::Refusal;
use crate::domain::formats::WITH_LIMITS;
use crate::domain::history::expiry::is_due;

pub fn raise(storage: &mut Storage, format: u32) {
    apply_op(storage, UpkeepOp::RaiseFormat { format }.into()).unwrap();
}

fn with_format(dir: &Path, format: u32) -> Storage {
    let mut storage = with_servers(dir);
    raise(&mut storage, format);
    storage
}

fn each(atomic: bool, ops: impl IntoIterator<Item = Op>) -> Op {
    let ops = ops.into_iter().flat_map(|op| op.client_ops().to_vec()).collect();
    Op::Group(Group { ops, atomic })
}

/// Writes a file whose blocks have `block_size` bytes.
pub fn write(storage: &mut Storage, raw: &str, size: u64, block_size: u64) -> Applied {
    let (inode, first) = allocated(Ok(apply_op(storage, stage(raw, size, block_size, &[1, 2]))?));
    apply_op(storage, finalize_staged(raw, inode, size, first))
}

/// Makes `/f` of so many runs.
fn write_runs(storage: &mut Storage, runs: u64) {
    write(storage, "/f", runs, 1).unwrap();
    // Whoever takes single blocks of a file splits its run.
    for start in (0..runs).step_by(2000) {
        let block = |index| Part::File {
            file: target("/f"),
            at: Stamp::PRESENT,
            blocks: index..index + 1,
        };
        let mut op = join("/splits", &[]);
        if let Op::Client(ClientOp::Compose { parts, .. }) = &mut op {
            *parts = (start..runs.min(start + 2000)).step_by(2).map(block).collect();
        }
        apply_op(storage, op).unwrap();
        apply_op(storage, forever("/splits")).unwrap();
    }
}

fn forever(raw: &str) -> Op {
    let target = target(raw);
    let recursive = true;
    Op::Client(ClientOp::DeleteForever { target, recursive })
}

/// Lets all past expire. Returns the number of commands.
pub fn reclaim_all(storage: &mut Storage, horizon: Stamp) -> usize {
    let mut commands = 0;
    while storage.read(|view| is_due(view, horizon)) {
        apply_op(storage, reclaim(512, horizon)).unwrap();
        commands += 1;
    }
    commands
}

/// Makes `/NAME` with so many levels, itself included. Returns the inode of the lowest.
fn chain(storage: &mut Storage, name: &str, levels: u64) -> u64 {
    let top = format!("/{name}");
    let new = "/new";
    let Ok(Outcome::Created { inode }) = apply_op(storage, mkdir(&top)) else {
        panic!("{top} is not created");
    };
    let deeper = [
        mkdir(new),
        rename(&top, "/new/d", Replace::No),
        rename(new, &top, Replace::No),
    ];
    let rounds: Vec<_> = (1..levels).map(|_| each(true, deeper.clone())).collect();
    for some in rounds.chunks(300) {
        apply_op(storage, each(true, some.to_vec())).unwrap();
    }
    inode.0
}

fn mkdir_in(directory: u64, name: &str) -> Op {
    create_at(below(directory, name), NewKind::Directory)
}

#[track_caller]
fn assert_too_deep(storage: &mut Storage, op: Op) {
    let before = dump(storage);
    let refusal = apply_op(storage, op).unwrap_err();
    assert!(
        refusal.message.starts_with("a tree can have at most 2048 levels"),
        "{refusal}"
    );
    assert_eq!(differences(&before, &dump(storage)), [("meta", 1)].into());
}

#[test]
fn no_change_makes_a_tree_deeper_than_the_limit() {
    let (_dir, mut storage) = temporary(|dir| with_format(dir, WITH_LIMITS));
    let bottom = chain(&mut storage, "a", MAX_DEPTH);
    let setup = [
        mkdir("/b"),
        mkdir("/b/x"),
        mkdir("/gone"),
        remove("/gone", false),
        touch("/file"),
    ];
    apply_op(&mut storage, each(true, setup)).unwrap();
    let to_bottom = |mut op: Op| {
        if let Op::Client(
            ClientOp::Rename { to, .. } | ClientOp::Copy { to, .. } | ClientOp::Restore { to, .. },
        ) = &mut op
        {
            *to = below(bottom, "/x");
        }
        op
    };
    let deeper = [
        mkdir_in(bottom, "/x"),
        rename("/a", "/b/a", Replace::No),
        rename("/b/x", "/a", Replace::Exchange),
        to_bottom(rename("/b", "/", Replace::No)),
        to_bottom(copy("/b", Stamp::PRESENT, "/")),
        to_bottom(restore("/gone", "/")),
        Op::Client(ClientOp::DeleteObject {
            bucket: InodeId(bottom).into(),
            key: "x/y".to_owned(),
            condition: Condition::Any,
            imported: Vec::new(),
        }),
    ];
    for op in deeper {
        assert_too_deep(&mut storage, op);
    }
    apply_op(&mut storage, to_bottom(rename("/file", "/", Replace::No))).unwrap();
    let target = below(bottom, "/x");
    assert_too_deep(&mut storage, ClientOp::MoveInside { target }.into());

    // What was deleted does not count any more, although the recorded height stays.
    let target = InodeId(bottom).into();
    let recursive = true;
    apply_op(&mut storage, ClientOp::Delete { target, recursive }.into()).unwrap();
    apply_op(
        &mut storage,
        each(true, [touch("/a/1"), touch("/a/2"), touch("/a/3")]),
    )
    .unwrap();
    assert_too_deep(&mut storage, rename("/a", "/b/x/a", Replace::No));
    apply_op(&mut storage, rename("/a", "/b/a", Replace::No)).unwrap();
}

#[test]
fn a_deeper_tree_of_an_older_format_is_read_renamed_and_deleted() {
    let (_dir, mut storage) = temporary(|dir| with_format(dir, WITH_LIMITS - 1));
    let bottom = chain(&mut storage, "a", MAX_DEPTH + 10);
    raise(&mut storage, WITH_LIMITS);
    let path = storage.read(|view| tree::path_of(view, InodeId(bottom)));
    assert_eq!(path.matches('/').count() as u64, MAX_DEPTH + 10);
    assert_too_deep(&mut storage, mkdir_in(bottom, "/x"));
    apply_op(&mut storage, rename("/a", "/b", Replace::No)).unwrap();
    apply_op(&mut storage, remove("/b", true)).unwrap();
    reclaim_all(&mut storage, Stamp::PRESENT);
    assert_eq!(dump(&storage)["directories"].len(), 1);
}

/// Copies of `/f`. Each takes much work if the file has many runs.
fn copies(count: usize) -> Vec<Op> {
    (0..count)
        .map(|n| copy("/f", Stamp::PRESENT, &format!("/copy-{n}")))
        .collect()
}

#[test]
fn a_log_entry_takes_a_bounded_amount_of_work() {
    let (_dir, mut storage) = temporary(|dir| with_format(dir, WITH_LIMITS));
    write_runs(&mut storage, MAX_PIECES as u64);
    let too_much = refusals::too_much_work().message;
    let cases = vec![(
        each(true, copies(4)),
        RefusalKind::FailedPrecondition,
        too_much.as_str(),
    )];
    assert_refused(&mut storage, cases);
    assert_hashed(&storage);

    // Changes that are not atomic get as far as the work goes. A small command passes, and a large one waits.
    let large = with_id("large", 9000, copy("/f", Stamp::PRESENT, "/large"));
    let commands = [
        at(9000, each(false, copies(1000))),
        large.clone(),
        at(9000, put("/small", b"x", &[1, 2])),
    ];
    let answers = apply(&mut storage, &commands);
    std::assert_matches!(&answers[0], Ok(Outcome::Group(done)) if done.len() == 2 && done.iter().all(Result::is_ok));
    assert_eq!(answers[1], Ok(Outcome::Postponed));
    std::assert_matches!(answers[2], Ok(Outcome::Finalized { .. }), "{answers:?}");
    assert_eq!(paths(&storage), ["/copy-0", "/copy-1", "/f", "/small"]);
    std::assert_matches!(apply(&mut storage, &[large])[0], Ok(Outcome::Created { .. }));
    soundness::decoded(&dump(&storage)).assert_sound(&Default::default());
    assert_hashed(&storage);
}

#[test]
fn the_largest_requests_of_real_users_fit_into_one_command() {
    let (_dir, mut storage) = temporary(|dir| with_format(dir, WITH_LIMITS));
    // An upload of the most parts, in the place of another one.
    write_runs(&mut storage, MAX_PIECES as u64);
    for _ in 0..3 {
        apply_op(&mut storage, join("/object", &["/f"])).unwrap();
    }
    apply_op(&mut storage, rename("/object", "/renamed", Replace::No)).unwrap();
    let refusal = apply_op(&mut storage, join("/more", &["/f", "/f"])).unwrap_err();
    assert_eq!(refusal, refusals::too_many_pieces(MAX_PIECES, "/more").into());
    // The most operations, all or none, 20 levels down.
    chain(&mut storage, "a", 20);
    let files = (0..1000).map(|n| put(&format!("/a{}/{n}", "/d".repeat(19)), b"x", &[1, 2]));
    apply_op(&mut storage, each(true, files)).unwrap();
}

#[test]
fn a_file_that_repeats_a_piece_costs_no_more_than_the_piece() {
    let (_dir, mut storage) = temporary(|dir| with_format(dir, WITH_LIMITS));
    write(&mut storage, "/one", 5000, 1).unwrap();
    apply_op(&mut storage, join("/f", &["/one"; 1000])).unwrap();
    apply_op(&mut storage, each(true, copies(20))).unwrap();
    soundness::decoded(&dump(&storage)).assert_sound(&Default::default());
}

#[test]
fn a_file_of_too_many_runs_is_deleted_in_steps() {
    let (_dir, mut storage) = temporary(|dir| with_format(dir, WITH_LIMITS - 1));
    write_runs(&mut storage, 40_000);
    raise(&mut storage, WITH_LIMITS);
    let refusal = apply_op(&mut storage, copies(1).remove(0)).unwrap_err();
    assert_eq!(refusal, refusals::too_much_work().into());
    let answers = apply_op(&mut storage, each(false, [copies(1).remove(0), touch("/next")]));
    assert_eq!(answers, Ok(Outcome::Group(vec![Err(refusal)])));
    assert_eq!(apply_op(&mut storage, forever("/f")), Ok(Outcome::Deleted));
    assert!(reclaim_all(&mut storage, Stamp(0)) > 5);
    assert_eq!(
        (dump(&storage)["runs"].len(), garbage(&storage).len()),
        (0, 40_000)
    );
    assert_hashed(&storage);
}

#[test]
fn a_long_past_is_deleted_forever_in_steps() {
    let (_dir, mut storage) = temporary(|dir| with_format(dir, WITH_LIMITS));
    for _ in 0..12 {
        let ops = (0..500).flat_map(|_| [touch("/f"), remove("/f", false)]);
        apply_op(&mut storage, each(true, ops)).unwrap();
    }
    let refusal = apply_op(&mut storage, each(true, [forever("/f"), touch("/g")])).unwrap_err();
    assert_eq!(refusal, refusals::too_much_work().into());
    assert_eq!(apply_op(&mut storage, forever("/f")), Ok(Outcome::Unfinished));
    assert_eq!(apply_op(&mut storage, forever("/f")), Ok(Outcome::Deleted));
    assert_eq!(dump(&storage)["past"].len(), 0);
}

#[test]
fn a_composed_file_is_not_larger_than_the_largest_file() {
    let (_dir, mut storage) = temporary(|dir| with_format(dir, WITH_LIMITS));
    write(&mut storage, "/ten", 10, 4).unwrap();
    write(&mut storage, "/one", 1, 4).unwrap();
    apply_op(&mut storage, join("/old", &["/ten"; 4])).unwrap();
    let mut compose = |raw, sources: &[&str]| {
        let mut command = at(9000, join(raw, sources));
        command.max_file_size = Some(20);
        apply(&mut storage, &[command]).remove(0).map(drop)
    };
    let too_large = |size: u64, raw| Err(Refusal::from(refusals::beyond_largest_file(size, 20, raw)));
    assert_eq!(compose("/f", &["/ten", "/ten"]), Ok(()));
    assert_eq!(compose("/f", &["/f", "/one"]), too_large(21, "/f"));
    assert_eq!(compose("/old", &["/old", "/one"]), too_large(41, "/old"));
    assert_eq!(compose("/old", &["/ten"; 3]), Ok(()), "it may be cut");
}

#[test]
fn an_allocation_has_a_largest_number_of_blocks() {
    let (_dir, mut storage) = temporary(|dir| with_format(dir, WITH_LIMITS));
    for size in [MAX_ALLOCATED_BLOCKS, MAX_ALLOCATED_BLOCKS + 1] {
        let (_, first) = allocated(apply_op(&mut storage, stage("/f", size, 1, &[1, 2])));
        assert_eq!(run_at(&storage, first).unwrap().run.count, MAX_ALLOCATED_BLOCKS);
    }
}

#[test]
fn copies_do_not_bring_the_size_of_the_root_to_its_end() {
    let (_dir, mut storage) = temporary(|dir| with_format(dir, WITH_LIMITS));
    for shift in (40..=62).rev() {
        for name in ["a", "b"] {
            let _refused = write(&mut storage, &format!("/{name}{shift}"), 1 << shift, 1 << shift);
        }
    }
    let all = find(&storage, "/").unwrap().size;
    assert_eq!(all, (1 << 62) - (1 << 40));
    write(&mut storage, "/exact", (1 << 40) - 1, 1 << 40).unwrap();
    let refusal = write(&mut storage, "/more", (1 << 38) + 1, 1 << 40).unwrap_err();
    assert_eq!(refusal, refusals::too_many_bytes().into());
    write(&mut storage, "/of-another-user", 1 << 38, 1 << 40).unwrap();
}

#[test]
fn large_answers_count_as_several_requests() {
    let (_dir, mut storage) = temporary(|dir| with_format(dir, WITH_LIMITS));
    let missing = format!("/{}", "x".repeat(250));
    let large = each(false, vec![remove(&missing, false); 80]);
    apply(&mut storage, &[with_id("first", 9000, large.clone())]);
    assert_eq!(counters(&storage).next_request, 11);
    write_directly(&storage, |txn| {
        let next_request = MAX_REQUESTS - 11;
        txn.put_counters(Counters {
            next_request,
            ..txn.counters()?
        })
    });
    let remembers_first = |storage: &Storage| storage.read(|view| view.request(&id("first"))).is_some();
    apply(&mut storage, &[with_id("second", 9000, large)]);
    assert!(remembers_first(&storage));
    apply(&mut storage, &[with_id("third", 9000, touch("/f"))]);
    assert!(!remembers_first(&storage));
    assert_eq!(counters(&storage).first_request, 11);
}
