//! Random runs of a group against a model of the servers. Each watcher must receive the store's history from its start
//! on, or end with a justified error. The runs measure their coverage.

mod model;
mod scenarios;

use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use stentor_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use tokio::time::Instant;

use self::model::{DENIED, Store, Stream};
use super::*;
use crate::endpoint::Endpoint;
use crate::error::{Error, ErrorKind};
use crate::keyspace::{KeyRange, Revision};
use crate::transport::{Backoff, Random};
use crate::watch::buffer::{Buffer, OptionalItems};
use crate::watch::resume::group::Counters;
use crate::watch::resume::progress::ProgressOptions;
use crate::watch::{WatchEvent, WatchItem};

/// Situations reached by the runs, with counts.
#[derive(Debug, Default)]
struct Reached(BTreeMap<&'static str, u64>);

impl Reached {
    fn count(&mut self, what: &'static str, times: u64) {
        *self.0.entry(what).or_default() += times;
    }

    fn counters(&mut self, counters: &Counters) {
        self.count("breaks", counters.breaks);
        self.count("resumes", counters.resumes);
        self.count("events below the cursor", counters.stale_events);
        self.count("full buffers", counters.overflows);
        self.count("revisions torn by a break", counters.torn_revisions);
        self.count(
            "notifications not trusted",
            counters.untrusted_notifications,
        );
        self.count(
            "notifications that moved a cursor",
            counters.progress_notifications,
        );
        self.count(
            "notifications from before a watcher",
            counters.early_notifications,
        );
        self.count("streams given up as silent", counters.silent_streams);
    }
}

/// The program's side of a watch.
struct Program {
    range: KeyRange,
    buffer: Buffer,
    /// Revision of the store when the watch was requested.
    asked_at: i64,
    /// The next revision it expects; 0 until the start of a watch from "now" is known.
    next: i64,
    refreshed: bool,
    /// True if it received changes that the store has lost since.
    stays_with_old: bool,
}

struct Run {
    random: Random,
    now: Instant,
    store: Store,
    group: WatcherGroup,
    stream: Option<Stream>,
    /// True if the group has requested a stream.
    opening: bool,
    reads: VecDeque<(u64, Bytes)>,
    refused: Vec<(WatcherId, Watcher)>,
    programs: BTreeMap<WatcherId, Program>,
    ids: WatcherId,
    /// The store before it was replaced.
    before: Option<Store>,
    /// Set if the store was replaced: true by another cluster, false by an older state of the same one.
    replaced: Option<bool>,
    reached: Reached,
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut random = Random::seeded(seed);
        let progress = ProgressOptions {
            interval: Duration::from_secs(3),
            timeout: Duration::from_secs(1),
        };
        let options = GroupOptions {
            backoff: Backoff::default(),
            progress,
            has_credentials: true,
            can_catch_up: true,
        };
        let group = WatcherGroup::new(options, random.fork());
        Run {
            random,
            now: Instant::now(),
            store: Store::new(),
            group,
            stream: None,
            opening: false,
            reads: VecDeque::new(),
            refused: Vec::new(),
            programs: BTreeMap::new(),
            ids: 0,
            before: None,
            replaced: None,
            reached: Reached::default(),
        }
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.random.next() % bound
    }

    fn watch(&mut self) {
        let ranges = [
            KeyRange::all(),
            KeyRange::segment("a"),
            KeyRange::key("b"),
            KeyRange::prefix("b"),
        ];
        let range = match self.below(12) {
            0 => KeyRange::key(DENIED),
            1 => KeyRange::interval("b", "a"),
            n => ranges[n as usize % ranges.len()].clone(),
        };
        let current = self.store.current();
        let somewhere = 1 + self.below(current as u64) as i64;
        let (start, next) = match self.below(5) {
            0 => (Start::From(Revision::new(somewhere).unwrap()), somewhere),
            1 => (
                Start::After(Revision::new(somewhere).unwrap()),
                somewhere + 1,
            ),
            2 => {
                self.reached.count("starts in the future", 1);
                let start = current + 1 + self.below(6) as i64;
                (Start::From(Revision::new(start).unwrap()), start)
            }
            _ => (Start::Now, 0),
        };
        let fragment = self.below(2) == 0;
        let spec = Spec {
            fragment,
            ..Spec::new(range.clone(), start)
        };
        let buffer = Buffer::new(
            600 + self.below(3000) as usize,
            OptionalItems {
                progress: true,
                notices: true,
            },
        );
        self.ids += 1;
        self.group
            .add(self.ids, Watcher::new(spec, buffer.clone()), self.now);
        let (refreshed, stays_with_old) = (false, false);
        let program = Program {
            range,
            buffer,
            asked_at: current,
            next,
            refreshed,
            stays_with_old,
        };
        self.programs.insert(self.ids, program);
    }

    /// Executes the actions of the group.
    fn act(&mut self) {
        while let Some(action) = self.group.next_action() {
            match action {
                Action::Open => {
                    assert!(
                        self.stream.is_none() && !self.opening,
                        "two streams at once"
                    );
                    self.opening = true;
                }
                Action::Close => (self.stream, self.opening) = (None, false),
                Action::Send(request) => {
                    if let Some(stream) = &mut self.stream {
                        stream.request(&self.store, request);
                    }
                }
                Action::RequestVersion => {
                    let is_told = self.below(4) > 0;
                    let version = self.stream.as_ref().and_then(|stream| stream.version);
                    self.group.version(version.filter(|_| is_told));
                }
                Action::Read { number, key } => self.reads.push_back((number, key)),
                Action::Refused { id, watcher, .. } => {
                    if let Some(program) = self.programs.get_mut(&id) {
                        program.refreshed = true;
                    }
                    self.refused.push((id, *watcher));
                }
                Action::Distant(id, watcher) => {
                    // The simulation has only one group.
                    self.reached.count("sent to their like", 1);
                    self.group.add(id, *watcher, self.now);
                }
            }
        }
    }

    fn open(&mut self) {
        if !std::mem::take(&mut self.opening) {
            return;
        }
        if self.below(4) == 0 {
            return self
                .group
                .broke(Error::new(ErrorKind::Unavailable), self.now, self.now);
        }
        let lag = self.below(4) as i64;
        let version = ["3.4.20", "3.5.7", "3.5.9", "3.7.0", "?"][self.below(5) as usize];
        let version = ServerVersion::parse(version);
        let mut stream = Stream::new(version, (self.store.current() - lag).max(1));
        stream.dead = self.below(12) == 0;
        self.stream = Some(stream);
        self.group.opened(Endpoint::parse("a:1").unwrap(), self.now);
    }

    fn break_stream(&mut self) {
        if self.stream.take().is_some() {
            self.group
                .broke(Error::new(ErrorKind::Unavailable), self.now, self.now);
        }
    }

    fn leave_stream(&mut self) {
        if self.group.move_stream(self.now) {
            self.reached.count("moves", 1);
        }
    }

    fn read(&mut self) {
        let Some((number, key)) = self.reads.pop_front() else {
            return;
        };
        if !model::may_read(&key) {
            return self.group.read_failed(
                number,
                &Error::new(ErrorKind::PermissionDenied),
                self.now,
            );
        }
        if self.below(5) == 0 {
            self.reached.count("reads failed", 1);
            return self
                .group
                .read_failed(number, &Error::new(ErrorKind::Unavailable), self.now);
        }
        let current = self.store.current();
        self.group.read_done(
            number,
            Revision::new(current).unwrap(),
            self.store.cluster,
            self.now,
        );
        // Programs that waited for the current revision know it now.
        for program in self
            .programs
            .values_mut()
            .filter(|program| program.next == 0)
        {
            if let Some(position) = program.buffer.position() {
                // If the store was replaced before the first read, none of its history was seen.
                let earliest = if self.replaced.is_some() {
                    0
                } else {
                    program.asked_at
                };
                assert!(
                    (earliest..=current).contains(&position.get()),
                    "started at {position}, not at the current revision"
                );
                program.next = position.get() + 1;
            }
        }
    }

    fn receive(&mut self) {
        let response = self
            .stream
            .as_mut()
            .filter(|stream| !stream.dead)
            .and_then(|stream| stream.out.pop_front());
        if let Some(response) = response {
            self.group.received(response, self.now);
        }
    }

    /// Lets a program take one item.
    fn take(&mut self, id: WatcherId) -> bool {
        let Some(program) = self.programs.get_mut(&id) else {
            return false;
        };
        let Poll::Ready(taken) = program
            .buffer
            .poll_next(&mut Context::from_waker(Waker::noop()))
        else {
            return false;
        };
        match taken.item {
            Some(Ok(WatchItem::Events(batch))) => {
                self.reached.count("events", batch.events().len() as u64);
                program.takes(
                    &self.store,
                    self.before.as_ref(),
                    batch.events(),
                    batch.revision().get(),
                );
            }
            Some(Ok(WatchItem::Progress(revision))) => {
                program.takes(&self.store, self.before.as_ref(), &[], revision.get());
            }
            Some(Ok(_)) => {}
            Some(Err(error)) => self.ends(id, &error),
            None => panic!("ended without an error"),
        }
        if taken.drained {
            self.reached.count("buffers drained", 1);
            self.group.drained(id, self.now);
        }
        true
    }

    /// Checks that the watch had a reason to end.
    fn ends(&mut self, id: WatcherId, error: &Error) {
        let program = self.programs.remove(&id).unwrap();
        let what = match error.kind() {
            ErrorKind::Compacted => {
                let at = error.compact_revision().unwrap();
                assert!(
                    program.next < at.get(),
                    "{} is not compacted at {at}",
                    program.next
                );
                "compactions met"
            }
            ErrorKind::HistoryReset => match self.replaced {
                Some(true) => "histories replaced, by cluster",
                Some(false) => "histories replaced, by revision",
                None => panic!("nothing was replaced: {error}"),
            },
            ErrorKind::PermissionDenied => {
                assert_eq!(program.range, KeyRange::key(DENIED), "{error}");
                "denied"
            }
            ErrorKind::InvalidArgument => {
                assert_eq!(program.range, KeyRange::interval("b", "a"), "{error}");
                "empty ranges"
            }
            other => panic!("ended with {other:?}: {error}"),
        };
        self.reached.count(what, 1);
    }

    /// Replaces the store.
    fn replace(&mut self) {
        let restored = self.store.restored();
        self.before = Some(std::mem::replace(&mut self.store, restored));
        let by_cluster = self.below(2) == 0;
        if by_cluster {
            self.store.cluster += 1;
        }
        self.replaced = Some(by_cluster);
        self.break_stream();
    }

    fn step(&mut self) {
        let pause_ms = self.below(40);
        self.now += Duration::from_millis(pause_ms);
        match self.below(40) {
            0 if self.programs.len() < 40 => self.watch(),
            // A store that is behind at first, and then grows past the seen revision, can't be distinguished from the
            // old one.
            1..=4 if self.replaced != Some(false) => self.store.write(&mut self.random),
            5 if self.below(20) == 0 => {
                self.store.compacted = (self.store.current() - self.below(4) as i64).max(0)
            }
            6 if self.below(3) == 0 => self.break_stream(),
            6 if self.below(4) == 0 => self.leave_stream(),
            7 if self.below(3) == 0 => self.now += Duration::from_secs(3),
            8 => self.forget_one(),
            9..=10 => self.open(),
            11..=13 => self.read(),
            14..=15 => self.refresh(),
            16..=23 => self.receive(),
            24..=27 => {
                let chosen = self.below(self.programs.len().max(1) as u64) as usize;
                if let Some(id) = self.programs.keys().nth(chosen).copied() {
                    self.take(id);
                }
            }
            n => self.serve(n),
        }
        self.settle();
    }

    /// Simulates a step of the server.
    fn serve(&mut self, what: u64) {
        let store = &self.store;
        let random = &mut self.random;
        // A token that expires before it was used once counts as refused.
        let fresh = self
            .group
            .watchers
            .values()
            .any(|watcher| watcher.refreshed);
        let Some(stream) = &mut self.stream else {
            return;
        };
        match what {
            28 => stream.notify(store),
            29 => stream.repeat(store),
            30 => stream.notify_progress(store),
            31 if !fresh && random.next().is_multiple_of(4) => stream.token_good = false,
            32..=34 => stream.applied = (stream.applied + 1).min(store.current()),
            _ => stream.deliver(store, random),
        }
    }

    fn settle(&mut self) {
        self.group.tick(self.now);
        self.act();
    }

    /// Watchers that were refused get a stream with a fresh token: here, the same group with a new stream.
    fn refresh(&mut self) {
        if self.refused.is_empty() {
            return;
        }
        self.break_stream();
        self.act();
        for (id, watcher) in std::mem::take(&mut self.refused) {
            if self.programs.contains_key(&id) {
                self.group.add(id, watcher, self.now);
            }
        }
    }

    fn forget_one(&mut self) {
        if self.programs.len() > 10 {
            let chosen = self.below(self.programs.len() as u64) as usize;
            let id = *self.programs.keys().nth(chosen).unwrap();
            self.programs.remove(&id).unwrap().buffer.abandon();
            self.group.remove(id);
            self.reached.count("watches dropped", 1);
        }
    }

    /// Repairs all faults and checks that every remaining watcher receives everything.
    fn finish(mut self) -> Reached {
        for round in 0.. {
            assert!(round < 3000, "no end: {:?}", self.group);
            self.now += Duration::from_millis(50);
            self.settle();
            self.refresh();
            self.open();
            self.read();
            let mut busy = false;
            if let Some(stream) = &mut self.stream {
                (stream.dead, stream.token_good) = (false, true);
                busy |= stream.catch_up(&self.store);
                stream.deliver(&self.store, &mut self.random);
            }
            while self
                .stream
                .as_ref()
                .is_some_and(|stream| !stream.out.is_empty())
            {
                busy = true;
                self.receive();
                self.settle();
            }
            let ids: Vec<_> = self.programs.keys().copied().collect();
            for id in ids {
                while self.take(id) {
                    busy = true;
                }
            }
            self.settle();
            let waits = !self.refused.is_empty() || !self.reads.is_empty() || self.opening;
            let done =
                |stream: &Stream| stream.out.is_empty() && stream.watchers() == self.programs.len();
            if !busy
                && !waits
                && (self.programs.is_empty() || self.stream.as_ref().is_some_and(done))
            {
                break;
            }
        }
        let current = self.store.current();
        for program in self.programs.values_mut() {
            program.takes(&self.store, None, &[], current);
            self.reached
                .count("saved by a fresh token", u64::from(program.refreshed));
        }
        self.reached.counters(&self.group.counters);
        self.reached
    }
}

