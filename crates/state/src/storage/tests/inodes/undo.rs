//! Restores that name their moment, what operations carry, and wrong clocks.

use minfs_proto::objects::object_keys::{
    ATTRIBUTES, LIFECYCLE, RESTORING, VERSION_MOMENTS, VERSIONING, version_id,
};

use super::*;
use crate::domain::command::{Purpose, Source, VersionChange, Write, WriteRange};
use crate::domain::formats::{
    WITH_GUARDED_VERSIONS, WITH_LEASES, WITH_LIMITED_ACTIONS, WITH_SAFE_UNDO, WITH_UNDO_OF_STEPS,
};
use crate::domain::history::read_versions::{Versions, View};
use crate::domain::history::resolve::place_at;
use crate::domain::state::{BucketLock, Period, RetentionMode, Tenure};
use crate::domain::tree::buckets::arrival;
use crate::domain::tree::walk::LastLink;
use crate::encoding::{decode_batch, encode_batch};
use crate::storage::codec;

const DAY_MS: i64 = 86_400_000;

pub(super) fn of_format(format: u32) -> Rig {
    let mut rig = Rig::new();
    rig.ok(UpkeepOp::RaiseFormat { format });
    rig
}

pub(super) fn text(raw: &str, content: &'static str) -> Op {
    put(raw, content.as_bytes(), &[1, 2])
}

pub(super) fn set(raw: &str, name: &str, value: &str) -> Op {
    let attributes = AttributeChange {
        extended: [(name.to_owned(), Some(value.into()))].into(),
        ..AttributeChange::default()
    };
    let target = target(raw);
    ClientOp::SetAttributes { target, attributes }.into()
}

fn configure(raw: &str, access: Option<&str>, object_lock: Option<BucketLock>) -> Op {
    let bucket = target(raw);
    let access = access.map(Vec::from);
    ClientOp::ConfigureBucket {
        bucket,
        access,
        object_lock,
    }
    .into()
}

fn bring(raw: &str, at: Stamp, purpose: Purpose) -> Op {
    let from = target(raw);
    let to = target(raw);
    let replace = true;
    ClientOp::Copy {
        from,
        at,
        to,
        replace,
        purpose,
    }
    .into()
}

/// `content` at the offset 0. `None` truncates the file.
pub(super) fn write(file: &Handle, content: Option<&'static str>, amends: bool, is_same_save: bool) -> Op {
    let range = |content: &'static str| WriteRange {
        offset: Some(0),
        source: Source::Content(content.into()),
    };
    Op::Client(ClientOp::Write(Box::new(Write {
        truncate: content.is_none().then_some(0),
        ranges: Vec::from_iter(content.map(range)),
        amends,
        is_same_save,
        plan: Some(plan_of(8, 2, &[1, 2])),
        ..empty_write(file.clone())
    })))
}

impl Rig {
    pub(super) fn all(&mut self, ops: impl IntoIterator<Item = Op>) -> Stamp {
        for op in ops {
            self.ok(op);
        }
        decoded(&dump(&self.storage)).assert_sound(&Default::default());
        counters(&self.storage).last_stamp
    }

    pub(super) fn entry(&self, raw: &str) -> Entry {
        find(&self.storage, raw).unwrap()
    }

