//! A simulated run, which its seed determines completely.

use std::time::Duration;

use stentor_checks::random::Random;
use stentor_harness::database::Lie;
use turmoil::Sim;

use crate::check::{self, Disruptions, check};
use crate::clock::Simulated;
use crate::database::{DatabaseFaults, SharedDatabase};
use crate::ending;
use crate::faults::{self, FaultInjector, client_name, network};
use crate::incidents::{Incidents, Theme};
use crate::liveness::{Liveness, Stage};
use crate::reached::Reached;
use crate::rivals::RivalChecker;
use crate::watcher::WatchRecord;
use crate::world::{HostRole, RunSettings, SimulatedWorld};
use crate::{member, operator, relay, rollbacks, watcher};

const WATCHES: usize = 3;

/// One in so many runs of a cluster has [rollbacks].
const ROLLBACK_SHARE: u64 = 5;

/// One in so many runs of a cluster begins with a single member, and grows.
const GROWTH_SHARE: u64 = 7;

/// What is simulated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// A cluster that replicates by Raft.
    Cluster,
    /// Such a cluster with [rollbacks] in every run.
    Rollbacks,
    /// Such a cluster behind two levels of relays.
    Relays,
    /// Members that share a database. If it lies, runs should fail.
    Journal(Option<Lie>),
}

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

/// Members on a journal don't use the network between each other, and their calls to the database take no steps.
const JOURNAL: Scale = Scale {
    clients: 2,
    programs: 4,
    tick: Duration::from_millis(20),
    fault_period: Duration::from_secs(22),
    start_time: Duration::from_secs(1),
    writes_after_faults: Duration::from_secs(3),
};

/// No incident begins this long before the faults end, so that most are followed by writes.
const INCIDENT_TIME: Duration = Duration::from_secs(6);

/// Sizes of archives. Each run has one of them. The small one overflows with a few large values.
const ARCHIVE_BYTES: [Option<u64>; 5] = [None, None, None, Some(1 << 20), Some(1 << 30)];

/// Maximum errors of wall clocks, in milliseconds. Each run has one of them.
const CLOCK_ERRORS_MS: [u64; 4] = [0, 2_000, 3_600_000, 86_400_000];

/// Maximum time for all watches to catch up. Detecting a half-open connection takes 15 s, and recovering a stream that
/// stalls on a working connection about 50 s.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(90);

/// Result of a run.
pub(crate) struct SimulationOutcome {
    pub(crate) trace: Vec<String>,
    pub(crate) reached: Reached,
    pub(crate) wrong: Vec<String>,
}

pub(crate) fn run(seed: u64, mode: Mode) -> SimulationOutcome {
    let _clock = Simulated::begin();
    let before = stentor_conventions::invariants::violations();
    let mut outcome = if mode == Mode::Rollbacks
        || (mode == Mode::Cluster && seed % ROLLBACK_SHARE == ROLLBACK_SHARE - 1)
    {
        rollbacks::run(seed)
    } else {
        let mut run = SimulationRun::new(seed, mode);
        let ended = run.go();
        run.finish(ended)
    };
    if stentor_conventions::invariants::violations() > before {
        outcome
            .wrong
            .push("an internal invariant was violated: see the log".to_owned());
    }
    outcome
}

/// Restarts the hosts that need it, and lets one tick pass.
pub(crate) fn step(sim: &mut Sim<'_>, world: &SimulatedWorld) -> Result<(), String> {
    let due: Vec<_> = world
        .lock()
        .hosts
        .iter_mut()
        .map(|host| std::mem::take(&mut host.needs_restart))
        .collect();
    for (number, _) in due
        .into_iter()
        .enumerate()
        .filter(|(_, needs_restart)| *needs_restart)
    {
        if sim.is_host_running(member::name(number)) {
            faults::kill(sim, world, number);
            faults::start(sim, number);
        }
    }

    // Turn a panic into an error, so that the seed and the trace of this run are printed.
    let stepped = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| sim.step()))
        .map_err(|_| "a host or the network has panicked: see the message above")?;
    Simulated::set(sim.elapsed());
    stepped
        .map(drop)
        .map_err(|error| format!("a host failed: {error}"))
}

struct SimulationRun {
    sim: Sim<'static>,
    world: SimulatedWorld,
    faults: FaultInjector,
    database_faults: DatabaseFaults,
    incidents: Incidents,
    rivals: RivalChecker,
    /// `None` if the database lies, since such runs are meant to fail in another way.
    liveness: Option<Liveness>,
    hosts: usize,
    scale: Scale,
    disruptions: Disruptions,
}

