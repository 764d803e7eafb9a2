//! Test harness: a store, its hub, and clients with watch streams, driven step by step.

use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use prost::Message;
use stentor_checks::ledger::{Ledger, NOBODY, Seen};
use stentor_checks::log::Log;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::history::{Archive, ArchiveStep, Archived, MemoryDisk, Retention};
use stentor_mvcc::internal::ResponseGuard;
use stentor_mvcc::{Options, Responses, Store};
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use stentor_proto::mvccpb::{Event, KeyValue};
use stentor_watch::engine::{
    FillOutcome, HistoryRead, Hub, HubOptions, StreamOptions, WatchStream,
};

use crate::connection::Connection;
use crate::model::{self, Write, txn_of};
use crate::origin::Origin;

/// The time of every commit, in milliseconds since the Unix epoch.
const COMMIT_TIME: u64 = 1_000;

/// Counts which situations a run has reached.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reached {
    pub(crate) events: usize,
    pub(crate) previous: usize,
    pub(crate) fragments: usize,
    pub(crate) progress: usize,
    pub(crate) stream_progress: usize,
    pub(crate) compacted: usize,
    pub(crate) compacted_while_live: usize,
    pub(crate) compacted_needlessly: usize,
    pub(crate) survived_quiet: usize,
    pub(crate) survived_kept: usize,
    pub(crate) survived_archive: usize,
    pub(crate) gaps: usize,
    pub(crate) gaps_across_compactions: usize,
    pub(crate) gaps_cancelled: usize,
    pub(crate) below_breaks: usize,
    pub(crate) interrupted_compactions: usize,
    pub(crate) refused: usize,
    pub(crate) cancelled: usize,
    pub(crate) reads: usize,
    pub(crate) looked_up: usize,
    pub(crate) scanned: usize,
    pub(crate) forgotten: usize,
    pub(crate) resumed: usize,
    pub(crate) unsynced: usize,
    pub(crate) victims: usize,
    pub(crate) pieces: usize,
    pub(crate) broken: usize,
    pub(crate) replaced: usize,
    pub(crate) woken: usize,
    pub(crate) remote: usize,
    pub(crate) large_responses: usize,
}

pub(crate) struct Run {
    pub(crate) store: Arc<Store>,
    pub(crate) hub: Arc<Hub>,
    pub(crate) log: Log,
    pub(crate) clients: Vec<Client>,
    pub(crate) reached: Reached,
    pub(crate) options: HubOptions,
    stream_options: StreamOptions,
    keeps: Keeps,
    disk: Disk,
    archive: Option<Arc<Archive>>,
    /// Set if the store is a copy.
    origin: Option<Arc<Origin>>,
    pub(crate) archive_disk: MemoryDisk,
    /// The last break in history.
    oldest_known_revision: i64,
}

/// Limits on how much compacted history a store keeps, and on the tombstones in a commit.
#[derive(Clone, Copy)]
pub(crate) struct Keeps {
    pub(crate) tombstone_bytes: usize,
    pub(crate) archive_bytes: Option<u64>,
    /// Beyond this, a commit lacks the tombstones of a delete, and the hub learns only its keys.
    pub(crate) commit_tombstone_bytes: usize,
}

impl Keeps {
    pub(crate) const TOMBSTONES: Keeps = Keeps {
        tombstone_bytes: usize::MAX,
        archive_bytes: None,
        commit_tombstone_bytes: usize::MAX,
    };
    pub(crate) const EVERYTHING: Keeps = Keeps {
        archive_bytes: Some(u64::MAX),
        ..Keeps::TOMBSTONES
    };

    fn has_all_events(self) -> bool {
        self.archive_bytes == Some(u64::MAX)
    }
}

/// A stream and what its client knows about it.
pub(crate) struct Client {
    pub(crate) stream: WatchStream,
    pub(crate) ledger: Ledger,
    /// The read that the stream is waiting for.
    read: Option<HistoryRead>,
    /// For each request without a response, whether it starts below a break in history.
    are_below_break: VecDeque<bool>,
    /// The watcher that the next response must cancel.
    doomed: Option<i64>,
    /// The client's side of the connection.
    pub(crate) connection: Connection,
    /// Set while the task of a real server would be waiting for [`WatchStream::changed`].
    sleep: Option<Arc<Sleep>>,
}

