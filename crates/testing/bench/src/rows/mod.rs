//! The benchmarks. Each one is called a row: [`table`] lists them with their goals.

mod auth;
mod calls;
mod capacity;
mod cluster;
mod compacted;
mod disturbance;
mod events;
pub(crate) mod kubernetes;
pub(crate) mod large;
mod memory;
mod postgres;
mod relay;
mod replay;
mod resume;
mod table;

use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::figures::Figures;
use crate::goals::Goal;
use crate::load::clients::{Clients, Done, Pace, Until, Writers};
use crate::load::connection::Protocol;
use crate::load::keys::Keys;
use crate::load::watchers::Streams;
use crate::load::work::{PUTS_PER_FILL, VALUE_SIZE, Work};
use crate::target::{Setup, Target, Used};

pub(crate) use table::ROWS;

/// Required idle time of the server between the phases of a row.
const SHORT_REST: Duration = Duration::from_millis(100);

type Measure = for<'a> fn(&'a mut Target, Size) -> Pin<Box<dyn Future<Output = Result<Figures>> + 'a>>;

pub(crate) struct Row {
    pub(crate) name: &'static str,
    /// Describes the load at full size.
    pub(crate) load: &'static str,
    measure: Measure,
    pub(crate) goals: &'static [Goal],
    pub(crate) setup: Setup,
    /// Whether the suite `quick` includes it.
    pub(crate) is_quick: bool,
    /// Whether it is also measured on the peer.
    pub(crate) has_peer: bool,
    /// Whether a faster server gets more work, unless the rate is [fixed](Target::offered).
    pub(crate) is_closed_loop: bool,
}

impl Row {
    pub(crate) fn named(name: &str) -> Result<&'static Row> {
        ROWS.iter().find(|row| row.name == name).with_context(|| format!("there is no row {name}"))
    }

    /// Returns the name of the program that the goals refer to.
    pub(crate) fn peer_name(&self) -> &'static str {
        if self.setup == Setup::Postgres { "kine" } else { "etcd" }
    }

    pub(crate) async fn run(&self, target: &mut Target, size: Size) -> Result<Figures> {
        let limit = Duration::from_secs(60 * size.pick(2, 4, 70));
        let figures = tokio::time::timeout(limit, (self.measure)(target, size)).await;
        let mut figures = figures.with_context(|| format!("not finished after {limit:?}"))??;
        if !target.is_accounted() {
            let is_of_process = |name: &str| ["server CPU", "CPU per", "RSS"].iter().any(|part| name.contains(part));
            figures.0.retain(|figure| !is_of_process(&figure.name));
        }
        Ok(figures)
    }
}

/// Size of a run.
#[derive(Clone, Copy, PartialEq, clap::ValueEnum, serde::Serialize, serde::Deserialize)]
pub(crate) enum Size {
    /// Shows only that a row works; timings are meaningless.
    Tiny,
    /// Some seconds.
    Quick,
    /// The size to which the goals apply.
    Full,
}

impl Size {
    fn pick<T>(self, tiny: T, quick: T, full: T) -> T {
        match self {
            Size::Tiny => tiny,
            Size::Quick => quick,
            Size::Full => full,
        }
    }

    /// Returns a value that is smaller only in tests.
    fn or_tiny<T>(self, usual: T, tiny: T) -> T {
        if self == Size::Tiny { tiny } else { usual }
    }

    /// Duration of a measured phase.
    fn phase(self) -> Duration {
        Duration::from_millis(self.pick(100, 800, 5_000))
    }

    /// Like [`Size::phase`], for rows that need more seconds at full size.
    fn long_phase(self, seconds: u64) -> Duration {
        if self == Size::Full { Duration::from_secs(seconds) } else { self.phase() }
    }

    fn warm_up(self) -> Duration {
        Duration::from_millis(self.or_tiny(500, 20))
    }

    /// Required idle time after loading data. Stentor checks every two seconds whether to flush.
    fn rest(self) -> Duration {
        Duration::from_millis(self.pick(10, 200, 2_500))
    }

    /// Time for memory to settle: allocators return free memory after some seconds.
    fn settle(self) -> Duration {
        Duration::from_millis(self.pick(50, 1_500, 12_000))
    }
}

/// Returns the pace of the load that yields the figure `rate`.
fn pace(target: &Target, rate: &str) -> Pace {
    target.offered(rate).map_or(Pace::Closed, Pace::Open)
}

/// Connects writers to the first member that put the keys in order, with values of the usual size.
async fn writers(target: &Target, count: usize, keys: &Keys, pace: Pace) -> Result<Writers> {
    Writers::connect(&target.endpoints()[..1], count, Work::puts(keys, VALUE_SIZE), pace).await
}

/// Puts every key once, and waits for the server's background work.
async fn fill(target: &Target, size: Size, keys: &Keys) -> Result<()> {
    let clients = Clients::connect_with(&target.endpoints()[..1], 8, 8, Protocol::Grpc).await?;
    clients.run(&Work::fill(keys), Until::Count(keys.count().div_ceil(PUTS_PER_FILL))).await?;
    target.idle_for(size.rest()).await
}

/// The keys that [`history`] writes.
fn history_keys() -> Keys {
    Keys::new("history/", 1_000)
}

/// Writes revisions as fast as possible, and waits for the server's background work. Returns the last revision.
async fn history(target: &Target, size: Size, clients: usize, revisions: u64) -> Result<i64> {
    let done = writers(target, clients, &history_keys(), Pace::Closed).await?.run(Until::Count(revisions)).await?;
    target.idle_for(size.rest()).await?;
    Ok(done.revision)
}

/// Measures puts that cause `fanout` events each, until the last event has arrived.
async fn deliver(
    target: &Target,
    writers: &Writers,
    until: Until,
    streams: &Streams,
    fanout: u64,
) -> Result<(Done, Used)> {
    streams.time_events();
    let delivered = async {
        let done = writers.run(until).await?;
        streams.expect(done.calls * fanout).await?;
        Ok(done)
    };
    target.measure(delivered).await
}

/// Returns the resident memory after a pause.
async fn settled(target: &Target, size: Size) -> Result<f64> {
    tokio::time::sleep(size.settle()).await;
    target.resident()
}

#[cfg(test)]
mod tests;
