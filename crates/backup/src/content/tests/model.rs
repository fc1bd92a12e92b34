//! Runs backups, prunes, damage, kills and wrong clocks in random order, and checks that the newest intact backup is
//! never lost.

use std::fs;
use std::time::Duration;

use chrono::DateTime;
use minfs_client::{Client, Options, Source};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use tempfile::TempDir;

use super::super::bundle::Bundle;
use super::{begin, block};
use crate::cipher::Cipher;
use crate::{BackupLocation, Keep, Manifest};

const HOUR: i64 = 3_600_000;

/// Returns whether a restore of the backup would yield exactly `blocks`. The check is read-only.
async fn is_sound(place: &BackupLocation, (manifest, blocks): &(Manifest, Vec<u64>)) -> bool {
    let restored = async {
        let found = place.manifest(&manifest.name).await.ok()?;
        place.verify(&found).await.ok()?;
        let mut restored = Vec::new();
        for (name, wanted) in place.index(&found).await.ok()?.by_bundle(|_| true).0 {
            let bundle = Bundle::parse(&Cipher::default(), &name, place.get(&name).await.ok()??).ok()?;
            for stored in wanted {
                assert_eq!(bundle.read(&stored).ok()?, block(stored.id).1[0]);
                restored.push(stored.id);
            }
        }
        restored.sort_unstable();
        Some(restored)
    };
    restored.await.as_ref() == Some(blocks)
}

async fn newest_sound(place: &BackupLocation, made: &[(Manifest, Vec<u64>)]) -> Option<usize> {
    for (at, backup) in made.iter().enumerate().rev() {
        if is_sound(place, backup).await {
            return Some(at);
        }
    }
    None
}

/// Damages a random object, or adds an object that belongs to no backup.
async fn damage(place: &BackupLocation, dir: &TempDir, random: &mut StdRng) {
    let mut objects = place.objects("content").await.unwrap();
    objects.extend(place.objects("").await.unwrap());
    let Some(object) = objects.into_keys().choose(random) else {
        return;
    };
    let path = dir.path().join(object);
    let mut bytes = fs::read(&path).unwrap();
    match random.random_range(0..4) {
        0 => return fs::remove_file(path).unwrap(),
        1 => return fs::write(path.with_file_name("Icon\r"), "").unwrap(),
        2 => bytes.truncate(bytes.len() / 2),
        _ => bytes
            .iter_mut()
            .choose(random)
            .into_iter()
            .for_each(|byte| *byte ^= 1 << random.random_range(0..8)),
    }
    fs::write(path, bytes).unwrap();
}

/// Returns the number of backups that were pruned.
async fn run(seed: u64, client: &Client) -> usize {
    let dir = TempDir::new_in("/dev/shm").or_else(|_| TempDir::new()).unwrap();
    let (place, _) = BackupLocation::open(dir.path().to_str().unwrap()).unwrap();
    let mut random = StdRng::seed_from_u64(seed);
    let mut made = Vec::new();
    let mut pruned = 0;
    let mut blocks = vec![1];
    for step in 2..60 {
        let wrong = [0, 0, 0, 0, 0, -8760, 8760, 30][random.random_range(0..8)];
        let now = (500_000 + 6 * step + wrong) * HOUR + step;
        let before = newest_sound(&place, &made).await;
        match random.random_range(0..10) {
            0..=4 => {
                blocks.retain(|_| random.random_bool(0.7));
                blocks.extend([2 * step as u64, 2 * step as u64 + 1]);
                place.remove_leftovers(client).await;
                let begun = begin(&place, now, &blocks).await;
                if random.random_bool(0.2) {
                    begun.lease.release().await;
                } else {
                    let manifest = begun.end(&place).await;
                    assert_eq!(
                        place.choose(None, true).await.unwrap().manifest,
                        manifest,
                        "seed {seed}"
                    );
                    made.push((manifest, blocks.clone()));
                }
            }
            5..=6 => {
                damage(&place, &dir, &mut random).await;
                continue;
            }
            _ => {
                let keep = Keep {
                    within: Duration::from_secs(random.random_range(0..2) * 86_400),
                    last: random.random_range(0..2),
                    daily: random.random_range(0..3),
                    ..Keep::default()
                };
                let now = DateTime::from_timestamp_millis(now).unwrap();
                let names = place.outdated_at(&keep, now).await.unwrap().names;
                pruned += names.len();
                match names.first().filter(|_| random.random_bool(0.2)) {
                    Some(killed_after) => place.remove(&format!("{killed_after}.json")).await.unwrap(),
                    // Ignore the error: the sweep refuses to free anything while a damaged backup remains.
                    None => drop(place.delete_all(client, &names).await),
                }
            }
        }
        assert!(
            newest_sound(&place, &made).await >= before,
            "seed {seed}, step {step}"
        );
    }
    pruned
}

#[tokio::test]
async fn the_newest_sound_backup_can_always_be_restored() {
    // Backups with content need no cluster to be deleted.
    let client = Client::connect(Source::servers("127.0.0.1:1").unwrap(), Options::default())
        .await
        .unwrap();
    let seeds = std::env::var("MINFS_SEEDS").map_or(12, |seeds| seeds.parse().unwrap());
    let mut pruned = 0;
    for seed in 0..seeds {
        pruned += run(seed, &client).await;
    }
    assert!(pruned as u64 > 5 * seeds, "{pruned}");
}
