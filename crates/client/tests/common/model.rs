//! Applies what `follow` yields to a map, under random writes, compactions, restores and disconnections. The program crashes
//! between any two updates, and keeps only the map and its saved position. The map must equal the store at each mark, and no
//! event may be missing outside of a gap or reset.
//!
//! A *rollback* keeps the cluster's id and loses its last revisions. A *restore* makes a new cluster from any earlier
//! backup, so the clusters of a run form a tree.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rand::prelude::*;
use stentor_client::{Client, ErrorKind, Follow, KeyRange, Position, Reset, Revision, Update, txn};

use super::fixture::{Data, Fixture, Server};

/// A run goes on beyond the first number of rounds until it has reached every situation, and fails at the second.
const ROUNDS: std::ops::Range<usize> = 10..1000;

/// What a server has left of compacted changes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Compacted {
    #[allow(dead_code, reason = "only the tests within one process retain history")]
    Retained,
    NetChanges,
    Lost,
}

impl Compacted {
    fn situations(self) -> BTreeSet<&'static str> {
        let always = [
            "crash among events",
            "crash in a reset",
            "stale key",
            "checkpoint",
            "rollback",
            "compaction",
        ];
        let special: &[_] = match self {
            Compacted::Retained => &["reused revision"],
            Compacted::NetChanges => &["crash in a gap", "delete in a gap"],
            Compacted::Lost => &["delete in a gap", "reset by compaction"],
        };
        always.iter().chain(special).copied().collect()
    }
}

/// The situations of a server that has backups: where a restore takes a program that is running, or that starts with
/// a new client.
const RESTORES: [&str; 4] = [
    "running in a descendant",
    "running in a sibling",
    "starting in a descendant",
    "starting in a sibling",
];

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

/// The events of each revision.
type History = BTreeMap<Revision, Vec<Event>>;

/// The state of the model when a backup was saved, to which a restore returns.
#[derive(Clone)]
struct Backup {
    number: usize,
    history: History,
    compact_revision: Revision,
    ancestry: Vec<u32>,
}

struct Run {
    random: StdRng,
    compacted: Compacted,
    client: Client,
    writer: Client,
    history: History,
    compact_revision: Revision,
    /// The restores that have led to the store, by random numbers.
    ancestry: Vec<u32>,
    backups: Vec<Backup>,
    /// True while the saved position is of another history than the store's.
    is_restored: bool,
    map: Pairs,
    saved: Option<Position>,
    program: Program,
    /// The situations that the run has yet to reach.
    missing: BTreeSet<&'static str>,
}

/// What a crash loses.
struct Program {
    follow: Follow,
    since_mark: SinceMark,
    has_marked: bool,
}

enum SinceMark {
    Events(Vec<Event>),
    Gap,
    Reset { stale: BTreeSet<Bytes> },
}

impl Program {
    /// It connects only when its first update is requested.
    fn new(client: &Client, saved: Option<&Position>) -> Program {
        let saved = saved.map(|position| position.to_string().parse::<Position>().unwrap());
        Program {
            follow: client.follow(range()).resume(saved),
            since_mark: SinceMark::Events(Vec::new()),
            has_marked: false,
        }
    }
}

/// Runs rounds of faults on a server that is empty at first.
pub(crate) async fn run(fixture: &mut Fixture<impl Server>, seed: u64, compacted: Compacted) {
    println!("seed {seed}");
    let client = fixture.client.namespaced(NAMESPACE);
    let mut run = Run {
        random: StdRng::seed_from_u64(seed),
        compacted,
        program: Program::new(&client, None),
        client,
        writer: fixture.direct_client().unwrap().namespaced(NAMESPACE),
        history: BTreeMap::new(),
        compact_revision: Revision::ZERO,
        ancestry: Vec::new(),
        backups: Vec::new(),
        is_restored: false,
        map: Pairs::new(),
        saved: None,
        missing: compacted.situations(),
    };
    run.write_some().await;
    run.catch_up().await;
    run.back_up(fixture);
    if !run.backups.is_empty() {
        run.missing.extend(RESTORES);
    }

    for round in 1..ROUNDS.end {
        run.round(fixture).await;
        if round >= ROUNDS.start && run.missing.is_empty() {
            return;
        }
    }
    panic!("never reached: {:?}", run.missing);
}

