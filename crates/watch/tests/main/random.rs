//! Random runs of writers, all kinds of watchers, slow readers, compaction, restarts and copied stores.
//!
//! `STENTOR_CASES` sets the number of runs, `STENTOR_SEED` the first seed.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use stentor_harness::settings;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_watch::engine::{HubOptions, StreamOptions};

use crate::model::Write;
use crate::origin::Origin;
use crate::run::{Keeps, Reached, Run};

/// Default number of runs. Fewer may miss a situation.
const CASES: u64 = 700;
const KEYS: [&str; 8] = ["a", "a/1", "a/2", "b", "b/1", "c", "d", "z"];
const ENDS: [&str; 6] = ["", "", "\0", "a0", "b0", "d"];

#[test]
fn random_runs_keep_every_guarantee() {
    let cases = settings::count("STENTOR_CASES", CASES);
    let first = settings::seed(1);
    let mut all = Reached::default();
    for seed in first..first + cases {
        let _replay = Replay(seed);
        let mut run = one(seed);
        run.drain_all();
        run.check(true).unwrap_or_else(|broken| panic!("{broken}"));
        run.count_survivors();
        all.add(&run.reached);
    }
    println!("{cases} runs reached {all:?}");
    if cases >= CASES {
        all.assert_everything();
    }
}

/// Prints how to repeat a case if it panics.
struct Replay(u64);

impl Drop for Replay {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("replay with STENTOR_CASES=1 STENTOR_SEED={}", self.0);
        }
    }
}

fn pick(random: &mut SmallRng, choices: &[usize]) -> usize {
    choices[random.random_range(0..choices.len())]
}

/// Runs one case, checking some properties on the way.
fn one(seed: u64) -> Run {
    let random = &mut SmallRng::seed_from_u64(seed);
    // Some limits are constants, such as the size of a piece of a response. Only large values reach those.
    let scale = if seed.is_multiple_of(8) { 300 } else { 1 };
    let options = HubOptions {
        recent_bytes: scale * pick(random, &[0, 400, 2000, 100_000]),
        cache_bytes: scale * pick(random, &[0, 1000, 1 << 20]),
        chunk_bytes: scale * pick(random, &[1, 300, 2000, 1 << 20]),
        ..HubOptions::default()
    };
    let stream_options = StreamOptions {
        fragment_bytes: scale * pick(random, &[150, 400, 2 << 20]),
        response_bytes: scale * pick(random, &[1, 200, 1 << 20]),
        ..StreamOptions::default()
    };
    let keeps = Keeps {
        tombstone_bytes: pick(random, &[0, 40, usize::MAX, usize::MAX]),
        archive_bytes: [None, None, None, Some(3_000), Some(u64::MAX)][seed as usize % 5],
        commit_tombstone_bytes: pick(random, &[0, 300, usize::MAX, usize::MAX]),
    };
    let mut run = Run::keeping(keeps, options, stream_options);
    if seed.is_multiple_of(7) {
        run.copy(Origin::new(scale * pick(random, &[1, 1 << 20])));
    }

    // Four streams of a range share a broadcast.
    let clients = pick(random, &[1, 1, 2, 2, 3, 5]);
    for _ in 0..clients {
        let client = run.client();
        // Some clients take whole responses, others a few bytes at a time.
        run.clients[client].connection.room = scale * pick(random, &[0, 0, 7, 60, 1000]);
    }

    let wild = random.random_bool(0.3);
    for step in 0..random.random_range(20..150) {
        act(&mut run, random, wild, scale);
        if step % 16 == 0 {
            run.count_states();
        }
    }

    run.check(false).unwrap_or_else(|broken| panic!("{broken}"));
    run
}

