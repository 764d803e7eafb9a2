//! Random runs of a group against a model of the servers. Each watcher must receive the store's history from its start
//! on, or end with a justified error. The runs measure their coverage.

mod compactions;
mod large;
mod model;
#[cfg(feature = "raw")]
mod responses;
mod scenarios;

use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use stentor_harness::settings;
use stentor_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use tokio::time::Instant;

use self::model::{DENIED, Store, Stream};
use super::*;
use crate::endpoint::Endpoint;
use crate::epochs::StoreState;
use crate::error::{Error, ErrorKind};
use crate::keyspace::{KeyRange, Revision};
use crate::transport::{Backoff, Random};
use crate::watch::buffer::{OptionalItems, WatchBuffer};
use crate::watch::resume::group::Counters;
use crate::watch::resume::progress::ProgressOptions;
use crate::watch::{WatchEvent, WatchItem};

/// Returns the result of a read at a server without epochs.
fn store_at(revision: Revision, cluster_id: u64) -> StoreState {
    let header = ResponseHeader {
        cluster_id,
        revision: revision.get(),
        ..ResponseHeader::default()
    };
    StoreState {
        header,
        epochs: None,
    }
}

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
    buffer: WatchBuffer,
    /// Revision of the store when the watch was requested.
    asked_at: i64,
    /// The next revision it expects; 0 until the start of a watch from "now" is known.
    next: i64,
    token_replaced: bool,
    /// True if it received changes that the store has lost since.
    stays_with_old: bool,
}

/// The store that has taken the place of the original one.
#[derive(Clone, Copy, PartialEq)]
enum ReplacedBy {
    OtherCluster,
    OlderState,
}

struct Run {
    random: Random,
    now: Instant,
    store: Store,
    group: WatcherGroup,
    stream: Option<Stream>,
    /// True if the group has requested a stream.
    opening: bool,
    reads: VecDeque<(u64, Bytes, Revision)>,
    refused: Vec<(WatcherId, Watcher)>,
    programs: BTreeMap<WatcherId, Program>,
    ids: WatcherId,
    /// The store before it was replaced.
    before: Option<Store>,
    replaced: Option<ReplacedBy>,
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
            can_replace_token: true,
            can_retry_outdated_auth: true,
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

    fn random_range(&mut self) -> KeyRange {
        let ranges = [
            KeyRange::all(),
            KeyRange::segment("a"),
            KeyRange::key("b"),
            KeyRange::prefix("b"),
        ];
        match self.below(12) {
            0 => KeyRange::key(DENIED),
            1 => KeyRange::interval("b", "a"),
            n => ranges[n as usize % ranges.len()].clone(),
        }
    }

    /// Returns a start, and the first revision that a watch from there must deliver; 0 if that isn't known yet.
    fn random_start(&mut self) -> (StartPoint, i64) {
        let current = self.store.current();
        let somewhere = 1 + self.below(current as u64) as i64;

        match self.below(5) {
            0 => (
                StartPoint::From(Revision::new(somewhere).unwrap()),
                somewhere,
            ),
            1 => (
                StartPoint::After(Revision::new(somewhere).unwrap()),
                somewhere + 1,
            ),
            2 => {
                self.reached.count("starts in the future", 1);
                let start = current + 1 + self.below(6) as i64;
                (StartPoint::From(Revision::new(start).unwrap()), start)
            }
            _ => (StartPoint::Now, 0),
        }
    }