impl Run {
    async fn round(&mut self, fixture: &mut Fixture<impl Server>) {
        let is_away = self.random.random_bool(0.8);
        if is_away {
            fixture.disconnect().await.unwrap();
        }
        match self.random.random_range(0..5) {
            0 if is_away => self.roll_back(fixture).await,
            1 if is_away && !self.backups.is_empty() => self.restore(fixture).await,
            2 | 3 => self.compact().await,
            _ => self.write_some().await,
        }
        fixture.reconnect();
        self.catch_up().await;

        if self.random.random_bool(0.3) {
            self.back_up(fixture);
        }
    }

    fn reach(&mut self, situation: &'static str) {
        self.missing.remove(situation);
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
        self.compact_revision = self.newest();
        if self.random.random() {
            self.write_some().await;
        }
        self.reach("compaction");
    }

    fn back_up(&mut self, fixture: &mut Fixture<impl Server>) {
        if let Some(number) = fixture.server.back_up() {
            self.backups.push(Backup {
                number,
                history: self.history.clone(),
                compact_revision: self.compact_revision,
                ancestry: self.ancestry.clone(),
            });
        }
    }

    /// Replaces the cluster by one that is restored from a random backup, and writes other revisions there.
    async fn restore(&mut self, fixture: &mut Fixture<impl Server>) {
        let backup = self.backups.choose(&mut self.random).unwrap().clone();
        let data = Data::Restored(backup.number);
        fixture.restart_with(data).await.unwrap();
        self.writer = fixture.direct_client().unwrap().namespaced(NAMESPACE);

        let is_descendant = backup.ancestry.starts_with(&self.ancestry);
        self.history = backup.history;
        self.compact_revision = backup.compact_revision;
        self.ancestry = backup.ancestry;
        self.ancestry.push(self.random.random());
        self.write_some().await;
        self.is_restored = true;

        // A new client knows the earlier cluster only from the saved position.
        let is_starting = self.random.random();
        if is_starting {
            let client = fixture.server.builder().seed(self.random.random()).build();
            self.client = client.unwrap().namespaced(NAMESPACE);
            self.crash().await;
        }
        self.reach(match (is_starting, is_descendant) {
            (false, true) => "running in a descendant",
            (false, false) => "running in a sibling",
            (true, true) => "starting in a descendant",
            (true, false) => "starting in a sibling",
        });
    }

    /// Loses the last revisions, and writes others. The store has the id of the first cluster.
    async fn roll_back(&mut self, fixture: &mut Fixture<impl Server>) {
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
        self.compact_revision = Revision::ZERO;
        self.ancestry.clear();
        self.is_restored = true;
        self.reach("rollback");
        if self.newest() >= seen {
            self.reach("reused revision");
        }
    }

    /// Ends the program, and lets the store move on without it.
    async fn crash(&mut self) {
        match &self.program.since_mark {
            SinceMark::Events(events) if events.is_empty() => {}
            SinceMark::Events(_) => self.reach("crash among events"),
            SinceMark::Gap => self.reach("crash in a gap"),
            SinceMark::Reset { .. } => self.reach("crash in a reset"),
        }
        self.program = Program::new(&self.client, self.saved.as_ref());

        match self.random.random_range(0..4) {
            0 => {}
            // A compaction can hide a rollback.
            1 | 2 if !self.is_restored => self.compact().await,
            _ => self.write_some().await,
        }
    }

    /// Checks updates until the program has saved the position of a put at the newest revision, so that a restore is evident.
    async fn catch_up(&mut self) {
        loop {
            let last = (Bytes::from("t/3"), self.value());
            self.write(vec![last]).await;
            let written = self.newest();

            while self.check_next_update().await != Some(self.newest()) {}
            if self.newest() == written {
                return;
            }
        }
    }