impl Client {
    /// Returns the stream, to pass it a request. A real server runs the stream after that, even if it wasn't woken.
    pub(crate) fn for_request(&mut self) -> &mut WatchStream {
        self.sleep = None;
        &mut self.stream
    }

    /// Returns whether a response, or the beginning of one, may be a periodic progress notification. Such a notification
    /// waits for its watcher's start revision without a wake-up, since the next tick brings one.
    fn may_be_periodic(&self, response: Option<&WatchResponse>) -> bool {
        let mut subscribers = self
            .ledger
            .live()
            .filter(|(_, seen)| seen.request.progress_notify);
        match response {
            None => self.connection.has_moved() && subscribers.next().is_some(),
            Some(response) if !response.events.is_empty() || response.canceled => false,
            Some(response) => subscribers.any(|(id, _)| id == response.watch_id),
        }
    }

    /// Waits for the idle stream, unless it has something to do already.
    fn fall_asleep(&mut self, compacted: i64) {
        let sleep = Arc::new(Sleep {
            is_over: AtomicBool::new(false),
            compacted,
        });
        let waker = Waker::from(sleep.clone());
        let changed = pin!(self.stream.changed()).poll(&mut Context::from_waker(&waker));
        self.sleep = changed.is_pending().then_some(sleep);
    }
}

/// Records whether a task was woken.
struct Sleep {
    is_over: AtomicBool,
    /// The compacted revision when the task began to wait.
    compacted: i64,
}

impl Wake for Sleep {
    fn wake(self: Arc<Sleep>) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

impl Run {
    pub(crate) fn new(options: HubOptions, stream_options: StreamOptions) -> Run {
        Run::keeping(Keeps::TOMBSTONES, options, stream_options)
    }

    pub(crate) fn keeping(keeps: Keeps, options: HubOptions, stream_options: StreamOptions) -> Run {
        let disk = Disk::new();
        let store = open_keeping(&disk, keeps);
        let hub = Hub::new(&store, options.clone());
        let mut run = Run {
            store,
            hub,
            log: Log::new(),
            clients: Vec::new(),
            reached: Reached::default(),
            options,
            stream_options,
            keeps,
            disk,
            archive: None,
            origin: None,
            archive_disk: MemoryDisk::default(),
            oldest_known_revision: 2,
        };

        run.start_hub();
        run.step_archive();
        run
    }

    /// Makes the store a copy of `origin`, from which streams then get the events that the store lacks. Call this
    /// before any write or client, since the origin would miss those.
    pub(crate) fn copy(&mut self, origin: Origin) {
        let origin = Arc::new(origin);
        self.stream_options.source = Some(origin.clone());
        self.origin = Some(origin);
    }

    fn start_hub(&mut self) {
        self.archive = self.keeps.archive_bytes.map(|quota_bytes| {
            let retention = Retention {
                age: Duration::from_secs(3_600),
                quota_bytes,
            };
            let disk = Arc::new(self.archive_disk.clone());
            Arc::new(Archive::new(&self.store, disk, retention).unwrap())
        });
        self.hub = Hub::with_archive(&self.store, self.archive.clone(), self.options.clone());
    }

    /// Lets the archive work. Returns false if there was nothing to do.
    pub(crate) fn step_archive(&mut self) -> bool {
        self.archive.as_ref().is_some_and(|archive| {
            let was_closed = archive.revisions() == Archived::Unknown;
            let step = archive.step(&self.store, 1, Duration::ZERO).unwrap();
            was_closed || !matches!(step, ArchiveStep::Idle { .. })
        })
    }

