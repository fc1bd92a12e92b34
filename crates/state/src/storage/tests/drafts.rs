//! Proptest strategies for random histories of commands, and for how the log is split into transactions. They use few
//! names and few numbers, so that conflicts are common. A [`Draft`] refers to existing things by position, such as "the
//! second path"; [`resolve`] looks them up in the [`model`](super::model) when the command is applied.

use std::ops::Range;

use proptest::prelude::*;
use proptest::sample::Index;

use super::*;
use crate::domain::state::{Quota, ServerMode, ServerStatus};

mod resolve;

pub use resolve::resolve;

/// One name is a prefix of another one, and one is not ASCII.
const NAMES: [&str; 4] = ["a", "b", "ab", "ü"];

/// Targets of links: absolute, relative, upwards, missing, and one that leads to itself.
const LINKS: [&str; 9] = [
    "a",
    "/b",
    "../a/./b",
    "..",
    "/",
    ".",
    "/a/../b/",
    "ab/missing",
    "ü",
];

/// A change whose paths, inodes and blocks are not known yet.
#[derive(Clone, Debug)]
pub enum Draft {
    Create {
        at: Spot,
        kind: NewKind,
        attributes: AttributeChange,
    },
    Delete {
        at: Spot,
        recursive: bool,
    },
    Rename {
        from: Spot,
        to: Spot,
        replace: Replace,
    },
    SetAttributes {
        at: Spot,
        attributes: AttributeChange,
    },
    SetRules {
        at: Spot,
        quota: Option<Quota>,
        keeps_versions: Option<bool>,
    },
    SetReplicas {
        at: Spot,
        replicas: u32,
    },
    Copy {
        from: Spot,
        when: When,
        to: Spot,
        replace: bool,
    },
    Restore {
        from: Spot,
        /// `None`: to where it was.
        to: Option<Spot>,
    },
    CreateSnapshot {
        name: &'static str,
        when: When,
    },
    DeleteSnapshot {
        name: &'static str,
    },
    Allocate {
        at: Spot,
        size: u64,
        plan: Option<AllocationPlan>,
        staged: bool,
    },
    Finalize {
        at: Spot,
        /// Of the staged write that it ends; `None`: a plain write.
        staged: Option<Pick>,
        inode: Option<u64>,
        size: u64,
        md5: u8,
        condition: ConditionDraft,
    },
    /// A whole staged write: allocated and finalized in one group.
    Write {
        at: Spot,
        size: u64,
    },
    /// A small file with its content.
    Put {
        at: Spot,
        content: Vec<u8>,
        plan: Option<AllocationPlan>,
        condition: ConditionDraft,
    },
    /// Whole files and blocks of files.
    Compose {
        at: Spot,
        parts: Vec<PartDraft>,
        condition: ConditionDraft,
    },
    /// Some blocks of a file are replaced by new ones, in one group.
    Edit {
        at: Spot,
        size: u64,
        replaced: Range<u64>,
    },
    DeleteForever {
        at: Spot,
        recursive: bool,
    },
    ForgetChange {
        at: Spot,
        which: Pick,
    },
    Require {
        at: Spot,
        which: Pick,
    },
}

/// Blocks of a file.
#[derive(Clone, Debug)]
pub struct PartDraft {
    pub file: Spot,
    pub when: When,
    pub blocks: Range<u64>,
}

/// A command.
#[derive(Clone, Debug)]
pub enum Order {
    Client(Draft),
    Group { drafts: Vec<Draft>, atomic: bool },
    Upkeep(UpkeepDraft),
}

#[derive(Clone, Debug)]
pub enum UpkeepDraft {
    AbandonWrites {
        runs: Vec<Pick>,
    },
    RecordDelivery {
        delivered: Vec<Pick>,
        dropped: Vec<Pick>,
    },
    MoveReplica {
        block: Pick,
        from: Pick,
        to: u32,
    },
    AddReplica {
        block: Pick,
        to: u32,
    },
    Admit {
        server: u32,
        own_from: u64,
        skipped: u64,
    },
    ReleaseGarbage {
        runs: Vec<Pick>,
    },
    DiscardOrphans {
        orphans: Vec<(Pick, Vec<u32>)>,
    },
    Reclaim {
        limit: u32,
        horizon: Option<Index>,
    },
    /// These need no numbers that only the model knows.
    Ready(UpkeepOp),
}