impl SimulationRun {
    fn new(seed: u64, mode: Mode) -> SimulationRun {
        let mut random = Random::new(seed);
        let is_cluster = mode == Mode::Cluster;
        let with_relays = mode == Mode::Relays;
        let scale = match mode {
            Mode::Cluster | Mode::Rollbacks => CLUSTER,
            Mode::Relays => RELAYS,
            Mode::Journal(_) => JOURNAL,
        };
        let mut sim = network(random.next(), scale.tick);

        let grows = is_cluster && seed.is_multiple_of(GROWTH_SHARE);
        let theme = match random.below(8) {
            _ if grows => Theme::Damage,
            0..=1 => Theme::None,
            2..=3 => Theme::Recovery,
            _ => Theme::Damage,
        };
        let members = match mode {
            Mode::Cluster if grows => 1,
            Mode::Cluster if random.one_in(5) => 5,
            Mode::Journal(_) if random.one_in(2) => random.between(1, 4) as usize,
            _ => 3,
        };
        let changes_members = is_cluster && !grows && random.one_in(2);
        let relays = if with_relays {
            relay::draw(members, &mut random)
        } else {
            Vec::new()
        };
        let hosts = if changes_members || grows {
            members + 2
        } else {
            members + relays.len()
        };

        let world = SimulatedWorld::new(
            hosts,
            SimulationRun::draw_settings(seed, mode, members, &mut random),
        );
        world.lock().regrows = grows;
        if let Mode::Journal(lie) = mode {
            world.lock().database = Some(SharedDatabase::new(hosts, lie, &mut random));
        }
        for (host, relay) in world.lock().hosts.iter_mut().skip(members).zip(relays) {
            host.role = HostRole::Relay(relay);
        }

        for number in 0..hosts {
            member::add(&mut sim, &world, number, random.fork());
        }
        for number in 0..scale.clients {
            let watched = match number {
                _ if !with_relays => 0..hosts,
                0 => members..hosts,
                _ => members + relay::PER_LEVEL..hosts,
            };
            sim.client(
                client_name(number),
                watcher::run(
                    world.clone(),
                    number,
                    scale.programs,
                    WATCHES,
                    watched,
                    random.fork(),
                ),
            );
        }
        if !with_relays {
            sim.client(
                operator::NAME,
                operator::run(world.clone(), hosts, changes_members, random.fork()),
            );
        }
        world.lock().trace_event(
            Duration::ZERO,
            format_args!("{members} members on {hosts} hosts, {theme:?}"),
        );

        let faults = FaultInjector::new(random.fork(), scale.clients, hosts, scale.start_time);
        let mut disruptions = Disruptions::default();
        // Relays refuse connections until they have their first copy.
        if with_relays {
            disruptions.faults.push((Duration::ZERO, Duration::ZERO));
        }
        let incidents = Incidents::new(
            random.fork(),
            theme,
            hosts,
            scale.start_time,
            scale.fault_period - INCIDENT_TIME,
        );
        let database_faults = DatabaseFaults::new(random.fork());
        let liveness = (!matches!(mode, Mode::Journal(Some(_))))
            .then(|| Liveness::new(random.fork(), scale.start_time, scale.fault_period));

        SimulationRun {
            sim,
            world,
            faults,
            database_faults,
            incidents,
            rivals: RivalChecker::default(),
            liveness,
            hosts,
            scale,
            disruptions,
        }
    }

    /// Draws the settings that all members of a run share.
    fn draw_settings(seed: u64, mode: Mode, members: usize, random: &mut Random) -> RunSettings {
        let is_cluster = mode == Mode::Cluster;
        let with_relays = mode == Mode::Relays;
        let keeps_short_log = !with_relays && !random.one_in(3);

        RunSettings {
            members,
            snapshot_count: if keeps_short_log {
                random.between(5, 40)
            } else {
                10_000
            },
            catch_up_entries: if keeps_short_log {
                random.between(1, 40)
            } else {
                5_000
            },
            strict: !random.one_in(3),
            has_tight_compaction: seed.is_multiple_of(2),
            has_floods: (seed / 2).is_multiple_of(2),
            archive_bytes: ARCHIVE_BYTES[seed as usize % ARCHIVE_BYTES.len()],
            token: 0,
            uses_auto: is_cluster && random.one_in(2),
            max_clock_error_ms: random.pick(&CLOCK_ERRORS_MS).copied().unwrap_or_default(),
            checks_corruption: !with_relays && random.one_in(2),
            election_timeout_ms: if matches!(mode, Mode::Journal(_)) && random.one_in(2) {
                400
            } else {
                1_000
            },
        }
    }

    /// Executes the run.
    ///
    /// # Errors
    /// A host failed, or a final condition is violated.
    fn go(&mut self) -> Result<(), String> {
        while self.sim.elapsed() < self.end_of_faults() {
            self.faults
                .step(&mut self.sim, &self.world, &mut self.disruptions);
            self.step()?;
            self.check_liveness()?;
        }

        self.faults
            .end_all(&mut self.sim, &self.world, &mut self.disruptions);
        self.database_faults.end_all();
        let writes_end = self.sim.elapsed() + self.scale.writes_after_faults;
        while self.sim.elapsed() < writes_end {
            self.step()?;
        }

        {
            let mut state = self.world.lock();
            state.quiet = true;
            state.closing = true;
        }
        let until = self.sim.elapsed() + CATCH_UP_TIMEOUT;
        while self.sim.elapsed() < until {
            for _ in 0..20 {
                self.step()?;
            }
            if self.unfinished().is_empty() {
                return Ok(());
            }
        }

        Err(format!(
            "not finished in time: {}",
            self.unfinished().join(", ")
        ))
    }