    /// Compacts everything and forgets what has happened before, as a restore does.
    pub(crate) fn break_history(&mut self) {
        self.compact(self.log.revision);
        self.oldest_known_revision = self.oldest_known_revision.max(self.log.revision);
        let oldest_known_revision = Revision::new(self.oldest_known_revision).unwrap();
        let broken = self.store.write(|group| {
            group.break_history(oldest_known_revision);
            Ok(())
        });
        broken.unwrap();
    }

    /// Creates a run with default options.
    pub(crate) fn plain() -> Run {
        Run::new(HubOptions::default(), StreamOptions::default())
    }

    /// Creates a run that keeps no recent commits in memory, so that unsynced watchers read history.
    pub(crate) fn forgetful() -> Run {
        Run::new(
            HubOptions {
                recent_bytes: 0,
                cache_bytes: 0,
                ..HubOptions::default()
            },
            StreamOptions::default(),
        )
    }

    pub(crate) fn client(&mut self) -> usize {
        self.clients.push(Client {
            stream: self.new_stream(),
            ledger: Ledger::default(),
            read: None,
            are_below_break: VecDeque::new(),
            doomed: None,
            connection: Connection::default(),
            sleep: None,
        });
        self.clients.len() - 1
    }

    fn new_stream(&self) -> WatchStream {
        WatchStream::open(&self.hub, self.stream_options.clone())
    }

    pub(crate) fn write(&mut self, writes: &[Write]) {
        let response = self.store.txn(txn_of(writes)).unwrap();
        self.record(writes);
        assert_eq!(
            response.header.unwrap().revision,
            self.log.revision,
            "the model is wrong: {writes:?}"
        );
    }

    /// Applies several transactions, and optionally a compaction, as a single commit. That happens under load.
    pub(crate) fn write_group(&mut self, group: &[Vec<Write>], compact_at: Option<i64>) {
        let compact_at = compact_at.filter(|revision| *revision > self.log.compacted());
        let responding = ResponseGuard::new(&self.store);
        let committed = self.store.write(|commit| {
            commit.begin(COMMIT_TIME, Responses::Awaited);
            for writes in group {
                commit.txn(&txn_of(writes))?;
            }
            if let Some(revision) = compact_at {
                commit.compact(Revision::new(revision).unwrap())?;
            }
            Ok(())
        });
        committed.unwrap();
        drop(responding);

        for writes in group {
            self.record(writes);
        }
        self.log.compactions.extend(compact_at);
        assert_eq!(
            self.store.view().revision().get(),
            self.log.revision,
            "the model is wrong: {group:?}"
        );
    }

    /// Passes a transaction on to the model, and to the origin.
    fn record(&mut self, writes: &[Write]) {
        model::apply(&mut self.log, writes);
        if let Some(origin) = &self.origin {
            origin.write(writes);
        }
    }

    pub(crate) fn put(&mut self, key: &str, value: &str) {
        self.write(&[Write::Put(key.into(), value.into())]);
    }

    pub(crate) fn delete(&mut self, key: &str) {
        self.write(&[Write::Delete(key.into(), String::new())]);
    }

    pub(crate) fn compact(&mut self, revision: i64) {
        if revision > self.log.compacted() && revision <= self.log.revision {
            self.store
                .compact(Revision::new(revision).unwrap())
                .unwrap();
            self.log.compactions.insert(revision);
        }
    }

    pub(crate) fn create(&mut self, client: usize, request: WatchCreateRequest) {
        self.clients[client].ledger.requested(request.clone());
        self.send(client, request);
    }

    fn send(&mut self, client: usize, request: WatchCreateRequest) {
        let is_below = (1..self.oldest_known_revision.min(self.log.compacted()))
            .contains(&request.start_revision);
        self.clients[client].are_below_break.push_back(is_below);
        self.clients[client].for_request().create(request);
    }

    /// Returns what a client has received for a watcher of its current stream.
    pub(crate) fn seen(&self, client: usize, id: i64) -> &Seen {
        &self.clients[client].ledger.watchers[&id]
    }