impl Program {
    /// Checks a batch that claims to contain all changes up to `revision`, of this store or its predecessor.
    fn takes(
        &mut self,
        store: &Store,
        before: Option<&Store>,
        events: &[WatchEvent],
        revision: i64,
    ) {
        assert!(
            self.next > 0,
            "a batch arrived before the start revision was known"
        );
        let given: Vec<_> = events
            .iter()
            .map(|event| (event.kv().key().clone(), event.kv().value().clone()))
            .collect();
        let now = self.due(store, revision);
        let old = before.map(|before| self.due(before, revision));
        if given != now {
            assert_eq!(
                Some(given),
                old,
                "wrong changes from {} to {revision}, expected {now:?}",
                self.next
            );
            self.stays_with_old = true;
        } else if old.is_some_and(|old| old != now) {
            assert!(
                !self.stays_with_old,
                "the changes of two histories are mixed"
            );
        }
        self.next = self.next.max(revision + 1);
    }

    fn due(&self, store: &Store, until: i64) -> Vec<(Bytes, Bytes)> {
        let events = (self.next..=until).flat_map(|at| store.events(self.range.covering(), at));
        let pairs = events
            .filter_map(|event| event.kv)
            .map(|kv| (kv.key, kv.value));
        pairs.filter(|(key, _)| self.range.contains(key)).collect()
    }
}

