//! Compare-and-swaps at a fixed rate, with watchers and periodic compactions. Each period is reported, so that growth and
//! stalls show.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use stentor_proto::etcdserverpb::WatchCreateRequest;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Options;
use super::report::Report;
use super::store::Store;
use crate::figures::{Figures, Unit};
use crate::load::clients::{Clients, Pace};
use crate::load::connection::Protocol;
use crate::load::latency::{Latency, now};
use crate::load::watchers::{Streams, watch_all};
use crate::rows::memory::with_peak;

const RATE: &str = "swaps";
const EVENTS: &str = "event p99";
const MEMORY: &str = "peak memory";
const LAG: &str = "reclaiming";

/// Watchers that each have an equal part of the keys.
const PARTS: u64 = 1_000;

/// The swaps that have succeeded in a period.
#[derive(Default)]
struct Swaps {
    latency: Latency,
    revision: i64,
}

/// Starts a watcher of all keys with previous values, like that of a Kubernetes API server, and watchers of the parts.
async fn watch(store: &Store) -> Result<(Streams, Streams)> {
    let (keys, endpoints) = (&store.objects.keys, store.target.endpoints());
    let (mut all, mut parts) = (Streams::open(endpoints, 1, 1).await?, Streams::open(endpoints, 2, 10).await?);
    all.create(1, |_| WatchCreateRequest { prev_kv: true, ..watch_all(keys, 0) }).await?;
    let bound = |part: u64| keys.get(store.end * part / PARTS);
    let part = |part| WatchCreateRequest { key: bound(part), range_end: bound(part + 1), ..Default::default() };
    parts.create(PARTS as usize, part).await?;
    Ok((all, parts))
}

pub(super) async fn measure(store: &mut Store, options: &Options, report: &mut Report) -> Result<()> {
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
    let take = || std::mem::take(&mut *swaps.lock().unwrap_or_else(PoisonError::into_inner));
    let clients = Clients::connect_with(store.target.endpoints(), 2, 2, Protocol::GrpcBatched).await?;
    store.rest().await?;
    let (all, parts) = watch(store).await?;

    let (period, start) = (options.period(), Instant::now());
    let periods = async {
        // The revisions at the start of the previous period and of this one.
        let (mut previous, mut newest) = (compacted, compacted);
        // The start of the oldest unfinished compaction.
        let mut unfinished = None;
        for number in 1..=Duration::from_secs(options.swap_seconds.into()).div_duration_f64(period).round() as u32 {
            let end = start + period * number;
            all.time_events();
            let compaction = async {
                let mut lag = Duration::ZERO;
                // Slow watchers show in the latency of events. If they were cancelled, the rest would mean nothing.
                let revision = previous.min(all.position()).min(parts.position());
                if revision > compacted {
                    compacted = revision;
                    let since = *unfinished.get_or_insert_with(Instant::now);
                    if let Ok(result) = timeout_at(end, store.compact(revision)).await {
                        result?;
                        unfinished = None;
                    }
                    lag = since.elapsed();
                }
                sleep_until(end).await;
                Ok(lag)
            };
            let ((lag, peak), used) = store.target.measure(with_peak(&store.target, compaction)).await?;
            let Swaps { latency, revision } = take();
            (previous, newest) = (newest, newest.max(revision));

            let mut figures = Figures::default();
            figures.push("until", Unit::Seconds, (end - start).as_secs_f64());
            figures.push(RATE, Unit::PerSecond, latency.count() as f64 / period.as_secs_f64());
            for (name, percentile) in [("p50", 50.0), ("p99", 99.0), ("max", 100.0)] {
                figures.push(name, Unit::Micros, latency.micros(percentile));
            }
            figures.push(EVENTS, Unit::Micros, all.seen().latency.micros(99.0));
            figures.ratio("server CPUs", used.server().as_secs_f64(), used.elapsed.as_secs_f64());
            figures.push(MEMORY, Unit::Bytes, peak);
            figures.push("quota used", Unit::Bytes, store.quota_used().await?);
            if options.server.is_some() {
                figures.push("disk", Unit::Bytes, store.target.on_disk()?);
            }
            figures.push(LAG, Unit::Seconds, lag.as_secs_f64());
            let shown: Vec<_> = figures.0.iter().map(|figure| format!("{} {figure}", figure.name)).collect();
            eprintln!("{}", shown.join(", "));
            report.periods.push(figures);
        }
        Ok(())
    };
    let load = clients.during(&work, Pace::Bursts(options.swap_rate.into()), periods);
    let ((done, ()), used) = store.target.measure(load).await?;

    let highest = |periods: &[Figures], name| periods.iter().filter_map(|period| period.get(name)).fold(0.0, f64::max);
    let (periods, figures) = (&report.periods[..], &mut report.swaps);
    let (rates, third) = (periods.iter().filter_map(|period| period.get(RATE)), periods.len() / 3);
    let (earlier, last) = periods.split_at(periods.len() - third);
    figures.ratio("swaps in the worst period / wanted", rates.fold(f64::INFINITY, f64::min), options.swap_rate.into());
    figures.push("slowest swap", Unit::Seconds, done.latency.micros(100.0) / 1e6);
    figures.push("event p99 in the worst period", Unit::Seconds, highest(periods, EVENTS) / 1e6);
    figures.ratio("peak memory, last third / before", highest(last, MEMORY), highest(earlier, MEMORY));
    figures.ratio("slowest reclaiming / period", highest(periods, LAG), period.as_secs_f64());
    figures.push("server CPU per swap", Unit::Micros, used.per(done.calls));
    figures.ratio("generator CPUs", used.own.as_secs_f64(), used.elapsed.as_secs_f64());
    figures.push("sent late p99", Unit::Micros, done.late.micros(99.0));
    figures.answers(&done);
    all.expect(done.calls - done.wrong).await?;
    parts.expect(done.calls - done.wrong).await?;
    let mut delivery = all.seen().events;
    figures.exactly("events without previous value", delivery.received - all.seen().with_prev, 0);
    delivery.add(parts.seen().events);
    figures.delivery(delivery);
    store.check_keys().await.map(drop)
}
