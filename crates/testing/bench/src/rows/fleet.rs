//! A fleet of agents that all watch the same prefix, each on a connection of its own.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::{SHORT_REST, Size, events};
use crate::account::busy_time_of_thread;
use crate::figures::{Figures, Unit};
use crate::load::clients::{Clients, Done, Pace, Until};
use crate::load::keys::Keys;
use crate::load::latency::Latency;
use crate::load::watchers::{WatchStreams, watch_all};
use crate::load::work::Work;
use crate::target::{Target, Used};

pub(super) const RATE: &str = "puts per second with a p99 under 1 s";
pub(super) const SOURCE_CPU: &str = "source CPU per put, whole fleet / small fleet";
pub(super) const SOURCE_BYTES: &str = "source bytes per put, whole fleet / small fleet";

const VALUE_BYTES: usize = 300;
const RELAYS: usize = 2;

/// The highest rate of puts that is offered, per second. Cilium's scale tests use it.
const MAX_RATE: f64 = 325.0;
/// The rate that every server gets first. Doubling it leads to [`MAX_RATE`].
const FIRST_RATE: f64 = MAX_RATE / 64.0;

/// The [load](FleetPhase::generator_load) from which the generator counts as saturated.
const SATURATED: f64 = 0.8;

fn agents(size: Size) -> usize {
    size.pick(6, 1_000, 5_000)
}

/// Agents, and the client that writes their keys.
struct Fleet<'a> {
    /// The servers to which the agents are connected.
    serving: &'a Target,
    agents: u64,
    streams: WatchStreams,
    writer: Clients,
    puts: Work,
    /// The last revision that every agent has received.
    revision: Cell<i64>,
}

/// The result of offering one rate of puts.
struct FleetPhase {
    rate: f64,
    puts: Done,
    latency: Latency,
    used: Used,
    /// Share of the time in which the one thread that reads for all agents had work.
    generator_load: f64,
}

impl FleetPhase {
    fn is_on_time(&self, size: Size) -> bool {
        self.puts.refused == 0 && self.latency.micros(99.0) < size.or_tiny(1e6, f64::INFINITY)
    }
}

