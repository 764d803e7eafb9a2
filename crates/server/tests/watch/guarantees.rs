//! Random tests of all guarantees at once: writers, compactions, watchers of every kind on streams that are read late,
//! cancellations, progress requests, and streams that break and are resumed.
//!
//! The ledgers check order, whole revisions, progress and filters while responses arrive. The rest is checked at the
//! end of each run: a watcher must have received the same events as an observer of all keys, or a cancellation because
//! of compaction. The observer is compared with the results of reads. Each run has a seed.
//! `STENTOR_SEED` sets the first one, and `STENTOR_CASES` divided by 200 is the number of runs, which is 20 by default.

use std::collections::BTreeSet;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use stentor_checks::ledger::{Ledger, NOBODY};
use stentor_checks::log::{Log, Pair};
use stentor_proto::etcdserverpb::request_op::Request;
use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use tokio::time::timeout;

use super::client::{Watching, everything, with_prev_kv};
use super::writes::{Writer, delete_of, put_of};
use crate::harness::TestMember;

const KEYS: [&str; 7] = ["a", "a/1", "a/2", "b", "b/1", "c", "z"];
const ENDS: [&str; 6] = ["", "", "\0", "a0", "b0", "d"];
const STREAMS: usize = 3;
const FLAGS: [&str; 2] = [
    "--max-request-bytes=100000",
    "--watch-progress-notify-interval=150ms",
];

/// Situations that a sufficient number of runs must reach.
#[derive(Debug, Default)]
struct Reached {
    events: usize,
    previous: usize,
    fragments: usize,
    notifications: usize,
    compacted: usize,
    cancelled: usize,
    resumed: usize,
    refused: usize,
}

impl Reached {
    fn add(&mut self, ledger: &Ledger) {
        self.fragments += ledger.fragments;
        self.refused += ledger.refused;
        for seen in ledger.all() {
            self.events += seen.events.len();
            self.previous += seen
                .events
                .iter()
                .filter(|event| event.prev_kv.is_some())
                .count();
            self.notifications += usize::from(seen.noted > 0);
            self.cancelled += usize::from(seen.cancel.is_some());
            self.compacted += usize::from(
                seen.cancel
                    .as_ref()
                    .is_some_and(|cancel| cancel.compact_revision != 0),
            );
        }
    }

    fn merge(&mut self, other: Reached) {
        self.events += other.events;
        self.previous += other.previous;
        self.fragments += other.fragments;
        self.notifications += other.notifications;
        self.compacted += other.compacted;
        self.cancelled += other.cancelled;
        self.resumed += other.resumed;
        self.refused += other.refused;
    }

    /// Checks that each situation was reached at least five times.
    fn assert_sufficient(self) {
        let Reached {
            events,
            previous,
            fragments,
            notifications,
            compacted,
            cancelled,
            resumed,
            refused,
        } = self;

        for (what, count) in [
            ("events", events),
            ("previous values", previous),
            ("fragments", fragments),
            ("watchers with notifications", notifications),
            ("compaction cancels", compacted),
            ("cancels", cancelled),
            ("resumed watchers", resumed),
            ("refusals", refused),
        ] {
            assert!(count >= 5, "only {count} {what}");
        }
    }
}

struct Run {
    server: TestMember,
    random: StdRng,
    writer: Writer,
    observer: Watching,
    streams: Vec<Watching>,
    compactions: BTreeSet<i64>,
    reached: Reached,
}

impl Run {
    async fn start(seed: u64) -> Run {
        let server = TestMember::start(&FLAGS).await;
        let mut observer = Watching::open(server.channel()).await;
        observer.watch(with_prev_kv(everything())).await;
        let mut streams = Vec::new();
        for _ in 0..STREAMS {
            streams.push(Watching::open(server.channel()).await);
        }
        let writer = Writer::new(&server);
        let random = StdRng::seed_from_u64(seed);
        Run {
            server,
            random,
            writer,
            observer,
            streams,
            compactions: BTreeSet::new(),
            reached: Reached::default(),
        }
    }

    async fn step(&mut self) {
        let stream = self.random.random_range(0..STREAMS);
        match self.random.random_range(0..100) {
            0..40 => self.write().await,
            40..42 => self.write_large().await,
            42..60 => self.create(stream).await,
            60..84 => self.read(stream, 6).await,
            84..88 => self.cancel(stream),
            88..94 => self.streams[stream].progress(),
            94..96 => self.compact().await,
            96..98 => self.resume(stream).await,
            _ => drop(
                timeout(
                    std::time::Duration::from_millis(200),
                    std::future::pending::<()>(),
                )
                .await,
            ),
        }
    }