fn run(seed: u64, replace: bool) -> Reached {
    let mut run = Run::new(seed);
    let replaced_at = 400 + run.below(1600);
    for step in 0..2000 {
        if replace && step == replaced_at {
            run.replace();
        }
        run.step();
    }
    run.finish()
}

#[test]
fn distant_watchers_move_to_a_separate_stream() {
    const CURRENT: i64 = 200_000;
    let at = |revision| Revision::new(revision).unwrap();
    for (start, distance) in [
        (Start::Now, None),
        (Start::After(at(CURRENT)), None),
        (Start::From(at(CURRENT + 1)), None),
        (Start::After(at(CURRENT - 99_000)), None),
        (Start::After(at(CURRENT - 101_000)), Some(Distance::Behind)),
        (Start::From(at(1)), Some(Distance::Behind)),
        (Start::From(at(CURRENT + 2)), Some(Distance::Ahead)),
    ] {
        let now = Instant::now();
        let progress = ProgressOptions::default();
        let options = GroupOptions {
            backoff: Backoff::default(),
            progress,
            has_credentials: false,
            can_catch_up: false,
        };
        let mut group = WatcherGroup::new(options, Random::seeded(1));
        for (id, start) in [(1, Start::Now), (2, start)] {
            let spec = Spec::new(KeyRange::all(), start);
            group.add(
                id,
                Watcher::new(spec, Buffer::new(1, OptionalItems::default())),
                now,
            );
        }
        group.opened(Endpoint::parse("a:1").unwrap(), now);
        group.read_done(1, at(CURRENT), 7, now);
        let actions: Vec<_> = std::iter::from_fn(|| group.next_action()).collect();
        let left = actions.iter().find_map(|action| match action {
            Action::Distant(id, watcher) => Some((*id, watcher.distance)),
            _ => None,
        });
        assert_eq!(left, distance.map(|distance| (2, distance)), "{start:?}");
        let created = actions
            .iter()
            .filter(|action| matches!(action, Action::Send(_)))
            .count();
        assert_eq!(created, if distance.is_some() { 1 } else { 2 }, "{start:?}");
    }
}

