//! Programs that watch keys, and record what they receive.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use stentor_checks::keys::Keys;
use stentor_checks::log::Pair;
use stentor_checks::random::Random;
use stentor_checks::watch::{PreviousPair, WatchBatch, WatchEvent};
use stentor_checks::workload::{Start, WatchOptions, Workload};
use stentor_client::request::WatchBuilder;
use stentor_client::{
    Batch, Client, Endpoint, Error, ErrorKind, Interruption, KeyRange, Prev, Revision, Watch,
    WatchItem,
};
use stentor_proto::EtcdError;
use turmoil::net::TcpStream;

use crate::calls::MemberChannels;
use crate::world::{SimulatedWorld, now};
use crate::{agents, leases, member, programs};

/// A watch starts at most about this many revisions before the current one.
const MAX_START_OFFSET: u64 = 30;

fn range(keys: &Keys) -> KeyRange {
    match keys.clone() {
        Keys::One(key) => KeyRange::key(key),
        Keys::Prefix(prefix) => KeyRange::prefix(prefix),
        Keys::Segment(key) => KeyRange::segment(key),
        Keys::Interval(start, end) => KeyRange::interval(start, end),
        Keys::All => KeyRange::all(),
    }
}

/// How a program reads the events of a watch.
#[derive(Debug)]
struct ReadingStyle {
    buffer_bytes: Option<usize>,
    /// Maximum pause before each item.
    slow: Option<Duration>,
    /// The program ends the watch after this time; true to drop it, false to cancel it.
    gives_up: Option<(Duration, bool)>,
}

impl ReadingStyle {
    fn draw(random: &mut Random) -> ReadingStyle {
        ReadingStyle {
            buffer_bytes: random.one_in(3).then(|| random.between(1, 4_000) as usize),
            slow: random.one_in(3).then(|| random.millis(100, 4_000)),
            gives_up: random
                .one_in(6)
                .then(|| (random.millis(0, 20_000), random.one_in(2))),
        }
    }

    fn builder(&self, client: &Client, options: &WatchOptions) -> Option<WatchBuilder> {
        let mut builder = client
            .watch(range(&options.selection.keys))
            .notices()
            .fragment(options.fragment);
        builder = match options.start {
            Start::Now => builder,
            Start::From(revision) => builder.from(Revision::new(revision)?),
            Start::After(revision) => builder.after(Revision::new(revision)?),
        };
        if options.selection.prev_kv {
            builder = builder.prev_kv();
        }
        if options.selection.skip_puts {
            builder = builder.skip_puts();
        }
        if options.selection.skip_deletes {
            builder = builder.skip_deletes();
        }
        if options.progress {
            builder = builder.progress();
        }
        if let Some(bytes) = self.buffer_bytes {
            builder = builder.buffer_bytes(bytes);
        }
        Some(builder)
    }
}

fn taken(batch: &Batch) -> WatchBatch {
    WatchBatch {
        revision: batch.revision().get(),
        events: batch.events().iter().map(seen).collect(),
    }
}

fn seen(event: &stentor_client::WatchEvent) -> WatchEvent {
    let before = match event.prev() {
        Prev::NotAsked => PreviousPair::NotRequested,
        Prev::Created => PreviousPair::Nothing,
        Prev::Value(kv) => PreviousPair::Pair(kv.key().to_vec(), pair(kv)),
        // Compacted, or missing for another reason.
        _ => PreviousPair::Unknown,
    };
    let key = event.kv().key().to_vec();
    let revision = event.revision().get();
    WatchEvent {
        key,
        revision,
        after: event.is_put().then(|| pair(event.kv())),
        before,
    }
}

fn pair(kv: &stentor_client::KeyValue) -> Pair {
    Pair {
        value: kv.value().clone(),
        created: kv.create_revision().get(),
        modified: kv.mod_revision().get(),
        version: kv.version(),
        lease: kv.lease().map_or(0, stentor_client::LeaseId::get),
    }
}

/// An item from a watch.
#[derive(Debug)]
pub(crate) enum Item {
    Events(WatchBatch),
    Progress(i64),
}

/// Reason for the end of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Error {
        kind: ErrorKind,
        /// Revision of the compaction that ended the watch.
        compact_revision: Option<Revision>,
        text: String,
    },
    /// The program ended the watch.
    GivenUp,
    /// The stream ended without an error.
    Silent,
}

