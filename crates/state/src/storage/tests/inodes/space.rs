//! Which history gives way when space is short, what it holds, and the retention of a directory.

use super::undo::{of_format, text};
use super::*;
use crate::domain::formats::FORMAT;
use crate::domain::history::holdings::{Holdings, add_to_sums};
use crate::domain::history::retention::Retentions;
use crate::domain::history::shedding::Ranking;

impl Rig {
    fn ranking(&self) -> Ranking {
        let mut ranking = Ranking::default();
        while self.storage.read(|view| ranking.read(view)) {}
        ranking
    }

    /// Frees `missing` bytes on the disks. Each byte has two replicas.
    fn shed(&mut self, missing: u64) {
        let entries = self.ranking().choose(missing);
        self.ok(UpkeepOp::ShedContent { entries });
        self.ok(reclaim(1000, Stamp::default()));
    }

    fn past_bytes(&self, raw: &str) -> u64 {
        let mut sums = BTreeMap::new();
        self.storage.read(|view| {
            let mut found = Vec::new();
            assert!(!Holdings::new(true).read(view, &mut found)?);
            found
                .iter()
                .try_for_each(|it| add_to_sums(view, InodeId::ROOT, it, &mut sums))
        });
        sums.get(&self.entry(raw).inode).copied().unwrap_or(0)
    }

    fn apply_retentions(&mut self, retentions: &mut Retentions) {
        let mut entries = Vec::new();
        while self.storage.read(|view| retentions.read(view, &mut entries)) {}
        self.all([UpkeepOp::ExpireEarly { entries }.into()]);
    }
}

#[test]
fn the_largest_file_gives_way_and_its_older_neighbour_stays_readable() {
    let mut rig = of_format(FORMAT);
    let then = rig.all([mkdir("/d"), text("/d/thesis", "1"), text("/d/tmp", "8 bytes!")]);
    let renamed = rig.all([
        remove("/d/thesis", false),
        rename("/d/tmp", "/d/video", Replace::No),
    ]);
    rig.all([remove("/d/video", false)]);
    assert_eq!(rig.ranking().held(), 18);
    rig.shed(1);
    assert_eq!(garbage(&rig.storage).len(), 1);
    assert_eq!(rig.size_at("/d/thesis", then), Ok(1));
    assert_eq!(rig.size_at("/d/tmp", then), Err(Reason::PastExpired));
    assert_eq!(rig.size_at("/d/video", renamed), Err(Reason::PastExpired));
    for op in [
        restore("/d/video", "/d/video"),
        copy("/d/video", renamed, "/copy"),
        snapshot_of("s", renamed),
    ] {
        assert_eq!(refused(rig.apply(op)), Reason::PastExpired);
    }
    rig.ok(restore("/d/thesis", "/d/thesis"));
    rig.expire_all();
    rig.all([]);
}

#[test]
fn a_tree_of_small_files_gives_way_before_a_larger_file_elsewhere() {
    for is_deleted_at_once in [false, true] {
        let mut rig = of_format(FORMAT);
        let files = ["/build/a/1", "/build/a/2", "/build/b/1", "/build/b/2"];
        rig.all(["/build", "/build/a", "/build/b"].map(mkdir));
        rig.all(files.map(|raw| text(raw, "22")));
        let then = rig.all([text("/thesis", "55555")]);
        rig.all([remove("/thesis", false)]);
        if is_deleted_at_once {
            rig.all([remove("/build", true)]);
        } else {
            rig.all(files.map(|raw| remove(raw, false)));
        }
        rig.shed(5);
        assert_eq!(rig.size_at("/thesis", then), Ok(5));
        let lost = files
            .iter()
            .filter(|raw| rig.size_at(raw, then) == Err(Reason::PastExpired));
        assert_eq!(lost.count(), if is_deleted_at_once { 4 } else { 2 });
    }
}

#[test]
fn shared_content_is_neither_counted_nor_dropped() {
    let mut rig = of_format(FORMAT);
    rig.all([
        mkdir("/a"),
        mkdir("/b"),
        text("/a/live", "8 bytes!"),
        text("/a/kept", "333"),
    ]);
    rig.all([snapshot_of("s", Stamp::PRESENT), text("/b/gone", "22")]);
    let copies = [("/a/live", "/a/copy"), ("/b/gone", "/b/copy")];
    rig.all(copies.map(|(from, to)| copy(from, Stamp::PRESENT, to)));
    rig.all(["/a/copy", "/a/kept", "/b/gone", "/b/copy"].map(|raw| remove(raw, false)));
    assert_eq!(["/", "/a", "/b"].map(|raw| rig.past_bytes(raw)), [5, 3, 2]);
    let chosen = rig.ranking().choose(u64::MAX).into_iter();
    let b = rig.entry("/b").inode;
    assert_eq!(Vec::from_iter(chosen.map(|key| key.directory)), [b, b]);
}

#[test]
fn a_directory_keeps_its_history_for_its_own_time() {
    let mut rig = of_format(FORMAT);
    let keep = |raw, keep_ms| {
        let target = target(raw);
        Op::from(ClientOp::SetRetention { target, keep_ms })
    };
    let files = ["/none/sub/f", "/short/f", "/f"];
    rig.all(["/none", "/none/sub", "/short"].map(mkdir));
    let then = rig.all(files.map(|raw| text(raw, "1")));
    rig.all(files.map(|raw| remove(raw, false)));
    rig.all([keep("/none", Some(0)), keep("/short", Some(5000))]);
    let mut retentions = Retentions::default();
    for (ms, kept) in [
        (1, [false, true, true]),
        (4999, [false, true, true]),
        (1, [false, false, true]),
    ] {
        rig.ok(UpkeepOp::AddServedTime { ms });
        rig.apply_retentions(&mut retentions);
        assert_eq!(files.map(|raw| rig.size_at(raw, then).is_ok()), kept);
    }
    let then = rig.all([keep("/none", None), text("/none/f", "1")]);
    rig.all([remove("/none/f", false)]);
    rig.apply_retentions(&mut retentions);
    assert_eq!(rig.size_at("/none/f", then), Ok(1));
}
