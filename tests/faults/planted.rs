//! Tests of the checker. It rejects bad histories and accepts good ones. `simulated` has random ones.

mod simulated;

use std::sync::Arc;
use std::time::Duration;

use crate::checker::{Verdict, check, check_unit};
use crate::history::{Answer, Attributes, Condition, Op, Outcome, Record, Refused, Replace};
use crate::model::BLOCK;

const DONE: Outcome = Outcome::Ok(Answer::Done);
const MISSING: Outcome = Outcome::Refused(Refused::NotFound);
const TAKEN: Outcome = Outcome::Refused(Refused::AlreadyExists);
const UNFIT: Outcome = Outcome::Refused(Refused::FailedPrecondition);

/// An operation with its interval. An unknown outcome has no end.
fn record(op: Op, outcome: Outcome, from: u64, to: u64) -> Record {
    Record {
        process: 0,
        node: 0,
        base: Arc::from("/unit"),
        unit: Arc::from("/unit"),
        op,
        invoked: Duration::from_millis(from),
        completed: (outcome != Outcome::Unknown).then(|| Duration::from_millis(to)),
        outcome,
        note: String::new(),
    }
}

/// Operations that do not overlap.
fn sequence(operations: Vec<(Op, Outcome)>) -> Vec<Record> {
    let numbered = operations.into_iter().zip(0..);
    numbered
        .map(|((op, outcome), n)| record(op, outcome, 10 * n, 10 * n + 5))
        .collect()
}

fn accepted(records: &[Record]) -> bool {
    match check_unit(records) {
        Verdict::Linearizable { .. } => true,
        Verdict::NotLinearizable(_) => false,
        Verdict::Undecided => panic!("undecided"),
    }
}

fn create(path: &str) -> Op {
    let path = path.to_owned();
    let directory = false;
    Op::Create { path, directory }
}

fn mkdir(path: &str) -> Op {
    let path = path.to_owned();
    let directory = true;
    Op::Create { path, directory }
}

fn delete(path: &str) -> Op {
    let path = path.to_owned();
    let recursive = false;
    Op::Delete { path, recursive }
}

fn rm_r(path: &str) -> Op {
    let path = path.to_owned();
    let recursive = true;
    Op::Delete { path, recursive }
}

fn stat(path: &str) -> Op {
    Op::Stat {
        path: path.to_owned(),
    }
}

fn list(path: &str) -> Op {
    Op::List {
        path: path.to_owned(),
    }
}

fn blocks(path: &str) -> Op {
    Op::Blocks {
        path: path.to_owned(),
    }
}

fn allocate(path: &str, blocks: u64) -> Op {
    Op::Allocate {
        path: path.to_owned(),
        size: blocks * BLOCK,
    }
}

fn finalize(path: &str, inode: u64, size: u64, md5: &str) -> Op {
    Op::Finalize {
        path: path.to_owned(),
        inode,
        size,
        md5: md5.to_owned(),
    }
}

fn rename(from: &str, to: &str, replace: Replace) -> Op {
    Op::Rename {
        from: from.to_owned(),
        to: to.to_owned(),
        replace,
    }
}

fn copy(from: &str, to: &str, replace: bool) -> Op {
    Op::Copy {
        from: from.to_owned(),
        to: to.to_owned(),
        replace,
    }
}

fn restore(path: &str) -> Op {
    Op::Restore {
        path: path.to_owned(),
    }
}

fn version(path: &str) -> Op {
    Op::Version {
        path: path.to_owned(),
    }
}

/// Writes `size` bytes into one block, which has the number of the inode.
fn write(path: &str, inode: u64, size: u64, condition: Condition) -> Op {
    Op::Write {
        path: path.to_owned(),
        inode,
        blocks: vec![inode],
        size,
        md5: format!("m{inode}"),
        condition,
    }
}

fn file(size: u64, md5: &str, blocks: Option<&[u64]>) -> Attributes {
    Attributes {
        directory: false,
        size,
        md5: md5.to_owned(),
        blocks: blocks.map(<[u64]>::to_vec),
    }
}

fn directory(size: u64, blocks: Option<&[u64]>) -> Attributes {
    Attributes {
        directory: true,
        ..file(size, "", blocks)
    }
}

fn found(attributes: Attributes) -> Outcome {
    Outcome::Ok(Answer::Found(attributes))
}

fn empty() -> Outcome {
    found(file(0, "", Some(&[])))
}

