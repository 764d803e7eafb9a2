//! The highest rate at which a server stays responsive.

use anyhow::Result;

use super::Size;
use crate::figures::{Figures, Unit};
use crate::load::clients::{Clients, Pace, Until};
use crate::load::keys::Keys;
use crate::load::watchers::{Streams, watch_all};
use crate::load::work::{VALUE_SIZE, Work};
use crate::target::Target;

pub(super) const RATE: &str = "puts per second with a p99 under 250 ms";
const P99_MICROS: f64 = 250_000.0;

/// Searches for the highest offered rate of puts at which their responses, and their events for all `watchers`, are on time.
pub(super) async fn puts(target: &Target, size: Size, watchers: usize) -> Result<Figures> {
    let watchers = size.or_tiny(watchers, watchers / 500);
    if size != Size::Tiny && watchers > 0 {
        target.yield_to_generator()?;
    }
    let keys = Keys::new("capacity/", 100_000);
    let work = Work::random_puts(&keys, VALUE_SIZE);
    let clients = Clients::connect(target.endpoints(), if watchers == 0 { 100 } else { 1 }).await?;
    let mut streams = Streams::open(target.endpoints(), 10, watchers.div_ceil(100)).await?;
    streams.create(watchers, |_| watch_all(&keys, 0)).await?;
    let offer = async |pace, time| {
        streams.time_events();
        let done = clients.start(&work, pace, Until::Elapsed(time)).await?;
        streams
            .expect(done.calls * watchers as u64)
            .await
            .map(|()| done)
    };

    let mut rate = offer(Pace::Closed, size.warm_up()).await?.rate();
    let mut highest = 0.0;
    let mut too_high = f64::INFINITY;
    // To within a tenth. The limit ends the search on a machine that is never on time.
    for _ in 0..size.or_tiny(12, 1) {
        let done = offer(Pace::Bursts(rate), size.phase()).await?;
        let p99 = done
            .latency
            .micros(99.0)
            .max(streams.seen().latency.micros(99.0));
        if done.refused == 0 && p99 < P99_MICROS {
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
    figures.delivery(streams.seen().events);
    Ok(figures)
}