impl<'a> Fleet<'a> {
    /// Connects the agents to `serving` and the writer to `source`, and sends each agent an event.
    async fn connect(source: &Target, serving: &'a Target, agents: usize) -> Result<Fleet<'a>> {
        let keys = Keys::new("fleet/", 1_000);
        let mut streams = WatchStreams::open_gradually(serving.endpoints(), agents).await?;
        streams.create(agents, |_| watch_all(&keys, 0)).await?;

        let header = source.status(0).await?.header.context("no header")?;
        let fleet = Fleet {
            serving,
            agents: agents as u64,
            streams,
            writer: Clients::connect(source.endpoints(), 1).await?,
            puts: Work::puts(&keys, VALUE_BYTES),
            revision: Cell::new(header.revision),
        };
        fleet.put_once().await?;
        Ok(fleet)
    }

    /// Puts a key, and waits until every agent has the event.
    async fn put_once(&self) -> Result<()> {
        let put = self.writer.run(&self.puts, Until::Count(1)).await?;
        self.receive_up_to(put.revision).await
    }

    async fn receive_up_to(&self, revision: i64) -> Result<()> {
        let puts = revision.abs_diff(self.revision.replace(revision));
        self.streams.expect(puts * self.agents).await
    }

    /// Puts keys at a fixed rate, and waits until every agent has all events.
    async fn offer(&self, rate: f64, time: Duration) -> Result<FleetPhase> {
        self.streams.time_events();
        let delivery = async {
            let until = Until::Elapsed(time);
            let puts = self
                .writer
                .start(&self.puts, Pace::Open(rate), until)
                .await?;
            if puts.refused == 0 {
                self.receive_up_to(puts.revision).await?;
            } else {
                // A put that has timed out may still be applied, and its events must not count for the next rate.
                self.serving.idle_for(SHORT_REST).await?;
                self.put_once().await?;
            }
            Ok(puts)
        };

        let before = busy_time_of_thread()?;
        let (puts, used) = self.serving.measure(delivery).await?;
        let busy = busy_time_of_thread()?.saturating_sub(before);

        Ok(FleetPhase {
            rate,
            puts,
            latency: self.streams.seen().latency.clone(),
            generator_load: busy.div_duration_f64(used.elapsed),
            used,
        })
    }

    fn cpu_per_event(&self, phase: &FleetPhase) -> f64 {
        phase.used.per(phase.puts.calls * self.agents)
    }

    /// Continues from a first phase to the highest rate at which events are on time, and returns its figures.
    async fn search(&self, mut phase: FleetPhase, size: Size) -> Result<Figures> {
        let mut reached = None;
        let mut missed = None;
        loop {
            eprintln!(
                "  {:.1} puts/s: p99 of {}, {:.2} us of CPU per event, generator busy for {:.0} %",
                phase.rate,
                Unit::Micros.show(phase.latency.micros(99.0)),
                self.cpu_per_event(&phase),
                100.0 * phase.generator_load,
            );
            if phase.is_on_time(size) {
                reached = Some(phase);
            } else {
                missed = Some(phase);
            }

            let next = next_rate(
                reached.as_ref().map(|phase| phase.rate),
                missed.as_ref().map(|phase| phase.rate),
            );
            match next {
                Some(rate) if size != Size::Tiny => phase = self.offer(rate, size.phase()).await?,
                _ => break,
            }
        }

        let best = reached.context("the events were late at every rate")?;
        let mut figures = Figures::default();
        figures.push(RATE, Unit::PerSecond, best.rate);
        figures.push(events::CPU, Unit::Micros, self.cpu_per_event(&best));
        figures.latency("event", &best.latency);
        figures.usage(&best.used);
        figures.mark_as_full_load();

        // The server might have managed that rate, so the result is only a lower bound.
        let is_saturated = missed.is_some_and(|phase| phase.generator_load >= SATURATED);
        figures.push(
            "searches ended by the generator",
            Unit::Count,
            is_saturated.into(),
        );
        Ok(figures)
    }
}

/// Returns the rate to offer next, given the highest one that was reached and the lowest one that was missed. Returns
/// `None` once they are within a tenth.
///
/// The search comes from below, since a server needs minutes to work off a rate that is far too high.
fn next_rate(reached: Option<f64>, missed: Option<f64>) -> Option<f64> {
    match (reached, missed) {
        (None, None) => Some(FIRST_RATE),
        (Some(reached), None) => (reached < MAX_RATE).then_some(2.0 * reached),
        (None, Some(missed)) => (missed > 2.0).then_some(missed / 2.0),
        (Some(reached), Some(missed)) => {
            (missed > 1.1 * reached).then(|| (reached * missed).sqrt())
        }
    }
}

/// Measures the costs at a low rate of puts, and then searches for the highest rate.
pub(super) async fn capacity(target: &Target, size: Size) -> Result<Figures> {
    let empty = target.resident()?;
    let fleet = Fleet::connect(target, target, agents(size)).await?;
    if size != Size::Tiny {
        target.yield_to_generator()?;
    }

    let first = fleet.offer(FIRST_RATE, size.phase()).await?;
    let memory = (first.used.resident - empty) / fleet.agents as f64;
    let mut figures = Figures::default();
    figures.push(
        "server CPU per event, 5 puts/s",
        Unit::Micros,
        fleet.cpu_per_event(&first),
    );
    figures.push("RSS per connection", Unit::Bytes, memory);

    figures.0.extend(fleet.search(first, size).await?.0);
    figures.delivery(fleet.streams.seen().events);
    Ok(figures)
}

/// Measures puts that each wait for all events of the one before, so that no two events share a packet.
pub(super) async fn single_puts(target: &Target, size: Size) -> Result<Figures> {
    let fleet = Fleet::connect(target, target, agents(size)).await?;

    fleet.streams.time_events();
    let delivery = async {
        let start = Instant::now();
        let mut puts = 0;
        while puts == 0 || start.elapsed() < size.phase() {
            fleet.put_once().await?;
            puts += 1;
        }
        Ok(puts)
    };
    let (puts, used) = target.measure(delivery).await?;

    let mut figures = Figures::default();
    figures.push(events::CPU, Unit::Micros, used.per(puts * fleet.agents));
    figures.latency("event", &fleet.streams.seen().latency);
    figures.usage(&used);
    figures.delivery(fleet.streams.seen().events);
    Ok(figures)
}

/// What a put costs the source of relays.
struct SourceCost {
    cpu_micros: f64,
    /// Unlike CPU time, this doesn't depend on how busy the relays keep the machine.
    sent_bytes: f64,
}

impl SourceCost {
    async fn measure(
        source: &Target,
        fleet: &Fleet<'_>,
        size: Size,
    ) -> Result<(SourceCost, FleetPhase)> {
        const SENT: &str = "etcd_network_client_grpc_sent_bytes_total";

        let before = source.metric(SENT).await?;
        let (phase, used) = source
            .measure(fleet.offer(4.0 * FIRST_RATE, size.phase()))
            .await?;
        let sent = source.metric(SENT).await? - before;

        let cost = SourceCost {
            cpu_micros: used.per(phase.puts.calls),
            sent_bytes: sent / phase.puts.calls as f64,
        };
        Ok((cost, phase))
    }
}

/// Measures the source with a hundredth of the fleet at its relays, and with all of it. Then searches for the highest rate.
pub(super) async fn relayed(source: &Target, size: Size) -> Result<Figures> {
    let relays = source.start_tls_relays(RELAYS)?;
    let few = Fleet::connect(source, &relays, (agents(size) / 100).max(RELAYS)).await?;
    let (small, _) = SourceCost::measure(source, &few, size).await?;
    let mut delivery = few.streams.seen().events;
    drop(few);

    let fleet = Fleet::connect(source, &relays, agents(size)).await?;
    if size != Size::Tiny {
        relays.yield_to_generator()?;
    }
    let (whole, first) = SourceCost::measure(source, &fleet, size).await?;

    let mut figures = Figures::default();
    for (name, cost) in [("small fleet", &small), ("whole fleet", &whole)] {
        figures.push(
            format!("source CPU per put, {name}"),
            Unit::Micros,
            cost.cpu_micros,
        );
        figures.push(
            format!("source bytes per put, {name}"),
            Unit::Bytes,
            cost.sent_bytes,
        );
    }
    figures.ratio(SOURCE_CPU, whole.cpu_micros, small.cpu_micros);
    figures.ratio(SOURCE_BYTES, whole.sent_bytes, small.sent_bytes);

    // The relays are Stentor's also in front of etcd, so their rate would say nothing about it.
    if source.is_stentor {
        figures.0.extend(fleet.search(first, size).await?.0);
    }
    delivery.add(fleet.streams.seen().events);
    figures.delivery(delivery);
    Ok(figures)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search(capacity: f64) -> Option<f64> {
        let mut reached = None;
        let mut missed = None;
        while let Some(rate) = next_rate(reached, missed) {
            assert!(rate <= FIRST_RATE.max(2.0 * capacity));
            if rate <= capacity {
                reached = Some(rate);
            } else {
                missed = Some(rate);
            }
        }
        reached
    }

    #[test]
    fn the_search_ends_just_below_the_capacity() {
        for capacity in [2.0, 7.0, 100.0, 324.0] {
            let found = search(capacity).unwrap();
            assert!(capacity < 1.1 * found, "{found} of {capacity}");
        }
        assert_eq!(search(1_000.0), Some(MAX_RATE));
        assert_eq!(search(0.5), None);
    }
}