/// Takes a random step. `scale` multiplies the size of values.
fn act(run: &mut Run, random: &mut SmallRng, wild: bool, scale: usize) {
    let client = random.random_range(0..run.clients.len());
    match random.random_range(0..110) {
        0..25 => {
            let writes = writes(random, scale);
            run.write(&writes);
        }
        // Exceeds the revisions that an inbox records individually.
        25 if random.random_bool(0.3) => {
            for _ in 0..80 {
                run.write(&writes(random, scale));
            }
        }
        25..35 => {
            let group: Vec<Vec<Write>> = (0..random.random_range(1..6))
                .map(|_| writes(random, scale))
                .collect();
            let compact_at = random
                .random_bool(0.05)
                .then(|| run.log.revision - random.random_range(0..30));
            run.write_group(&group, compact_at);
        }
        35..38 => {
            let request = create(run, random);
            for client in 0..run.clients.len() {
                run.create(client, request.clone());
            }
        }
        38..50 => {
            let request = create(run, random);
            run.create(client, request);
        }
        50..80 => {
            for _ in 0..random.random_range(1..12) {
                run.step(client);
            }
        }
        80..84 => {
            let stream = &mut run.clients[client];
            let id = stream.ledger.live().next().map_or(7, |(id, _)| id);
            stream.for_request().cancel(id);
        }
        84..88 => run.clients[client].for_request().request_progress(),
        88..90 => run.clients[client].for_request().tick(),
        90 => run.forget_read(client),
        91..94 => {
            let newest = run.log.revision;
            let back = random.random_range(0..=newest.min(if wild { 3 } else { 30 }));
            compact_during_response(run, client, newest - back);
        }
        94..96 => drop(run.store.compact_step(random.random_range(1..20)).unwrap()),
        96..98 => run.break_stream(client),
        98 if random.random() => run.reopen(),
        98 => {
            let writes: Vec<Vec<Write>> = (0..random.random_range(0..20))
                .map(|_| writes(random, scale))
                .collect();
            let compacted_back = random.random_bool(0.3).then(|| random.random_range(0..30));
            run.replace(&writes, compacted_back);
        }
        99 if random.random_bool(0.3) => run.hub.expire_caches(),
        99..101 => _ = run.step_archive(),
        101 if random.random_bool(0.3) => run.break_history(),
        101 => {
            run.store.compact_step(random.random_range(1..20)).unwrap();
            run.crash();
        }
        102..105 => reclaim(run),
        105..109 => compact_during_gap(run, client, random, scale),
        _ => run.drain(client),
    }
}

fn reclaim(run: &mut Run) {
    while run.step_archive() {}
    run.store.finish_compactions().unwrap();
}

/// Compacts the rest of a partially sent response. If the client doesn't begin one soon, compacts at `otherwise`.
fn compact_during_response(run: &mut Run, client: usize, otherwise: i64) {
    for _ in 0..30 {
        if !run.clients[client].stream.is_between_responses() || !run.step(client) {
            break;
        }
    }

    if run.clients[client].stream.is_between_responses() {
        run.compact(otherwise);
    } else {
        run.compact(run.log.revision);
    }
}

fn compact_during_gap(run: &mut Run, client: usize, random: &mut SmallRng, scale: usize) {
    for _ in 0..30 {
        if run.clients[client]
            .ledger
            .live()
            .any(|(_, seen)| seen.open_gap.is_some())
        {
            run.write(&writes(random, scale));
            run.compact(run.log.revision);
            return reclaim(run);
        }
        run.step(client);
    }
}

fn key(random: &mut SmallRng) -> String {
    KEYS[random.random_range(0..KEYS.len())].to_owned()
}

fn value(random: &mut SmallRng, scale: usize) -> String {
    // A few values are large enough for a sparse chunk to be cached.
    let len = if random.random_bool(0.005) {
        4_000
    } else {
        scale * random.random_range(0..60)
    };
    "v".repeat(len)
}

fn writes(random: &mut SmallRng, scale: usize) -> Vec<Write> {
    match random.random_range(0..10) {
        0..5 => vec![Write::Put(key(random), value(random, scale))],
        5..7 => vec![Write::Delete(key(random), String::new())],
        7 => vec![
            Write::Delete("a".into(), "c".into()),
            Write::Put("z".into(), value(random, scale)),
        ],
        // Two changes of a key in one revision.
        8 if random.random() => vec![
            Write::Delete("b".into(), "\0".into()),
            Write::Put("b".into(), value(random, scale)),
        ],
        8 => vec![
            Write::Put("d".into(), value(random, scale)),
            Write::Delete("b".into(), "\0".into()),
        ],
        _ => KEYS
            .iter()
            .map(|key| Write::Put((*key).into(), value(random, scale)))
            .collect(),
    }
}