fn entries(entries: Vec<(&str, Attributes)>) -> Outcome {
    let owned = entries.into_iter().map(|(name, entry)| (name.to_owned(), entry));
    Outcome::Ok(Answer::Entries(owned.collect()))
}

fn is_version(version: u64) -> Outcome {
    Outcome::Ok(Answer::Version(Some(version)))
}

fn at(inode: u64, blocks: &[u64]) -> Outcome {
    let blocks = blocks.to_vec();
    Outcome::Ok(Answer::Blocks { inode, blocks })
}

#[test]
fn good_histories_are_accepted() {
    let a_day = vec![
        (list(""), entries(vec![])),
        (stat("a"), MISSING),
        (create("a"), DONE),
        (create("a"), TAKEN),
        (create("a/x"), UNFIT),
        (create("b/x"), MISSING),
        (delete("a/x"), MISSING),
        (list("a"), UNFIT),
        (stat("a"), empty()),
        (mkdir("d"), DONE),
        (allocate("d", 2), UNFIT),
        (allocate("d/x", 2), at(7, &[1, 2])),
        (finalize("d/x", 6, 5, "m0"), UNFIT),
        (finalize("d/x", 7, 3 * BLOCK, "m1"), UNFIT),
        (finalize("d/x", 7, 5, "m2"), DONE),
        (stat("d/x"), found(file(5, "m2", Some(&[1])))),
        (blocks("d/x"), at(7, &[1])),
        (allocate("d/x", 1), at(7, &[3])),
        (allocate("d/x", 1), at(7, &[3])),
        (stat("d/x"), found(file(5, "m2", Some(&[1])))),
        (blocks("d"), UNFIT),
        (blocks("e"), MISSING),
        (
            list(""),
            entries(vec![("a", file(0, "", None)), ("d", directory(5, None))]),
        ),
        (stat("d"), found(directory(5, Some(&[])))),
        (delete("d"), UNFIT),
        (rm_r("d"), DONE),
        (finalize("d/x", 7, 5, "m3"), MISSING),
        (stat("d/x"), MISSING),
        (delete("d"), MISSING),
        (create("d"), DONE),
        (delete("d"), DONE),
        (list(""), entries(vec![("a", file(0, "", None))])),
    ];
    assert!(accepted(&sequence(a_day)));
    assert!(accepted(&[]));
}

#[test]
fn bad_histories_are_rejected() {
    let a = || file(0, "", None);
    let written = |rest: Vec<(Op, Outcome)>| {
        let mut all = vec![
            (allocate("f", 2), at(7, &[1, 2])),
            (finalize("f", 7, 5, "old"), DONE),
            (allocate("f", 2), at(7, &[3, 4])),
            (finalize("f", 7, 6, "new"), DONE),
        ];
        all.extend(rest);
        all
    };
    let bad = [
        (
            "an acknowledged create is lost",
            vec![(create("a"), DONE), (stat("a"), MISSING)],
        ),
        (
            "an acknowledged create is missing in a listing",
            vec![
                (create("a"), DONE),
                (create("b"), DONE),
                (list(""), entries(vec![("a", a())])),
            ],
        ),
        (
            "an acknowledged delete comes back",
            vec![
                (create("a"), DONE),
                (delete("a"), DONE),
                (stat("a"), MISSING),
                (list(""), entries(vec![("a", a())])),
            ],
        ),
        ("created twice", vec![(create("a"), DONE), (create("a"), DONE)]),
        (
            "deleted twice",
            vec![(create("a"), DONE), (delete("a"), DONE), (delete("a"), DONE)],
        ),
        (
            "a stale stat",
            written(vec![(stat("f"), found(file(5, "old", Some(&[1]))))]),
        ),
        (
            "blocks kept beyond the size",
            written(vec![(blocks("f"), at(7, &[3, 4]))]),
        ),
        ("another inode", written(vec![(blocks("f"), at(8, &[3]))])),
        (
            "a directory's size left behind",
            written(vec![(stat(""), found(directory(5, Some(&[]))))]),
        ),
        (
            "an allocation empties the file",
            written(vec![
                (allocate("f", 1), at(7, &[5])),
                (stat("f"), found(file(0, "", Some(&[])))),
            ]),
        ),
        (
            "a write without an allocation",
            written(vec![(finalize("f", 7, 5, "newer"), DONE)]),
        ),
        (
            "an old writer finalizes a new file",
            written(vec![
                (delete("f"), DONE),
                (create("f"), DONE),
                (finalize("f", 7, 0, "x"), DONE),
            ]),
        ),
        (
            "an old inode number comes back",
            written(vec![(delete("f"), DONE), (allocate("f", 1), at(7, &[5]))]),
        ),
        ("a refusal without a reason", vec![(create("a"), TAKEN)]),
        (
            "not empty, but empty",
            vec![(mkdir("d"), DONE), (delete("d"), UNFIT)],
        ),
        (
            "a child outlives its directory",
            vec![
                (mkdir("d"), DONE),
                (create("d/x"), DONE),
                (rm_r("d"), DONE),
                (mkdir("d"), DONE),
                (create("d/x"), TAKEN),
            ],
        ),
        ("made up", vec![(stat("a"), empty())]),
        (
            "never right",
            vec![(create("a"), Outcome::Refused(Refused::InvalidArgument))],
        ),
        (
            "reported as not done, but visible",
            vec![(create("a"), Outcome::NotDone), (stat("a"), empty())],
        ),
    ];
    for (name, operations) in bad {
        assert!(!accepted(&sequence(operations)), "accepted: {name}");
    }
}

