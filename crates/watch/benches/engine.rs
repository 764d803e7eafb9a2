//! Benchmarks of the watch engine without store and network: encoding a change, committing, delivering an event, and
//! catching up. Run them with `cargo bench -p stentor-watch`.

use std::ops::ControlFlow;
use std::sync::Arc;

use divan::counter::ItemsCount;
use divan::{AllocProfiler, Bencher, black_box};
use stentor_mvcc::{ChangeId, Commit, Error, Observer, Record};
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::mvccpb::KeyValue;
use stentor_watch::engine::{
    FillOutcome, HistoryProvider, HistoryView, Hub, HubOptions, Outbox, StoreRevisions,
    StreamOptions, WatchStream,
};

#[global_allocator]
static ALLOCATIONS: AllocProfiler = AllocProfiler::system();

const STREAMS: usize = 10;
const REVISIONS: i64 = 1_000;

fn main() {
    divan::main();
}

/// A recorded history of one key.
#[derive(Clone)]
struct Recorded(Arc<[Record]>);

impl HistoryProvider for Recorded {
    fn view(&self) -> Box<dyn HistoryView> {
        Box::new(self.clone())
    }
}

impl HistoryView for Recorded {
    fn revision(&self) -> Revision {
        self.0
            .last()
            .map_or(Revision::FIRST, |record| record.id.revision)
    }

    fn compacted(&self) -> Option<Revision> {
        None
    }

    fn changes(
        &self,
        from: ChangeId,
        to: Revision,
        take: &mut dyn FnMut(Record) -> ControlFlow<()>,
    ) -> Result<(), Error> {
        let wanted = self
            .0
            .iter()
            .filter(|record| (from..to.next().into()).contains(&record.id));
        // Ignores whether the caller stopped early.
        let _ = wanted.cloned().try_for_each(take);
        Ok(())
    }

    fn pair_before(&self, _: &Record) -> Result<Option<KeyValue>, Error> {
        Ok(None)
    }
}

fn pair(revision: i64, value_size: usize) -> KeyValue {
    KeyValue {
        key: "/registry/pods/default/web-0".into(),
        value: vec![b'v'; value_size].into(),
        create_revision: 2,
        mod_revision: revision,
        version: revision - 1,
        lease: 0,
    }
}

fn record(revision: i64) -> Record {
    let id = ChangeId {
        revision: Revision::new(revision).unwrap_or_default(),
        sub: 0,
    };
    Record::put(id, 0, None, &pair(revision, 256))
}

fn commit(revision: i64) -> Commit {
    let record = record(revision);
    Commit {
        revision: record.id.revision,
        records: [record].into(),
        compacted: None,
        skipped_to: Revision::ZERO,
        oldest_known_revision: Revision::ZERO,
        is_replacement: false,
        is_rewrite: false,
        large_deletes: Vec::new(),
    }
}

/// Returns a generator of consecutive commits, beginning after `revision`.
fn commits_after(mut revision: i64) -> impl FnMut() -> Commit {
    move || {
        revision += 1;
        commit(revision)
    }
}

/// An outbox that counts the responses, and keeps only the last one.
#[derive(Default)]
struct CountingOutbox {
    bytes: Vec<u8>,
    responses: usize,
}

impl Outbox for CountingOutbox {
    fn room(&self) -> usize {
        usize::MAX
    }

    fn begin(&mut self, _: usize) {
        self.bytes.clear();
        self.responses += 1;
    }

    fn put(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }
}

/// Takes all pending responses.
fn drain(stream: &mut WatchStream, outbox: &mut CountingOutbox) {
    loop {
        match stream.fill(outbox) {
            FillOutcome::Read(read) => stream.read_done(read.run()),
            FillOutcome::Full | FillOutcome::More => {}
            FillOutcome::Idle | FillOutcome::Broken(_) => return,
        }
    }
}