    fn watch(&mut self) {
        let range = self.random_range();
        let (start, next) = self.random_start();
        let fragment = [None, None, Some(true), Some(false)][self.below(4) as usize];
        let spec = Spec {
            fragment,
            ..Spec::new(range.clone(), start)
        };
        let buffer = WatchBuffer::new(
            600 + self.below(3000) as usize,
            OptionalItems {
                progress: true,
                notices: true,
            },
        );

        self.ids += 1;
        self.group
            .add(self.ids, Watcher::new(spec, buffer.clone()), self.now);

        let program = Program {
            range,
            buffer,
            asked_at: self.store.current(),
            next,
            token_replaced: false,
            stays_with_old: false,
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
                Action::Close => {
                    self.stream = None;
                    self.opening = false;
                }
                Action::Send(request) => {
                    if let Some(stream) = &mut self.stream {
                        stream.request(&self.store, request);
                    }
                }
                Action::RequestVersion => {
                    let is_told = self.below(4) > 0;
                    let version = self.stream.as_ref().and_then(|stream| stream.version);
                    self.group
                        .version(if is_told { version } else { None }, self.now);
                }
                Action::CheckMember { .. } => {
                    self.reached.count("members of silent streams checked", 1)
                }
                Action::Detour(id, mut watcher, detour) => {
                    self.reached.count("detours", 1);
                    // The simulation has only one group, whose stream it always reads.
                    watcher.set_detour(detour.filter(|detour| detour.needs_fragments));
                    self.group.add(id, *watcher, self.now);
                }
                Action::Read {
                    number, key, at, ..
                } => self.reads.push_back((number, key, at)),
                Action::Refused { id, watcher, .. } => {
                    if let Some(program) = self.programs.get_mut(&id) {
                        program.token_replaced = true;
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
                .handle_break(Error::new(ErrorKind::Unavailable), self.now, self.now);
        }

        let lag = self.below(4) as i64;
        let version = ["3.4.20", "3.5.7", "3.5.9", "3.7.0", "?"][self.below(5) as usize];
        let version = ServerVersion::parse(version);
        let mut stream = Stream::new(version, (self.store.current() - lag).max(1));
        stream.dead = self.below(12) == 0;
        self.stream = Some(stream);
        self.group.opened(Endpoint::parse("a:1").unwrap(), self.now);
        if self.below(3) == 0 {
            self.group.served_by_stentor();
        }
    }

    fn break_stream(&mut self) {
        if self.stream.take().is_some() {
            self.group
                .handle_break(Error::new(ErrorKind::Unavailable), self.now, self.now);
        }
    }

    fn leave_stream(&mut self) {
        self.act();
        let has_stream = self.stream.is_some() && !self.group.is_empty();
        assert_eq!(self.group.move_stream(self.now), has_stream);
        self.reached.count("moves", u64::from(has_stream));
    }

    fn read(&mut self) {
        let Some((number, key, revision)) = self.reads.pop_front() else {
            return;
        };

        if !model::may_read(&key) {
            let denied = Error::new(ErrorKind::PermissionDenied);
            return self.group.handle_read_failure(number, &denied, self.now);
        }
        if self.below(5) == 0 {
            self.reached.count("reads failed", 1);
            return self.group.handle_read_failure(
                number,
                &Error::new(ErrorKind::Unavailable),
                self.now,
            );
        }

        let current = self.store.current();
        let refusal = match revision.get() {
            0 => None,
            past if past < self.store.compacted => Some(ErrorKind::Compacted),
            future if future > current => Some(ErrorKind::FutureRevision),
            _ => None,
        };
        if let Some(kind) = refusal {
            self.reached.count("reads of the past refused", 1);
            return self
                .group
                .handle_read_failure(number, &Error::new(kind), self.now);
        }

        self.group
            .handle_read_result(number, &store_at(at(current), self.store.cluster), self.now);
        self.learn_starts(current);
    }

    /// Checks and records the start of the programs that have waited for the current revision.
    fn learn_starts(&mut self, current: i64) {
        for program in self.programs.values_mut() {
            if program.next == 0
                && let Some(position) = program.buffer.position()
            {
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
        if let Some(stream) = &mut self.stream
            && !stream.dead
            && let Some(response) = stream.out.pop_front()
        {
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
                Some(ReplacedBy::OtherCluster) => "histories replaced, by cluster",
                Some(ReplacedBy::OlderState) => "histories replaced, by revision",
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

        if self.below(2) == 0 {
            self.store.cluster += 1;
            self.replaced = Some(ReplacedBy::OtherCluster);
        } else {
            self.replaced = Some(ReplacedBy::OlderState);
        }
        self.break_stream();
    }

    fn step(&mut self) {
        let pause_ms = self.below(40);
        self.now += Duration::from_millis(pause_ms);

        match self.below(40) {
            0 if self.programs.len() < 40 => self.watch(),
            // A store that is behind at first, and then grows past the seen revision, can't be distinguished from the
            // old one.
            1..=4 if self.replaced != Some(ReplacedBy::OlderState) => {
                self.store.write(&mut self.random)
            }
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
            .any(|watcher| watcher.token_replaced);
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

    /// Returns whether the server has a watcher for each program, and nothing is under way.
    fn is_at_rest(&self) -> bool {
        let waits = !self.refused.is_empty() || !self.reads.is_empty() || self.opening;
        let serves_all = self.stream.as_ref().is_some_and(|stream| {
            stream.out.is_empty() && stream.watchers() == self.programs.len()
        });
        !waits && (self.programs.is_empty() || serves_all)
    }

    /// Repairs all faults and checks that every remaining watcher receives everything.
    fn finish(mut self) -> Reached {
        for round in 0.. {
            // A round brings one of up to 40 watchers a few revisions further, so some runs need over 3,000 rounds.
            assert!(round < 30_000, "no end: {:?}", self.group);
            self.now += Duration::from_millis(50);
            self.settle();
            self.refresh();
            self.open();
            self.read();
            // The read may have ended the last watcher, which closes the stream.
            self.act();

            let mut busy = false;
            if let Some(stream) = &mut self.stream {
                stream.dead = false;
                stream.token_good = true;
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

            if !busy && self.is_at_rest() {
                break;
            }
        }

        let current = self.store.current();
        for program in self.programs.values_mut() {
            program.takes(&self.store, None, &[], current);
            self.reached
                .count("saved by a fresh token", u64::from(program.token_replaced));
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

/// Simulates a group. In every fourth run, the store is replaced.
fn run(seed: u64) -> Reached {
    println!("seed {seed}");
    let replace = seed.is_multiple_of(4);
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

    for (start, distance) in [
        (StartPoint::Now, None),
        (StartPoint::After(at(CURRENT)), None),
        (StartPoint::From(at(CURRENT + 1)), None),
        (StartPoint::After(at(CURRENT - 99_000)), None),
        (
            StartPoint::After(at(CURRENT - 101_000)),
            Some(StartDistance::Behind),
        ),
        (StartPoint::From(at(1)), Some(StartDistance::Behind)),
        (
            StartPoint::From(at(CURRENT + 2)),
            Some(StartDistance::Ahead),
        ),
    ] {
        let now = Instant::now();
        let mut group = new_group();
        add_watcher(&mut group, 1, StartPoint::Now, now);
        add_watcher(&mut group, 2, start, now);
        group.opened(Endpoint::parse("a:1").unwrap(), now);
        group.served_by_stentor();
        group.handle_read_result(1, &store_at(at(CURRENT), CLUSTER), now);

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

#[test]
fn reads_that_keep_failing_are_repeated_after_a_pause() {
    let now = Instant::now();
    let mut group = new_group();
    add_watcher(&mut group, 0, StartPoint::Now, now);
    group.opened(Endpoint::parse("a:1").unwrap(), now);

    let mut reads = 0;
    while let Some(action) = group.next_action() {
        if let Action::Read { number, .. } = action {
            reads += 1;
            assert!(reads <= 2, "only the first retry may follow at once");
            group.handle_read_failure(number, &Error::new(ErrorKind::Unavailable), now);
            group.tick(now);
        }
    }
    assert!(reads > 0 && group.wake_at() > Some(now));
}

fn new_group() -> WatcherGroup {
    let options = GroupOptions {
        backoff: Backoff::default(),
        progress: ProgressOptions::default(),
        can_replace_token: false,
        can_retry_outdated_auth: false,
    };
    WatcherGroup::new(options, Random::seeded(1))
}

/// Id of the cluster in the fixed tests.
const CLUSTER: u64 = 7;

fn at(revision: i64) -> Revision {
    Revision::new(revision).unwrap()
}

/// Adds a watcher of all keys, and returns its buffer.
fn add_watcher(
    group: &mut WatcherGroup,
    id: WatcherId,
    start: StartPoint,
    now: Instant,
) -> WatchBuffer {
    let spec = Spec::new(KeyRange::all(), start);
    let buffer = WatchBuffer::new(1000, OptionalItems::default());
    group.add(id, Watcher::new(spec, buffer.clone()), now);
    buffer
}

fn response(watch_id: i64, revision: i64) -> WatchResponse {
    let header = ResponseHeader {
        cluster_id: CLUSTER,
        revision,
        ..Default::default()
    };
    WatchResponse {
        header: Some(header),
        watch_id,
        ..Default::default()
    }
}

fn created(watch_id: i64, revision: i64) -> WatchResponse {
    WatchResponse {
        created: true,
        ..response(watch_id, revision)
    }
}

/// Returns a progress notification for all watchers of a stream.
fn notification(revision: i64) -> WatchResponse {
    response(-1, revision)
}

fn take(buffer: &WatchBuffer) -> Option<Result<WatchItem, Error>> {
    match buffer.poll_next(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(taken) => taken.item,
        Poll::Pending => None,
    }
}

/// A relay with a prefix requests progress all the time, also while its watcher waits for a leader.
#[test]
fn requests_before_a_watcher_exists_do_not_delay_its_progress() {
    let now = Instant::now();
    let mut group = new_group();
    add_watcher(&mut group, 0, StartPoint::From(at(90)), now);
    group.opened(Endpoint::parse("a:1").unwrap(), now);
    group.version(ServerVersion::parse("3.7.0"), now);

    for _ in 0..100 {
        group.request_progress(now);
    }
    group.handle_read_result(1, &store_at(at(100), CLUSTER), now);
    group.received(created(0, 100), now);

    group.request_progress(now);
    group.received(notification(100), now);
    assert_eq!(group.counters.progress_notifications, 1);
}

/// After `--force-new-cluster` on one member, the read and the stream may reach members with different histories.
#[test]
fn a_stream_is_replaced_if_its_member_never_reaches_the_revision_that_was_read() {
    for catches_up in [false, true] {
        let mut now = Instant::now();
        let mut group = new_group();
        add_watcher(&mut group, 0, StartPoint::Now, now);
        group.opened(Endpoint::parse("a:1").unwrap(), now);
        group.handle_read_result(1, &store_at(at(1000), CLUSTER), now);
        group.received(created(0, 10), now);

        now += Duration::from_secs(60);
        group.data_received(now);
        group.tick(now);
        if catches_up {
            group.received(notification(1000), now);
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
    let mut group = new_group();
    add_watcher(&mut group, 0, StartPoint::Now, now);
    group.opened(Endpoint::parse("a:1").unwrap(), now);
    group.version(ServerVersion::parse("3.7.0"), now);
    group.handle_read_result(1, &store_at(at(100), CLUSTER), now);
    group.received(created(0, 100), now);

    // The creation of a second watcher overtakes a notification.
    group.request_progress(now);
    let buffer = add_watcher(&mut group, 1, StartPoint::From(at(90)), now);
    group.handle_read_result(2, &store_at(at(100), CLUSTER), now);
    group.received(created(1, 100), now);
    group.received(notification(100), now);

    // An event below the revision of that notification still reaches the program.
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
            events,
            ..response(1, 100)
        },
        now,
    );
    assert_eq!(group.counters.stale_events, 0);
    let item = take(&buffer);
    assert!(matches!(item, Some(Ok(WatchItem::Events(batch))) if batch.revision() == at(95)));

    // The next notification is newer than the watcher.
    group.request_progress(now);
    group.received(notification(100), now);
    assert!(take(&buffer).is_none() && buffer.position() == Some(at(100)));
}

/// Covers two known bugs of other clients: events repeated after a progress notification (etcd 15248), and the header
/// of a response used as a cursor (gazette/core 337).
#[test]
fn every_watch_receives_the_stores_history_or_a_justified_error() {
    let mut all = Reached::default();
    let first = settings::seed(0);
    for seed in 0..settings::quick_or_full(400, 20_000) {
        for (what, times) in run(first.wrapping_add(seed)).0 {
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
        ("reads of the past refused", 20),
        ("detours", 20),
        ("members of silent streams checked", 20),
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
