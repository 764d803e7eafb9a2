//! Applies what `follow` yields to a map, under random writes, compactions, restores, disconnections and restarts of the
//! program. The map must equal the store at each mark, and no event may be missing outside of a gap.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use rand::prelude::*;
use stentor_client::{Client, ErrorKind, Follow, Gap, KeyRange, Position, Revision, Update, txn};

use super::fixture::{Data, Fixture, Server};

/// How often each situation was reached.
pub(crate) type Reached = BTreeMap<&'static str, u32>;

/// The range is a segment of a namespace, with other keys between its parts and around it.
const NAMESPACE: &str = "/ns/";
const KEYS: [&str; 10] = [
    "s", "t", "t-", "t/0", "t/1", "t/2", "t/3", "t/4", "t/5", "u",
];

fn range() -> KeyRange {
    KeyRange::segment("t")
}

type Pairs = BTreeMap<Bytes, (Bytes, Revision)>;

/// A key with its new value, or `None` for a deletion.
type Event = (Bytes, Option<Bytes>);

struct Run<'a> {
    random: StdRng,
    writer: Client,
    /// The events of each revision.
    history: BTreeMap<Revision, Vec<Event>>,
    follow: Follow,
    map: Pairs,
    position: Option<Position>,
    /// Kind of the gap that the faults since the last mark justify.
    expected_gap: Option<ErrorKind>,
    reached: &'a mut Reached,
}

/// Runs rounds of faults on a server that is empty at first.
pub(crate) async fn run(
    fixture: &mut Fixture<impl Server>,
    seed: u64,
    rounds: usize,
    reached: &mut Reached,
) {
    println!("seed {seed}");
    let client = fixture.client.namespaced(NAMESPACE);
    let mut run = Run {
        random: StdRng::seed_from_u64(seed),
        writer: fixture.direct_client().unwrap().namespaced(NAMESPACE),
        history: BTreeMap::new(),
        follow: client.follow(range()),
        map: Pairs::new(),
        position: None,
        expected_gap: None,
        reached,
    };
    run.write_some().await;
    run.catch_up().await;
    for _ in 0..rounds {
        let is_away = run.random.random_bool(0.8);
        if is_away {
            fixture.disconnect().await.unwrap();
        }
        if run.random.random_bool(0.25) {
            run.restart(&client);
        }
        match run.random.random_range(0..4) {
            // Not together with a compaction, which can hide a restore.
            0 if is_away => run.restore(fixture).await,
            1 | 2 => run.compact().await,
            _ => run.write_some().await,
        }
        fixture.reconnect();
        run.catch_up().await;
    }
}

/// Checks that the runs have reached every situation that a server without retained history allows.
pub(crate) fn check_coverage(reached: &Reached) {
    for what in [
        "event",
        "restart",
        "compacted gap",
        "restore gap",
        "reused revision",
        "delete in a gap",
        "put in a gap",
    ] {
        assert!(reached.contains_key(what), "no {what} in {reached:?}");
    }
}

