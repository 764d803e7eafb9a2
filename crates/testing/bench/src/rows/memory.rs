//! Memory of the server: for idle and slow clients, and at its peak under load.

use std::time::Duration;

use anyhow::Result;
use stentor_proto::etcdserverpb::{CompactionRequest, WatchCreateRequest};
use tokio::task::JoinSet;

use super::{Size, deliver, fill, settled, writers};
use crate::figures::{Figures, Unit};
use crate::load::clients::{Done, Pace, Until, Writers};
use crate::load::connection::{Call, Protocol, framed};
use crate::load::keys::Keys;
use crate::load::watchers::{Distinct, WatchStreams, watch_all, watch_key};
use crate::load::work::{VALUE_SIZE, Work};
use crate::target::{Target, Used};

pub(super) const WATCHER: &str = "RSS per watcher";
pub(super) const MILLION: &str = "RSS of 1,000,000 watchers";
pub(super) const STREAM: &str = "RSS per idle stream";
pub(super) const CONNECTION: &str = "RSS per idle connection";
pub(super) const SLOW_STREAM: &str = "RSS held per slow stream";
pub(super) const PEAK: &str = "server RSS, peak";
pub(super) const AFTER_PUTS: &str = "server RSS after the puts";
pub(super) const WITH_FILES: &str = "server RSS after the puts, with mapped files";
pub(super) const GROWTH: &str = "server RSS, peak above idle";
pub(super) const SLOWDOWN: &str = "put p99, beside lists / alone";

/// Opens streams that have delivered events, to exclude one-time costs. Also returns the server's memory with them.
async fn warm_streams(target: &Target, size: Size, count: usize) -> Result<(WatchStreams, f64)> {
    let keys = Keys::new("warm/", 1);
    let mut streams = WatchStreams::open(target.endpoints(), size.or_tiny(10, 2), count).await?;
    streams.create(count, |_| watch_key(keys.get(0))).await?;
    writers(target, 1, &keys, Pace::Closed)
        .await?
        .run(Until::Count(10))
        .await?;
    streams.expect(10 * count as u64).await?;
    Ok((streams, settled(target, size).await?))
}

/// Returns the figures for `count` idle things, which have increased the server's memory from `before` to `after`.
fn idle(
    name: &str,
    things: &str,
    count: usize,
    [before, after]: [f64; 2],
    streams: &WatchStreams,
) -> Figures {
    let mut figures = Figures::default();
    figures.push(name, Unit::Bytes, (after - before) / count as f64);
    figures.push(things, Unit::Count, count as f64);
    figures.push("server RSS", Unit::Bytes, after);
    figures.delivery(streams.seen().events);
    figures
}

pub(super) async fn watchers(target: &Target, size: Size, kind: Distinct) -> Result<Figures> {
    // etcd needs gigabytes and minutes for a million.
    let full_count = if target.is_stentor {
        1_000_000
    } else {
        200_000
    };
    let count = size.pick(1_000, 50_000, full_count);
    let keys = Keys::new("idle/", count as u64);

    let (mut streams, before) = warm_streams(target, size, size.or_tiny(100, 5)).await?;
    let ((), used) = target
        .measure(streams.create(count, |index| kind.watch(&keys, index)))
        .await?;
    let after = settled(target, size).await?;

    let mut figures = idle(WATCHER, "watchers", count, [before, after], &streams);
    if count == 1_000_000 {
        figures.push(MILLION, Unit::Bytes, after - before);
    }
    figures.push(
        "server CPU per create",
        Unit::Micros,
        used.per(count as u64),
    );
    figures.push(
        "creates per second",
        Unit::PerSecond,
        count as f64 / used.elapsed.as_secs_f64(),
    );
    Ok(figures)
}

/// Unlike [`watchers`], creates equally many on every server, and doesn't wait for free memory to be returned.
pub(super) async fn new_watchers(target: &Target, size: Size) -> Result<Figures> {
    let keys = Keys::new("idle/", size.or_tiny(200_000, 1_000));
    let mut streams = WatchStreams::open(target.endpoints(), 10, 100).await?;
    let ((), used) = target
        .measure(streams.create(keys.count() as usize, |index| watch_key(keys.get(index))))
        .await?;

    let mut figures = Figures::default();
    figures.push(
        "server CPU per watcher",
        Unit::Micros,
        used.per(keys.count()),
    );
    figures.usage(&used);
    Ok(figures)
}

/// Streams with one idle watcher each.
pub(super) async fn streams(target: &Target, size: Size) -> Result<Figures> {
    let warm = 10;
    let count = size.pick(50, 2_000, 10_000);
    let keys = Keys::new("idle/", count as u64);
    let (mut streams, before) = warm_streams(target, size, warm).await?;

    streams.add(count).await?;
    streams
        .create(warm + count, |index| watch_key(keys.get(index)))
        .await?;
    let after = settled(target, size).await?;

    Ok(idle(STREAM, "streams", count, [before, after], &streams))
}