const INVALID: Outcome = Outcome::Refused(Refused::InvalidArgument);

#[test]
fn renames_copies_restores_and_conditional_writes_have_their_rules() {
    use Condition::{Missing, Version};
    use Replace::{Exchange, No, Yes};
    let copied = |inode| Outcome::Ok(Answer::Copied { inode });
    let is = |inode: u64, size| found(file(size, &format!("m{inode}"), Some(&[inode])));
    let moves = vec![
        (write("f", 1, 10, Missing), is_version(5)),
        (write("f", 2, 20, Missing), TAKEN),
        (write("f", 2, 20, Version(4)), UNFIT),
        (write("f", 2, 20, Version(5)), is_version(6)),
        (version("f"), is_version(6)),
        (rename("f", "g", No), DONE),
        (rename("f", "g", No), MISSING),
        (version("g"), is_version(7)),
        (stat("g"), is(2, 20)),
        (mkdir("d"), DONE),
        (rename("g", "d", No), TAKEN),
        (rename("g", "d", Yes), UNFIT),
        (rename("g", "x", Exchange), MISSING),
        (rename("g", "d", Exchange), DONE),
        (stat("d"), is(2, 20)),
        (rename("d", "g/x", No), DONE),
        (rename("g", "g/y", No), INVALID),
        (rename("g/x", "g", Exchange), UNFIT),
        (copy("g/x", "c", false), copied(3)),
        (copy("g/x", "c", false), TAKEN),
        (copy("g/x", "c", true), copied(4)),
        (blocks("c"), at(4, &[2])),
        (copy("g", "h", false), copied(5)),
        (list("h"), entries(vec![])),
    ];
    assert!(accepted(&sequence(moves)));
    let past = vec![
        (restore("f"), MISSING),
        (write("f", 1, 10, Missing), is_version(5)),
        (write("f", 2, 20, Version(5)), is_version(6)),
        (restore("f"), DONE),
        (stat("f"), is(1, 10)),
        (restore("f"), DONE),
        (stat("f"), is(2, 20)),
        (delete("f"), DONE),
        (mkdir("f"), DONE),
        (restore("f"), TAKEN),
        (allocate("f/x", 1), at(7, &[8])),
        (rm_r("f"), DONE),
        (restore("f"), DONE),
        (blocks("f/x"), at(7, &[])),
        (allocate("f/x", 1), at(7, &[8])),
    ];
    assert!(accepted(&sequence(past)));

    let wrong = [
        (
            "a write over a version that is gone",
            vec![
                (write("f", 1, 10, Missing), is_version(5)),
                (write("f", 2, 20, Version(5)), is_version(6)),
                (write("f", 3, 30, Version(5)), is_version(7)),
            ],
        ),
        (
            "a rename that leaves the old name",
            vec![
                (create("f"), DONE),
                (rename("f", "g", No), DONE),
                (stat("f"), empty()),
            ],
        ),
        (
            "a restore of an older version than the last",
            vec![
                (write("f", 1, 10, Missing), is_version(5)),
                (write("f", 2, 20, Version(5)), is_version(6)),
                (delete("f"), DONE),
                (restore("f"), DONE),
                (stat("f"), is(1, 10)),
            ],
        ),
        (
            "a deleted file that cannot be restored",
            vec![(create("f"), DONE), (delete("f"), DONE), (restore("f"), MISSING)],
        ),
    ];
    for (name, operations) in wrong {
        assert!(!accepted(&sequence(operations)), "accepted: {name}");
    }
}

