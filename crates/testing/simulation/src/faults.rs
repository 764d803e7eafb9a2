//! Random faults and their recovery.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::time::Duration;

use stentor_checks::random::Random;
use stentor_mvcc::engine::memory::{self, MemoryEngine};
use stentor_mvcc::engine::{Batch, Durability, Engine as _};
use turmoil::Sim;

use crate::check::Disruptions;
use crate::member;
use crate::reached::Reached;
use crate::world::{SimulatedHost, SimulatedWorld};

/// Host names of both ends of a link.
type HostPair = (String, String);

/// Kinds of fault.
#[derive(Clone, Debug)]
enum SimulatedFault {
    /// Blocks the link. Connection attempts fail at once.
    Partition(HostPair),
    /// Drops everything from the second host to the first.
    DropToFirst(HostPair),
    /// Drops everything from the first host to the second.
    DropToSecond(HostPair),
    /// Delays all traffic without any error until the fault ends.
    Hold(HostPair),
    /// Drops some messages, which stalls their connections.
    Loss(HostPair),
    /// Delays messages by up to this duration.
    Slow(HostPair, Duration),
    /// Kills the member's host.
    Kill(usize),
    /// Kills all hosts.
    KillAll,
    /// Stops the member gracefully.
    End(usize),
    /// Fails the next write or sync of the member's log, and all later ones.
    BadLog(usize),
    /// Fails the next write or sync of the member's store, and all later ones.
    BadStore(usize),
    /// Partitions these members from all others.
    Split(Vec<usize>),
    /// Drops everything that the member sends to the others.
    DropOutgoing(usize),
    /// Drops everything that the others send to the member.
    DropIncoming(usize),
    /// Lets the wall clock of the member jump, and again at the end.
    Clock(usize),
}

impl SimulatedFault {
    /// Returns whether it affects the log, or only links between members. Members on a journal have neither.
    fn needs_raft(&self) -> bool {
        matches!(
            self,
            SimulatedFault::BadLog(_)
                | SimulatedFault::Split(_)
                | SimulatedFault::DropOutgoing(_)
                | SimulatedFault::DropIncoming(_)
        )
    }

    /// Returns whether it stops the member on one of these hosts.
    fn stops(&self, hosts: &Range<usize>) -> bool {
        match self {
            SimulatedFault::Kill(m)
            | SimulatedFault::End(m)
            | SimulatedFault::BadLog(m)
            | SimulatedFault::BadStore(m) => hosts.contains(m),
            SimulatedFault::KillAll => !hosts.is_empty(),
            _ => false,
        }
    }

    /// Returns the counter for faults of this kind.
    fn counter<'a>(&self, reached: &'a mut Reached) -> &'a mut u64 {
        match self {
            SimulatedFault::Partition(_)
            | SimulatedFault::DropToFirst(_)
            | SimulatedFault::DropToSecond(_) => &mut reached.partitions,
            SimulatedFault::Hold(_) => &mut reached.holds,
            SimulatedFault::Loss(_) => &mut reached.losses,
            SimulatedFault::Kill(_) | SimulatedFault::KillAll => &mut reached.kills,
            SimulatedFault::End(_) => &mut reached.ends,
            SimulatedFault::BadLog(_) | SimulatedFault::BadStore(_) => &mut reached.disk_failures,
            SimulatedFault::Clock(_) => &mut reached.clock_jumps,
            SimulatedFault::Slow(..) => &mut reached.slow_links,
            SimulatedFault::Split(_) => &mut reached.splits,
            SimulatedFault::DropOutgoing(_) | SimulatedFault::DropIncoming(_) => {
                &mut reached.asymmetric_splits
            }
        }
    }
}

/// Maximum latency of a healthy link.
const LATENCY: Duration = Duration::from_millis(20);

/// Probability of losing a message on a lossy link.
const LOSS: f64 = 0.01;