    /// Advances a client's stream by one step. Returns false if there was nothing to do.
    pub(crate) fn step(&mut self, client: usize) -> bool {
        let this = &mut self.clients[client];
        if let Some(read) = this.read.take() {
            let before = self.hub.changes_read();
            this.stream.read_done(read.run());
            if self.log.compacted() > 0 {
                self.reached.looked_up +=
                    usize::from(self.hub.changes_read().looked_up > before.looked_up);
                self.reached.scanned +=
                    usize::from(self.hub.changes_read().scanned > before.scanned);
            }
            return true;
        }

        // A real server runs an idle stream only after a wake-up. Without one, the stream must have nothing to do.
        let sleep = this.sleep.take();
        let was_woken = sleep
            .as_ref()
            .map(|sleep| sleep.is_over.load(Ordering::Relaxed));
        let was_compacted = sleep.is_some_and(|sleep| sleep.compacted < self.log.compacted());
        let next = this.stream.fill(this.connection.open());
        let response = this.connection.take();
        let got = response.is_some() || this.connection.has_moved();
        let has_worked = got || matches!(next, FillOutcome::Read(_));
        // The progress notification after a compaction must not wait for a tick.
        let may_wait = !was_compacted && this.may_be_periodic(response.as_ref());
        assert!(
            !has_worked || was_woken != Some(false) || may_wait,
            "the stream was not woken for {response:?}"
        );

        self.reached.woken += usize::from(has_worked && was_woken.is_some());
        self.reached.pieces += usize::from(response.is_none() && got);
        if let Some(response) = response {
            self.receive(client, &response);
        }

        match next {
            FillOutcome::Full | FillOutcome::More => {}
            FillOutcome::Idle => {
                self.clients[client].fall_asleep(self.log.compacted());
                return got;
            }
            FillOutcome::Read(read) => {
                self.reached.reads += 1;
                self.clients[client].read = Some(read);
            }
            FillOutcome::Broken(_) => {
                self.reached.broken += 1;
                self.break_stream(client);
            }
        }
        true
    }

    /// Abandons the read that a client's stream is waiting for.
    pub(crate) fn forget_read(&mut self, client: usize) {
        let this = &mut self.clients[client];
        if this.read.take().is_some() {
            this.stream.forget_read();
            self.reached.forgotten += 1;
        }
    }

    /// Reads a stream until nothing is left.
    pub(crate) fn drain(&mut self, client: usize) {
        let mut steps = 0;
        while self.step(client) || self.step_archive() {
            steps += 1;
            assert!(steps < 1_000_000, "the stream doesn't become idle");
        }
    }

    pub(crate) fn drain_all(&mut self) {
        for client in 0..self.clients.len() {
            self.drain(client);
        }
    }

    /// Returns the next response, running reads as needed.
    pub(crate) fn response(&mut self, client: usize) -> Option<WatchResponse> {
        self.clients[client].stream.next_response()
    }

    /// Checks that a watcher from below a break in history is cancelled, whatever the store and the archive have.
    fn check_break(&mut self, client: usize, response: &WatchResponse) {
        let this = &mut self.clients[client];
        if let Some(id) = this.doomed.take() {
            assert!(
                response.watch_id == id && response.compact_revision > 0,
                "watcher {id} has passed a break in history"
            );
            self.reached.below_breaks += usize::from(this.ledger.watchers[&id].next() > 1);
        }
        if response.created && this.are_below_break.pop_front() == Some(true) && !response.canceled
        {
            this.doomed = Some(response.watch_id);
        }
    }

    /// Checks that no revision begins in a response that is full already.
    fn check_size(&self, response: &WatchResponse) {
        let revision_of = |event: &Event| event.kv.as_ref().map(|pair| pair.mod_revision);
        let last_revision = response.events.last().and_then(revision_of);
        let earlier = response
            .events
            .iter()
            .filter(|event| revision_of(event) != last_revision);

        let earlier_bytes: usize = earlier.map(Message::encoded_len).sum();
        assert!(
            earlier_bytes <= self.stream_options.response_bytes || response.gap() != GapPart::None,
            "{response:?} is too large"
        );
    }

