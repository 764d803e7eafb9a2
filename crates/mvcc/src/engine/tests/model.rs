//! Compares random operations on an engine with a model.
//!
//! `STENTOR_CASES` sets the number of cases in memory, `STENTOR_ROCKSDB_CASES` on RocksDB, and `STENTOR_SEED` the first
//! seed.

use std::collections::BTreeMap;

use bytes::Bytes;
use stentor_harness::settings;

use super::super::memory::Disk;
use super::super::{Batch, Durability, Engine, EngineEntry, Family, Read};
use super::Random;
use super::behaviour::{History, Meta, TestStorage, entries};

type Key = [u8; 12];
type State = BTreeMap<(Family, Bytes), Bytes>;

/// A storage that can also simulate failures.
trait FaultyStorage: TestStorage {
    /// Discards data that is not durable. Returns false if not supported.
    fn crash(&self) -> bool {
        false
    }

    /// Makes all data durable without the engine's involvement. Returns false if not supported.
    fn write_back(&self) -> bool {
        false
    }
}

impl FaultyStorage for Disk {
    fn crash(&self) -> bool {
        Disk::crash(self);
        true
    }

    fn write_back(&self) -> bool {
        Disk::write_back(self);
        true
    }
}

#[cfg(feature = "rocksdb")]
impl FaultyStorage for super::rocksdb::Directory {}

/// Expected content of the engine.
struct Model {
    random: Random,
    now: State,
    /// Expected content after a crash.
    durable: State,
    /// Number of times each action was taken.
    counts: BTreeMap<&'static str, u64>,
}

impl Model {
    fn new() -> Model {
        Model {
            random: Random::new(0),
            now: State::new(),
            durable: State::new(),
            counts: BTreeMap::new(),
        }
    }

    fn family(&mut self) -> Family {
        if self.random.below(2) == 0 {
            History
        } else {
            Meta
        }
    }

    /// Returns one of few keys, so that they are overwritten, deleted and scanned often.
    fn key(&mut self) -> Key {
        let mut key = [0; 12];
        key[7] = self.random.below(8) as u8;
        key[11] = self.random.below(4) as u8;
        key
    }

    fn bound(&mut self) -> Bytes {
        let key = self.key();
        let length = self.random.below(13) as usize;
        Bytes::copy_from_slice(&key[..length])
    }

    fn value(&mut self) -> Bytes {
        let length = [0, 3, 40, 300][self.random.below(4) as usize];
        Bytes::from(vec![self.random.next() as u8; length])
    }

    fn write(&mut self, engine: &dyn Engine) {
        let mut batch = Batch::default();
        for _ in 0..self.random.below(6) {
            let family = self.family();
            let key = Bytes::copy_from_slice(&self.key());
            if self.random.below(10) < 7 {
                let value = self.value();
                batch.put(family, &key, &value);
                self.now.insert((family, key), value);
            } else {
                batch.delete(family, &key);
                self.now.remove(&(family, key));
            }
        }
        let durability = if self.random.below(4) == 0 {
            Durability::Synced
        } else {
            Durability::Buffered
        };
        engine.write(batch, durability).unwrap();
        if durability == Durability::Synced {
            self.durable = self.now.clone();
        }
    }

    /// Compares a random kind of read.
    fn read(&mut self, read: &dyn Read, expected: &State) {
        let family = self.family();
        match self.random.below(3) {
            0 => {
                let key = self.key();
                let found = read.get(family, &key).unwrap();
                assert_eq!(
                    found.as_ref(),
                    expected.get(&(family, Bytes::copy_from_slice(&key)))
                );
            }
            1 => {
                let mut keys: Vec<Key> = (0..self.random.below(40)).map(|_| self.key()).collect();
                if self.random.below(2) == 0 {
                    keys.sort();
                }
                let found = super::get_many(read, family, &keys);
                let expected: Vec<Option<Bytes>> = keys
                    .iter()
                    .map(|key| {
                        expected
                            .get(&(family, Bytes::copy_from_slice(key)))
                            .cloned()
                    })
                    .collect();
                assert_eq!(found, expected);
            }
            _ => {
                let from = self.bound();
                let to = (self.random.below(3) > 0).then(|| self.bound());
                assert_eq!(
                    entries(read, family, &from, to.as_deref()),
                    scan(expected, family, &from, to.as_ref())
                );
            }
        }
    }