/// Generates, applies and ends faults.
pub(crate) struct FaultInjector {
    random: Random,
    next_at: Duration,
    /// Current faults with their start and end.
    open: Vec<(Duration, SimulatedFault, Duration)>,
    /// The last time at which each link may have lost packets.
    last_losses: BTreeMap<HostPair, Duration>,
    clients: usize,
    members: usize,
    /// Factor for the time between faults. Some states are reached only in runs with few faults.
    interval_factor: u64,
}

impl FaultInjector {
    pub(crate) fn new(
        mut random: Random,
        clients: usize,
        members: usize,
        start_time: Duration,
    ) -> FaultInjector {
        let interval_factor = random.between(1, 4);
        let next_at = start_time + random.millis(0, 4_000);
        FaultInjector {
            random,
            next_at,
            open: Vec::new(),
            last_losses: BTreeMap::new(),
            clients,
            members,
            interval_factor,
        }
    }

    /// Starts and ends the faults that are due.
    pub(crate) fn step(
        &mut self,
        sim: &mut Sim<'_>,
        world: &SimulatedWorld,
        disruptions: &mut Disruptions,
    ) {
        let now = sim.elapsed();
        let spared = world.lock().spared.clone();

        let (due, open) = std::mem::take(&mut self.open)
            .into_iter()
            .partition(|(until, fault, _)| *until <= now || fault.stops(&spared));
        self.open = open;
        for (_, fault, begun) in due {
            disruptions.faults.push((begun, now));
            self.end_fault(sim, world, &fault);
        }

        if now < self.next_at {
            return;
        }
        self.next_at = now + self.random.millis(200, 1_500) * self.interval_factor as u32;

        let has_journal = world.lock().database.is_some();
        let (fault, time) = loop {
            let (fault, time) = self.draw(world);
            if !(has_journal && fault.needs_raft() || fault.stops(&spared)) {
                break (fault, time);
            }
        };

        {
            let mut state = world.lock();
            state.trace_event(
                now,
                format_args!("fault: {fault:?} for {} ms", time.as_millis()),
            );
            *fault.counter(&mut state.reached) += 1;
            if let Some((client, member)) = self.silent_disconnect(&fault) {
                state.dead_links.push((client, member, now));
            }
        }
        self.begin(sim, world, &fault);
        self.open.push((now + time, fault, now));
    }

    pub(crate) fn has_faults(&self) -> bool {
        !self.open.is_empty()
    }

    /// Ends all faults.
    pub(crate) fn end_all(
        &mut self,
        sim: &mut Sim<'_>,
        world: &SimulatedWorld,
        disruptions: &mut Disruptions,
    ) {
        for (_, fault, begun) in std::mem::take(&mut self.open) {
            disruptions.faults.push((begun, sim.elapsed()));
            self.end_fault(sim, world, &fault);
        }
        // Overlapping faults were ended independently of each other, so repair all links.
        for member in 0..self.members {
            for other in (0..self.clients)
                .map(client_name)
                .chain((0..member).map(member::name))
            {
                sim.release(other.clone(), member::name(member));
                repair_link(sim, &(other, member::name(member)));
            }
            start(sim, member);
        }
        world
            .lock()
            .trace_event(sim.elapsed(), "all faults have ended");
    }

    /// Ends the faults of some hosts and of the links between them. Returns when one of these links last lost packets.
    pub(crate) fn heal(
        &mut self,
        sim: &mut Sim<'_>,
        world: &SimulatedWorld,
        hosts: &[usize],
        disruptions: &mut Disruptions,
    ) -> Option<Duration> {
        let now = sim.elapsed();
        for (until, fault, begun) in std::mem::take(&mut self.open) {
            let stops_one = hosts.iter().any(|host| fault.stops(&(*host..host + 1)));
            if stops_one && !matches!(fault, SimulatedFault::KillAll) {
                disruptions.faults.push((begun, now));
                self.end_fault(sim, world, &fault);
            } else {
                self.record_losses(&fault, now);
                self.open.push((until, fault, begun));
            }
        }

        let mut last_loss = None;
        for &host in hosts {
            for &other in hosts.iter().filter(|other| **other != host) {
                let link = (member::name(host), member::name(other));
                sim.release(link.0.clone(), link.1.clone());
                repair_link(sim, &link);
                last_loss = last_loss.max(self.last_losses.get(&link).copied());
            }
            start(sim, host);
        }
        last_loss
    }