    fn key(&mut self) -> &'static str {
        KEYS[self.random.random_range(0..KEYS.len())]
    }

    async fn write(&mut self) {
        let key = self.key();
        let other = self.key();
        let value = vec![b'v'; self.random.random_range(0..3_000)];

        match self.random.random_range(0..8) {
            0..4 => drop(self.writer.put(key, value).await),
            4 => drop(self.writer.delete(key, "").await),
            5 => drop(self.writer.delete("a", "b").await),
            6 => {
                let puts = KEYS.map(|key| Request::RequestPut(put_of(key, "all")));
                self.writer.txn(puts).await;
            }
            // Changes a key twice in one revision.
            _ => {
                let delete = Request::RequestDeleteRange(delete_of(key, "\0"));
                let again =
                    Request::RequestPut(put_of(if other > key { other } else { key }, value));
                self.writer.txn([delete, again]).await;
            }
        }

        self.observe().await;
    }

    /// Writes many keys and deletes them in one revision. With previous values, this revision is larger than any
    /// request.
    async fn write_large(&mut self) {
        let value = Bytes::from(vec![b'v'; 10_000]);
        self.writer
            .fill((0..80).map(|n| (format!("b/{n:02}"), value.clone())))
            .await;
        self.writer.delete("b/", "b0").await;
        self.observe().await;
    }

    /// Reads until the observer is up to date, so that later compactions don't affect it.
    async fn observe(&mut self) {
        let newest = self.server.revision();
        if newest > 1 {
            self.observer.until_revision(0, newest).await;
        }
    }

    async fn create(&mut self, stream: usize) {
        let newest = self.server.revision();
        let random = &mut self.random;
        let request = WatchCreateRequest {
            key: KEYS[random.random_range(0..KEYS.len())].into(),
            range_end: ENDS[random.random_range(0..ENDS.len())].into(),
            start_revision: match random.random_range(0..10) {
                0..3 => 0,
                3..7 => random.random_range(1..=newest),
                7 => newest + 1,
                8 => newest + random.random_range(2..8),
                _ => random.random_range(-1..=newest),
            },
            progress_notify: random.random_bool(0.3),
            filters: [vec![], vec![], vec![0], vec![1], vec![0, 1]][random.random_range(0..5)]
                .clone(),
            prev_kv: random.random_bool(0.5),
            watch_id: 0,
            fragment: random.random_bool(0.5),
            net_changes: false,
        };

        self.streams[stream].create(request);
        self.streams[stream]
            .until(|ledger| !ledger.is_creating())
            .await;
    }

    /// Reads up to `most` responses, as long as there are any.
    async fn read(&mut self, stream: usize, most: usize) {
        for _ in 0..self.random.random_range(1..=most) {
            if timeout(
                std::time::Duration::from_millis(1),
                self.streams[stream].next(),
            )
            .await
            .is_err()
            {
                return;
            }
        }
    }

    fn cancel(&mut self, stream: usize) {
        let here: Vec<i64> = self.streams[stream]
            .ledger
            .watchers
            .keys()
            .copied()
            .collect();
        if !here.is_empty() {
            let id = here[self.random.random_range(0..here.len())];
            self.streams[stream].cancel(id);
        }
    }

    async fn compact(&mut self) {
        let newest = self.server.revision();
        let compacted = self
            .server
            .node
            .view()
            .compacted()
            .map_or(0, |revision| revision.get());
        let revision = newest - self.random.random_range(0..6);
        if revision > compacted {
            self.writer.compact(revision).await;
            self.compactions.insert(revision);
        }
    }

    /// Breaks a stream and resumes its watchers on another one, like a client does.
    async fn resume(&mut self, stream: usize) {
        let broken = std::mem::replace(
            &mut self.streams[stream],
            Watching::open(self.server.channel()).await,
        );
        let next = &mut self.streams[stream];
        next.ledger = broken.ledger;
        for request in next.ledger.resume() {
            next.send(Some(RequestUnion::CreateRequest(request)));
            self.reached.resumed += 1;
        }
        next.until(|ledger| !ledger.is_creating()).await;
    }

    async fn finish(mut self) -> Reached {
        self.server.put("end", "").await;
        // Progress would wait for start revisions in the future, so write beyond all of them.
        for _ in 0..8 {
            self.server.put("end", "").await;
        }
        self.observe().await;

        for watching in &mut self.streams {
            read_until_current(watching, &self.server).await;
        }

        let log = self.observed().await;
        for Watching { ledger, .. } in &self.streams {
            ledger.check(&log, true).unwrap();
            self.reached.add(ledger);
        }
        self.reached
    }

    /// Returns the history that the observer has received, after comparing it with the content of the store.
    async fn observed(&self) -> Log {
        let mut log = Log::new();
        log.publish_events(&self.observer.seen(0).events).unwrap();
        log.compactions.clone_from(&self.compactions);
        assert_eq!(log.revision, self.server.revision());
        self.observer.ledger.check(&log, true).unwrap();

        let all = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            ..RangeRequest::default()
        };
        let found = self.server.kv().range(all).await.unwrap().into_inner().kvs;
        let expected = log
            .pairs()
            .iter()
            .map(|(key, pair)| (key.as_bytes(), pair.clone()));
        let is_same = found
            .iter()
            .map(|kv| (&kv.key[..], Pair::from(kv)))
            .eq(expected);
        assert!(
            is_same,
            "the events don't add up to the content of the store"
        );
        log
    }
}

/// Requests progress and reads, until each live watcher has a progress notification for the newest revision.
async fn read_until_current(watching: &mut Watching, server: &TestMember) {
    while watching.ledger.live().next().is_some() {
        watching.progress();
        let next = timeout(std::time::Duration::from_secs(1), watching.next());
        if let Ok(response) = next.await
            && response.unwrap().watch_id != NOBODY
        {
            continue;
        }

        let newest = server.revision();
        if watching.ledger.live().all(|(_, seen)| seen.noted == newest) {
            break;
        }
    }
}

/// etcd 15248, too: a watcher that is resumed behind a notification gets nothing twice.
#[tokio::test(start_paused = true)]
async fn random_runs_keep_every_guarantee() {
    let cases = (stentor_harness::settings::count("STENTOR_CASES", 4_000_u64) / 200).max(1);
    let first = stentor_harness::settings::seed(1);

    let mut all = Reached::default();
    for seed in first..first + cases {
        println!("replay with STENTOR_CASES=200 STENTOR_SEED={seed}");
        let mut run = Run::start(seed).await;
        for _ in 0..run.random.random_range(30..150) {
            run.step().await;
        }
        all.merge(run.finish().await);
    }
    println!("{cases} runs reached {all:?}");

    if cases >= 20 {
        all.assert_sufficient();
    }
}
