//! A simulated run, which its seed determines completely.

use std::time::Duration;

use stentor_checks::random::Random;
use stentor_client::ErrorKind;
use turmoil::Sim;

use crate::check::{Disruptions, check, events_due};
use crate::clock::Simulated;
use crate::ending;
use crate::faults::{self, Faults, client_name, network};
use crate::reached::Reached;
use crate::restore::{Restore, Saved};
use crate::world::{Role, Settings, World};
use crate::{member, operator, relay, watcher};

const WATCHES: usize = 3;

/// Parameters that determine the cost of a run.
#[derive(Clone, Copy)]
struct Scale {
    clients: usize,
    /// Number of reading and writing programs per client.
    programs: usize,
    /// Simulated time of a step.
    tick: Duration,
    /// Faults start before this time.
    fault_period: Duration,
    /// Time for all hosts to start, before the first fault.
    start_time: Duration,
    /// Writes continue this long after the last fault.
    writes_after_faults: Duration,
}

const CLUSTER: Scale = Scale {
    clients: 3,
    programs: 3,
    tick: Duration::from_millis(5),
    fault_period: Duration::from_secs(30),
    start_time: Duration::from_secs(2),
    writes_after_faults: Duration::from_secs(5),
};

/// Runs with relays have more hosts, and each call passes several of them.
const RELAYS: Scale = Scale {
    clients: 2,
    programs: 2,
    tick: Duration::from_millis(20),
    fault_period: Duration::from_secs(20),
    start_time: Duration::from_secs(4),
    writes_after_faults: Duration::from_secs(2),
};

/// Pause before a restore, in which all requests are answered or time out.
const DRAIN_TIME: Duration = Duration::from_secs(12);

/// Maximum time for all watches to catch up. Detecting a half-open connection takes 15 s, and recovering a stream that
/// stalls on a working connection about 50 s.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(90);

/// Result of a run.
pub(crate) struct Outcome {
    pub(crate) trace: Vec<String>,
    pub(crate) reached: Reached,
    pub(crate) wrong: Vec<String>,
}

pub(crate) fn run(seed: u64, with_relays: bool) -> Outcome {
    let _clock = Simulated::begin();
    let before = stentor_invariants::violations();
    let mut run = Run::new(seed, with_relays);
    let ended = run.go();
    let mut outcome = run.finish(ended);
    if stentor_invariants::violations() > before {
        outcome.wrong.push("an internal invariant was violated: see the log".to_owned());
    }
    outcome
}

struct Run {
    sim: Sim<'static>,
    world: World,
    random: Random,
    faults: Faults,
    hosts: usize,
    /// Number of hosts that can run members. Relays come after them.
    member_hosts: usize,
    scale: Scale,
    disruptions: Disruptions,
    restore: Option<Restore>,
    saved: Option<Saved>,
    /// Positions of the watches at the restore.
    positions: Option<Vec<Option<i64>>>,
}

impl Run {
    fn new(seed: u64, with_relays: bool) -> Run {
        let mut random = Random::new(seed);
        let scale = if with_relays { RELAYS } else { CLUSTER };
        let mut sim = network(random.next(), scale.tick);
        let restore = match random.below(16) {
            0 => Some(Restore::Elsewhere),
            1 => Some(Restore::SameCluster),
            _ => None,
        };
        let members = if !with_relays && random.one_in(5) { 5 } else { 3 };
        let changes_members = !with_relays && restore.is_none() && random.one_in(2);
        let relays = if with_relays { relay::draw(members, &mut random) } else { Vec::new() };
        let hosts = if changes_members { members + 2 } else { members + relays.len() };
        let keeps_short_log = !with_relays && !random.one_in(3);
        let world = World::new(
            hosts,
            Settings {
                members,
                snapshot_count: if keeps_short_log { random.between(5, 40) } else { 10_000 },
                catch_up_entries: if keeps_short_log { random.between(1, 40) } else { 5_000 },
                strict: !random.one_in(3),
                token: 0,
                with_leases: restore.is_none(),
                checks_corruption: !with_relays && random.one_in(2),
            },
        );
        for (host, relay) in world.lock().hosts.iter_mut().skip(members).zip(relays) {
            host.role = Role::Relay(relay);
        }
        for number in 0..hosts {
            let world = world.clone();
            let lives = std::cell::RefCell::new(random.fork());
            sim.host(member::name(number), move || member::run(world.clone(), number, lives.borrow_mut().fork()));
        }
        for number in 0..scale.clients {
            let watched = match number {
                _ if !with_relays => 0..hosts,
                0 => members..hosts,
                _ => members + relay::PER_LEVEL..hosts,
            };
            sim.client(
                client_name(number),
                watcher::run(world.clone(), number, scale.programs, WATCHES, watched, random.fork()),
            );
        }
        if !with_relays {
            sim.client(operator::NAME, operator::run(world.clone(), hosts, changes_members, random.fork()));
        }
        world.lock().trace_event(Duration::ZERO, format_args!("{members} members on {hosts} hosts, {restore:?}"));
        let faults = Faults::new(random.fork(), scale.clients, hosts, scale.start_time);
        let mut disruptions = Disruptions::default();
        // Relays refuse connections until they have their first copy.
        disruptions.faults.extend(with_relays.then_some((Duration::ZERO, Duration::ZERO)));
        let member_hosts = if with_relays { members } else { hosts };
        Run {
            sim,
            world,
            faults,
            random,
            hosts,
            member_hosts,
            scale,
            disruptions,
            restore,
            saved: None,
            positions: None,
        }
    }