    /// Returns the revision if the update is a mark, and the program has lived to save it.
    async fn check_next_update(&mut self) -> Option<Revision> {
        if self.random.random_bool(0.08) {
            self.crash().await;
        }

        let next = tokio::time::timeout(Duration::from_secs(120), self.program.follow.next());
        match next.await.expect("an update").unwrap().unwrap() {
            Update::Reset(reset) => self.begin_reset(reset),
            Update::Put(pair) => {
                let key = pair.key().clone();
                let value = pair.value().clone();
                self.map
                    .insert(key.clone(), (value.clone(), pair.mod_revision()));
                self.record((key, Some(value)));
            }
            Update::Delete(pair) => {
                self.map.remove(pair.key());
                self.record((pair.key().clone(), None));
            }
            Update::Gap(gap) => {
                assert_ne!(self.compacted, Compacted::Retained, "{gap}");
                assert!(gap.after < self.compact_revision, "{gap}");
                assert!(!matches!(self.program.since_mark, SinceMark::Reset { .. }));
                self.check_events(gap.after);
                self.program.since_mark = SinceMark::Gap;
            }
            Update::Synced(position) => {
                self.check_mark(position.revision());
                if self.random.random_bool(0.95) {
                    return Some(self.save(position));
                }
                self.crash().await;
            }
        }

        // Without these, a backlog could grow faster than a program that keeps crashing gets through it.
        if let Some(checkpoint) = self.program.follow.checkpoint().cloned()
            && self.random.random()
        {
            self.check_events(checkpoint.revision());
            self.program.since_mark = SinceMark::Events(Vec::new());
            self.saved = Some(checkpoint);
            self.reach("checkpoint");
        }
        None
    }

    fn save(&mut self, position: Position) -> Revision {
        self.is_restored = false;
        self.saved.insert(position).revision()
    }

    fn record(&mut self, event: Event) {
        match &mut self.program.since_mark {
            SinceMark::Events(events) => events.push(event),
            SinceMark::Gap if event.1.is_none() => self.reach("delete in a gap"),
            SinceMark::Gap => {}
            SinceMark::Reset { stale } => {
                stale.remove(&event.0);
            }
        }
    }

    fn begin_reset(&mut self, reset: Reset) {
        let saved = self.saved.as_ref().map(Position::revision);
        match reset.cause.as_ref().map(|cause| cause.kind()) {
            None => assert_eq!(saved, None),
            Some(ErrorKind::HistoryReset) => {
                assert!(self.is_restored || saved == Some(Revision::ZERO), "{reset}");
            }
            Some(kind) => {
                assert_eq!(
                    (kind, self.compacted),
                    (ErrorKind::Compacted, Compacted::Lost)
                );
                assert!(saved < Some(self.compact_revision), "{reset}");
                self.reach("reset by compaction");
            }
        }

        let stale = self.map.keys().cloned().collect();
        self.program.since_mark = SinceMark::Reset { stale };
        // A program needn't save this one.
        if self.random.random() {
            self.save(reset.position);
        }
    }

    fn check_mark(&mut self, revision: Revision) {
        self.check_events(revision);
        let ended = std::mem::replace(&mut self.program.since_mark, SinceMark::Events(Vec::new()));
        if let SinceMark::Reset { stale } = ended {
            for key in stale {
                self.map.remove(&key);
                self.reach("stale key");
            }
        } else {
            assert!(!self.is_restored, "the restore went unnoticed");
        }

        let mut stored = self.pairs_at(revision);
        stored.retain(|key, _| range().contains(key));
        assert_eq!(self.map, stored, "at revision {revision}");
        if !std::mem::replace(&mut self.program.has_marked, true) {
            assert_eq!(revision, self.newest(), "the first mark is behind");
        }
    }

    /// Checks that exactly the events up to a revision have come since the saved position, unless that was announced.
    fn check_events(&self, until: Revision) {
        let SinceMark::Events(events) = &self.program.since_mark else {
            return;
        };
        let saved = self.saved.as_ref().expect("a reset").revision();
        let due = self
            .history
            .range(saved.next()..until.next())
            .flat_map(|(_, events)| events)
            .filter(|(key, _)| range().contains(key));
        assert_eq!(*events, due.cloned().collect::<Vec<_>>());
    }
}
