//! Peak memory of a busy server: under steady writes, and while many clients list a large range.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use stentor_proto::etcdserverpb::RangeRequest;
use tokio::task::JoinSet;

use super::{Options, fill};
use crate::connection::{Connection, Windows};
use crate::figures::{Figures, Unit};
use crate::goals::{Goal, Threshold};
use crate::scan::Answer;
use crate::target::Target;
use crate::watchers::Streams;
use crate::wire::{Keys, Watch, compaction, framed};
use crate::writers::{Job, Pace, Until, Writers};

const PEAK: &str = "server RSS, peak";
const GROWTH: &str = "server RSS, peak above idle";
const SLOWDOWN: &str = "put p99, beside lists / alone";

pub(super) const WRITE_GOALS: [Goal; 1] = [Goal::new(PEAK, Threshold::TimesAtMost(1.0))];
pub(super) const LIST_GOALS: [Goal; 2] =
    [Goal::new(GROWTH, Threshold::AtMost(150e6)), Goal::new(SLOWDOWN, Threshold::AtMost(2.0))];

/// Time between two readings of the server's memory.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// Runs `work`, and returns its result with the highest resident memory of the server in bytes.
async fn with_peak<T>(target: &Target, work: impl Future<Output = Result<T>>) -> Result<(T, u64)> {
    let (mut work, mut peak) = (pin!(work), 0);
    loop {
        let result = tokio::time::timeout(SAMPLE_INTERVAL, &mut work).await;
        peak = peak.max(target.resident()?);
        if let Ok(result) = result {
            return Ok((result?, peak));
        }
    }
}

/// Updates keys at a fixed rate, with a watcher of previous values. Like Kubernetes, it compacts periodically, and keeps
/// the history of the last period.
pub(super) async fn steady_writes(target: &Target, options: &Options) -> Result<Figures> {
    let keys = Keys::new("steady/", options.keys.unwrap_or(options.pick(50, 20_000, 20_000)), 32);
    let writers = Writers::connect(target.endpoint(), options.writers.unwrap_or(16)).await?;
    let mut streams = Streams::connect(target.endpoint(), 1, Windows::LARGE).await?;
    streams.open(1).await?;
    streams.create(1, |_| Watch { prev_kv: true, ..Watch::all(&keys, 0) }).await?;
    let compact = streams.call("etcdserverpb.KV/Compact")?;
    let job = Job {
        until: Until::Count(keys.count()),
        keys,
        value_size: options.value_size.unwrap_or(2_048),
        writers: writers.count(),
        pace: Pace::Open(options.rate.unwrap_or(2_000.0)),
    };
    let meter = target.meter()?;
    let periods = async {
        let (mut puts, mut compactable) = (0, None);
        for _ in 0..options.pick(2, 3, 4) {
            let written = writers.run(job.clone()).await?;
            puts += written.puts;
            streams.wait("events", puts, |seen| seen.events).await?;
            if let Some(revision) = compactable.replace(written.last_revision) {
                let mut answer = Answer::default();
                compact.exchange(compaction(revision), |message| answer.read(message)).await?;
            }
        }
        Ok(puts)
    };
    let (puts, peak) = with_peak(target, periods).await?;
    let used = meter.read()?;

    let mut figures = Figures::default();
    figures.push(PEAK, Unit::Bytes, peak as f64);
    figures.server(target, &used)?;
    figures.own(&used);
    figures.delivery(&streams, puts);
    Ok(figures)
}

/// Lets many clients list the same range at the same time, each on its own connection, beside puts at a fixed rate.
pub(super) async fn concurrent_lists(target: &Target, options: &Options) -> Result<Figures> {
    let keys = Keys::new("list/", options.keys.unwrap_or(options.pick(500, 50_000, 285_000)), 32);
    fill(target, options, &keys).await?;
    let mut calls = Vec::new();
    for _ in 0..options.clients.unwrap_or(options.pick(3, 100, 100)) {
        calls.push(Connection::open(target.endpoint(), Windows::LARGE).await?.method("etcdserverpb.KV/Range")?);
    }
    let writers = Writers::connect(target.endpoint(), options.writers.unwrap_or(16)).await?;
    let job = Job {
        keys: Keys::new("present/", 1_000, 32),
        value_size: options.value_size(),
        writers: writers.count(),
        pace: Pace::Open(options.rate.unwrap_or(500.0)),
        until: Until::Elapsed(options.settle()),
    };
    let alone = writers.run(job.clone()).await?;
    let idle = target.resident()?;

    let (key, range_end) = keys.range();
    let request = framed(&RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() });
    let stop = Arc::new(AtomicBool::new(false));
    let meter = target.meter()?;
    let writing = writers.start(Job { until: Until::Stopped(Arc::clone(&stop)), ..job })?;
    let mut lists = JoinSet::new();
    for call in calls {
        let request = request.clone();
        lists.spawn_local(async move { call.response_bytes(request).await });
    }
    let lists = with_peak(target, async { lists.join_all().await.into_iter().collect::<Result<Vec<_>>>() }).await;
    stop.store(true, Ordering::Relaxed);
    let beside = writing.await?;
    let (sizes, peak) = lists?;
    let used = meter.read()?;

    let mut figures = Figures::default();
    figures.push(GROWTH, Unit::Bytes, peak.saturating_sub(idle) as f64);
    let [before, during] = [&alone, &beside].map(|written| written.latency.percentile(99.0) as f64);
    figures.push(SLOWDOWN, Unit::Share, during / before.max(1.0));
    figures.percentiles("put, alone", &alone.latency);
    figures.percentiles("put, beside lists", &beside.latency);
    figures.push("size of a list", Unit::Bytes, sizes.first().copied().unwrap_or(0) as f64);
    figures.push("all lists took", Unit::Micros, used.elapsed.as_secs_f64() * 1e6);
    figures.server(target, &used)?;
    figures.own(&used);
    figures.push("answers", Unit::Count, sizes.len() as f64);
    let least = keys.count() * (keys.get(0).len() + options.value_size()) as u64;
    figures.exactly("wrong answers", sizes.iter().filter(|size| **size < least).count() as u64, 0);
    Ok(figures)
}