    fn receive(&mut self, client: usize, response: &WatchResponse) {
        if self.origin.is_some() {
            assert!(
                response.compact_revision == 0 && response.gap() == GapPart::None,
                "the origin has the events that {response:?} leaves out"
            );
            let is_compacted = |pair: &KeyValue| pair.mod_revision < self.log.compacted();
            let mut pairs = response.events.iter().filter_map(|event| event.kv.as_ref());
            self.reached.remote += usize::from(pairs.any(is_compacted));
        } else {
            self.check_break(client, response);
        }

        self.check_size(response);
        let ledger = &mut self.clients[client].ledger;
        let reached = &mut self.reached;
        ledger.took(response).unwrap();
        assert!(
            header_of(response) <= self.log.revision,
            "{response:?} is ahead of the store"
        );

        match response {
            WatchResponse { watch_id, .. } if response.gap() == GapPart::End => {
                let seen = &ledger.watchers[watch_id];
                let revisions = seen.gaps.last().unwrap().revisions.clone();
                reached.gaps += 1;
                reached.gaps_across_compactions +=
                    usize::from(self.log.compacted() > revisions.end);
                assert!(
                    seen.has_lost_events(&self.log, revisions) && !self.keeps.has_all_events(),
                    "{seen:?} could have had its events"
                );
            }
            _ if response.gap() != GapPart::None => {}
            WatchResponse {
                created: true,
                canceled,
                ..
            } => reached.refused += usize::from(*canceled),
            WatchResponse {
                watch_id: NOBODY, ..
            } => {
                assert!(
                    ledger.live().next().is_some(),
                    "a progress notification for a stream without watchers"
                );
                reached.stream_progress += 1;
            }
            WatchResponse {
                canceled: true,
                compact_revision: 0,
                ..
            } => reached.cancelled += 1,
            WatchResponse {
                canceled: true,
                watch_id,
                ..
            } => {
                let seen = &ledger.watchers[watch_id];
                let is_in_lineage = seen.next() >= self.oldest_known_revision;
                assert!(
                    !(is_in_lineage && self.keeps.has_all_events()),
                    "the archive has the events of {seen:?}"
                );

                reached.gaps_cancelled += usize::from(seen.open_gap.is_some());
                if is_in_lineage && seen.is_canceled_needlessly(&self.log) {
                    assert!(
                        self.keeps.tombstone_bytes < usize::MAX,
                        "{seen:?} could have continued"
                    );
                    reached.compacted_needlessly += 1;
                }

                reached.compacted += 1;
                reached.compacted_while_live +=
                    usize::from(!seen.events.is_empty() || seen.noted > 0);
            }
            WatchResponse {
                events, fragment, ..
            } => {
                reached.progress += usize::from(events.is_empty());
                reached.events += events.len();
                reached.previous += events
                    .iter()
                    .filter(|event| event.prev_kv.is_some())
                    .count();
                reached.fragments += usize::from(*fragment);
                reached.large_responses += usize::from(response.encoded_len() > 64 << 10);
            }
        }
    }

    /// Breaks a client's stream. The client resumes with a new one.
    pub(crate) fn break_stream(&mut self, client: usize) {
        let stream = self.new_stream();
        let this = &mut self.clients[client];
        this.stream = stream;
        this.read = None;
        this.are_below_break.clear();
        this.doomed = None;
        this.sleep = None;
        this.connection = Connection::of_room(this.connection.room);

        for request in this.ledger.resume() {
            self.reached.resumed += 1;
            self.send(client, request);
        }
    }

    /// Restarts the server, which breaks all streams.
    pub(crate) fn reopen(&mut self) {
        self.store.flush().unwrap();
        self.restart();
    }

    /// Cuts the power and restarts. Writes are durable, but the latest work of a compaction or the archive is lost.
    pub(crate) fn crash(&mut self) {
        let is_reclaiming = self.store.compaction_finished() < self.store.view().complete_from();
        self.reached.interrupted_compactions += usize::from(is_reclaiming);
        self.disk.crash();
        self.archive_disk.disk().crash();
        self.restart();
    }

