//! Calls and sessions on slow disks and links.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::{Size, deliver, writers};
use crate::figures::{Figures, Unit};
use crate::load::clients::{Clients, Pace, Until};
use crate::load::keys::Keys;
use crate::load::session::{Session, TTL};
use crate::load::watchers::{WatchStreams, watch_all};
use crate::load::work::{VALUE_SIZE, Work};
use crate::target::Target;

pub(super) const LOST: &str = "sessions lost";
pub(super) const FAILED: &str = "failed puts";

/// The member that the clients call.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum At {
    Leader,
    Follower,
}

impl At {
    /// Moves this member to the front, where the leader is at first.
    fn choose(self, target: &mut Target) {
        if self == At::Follower {
            target.move_to_front(1);
        }
    }
}

/// Runs `load` for a time beside a bystander, who reads a small key and keeps a session with connections of its own.
/// Returns the result of the load, and the figures of the bystander.
async fn with_bystander<T>(
    target: &Target,
    time: Duration,
    renewal_pause: Duration,
    load: impl AsyncFnOnce(Until) -> Result<T>,
) -> Result<(T, Figures)> {
    // The rate shares no factor with those of the writers, so that gets meet every stage of a put.
    const GETS: Pace = Pace::Open(23.0);

    let key = Keys::new("bystander/", 1);
    let reader = Clients::connect(&target.endpoints()[..1], 1).await?;
    reader
        .run(&Work::puts(&key, VALUE_SIZE), Until::Count(1))
        .await?;
    let mut session = Session::open(target.endpoint(), renewal_pause).await?;

    let (result, gets, ()) = tokio::try_join!(
        load(Until::Elapsed(time)),
        reader.start(&Work::gets(&key), GETS, Until::Elapsed(time)),
        session.keep_alive(time),
    )?;

    let mut figures = Figures::default();
    figures.latency("get", &gets.latency);
    figures.push("failed gets", Unit::Count, gets.refused as f64);
    figures.exactly("wrong gets", gets.wrong, 0);
    figures.latency("renewal", &session.latency);
    figures.push(LOST, Unit::Count, u8::from(session.is_lost).into());
    Ok((result, figures))
}

/// Measures the latency of puts, their events, gets and renewals under a moderate load.
pub(super) async fn latencies(target: &mut Target, size: Size, at: At) -> Result<Figures> {
    // A session would renew too seldom for a median.
    const RENEWAL_PAUSE: Duration = Duration::from_millis(47);

    at.choose(target);
    let keys = Keys::new("delays/", 1_000);
    let writers = writers(target, 1, &keys, Pace::Open(150.0)).await?;
    writers.run(Until::Elapsed(size.warm_up())).await?;
    let mut streams = WatchStreams::open(&target.endpoints()[..1], 1, 1).await?;
    streams.create(1, |_| watch_all(&keys, 0)).await?;

    let ((done, used), mut figures) =
        with_bystander(target, size.long_phase(10), RENEWAL_PAUSE, async |until| {
            deliver(target, &writers, until, &streams, 1).await
        })
        .await?;

    figures.puts(&done);
    figures.latency("event", &streams.seen().latency);
    figures.usage(&used);
    figures.delivery(streams.seen().events);
    Ok(figures)
}

/// Measures a bystander beside a few small puts.
pub(super) async fn trickle(target: &Target, size: Size) -> Result<Figures> {
    let work = Work::puts(&Keys::new("delays/", 1_000), VALUE_SIZE);
    overload(target, size, 1, &work, Pace::Open(10.0)).await
}

/// Measures a bystander beside more large puts than the link carries.
pub(super) async fn flood(target: &mut Target, size: Size, at: At) -> Result<Figures> {
    at.choose(target);
    let work = Work::incompressible_puts(&Keys::new("delays/", 200), 100_000);
    overload(target, size, size.or_tiny(200, 2), &work, Pace::Closed).await
}

/// Measures a bystander with a usual session, beside puts that may fail.
async fn overload(
    target: &Target,
    size: Size,
    writers: usize,
    work: &Work,
    pace: Pace,
) -> Result<Figures> {
    let writers = Clients::connect(&target.endpoints()[..1], writers).await?;
    let term = target.status(0).await?.raft_term;

    let ((done, used), mut figures) =
        with_bystander(target, size.long_phase(20), TTL / 3, async |until| {
            target.measure(writers.start(work, pace, until)).await
        })
        .await?;

    let elections = target.status(0).await?.raft_term.saturating_sub(term);
    figures.puts(&done);
    figures.push("successful puts", Unit::Count, done.calls as f64);
    figures.push(FAILED, Unit::Count, done.refused as f64);
    figures.exactly("wrong puts", done.wrong, 0);
    figures.push("elections", Unit::Count, elections as f64);
    figures.usage(&used);
    Ok(figures)
}

/// Measures the rate of small puts.
pub(super) async fn small_puts(target: &Target, size: Size) -> Result<Figures> {
    let keys = Keys::new("delays/", 10_000);
    let writers = writers(target, size.or_tiny(200, 2), &keys, Pace::Closed).await?;
    writers.run(Until::Elapsed(size.warm_up() * 4)).await?;
    let (done, used) = target
        .measure(writers.run(Until::Elapsed(size.phase())))
        .await?;

    let mut figures = Figures::default();
    figures.puts(&done);
    figures.usage(&used);
    Ok(figures)
}

/// Measures puts of 1 MB by one client: the first on its connection, and those after the windows have grown.
pub(super) async fn large_puts(target: &Target, size: Size) -> Result<Figures> {
    let work = Work::incompressible_puts(&Keys::new("large/", 1), size.or_tiny(1_000_000, 1_000));
    let client = Clients::connect(target.endpoints(), 1).await?;
    let first = client.run(&work, Until::Count(1)).await?;
    client.run(&work, Until::Count(size.or_tiny(4, 0))).await?;
    let later = client.run(&work, Until::Count(size.or_tiny(15, 1))).await?;

    let mut figures = Figures::default();
    figures.push("first large put", Unit::Micros, first.latency.micros(50.0));
    figures.latency("large put", &later.latency);
    Ok(figures)
}

/// Measures how long a relay takes to copy its source, and then large puts through it.
pub(super) async fn relay(source: &Target, size: Size) -> Result<Figures> {
    let keys = Keys::new("copied/", size.pick(1, 100, 1_000));
    let work = Work::incompressible_puts(&keys, 100_000);
    let writers = Clients::connect(source.endpoints(), 64).await?;
    writers.run(&work, Until::Count(keys.count())).await?;
    source.idle_for(size.rest()).await?;

    let start = Instant::now();
    let mut relay = source.start_relay()?;
    let mut figures = Figures::default();
    figures.push("time to copy", Unit::Seconds, start.elapsed().as_secs_f64());

    figures.0.extend(large_puts(&relay, size).await?.0);
    figures
        .0
        .extend(flood(&mut relay, size, At::Leader).await?.0);
    Ok(figures)
}