fn new_group() -> WatcherGroup {
    let options = GroupOptions {
        backoff: Backoff::default(),
        progress: ProgressOptions::default(),
        has_credentials: false,
        can_catch_up: false,
    };
    WatcherGroup::new(options, Random::seeded(1))
}

/// A relay with a prefix requests progress all the time, also while its watcher waits for a leader.
#[test]
fn requests_before_a_watcher_exists_do_not_delay_its_progress() {
    let now = Instant::now();
    let at = |revision| Revision::new(revision).unwrap();
    let mut group = new_group();
    let buffer = Buffer::new(1000, OptionalItems::default());
    group.add(
        0,
        Watcher::new(
            Spec::new(KeyRange::all(), Start::From(at(90))),
            buffer.clone(),
        ),
        now,
    );
    group.opened(Endpoint::parse("a:1").unwrap(), now);
    group.version(ServerVersion::parse("3.7.0"));
    for _ in 0..100 {
        group.request_progress(now);
    }
    let header = Some(ResponseHeader {
        cluster_id: 7,
        revision: 100,
        ..Default::default()
    });
    group.read_done(1, at(100), 7, now);
    group.received(
        WatchResponse {
            header,
            created: true,
            ..Default::default()
        },
        now,
    );
    group.request_progress(now);
    group.received(
        WatchResponse {
            header,
            watch_id: -1,
            ..Default::default()
        },
        now,
    );
    assert_eq!(group.counters.progress_notifications, 1);
}