fn create(run: &Run, random: &mut SmallRng) -> WatchCreateRequest {
    let newest = run.log.revision;
    let filters: &[i32] =
        [&[][..], &[], &[], &[], &[0], &[1], &[0, 1], &[9]][random.random_range(0..8)];
    WatchCreateRequest {
        key: KEYS[random.random_range(0..KEYS.len())].into(),
        range_end: ENDS[random.random_range(0..ENDS.len())].into(),
        start_revision: match random.random_range(0..10) {
            0..3 => 0,
            3 if run.log.compacted() > 4 => run.log.compacted() - random.random_range(1..4),
            3..7 => random.random_range(1..=newest),
            7 => newest + 1,
            8 => newest + random.random_range(2..10),
            _ => random.random_range(-1..=newest),
        },
        progress_notify: random.random_bool(0.3),
        filters: filters.into(),
        prev_kv: random.random_bool(0.4),
        // Any id but -1, which marks responses for the whole stream.
        watch_id: if random.random_bool(0.1) {
            [-3, -2, 1, 2, 3, 5, 8][random.random_range(0..7)]
        } else {
            0
        },
        fragment: random.random_bool(0.4),
        net_changes: random.random_bool(0.5),
    }
}

impl Reached {
    fn add(&mut self, other: &Reached) {
        self.events += other.events;
        self.previous += other.previous;
        self.fragments += other.fragments;
        self.progress += other.progress;
        self.stream_progress += other.stream_progress;
        self.compacted += other.compacted;
        self.compacted_while_live += other.compacted_while_live;
        self.compacted_needlessly += other.compacted_needlessly;
        self.survived_quiet += other.survived_quiet;
        self.survived_kept += other.survived_kept;
        self.survived_archive += other.survived_archive;
        self.gaps += other.gaps;
        self.gaps_across_compactions += other.gaps_across_compactions;
        self.gaps_cancelled += other.gaps_cancelled;
        self.below_breaks += other.below_breaks;
        self.interrupted_compactions += other.interrupted_compactions;
        self.refused += other.refused;
        self.cancelled += other.cancelled;
        self.reads += other.reads;
        self.looked_up += other.looked_up;
        self.scanned += other.scanned;
        self.forgotten += other.forgotten;
        self.resumed += other.resumed;
        self.unsynced += other.unsynced;
        self.victims += other.victims;
        self.pieces += other.pieces;
        self.broken += other.broken;
        self.replaced += other.replaced;
        self.woken += other.woken;
        self.remote += other.remote;
        self.large_responses += other.large_responses;
    }

    /// Fails if many cases together have not reached everything.
    fn assert_everything(&self) {
        let all = [
            ("events", self.events),
            ("previous values", self.previous),
            ("fragments", self.fragments),
            ("progress notifications", self.progress),
            (
                "progress notifications for a whole stream",
                self.stream_progress,
            ),
            ("compaction cancels", self.compacted),
            (
                "compaction cancels of watchers under way",
                self.compacted_while_live,
            ),
            (
                "compaction cancels because tombstones have aged out",
                self.compacted_needlessly,
            ),
            (
                "quiet watchers that survived a compaction",
                self.survived_quiet,
            ),
            (
                "watchers whose events a compaction has kept",
                self.survived_kept,
            ),
            ("watchers that read the archive", self.survived_archive),
            ("gaps", self.gaps),
            (
                "gaps that ended after another compaction",
                self.gaps_across_compactions,
            ),
            ("gaps that were cancelled", self.gaps_cancelled),
            ("starts below a break in history", self.below_breaks),
            ("crashes during a compaction", self.interrupted_compactions),
            ("refusals", self.refused),
            ("cancels", self.cancelled),
            ("reads of history", self.reads),
            ("lookups after a compaction", self.looked_up),
            ("scans after a compaction", self.scanned),
            ("reads that were forgotten", self.forgotten),
            ("resumed watchers", self.resumed),
            ("unsynced watchers", self.unsynced),
            ("victims", self.victims),
            ("pieces of responses", self.pieces),
            ("compacted events that a copy has sent", self.remote),
            ("streams that were woken", self.woken),
            (
                "responses that were encoded in pieces",
                self.large_responses,
            ),
            ("streams that end within a response", self.broken),
            (
                "watched stores that were replaced by newer ones",
                self.replaced,
            ),
        ];

        for (what, count) in all {
            assert!(count >= 10, "only {count} {what}");
        }
    }
}