impl End {
    fn of(error: &Error) -> End {
        End::Error {
            kind: error.kind(),
            compact_revision: error.compact_revision(),
            text: format!("{error:#}"),
        }
    }
}

/// A watch from its request to its end.
#[derive(Debug)]
pub(crate) struct WatchRecord {
    pub(crate) name: String,
    pub(crate) options: WatchOptions,
    pub(crate) requested_at: Duration,
    /// Highest revision known to any client at the request.
    pub(crate) requested_revision: i64,
    /// Position of the watch at its confirmation, and the log's revision at that time.
    pub(crate) created: Option<(Option<i64>, i64)>,
    pub(crate) items: Vec<Item>,
    pub(crate) position: Option<i64>,
    /// Member that ended the stream because it had no leader. Reset when the watch resumes.
    pub(crate) leaderless: Option<String>,
    pub(crate) end: Option<(End, Duration)>,
}

impl WatchRecord {
    pub(crate) fn new(
        name: String,
        options: WatchOptions,
        requested_at: Duration,
        requested_revision: i64,
    ) -> WatchRecord {
        WatchRecord {
            name,
            options,
            requested_at,
            requested_revision,
            created: None,
            items: Vec::new(),
            position: None,
            leaderless: None,
            end: None,
        }
    }

    pub(crate) fn events(&self) -> usize {
        self.items
            .iter()
            .map(|item| {
                if let Item::Events(batch) = item {
                    batch.events.len()
                } else {
                    0
                }
            })
            .sum()
    }
}

/// Runs a client with several watches, each replaced when it ends, and programs that write. The watches use
/// the hosts in `watched`.
pub(crate) async fn run(
    world: SimulatedWorld,
    number: usize,
    programs: usize,
    slots: usize,
    watched: Range<usize>,
    mut random: Random,
) -> turmoil::Result {
    let members = world.lock().hosts.len();
    let endpoints: Vec<_> = watched.clone().map(member::endpoint).collect();

    // One client has a single address, whose connections go to the members in turn.
    let builder = if number == 0 {
        let turn = AtomicUsize::new(0);
        Client::builder(["balancer:2379"]).connector(move |_| {
            TcpStream::connect(
                endpoints[turn.fetch_add(1, Ordering::Relaxed) % endpoints.len()].clone(),
            )
        })
    } else {
        Client::builder(endpoints)
            .connector(|endpoint: Endpoint| TcpStream::connect(endpoint.to_string()))
    };
    // The operator may restore a backup of a cluster that this client has never reached.
    let builder = builder.accept_replaced_cluster();
    let client = builder
        .seed(random.next())
        .metrics(world.lock().client_counters.clone())
        .build()?;

    for slot in 0..slots {
        tokio::spawn(follow(
            world.clone(),
            client.clone(),
            number,
            slot,
            random.fork(),
        ));
    }

    let calls = MemberChannels::new(members)?;
    for program in 0..programs {
        let name = format!("c{number}.p{program}");
        let workload = Workload::new(random.fork());
        tokio::spawn(programs::run(
            world.clone(),
            name,
            calls.clone(),
            workload,
            random.fork(),
        ));
    }
    tokio::spawn(leases::run(
        world.clone(),
        format!("c{number}.l"),
        calls,
        random.fork(),
    ));

    let calls = MemberChannels::with_window(members, Some(agents::WINDOW_BYTES))?;
    tokio::spawn(agents::run(world, calls, watched, random.fork()));
    std::future::pending().await
}

async fn follow(
    world: SimulatedWorld,
    client: Client,
    number: usize,
    slot: usize,
    mut random: Random,
) {
    for run in 0.. {
        tokio::time::sleep(random.millis(0, 3_000)).await;
        let (at, options, reader) = {
            let mut state = world.lock();
            if state.closing {
                return;
            }
            let options = WatchOptions::draw(&mut random, state.log(), MAX_START_OFFSET);
            let reader = ReadingStyle::draw(&mut random);
            let name = format!("c{number}.{slot}.{run}");
            state.trace_event(
                now(),
                format_args!("{name} requests {options:?}, {reader:?}"),
            );
            let record = WatchRecord::new(name, options.clone(), now(), state.history.known);
            state.records.push(record);
            (state.records.len() - 1, options, reader)
        };
        let Some(builder) = reader.builder(&client, &options) else {
            return;
        };
        let end = match builder.await {
            Ok(watch) => read_items(&world, number, at, &reader, watch, &mut random).await,
            Err(error) => End::of(&error),
        };
        world.edit(at, |record| record.end = Some((end.clone(), now())));
        world.trace_watch(at, format_args!("ends: {end:?}"));
    }
}

