//! Compares timelines with a model that forgets nothing, while writes, compactions, steps of the archive and crashes
//! happen in random order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use stentor_harness::settings;
use stentor_mvcc::history::{
    Difference, Error, Precision, Retention, Search, Timeline, TimelineChange, TreeEntry, usage,
};
use stentor_mvcc::{ChangeId, Record};
use stentor_proto::{KeyInterval, Revision};

use super::fixture::{Fixture, UNLIMITED, all, revision};

/// Keys that are prefixes of each other, with the bytes that the archive escapes.
const KEYS: [&[u8]; 10] = [
    b"\0",
    b"a",
    b"a\0",
    b"a\0\xff",
    b"a/",
    b"a/b",
    b"a/c/d",
    b"a/c/e",
    b"a0",
    b"\xff\xff",
];

const PREFIXES: [&[u8]; 5] = [b"", b"a", b"a/", b"a\0", b"\xff"];

/// Number of times that each situation was checked.
#[derive(Debug, Default)]
struct Reached {
    archived_reads: u64,
    reads_of_trimmed_archives: u64,
    reads_while_copying: u64,
    refusals: u64,
    crashes: u64,
}

/// All changes that were ever made.
#[derive(Default)]
struct Model(Vec<Record>);

impl Model {
    fn state(&self, range: &KeyInterval, before: ChangeId) -> BTreeMap<Bytes, Record> {
        let changes = self
            .0
            .iter()
            .filter(|change| change.id < before && range.contains(change.key()));
        let mut state: BTreeMap<_, _> = changes
            .map(|change| (change.key_bytes(), change.clone()))
            .collect();
        state.retain(|_, change| !change.is_delete());
        state
    }

    fn at(&self, range: &KeyInterval, at: Revision) -> BTreeMap<Bytes, Record> {
        self.state(range, at.next().into())
    }

    fn diff(&self, range: &KeyInterval, from: Revision, to: Revision) -> Vec<Difference> {
        let earlier = from.min(to);
        let later = from.max(to);
        let deletion = |key: &Bytes| {
            let last = self
                .0
                .iter()
                .rfind(|change| change.key() == key && change.id.revision <= later);
            last.filter(|change| change.is_delete() && change.id.revision > earlier)
                .cloned()
        };
        let (from, to) = (self.at(range, from), self.at(range, to));
        let value =
            |record: &Option<Record>| record.as_ref().map(|record| record.pair().unwrap().value);
        let keys: BTreeSet<_> = from.keys().chain(to.keys()).collect();
        let pairs = keys.into_iter().map(|key| Difference {
            before: from.get(key).cloned(),
            after: to.get(key).cloned(),
            deletion: deletion(key),
        });
        pairs
            .filter(|pair| value(&pair.before) != value(&pair.after))
            .collect()
    }

    fn changes(&self, range: &KeyInterval, from: ChangeId) -> Vec<TimelineChange> {
        let change = |record: &Record| {
            let replaced = self
                .state(&KeyInterval::key(record.key_bytes()), record.id)
                .into_values()
                .next();
            TimelineChange {
                record: record.clone(),
                replaced,
            }
        };
        self.0
            .iter()
            .filter(|record| record.id >= from && range.contains(record.key()))
            .map(change)
            .collect()
    }

    /// Returns the changes of a key that were not replaced before `oldest`, newest first.
    fn versions(&self, key: &[u8], oldest: Revision) -> Vec<Record> {
        let key = KeyInterval::key(key.to_vec());
        let later = self
            .changes(&key, oldest.next().into())
            .into_iter()
            .rev()
            .map(|change| change.record);
        later.chain(self.at(&key, oldest).into_values()).collect()
    }

    fn tree(&self, prefix: &[u8], at: Revision) -> Vec<TreeEntry> {
        let mut entries = Vec::new();
        for (key, put) in self.at(&KeyInterval::prefix(prefix.to_vec()), at) {
            let name = key[prefix.len()..]
                .iter()
                .position(|&b| b == b'/')
                .map(|at| key.slice(..=prefix.len() + at));
            match (name, entries.last_mut()) {
                (Some(name), Some(TreeEntry::Prefix { prefix, keys, .. })) if name == *prefix => {
                    *keys += 1
                }
                (Some(prefix), _) => entries.push(TreeEntry::Prefix {
                    prefix,
                    keys: 1,
                    is_exact: true,
                }),
                (None, _) => entries.push(TreeEntry::Key {
                    key,
                    modified: put.id.revision,
                }),
            }
        }
        entries
    }
}

