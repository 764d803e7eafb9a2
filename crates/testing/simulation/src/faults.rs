//! Random faults and their recovery.

use std::io;
use std::ops::Range;
use std::time::Duration;

use stentor_checks::random::Random;
use stentor_mvcc::engine::memory::{self, MemoryEngine};
use stentor_mvcc::engine::{Batch, Durability, Engine as _};
use turmoil::Sim;

use crate::check::Disruptions;
use crate::member;
use crate::world::{Host, World};

/// Host names of both ends of a link.
type Link = (String, String);

/// Kinds of fault.
#[derive(Clone, Debug)]
enum Fault {
    /// Blocks the link. Connection attempts fail at once.
    Partition(Link),
    /// Drops everything from the second host to the first.
    DropToFirst(Link),
    /// Drops everything from the first host to the second.
    DropToSecond(Link),
    /// Delays all traffic without any error until the fault ends.
    Hold(Link),
    /// Drops some messages, which stalls their connections.
    Loss(Link),
    /// Delays messages by up to this duration.
    Slow(Link, Duration),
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

impl Fault {
    /// Returns whether it affects the log, or only links between members. Members on a journal have neither.
    fn needs_raft(&self) -> bool {
        matches!(
            self,
            Fault::BadLog(_) | Fault::Split(_) | Fault::DropOutgoing(_) | Fault::DropIncoming(_)
        )
    }

    /// Returns whether it stops the member on one of these hosts.
    fn stops(&self, hosts: &Range<usize>) -> bool {
        match self {
            Fault::Kill(m) | Fault::End(m) | Fault::BadLog(m) | Fault::BadStore(m) => {
                hosts.contains(m)
            }
            Fault::KillAll => !hosts.is_empty(),
            _ => false,
        }
    }
}

/// Maximum latency of a healthy link.
const LATENCY: Duration = Duration::from_millis(20);

/// Probability of losing a message on a lossy link.
const LOSS: f64 = 0.01;

/// Generates, applies and ends faults.
pub(crate) struct Faults {
    random: Random,
    next_at: Duration,
    /// Current faults with their start and end.
    open: Vec<(Duration, Fault, Duration)>,
    clients: usize,
    members: usize,
    /// Factor for the time between faults. Some states are reached only in runs with few faults.
    interval_factor: u64,
}

impl Faults {
    pub(crate) fn new(
        mut random: Random,
        clients: usize,
        members: usize,
        start_time: Duration,
    ) -> Faults {
        let interval_factor = random.between(1, 4);
        let next_at = start_time + random.millis(0, 4_000);
        Faults {
            random,
            next_at,
            open: Vec::new(),
            clients,
            members,
            interval_factor,
        }
    }

    /// Starts and ends the faults that are due.
    pub(crate) fn step(&mut self, sim: &mut Sim<'_>, world: &World, disruptions: &mut Disruptions) {
        let now = sim.elapsed();
        let spared = world.lock().spared.clone();
        let is_due =
            |(until, fault, _): &(Duration, Fault, Duration)| *until <= now || fault.stops(&spared);
        let (due, open) = std::mem::take(&mut self.open).into_iter().partition(is_due);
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
            *match &fault {
                Fault::Partition(_) | Fault::DropToFirst(_) | Fault::DropToSecond(_) => {
                    &mut state.reached.partitions
                }
                Fault::Hold(_) => &mut state.reached.holds,
                Fault::Loss(_) => &mut state.reached.losses,
                Fault::Kill(_) | Fault::KillAll => &mut state.reached.kills,
                Fault::End(_) => &mut state.reached.ends,
                Fault::BadLog(_) | Fault::BadStore(_) => &mut state.reached.disk_failures,
                Fault::Clock(_) => &mut state.reached.clock_jumps,
                Fault::Slow(..) => &mut state.reached.slow_links,
                Fault::Split(_) => &mut state.reached.splits,
                Fault::DropOutgoing(_) | Fault::DropIncoming(_) => {
                    &mut state.reached.asymmetric_splits
                }
            } += 1;
            if let Some((client, member)) = self.silent_disconnect(&fault) {
                state.dead_links.push((client, member, now));
            }
        }
        self.begin(sim, world, &fault);
        self.open.push((now + time, fault, now));
    }