    /// Holds all traffic between these hosts and the others, until [`FaultInjector::end_silence`].
    pub(crate) fn silence(&self, sim: &Sim<'_>, hosts: &[usize]) {
        for (a, b) in self.around(hosts) {
            sim.hold(a, b);
        }
    }

    pub(crate) fn end_silence(&self, sim: &Sim<'_>, hosts: &[usize]) {
        for (a, b) in self.around(hosts) {
            sim.release(a, b);
        }
    }

    /// Returns the client and member that are disconnected without either of them being notified.
    fn silent_disconnect(&self, fault: &SimulatedFault) -> Option<(usize, usize)> {
        match fault {
            SimulatedFault::Partition(link)
            | SimulatedFault::DropToFirst(link)
            | SimulatedFault::DropToSecond(link)
            | SimulatedFault::Hold(link) => {
                let client = (0..self.clients).find(|number| client_name(*number) == link.0)?;
                Some((
                    client,
                    (0..self.members).find(|number| member::name(*number) == link.1)?,
                ))
            }
            _ => None,
        }
    }

    /// Picks a link between a client and a member, or between two members, or between a relay and its source.
    fn link(&mut self, world: &SimulatedWorld) -> HostPair {
        let member = self.member();
        if let Some(sources) = world
            .lock()
            .relay(member)
            .map(|relay| relay.sources.clone())
            && self.random.one_in(2)
        {
            let source = sources.start + self.random.below(sources.len() as u64) as usize;
            return (member::name(source), member::name(member));
        }
        let other = if self.members > 1 && world.lock().database.is_none() && self.random.one_in(2)
        {
            member::name(
                (member + self.random.between(1, self.members as u64 - 1) as usize) % self.members,
            )
        } else {
            client_name(self.random.below(self.clients as u64) as usize)
        };
        (other, member::name(member))
    }

    fn member(&mut self) -> usize {
        self.random.below(self.members as u64) as usize
    }

    /// Mostly returns the leader, since its failure has the most effects.
    fn leader_or(&mut self, world: &SimulatedWorld, other: usize) -> usize {
        let leader = world.lock().leader();
        if self.random.one_in(4) {
            other
        } else {
            leader.unwrap_or(other)
        }
    }

    fn draw(&mut self, world: &SimulatedWorld) -> (SimulatedFault, Duration) {
        let link = self.link(world);
        let member = self.member();
        let kind = self.random.below(26);

        if kind >= 22 {
            let member = self.leader_or(world, member);
            let fault = if kind < 24 {
                SimulatedFault::End(member)
            } else {
                SimulatedFault::Clock(member)
            };
            return (fault, self.random.millis(500, 4_000));
        }

        let random = &mut self.random;
        match kind {
            0..=1 => (SimulatedFault::Partition(link), random.millis(50, 8_000)),
            2 => (SimulatedFault::DropToFirst(link), random.millis(50, 20_000)),
            3 => (
                SimulatedFault::DropToSecond(link),
                random.millis(50, 20_000),
            ),
            4..=5 => (SimulatedFault::Hold(link), random.millis(1_000, 30_000)),
            6 => (SimulatedFault::Loss(link), random.millis(500, 8_000)),
            7..=11 => (SimulatedFault::Kill(member), random.millis(50, 5_000)),
            12 => (SimulatedFault::KillAll, random.millis(50, 3_000)),
            13..=14 => {
                let some = random.below(1 << self.members);
                let some = (0..self.members)
                    .filter(|number| some >> number & 1 == 1)
                    .collect();
                (SimulatedFault::Split(some), random.millis(500, 8_000))
            }
            15 => (
                SimulatedFault::DropOutgoing(member),
                random.millis(500, 6_000),
            ),
            20 => (SimulatedFault::BadLog(member), random.millis(500, 5_000)),
            21 => (SimulatedFault::BadStore(member), random.millis(500, 5_000)),
            16 => (
                SimulatedFault::DropIncoming(member),
                random.millis(500, 6_000),
            ),
            _ => (
                SimulatedFault::Slow(link, random.millis(50, 1_500)),
                random.millis(1_000, 10_000),
            ),
        }
    }

