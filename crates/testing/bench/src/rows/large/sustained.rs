//! Compare-and-swaps with watchers, and compactions by the clock. Each period is reported, so that growth and
//! stalls show.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::Options;
use super::report::Report;
use super::store::Store;
use crate::figures::{Figures, Unit};
use crate::load::clients::{Clients, Pace};
use crate::load::connection::{Endpoint, Protocol};
use crate::load::latency::{Latency, now};
use crate::load::watchers::{Delivery, Streams, watch_all};
use crate::rows::memory::with_peak;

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

/// Starts watchers of all keys with previous values, like those of Kubernetes API servers, on the last member.
async fn watch_everything(store: &Store, count: usize) -> Result<Streams> {
    let mut all = Streams::open(last_member(store), count, count).await?;
    all.create(count, |_| WatchCreateRequest {
        prev_kv: true,
        ..watch_all(&store.objects.keys, 0)
    })
    .await?;
    Ok(all)
}

async fn watch_parts(store: &Store) -> Result<Streams> {
    let mut parts = Streams::open(last_member(store), 2, 10).await?;
    let bound = |part: u64| store.objects.keys.get(store.end * part / PARTS);
    let part = |part| WatchCreateRequest {
        key: bound(part),
        range_end: bound(part + 1),
        ..Default::default()
    };
    parts.create(PARTS as usize, part).await?;
    Ok(parts)
}

fn last_member(store: &Store) -> &[Endpoint] {
    let endpoints = store.target.endpoints();
    &endpoints[endpoints.len() - 1..]
}

/// The time since a swap was acknowledged that a watcher hasn't received. Unlike the latency of events, it leaves out how
/// long the swap has waited.
#[derive(Default)]
struct Lag(VecDeque<(Instant, i64)>);

impl Lag {
    fn sample(&mut self, acknowledged: i64, streams: &Streams) -> Duration {
        self.0.push_back((Instant::now(), acknowledged));
        let position = streams.position();
        self.0.retain(|(_, revision)| *revision > position);
        self.0
            .front()
            .map_or(Duration::ZERO, |(since, _)| since.elapsed())
    }
}

/// Samples the lag, and asks for progress ten times a second.
async fn probe(
    all: &RefCell<Streams>,
    acknowledged: impl Fn() -> i64,
    largest: &Cell<Duration>,
) -> Result<Infallible> {
    let mut lag = Lag::default();
    let mut next_stream = 0;
    loop {
        for _ in 0..10 {
            sleep(PROBE_INTERVAL).await;
            largest.set(largest.get().max(lag.sample(acknowledged(), &all.borrow())));
        }
        all.borrow_mut().request_progress(next_stream)?;
        next_stream += 1;
    }
}

/// Stops reading for a time, and keeps `recovery` at the time since then until the streams are current again.
async fn pause(
    streams: &Streams,
    time: Duration,
    acknowledged: impl Fn() -> i64,
    recovery: &Cell<Duration>,
) {
    let resumed = Instant::now() + time;
    let mut lag = Lag::default();
    while lag.sample(acknowledged(), streams) > CURRENT || Instant::now() < resumed {
        streams.pause(Instant::now() < resumed);
        sleep(PROBE_INTERVAL).await;
        recovery.set(resumed.elapsed());
    }
    streams.pause(false);
}

