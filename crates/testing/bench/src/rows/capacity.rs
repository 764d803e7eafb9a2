//! The highest rate at which a server stays responsive.

use std::time::Duration;

use anyhow::Result;

use super::Size;
use crate::figures::{Figures, Unit};
use crate::load::clients::{Clients, Done, Pace, Until};
use crate::load::keys::Keys;
use crate::load::watchers::{WatchStreams, watch_all};
use crate::load::work::{VALUE_SIZE, Work};
use crate::target::Target;

pub(super) const RATE: &str = "puts per second with a p99 under 250 ms";
const P99_MICROS: f64 = 250_000.0;

/// Writers, and watchers of all their keys.
struct WatchedPuts {
    work: Work,
    clients: Clients,
    streams: WatchStreams,
    watchers: usize,
}

impl WatchedPuts {
    async fn connect(target: &Target, watchers: usize) -> Result<WatchedPuts> {
        let keys = Keys::new("capacity/", 100_000);
        let work = Work::random_puts(&keys, VALUE_SIZE);
        let writers = if watchers == 0 { 100 } else { 1 };
        let clients = Clients::connect(target.endpoints(), writers).await?;

        let mut streams =
            WatchStreams::open(target.endpoints(), 10, watchers.div_ceil(100)).await?;
        streams.create(watchers, |_| watch_all(&keys, 0)).await?;

        Ok(WatchedPuts {
            work,
            clients,
            streams,
            watchers,
        })
    }

    /// Puts keys for a time, and waits until every watcher has all events.
    async fn offer(&self, pace: Pace, time: Duration) -> Result<Done> {
        self.streams.time_events();
        let until = Until::Elapsed(time);
        let done = self.clients.start(&self.work, pace, until).await?;

        let events = done.calls * self.watchers as u64;
        self.streams.expect(events).await?;
        Ok(done)
    }

    /// Offers a rate, and returns whether all puts were accepted and both responses and events were on time.
    async fn sustains(&self, rate: f64, time: Duration) -> Result<bool> {
        let done = self.offer(Pace::Bursts(rate), time).await?;
        let put_p99 = done.latency.micros(99.0);
        let event_p99 = self.streams.seen().latency.micros(99.0);
        Ok(done.refused == 0 && put_p99.max(event_p99) < P99_MICROS)
    }
}

/// Searches for the highest offered rate of puts at which their responses, and their events for all `watchers`, are on time.
pub(super) async fn puts(target: &Target, size: Size, watchers: usize) -> Result<Figures> {
    let watchers = size.or_tiny(watchers, watchers / 500);
    if size != Size::Tiny && watchers > 0 {
        target.yield_to_generator()?;
    }
    let load = WatchedPuts::connect(target, watchers).await?;

    let mut rate = load.offer(Pace::Closed, size.warm_up()).await?.rate();
    let mut highest = 0.0;
    let mut too_high = f64::INFINITY;
    // Find the rate to within a tenth. The limit ends the search on a machine that is never on time.
    for _ in 0..size.or_tiny(12, 1) {
        if load.sustains(rate, size.phase()).await? {
            highest = rate;
        } else {
            too_high = rate;
        }
        if too_high < 1.1 * highest {
            break;
        }
        rate = f64::midpoint(highest, too_high).min(1.4 * rate);
    }

    let mut figures = Figures::default();
    figures.push(RATE, Unit::PerSecond, highest);
    figures.delivery(load.streams.seen().events);
    Ok(figures)
}