/// A place in the tree.
#[derive(Clone, Debug)]
pub struct Spot {
    pub place: Place,
    /// Whether the path begins at a directory on the way, named by its inode, instead of the root.
    pub from_directory: Option<Index>,
}

#[derive(Clone, Debug)]
pub enum Place {
    /// Something that exists.
    Existing(Index),
    /// A name in an existing directory.
    In(Index, &'static str),
    /// Something that existed once and does not any more.
    Lost(Index),
    Path(Vec<&'static str>),
}

/// A moment that can be read exactly, or any.
#[derive(Clone, Debug)]
pub enum When {
    Present,
    Exact(Index),
    Expired,
}

#[derive(Clone, Debug)]
pub enum ConditionDraft {
    Any,
    Missing,
    Fitting,
    Wrong,
}

/// A number: a matching one, or any.
#[derive(Clone, Debug)]
pub enum Pick {
    Fitting(Index),
    Number(u32),
}

/// The content of one log entry.
#[derive(Clone, Debug)]
pub enum Item {
    Blank,
    Membership(u64),
    Command(Step),
}

#[derive(Clone, Debug)]
pub struct Step {
    /// Milliseconds since the previous step. Negative if a new leader's clock is behind.
    pub after: i64,
    pub request: Option<u8>,
    /// Repeat the first request with this request id, if its outcome is still stored.
    pub again: bool,
    pub order: Order,
    /// Who asks, see [`caller`](super::model::rights::caller).
    pub user: Option<usize>,
    /// The moment at which the state is read afterwards.
    pub look: Index,
}

fn a_name() -> impl Strategy<Value = &'static str> {
    prop::sample::select(&NAMES[..])
}

fn a_spot(existing: u32, new: u32, lost: u32) -> impl Strategy<Value = Spot> {
    let place = prop_oneof![
        existing => any::<Index>().prop_map(Place::Existing),
        new => (any::<Index>(), a_name()).prop_map(|(directory, name)| Place::In(directory, name)),
        lost => any::<Index>().prop_map(Place::Lost),
        1 => prop::collection::vec(a_name(), 0..4).prop_map(Place::Path),
    ];
    let from_directory = prop::option::weighted(0.2, any::<Index>());
    (place, from_directory).prop_map(|(place, from_directory)| Spot {
        place,
        from_directory,
    })
}

/// Something that exists, mostly.
fn a_thing() -> impl Strategy<Value = Spot> {
    a_spot(12, 1, 2)
}

/// A free place, mostly.
fn a_new_place() -> impl Strategy<Value = Spot> {
    a_spot(2, 12, 1)
}

fn a_moment() -> impl Strategy<Value = When> {
    prop_oneof![
        4 => Just(When::Present),
        12 => any::<Index>().prop_map(When::Exact),
        1 => Just(When::Expired),
    ]
}

fn a_pick() -> impl Strategy<Value = Pick> {
    prop_oneof![
        6 => any::<Index>().prop_map(Pick::Fitting),
        1 => (0u32..30).prop_map(Pick::Number),
    ]
}

fn a_plan() -> impl Strategy<Value = Option<AllocationPlan>> {
    let servers = prop_oneof![
        12 => prop::sample::subsequence(vec![1u32, 2, 3, 4, 5], 2..=5).prop_shuffle(),
        1 => prop::collection::vec(1u32..4, 0..4), // may contain duplicates
    ];
    let block_size = prop_oneof![30 => 1u64..9, 1 => Just(0)];
    let replication = prop_oneof![30 => 1u32..4, 1 => Just(0)];
    let plan = (block_size, replication, servers)
        .prop_map(|(block_size, replication, servers)| plan_of(block_size, replication, &servers));
    prop_oneof![30 => plan.prop_map(Some), 1 => Just(None)]
}

fn attributes() -> impl Strategy<Value = AttributeChange> {
    let extended = prop::collection::btree_map("[xy]", prop::option::of(Just(b"v".to_vec())), 0..2);
    let number = || prop::option::weighted(0.3, 0u32..8);
    (number(), number(), prop::option::weighted(0.2, 0i64..9), extended).prop_map(
        |(mode, uid, mtime_ms, extended)| AttributeChange {
            mode,
            uid,
            gid: None,
            mtime_ms,
            extended,
        },
    )
}

// The strategies of drafts are boxed. Otherwise their values do not fit on the stack.

fn a_change_of_names() -> BoxedStrategy<Draft> {
    let kind = prop_oneof![
        10 => Just(NewKind::Directory),
        3 => Just(NewKind::File),
        2 => prop::sample::select(&LINKS[..]).prop_map(|to| NewKind::Symlink(to.to_owned())),
    ];
    let replace = prop::sample::select(vec![Replace::No, Replace::Yes, Replace::Exchange]);
    let limit = || prop::option::of(0u64..12);
    let quota = (limit(), limit()).prop_map(|(bytes, files)| Quota {
        bytes: bytes.map(|bytes| 9 * bytes),
        files,
    });
    prop_oneof![
        12 => (a_new_place(), kind, attributes())
            .prop_map(|(at, kind, attributes)| Draft::Create { at, kind, attributes }),
        6 => (a_thing(), prop::bool::weighted(0.8)).prop_map(|(at, recursive)| Draft::Delete { at, recursive }),
        9 => (a_thing(), a_spot(5, 6, 1), replace)
            .prop_map(|(from, to, replace)| Draft::Rename { from, to, replace }),
        4 => (a_thing(), attributes()).prop_map(|(at, attributes)| Draft::SetAttributes { at, attributes }),
        2 => (a_thing(), prop::option::of(quota), prop::option::weighted(0.4, any::<bool>()))
            .prop_map(|(at, quota, keeps_versions)| Draft::SetRules { at, quota, keeps_versions }),
        2 => (a_thing(), 0u32..5).prop_map(|(at, replicas)| Draft::SetReplicas { at, replicas }),
    ]
    .boxed()
}

fn a_change_of_the_past() -> BoxedStrategy<Draft> {
    let name = || prop::sample::select(vec!["s1", "s2", "s3"]);
    let to = prop_oneof![Just(None), a_new_place().prop_map(Some),];
    prop_oneof![
        4 => (a_spot(12, 1, 1), a_moment(), a_spot(3, 9, 1), any::<bool>())
            .prop_map(|(from, when, to, replace)| Draft::Copy { from, when, to, replace }),
        10 => (a_spot(4, 1, 12), to).prop_map(|(from, to)| Draft::Restore { from, to }),
        5 => (name(), a_moment()).prop_map(|(name, when)| Draft::CreateSnapshot { name, when }),
        1 => name().prop_map(|name| Draft::DeleteSnapshot { name }),
    ]
    .boxed()
}

fn a_condition() -> impl Strategy<Value = ConditionDraft> {
    prop_oneof![
        9 => Just(ConditionDraft::Any),
        1 => Just(ConditionDraft::Missing),
        2 => Just(ConditionDraft::Fitting),
        1 => Just(ConditionDraft::Wrong),
    ]
}

fn a_write() -> BoxedStrategy<Draft> {
    let inode = prop_oneof![9 => Just(None), 1 => (1u64..12).prop_map(Some)];
    let size = || prop_oneof![30 => 1u64..41, 1 => Just(0)];
    let staged = prop::option::weighted(0.4, a_pick());
    prop_oneof![
        5 => (a_spot(2, 2, 1), size(), a_plan(), prop::bool::weighted(0.4))
            .prop_map(|(at, size, plan, staged)| Draft::Allocate { at, size, plan, staged }),
        4 => (a_spot(2, 3, 1), prop::collection::vec(any::<u8>(), 0..10), a_plan(), a_condition())
            .prop_map(|(at, content, plan, condition)| Draft::Put { at, content, plan, condition }),
        5 => (a_spot(12, 1, 1), staged, inode, 0u64..30, any::<u8>(), a_condition())
            .prop_map(|(at, staged, inode, size, md5, condition)| {
                Draft::Finalize { at, staged, inode, size, md5, condition }
            }),
        8 => (a_spot(2, 3, 1), 0u64..30).prop_map(|(at, size)| Draft::Write { at, size }),
    ]
    .boxed()
}

fn some_blocks() -> impl Strategy<Value = Range<u64>> {
    prop_oneof![
        1 => Just(0..u64::MAX),
        2 => (0u64..5, 0u64..3).prop_map(|(first, count)| first..first + count),
    ]
}

fn a_composition() -> BoxedStrategy<Draft> {
    let part = (a_spot(12, 0, 0), a_moment(), some_blocks()).prop_map(|(file, when, blocks)| PartDraft {
        file,
        when,
        blocks,
    });
    prop_oneof![
        2 => (a_spot(4, 4, 1), prop::collection::vec(part, 0..4), a_condition())
            .prop_map(|(at, parts, condition)| Draft::Compose { at, parts, condition }),
        3 => (a_spot(12, 1, 0), 0u64..20, some_blocks())
            .prop_map(|(at, size, replaced)| Draft::Edit { at, size, replaced }),
    ]
    .boxed()
}

fn a_draft() -> BoxedStrategy<Draft> {
    prop_oneof![
        20 => a_change_of_names(),
        8 => a_change_of_the_past(),
        12 => a_write(),
        8 => a_composition(),
        1 => (a_spot(8, 1, 8), prop::bool::weighted(0.8))
            .prop_map(|(at, recursive)| Draft::DeleteForever { at, recursive }),
        3 => (a_spot(8, 1, 8), a_pick()).prop_map(|(at, which)| Draft::ForgetChange { at, which }),
        1 => (a_spot(8, 1, 1), a_pick()).prop_map(|(at, which)| Draft::Require { at, which }),
    ]
    .boxed()
}

fn upkeep() -> BoxedStrategy<UpkeepDraft> {
    let status = prop::sample::select(vec![
        ServerStatus::Healthy,
        ServerStatus::Unhealthy,
        ServerStatus::Down,
    ]);
    let status = status.prop_flat_map(|status| {
        (0u32..6).prop_map(move |server| UpkeepOp::SetDataServerStatus {
            server: ServerId(server),
            status,
        })
    });
    let mode = prop::sample::select(vec![
        ServerMode::Normal,
        ServerMode::Draining,
        ServerMode::Maintenance { until_ms: 7 },
        ServerMode::Forgotten,
    ]);
    let mode = (0u32..6, mode).prop_map(|(server, mode)| UpkeepOp::SetDataServerMode {
        server: ServerId(server),
        mode,
    });
    let zone = (0u32..6, 0u8..3).prop_map(|(server, zone)| UpkeepOp::SetDataServerZone {
        server: ServerId(server),
        zone: "z".repeat(zone.into()),
    });
    let numbered = |what: &str, number: u8| match number {
        0 => String::new(),
        _ => format!("{what}{number}"),
    };
    let register = (0u8..6, 0u8..6, prop::bool::weighted(0.3)).prop_map(move |(id, addr, foreign)| {
        UpkeepOp::RegisterDataServer {
            id: numbered("ds-", id),
            addr: numbered("localhost:800", addr),
            own_from: (!foreign).then_some(BlockId(0)),
        }
    });
    let orphan = (a_pick(), prop::collection::vec(0u32..6, 0..4));
    let picks = || prop::collection::vec(a_pick(), 0..4);
    prop_oneof![
        8 => (0u32..9, prop::option::weighted(0.6, any::<Index>()))
            .prop_map(|(limit, horizon)| UpkeepDraft::Reclaim { limit, horizon }),
        2 => (0u64..9).prop_map(|ms| UpkeepDraft::Ready(UpkeepOp::AddServedTime { ms })),
        3 => picks().prop_map(|runs| UpkeepDraft::AbandonWrites { runs }),
        4 => (picks(), picks())
            .prop_map(|(delivered, dropped)| UpkeepDraft::RecordDelivery { delivered, dropped }),
        5 => (a_pick(), a_pick(), 0u32..6)
            .prop_map(|(block, from, to)| UpkeepDraft::MoveReplica { block, from, to }),
        3 => (a_pick(), 0u32..6).prop_map(|(block, to)| UpkeepDraft::AddReplica { block, to }),
        4 => register.prop_map(UpkeepDraft::Ready),
        1 => (0u32..6, 0u64..30, 0u64..4)
            .prop_map(|(server, own_from, skipped)| UpkeepDraft::Admit { server, own_from, skipped }),
        1 => status.prop_map(UpkeepDraft::Ready),
        1 => mode.prop_map(UpkeepDraft::Ready),
        1 => zone.prop_map(UpkeepDraft::Ready),
        3 => picks().prop_map(|runs| UpkeepDraft::ReleaseGarbage { runs }),
        2 => prop::collection::vec(orphan, 0..4).prop_map(|orphans| UpkeepDraft::DiscardOrphans { orphans }),
    ]
    .boxed()
}

fn a_step() -> BoxedStrategy<Step> {
    const DAY: i64 = 86_400_000;
    let after = prop_oneof![
        20 => 0i64..3_000,
        8 => 10_000i64..70_000,
        1 => -5_000i64..0,
        2 => 100_000i64..700_000,
        1 => -30 * DAY..30 * DAY,
    ];
    let order = prop_oneof![
        16 => a_draft().prop_map(Order::Client),
        2 => (prop::collection::vec(a_draft(), 1..5), any::<bool>())
            .prop_map(|(drafts, atomic)| Order::Group { drafts, atomic }),
        5 => upkeep().prop_map(Order::Upkeep),
    ];
    let request = prop::option::weighted(0.15, 0u8..8);
    let user = prop::option::weighted(0.25, 0usize..6);
    (after, request, any::<bool>(), order, user, any::<Index>())
        .prop_map(|(after, request, again, order, user, look)| Step {
            after,
            request,
            again,
            order,
            user,
            look,
        })
        .boxed()
}

/// Begins with three DataServers. Half of the histories keep every version, so that every moment can be compared.
pub fn a_history(length: usize) -> impl Strategy<Value = Vec<Item>> {
    let item = prop_oneof![
        40 => a_step().prop_map(Item::Command),
        1 => Just(Item::Blank),
        1 => (1u64..4).prop_map(Item::Membership),
    ];
    let step = |order, look| {
        Item::Command(Step {
            after: 1,
            request: None,
            again: false,
            order,
            user: None,
            look,
        })
    };
    let begin = (any::<bool>(), any::<Index>()).prop_map(move |(keeps_all, look)| {
        let register = |n| {
            Order::Upkeep(UpkeepDraft::Ready(UpkeepOp::RegisterDataServer {
                id: format!("ds-{n}"),
                addr: format!("localhost:800{n}"),
                own_from: Some(BlockId(0)),
            }))
        };
        let rules = Order::Client(Draft::SetRules {
            at: Spot {
                place: Place::Path(Vec::new()),
                from_directory: None,
            },
            quota: None,
            keeps_versions: Some(keeps_all),
        });
        let orders = [register(1), register(2), register(3), rules];
        orders.map(|order| step(order, look)).to_vec()
    });
    (begin, prop::collection::vec(item, 1..length)).prop_map(|(begin, items)| [begin, items].concat())
}

/// The number of log entries in each transaction.
pub fn a_split() -> impl Strategy<Value = Vec<usize>> {
    prop::collection::vec(1usize..9, 1..8)
}