    /// Returns the links between these members and all others.
    fn around(&self, some: &[usize]) -> Vec<HostPair> {
        let others = |number: &usize| {
            (0..self.members)
                .filter(|other| !some.contains(other))
                .map(|other| (*number, other))
                .collect::<Vec<_>>()
        };
        some.iter()
            .flat_map(others)
            .map(|(a, b)| (member::name(a), member::name(b)))
            .collect()
    }

    fn begin(&self, sim: &mut Sim<'_>, world: &SimulatedWorld, fault: &SimulatedFault) {
        match fault.clone() {
            SimulatedFault::Partition((a, b)) => sim.partition(a, b),
            SimulatedFault::DropToFirst((a, b)) => sim.partition_oneway(b, a),
            SimulatedFault::DropToSecond((a, b)) => sim.partition_oneway(a, b),
            SimulatedFault::Hold((a, b)) => sim.hold(a, b),
            SimulatedFault::Loss((a, b)) => sim.set_link_fail_rate(a, b, LOSS),
            SimulatedFault::Slow((a, b), most) => sim.set_link_max_message_latency(a, b, most),
            SimulatedFault::Clock(m) => jump(sim, world, m),
            SimulatedFault::Kill(m) => kill(sim, world, m),
            SimulatedFault::End(m) => on_host(world, m, |host| host.end.notify_one()),
            SimulatedFault::KillAll => {
                for m in 0..self.members {
                    kill(sim, world, m);
                }
            }
            SimulatedFault::BadLog(m) => on_host(world, m, |host| {
                host.has_failing_disk = true;
                if m % 2 == 0 {
                    host.disks.log.fail_sync(0, io::ErrorKind::Other);
                } else {
                    host.disks.log.fail_write(0, io::ErrorKind::Other);
                }
            }),
            SimulatedFault::BadStore(m) => on_host(world, m, |host| {
                host.has_failing_disk = true;
                host.disks.engine().fail_next_write(memory::Fault::Io);
            }),
            SimulatedFault::Split(some) => {
                for (a, b) in self.around(&some) {
                    sim.partition(a, b);
                }
            }
            SimulatedFault::DropOutgoing(m) => {
                for (a, b) in self.around(&[m]) {
                    sim.partition_oneway(a, b);
                }
            }
            SimulatedFault::DropIncoming(m) => {
                for (a, b) in self.around(&[m]) {
                    sim.partition_oneway(b, a);
                }
            }
        }
    }

    /// Records that a fault has lasted until `now`, for the links on which it loses packets.
    fn record_losses(&mut self, fault: &SimulatedFault, now: Duration) {
        let links = match fault {
            SimulatedFault::Partition(link)
            | SimulatedFault::DropToFirst(link)
            | SimulatedFault::DropToSecond(link)
            | SimulatedFault::Loss(link) => vec![link.clone()],
            SimulatedFault::Split(some) => self.around(some),
            SimulatedFault::DropOutgoing(m) | SimulatedFault::DropIncoming(m) => self.around(&[*m]),
            _ => Vec::new(),
        };
        self.last_losses
            .extend(links.into_iter().map(|link| (link, now)));
    }