    /// Runs a phase for liveness, if one is due. Its time doesn't count towards the period of faults.
    fn check_liveness(&mut self) -> Result<(), String> {
        let receiver = self.world.lock().new_receiver.take();
        let Some(liveness) = &mut self.liveness else {
            return Ok(());
        };
        if self.incidents.needs_operator() {
            return Ok(());
        }

        let begun = self.sim.elapsed();
        let stage = Stage {
            sim: &mut self.sim,
            world: &self.world,
            faults: &mut self.faults,
            database_faults: &mut self.database_faults,
            disruptions: &mut self.disruptions,
        };
        liveness.step(stage, receiver)?;
        self.world.lock().new_receiver = None;

        let took = self.sim.elapsed() - begun;
        self.scale.fault_period += took;
        self.incidents.extend(took);
        Ok(())
    }

    /// Returns when the faults end. That starts all hosts, so it is postponed while an incident needs
    /// some of them to stay as they are.
    fn end_of_faults(&self) -> Duration {
        if self.world.lock().spared.is_empty() {
            self.scale.fault_period
        } else {
            self.scale.fault_period + CATCH_UP_TIMEOUT
        }
    }

    fn step(&mut self) -> Result<(), String> {
        let stepped = self
            .incidents
            .step(&mut self.sim, &self.world, &mut self.disruptions);
        stepped.map_err(|error| format!("the operator failed: {error}"))?;
        {
            let mut state = self.world.lock();
            if state.database.is_some() && !state.wrong.is_empty() {
                // After a false report of a loss, members would be restarted in vain until the end.
                return Err("the run was ended at this point".to_owned());
            }
            self.rivals
                .check(&state, self.faults.has_faults(), self.sim.elapsed())?;
            self.database_faults
                .step(self.sim.elapsed(), &mut state, &mut self.disruptions);
        }
        step(&mut self.sim, &self.world)
    }

    /// Lists what has not settled yet.
    fn unfinished(&self) -> Vec<String> {
        if let Some(incident) = self.incidents.unfinished() {
            return vec![incident];
        }
        let state = self.world.lock();
        let mut unfinished = ending::unconverged(&state);
        unfinished.extend(relay::unconverged(&state));
        unfinished.extend(ending::unreturned(&state));
        for record in state.records.iter().filter(|record| record.end.is_none()) {
            let must = match check::start(record) {
                None => "was not confirmed".to_owned(),
                // The members that a fork has left may skip above it, and a program may pick its start from their log.
                Some(_) if waits_for_future(record, state.log().revision) => continue,
                Some(start) if state.lineages.of(start).base != state.in_use => {
                    "is still in another lineage".to_owned()
                }
                Some(start) => match record.options.selection.due(state.log(), start).count() {
                    due if due == record.events() => continue,
                    due => format!("has {} of {due} events", record.events()),
                },
            };
            unfinished.push(format!("{} {must}", record.name));
        }
        unfinished
    }

    fn finish(self, ended: Result<(), String>) -> SimulationOutcome {
        let mut state = self.world.lock();
        let state = &mut *state;
        let mut wrong = std::mem::take(&mut state.wrong);
        let has_settled = ended.is_ok();
        wrong.extend(ended.err());

        for record in &state.records {
            state.reached.count(record);
            if let Err(error) = check(record, &state.lineages, &self.disruptions) {
                wrong.push(format!("{} ({:?}): {error}", record.name, record.options));
            }
        }
        for (number, agent) in state.agents.iter().enumerate() {
            if let Err(error) = agent.check(&state.lineages) {
                wrong.push(format!("agent {number}: {error}"));
            }
        }

        if has_settled {
            wrong.extend(ending::differences(state));
        }
        wrong.extend(ending::alarms(state));
        for host in 0..self.hosts {
            state.count_metrics(host, None);
        }
        wrong.append(&mut state.wrong);
        let checked = state.history.check_lineages(state.lineages.logs());
        wrong.extend(checked.wrong);

        state.reached.expiries += checked.expiries;
        state.reached.count_clients(&state.client_counters);
        state.reached.terms += ending::terms(state);
        if let Some(database) = &state.database {
            let is_trimmed = database
                .service
                .with_tables(|all| !all.rows.contains_key(&1));
            state.reached.journal_trimmed += u64::from(is_trimmed);
        }

        SimulationOutcome {
            trace: std::mem::take(&mut state.trace),
            reached: state.reached,
            wrong,
        }
    }
}

/// Returns whether a watcher has asked for a start after this revision, and has received nothing.
fn waits_for_future(record: &WatchRecord, revision: i64) -> bool {
    let first = record.options.start.first();
    first.is_some_and(|first| first > revision) && record.items.is_empty()
}
