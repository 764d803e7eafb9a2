//! Compare-and-swaps with watchers, and compactions by the clock. Each period is reported, so that growth and
//! stalls show.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Result;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::LargeOptions;
use super::report::LargeReport;
use crate::figures::{Figures, Unit};
use crate::load::clients::{Clients, Done, Pace};
use crate::load::connection::{Endpoint, Protocol};
use crate::load::latency::{Latency, now};
use crate::load::watchers::{EventCounts, WatchStreams, watch_all};
use crate::load::work::CallTurn;
use crate::rows::large_store::LargeStore;
use crate::rows::memory::with_peak;
use crate::target::Used;

const RATE: &str = "swaps";
const EVENTS: &str = "event p99";
const MEMORY: &str = "peak memory";
const LAG: &str = "lag";
const RECLAIMING: &str = "reclaiming";

/// Interval at which the lag of watchers is sampled.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// Lag below which a watcher counts as current again after its pause.
const CURRENT: Duration = Duration::from_millis(500);

/// Watchers that each have an equal part of the keys.
const PARTS: u64 = 1_000;

/// The swaps that have succeeded in a period.
#[derive(Default)]
struct Swaps {
    latency: Latency,
    revision: i64,
}

/// The [`Swaps`] of the current period, shared with the thread of the clients.
#[derive(Clone, Default)]
struct SharedSwaps(Arc<Mutex<Swaps>>);

impl SharedSwaps {
    fn lock(&self) -> MutexGuard<'_, Swaps> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, turn: CallTurn, revision: i64) {
        let mut swaps = self.lock();
        swaps.latency.record(turn.start, now());
        swaps.revision = swaps.revision.max(revision);
    }

    /// Returns the highest revision that the server has acknowledged.
    fn acknowledged(&self) -> i64 {
        self.lock().revision
    }

    /// Returns the latencies since the previous call.
    fn take_latency(&self) -> Latency {
        std::mem::take(&mut self.lock().latency)
    }
}

/// Starts watchers of all keys with previous values, like those of Kubernetes API servers, on the last member.
async fn watch_everything(store: &LargeStore, count: usize) -> Result<WatchStreams> {
    let mut all = WatchStreams::open(last_member(store), count, count).await?;
    all.create(count, |_| WatchCreateRequest {
        prev_kv: true,
        ..watch_all(&store.objects.keys, 0)
    })
    .await?;
    Ok(all)
}

async fn watch_parts(store: &LargeStore) -> Result<WatchStreams> {
    let mut parts = WatchStreams::open(last_member(store), 2, 10).await?;
    let keys = &store.objects.keys;
    parts
        .create(PARTS as usize, |part| WatchCreateRequest {
            key: keys.get(store.end * part / PARTS),
            range_end: keys.get(store.end * (part + 1) / PARTS),
            ..Default::default()
        })
        .await?;
    Ok(parts)
}

fn last_member(store: &LargeStore) -> &[Endpoint] {
    let endpoints = store.target.endpoints();
    &endpoints[endpoints.len() - 1..]
}

/// The time since a swap was acknowledged that a watcher hasn't received. Unlike the latency of events, it leaves out how
/// long the swap has waited.
#[derive(Default)]
struct Lag(VecDeque<(Instant, i64)>);

impl Lag {
    fn sample(&mut self, acknowledged: i64, streams: &WatchStreams) -> Duration {
        self.0.push_back((Instant::now(), acknowledged));
        let position = streams.position();
        self.0.retain(|(_, revision)| *revision > position);
        self.0
            .front()
            .map_or(Duration::ZERO, |(since, _)| since.elapsed())
    }
}

/// All watchers of the step, and how far they fall behind.
struct SwapWatchers {
    /// Watchers of all keys that read all the time.
    reading: RefCell<WatchStreams>,
    reading_count: usize,
    /// The watcher of all keys that stops reading for a time, if the options ask for one.
    pausing: WatchStreams,
    pausing_count: usize,
    /// Watchers of the [`PARTS`].
    parts: WatchStreams,
    /// The largest lag of the reading watchers in the current period.
    largest_lag: Cell<Duration>,
    /// Time from the end of the pause until that watcher is current again.
    recovery: Cell<Duration>,
}