    /// Adds the counters of the hub to what the run has reached.
    pub(crate) fn count_survivors(&mut self) {
        let survived = self.hub.survived_compaction();
        self.reached.survived_quiet += survived.quiet as usize;
        self.reached.survived_kept += survived.kept as usize;
        self.reached.survived_archive += survived.archive as usize;
    }

    fn restart(&mut self) {
        self.count_survivors();

        // Release every handle to the store first.
        self.archive = None;
        self.store = open(&Disk::new());
        self.hub = Hub::new(&self.store, self.options.clone());
        for client in 0..self.clients.len() {
            let stream = self.new_stream();
            self.clients[client].stream = stream;
            self.clients[client].read = None;
            self.clients[client].connection =
                Connection::of_room(self.clients[client].connection.room);
        }

        self.store = open_keeping(&self.disk, self.keeps);
        self.start_hub();
        for client in 0..self.clients.len() {
            self.break_stream(client);
        }
    }

    /// Replaces the store by the store of another member, which has applied further writes, and has optionally
    /// compacted up to `compacted_back` revisions before its newest. The hub is not notified of the changes in between.
    pub(crate) fn replace(&mut self, writes: &[Vec<Write>], compacted_back: Option<i64>) {
        // The disk belongs to the new member from here on.
        self.disk.write_back();
        self.disk.crash();

        let before = self.log.revision;
        let old = std::mem::replace(&mut self.store, open_keeping(&self.disk, self.keeps));
        for writes in writes {
            self.write(writes);
        }
        if let Some(back) = compacted_back {
            self.compact(self.log.revision - back);
        }
        self.store.flush().unwrap();

        self.store = old;
        self.store
            .replace(Arc::new(MemoryEngine::open(&self.disk).unwrap()))
            .unwrap();

        let is_watched = self
            .clients
            .iter()
            .any(|client| client.ledger.live().next().is_some());
        self.reached.replaced += usize::from(is_watched && self.log.revision > before);
    }

    pub(crate) fn count_states(&mut self) {
        let gauges = self.hub.gauges();
        self.reached.unsynced += gauges.unsynced as usize;
        self.reached.victims += gauges.victims as usize;

        let there: usize = self.clients.iter().map(|c| c.stream.len()).sum();
        assert_eq!(gauges.watchers(), there as u64);
        assert_eq!(gauges.streams, self.clients.len() as u64);
        assert!(gauges.bytes >= self.hub.held_bytes());

        let ids: BTreeSet<_> = self.clients.iter().map(|c| c.stream.id()).collect();
        assert_eq!(ids.len(), self.clients.len());
        for stream in self.hub.streams() {
            let since = stream.report().behind_since_unix_ms;
            assert!(since.is_none_or(|time| time == COMMIT_TIME), "{since:?}");
        }
    }

    /// Checks every guarantee for every watcher. `settled`: every stream was read to its end.
    pub(crate) fn check(&self, settled: bool) -> Result<(), String> {
        for client in &self.clients {
            client.ledger.check(&self.log, settled)?;

            let mut live = client.ledger.live();
            let needs_ticks = settled && live.any(|(_, seen)| seen.request.progress_notify);
            if needs_ticks && !client.stream.wants_ticks() {
                return Err("a watcher with `progress_notify` gets no ticks".into());
            }
        }
        Ok(())
    }
}

pub(crate) fn header_of(response: &WatchResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

pub(crate) fn open(disk: &Disk) -> Arc<Store> {
    open_keeping(disk, Keeps::TOMBSTONES)
}

fn open_keeping(disk: &Disk, keeps: Keeps) -> Arc<Store> {
    let mut options = Options::default();
    options.kept_tombstone_bytes = keeps.tombstone_bytes;
    options.wall_clock = || COMMIT_TIME;
    options.tombstone_bytes = keeps.commit_tombstone_bytes;
    Arc::new(Store::open(MemoryEngine::open(disk).unwrap(), options).unwrap())
}