/// Opens streams with an equal share of `watchers`, and takes the responses to their creation.
fn watching(hub: &Arc<Hub>, watchers: usize, key: impl Fn(usize) -> String) -> Vec<WatchStream> {
    let mut streams: Vec<_> = (0..STREAMS)
        .map(|_| WatchStream::open(hub, StreamOptions::default()))
        .collect();
    for n in 0..watchers {
        let request = WatchCreateRequest {
            key: key(n).into(),
            ..Default::default()
        };
        if let Some(stream) = streams.get_mut(n % STREAMS) {
            stream.create(request);
        }
    }

    let mut outbox = CountingOutbox::default();
    for stream in &mut streams {
        drain(stream, &mut outbox);
    }
    streams
}

fn empty() -> Arc<Hub> {
    let tip = StoreRevisions {
        revision: Revision::FIRST,
        compacted: None,
    };
    Hub::with_history(Arc::new(Recorded([].into())), tip, HubOptions::default())
}

/// Encodes a change. This happens once per change, regardless of the number of watchers.
#[divan::bench(args = [256, 4_096])]
fn encode_change(bencher: Bencher<'_, '_>, value_size: usize) {
    let id = ChangeId {
        revision: Revision::FIRST,
        sub: 0,
    };
    let pair = pair(2, value_size);
    bencher.bench_local(|| Record::put(id, 0, None, black_box(&pair)));
}

/// Commits a change that matches none of `watchers` watchers.
#[divan::bench(args = [0, 1_000, 100_000])]
fn commit_without_matches(bencher: Bencher<'_, '_>, watchers: usize) {
    let hub = empty();
    let _streams = watching(&hub, watchers, |n| format!("/registry/other/{n:08}"));

    bencher
        .with_inputs(commits_after(1))
        .bench_local_values(|commit| {
            hub.committed(&commit);
            hub.responded();
        });
}

/// Commits a change that concerns `streams` streams, whose clients read nothing.
#[divan::bench(args = [1, 100, 10_000])]
fn commit_for_lagging_streams(bencher: Bencher<'_, '_>, streams: usize) {
    let hub = empty();
    let mut lagging = Vec::new();
    for _ in 0..streams {
        let mut stream = WatchStream::open(&hub, StreamOptions::default());
        stream.create(WatchCreateRequest {
            key: "/registry/".into(),
            range_end: "/registry0".into(),
            ..Default::default()
        });
        lagging.push(stream);
    }

    // The streams lag from this commit on.
    hub.committed(&commit(2));
    hub.responded();

    bencher
        .with_inputs(commits_after(2))
        .bench_local_values(|commit| {
            hub.committed(&commit);
            hub.responded();
        });
}

/// Delivers one event to all watchers of its key.
#[divan::bench(args = [10, 1_000, 100_000])]
fn deliver_event(bencher: Bencher<'_, '_>, watchers: usize) {
    let hub = empty();
    let mut streams = watching(&hub, watchers, |_| {
        "/registry/pods/default/web-0".to_owned()
    });

    let mut outbox = CountingOutbox::default();
    bencher
        .counter(ItemsCount::new(watchers))
        .with_inputs(commits_after(1))
        .bench_local_values(|commit| {
            hub.committed(&commit);
            hub.responded();
            for stream in &mut streams {
                drain(stream, &mut outbox);
            }
        });
    assert!(outbox.responses >= watchers, "nothing was delivered");
}

/// Lets a watcher catch up, with or without cached history.
#[divan::bench(args = [true, false])]
fn catch_up(bencher: Bencher<'_, '_>, cached: bool) {
    let records: Arc<[Record]> = (2..REVISIONS + 2).map(record).collect();
    let tip = StoreRevisions {
        revision: Recorded(records.clone()).revision(),
        compacted: None,
    };
    let bytes = if cached { 16 << 20 } else { 0 };
    let options = HubOptions {
        recent_bytes: 0,
        cache_bytes: bytes,
        ..HubOptions::default()
    };
    let hub = Hub::with_history(Arc::new(Recorded(records)), tip, options);

    let mut outbox = CountingOutbox::default();
    bencher
        .counter(ItemsCount::new(REVISIONS as usize))
        .bench_local(|| {
            let mut stream = WatchStream::open(&hub, StreamOptions::default());
            let key = "/registry/pods/default/web-0".into();
            stream.create(WatchCreateRequest {
                key,
                start_revision: 1,
                ..Default::default()
            });
            drain(&mut stream, black_box(&mut outbox));
            assert_eq!(stream.sent().events, REVISIONS as u64);
        });
}