pub(super) async fn measure(
    store: &mut Store,
    options: &Options,
    report: &mut Report,
) -> Result<()> {
    // Otherwise, the first compaction would also scan what loading has written.
    let mut compacted = store.check_keys().await?;
    store.compact(compacted).await?;
    let swaps = Arc::new(Mutex::new(Swaps::default()));
    let shared = Arc::clone(&swaps);
    let work = store.swaps(move |turn, revision| {
        let mut swaps = shared.lock().unwrap_or_else(PoisonError::into_inner);
        swaps.latency.record(turn.start, now());
        swaps.revision = swaps.revision.max(revision);
    });
    let swaps = || swaps.lock().unwrap_or_else(PoisonError::into_inner);
    let acknowledged = || swaps().revision;
    if options.on_follower {
        store.target.lead_first().await?;
    }
    let (count, pace) = options
        .swap_clients
        .map_or((32, Pace::Bursts(options.swap_rate.into())), |count| {
            (count.into(), Pace::Closed)
        });
    let clients = Clients::connect_with(
        &store.target.endpoints()[..1],
        count,
        count.div_ceil(16),
        Protocol::GrpcBatched,
    )
    .await?;
    store.rest().await?;
    let pausing = usize::from(options.pause_seconds > 0);
    let reading = (usize::from(options.watchers) - pausing).max(1);
    let all = RefCell::new(watch_everything(store, reading).await?);
    let paused = watch_everything(store, pausing).await?;
    let parts = watch_parts(store).await?;
    let largest_lag = Cell::<Duration>::default();
    let recovery = Cell::default();

    let period = options.period();
    let start = Instant::now();
    let periods = async {
        // The revisions at the start of the previous period and of this one.
        let mut previous = compacted;
        let mut newest = compacted;
        // The start of the oldest unfinished compaction.
        let mut unfinished = None;
        for number in 1..=Duration::from_secs(options.swap_seconds.into())
            .div_duration_f64(period)
            .round() as u32
        {
            let end = start + period * number;
            all.borrow().time_events();
            let compaction = async {
                let mut lag = Duration::ZERO;
                if previous > compacted {
                    compacted = previous;
                    let since = *unfinished.get_or_insert_with(Instant::now);
                    if let Ok(result) = timeout_at(end, store.compact(previous)).await {
                        result?;
                        unfinished = None;
                    }
                    lag = since.elapsed();
                }
                sleep_until(end).await;
                Ok(lag)
            };
            let ((lag, peak), used) = store
                .target
                .measure(with_peak(&store.target, compaction))
                .await?;
            let latency = std::mem::take(&mut swaps().latency);
            previous = newest;
            newest = newest.max(acknowledged());

            let mut figures = Figures::default();
            figures.push("until", Unit::Seconds, (end - start).as_secs_f64());
            figures.push(
                RATE,
                Unit::PerSecond,
                latency.count() as f64 / period.as_secs_f64(),
            );
            for (name, percentile) in [("p50", 50.0), ("p99", 99.0), ("max", 100.0)] {
                figures.push(name, Unit::Micros, latency.micros(percentile));
            }
            figures.push(
                EVENTS,
                Unit::Micros,
                all.borrow().seen().latency.micros(99.0),
            );
            figures.push(LAG, Unit::Seconds, largest_lag.take().as_secs_f64());
            figures.ratio(
                "server CPUs",
                used.server().as_secs_f64(),
                used.elapsed.as_secs_f64(),
            );
            figures.push(MEMORY, Unit::Bytes, peak);
            figures.push("quota used", Unit::Bytes, store.quota_used().await?);
            if options.subject.server.is_some() {
                figures.push("disk", Unit::Bytes, store.target.on_disk()?);
            }
            figures.push(RECLAIMING, Unit::Seconds, lag.as_secs_f64());
            let shown: Vec<_> = figures
                .0
                .iter()
                .map(|figure| format!("{} {figure}", figure.name))
                .collect();
            eprintln!("{}", shown.join(", "));
            report.periods.push(figures);
        }
        Ok(())
    };
    let interruption = async {
        if pausing > 0 {
            sleep(Duration::from_secs(options.swap_seconds.into()) / 2).await;
            pause(
                &paused,
                Duration::from_secs(options.pause_seconds.into()),
                acknowledged,
                &recovery,
            )
            .await;
        }
        std::future::pending().await
    };
    let observed = async {
        tokio::select! {
            result = periods => result,
            result = interruption => result,
            Err(error) = probe(&all, acknowledged, &largest_lag) => Err(error),
        }
    };
    let ((done, ()), used) = store
        .target
        .measure(clients.during(&work, pace, Box::pin(observed)))
        .await?;
    let all = all.into_inner();
    paused.pause(false);

    let highest = |periods: &[Figures], name| {
        periods
            .iter()
            .filter_map(|period| period.get(name))
            .fold(0.0, f64::max)
    };
    let periods = &report.periods[..];
    let figures = &mut report.swaps;
    let rates = periods.iter().filter_map(|period| period.get(RATE));
    let third = periods.len() / 3;
    let (earlier, last) = periods.split_at(periods.len() - third);
    figures.push(RATE, Unit::PerSecond, done.rate());
    if let Pace::Bursts(wanted) = pace {
        figures.ratio(
            "swaps in the worst period / wanted",
            rates.fold(f64::INFINITY, f64::min),
            wanted,
        );
    }
    figures.push(
        "slowest swap",
        Unit::Seconds,
        done.latency.micros(100.0) / 1e6,
    );
    figures.push(
        "event p99 in the worst period",
        Unit::Seconds,
        highest(periods, EVENTS) / 1e6,
    );
    figures.push(
        "largest lag of a watcher",
        Unit::Seconds,
        highest(periods, LAG),
    );
    let lost = all.lost_progress_requests().await;
    figures.push(
        "progress p99",
        Unit::Seconds,
        all.seen().progress.micros(99.0) / 1e6,
    );
    figures.push("progress requests lost", Unit::Count, lost as f64);
    if pausing > 0 {
        figures.push(
            "current again after the pause",
            Unit::Seconds,
            recovery.get().as_secs_f64(),
        );
    }
    figures.exactly(
        "cancelled watchers",
        all.seen().canceled + paused.seen().canceled + parts.seen().canceled,
        0,
    );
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
    figures.push("server CPU per swap", Unit::Micros, used.per(done.calls));
    figures.ratio(
        "generator CPUs",
        used.own.as_secs_f64(),
        used.elapsed.as_secs_f64(),
    );
    figures.push("sent late p99", Unit::Micros, done.late.micros(99.0));
    figures.responses(&done);
    let mut delivery = Delivery::default();
    for (streams, watchers) in [(&all, reading), (&paused, pausing), (&parts, 1)] {
        streams
            .expect((done.calls - done.wrong) * watchers as u64)
            .await?;
        delivery.add(streams.seen().events);
    }
    figures.exactly(
        "events without previous value",
        all.seen().events.received - all.seen().with_prev,
        0,
    );
    figures.delivery(delivery);
    store.check_keys().await.map(drop)
}