impl SwapWatchers {
    async fn start(store: &LargeStore, options: &LargeOptions) -> Result<SwapWatchers> {
        let pausing_count = usize::from(options.pause_seconds > 0);
        let reading_count = (usize::from(options.watchers) - pausing_count).max(1);

        Ok(SwapWatchers {
            reading: RefCell::new(watch_everything(store, reading_count).await?),
            reading_count,
            pausing: watch_everything(store, pausing_count).await?,
            pausing_count,
            parts: watch_parts(store).await?,
            largest_lag: Cell::default(),
            recovery: Cell::default(),
        })
    }

    /// Samples the lag, and asks for progress ten times a second.
    async fn probe(&self, swaps: &SharedSwaps) -> Result<Infallible> {
        let mut lag = Lag::default();
        let mut next_stream = 0;
        loop {
            for _ in 0..10 {
                sleep(PROBE_INTERVAL).await;
                let sample = lag.sample(swaps.acknowledged(), &self.reading.borrow());
                self.largest_lag.set(sample.max(self.largest_lag.get()));
            }

            self.reading.borrow_mut().request_progress(next_stream)?;
            next_stream += 1;
        }
    }

    /// Lets the pausing watcher stop reading halfway through the step, and measures its recovery.
    async fn pause_halfway(&self, options: &LargeOptions, swaps: &SharedSwaps) {
        if self.pausing_count == 0 {
            return;
        }
        sleep(Duration::from_secs(options.swap_seconds.into()) / 2).await;

        let resumed = Instant::now() + Duration::from_secs(options.pause_seconds.into());
        let mut lag = Lag::default();
        while lag.sample(swaps.acknowledged(), &self.pausing) > CURRENT || Instant::now() < resumed
        {
            self.pausing.pause(Instant::now() < resumed);
            sleep(PROBE_INTERVAL).await;
            self.recovery.set(resumed.elapsed());
        }
        self.pausing.pause(false);
    }

    /// Adds the figures that show whether the watchers have kept up.
    async fn add_progress(&mut self, figures: &mut Figures, periods: &[Figures]) {
        let event_p99 = highest(periods, EVENTS) / 1e6;
        let largest_lag = highest(periods, LAG);
        figures.push("event p99 in the worst period", Unit::Seconds, event_p99);
        figures.push("largest lag of a watcher", Unit::Seconds, largest_lag);

        let reading = self.reading.get_mut();
        let lost = reading.lost_progress_requests().await;
        let progress_p99 = reading.seen().progress.micros(99.0) / 1e6;
        figures.push("progress p99", Unit::Seconds, progress_p99);
        figures.push("progress requests lost", Unit::Count, lost as f64);

        if self.pausing_count > 0 {
            let recovery = self.recovery.get().as_secs_f64();
            figures.push("current again after the pause", Unit::Seconds, recovery);
        }

        let canceled =
            reading.seen().canceled + self.pausing.seen().canceled + self.parts.seen().canceled;
        figures.exactly("cancelled watchers", canceled, 0);
    }

    /// Waits for the events of all successful swaps, and adds their counts.
    async fn add_delivery(&mut self, figures: &mut Figures, done: &Done) -> Result<()> {
        let reading = &*self.reading.get_mut();
        let swaps = done.calls - done.wrong;

        let mut delivery = EventCounts::default();
        for (streams, events_per_swap) in [
            (reading, self.reading_count),
            (&self.pausing, self.pausing_count),
            (&self.parts, 1),
        ] {
            streams.expect(swaps * events_per_swap as u64).await?;
            delivery.add(streams.seen().events);
        }

        figures.previous_values(&reading.seen());
        figures.delivery(delivery);
        Ok(())
    }
}

/// Compacts at the start of each period, and keeps the history of the previous one.
struct PeriodicCompaction {
    compacted: i64,
    /// The revision at the start of the previous period.
    previous: i64,
    /// The revision at the start of this period.
    newest: i64,
    /// The start of the oldest unfinished compaction.
    unfinished: Option<Instant>,
}

