//! Runs random operations with crashes, and checks that every acknowledged change survives.

use std::collections::BTreeMap;

use super::*;

/// The ids of the blocks, so few that they are often written again.
const IDS: std::ops::Range<u64> = 1..9;

#[derive(Debug, Clone)]
enum Step {
    /// Blocks with these ids and sizes. Some are too large for a pack.
    Put(Vec<(u64, usize)>),
    Delete(Vec<u64>),
    /// Writes small blocks, with a flush that fails.
    FailedPut(Vec<(u64, usize)>),
    FailedDelete(u64),
    Compact,
    Restart,
    /// A crash during a put of small blocks or a delete. The disk has the part `cut` of what was written last, without the
    /// sectors in `lost`.
    Crash {
        put: Vec<(u64, usize)>,
        delete: Vec<u64>,
        cut: f64,
        lost: u64,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let small = || prop::collection::vec((IDS, 0_usize..1999), 1..5);
    let any_size = prop::collection::vec((IDS, 0_usize..2600), 1..5);
    let ids = || prop::collection::vec(IDS, 1..4);
    prop_oneof![
        8 => any_size.prop_map(Step::Put),
        4 => ids().prop_map(Step::Delete),
        1 => small().prop_map(Step::FailedPut),
        1 => IDS.prop_map(Step::FailedDelete),
        2 => Just(Step::Compact),
        1 => Just(Step::Restart),
        2 => (small(), ids(), 0.0..1.3, any::<u64>(), any::<bool>()).prop_map(|(put, delete, cut, lost, puts)| Step::Crash {
            put: if puts { put } else { Vec::new() },
            delete,
            cut,
            lost: if lost % 3 == 0 { 0 } else { lost },
        }),
    ]
}

type Model = BTreeMap<u64, Vec<u8>>;

struct Trial {
    dir: TempDir,
    store: BlockStore,
    model: Model,
    seed: u8,
}

impl Trial {
    fn blocks(&mut self, sizes: &[(u64, usize)]) -> Vec<(BlockId, Vec<Bytes>)> {
        self.seed = self.seed.wrapping_add(1);
        let block = |(id, size): &(u64, usize)| (BlockId(*id), vec![bytes(*size, self.seed).into()]);
        let mut blocks: BTreeMap<u64, _> = BTreeMap::new();
        // If two blocks with the same id are written concurrently, either may win.
        sizes
            .iter()
            .map(block)
            .for_each(|block| _ = blocks.insert(block.0.0, block));
        blocks.into_values().collect()
    }

    fn run(&mut self, step: &Step) {
        match step {
            Step::Put(sizes) => {
                let blocks = self.blocks(sizes);
                let results = wait(self.store.put_unchecked(blocks.clone()));
                results.into_iter().for_each(|result| result.unwrap());
                self.model
                    .extend(blocks.into_iter().map(|(id, data)| (id.0, data.concat())));
            }
            Step::Delete(ids) => {
                let blocks = ids.iter().copied().map(BlockId).collect();
                wait(self.store.delete_all(blocks))
                    .into_iter()
                    .for_each(|result| _ = result.unwrap());
                ids.iter().for_each(|id| _ = self.model.remove(id));
            }
            Step::FailedPut(sizes) => {
                let blocks = self.blocks(sizes);
                fail_next_flush(&self.dir);
                assert!(wait(self.store.put_unchecked(blocks)).iter().all(Result::is_err));
            }
            Step::FailedDelete(id) => {
                let packed = matches!(self.store.inner.index().get(BlockId(*id)), Some(State::Packed(_)));
                if packed {
                    fail_next_flush(&self.dir);
                    wait(self.store.delete(BlockId(*id))).unwrap_err();
                }
            }
            Step::Compact => compact(&self.store),
            Step::Restart => {
                self.store.close();
                self.store = open(&self.dir);
            }
            Step::Crash {
                put,
                delete,
                cut,
                lost,
            } => self.crash(put, delete, *cut, *lost),
        }
    }

    fn crash(&mut self, put: &[(u64, usize)], delete: &[u64], cut: f64, lost: u64) {
        let flushed: BTreeMap<u32, u32> = {
            let index = self.store.inner.index();
            index
                .packs
                .iter()
                .map(|(number, pack)| (*number, pack.end))
                .collect()
        };
        let after = crashed(&self.dir);
        let mut possible = self.model.clone();
        if put.is_empty() {
            let packed =
                |id: &u64| matches!(self.store.inner.index().get(BlockId(*id)), Some(State::Packed(_)));
            let delete: Vec<u64> = delete.iter().copied().filter(packed).collect();
            delete.iter().for_each(|id| _ = possible.remove(id));
            wait(self.store.delete_all(delete.into_iter().map(BlockId).collect()));
        } else {
            let blocks = self.blocks(put);
            possible.extend(blocks.iter().map(|(id, data)| (id.0, data.concat())));
            wait(self.store.put_unchecked(blocks));
        }
        fs::create_dir_all(after.path().join(FOLDER)).unwrap();
        for number in packs(&self.dir) {
            let begin = *flushed.get(&number).unwrap_or(&format::HEADER) as usize;
            let mut content = fs::read(pack(&self.dir, number)).unwrap();
            let written = content.len() - begin;
            content.truncate(begin + (written as f64 * cut) as usize);
            for (n, sector) in content[begin..].chunks_mut(512).enumerate() {
                if lost >> (n % 64) & 1 == 1 {
                    sector.fill(0);
                }
            }
            fs::write(pack(&after, number), content).unwrap();
        }
        self.store.close();
        self.store = open(&after);
        self.dir = after;
        for id in IDS {
            let found = get(&self.store, id).ok();
            let before = self.model.get(&id);
            let after = possible.get(&id);
            assert!(
                found.as_ref() == before || found.as_ref() == after,
                "block {id} after a crash"
            );
            match found {
                Some(data) => _ = self.model.insert(id, data),
                None => _ = self.model.remove(&id),
            }
        }
    }

    fn check(&self) {
        let good: Vec<u64> = self.model.keys().copied().collect();
        assert_eq!(self.store.inventory(), inventory(&good, &[]));
        for (id, data) in &self.model {
            assert!(
                get(&self.store, *id).unwrap() == *data,
                "block {id} has other data"
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn random_histories_lose_nothing(steps in prop::collection::vec(step(), 1..30)) {
        let dir = TempDir::new().unwrap();
        let mut trial = Trial { store: open(&dir), dir, model: Model::new(), seed: 0 };
        for step in &steps {
            trial.run(step);
            trial.check();
        }
        trial.run(&Step::Restart);
        trial.check();
    }
}