impl Run<'_> {
    fn count(&mut self, what: &'static str) {
        *self.reached.entry(what).or_default() += 1;
    }

    fn newest(&self) -> Revision {
        self.history
            .keys()
            .next_back()
            .copied()
            .unwrap_or(Revision::FIRST)
    }

    fn pairs_at(&self, revision: Revision) -> Pairs {
        let mut pairs = Pairs::new();
        for (at, events) in self.history.range(..=revision) {
            for (key, value) in events {
                match value {
                    Some(value) => pairs.insert(key.clone(), (value.clone(), *at)),
                    None => pairs.remove(key),
                };
            }
        }
        pairs
    }

    fn value(&mut self) -> Option<Bytes> {
        Some(self.random.random::<u64>().to_string().into())
    }

    async fn write(&mut self, events: Vec<Event>) {
        let ops = events.iter().map(|(key, value)| match value {
            Some(value) => txn::Op::from(txn::put(key, value)),
            None => txn::delete(key).into(),
        });
        let revision = self.writer.txn().then_all(ops).await.unwrap().revision;
        assert_eq!(revision, self.newest().next());
        self.history.insert(revision, events);
    }

    async fn write_some(&mut self) {
        for _ in 0..self.random.random_range(1..6) {
            let existing = self.pairs_at(self.newest());
            let mut keys = KEYS.map(Bytes::from);
            keys.shuffle(&mut self.random);
            let mut events = Vec::new();
            for key in keys.into_iter().take(self.random.random_range(1..4)) {
                let is_deleted = existing.contains_key(&key) && self.random.random_bool(0.5);
                events.push((key, if is_deleted { None } else { self.value() }));
            }
            self.write(events).await;
        }
    }

    async fn compact(&mut self) {
        self.write_some().await;
        self.writer.compact(self.newest()).physical().await.unwrap();
        self.write_some().await;
        self.expected_gap = Some(ErrorKind::Compacted);
        self.count("compaction");
    }

    /// Loses the last revisions, and writes others.
    async fn restore(&mut self, fixture: &mut Fixture<impl Server>) {
        let seen = self.newest();
        let kept = self
            .history
            .len()
            .saturating_sub(self.random.random_range(1..6));
        fixture.restart_with(Data::RolledBack).await.unwrap();
        self.writer = fixture.direct_client().unwrap().namespaced(NAMESPACE);
        for events in std::mem::take(&mut self.history).into_values().take(kept) {
            self.write(events).await;
        }
        self.write_some().await;
        self.expected_gap = Some(ErrorKind::HistoryReset);
        if self.newest() >= seen {
            self.count("reused revision");
        }
    }

    fn restart(&mut self, client: &Client) {
        let saved = self.position.as_ref().unwrap().to_string();
        let keys = self
            .map
            .iter()
            .map(|(key, (_, revision))| (key.clone(), *revision));
        self.follow = client.follow(range()).resume(saved.parse().unwrap(), keys);
        self.count("restart");
    }

    /// Puts a key of the range, and checks all updates up to it.
    async fn catch_up(&mut self) {
        let last = (Bytes::from("t/3"), self.value());
        self.write(vec![last]).await;
        while self.check_next_mark().await != self.newest() {}
        assert_ne!(
            self.expected_gap.take(),
            Some(ErrorKind::HistoryReset),
            "the restore went unnoticed"
        );
    }

    async fn check_next_mark(&mut self) -> Revision {
        let before = self.position.as_ref().map(Position::revision);
        let mut events = Vec::new();
        let mut gap: Option<Gap> = None;
        let position = loop {
            let update = tokio::time::timeout(Duration::from_secs(120), self.follow.next())
                .await
                .expect("an update");
            match update.unwrap().unwrap() {
                Update::Put(pair) => {
                    let new = (pair.value().clone(), pair.mod_revision());
                    let old = self.map.insert(pair.key().clone(), new.clone());
                    let is_restored = gap
                        .as_ref()
                        .is_some_and(|gap| gap.cause.kind() == ErrorKind::HistoryReset);
                    assert!(old != Some(new) || is_restored, "{pair:?} is repeated");
                    events.push((pair.key().clone(), Some(pair.value().clone())));
                    self.count(if gap.is_some() {
                        "put in a gap"
                    } else {
                        "event"
                    });
                }
                Update::Delete(pair) => {
                    assert!(
                        self.map.remove(pair.key()).is_some(),
                        "{pair:?} is deleted, but unknown"
                    );
                    events.push((pair.key().clone(), None));
                    self.count(if gap.is_some() {
                        "delete in a gap"
                    } else {
                        "event"
                    });
                }
                Update::Gap(found) => {
                    assert_eq!(events, [], "a gap within a revision");
                    assert_eq!(
                        Some(found.cause.kind()),
                        self.expected_gap.take(),
                        "{found}"
                    );
                    self.count(if found.cause.kind() == ErrorKind::Compacted {
                        "compacted gap"
                    } else {
                        "restore gap"
                    });
                    gap = Some(found);
                }
                Update::Synced(position) => break position,
            }
        };
        let revision = position.revision();
        let mut stored = self.pairs_at(revision);
        stored.retain(|key, _| range().contains(key));
        assert_eq!(self.map, stored, "at revision {revision}");
        if let Some(gap) = gap {
            assert_eq!((Some(gap.after), gap.until), (before, revision));
        } else if let Some(before) = before {
            let due = self
                .history
                .range(before.next()..=revision)
                .flat_map(|(_, events)| events);
            assert_eq!(
                events,
                due.filter(|(key, _)| range().contains(key))
                    .cloned()
                    .collect::<Vec<_>>()
            );
        }
        self.position = Some(position);
        revision
    }
}