    /// Ends all faults.
    pub(crate) fn end_all(
        &mut self,
        sim: &mut Sim<'_>,
        world: &World,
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

    /// Returns the client and member that are disconnected without either of them being notified.
    fn silent_disconnect(&self, fault: &Fault) -> Option<(usize, usize)> {
        match fault {
            Fault::Partition(link)
            | Fault::DropToFirst(link)
            | Fault::DropToSecond(link)
            | Fault::Hold(link) => {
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
    fn link(&mut self, world: &World) -> Link {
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
    fn leader_or(&mut self, world: &World, other: usize) -> usize {
        let leader = world.lock().leader();
        if self.random.one_in(4) {
            other
        } else {
            leader.unwrap_or(other)
        }
    }

    fn draw(&mut self, world: &World) -> (Fault, Duration) {
        let link = self.link(world);
        let member = self.member();
        let kind = self.random.below(26);
        if kind >= 22 {
            let member = self.leader_or(world, member);
            return (
                if kind < 24 {
                    Fault::End(member)
                } else {
                    Fault::Clock(member)
                },
                self.random.millis(500, 4_000),
            );
        }
        let random = &mut self.random;
        match kind {
            0..=1 => (Fault::Partition(link), random.millis(50, 8_000)),
            2 => (Fault::DropToFirst(link), random.millis(50, 20_000)),
            3 => (Fault::DropToSecond(link), random.millis(50, 20_000)),
            4..=5 => (Fault::Hold(link), random.millis(1_000, 30_000)),
            6 => (Fault::Loss(link), random.millis(500, 8_000)),
            7..=11 => (Fault::Kill(member), random.millis(50, 5_000)),
            12 => (Fault::KillAll, random.millis(50, 3_000)),
            13..=14 => {
                let some = random.below(1 << self.members);
                let some = (0..self.members)
                    .filter(|number| some >> number & 1 == 1)
                    .collect();
                (Fault::Split(some), random.millis(500, 8_000))
            }
            15 => (Fault::DropOutgoing(member), random.millis(500, 6_000)),
            20 => (Fault::BadLog(member), random.millis(500, 5_000)),
            21 => (Fault::BadStore(member), random.millis(500, 5_000)),
            16 => (Fault::DropIncoming(member), random.millis(500, 6_000)),
            _ => (
                Fault::Slow(link, random.millis(50, 1_500)),
                random.millis(1_000, 10_000),
            ),
        }
    }

    /// Returns the links between these members and all others.
    fn around(&self, some: &[usize]) -> Vec<Link> {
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

    fn begin(&self, sim: &mut Sim<'_>, world: &World, fault: &Fault) {
        match fault.clone() {
            Fault::Partition((a, b)) => sim.partition(a, b),
            Fault::DropToFirst((a, b)) => sim.partition_oneway(b, a),
            Fault::DropToSecond((a, b)) => sim.partition_oneway(a, b),
            Fault::Hold((a, b)) => sim.hold(a, b),
            Fault::Loss((a, b)) => sim.set_link_fail_rate(a, b, LOSS),
            Fault::Slow((a, b), most) => sim.set_link_max_message_latency(a, b, most),
            Fault::Clock(m) => jump(sim, world, m),
            Fault::Kill(m) => kill(sim, world, m),
            Fault::End(m) => on_host(world, m, |host| host.end.notify_one()),
            Fault::KillAll => (0..self.members).for_each(|m| kill(sim, world, m)),
            Fault::BadLog(m) => on_host(world, m, |host| {
                host.has_failing_disk = true;
                if m % 2 == 0 {
                    host.disks.log.fail_sync(0, io::ErrorKind::Other);
                } else {
                    host.disks.log.fail_write(0, io::ErrorKind::Other);
                }
            }),
            Fault::BadStore(m) => on_host(world, m, |host| {
                host.has_failing_disk = true;
                host.disks.engine().fail_next_write(memory::Fault::Io);
            }),
            Fault::Split(some) => self
                .around(&some)
                .into_iter()
                .for_each(|(a, b)| sim.partition(a, b)),
            Fault::DropOutgoing(m) => self
                .around(&[m])
                .into_iter()
                .for_each(|(a, b)| sim.partition_oneway(a, b)),
            Fault::DropIncoming(m) => self
                .around(&[m])
                .into_iter()
                .for_each(|(a, b)| sim.partition_oneway(b, a)),
        }
    }

    fn end_fault(&self, sim: &mut Sim<'_>, world: &World, fault: &Fault) {
        match fault.clone() {
            Fault::Partition((a, b)) | Fault::DropToFirst((a, b)) | Fault::DropToSecond((a, b)) => {
                sim.repair(a, b)
            }
            Fault::Hold((a, b)) => sim.release(a, b),
            Fault::Loss(link) | Fault::Slow(link, _) => repair_link(sim, &link),
            Fault::Clock(m) => jump(sim, world, m),
            Fault::Kill(m) => start(sim, m),
            Fault::End(m) => {
                kill(sim, world, m);
                start(sim, m);
            }
            Fault::KillAll => (0..self.members).for_each(|m| start(sim, m)),
            // The member needs a restart to recover.
            Fault::BadLog(m) | Fault::BadStore(m) => {
                kill(sim, world, m);
                on_host(world, m, |host| {
                    host.has_failing_disk = false;
                    host.disks.log.clear_faults();
                    // A disk failure that was not triggered yet is cancelled.
                    let engine = MemoryEngine::open(&host.disks.engine());
                    drop(
                        engine.and_then(|engine| {
                            engine.write(Batch::default(), Durability::Buffered)
                        }),
                    );
                });
                start(sim, m);
            }
            Fault::Split(some) => self
                .around(&some)
                .iter()
                .for_each(|link| repair_link(sim, link)),
            Fault::DropOutgoing(m) | Fault::DropIncoming(m) => self
                .around(&[m])
                .iter()
                .for_each(|link| repair_link(sim, link)),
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

fn jump(sim: &Sim<'_>, world: &World, member: usize) {
    let mut state = world.lock();
    let error = state.set_clock(member, &mut chance(sim, member));
    state.trace_event(
        sim.elapsed(),
        format_args!("the clock of m{member} is off by {error} ms"),
    );
}

fn repair_link(sim: &mut Sim<'_>, (a, b): &Link) {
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
pub(crate) fn kill(sim: &mut Sim<'_>, world: &World, member: usize) {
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

pub(crate) fn crash(sim: &mut Sim<'_>, world: &World, member: usize, crash: Crash) {
    if !sim.is_host_running(member::name(member)) {
        return;
    }
    sim.crash(member::name(member));
    let mut random = chance(sim, member).fork();
    on_host(world, member, |host| {
        host.is_serving = false;
        if crash == Crash::Power {
            host.has_lost_power = true;
            host.disks.crash(&mut || random.next());
        }
    });
}

fn chance(sim: &Sim<'_>, member: usize) -> Random {
    Random::new(sim.elapsed().as_millis() as u64 ^ (member as u64) << 32)
}

fn on_host(world: &World, number: usize, change: impl FnOnce(&mut Host)) {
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