    /// Executes the run.
    ///
    /// # Errors
    /// A host failed, or a final condition is violated.
    fn go(&mut self) -> Result<(), String> {
        let save_at = self.random.millis(3_000, self.scale.fault_period.as_millis() as u64);
        while self.sim.elapsed() < self.scale.fault_period {
            self.faults.step(&mut self.sim, &self.world, &mut self.disruptions);
            self.step()?;
            self.save(save_at)?;
        }
        self.faults.end_all(&mut self.sim, &self.world, &mut self.disruptions);
        self.world.lock().quiet = self.restore.is_some();
        let writes_end =
            self.sim.elapsed() + if self.restore.is_some() { DRAIN_TIME } else { self.scale.writes_after_faults };
        while self.sim.elapsed() < writes_end {
            self.step()?;
            self.save(save_at)?;
        }
        {
            let mut state = self.world.lock();
            (state.quiet, state.closing) = (true, true);
        }
        self.restore_members()?;
        let until = self.sim.elapsed() + CATCH_UP_TIMEOUT;
        while self.sim.elapsed() < until {
            for _ in 0..20 {
                self.step()?;
            }
            if self.unfinished().is_empty() {
                return Ok(());
            }
        }
        Err(format!("not finished in time: {}", self.unfinished().join(", ")))
    }

    fn step(&mut self) -> Result<(), String> {
        let due: Vec<_> = {
            let mut state = self.world.lock();
            state.hosts.iter_mut().map(|host| std::mem::take(&mut host.needs_restart)).collect()
        };
        for (number, _) in due.into_iter().enumerate().filter(|(_, needs_restart)| *needs_restart) {
            if self.sim.is_host_running(member::name(number)) {
                faults::kill(&mut self.sim, &self.world, number);
                faults::start(&mut self.sim, number);
            }
        }
        let stepped = self.sim.step();
        Simulated::set(self.sim.elapsed());
        stepped.map(drop).map_err(|error| format!("a host failed: {error}"))
    }

    /// Takes a snapshot from any running member.
    fn save(&mut self, at: Duration) -> Result<(), String> {
        if self.restore.is_none() || self.saved.is_some() || self.sim.elapsed() < at {
            return Ok(());
        }
        let from = self.random.below(self.member_hosts as u64) as usize;
        let node = self.world.lock().hosts.get(from).and_then(|host| host.node.upgrade());
        if let Some(node) = node {
            self.saved = Some(Saved::take(node.store())?);
        }
        Ok(())
    }

    /// Restarts all members from the snapshot.
    fn restore_members(&mut self) -> Result<(), String> {
        let (Some(restore), Some(saved)) = (self.restore, &self.saved) else { return Ok(()) };
        (0..self.member_hosts).for_each(|m| faults::kill(&mut self.sim, &self.world, m));
        let now = self.sim.elapsed();
        {
            let mut state = self.world.lock();
            saved.restore_members(&mut state, restore)?;
            self.positions = Some(state.records.iter().map(|record| record.position).collect());
            state.trace_event(now, format_args!("restored ({restore:?}) at revision {}", saved.revision));
            state.reached.restores += 1;
        }
        self.disruptions.restored_at = Some(now);
        self.disruptions.faults.push((now, now + CATCH_UP_TIMEOUT));
        self.step()?;
        (0..self.hosts).for_each(|m| faults::start(&mut self.sim, m));
        Ok(())
    }

    /// Lists watches that have not caught up.
    fn unfinished(&self) -> Vec<String> {
        let state = self.world.lock();
        let mut unfinished = ending::unconverged(&state);
        unfinished.extend(relay::unconverged(&state));
        for (at, record) in state.records.iter().enumerate().filter(|(_, record)| record.end.is_none()) {
            let Some(due) = events_due(record, &state.log) else {
                unfinished.push(format!("{} was not confirmed", record.name));
                continue;
            };
            let position = self.positions.as_ref().map(|positions| positions.get(at).copied().flatten());
            let kept = self.saved.as_ref().map_or(0, |saved| saved.revision);
            let must = match (self.restore, position) {
                (Some(Restore::Elsewhere), Some(None)) => continue,
                (Some(Restore::SameCluster), Some(position)) if position.is_none_or(|position| position <= kept) => {
                    continue;
                }
                (Some(_), Some(_)) => "has not noticed that the store was restored".to_owned(),
                _ if record.events() == due => continue,
                _ => format!("has {} of {due} events", record.events()),
            };
            unfinished.push(format!("{} {must}", record.name));
        }
        unfinished
    }

    fn finish(self, ended: Result<(), String>) -> Outcome {
        let mut state = self.world.lock();
        let state = &mut *state;
        let mut wrong: Vec<_> = ended.err().into_iter().collect();
        wrong.append(&mut state.wrong);
        for record in &state.records {
            state.reached.count(record);
            if let Err(error) = check(record, &state.log, &self.disruptions) {
                wrong.push(format!("{} ({:?}): {error}", record.name, record.options));
            }
            let resets =
                matches!(&record.end, Some((crate::watcher::End::Error { kind: ErrorKind::HistoryReset, .. }, _)));
            if resets && self.positions.is_none() {
                wrong.push(format!("{}: reports a restored store, but there was no restore", record.name));
            }
        }
        if self.positions.is_none() {
            wrong.extend(ending::differences(state));
        }
        wrong.extend(ending::alarms(state));
        (0..self.hosts).for_each(|host| state.count_metrics(host, None));
        wrong.append(&mut state.wrong);
        let checked = state.history.check(&state.log);
        wrong.extend(checked.wrong);
        state.reached.expiries += checked.expiries;
        state.reached.count_clients(&state.client_counters);
        state.reached.terms += ending::terms(state);
        Outcome { trace: std::mem::take(&mut state.trace), reached: state.reached, wrong }
    }
}