    pub(super) fn size_at(&self, raw: &str, at: Stamp) -> Result<u64, Reason> {
        let read = |view: &StateView<'_>| {
            let access = Access::of(view, &self.subject, self.now)?.unwrap();
            place_at(view, access.to(Right::Read), &target(raw), at, LastLink::Follow)
        };
        let place = self.storage.read(read).map_err(reason_of)?;
        Ok(place.entry.unwrap().size)
    }

    /// The sizes of the versions of a key in `/b`, the newest first. `None` is a delete marker.
    pub(super) fn versions(&self, key: &str) -> Vec<Option<u64>> {
        let bucket = self.entry("/b");
        let read = |view: &StateView<'_>| {
            let mut versions = Versions::of_key(bucket.inode, key, View::of(view, &bucket)?);
            let mut all = Vec::new();
            while let Some(version) = versions.next(view)? {
                all.push(version.entry().map(|entry| entry.size));
            }
            Ok(all)
        };
        self.storage.read(read)
    }

    /// A bucket whose versions are locked for a day.
    pub(super) fn lock(&mut self, raw: &str) {
        let default = Some((RetentionMode::Compliance, Period::Days(1)));
        self.all([
            mkdir(raw),
            set(raw, VERSIONING, "Enabled"),
            configure(raw, None, Some(BucketLock { default })),
        ]);
    }

    fn fields(&self, raw: &str) -> String {
        let json = self.entry(raw).attributes.extended.remove(ATTRIBUTES);
        let fields: BTreeMap<String, u8> = serde_json::from_slice(&json.unwrap()).unwrap();
        Vec::from_iter(fields.into_keys()).join(" ")
    }
}

#[test]
fn each_operation_carries_what_the_table_says() {
    const ALL: &str = r#"{"acl":1,"content":1,"headers":1,"metadata":1,"tags":1}"#;
    const KEPT: &str = "acl content headers metadata tags";
    let but_acl = "content headers metadata tags";
    let edited = "acl headers metadata tags";
    for (format, expected) in [
        (
            WITH_SAFE_UNDO,
            ["acl tags", "acl tags", "acl headers tags", but_acl, but_acl, KEPT],
        ),
        (WITH_LEASES, [KEPT, edited, edited, KEPT, KEPT, KEPT]),
    ] {
        let mut rig = of_format(format);
        let session = rig.open_session();
        let names = ["/put", "/truncated", "/edited", "/source", "/moved", "/restored"];
        rig.all(
            names
                .into_iter()
                .flat_map(|raw| [text(raw, "old"), set(raw, ATTRIBUTES, ALL)]),
        );
        rig.step(session, write(&rig.handle("/truncated"), None, false, false))
            .unwrap();
        rig.step(session, write(&rig.handle("/edited"), Some("n"), false, false))
            .unwrap();
        rig.all([
            text("/put", "new"),
            copy("/source", Stamp::PRESENT, "/copy"),
            rename("/moved", "/renamed", Replace::No),
            text("/restored", "new"),
            restore("/restored", "/restored"),
        ]);
        let found =
            ["/put", "/truncated", "/edited", "/copy", "/renamed", "/restored"].map(|raw| rig.fields(raw));
        assert_eq!(found, expected, "format {format}");
    }
}

#[test]
fn a_copy_of_a_bucket_has_no_settings_and_a_restore_has_those_of_its_moment() {
    let mut rig = of_format(WITH_SAFE_UNDO);
    let then = rig.all([
        mkdir("/b"),
        set("/b", LIFECYCLE, "rules"),
        set("/b", "user.x", "1"),
        configure("/b", Some("block"), None),
    ]);
    rig.all([
        copy("/b", then, "/copy"),
        rename("/b", "/away", Replace::No),
        bring("/b", then, Purpose::Undelete),
    ]);
    let settings = |raw| {
        let attributes = rig.entry(raw).attributes;
        (
            Vec::from_iter(attributes.extended.into_keys()).join(" "),
            attributes.access,
        )
    };
    assert_eq!(settings("/copy"), ("user.x".into(), Vec::new()));
    assert_eq!(settings("/b"), ("s3.lifecycle user.x".into(), "block".into()));
    assert_ne!(rig.entry("/b").inode, rig.entry("/away").inode);
}

#[test]
fn a_deleted_bucket_comes_back_with_its_versions_and_closed_if_its_policy_has_changed() {
    let mut rig = of_format(WITH_SAFE_UNDO);
    let then = rig.all([
        mkdir("/b"),
        set("/b", VERSIONING, "Enabled"),
        text("/b/k", "1"),
        text("/b/k", "22"),
    ]);
    rig.all([configure("/b", Some("public"), None), remove("/b", true)]);
    std::assert_matches!(
        rig.ok(bring("/b", then, Purpose::Undelete)),
        Outcome::Restored { .. }
    );
    rig.all([]);
    assert_eq!(rig.versions("k"), [Some(2), Some(1)]);
    assert_eq!(rig.entry("/b").attributes.access, RESTORING);
}