/// Returns the part of a range from a key on.
fn rest(range: &KeyInterval, start: Bytes) -> KeyInterval {
    KeyInterval::from_wire(start, range.to_wire().1)
}

fn check(
    timeline: &Timeline<'_>,
    model: &Model,
    random: &mut StdRng,
    reached: &mut Reached,
) -> Result<Revision, Error> {
    let oldest = timeline.oldest()?.revision;
    let newest = timeline.newest();
    let [at, other] = [(); 2].map(|()| revision(random.random_range(oldest.get()..=newest.get())));
    let key = *KEYS.choose(random).unwrap();
    let prefix = *PREFIXES.choose(random).unwrap();
    let range = match random.random_range(0..4) {
        0 => KeyInterval::key(key),
        1 => KeyInterval::interval(key, *KEYS[1..].choose(random).unwrap()),
        _ => KeyInterval::prefix(prefix),
    };
    let first = range.start().clone();
    let limit = random.random_range(1..6);

    let pairs = all(first.clone(), |start| {
        timeline.range(&rest(&range, start), at, limit)
    })?;
    assert_eq!(
        pairs,
        model.at(&range, at).into_values().collect::<Vec<_>>(),
        "{range:?} at {at}"
    );

    let differences = all(first, |start| {
        timeline.diff(&rest(&range, start), at, other, limit)
    })?;
    assert_eq!(
        differences,
        model.diff(&range, at, other),
        "{range:?} from {at} to {other}"
    );

    let changes = all(at.next().into(), |from| {
        timeline.changes(&range, from, true, limit)
    })?;
    assert_eq!(
        changes,
        model.changes(&range, at.next().into()),
        "{range:?} after {at}"
    );

    let mut recent = all(newest.next().into(), |before| {
        timeline.changes_before(&range, before, true, limit)
    })?;
    recent.reverse();
    assert_eq!(
        recent,
        model.changes(&range, timeline.start()),
        "{range:?}, newest first"
    );

    let search = Search {
        text: b"\0",
        in_values: true,
        match_case: false,
    };
    let page = |start| {
        Ok(timeline
            .search(&[rest(&range, start)], at, search, limit)?
            .page)
    };
    let found: Vec<_> = all(range.start().clone(), page)?
        .into_iter()
        .map(|found| found.record)
        .collect();
    let has_zero = |put: &Record| put.key().contains(&0) || put.pair().unwrap().value.contains(&0);
    assert_eq!(
        found,
        pairs.into_iter().filter(has_zero).collect::<Vec<_>>(),
        "{range:?} at {at}"
    );

    assert_eq!(
        all(Bytes::new(), |start| timeline
            .browse(prefix, &start, at, limit))?,
        model.tree(prefix, at)
    );

    let versions = all(Revision::MAX, |up_to| timeline.versions(key, up_to, limit))?;
    let every: Vec<_> = model
        .0
        .iter()
        .rev()
        .filter(|change| change.key() == key)
        .cloned()
        .collect();
    assert!(
        versions.starts_with(&model.versions(key, oldest)) && every.starts_with(&versions),
        "{key:?}"
    );

    if let Some(change) = model.0.iter().find(|change| change.id.revision == at) {
        assert_eq!(timeline.stamp(at)?.unix_ms, change.time_unix_ms);
        assert_eq!(
            timeline.revision_at(change.time_unix_ms + 1, &[])?.revision,
            at
        );
    }

    if oldest > Revision::FIRST {
        assert!(matches!(
            timeline.range(&range, oldest.previous(), 1),
            Err(Error::TooOld { .. })
        ));
        reached.refusals += 1;
    }
    assert!(matches!(
        timeline.range(&range, newest.next(), 1),
        Err(Error::Future { .. })
    ));
    Ok(at)
}