impl PeriodicCompaction {
    fn new(compacted: i64) -> PeriodicCompaction {
        PeriodicCompaction {
            compacted,
            previous: compacted,
            newest: compacted,
            unfinished: None,
        }
    }

    /// Compacts, and waits until the period ends. Returns for how long the server has been reclaiming space.
    async fn run_period(&mut self, store: &LargeStore, end: Instant) -> Result<Duration> {
        let mut reclaiming = Duration::ZERO;
        if self.previous > self.compacted {
            self.compacted = self.previous;
            let since = *self.unfinished.get_or_insert_with(Instant::now);
            if let Ok(result) = timeout_at(end, store.compact(self.previous)).await {
                result?;
                self.unfinished = None;
            }
            reclaiming = since.elapsed();
        }

        sleep_until(end).await;
        Ok(reclaiming)
    }

    fn advance(&mut self, acknowledged: i64) {
        self.previous = self.newest;
        self.newest = self.newest.max(acknowledged);
    }
}

/// Observes the server and the watchers while the swaps run.
struct SwapObserver<'a> {
    store: &'a LargeStore,
    options: &'a LargeOptions,
    swaps: SharedSwaps,
    watchers: &'a SwapWatchers,
    start: Instant,
}

impl SwapObserver<'_> {
    /// Runs until the step ends, and appends the figures of each period.
    async fn run(&self, compacted: i64, periods: &mut Vec<Figures>) -> Result<()> {
        let interruption = async {
            self.watchers.pause_halfway(self.options, &self.swaps).await;
            std::future::pending().await
        };

        tokio::select! {
            result = self.measure_periods(compacted, periods) => result,
            result = interruption => result,
            Err(error) = self.watchers.probe(&self.swaps) => Err(error),
        }
    }

    async fn measure_periods(&self, compacted: i64, periods: &mut Vec<Figures>) -> Result<()> {
        let period = self.options.period();
        let total = Duration::from_secs(self.options.swap_seconds.into());
        let count = total.div_duration_f64(period).round() as u32;

        let mut compaction = PeriodicCompaction::new(compacted);
        for number in 1..=count {
            let end = self.start + period * number;
            let figures = self.measure_period(&mut compaction, end).await?;

            let shown: Vec<_> = figures
                .0
                .iter()
                .map(|figure| format!("{} {figure}", figure.name))
                .collect();
            eprintln!("{}", shown.join(", "));
            periods.push(figures);
        }
        Ok(())
    }

    async fn measure_period(
        &self,
        compaction: &mut PeriodicCompaction,
        end: Instant,
    ) -> Result<Figures> {
        let target = &self.store.target;
        self.watchers.reading.borrow().time_events();
        let period = with_peak(target, compaction.run_period(self.store, end));
        let ((reclaiming, peak), used) = target.measure(period).await?;
        let latency = self.swaps.take_latency();
        compaction.advance(self.swaps.acknowledged());

        let mut figures = Figures::default();
        let rate = latency.count() as f64 / self.options.period().as_secs_f64();
        figures.push("until", Unit::Seconds, (end - self.start).as_secs_f64());
        figures.push(RATE, Unit::PerSecond, rate);
        for (name, percentile) in [("p50", 50.0), ("p99", 99.0), ("max", 100.0)] {
            figures.push(name, Unit::Micros, latency.micros(percentile));
        }

        let event_p99 = self.watchers.reading.borrow().seen().latency.micros(99.0);
        let largest_lag = self.watchers.largest_lag.take();
        figures.push(EVENTS, Unit::Micros, event_p99);
        figures.push(LAG, Unit::Seconds, largest_lag.as_secs_f64());

        figures.ratio(
            "server CPUs",
            used.server().as_secs_f64(),
            used.elapsed.as_secs_f64(),
        );
        figures.push(MEMORY, Unit::Bytes, peak);
        figures.push("quota used", Unit::Bytes, self.store.quota_used().await?);
        if self.options.subject.server.is_some() {
            figures.push("disk", Unit::Bytes, target.on_disk()?);
        }
        figures.push(RECLAIMING, Unit::Seconds, reclaiming.as_secs_f64());
        Ok(figures)
    }
}