    fn end_fault(&mut self, sim: &mut Sim<'_>, world: &SimulatedWorld, fault: &SimulatedFault) {
        self.record_losses(fault, sim.elapsed());
        match fault.clone() {
            SimulatedFault::Partition((a, b))
            | SimulatedFault::DropToFirst((a, b))
            | SimulatedFault::DropToSecond((a, b)) => sim.repair(a, b),
            SimulatedFault::Hold((a, b)) => sim.release(a, b),
            SimulatedFault::Loss(link) | SimulatedFault::Slow(link, _) => repair_link(sim, &link),
            SimulatedFault::Clock(m) => jump(sim, world, m),
            SimulatedFault::Kill(m) => start(sim, m),
            SimulatedFault::End(m) => {
                kill(sim, world, m);
                start(sim, m);
            }
            SimulatedFault::KillAll => {
                for m in 0..self.members {
                    start(sim, m);
                }
            }
            // The member needs a restart to recover.
            SimulatedFault::BadLog(m) | SimulatedFault::BadStore(m) => {
                kill(sim, world, m);
                on_host(world, m, |host| {
                    host.has_failing_disk = false;
                    host.disks.log.clear_faults();
                    // A disk failure that was not triggered yet is cancelled.
                    if let Ok(engine) = MemoryEngine::open(&host.disks.engine()) {
                        let _ = engine.write(Batch::default(), Durability::Buffered);
                    }
                });
                start(sim, m);
            }
            SimulatedFault::Split(some) => {
                for link in self.around(&some) {
                    repair_link(sim, &link);
                }
            }
            SimulatedFault::DropOutgoing(m) | SimulatedFault::DropIncoming(m) => {
                for link in self.around(&[m]) {
                    repair_link(sim, &link);
                }
            }
        }

        let mut state = world.lock();
        if let Some((client, member)) = self.silent_disconnect(fault) {
            state
                .dead_links
                .retain(|(c, m, _)| (*c, *m) != (client, member));
        }
        state.trace_event(sim.elapsed(), format_args!("ended: {fault:?}"));
    }
}

fn jump(sim: &Sim<'_>, world: &SimulatedWorld, member: usize) {
    let mut state = world.lock();
    let error = state.set_clock(member, &mut chance(sim, member));
    state.trace_event(
        sim.elapsed(),
        format_args!("the clock of m{member} is off by {error} ms"),
    );
}

fn repair_link(sim: &mut Sim<'_>, (a, b): &HostPair) {
    sim.repair(a.clone(), b.clone());
    sim.set_link_fail_rate(a.clone(), b.clone(), 0.0);
    sim.set_link_max_message_latency(a.clone(), b.clone(), LATENCY);
}

pub(crate) fn client_name(client: usize) -> String {
    format!("c{client}")
}

/// The kind of failure that kills a host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Crash {
    Process,
    /// Data that was not synced is lost.
    Power,
}

/// Kills a host, mostly by a power failure.
pub(crate) fn kill(sim: &mut Sim<'_>, world: &SimulatedWorld, member: usize) {
    let is_process = chance(sim, member).one_in(4);
    crash(
        sim,
        world,
        member,
        if is_process {
            Crash::Process
        } else {
            Crash::Power
        },
    );
}

pub(crate) fn crash(sim: &mut Sim<'_>, world: &SimulatedWorld, member: usize, crash: Crash) {
    if !sim.is_host_running(member::name(member)) {
        return;
    }
    sim.crash(member::name(member));
    let mut random = chance(sim, member).fork();
    on_host(world, member, |host| {
        host.is_serving = false;
        if crash == Crash::Power {
            host.has_lost_power = true;
            host.disks.reboot();
            host.disks.crash(&mut || random.next());
        }
    });
}

fn chance(sim: &Sim<'_>, member: usize) -> Random {
    Random::new(sim.elapsed().as_millis() as u64 ^ (member as u64) << 32)
}

fn on_host(world: &SimulatedWorld, number: usize, change: impl FnOnce(&mut SimulatedHost)) {
    if let Some(host) = world.lock().hosts.get_mut(number) {
        change(host);
    }
}

pub(crate) fn start(sim: &mut Sim<'_>, member: usize) {
    if !sim.is_host_running(member::name(member)) {
        sim.bounce(member::name(member));
    }
}

/// Builds the simulated network.
pub(crate) fn network(seed: u64, tick: Duration) -> Sim<'static> {
    turmoil::Builder::new()
        .rng_seed(seed)
        .simulation_duration(Duration::from_secs(3_600))
        .tick_duration(tick)
        .min_message_latency(Duration::from_millis(1))
        .max_message_latency(LATENCY)
        .repair_rate(0.5)
        .tcp_capacity(256)
        .build()
}