/// Checks that the sizes are those of the quota, whatever a compaction has done so far.
fn check_usage(fixture: &Fixture, model: &Model, seed: u64) {
    let view = fixture.store.view();
    let found = usage(&view, b"", Precision::Exact, fixture.now_ms, &[], &[]).unwrap();
    let stored: u64 = found.rows.iter().map(|row| row.stored_bytes.value).sum();
    let current: u64 = model
        .at(&KeyInterval::all(), view.revision())
        .values()
        .map(Record::logical_bytes)
        .sum();
    assert_eq!(
        stored + found.unexplained_bytes,
        view.counted_bytes(),
        "seed {seed}"
    );
    assert_eq!(
        stored - found.total.history_bytes.value,
        current,
        "seed {seed}"
    );
    let is_compacting = view
        .compacted()
        .is_some_and(|compacted| compacted > fixture.store.compaction_finished());
    assert!(
        is_compacting || found.unexplained_bytes == 0,
        "seed {seed}: {found:?}"
    );
}

fn run(seed: u64, reached: &mut Reached) {
    let mut random = StdRng::seed_from_u64(seed);
    let retention = match seed % 3 {
        0 => UNLIMITED,
        1 => Retention {
            quota_bytes: random.random_range(1..3_000),
            ..UNLIMITED
        },
        _ => Retention {
            age: Duration::from_millis(random.random_range(100..1_000)),
            ..UNLIMITED
        },
    };
    let mut fixture = Fixture::new(retention);
    let mut model = Model::default();

    for _ in 0..400 {
        let before = fixture.store.view().revision();
        let compacted = fixture.store.view().compacted().unwrap_or_default();
        fixture.now_ms += 10;
        match random.random_range(0..100) {
            // One key changes often, so that reads have to skip many of its versions.
            0..20 => drop(fixture.put(KEYS[1], [random.random_range(0..3)])),
            20..40 => drop(fixture.put(
                KEYS.choose(&mut random).unwrap(),
                [random.random_range(0..3)],
            )),
            40..45 => drop(fixture.delete(&KeyInterval::key(*KEYS.choose(&mut random).unwrap()))),
            45..47 => {
                fixture.delete(&KeyInterval::prefix(*PREFIXES.choose(&mut random).unwrap()));
            }
            47..52 if before > compacted => {
                let at = revision(random.random_range(compacted.get() + 1..=before.get()));
                fixture.store.compact(at).unwrap();
            }
            47..67 => drop(fixture.step().unwrap()),
            67..82 => {
                let max_records = random.random_range(1..10);
                fixture.store.compact_step(max_records).unwrap();
            }
            82 => {
                fixture = fixture.crash_as(1);
                reached.crashes += 1;
            }
            _ => {
                let at = fixture.read(|timeline| check(timeline, &model, &mut random, reached));
                let at = at.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
                check_usage(&fixture, &model, seed);
                reached.archived_reads += u64::from(at < compacted);
                reached.reads_of_trimmed_archives +=
                    u64::from(at < compacted && fixture.oldest() > Revision::FIRST);
                reached.reads_while_copying +=
                    u64::from(fixture.archive.end().is_some_and(|end| end < compacted));
            }
        }

        let view = fixture.store.view();
        model.0.extend(
            view.history(before.next(), view.revision())
                .unwrap()
                .map(Result::unwrap),
        );
    }

    assert!(fixture.settle().unwrap() <= retention.quota_bytes);
    if retention == UNLIMITED {
        assert_eq!(
            fixture.oldest(),
            Revision::FIRST,
            "seed {seed} has lost history"
        );
    }

    // Nothing may remain when everything is too old.
    fixture.pass(1_000);
    assert!(
        retention.age == Duration::MAX || fixture.pass(1_000) == 0,
        "seed {seed}"
    );
}

#[test]
fn timelines_agree_with_a_model() {
    let mut reached = Reached::default();
    let first = settings::seed(0);
    for seed in first
        ..first
            + settings::count("STENTOR_CASES", settings::quick_or_ci(400_u64, 1_000)).div_ceil(10)
    {
        run(seed, &mut reached);
    }
    let Reached {
        archived_reads,
        reads_of_trimmed_archives,
        reads_while_copying,
        refusals,
        crashes,
    } = reached;
    let counts = [
        archived_reads,
        reads_of_trimmed_archives,
        reads_while_copying,
        refusals,
        crashes,
    ];
    assert!(counts.iter().all(|count| *count > 20), "{reached:?}");
}