#[test]
fn an_undelete_follows_no_link_and_opens_no_other_place() {
    let mut rig = of_format(WITH_SAFE_UNDO);
    rig.all([
        mkdir("/b"),
        set("/b", LIFECYCLE, "rules"),
        set("/b", VERSIONING, "Enabled"),
        mkdir("/b/d"),
        mkdir("/b/www"),
    ]);
    let stored = rig.all([
        configure("/b", Some(r#"{"acl":1,"block":2,"policy":3}"#), None),
        text("/b/d/k", "1"),
    ]);
    rig.all([remove("/b/d", true), link("/b/d", "www")]);
    assert_eq!(
        refused(rig.apply(restore("/b/d/k", "/b/d/k"))),
        Reason::NotADirectory
    );
    assert_eq!(
        rig.size_at("/b/d/k", Stamp(VERSION_MOMENTS.start + stored.0)),
        Ok(1)
    );
    rig.all([remove("/b", true), restore("/b", "/rescued")]);
    let attributes = rig.entry("/rescued").attributes;
    assert_eq!(Vec::from_iter(attributes.extended.into_keys()), [VERSIONING]);
    assert_eq!(attributes.access, br#"{"block":2}"#);
}

#[test]
fn a_writer_brings_a_quota_back_and_leaves_no_setuid_bit() {
    let mut rig = of_format(WITH_SAFE_UNDO);
    rig.add_user("anna", "/");
    let then = rig.all([
        mkdir("/d"),
        quota("/d", 2),
        text("/d/tool", "1"),
        chmod("/d/tool", 0o4755),
    ]);
    rig.all([remove("/d", true)]);
    rig.subject = user("anna", Vec::new());
    rig.all([bring("/d", then, Purpose::Undelete), text("/d/tool", "22")]);
    assert_eq!(rig.entry("/d/tool").attributes.mode, 0o755);
    assert_eq!(refused(rig.apply(text("/d/more", "1"))), Reason::QuotaExceeded);
}

#[test]
fn below_a_policy_only_an_undo_brings_a_folder_back_itself() {
    for is_undo in [false, true] {
        let mut rig = of_format(WITH_SAFE_UNDO);
        let good = rig.all([mkdir("/b"), configure("/b", Some("public"), None), mkdir("/b/d")]);
        rig.all([text("/b/d/secret", "1")]);
        let last = rig.all([remove("/b/d", true)]).before();
        rig.all([bring(
            "/b/d",
            if is_undo { last } else { good },
            Purpose::Undelete,
        )]);
        assert_eq!(find(&rig.storage, "/b/d/secret").is_some(), is_undo);
    }
}

#[test]
fn a_restore_can_be_repeated_and_undone() {
    let mut rig = of_format(WITH_SAFE_UNDO);
    let good = rig.all([text("/f", "good")]);
    let damaged = rig.all([text("/f", "damaged")]);
    for _ in 0..3 {
        rig.all([bring("/f", good, Purpose::Restore)]);
        assert_eq!(rig.entry("/f").size, 4);
    }
    rig.all([text("/f", "1"), text("/f", "22")]);
    assert_eq!([good, damaged].map(|at| rig.size_at("/f", at)), [Ok(4), Ok(7)]);
}

#[test]
fn a_writer_neither_removes_a_policy_nor_brings_one_back() {
    let mut rig = of_format(WITH_SAFE_UNDO);
    rig.add_user("anna", "/");
    let policy = |raw| configure(raw, Some("policy"), None);
    let then = rig.all([
        mkdir("/b"),
        text("/b/k", "1"),
        policy("/b"),
        mkdir("/gone"),
        policy("/gone"),
        mkdir("/empty"),
        policy("/empty"),
    ]);
    let plain = rig.all([remove("/gone", true), mkdir("/d"), text("/d/f", "1")]);
    rig.subject = user("anna", Vec::new());
    for op in [
        remove("/b", true),
        rename("/b", "/c", Replace::No),
        bring("/gone", then, Purpose::Undelete),
    ] {
        assert_eq!(rig.apply(op).unwrap_err().kind, RefusalKind::PermissionDenied);
    }
    rig.all([
        remove("/empty", false),
        remove("/d", true),
        bring("/d", plain, Purpose::Undelete),
    ]);
    assert_eq!(rig.entry("/d/f").size, 1);
}

#[test]
fn a_writer_moves_no_versions_out_of_their_bucket() {
    let mut rig = of_format(WITH_GUARDED_VERSIONS);
    rig.add_user("anna", "/");
    let keep_versions = ClientOp::SetRules {
        target: target("/b"),
        quota: None,
        keeps_versions: Some(true),
    };
    rig.all([
        mkdir("/b"),
        keep_versions.into(),
        set("/b", VERSIONING, "Enabled"),
    ]);
    rig.all([
        mkdir("/b/d"),
        text("/b/d/k", "1"),
        mkdir("/b/empty"),
        mkdir("/other"),
    ]);
    rig.subject = user("anna", Vec::new());
    for op in [
        rename("/b/d", "/out", Replace::No),
        rename("/other", "/b/d", Replace::Exchange),
    ] {
        assert_eq!(refused(rig.apply(op)), Reason::NeedsCopy);
    }
    rig.all([
        rename("/b/d", "/b/e", Replace::No),
        rename("/b/empty", "/empty", Replace::No),
    ]);
    rig.subject = Subject::Anyone;
    rig.ok(rename("/b/e", "/out", Replace::No));
}

#[test]
fn no_link_leads_a_gateway_past_a_deny() {
    let mut rig = of_format(WITH_LIMITED_ACTIONS);
    rig.add_user("anna", "/");
    rig.all([
        mkdir("/data"),
        mkdir("/data/b"),
        mkdir("/data/b/d"),
        mkdir("/data/open"),
        text("/data/b/d/k", "1"),
    ]);
    let stored = Stamp(VERSION_MOMENTS.start + rig.entry("/data/b/d/k").since.0);
    rig.all([
        link("/top", "/data"),
        link("/data/b/latest", "d"),
        link("/data/alias", "b"),
        link("/data/open/b", "../b"),
    ]);
    let keys = ["/top/b/latest/k", "/top/alias/d/k", "/top/open/b/d/k"];
    for policy in ["Allow", "Deny", "\\u0044eny"] {
        let is_denied = policy != "Allow";
        rig.subject = Subject::Anyone;
        rig.ok(configure("/data/b", Some(policy), None));
        rig.subject = user("anna", vec![Limit::ByKey(path("/top"))]);
        for at in [Stamp::PRESENT, stored] {
            assert_eq!(
                keys.map(|key| rig.size_at(key, at).is_err()),
                [is_denied; 3],
                "{policy}"
            );
            assert_eq!(
                rig.size_at("/top/b/d/k", at),
                Ok(1),
                "the gateway has judged this key"
            );
        }
        assert_eq!(rig.apply(text("/top/b/latest/new", "1")).is_err(), is_denied);
        rig.subject = user("anna", Vec::new());
        assert_eq!(
            rig.size_at(keys[0], Stamp::PRESENT),
            Ok(1),
            "a link hides nothing from the MetaServers"
        );
    }
}

#[test]
fn a_folder_of_a_locked_bucket_can_be_deleted_and_its_versions_stay() {
    let mut rig = of_format(WITH_SAFE_UNDO);
    rig.lock("/b");
    rig.all([mkdir("/b/d"), text("/b/d/k", "1"), mkdir("/b/e"), mkdir("/b/e/f")]);
    rig.lock("/b/e/f/inner");
    rig.all([text("/b/e/f/inner/k", "1")]);
    let forever = |raw| delete_forever(raw, true);
    assert_eq!(refused(rig.apply(forever("/b/d"))), Reason::ObjectLocked);
    rig.all([remove("/b/d", true)]);
    rig.expire_all();
    assert_eq!(rig.versions("d/k"), [None, Some(1)]);
    rig.all([
        mkdir("/b/g"),
        text("/b/g/k", "1"),
        remove("/b/g", true),
        restore("/b/g", "/copy"),
    ]);
    assert_eq!(
        rig.versions("g/k"),
        [None, Some(1)],
        "a restore to another place leaves them"
    );
    for op in [
        remove("/b", true),
        remove("/b/e", true),
        remove("/b/e/f/inner", true),
        forever("/b/d"),
    ] {
        assert_eq!(refused(rig.apply(op)), Reason::ObjectLocked);
    }
}

#[test]
fn one_save_is_one_locked_version() {
    let hold = Op::from(ClientOp::ChangeVersion(Box::new(VersionChange {
        bucket: target("/b"),
        key: "k".into(),
        id: String::new(),
        retention: None,
        legal_hold: Some(true),
        bypass_governance: false,
        field: None,
    })));
    // Across a whole minute; after an fsync; after a long pause; after somebody has locked it.
    for (pause, is_same_save, between, sizes) in [
        (1, true, None, &[2, 4][..]),
        (59_500, true, None, &[2, 4]),
        (1, false, None, &[2, 0, 4]),
        (61_000, true, None, &[2, 0, 4]),
        (1, true, Some(hold), &[2, 0, 4]),
    ] {
        let mut rig = of_format(WITH_SAFE_UNDO);
        let session = rig.open_session();
        rig.lock("/b");
        rig.all([text("/b/k", "good")]);
        let file = rig.handle("/b/k");
        rig.step(session, write(&file, None, false, false)).unwrap();
        rig.all(between);
        rig.now += pause;
        rig.step(session, write(&file, Some("22"), true, is_same_save))
            .unwrap();
        assert_eq!(
            Vec::from_iter(rig.versions("k").into_iter().flatten()),
            sizes,
            "{pause}"
        );
    }
}

#[test]
fn a_restore_skips_what_a_mount_was_still_writing() {
    let mut rig = of_format(WITH_SAFE_UNDO);
    let session = rig.open_session();
    rig.all([text("/f", "good")]);
    let file = rig.handle("/f");
    rig.step(session, write(&file, None, false, false)).unwrap();
    rig.now += 60_000;
    rig.step(session, write(&file, Some("22"), true, true)).unwrap();
    let half = Stamp(VERSION_MOMENTS.start + rig.entry("/f").since.0 - 1);
    rig.step(session, set_mode(&file, 0o600)).unwrap();
    assert_eq!(rig.size_at("/f", half), Ok(0), "it can be read by its last stamp");
    rig.all([restore("/f", "/f")]);
    assert_eq!(rig.entry("/f").size, 4);
}

#[test]
fn a_save_that_syncs_before_a_whole_minute_and_goes_on_after_it_is_undone_as_one() {
    // A slow copy appends, an editor fills in a header, and a person saves again much later.
    for (pause_ms, offset, restored) in [(30_000, 2, "good"), (2000, 0, "good"), (30_000, 0, "22")] {
        let mut rig = of_format(WITH_UNDO_OF_STEPS);
        rig.now += 109_000 - rig.now % 60_000;
        let session = rig.open_session();
        rig.all([text("/f", "good")]);
        let file = rig.handle("/f");
        rig.step(session, write(&file, None, false, false)).unwrap();
        rig.now += 10_000;
        rig.step(session, write(&file, Some("22"), true, true)).unwrap();
        rig.now += pause_ms;
        let mut rest = write(&file, Some("333"), true, false);
        if let Op::Client(ClientOp::Write(rest)) = &mut rest {
            rest.ranges[0].offset = Some(offset);
        }
        rig.step(session, rest).unwrap();
        rig.all([restore("/f", "/f")]);
        assert_eq!(
            rig.entry("/f").size,
            restored.len() as u64,
            "{pause_ms} ms, at {offset}"
        );
    }
}

#[test]
fn after_a_clock_that_was_ahead_the_history_keeps_what_stood_for_long() {
    let mut rig = of_format(WITH_SAFE_UNDO);
    let session = rig.open_session();
    apply(&mut rig.storage, &[at(365 * DAY_MS, mkdir("/ahead"))]);
    for (raw, life_ms) in [("/journal", 1), ("/report", 8000)] {
        rig.step(session, touch(raw)).unwrap();
        rig.now += life_ms;
        rig.step(session, remove(raw, false)).unwrap();
    }
    assert_eq!((rig.past_of("journal"), rig.past_of("report")), (0, 1));
    for content in ["1", "22", "333", "4444"] {
        rig.now += 120_000;
        rig.ok(text("/f", content));
    }
    assert_eq!(rig.past_of("f"), 3);
}

#[test]
fn a_clock_that_was_ahead_makes_no_default_retention_longer() {
    for (led_ms, is_deleted) in [(DAY_MS - 1, false), (DAY_MS, true)] {
        let mut rig = of_format(WITH_SAFE_UNDO);
        rig.lock("/b");
        apply(&mut rig.storage, &[at(365 * DAY_MS, text("/b/k", "1"))]);
        let delete = delete_version("k", &version_id(rig.entry("/b/k").since.0), false);
        let tenure = Some(Tenure {
            term: 1,
            ms: led_ms.unsigned_abs(),
        });
        let command = Command {
            tenure,
            ..at(rig.now + led_ms, delete)
        };
        assert_eq!(apply(&mut rig.storage, &[command])[0].is_ok(), is_deleted);
    }
}

#[test]
fn a_setgid_directory_gives_its_group_and_a_renamed_one_its_time() {
    let mut rig = of_format(WITH_SAFE_UNDO);
    let attributes = AttributeChange {
        gid: Some(50),
        mode: Some(0o2775),
        ..AttributeChange::default()
    };
    let shared = ClientOp::SetAttributes {
        target: target("/b"),
        attributes,
    };
    rig.all([
        mkdir("/b"),
        shared.into(),
        mkdir("/b/d"),
        mkdir("/b/d/e"),
        text("/b/d/e/put", "1"),
        touch("/b/d/empty"),
    ]);
    let owner = |raw| (rig.entry(raw).attributes.gid, rig.entry(raw).attributes.mode);
    assert_eq!(
        ["/b/d/e", "/b/d/e/put", "/b/d/empty"].map(owner),
        [(50, 0o2755), (50, 0o644), (50, 0o644)]
    );
    let moved = rig.all([rename("/b/d", "/b/live", Replace::No)]);
    rig.all([rename("/b", "/c", Replace::No)]);
    let inner = rig.entry("/c/live/e").inode;
    assert_eq!(rig.storage.read(|view| arrival(view, inner)).arrived, moved);
}

#[test]
fn the_new_fields_keep_their_bytes() {
    let rig = of_format(WITH_SAFE_UNDO);
    let file = rig.handle("/");
    for (op, subject) in [
        (bring("/f", Stamp(5), Purpose::Restore), Subject::Anyone),
        (bring("/f", Stamp(5), Purpose::Undelete), Subject::Anyone),
        (write(&file, None, true, true), Subject::Anyone),
        (mkdir("/d"), user("anna", vec![Limit::ByKey(path("/"))])),
        (
            mkdir("/d"),
            user(
                "anna",
                vec![Limit::Untrusted, Limit::Bucket(path("/b"), InodeId(7))],
            ),
        ),
    ] {
        let mut command = at(1, op);
        command.caller.subject = subject;
        let batch = [command];
        assert_eq!(decode_batch(&encode_batch(&batch)).unwrap(), batch);
    }
    let mut record = crate::domain::state::Directory::new(InodeId::ROOT, "d", 1);
    let plain = codec::encode_directory(&record);
    record.arrived = Stamp(7);
    // 25 arrived
    let golden = [&plain[..], b"\xc9\x01\x07\0\0\0\0\0\0\0"].concat();
    assert_eq!(
        (
            codec::encode_directory(&record),
            codec::decode_directory(&golden).unwrap()
        ),
        (golden, record)
    );
}