#[test]
fn only_concurrent_operations_may_be_reordered() {
    // The delete and the create overlap in one case and do not overlap in the other.
    let overlapping = |delete_began| {
        vec![
            record(create("a"), DONE, 0, 10),
            record(delete("a"), DONE, delete_began, 40),
            record(create("a"), DONE, 20, 30),
        ]
    };
    assert!(accepted(&overlapping(15)));
    assert!(!accepted(&overlapping(35)));
    // Two readers see two changes in different orders.
    let crossed = |first: u64| {
        vec![
            record(create("a"), DONE, 0, 100),
            record(create("b"), DONE, 0, 100),
            record(list(""), entries(vec![("a", file(0, "", None))]), 10, 20),
            record(list(""), entries(vec![("b", file(0, "", None))]), first, 40),
        ]
    };
    assert!(!accepted(&crossed(15)));
    assert!(!accepted(&crossed(30)));
}

#[test]
fn an_operation_with_unknown_outcome_may_take_effect_late_or_never_but_is_not_undone() {
    let unknown = |op| (op, Outcome::Unknown);
    let see = (stat("a"), empty());
    let miss = (stat("a"), MISSING);
    let good = [
        ("never", vec![unknown(create("a")), miss.clone()]),
        ("at once", vec![unknown(create("a")), see.clone()]),
        (
            "late",
            vec![unknown(create("a")), miss.clone(), miss.clone(), see.clone()],
        ),
        (
            "a late delete",
            vec![
                (create("a"), DONE),
                unknown(delete("a")),
                see.clone(),
                miss.clone(),
            ],
        ),
        (
            "twice",
            vec![
                unknown(create("a")),
                unknown(create("a")),
                see.clone(),
                (delete("a"), DONE),
                see.clone(),
            ],
        ),
        (
            "numbers that no client received",
            vec![
                unknown(allocate("a", 2)),
                (stat("a"), empty()),
                (allocate("a", 2), at(9, &[5, 6])),
                (allocate("a", 2), at(9, &[5, 6])),
            ],
        ),
        (
            "a finalize of a new file whose number no client knows",
            vec![
                unknown(allocate("a", 2)),
                unknown(finalize("a", 9, 3, "m")),
                (stat("a"), found(file(3, "m", Some(&[5])))),
            ],
        ),
    ];
    for (name, operations) in good {
        assert!(accepted(&sequence(operations)), "rejected: {name}");
    }
    let bad = [
        ("undone", vec![unknown(create("a")), see.clone(), miss.clone()]),
        (
            "done once, visible twice",
            vec![
                unknown(create("a")),
                see.clone(),
                (delete("a"), DONE),
                see.clone(),
            ],
        ),
        ("before it was asked for", vec![see.clone(), unknown(create("a"))]),
        (
            "blocks that change",
            vec![
                unknown(allocate("a", 1)),
                (allocate("a", 1), at(9, &[5])),
                (allocate("a", 1), at(9, &[6])),
            ],
        ),
        (
            "a number of blocks that was not asked for",
            vec![unknown(allocate("a", 1)), (allocate("a", 1), at(9, &[5, 6]))],
        ),
    ];
    for (name, operations) in bad {
        assert!(!accepted(&sequence(operations)), "accepted: {name}");
    }
}

#[test]
fn each_unit_is_checked_separately_and_the_first_wrong_operation_is_named() {
    let mut records = sequence(vec![
        (create("a"), DONE),
        (stat("a"), empty()),
        (stat("a"), MISSING),
    ]);
    let mut other = sequence(vec![(stat("a"), MISSING)]);
    other[0].unit = Arc::from("/other");
    records.extend(other);
    let verdicts = check(&records);
    assert!(!verdicts.linearizable());
    assert_eq!((verdicts.units, verdicts.operations), (2, 4));
    let [(unit, violation)] = verdicts.violations.as_slice() else {
        panic!("{verdicts:?}");
    };
    assert_eq!((&**unit, violation.ordered, violation.of), ("/unit", 2, 3));
    assert_eq!(violation.stuck.len(), 1);
    assert_eq!(violation.stuck[0].outcome, MISSING);
}