/// After `--force-new-cluster` on one member, the read and the stream may reach members with different histories.
#[test]
fn a_stream_is_replaced_if_its_member_never_reaches_the_revision_that_was_read() {
    for catches_up in [false, true] {
        let mut now = Instant::now();
        let mut group = new_group();
        let header = |revision| {
            Some(ResponseHeader {
                cluster_id: 7,
                revision,
                ..Default::default()
            })
        };
        let buffer = Buffer::new(1000, OptionalItems::default());
        group.add(
            0,
            Watcher::new(Spec::new(KeyRange::all(), Start::Now), buffer),
            now,
        );
        group.opened(Endpoint::parse("a:1").unwrap(), now);
        group.read_done(1, Revision::new(1000).unwrap(), 7, now);
        group.received(
            WatchResponse {
                header: header(10),
                created: true,
                ..Default::default()
            },
            now,
        );
        now += Duration::from_secs(60);
        group.data_received(now);
        group.tick(now);
        if catches_up {
            group.received(
                WatchResponse {
                    header: header(1000),
                    watch_id: -1,
                    ..Default::default()
                },
                now,
            );
        }
        now += Duration::from_secs(60);
        group.data_received(now);
        group.tick(now);
        assert_eq!(group.is_serving(), catches_up);
    }
}