/// Connections with one idle watcher each.
pub(super) async fn connections(target: &Target, size: Size) -> Result<Figures> {
    let count = size.or_tiny(1_000, 20);
    let keys = Keys::new("idle/", count as u64);
    let (_warm, before) = warm_streams(target, size, size.or_tiny(10, 2)).await?;

    let mut streams = WatchStreams::open_with(
        target.endpoints(),
        count,
        count,
        Protocol::GrpcWithSmallWindows,
    )
    .await?;
    streams
        .create(count, |index| watch_key(keys.get(index)))
        .await?;
    let after = settled(target, size).await?;

    Ok(idle(
        CONNECTION,
        "connections",
        count,
        [before, after],
        &streams,
    ))
}

/// Puts for watchers that keep reading: the load beside which slow streams are measured.
struct HealthyLoad<'a> {
    target: &'a Target,
    size: Size,
    writers: Writers,
    /// Number of puts in each phase.
    puts: u64,
    streams: WatchStreams,
    watchers: u64,
}

impl<'a> HealthyLoad<'a> {
    async fn connect(target: &'a Target, size: Size, keys: &Keys) -> Result<HealthyLoad<'a>> {
        let work = Work::puts(keys, 1_024);
        let writers = Writers::connect(target.endpoints(), 8, work, Pace::Closed).await?;

        let watchers = size.or_tiny(10, 2);
        let mut streams = WatchStreams::open(target.endpoints(), watchers, watchers).await?;
        streams.create(watchers, |_| watch_all(keys, 0)).await?;

        Ok(HealthyLoad {
            target,
            size,
            writers,
            puts: size.pick(200, 4_000, 100_000),
            streams,
            watchers: watchers as u64,
        })
    }

    async fn write(&self) -> Result<(Done, Used)> {
        let until = Until::Count(self.puts);
        deliver(
            self.target,
            &self.writers,
            until,
            &self.streams,
            self.watchers,
        )
        .await
    }

    /// Adds the figures of a phase with this name. Returns the bytes by which the server's memory has grown.
    async fn measure_growth(&self, name: &str, figures: &mut Figures) -> Result<f64> {
        self.target.idle_for(self.size.rest()).await?;
        let before = self.target.resident()?;
        let (done, used) = self.write().await?;

        let cpu = used.per(done.calls);
        figures.latency(&format!("event {name}"), &self.streams.seen().latency);
        figures.latency(&format!("put {name}"), &done.latency);
        figures.push(format!("server CPU per put {name}"), Unit::Micros, cpu);
        Ok(used.resident - before)
    }
}

/// Writes without, then with streams that don't read, each on its own connection. At the end these resume, and must
/// receive everything.
pub(super) async fn slow_streams(target: &Target, size: Size) -> Result<Figures> {
    let slow_count = size.pick(3, 100, 400);
    let keys = Keys::new("slow/", 1_000);
    let healthy = HealthyLoad::connect(target, size, &keys).await?;
    // Any load fills buffers and caches at first.
    for _ in 0..3 {
        healthy.write().await?;
    }

    let mut figures = Figures::default();
    let protocol = Protocol::GrpcWithSmallWindows;
    let mut slow = WatchStreams::open_with(target.endpoints(), slow_count, 0, protocol).await?;
    let alone = healthy.measure_growth("alone", &mut figures).await?;

    slow.add(slow_count).await?;
    slow.create(slow_count, |_| watch_all(&keys, 0)).await?;
    slow.pause(true);
    let beside = healthy.measure_growth("beside slow", &mut figures).await?;
    let held = ((beside - alone) / slow_count as f64).max(0.0);
    figures.push(SLOW_STREAM, Unit::Bytes, held);
    figures.push("server RSS", Unit::Bytes, target.resident()?);

    slow.pause(false);
    slow.expect(healthy.puts * slow_count as u64).await?;
    let mut delivery = healthy.streams.seen().events;
    delivery.add(slow.seen().events);
    figures.delivery(delivery);
    Ok(figures)
}

/// Measures memory just after small puts of distinct keys through all members, and when it has settled.
pub(super) async fn after_puts(target: &Target, size: Size) -> Result<Figures> {
    let keys = Keys::new("put/", size.or_tiny(80_000, 200));
    let mut figures = Figures::default();
    figures.push("server RSS, empty", Unit::Bytes, target.resident()?);
    let work = Work::scattered_puts(&keys);
    let writers =
        Writers::connect(target.endpoints(), size.or_tiny(100, 5), work, Pace::Closed).await?;
    writers.run(Until::Count(keys.count())).await?;
    figures.push(AFTER_PUTS, Unit::Bytes, target.resident()?);
    figures.push(WITH_FILES, Unit::Bytes, target.resident_with_files()?);
    figures.push(
        "server RSS, settled",
        Unit::Bytes,
        settled(target, size).await?,
    );
    Ok(figures)
}

/// Runs `work`, and returns its result with the highest resident memory of the server, which is read every 50 ms.
pub(super) fn with_peak<T>(
    target: &Target,
    work: impl Future<Output = Result<T>>,
) -> impl Future<Output = Result<(T, f64)>> {
    // An `async fn` would hold the future twice. Nested calls would then overflow the stack of an unoptimised build.
    let mut work = Box::pin(work);
    let mut peak = 0.0;
    async move {
        loop {
            let result = tokio::time::timeout(Duration::from_millis(50), &mut work).await;
            peak = target.resident()?.max(peak);
            if let Ok(result) = result {
                return Ok((result?, peak));
            }
        }
    }
}

/// Updates keys at a fixed rate, with a watcher of previous values. Like Kubernetes, it compacts periodically, and keeps
/// the history of the last period.
pub(super) async fn steady_writes(target: &Target, size: Size) -> Result<Figures> {
    let keys = Keys::new("steady/", size.or_tiny(20_000, 50));
    let work = Work::puts(&keys, 2_048);
    let writers = Writers::connect(target.endpoints(), 16, work, Pace::Open(2_000.0)).await?;

    let mut streams = WatchStreams::open(target.endpoints(), 1, 1).await?;
    streams
        .create(1, |_| WatchCreateRequest {
            prev_kv: true,
            ..watch_all(&keys, 0)
        })
        .await?;

    let compact = streams.call("KV/Compact")?;
    let periods = async {
        let mut compactable = None;
        for _ in 0..size.pick(2, 3, 4) {
            let done = writers.run(Until::Count(keys.count())).await?;
            streams.expect(done.calls).await?;
            if let Some(revision) = compactable.replace(done.revision) {
                let request = CompactionRequest {
                    revision,
                    physical: true,
                };
                compact.send::<()>(&request).await?;
            }
        }
        Ok(())
    };
    let (((), peak), used) = target.measure(with_peak(target, periods)).await?;

    let mut figures = Figures::default();
    figures.push(PEAK, Unit::Bytes, peak);
    figures.usage(&used);
    figures.delivery(streams.seen().events);
    Ok(figures)
}

/// Lets many clients list the same range at the same time, each on its own connection, beside puts at a fixed rate.
pub(super) async fn concurrent_lists(target: &Target, size: Size) -> Result<Figures> {
    let keys = Keys::new("list/", size.pick(500, 50_000, 285_000));
    fill(target, size, &keys).await?;
    let mut calls = Vec::new();
    for _ in 0..size.or_tiny(100, 3) {
        calls.push(Call::connect(target.endpoint(), "KV/Range").await?);
    }

    let writers = writers(target, 16, &Keys::new("present/", 1_000), Pace::Open(500.0)).await?;
    let alone = writers.run(Until::Elapsed(size.settle())).await?;
    let idle = target.resident()?;

    let lists = with_peak(target, list_concurrently(calls, &keys));
    let ((beside, (sizes, peak)), used) = target.measure(writers.during(lists)).await?;

    let mut figures = Figures::default();
    figures.push(GROWTH, Unit::Bytes, (peak - idle).max(0.0));
    figures.ratio(
        SLOWDOWN,
        beside.latency.micros(99.0),
        alone.latency.micros(99.0),
    );
    figures.percentiles("put, alone", &alone.latency);
    figures.percentiles("put, beside lists", &beside.latency);
    figures.push("size of a list", Unit::Bytes, sizes[0] as f64);
    figures.push(
        "all lists took",
        Unit::Micros,
        used.elapsed.as_secs_f64() * 1e6,
    );
    figures.usage(&used);

    let min_bytes = keys.count() as usize * (keys.get(0).len() + VALUE_SIZE);
    let too_short = sizes.iter().filter(|&&bytes| bytes < min_bytes).count();
    figures.exactly("wrong responses", too_short as u64, 0);
    Ok(figures)
}

/// Lists the keys with all calls at once. Returns the bytes of each response.
async fn list_concurrently(calls: Vec<Call>, keys: &Keys) -> Result<Vec<usize>> {
    let mut lists = JoinSet::new();
    for call in calls {
        let request = framed(&keys.all());
        // Only count the bytes: the responses would need more memory than the server.
        lists.spawn_local(async move { call.count_bytes(request).await });
    }
    lists.join_all().await.into_iter().collect()
}
