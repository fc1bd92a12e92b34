//! Tests backups and sweeps that run concurrently in one backup location. The metadata of each test backup is a single
//! record.

mod model;

use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use minfs_proto::admin::StoredBlocks;
use tempfile::TempDir;

use super::bundle::{self, Bundle, BundledBlock};
use super::index::{Index, NO_BUNDLE};
use super::lease::{Lease, Process};
use super::reuse::Draft;
use crate::cipher::Cipher;
use crate::place::tests::manifest;
use crate::records::{Reader, write_record};
use crate::{BackupLocation, ContentSummary, Error, Manifest};

static LOG_INDEX: AtomicU64 = AtomicU64::new(1);

fn place() -> (TempDir, BackupLocation) {
    let dir = TempDir::new().unwrap();
    let (place, _) = BackupLocation::open(dir.path().to_str().unwrap()).unwrap();
    (dir, place)
}

fn block(id: u64) -> (BundledBlock, Vec<Bytes>) {
    let content = vec![id as u8; 1000];
    let crc32c = crc32c::crc32c(&content);
    (
        BundledBlock {
            id,
            written_ms: 7,
            length: 1000,
            crc32c,
        },
        vec![content.into()],
    )
}

/// A backup that lacks only its index and its manifest.
struct Begun<'p> {
    lease: Lease<'p>,
    manifest: Manifest,
    index: Index,
    copied: Vec<u64>,
}

async fn begin<'p>(place: &'p BackupLocation, time: i64, blocks: &[u64]) -> Begun<'p> {
    let mut state = Vec::new();
    let mut reader = Reader::default();
    write_record(&mut state, (1, b"key", b"value"));
    reader.read(&state).unwrap();
    let read = reader.end().unwrap();
    let content = Some(ContentSummary {
        format: super::FORMAT,
        ..ContentSummary::default()
    });
    let manifest = Manifest {
        content,
        sequence: place.check_new("a").await.unwrap(),
        bytes: read.bytes,
        checksum: format!("{:016x}", read.checksum),
        state_hash: read.hash.to_string(),
        ..manifest(time, "a", LOG_INDEX.fetch_add(1, Ordering::Relaxed))
    };
    let lease = Lease::new(place);
    lease.announce(vec![manifest.folder()], Vec::new()).await.unwrap();
    place.put(&manifest.state(), vec![state.into()]).await.unwrap();
    let mut draft = Draft::default();
    for &first in blocks {
        draft.add(&StoredBlocks {
            first,
            count: 1,
            written_ms: 7,
            block_size: 1000,
            size: 1000,
            crc32c: None,
        });
    }
    place.reuse(&lease, &manifest, &mut draft).await.unwrap();
    let mut index = draft.index;
    let name = format!("{}/000000", manifest.folder());
    let copied: Vec<_> = index.by_bundle(|_| true).1;
    let bytes = bundle::encode(
        &Cipher::default(),
        &name,
        copied.iter().copied().map(block).collect(),
    );
    let own = index.add_bundle(name.clone(), bytes.concat().len() as u64);
    place.put(&name, bytes).await.unwrap();
    for entry in index.entries.iter_mut().filter(|entry| entry.bundle == NO_BUNDLE) {
        (entry.block, entry.bundle) = (block(entry.block.id).0, own);
    }
    index.drop_unused_bundles();
    Begun {
        lease,
        manifest,
        index,
        copied,
    }
}

impl Begun<'_> {
    async fn end(self, place: &BackupLocation) -> Manifest {
        let manifest = place
            .commit(&self.lease, self.manifest, &self.index)
            .await
            .unwrap();
        self.lease.release().await;
        manifest
    }
}

async fn delete(place: &BackupLocation, manifest: &Manifest) -> Result<u64, Error> {
    place.remove(&format!("{}.json", manifest.name)).await.unwrap();
    place.sweep().await
}

/// Returns the blocks in all bundles of the backup location. Also checks that the blocks of the backup `whole` are
/// undamaged.
async fn blocks_in(place: &BackupLocation, whole: &Manifest) -> Vec<u64> {
    let open = async |name: &str| {
        Bundle::parse(&Cipher::default(), name, place.get(name).await.unwrap().unwrap()).unwrap()
    };
    for (name, blocks) in place.index(whole).await.unwrap().by_bundle(|_| true).0 {
        let bundle = open(&name).await;
        assert!(
            blocks
                .iter()
                .all(|wanted| bundle.read(wanted).unwrap() == block(wanted.id).1[0])
        );
    }
    let mut all = Vec::new();
    for name in place
        .objects("content")
        .await
        .unwrap()
        .keys()
        .filter(|name| bundle::is_bundle(name))
    {
        all.extend(open(name).await.blocks(u64::MAX).map(|block| block.id));
    }
    all
}

#[tokio::test]
async fn a_sweep_leaves_what_a_backup_has_announced_and_frees_the_rest() {
    let (_dir, place) = place();
    let first = begin(&place, 1, &[1, 2]).await.end(&place).await;
    let second = begin(&place, 2, &[3, 4]).await.end(&place).await;
    let third = begin(&place, 3, &[4, 5]).await;
    assert_eq!(third.copied, [5]);
    delete(&place, &first).await.unwrap();
    delete(&place, &second).await.unwrap();
    let third = third.end(&place).await;
    assert_eq!(blocks_in(&place, &third).await, [3, 4, 5]);
    place.sweep().await.unwrap();
    assert_eq!(blocks_in(&place, &third).await, [4, 5]);
}