/// etcd sends progress notifications and responses to create requests from two queues. A notification from before the
/// creation of a watcher can therefore arrive after it, and doesn't cover that watcher.
#[test]
fn earlier_progress_notifications_do_not_advance_a_new_watcher() {
    let now = Instant::now();
    let at = |revision| Revision::new(revision).unwrap();
    let mut group = new_group();
    let header = |revision| {
        Some(ResponseHeader {
            cluster_id: 7,
            revision,
            ..Default::default()
        })
    };
    let watch = |group: &mut WatcherGroup, id: i64, start| {
        let spec = Spec::new(KeyRange::all(), start);
        let buffer = Buffer::new(1000, OptionalItems::default());
        group.add(id as WatcherId, Watcher::new(spec, buffer.clone()), now);
        if id == 0 {
            group.opened(Endpoint::parse("a:1").unwrap(), now);
            group.version(ServerVersion::parse("3.7.0"));
        }
        group.read_done(id as u64 + 1, at(100), 7, now);
        group.received(
            WatchResponse {
                header: header(100),
                watch_id: id,
                created: true,
                ..Default::default()
            },
            now,
        );
        buffer
    };
    let notification = WatchResponse {
        header: header(100),
        watch_id: -1,
        ..Default::default()
    };
    watch(&mut group, 0, Start::Now);
    group.request_progress(now);
    let buffer = watch(&mut group, 1, Start::From(at(90)));
    group.received(notification.clone(), now);
    let kv = stentor_proto::mvccpb::KeyValue {
        key: "k".into(),
        mod_revision: 95,
        ..Default::default()
    };
    let events = vec![stentor_proto::mvccpb::Event {
        kv: Some(kv),
        ..Default::default()
    }];
    group.received(
        WatchResponse {
            header: header(100),
            watch_id: 1,
            events,
            ..Default::default()
        },
        now,
    );
    assert_eq!(group.counters.stale_events, 0);
    let taken = || match buffer.poll_next(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(taken) => taken.item,
        Poll::Pending => None,
    };
    assert!(matches!(taken(), Some(Ok(WatchItem::Events(batch))) if batch.revision() == at(95)));
    // The next notification is newer than the watcher.
    group.request_progress(now);
    group.received(notification, now);
    assert!(taken().is_none() && buffer.position() == Some(at(100)));
}

/// Covers two known bugs of other clients: events repeated after a progress notification (etcd 15248), and the header
/// of a response used as a cursor (gazette/core 337).
#[test]
fn every_watch_receives_the_stores_history_or_a_justified_error() {
    let mut all = Reached::default();
    for seed in 0..400 {
        for (what, times) in run(seed, seed % 4 == 0).0 {
            all.count(what, times);
        }
    }
    println!("{all:#?}");
    for (what, least) in [
        ("events", 10_000),
        ("breaks", 1000),
        ("moves", 500),
        ("resumes", 1000),
        ("events below the cursor", 100),
        ("full buffers", 100),
        ("buffers drained", 100),
        ("revisions torn by a break", 50),
        ("notifications not trusted", 50),
        ("notifications that moved a cursor", 100),
        ("notifications from before a watcher", 1),
        ("streams given up as silent", 50),
        ("compactions met", 50),
        ("histories replaced, by revision", 20),
        ("histories replaced, by cluster", 20),
        ("denied", 100),
        ("empty ranges", 50),
        ("saved by a fresh token", 20),
        ("watches dropped", 20),
        ("starts in the future", 100),
        ("sent to their like", 50),
        ("reads failed", 100),
    ] {
        let times = all.0.get(what).copied().unwrap_or_default();
        assert!(times >= least, "{what}: only {times} in all runs");
    }
}

#[test]
fn pings_have_no_watcher_id_if_the_server_has_no_cluster_id() {
    assert_eq!(
        [0, 7].map(|cluster| super::create::ping(cluster).watch_id),
        [0, -1]
    );
}