/// Records items until the watch ends or the program ends it.
async fn read_items(
    world: &SimulatedWorld,
    number: usize,
    at: usize,
    reader: &ReadingStyle,
    mut watch: Watch,
    random: &mut Random,
) -> End {
    let begun = watch.position().map(Revision::get);
    let revision = world.lock().lineages.of(begun.unwrap_or_default()).revision;
    world.edit(at, |record| {
        record.created = Some((begun, revision));
        record.position = begun;
    });
    world.trace_watch(at, format_args!("is confirmed after {begun:?}"));

    let gives_up = reader
        .gives_up
        .map(|(after, _)| tokio::time::Instant::now() + after);
    let control = watch.control();
    let mut given_up = false;
    loop {
        if let Some(slow) = reader.slow
            && !world.lock().closing
        {
            tokio::time::sleep(random.millis(0, slow.as_millis() as u64)).await;
        }

        let enough = async {
            match gives_up {
                Some(at) if !given_up => tokio::time::sleep_until(at).await,
                _ => std::future::pending().await,
            }
        };
        let item = tokio::select! {
            biased;
            () = enough => {
                given_up = true;
                if reader.gives_up.is_some_and(|(_, drops)| drops) {
                    return End::GivenUp;
                }
                control.cancel();
                continue;
            }
            item = watch.next() => item,
        };

        let position = watch.position().map(Revision::get);
        world.edit(at, |record| record.position = position);
        match item {
            Some(Ok(item)) => record_item(world, number, at, item),
            Some(Err(error)) => return End::of(&error),
            None if given_up => return End::GivenUp,
            None => return End::Silent,
        }
    }
}

fn record_item(world: &SimulatedWorld, number: usize, at: usize, item: WatchItem) {
    match item {
        WatchItem::Events(batch) => {
            world.trace_watch(
                at,
                format_args!(
                    "receives {} events up to revision {}",
                    batch.events().len(),
                    batch.revision()
                ),
            );
            world.lock().record_revision(batch.revision().get());
            world.edit(at, |record| record.items.push(Item::Events(taken(&batch))));
        }
        WatchItem::Progress(revision) => {
            world.trace_watch(
                at,
                format_args!("receives progress up to revision {revision}"),
            );
            world.edit(at, |record| {
                record.items.push(Item::Progress(revision.get()))
            });
        }
        WatchItem::Interrupted(Interruption::Broken { error, .. }) => {
            world.trace_watch(at, format_args!("is interrupted: {error:#}"));
            let endpoint = error
                .endpoint()
                .map(Endpoint::to_string)
                .unwrap_or_default();
            if error.to_string().contains(EtcdError::NoLeader.text()) {
                world.edit(at, |record| record.leaderless = Some(endpoint.clone()));
            }

            let mut state = world.lock();
            state.reached.half_open += u64::from(state.is_link_dead(number, &endpoint, now()));
        }
        WatchItem::Interrupted(Interruption::Moved) => world.trace_watch(at, "is moved"),
        WatchItem::Interrupted(_) => world.trace_watch(at, "is too slow"),
        WatchItem::Resumed { gap, endpoint, .. } => {
            world.trace_watch(
                at,
                format_args!("resumes at {endpoint} after {} ms", gap.as_millis()),
            );

            let endpoint = endpoint.to_string();
            let state = &mut *world.lock();
            let applied = state.applied_revision(&endpoint);
            let record = &mut state.records[at];
            if let Some(left) = record.leaderless.take()
                && left != endpoint
            {
                state.reached.left_leaderless += 1;
            }
            state.reached.resumes_behind += u64::from(record.position > Some(applied));
        }
        _ => {}
    }
}

impl SimulatedWorld {
    fn edit(&self, at: usize, change: impl FnOnce(&mut WatchRecord)) {
        if let Some(record) = self.lock().records.get_mut(at) {
            change(record);
        }
    }

    fn trace_watch(&self, at: usize, what: impl std::fmt::Display) {
        let mut state = self.lock();
        let Some(name) = state.records.get(at).map(|record| record.name.clone()) else {
            return;
        };
        state.trace_event(now(), format_args!("{name} {what}"));
    }
}