#[tokio::test]
async fn a_backup_uses_nothing_that_a_sweep_has_announced_or_has_taken_out_of_a_bundle() {
    let (_dir, place) = place();
    let first = begin(&place, 1, &[1, 2]).await.end(&place).await;
    let sweep = Lease::new(&place);
    let name = format!("{}/000000", first.folder());
    sweep.announce(Vec::new(), vec![name.clone()]).await.unwrap();
    let second = begin(&place, 2, &[1]).await;
    assert_eq!(second.copied, [1]);
    second.lease.release().await;
    place
        .remove(&format!("{}/000000", second.manifest.folder()))
        .await
        .unwrap();
    // Simulate a sweep that ended after the new backup had read the first backup's index.
    let bundle = Bundle::parse(
        &Cipher::default(),
        &name,
        place.get(&name).await.unwrap().unwrap(),
    )
    .unwrap();
    place.put(&name, bundle.retain(|block| block == 2)).await.unwrap();
    sweep.release().await;
    assert_eq!(begin(&place, 3, &[1, 2]).await.copied, [1]);
}

#[tokio::test]
async fn a_lease_counts_until_its_process_has_ended_or_it_is_stale() {
    let (dir, place) = place();
    let mut ended = Command::new("true").spawn().unwrap();
    ended.wait().unwrap();
    let here = Process::own().0.replace(&format!(".{}", std::process::id()), "");
    let own = Lease::new(&place);
    own.announce(Vec::new(), Vec::new()).await.unwrap();
    for (name, process) in [
        ("alive", Process::own().0),
        ("ended", format!("{here}.{}", ended.id())),
        ("far", format!("0.{}", ended.id())),
        ("stale", "0.1".to_owned()),
    ] {
        let text = serde_json::json!({"process": process, "used": [name], "doomed": []});
        std::fs::write(dir.path().join("leases").join(name), text.to_string()).unwrap();
    }
    let long_ago = std::time::SystemTime::now() - std::time::Duration::from_secs(1300);
    std::fs::File::open(dir.path().join("leases/stale"))
        .unwrap()
        .set_modified(long_ago)
        .unwrap();
    assert_eq!(Vec::from_iter(own.others().await.unwrap().used), ["alive", "far"]);
}

#[tokio::test]
async fn nothing_is_freed_while_it_is_unknown_what_a_backup_needs() {
    let (dir, place) = place();
    let first = begin(&place, 1, &[1]).await.end(&place).await;
    let second = begin(&place, 2, &[1, 2]).await.end(&place).await;
    let foreign = dir.path().join("content/notes.txt");
    std::fs::write(&foreign, "of the operator").unwrap();
    for object in [
        format!("{}/index", second.folder()),
        format!("{}.json", second.name),
    ] {
        let sound = place.get(&object).await.unwrap().unwrap();
        place
            .put(&object, vec![sound.slice(..sound.len() - 1)])
            .await
            .unwrap();
        std::assert_matches!(delete(&place, &first).await, Err(Error::Damaged { .. }));
        place.put(&object, vec![sound]).await.unwrap();
    }
    // Replace the manifest with a link loop: listings omit it, but a read does not report it as missing.
    let manifest = dir.path().join(format!("{}.json", second.name));
    let aside = dir.path().join("aside");
    std::fs::rename(&manifest, &aside).unwrap();
    std::os::unix::fs::symlink(&manifest, &manifest).unwrap();
    std::assert_matches!(place.sweep().await, Err(Error::Place { .. }));
    std::fs::rename(&aside, &manifest).unwrap();
    assert_eq!(blocks_in(&place, &second).await, [1, 2]);
    delete(&place, &second).await.unwrap();
    assert_eq!(
        Vec::from_iter(place.objects("content").await.unwrap().into_keys()),
        ["content/notes.txt"]
    );
}

#[test]
fn no_change_of_a_bundle_gives_wrong_content() {
    for cipher in [Cipher::default(), crate::cipher::tests::cipher(1)] {
        let sound = bundle::encode(&cipher, "name", vec![block(1), block(2)]).concat();
        assert_eq!(
            sound.len() as u64,
            bundle::size(&cipher, [1000, 1000].into_iter())
        );
        let read = |bytes: Vec<u8>| {
            let bundle = Bundle::parse(&cipher, "name", bytes.into());
            let blocks = [1, 2].map(block).into_iter();
            blocks
                .filter(|(wanted, content)| {
                    bundle
                        .as_ref()
                        .ok()
                        .and_then(|bundle| bundle.read(wanted).ok())
                        .inspect(|found| assert_eq!(*found, content[0]))
                        .is_some()
                })
                .count()
        };
        assert_eq!(read(sound.clone()), 2);
        for at in (0..200).chain([sound.len() - 1]) {
            let mut changed = sound.clone();
            changed[at] ^= 0x80;
            assert!(read(changed) < 2 && read(sound[..at].to_vec()) < 2, "{at}");
        }
    }
}

#[tokio::test]
async fn a_backup_that_cannot_be_verified_without_its_key_replaces_none() {
    let (_dir, place) = place();
    for number in 1..=2 {
        let encrypted = Manifest {
            key_id: Some("key".to_owned()),
            ..manifest(1000 * number as i64, "a", number)
        };
        place.put_manifest(encrypted).await.unwrap();
    }
    let keep = crate::Keep {
        last: 1,
        ..Default::default()
    };
    let outdated = place.outdated(&keep).await.unwrap();
    assert_eq!(outdated.names, Vec::<String>::new());
    assert!(outdated.reasons.iter().any(|why| why.contains("needs a key")));
}