pub(super) async fn measure(
    store: &mut LargeStore,
    options: &LargeOptions,
    report: &mut LargeReport,
) -> Result<()> {
    // Otherwise, the first compaction would also scan what loading has written.
    let compacted = store.check_keys().await?;
    store.compact(compacted).await?;

    let swaps = SharedSwaps::default();
    let recorder = swaps.clone();
    let work = store.swaps(move |turn, revision| recorder.record(turn, revision));
    let (clients, pace) = connect_clients(store, options).await?;
    store.rest().await?;
    let mut watchers = SwapWatchers::start(store, options).await?;

    let observer = SwapObserver {
        store,
        options,
        swaps,
        watchers: &watchers,
        start: Instant::now(),
    };
    let observation = Box::pin(observer.run(compacted, &mut report.periods));
    let load = clients.during(&work, pace, observation);
    let ((done, ()), used) = store.target.measure(load).await?;
    // The step may have ended during the pause.
    watchers.pausing.pause(false);

    let figures = &mut report.swaps;
    add_rates(figures, &report.periods, &done, pace);
    watchers.add_progress(figures, &report.periods).await;
    add_growth(figures, &report.periods, options.period());
    add_costs(figures, &done, &used);
    figures.responses(&done);
    watchers.add_delivery(figures, &done).await?;

    store.check_keys().await.map(drop)
}

/// Connects the clients that swap to the leader, and returns them with their pace.
async fn connect_clients(
    store: &mut LargeStore,
    options: &LargeOptions,
) -> Result<(Clients, Pace)> {
    if options.on_follower {
        store.target.lead_first().await?;
    }

    let (count, pace) = match options.swap_clients {
        Some(count) => (usize::from(count), Pace::Closed),
        None => (32, Pace::Bursts(options.swap_rate.into())),
    };
    let leader = &store.target.endpoints()[..1];
    let clients =
        Clients::connect_with(leader, count, count.div_ceil(16), Protocol::GrpcBatched).await?;
    Ok((clients, pace))
}

/// Returns the highest value of a figure in any period.
fn highest(periods: &[Figures], name: &str) -> f64 {
    periods
        .iter()
        .filter_map(|period| period.get(name))
        .fold(0.0, f64::max)
}

/// Adds the figures that show whether the swaps have kept their pace.
fn add_rates(figures: &mut Figures, periods: &[Figures], done: &Done, pace: Pace) {
    figures.push(RATE, Unit::PerSecond, done.rate());
    if let Pace::Bursts(wanted) = pace {
        let rates = periods.iter().filter_map(|period| period.get(RATE));
        let lowest = rates.fold(f64::INFINITY, f64::min);
        figures.ratio("swaps in the worst period / wanted", lowest, wanted);
    }

    let slowest = done.latency.micros(100.0) / 1e6;
    figures.push("slowest swap", Unit::Seconds, slowest);
}

/// Adds the figures that show whether memory grows, or compactions fall behind.
fn add_growth(figures: &mut Figures, periods: &[Figures], period: Duration) {
    let (earlier, last) = periods.split_at(periods.len() - periods.len() / 3);
    figures.ratio(
        "peak memory, last third / before",
        highest(last, MEMORY),
        highest(earlier, MEMORY),
    );
    figures.ratio(
        "slowest reclaiming / period",
        highest(periods, RECLAIMING),
        period.as_secs_f64(),
    );
}

/// Adds what the swaps have cost the server and the generator.
fn add_costs(figures: &mut Figures, done: &Done, used: &Used) {
    figures.push("server CPU per swap", Unit::Micros, used.per(done.calls));
    figures.ratio(
        "generator CPUs",
        used.own.as_secs_f64(),
        used.elapsed.as_secs_f64(),
    );
    figures.push("sent late p99", Unit::Micros, done.late.micros(99.0));
}