    /// Performs a random step on an open engine.
    fn step<'a>(
        &mut self,
        storage: &dyn FaultyStorage,
        engine: &'a dyn Engine,
        views: &mut Vec<(Box<dyn Read + 'a>, State)>,
    ) {
        let name = match self.random.below(100) {
            0..45 => {
                self.write(engine);
                "write"
            }
            45..65 => {
                let now = self.now.clone();
                self.read(engine, &now);
                "read"
            }
            65..80 if !views.is_empty() => {
                let chosen = self.random.below(views.len() as u64) as usize;
                if self.random.below(4) == 0 {
                    views.swap_remove(chosen);
                    "end of a view"
                } else {
                    let (view, state) = &views[chosen];
                    self.read(&**view, state);
                    "read of a view"
                }
            }
            80..84 if views.len() < 3 => {
                views.push((engine.view(), self.now.clone()));
                "view"
            }
            84..90 => {
                let family = self.family();
                let key = self.key();
                let found = engine.get_persisted(family, &key).unwrap();
                if storage.persists_when_asked() {
                    self.durable = self.now.clone();
                }
                assert_eq!(
                    found.as_ref(),
                    self.durable.get(&(family, Bytes::copy_from_slice(&key)))
                );
                "persisted"
            }
            90..93 => {
                engine.sync().unwrap();
                self.durable = self.now.clone();
                "sync"
            }
            93..95 => {
                engine.flush().unwrap();
                self.durable = self.now.clone();
                "flush"
            }
            95..97 => {
                let family = self.family();
                let to = self.bound();
                engine.flush().unwrap();
                engine.reclaim(family, Some(&to)).unwrap();
                self.durable = self.now.clone();
                "reclaim"
            }
            97..100 if storage.write_back() => {
                self.durable = self.now.clone();
                "write-back"
            }
            _ => return,
        };

        *self.counts.entry(name).or_default() += 1;
    }

    /// Performs steps until the engine is closed.
    fn life(&mut self, storage: &dyn FaultyStorage) {
        let engine = storage.open().unwrap();
        self.durable = self.now.clone();
        let mut views = Vec::new();
        for _ in 0..self.random.below(60) {
            self.step(storage, &*engine, &mut views);
        }
        for family in [History, Meta] {
            assert_eq!(
                entries(&*engine, family, b"", None),
                scan(&self.now, family, b"", None)
            );
        }
        let name = if self.random.below(2) == 0 && storage.crash() {
            self.now = self.durable.clone();
            "crash"
        } else {
            "reopening"
        };
        *self.counts.entry(name).or_default() += 1;
    }
}

fn scan(state: &State, family: Family, from: &[u8], to: Option<&Bytes>) -> Vec<EngineEntry> {
    let of_family = state.iter().filter(|((of, _), _)| *of == family);
    let entries = of_family.map(|((_, key), value)| (key.clone(), value.clone()));
    entries
        .filter(|(key, _)| *key >= from && to.is_none_or(|to| key < to))
        .collect()
}

/// Runs cases on new hosts, and requires that every action was taken.
fn run<L: FaultyStorage>(variable: &str, cases: u64, new_storage: impl Fn() -> L, things: &[&str]) {
    let cases = settings::count(variable, cases);
    let first = settings::seed(1);
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for seed in first..first + cases {
        println!("seed {seed}");
        let storage = new_storage();
        let mut model = Model {
            random: Random::new(seed),
            ..Model::new()
        };
        for _ in 0..1 + model.random.below(8) {
            model.life(&storage);
        }
        model
            .counts
            .into_iter()
            .for_each(|(name, count)| *counts.entry(name).or_default() += count);
    }
    println!("{counts:?}");
    // A single case, used to reproduce a failure, doesn't reach everything.
    for thing in things.iter().filter(|_| cases >= 10) {
        assert!(
            counts.contains_key(thing),
            "{thing} was not reached: {counts:?}"
        );
    }
}

const EVERYWHERE: [&str; 10] = [
    "write",
    "read",
    "view",
    "read of a view",
    "end of a view",
    "persisted",
    "sync",
    "flush",
    "reclaim",
    "reopening",
];

#[test]
fn memory_engine_agrees_with_the_model() {
    run(
        "STENTOR_CASES",
        500,
        Disk::new,
        &[&EVERYWHERE[..], &["crash", "write-back"]].concat(),
    );
}

#[cfg(feature = "rocksdb")]
#[test]
fn rocksdb_with_a_log_agrees_with_the_model() {
    use super::super::rocksdb::Options;
    run(
        "STENTOR_ROCKSDB_CASES",
        15,
        || super::rocksdb::Directory::new(Options::default()),
        &EVERYWHERE,
    );
}

#[cfg(feature = "rocksdb")]
#[test]
fn rocksdb_without_a_log_agrees_with_the_model() {
    use super::super::rocksdb::Options;
    run(
        "STENTOR_ROCKSDB_CASES",
        15,
        || super::rocksdb::Directory::new(Options::replayed()),
        &EVERYWHERE,
    );
}
