//! Incidents: damaged disks, and an operator who restores, forces and promotes, often at the worst moment.
//!
//! An incident is a list of steps. It begins when the cluster has recovered from the previous one, and harms only a
//! minority, since nothing can be promised otherwise. The [faults] continue meanwhile. Runs on a [journal] have other
//! incidents.

mod journal;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use stentor_checks::lineages::Origin;
use stentor_checks::random::Random;
use stentor_harness::in_process::Disks;
use stentor_proto::storagepb::{MemberRecord, Restore};
use stentor_raft::log::{self, Log, LogPosition};
use turmoil::Sim;

use self::journal::{LossStep, RecoveryPoint};
use crate::check::Disruptions;
use crate::faults::{self, Crash};
use crate::harm::{self, CopiedFiles, Harm};
use crate::member;
use crate::restore::Backup;
use crate::world::{HostRole, SimulatedWorld, WorldState};

/// Interval at which a step that waits checks its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time between two backups.
const BACKUP_INTERVAL: Duration = Duration::from_secs(1);

/// The incidents that a run has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Theme {
    None,
    Damage,
    /// Damage, and whatever begins a lineage.
    Recovery,
}

#[derive(Clone, Debug)]
enum IncidentStep {
    Pause(Duration),
    /// Waits for the next write, at most until this time.
    AwaitWrite(Duration),
    Kill(usize),
    /// Kills the process, so that its disks keep everything.
    Terminate(usize),
    Start(usize),
    /// Keeps a copy of the host's directory.
    Copy(usize),
    /// Kills the member if the harm needs that, and damages its disks.
    Harm(usize, Harm),
    /// Puts back the copy of a whole directory, once the other members have everything that this one has promised.
    RollBack(usize),
    /// Chooses the backup for [`IncidentStep::Restore`], and announces a lineage.
    ChooseBackup,
    Restore(usize),
    /// Sets `--force-new-cluster` for the next start, and announces a lineage.
    Force(usize),
    AwaitLineage,
    /// Stops a member for good, and removes its directory.
    Retire(usize),
    /// Declares that clients can reach only the newest lineage from now on.
    Adopt,
    /// Restarts a member that has not read its damaged record yet, since its next scrub is hours away.
    Scrub(usize),
    /// Waits until a member serves clients with intact disks.
    AwaitHealth(usize),
    /// Keeps faults from stopping or starting these hosts, instead of those that were spared before.
    Spare(Range<usize>),
    Loss(LossStep),
}

/// Plans and executes incidents.
pub(crate) struct Incidents {
    random: Random,
    theme: Theme,
    /// No incident begins after this time.
    until: Duration,
    steps: VecDeque<IncidentStep>,
    /// The hosts of the voters when the last incident was planned. On a journal, all hosts.
    voters: Vec<usize>,
    next_at: Duration,
    /// Start of the current incident.
    begun: Option<Duration>,
    /// True while the current incident needs an operator, because it begins a lineage or the database loses rows.
    needs_operator: bool,
    backups: Vec<Backup>,
    backup_at: Duration,
    /// The chosen backup, and whether its restores name the members.
    chosen: Option<(Backup, bool)>,
    /// Older copies of directories, by host.
    copies: Vec<Disks>,
    /// The end of the log that a rollback waits for, and the number of starts of its member.
    promised: Option<(LogPosition, u64)>,
    /// The revision at which [`IncidentStep::AwaitWrite`] has begun.
    last_write: Option<i64>,
    loss: Option<RecoveryPoint>,
}

impl Incidents {
    pub(crate) fn new(
        mut random: Random,
        theme: Theme,
        hosts: usize,
        from: Duration,
        until: Duration,
    ) -> Incidents {
        Incidents {
            next_at: from + random.millis(0, 5_000),
            random,
            theme,
            until,
            steps: VecDeque::new(),
            voters: (0..hosts).collect(),
            begun: None,
            needs_operator: false,
            backups: Vec::new(),
            backup_at: from,
            chosen: None,
            copies: (0..hosts).map(|_| Disks::new()).collect(),
            promised: None,
            last_write: None,
            loss: None,
        }
    }

    /// Describes the step that the current incident waits for.
    pub(crate) fn unfinished(&self) -> Option<String> {
        self.begun
            .map(|_| format!("the incident waits for {:?}", self.steps.front()))
    }

    /// Returns whether the cluster can't recover from the current incident by itself.
    pub(crate) fn needs_operator(&self) -> bool {
        self.needs_operator
    }

    /// Lets incidents begin for this much longer.
    pub(crate) fn extend(&mut self, time: Duration) {
        self.until += time;
    }

    /// Executes the steps that are due.
    ///
    /// # Errors
    /// A backup can't be restored.
    pub(crate) fn step(
        &mut self,
        sim: &mut Sim<'_>,
        world: &SimulatedWorld,
        disruptions: &mut Disruptions,
    ) -> turmoil::Result {
        let now = sim.elapsed();
        if self.begun.is_none() && self.backup_at <= now && world.lock().database.is_none() {
            self.backup_at = now + BACKUP_INTERVAL;
            let state = world.lock();
            let serving = state
                .hosts
                .iter()
                .filter(|host| host.is_serving && host.node.strong_count() > 0);
            if let Some(host) = self.random.pick(&serving.collect::<Vec<_>>()) {
                self.backups.push(Backup::of(&host.disks));
            }
        }

        while self.next_at <= now {
            let Some(step) = self.steps.front().cloned() else {
                self.begin_or_end(now, &mut world.lock(), disruptions);
                continue;
            };

            if !self.execute(&step, sim, world, disruptions)? {
                let wait = match step {
                    IncidentStep::AwaitWrite(_) => Duration::from_millis(1),
                    _ => POLL_INTERVAL,
                };
                self.next_at = now + wait;
            } else if !matches!(self.steps.pop_front(), Some(IncidentStep::Pause(_))) {
                world
                    .lock()
                    .trace_event(now, format_args!("incident: {step:?}"));
            }
        }
        Ok(())
    }

    fn begin_or_end(
        &mut self,
        now: Duration,
        state: &mut WorldState,
        disruptions: &mut Disruptions,
    ) {
        if let Some(begun) = self.begun.take() {
            disruptions.faults.push((begun, now));
            state.has_incident = false;
            self.needs_operator = false;
            self.next_at = now + self.random.millis(500, 5_000);
        } else if now > self.until || self.theme == Theme::None {
            self.next_at = Duration::MAX;
        } else if let Some(steps) = self.plan(now, state) {
            self.needs_operator = steps
                .iter()
                .any(|step| matches!(step, IncidentStep::AwaitLineage | IncidentStep::Loss(_)));
            self.steps = steps.into();
            self.begun = Some(now);
            state.has_incident = true;
        } else {
            self.next_at = now + POLL_INTERVAL;
        }
    }

    fn plan(&mut self, now: Duration, state: &mut WorldState) -> Option<Vec<IncidentStep>> {
        if state.database.is_some() {
            return Some(self.plan_on_journal(state));
        }
        let mut voters = state
            .settled_voters()
            .filter(|_| !self.backups.is_empty())?;
        self.random.shuffle(&mut voters);
        self.voters.clone_from(&voters);
        // Members must not forget in a crash that the others have started.
        state
            .hosts
            .iter()
            .for_each(|host| host.disks.engine().write_back());
        let has_relays = state.relay(state.settings.members).is_some();
        if let Some(steps) = self.plan_emptying(&voters, state) {
            return Some(steps);
        }
        match (self.theme, self.random.below(8)) {
            (Theme::Recovery, 0..=2) => Some(self.plan_restore(state)),
            // Without an operator who adds members, the cluster would stay at one.
            (Theme::Recovery, 3..=5) if !has_relays && voters.len() > 1 => {
                self.plan_fork(&voters, state)
            }
            _ if voters.len() >= 3 => Some(self.plan_damage(now, voters, state)),
            _ => None,
        }
    }

    fn pause(&mut self, low: u64, high: u64) -> IncidentStep {
        IncidentStep::Pause(self.random.millis(low, high))
    }

    /// Sometimes empties the directory of an initial member whose flags are outdated. The others may be down when it starts.
    fn plan_emptying(&mut self, voters: &[usize], state: &WorldState) -> Option<Vec<IncidentStep>> {
        let is_initial = |host: &&usize| state.hosts[**host].role == HostRole::Initial;
        let host = *voters.iter().find(is_initial)?;
        let has_changed = state.changed_cluster.is_some() && voters.len() >= 3;
        // Other damage updates the flags, so a member that knows only itself comes first.
        if !has_changed || !(state.settings.members == 1 || self.random.one_in(4)) {
            return None;
        }

        let mut others = Vec::from_iter(voters.iter().copied().filter(|other| *other != host));
        if self.random.one_in(2) {
            others.clear();
        }
        let mut steps = Vec::from_iter(others.iter().copied().map(IncidentStep::Kill));
        steps.extend([
            IncidentStep::Harm(host, Harm::EmptyDirectory),
            IncidentStep::Start(host),
            self.pause(500, 3_000),
        ]);
        steps.extend(others.into_iter().map(IncidentStep::Start));
        steps.push(IncidentStep::AwaitHealth(host));
        Some(steps)
    }

    fn plan_damage(
        &mut self,
        now: Duration,
        mut voters: Vec<usize>,
        state: &mut WorldState,
    ) -> Vec<IncidentStep> {
        let minority = (voters.len() - 1) / 2;
        // The members that will lag are the last ones, so the leader must not be there.
        if let Some(leader) = voters.iter().position(|host| state.leader() == Some(*host)) {
            let place = self.random.below((voters.len() - minority) as u64);
            voters.swap(leader, place as usize);
        }

        let (rest, lagging) = voters.split_at(voters.len() - minority);
        let (victims, survivors) = rest.split_at(self.random.between(1, minority as u64) as usize);
        let harms: Vec<_> = victims
            .iter()
            .map(|host| (*host, Harm::draw(&mut self.random)))
            .collect();

        let older = harms
            .iter()
            .filter(|(_, harm)| matches!(harm, Harm::Older(_)));
        let mut steps: Vec<_> = older.map(|(host, _)| IncidentStep::Copy(*host)).collect();
        if !steps.is_empty() {
            steps.push(self.pause(100, 2_000));
        }
        if let Some((host, _)) = harms
            .iter()
            .find(|(_, harm)| *harm == Harm::Older(CopiedFiles::Directory))
        {
            steps.extend([
                IncidentStep::RollBack(*host),
                IncidentStep::Start(*host),
                IncidentStep::AwaitHealth(*host),
            ]);
            return steps;
        }

        // If some lag, the only intact members with the newest writes stay down while the others could elect a leader.
        let (lagging, survivors) = if self.random.one_in(3) {
            (&[][..], &[][..])
        } else {
            (lagging, survivors)
        };
        state.reached.damaged_beside_lagging += u64::from(!lagging.is_empty());

        steps.extend(lagging.iter().copied().map(IncidentStep::Kill));
        // The last frame of a log then tends to hold a committed write.
        steps.extend([
            self.pause(100, 1_000),
            IncidentStep::AwaitWrite(now + Duration::from_secs(3)),
        ]);
        steps.extend(survivors.iter().copied().map(IncidentStep::Kill));
        steps.extend(
            harms
                .iter()
                .map(|(host, harm)| IncidentStep::Harm(*host, *harm)),
        );

        steps.push(self.pause(0, 300));
        steps.extend(
            victims
                .iter()
                .chain(lagging)
                .copied()
                .map(IncidentStep::Start),
        );
        steps.push(self.pause(2_500, 4_500));
        steps.extend(survivors.iter().copied().map(IncidentStep::Start));

        for (host, _) in harms.iter().filter(|(_, harm)| *harm == Harm::Restore) {
            // The member advises to move the directory away.
            steps.extend([
                self.pause(0, 3_000),
                IncidentStep::Harm(*host, Harm::LoseDisk),
                IncidentStep::Start(*host),
            ]);
        }
        steps.extend(
            victims
                .iter()
                .flat_map(|host| [IncidentStep::Scrub(*host), IncidentStep::AwaitHealth(*host)]),
        );
        steps
    }

    /// Restores all members: at once, or one by one while the others are still running.
    fn plan_restore(&mut self, state: &mut WorldState) -> Vec<IncidentStep> {
        let mut members: Vec<_> = (0..state.settings.members).collect();
        self.random.shuffle(&mut members);
        let added = (members.len()..state.hosts.len()).filter(|host| state.relay(*host).is_none());
        let mut steps: Vec<_> = added.map(IncidentStep::Retire).collect();
        steps.push(IncidentStep::ChooseBackup);
        // Otherwise the old cluster could keep its majority while the new one has one too.
        let all_vote = state
            .settled_voters()
            .is_some_and(|voters| members.iter().all(|host| voters.contains(host)));
        // Restored members take the cluster time from the old ones, which lacks the days that `expect_lineage` lets
        // pass. It may then be earlier than the wrong clock of an abandoned fork.
        let is_newest = state.lineages.newest().base == state.in_use;
        let is_rolling = self.random.one_in(2) && all_vote && is_newest;
        state.reached.rolling_restores += u64::from(is_rolling);
        for host in &members {
            steps.extend([IncidentStep::Restore(*host), IncidentStep::Start(*host)]);
            steps.extend(is_rolling.then(|| self.pause(0, 2_500)));
        }
        steps.push(IncidentStep::AwaitLineage);
        steps.extend(members.into_iter().map(IncidentStep::AwaitHealth));
        steps
    }

    /// Makes one member a cluster of its own. The others may continue for a while, or for good.
    fn plan_fork(&mut self, voters: &[usize], state: &mut WorldState) -> Option<Vec<IncidentStep>> {
        let host = *voters.first()?;
        // The member may miss acknowledged writes.
        let mut steps = vec![
            IncidentStep::Kill(host),
            self.pause(0, 1_000),
            IncidentStep::Force(host),
        ];
        let others = (0..state.hosts.len())
            .filter(|other| *other != host)
            .map(IncidentStep::Retire);

        match self.random.below(3) {
            0 if voters.len() >= 3 => {
                state.reached.forks_abandoned += 1;
                steps.extend([
                    IncidentStep::Start(host),
                    IncidentStep::AwaitLineage,
                    self.pause(500, 4_000),
                ]);
                steps.extend([
                    IncidentStep::Harm(host, Harm::LoseDisk),
                    IncidentStep::Start(host),
                ]);
                // The others stay out of service until they have heard that the fork is gone.
                steps.extend(voters.iter().copied().map(IncidentStep::AwaitHealth));
                return Some(steps);
            }
            1 => {
                steps.extend([IncidentStep::Start(host), self.pause(500, 4_000)]);
                steps.extend(others);
            }
            _ => steps.extend(others.chain([IncidentStep::Start(host)])),
        }

        steps.extend([
            IncidentStep::AwaitLineage,
            IncidentStep::Adopt,
            IncidentStep::AwaitHealth(host),
        ]);
        Some(steps)
    }

    /// Returns false if the step has to wait.
    fn execute(
        &mut self,
        step: &IncidentStep,
        sim: &mut Sim<'_>,
        world: &SimulatedWorld,
        disruptions: &mut Disruptions,
    ) -> turmoil::Result<bool> {
        let now = sim.elapsed();
        if let IncidentStep::Harm(host, _) = step {
            world.lock().correct_peer_urls(*host);
        }
        self.stop_member_for(step, sim, world);

        if matches!(step, IncidentStep::ChooseBackup | IncidentStep::Force(_)) {
            disruptions.restored_at.get_or_insert(now);
        }
        if let IncidentStep::Start(host) = *step {
            faults::start(sim, host);
            return Ok(true);
        }

        let state = &mut *world.lock();
        match *step {
            IncidentStep::Pause(time) => self.next_at = now + time,
            IncidentStep::AwaitWrite(until) => {
                let revision = state.log().revision;
                if *self.last_write.get_or_insert(revision) == revision && now < until {
                    return Ok(false);
                }
                self.last_write = None;
            }
            IncidentStep::Kill(_) | IncidentStep::Terminate(_) | IncidentStep::Start(_) => {}
            IncidentStep::Spare(ref hosts) => state.spared = hosts.clone(),
            IncidentStep::Loss(step) => {
                return Ok(self.execute_loss(step, now, state, disruptions).is_some());
            }
            IncidentStep::Copy(host) => self.copies[host] = harm::copy(&state.hosts[host].disks),
            IncidentStep::Harm(host, harm) => self.harm(state, host, harm)?,
            IncidentStep::RollBack(host) => return self.roll_back(state, host),
            IncidentStep::ChooseBackup => self.choose_backup(state)?,
            IncidentStep::Restore(host) => {
                let (backup, names_members) = self.chosen.as_ref().ok_or("no backup")?;
                let (_, disks) =
                    backup.restore(&restore_request(state, names_members.then_some(host)))?;
                state.hosts[host].replace(HostRole::Initial, disks);
            }
            IncidentStep::Force(host) => {
                state.reached.forced_clusters += 1;
                state.expect_lineage(
                    Origin::Beyond(stored_revision(&state.hosts[host].disks)?),
                    true,
                );
                state.hosts[host].forces_new_cluster = true;
            }
            IncidentStep::AwaitLineage => return Ok(state.next_lineage.is_none()),
            IncidentStep::Retire(host) => state.hosts[host].replace(HostRole::Empty, Disks::new()),
            IncidentStep::Adopt => {
                state.in_use = state.lineages.newest().base;
                state.regrows = true;
            }
            IncidentStep::Scrub(host) => {
                state.hosts[host].needs_restart |= !harm::is_readable(&state.hosts[host].disks)
            }
            IncidentStep::AwaitHealth(host) if state.hosts[host].has_stopped_rival() => {
                state.reached.grown_rivals_stopped += 1;
                self.repeat_after(host, Harm::EmptyDirectory);
            }
            // A member that lost its disk and reached no peer has bootstrapped a new cluster. Follow its advice to move
            // the directory away.
            IncidentStep::AwaitHealth(host) if state.is_in_another_cluster(host) => {
                self.repeat_after(host, Harm::LoseDisk);
            }
            IncidentStep::AwaitHealth(host) => {
                let host = &mut state.hosts[host];
                if !host.is_serving || (host.is_harmed && !harm::is_readable(&host.disks)) {
                    return Ok(false);
                }
                // The damaged record may be gone, but not the damage of its key.
                host.disks.engine().repair();
                host.is_harmed = false;
            }
        }
        Ok(true)
    }

    /// Follows the current step with this harm, and with another wait for the host's health.
    fn repeat_after(&mut self, host: usize, harm: Harm) {
        self.steps.insert(1, IncidentStep::Harm(host, harm));
        self.steps.insert(2, IncidentStep::Start(host));
        self.steps.insert(3, IncidentStep::AwaitHealth(host));
    }

    /// Stops the member that a step concerns, if the step needs that.
    fn stop_member_for(&mut self, step: &IncidentStep, sim: &mut Sim<'_>, world: &SimulatedWorld) {
        match *step {
            IncidentStep::Harm(_, Harm::DamageStore) if self.random.one_in(2) => {}
            IncidentStep::Harm(host, harm) if harm.needs_end_marker() => {
                faults::crash(sim, world, host, Crash::Process)
            }
            IncidentStep::Terminate(host) => faults::crash(sim, world, host, Crash::Process),
            IncidentStep::RollBack(_) if self.promised.is_some() => {}
            IncidentStep::Kill(host)
            | IncidentStep::Harm(host, _)
            | IncidentStep::RollBack(host)
            | IncidentStep::Restore(host)
            | IncidentStep::Force(host)
            | IncidentStep::Retire(host) => faults::kill(sim, world, host),
            _ => {}
        }
    }

    fn harm(&mut self, state: &mut WorldState, host: usize, harm: Harm) -> turmoil::Result {
        let harm = if harm.needs_end_marker() && state.hosts[host].has_lost_power {
            Harm::FlipLog
        } else {
            harm
        };

        let other = match harm {
            Harm::Older(_) => self.copies[host].clone(),
            Harm::Foreign(_) => {
                // Copy only from voters. A host that got the directory of a removed member would exit, and never recover.
                let others = (0..).zip(&state.hosts).filter(|(at, other)| {
                    *at != host && self.voters.contains(at) && other.has_served_as_member()
                });
                let others: Vec<_> = others.map(|(_, other)| other.disks.clone()).collect();
                self.random.pick(&others).cloned().unwrap_or_default()
            }
            Harm::Restore => {
                let backup = self.random.pick(&self.backups).ok_or("no backup")?;
                let (_, disks) = backup.restore(&restore_request(state, None))?;
                disks
            }
            _ => Disks::new(),
        };

        *harm.counter(&mut state.reached) += 1;
        let keeps_flags = harm == Harm::EmptyDirectory;
        if harm == Harm::LoseDisk || !(keeps_flags || state.flags_name_a_member(host)) {
            state.update_flags(host);
        }

        let host = &mut state.hosts[host];
        host.is_harmed = true;
        host.has_started_empty = false;
        if matches!(harm, Harm::LoseDisk | Harm::EmptyDirectory) {
            host.damage = None;
        }
        harm.inflict(&mut host.disks, &other, &mut self.random);
        Ok(())
    }

    /// An older copy of a whole directory looks like a member that lags. Only a member that remembers more reveals it.
    fn roll_back(&mut self, state: &mut WorldState, host: usize) -> turmoil::Result<bool> {
        let disks = &state.hosts[host].disks;
        let starts = state.hosts[host].starts;
        let (promised, starts_then) = match self.promised.take() {
            Some(promised) => promised,
            None => {
                let log = Log::open(Arc::new(disks.log.copy()), log::LogOptions::default())?
                    .ok_or("no log")?;
                let term = log.hard_state().term;
                let index = log.last().index;
                (LogPosition { term, index }, starts)
            }
        };
        if starts != starts_then {
            // The end of a fault has started the member.
            return Ok(true);
        }

        let mut others = (0..)
            .zip(&state.hosts)
            .filter(|(at, other)| *at != host && other.has_served_as_member());
        let have_caught_up = others.all(|(_, other)| {
            let Some(node) = other.node.upgrade() else {
                return false;
            };
            let applied = node.view().applied();
            applied.term >= promised.term && applied.index >= promised.index
        });
        if !have_caught_up {
            if !state.quiet {
                self.promised = Some((promised, starts));
            }
            return Ok(state.quiet);
        }

        self.harm(state, host, Harm::Older(CopiedFiles::Directory))?;
        Ok(true)
    }

    fn choose_backup(&mut self, state: &mut WorldState) -> turmoil::Result {
        let again = self.chosen.take().filter(|_| self.random.one_in(3));
        let other = self.random.pick(&self.backups).ok_or("no backup")?.clone();
        let (backup, names_members) = again.unwrap_or((other, self.random.one_in(2)));
        let (revision, _) = backup.restore(&restore_request(state, None))?;
        state.reached.restores += 1;
        state.reached.restores_of_ended_lineages +=
            u64::from(state.lineages.of(revision).base != state.in_use);
        state.settings.token += u64::from(self.random.one_in(3));
        state.expect_lineage(Origin::At(revision), false);
        // The restored cluster has the initial members, whatever the old one had become.
        state.changed_cluster = None;
        self.chosen = Some((backup, names_members));
        Ok(())
    }
}

/// Returns what `stentorctl snapshot restore` requests: without flags, or with `--initial-cluster` for a host.
fn restore_request(state: &WorldState, for_host: Option<usize>) -> Restore {
    let request = Restore {
        bump_by_time: true,
        ..Restore::default()
    };
    let Some(host) = for_host else { return request };
    let record = |host| MemberRecord {
        name: member::name(host),
        peer_urls: vec![member::peer_url(host)],
        ..Default::default()
    };
    let members = (0..state.settings.members).map(record).collect();
    Restore {
        members,
        name: member::name(host),
        token: state.settings.token_text(),
        ..request
    }
}

fn stored_revision(disks: &Disks) -> turmoil::Result<i64> {
    Ok(Backup::of(disks).open()?.view().revision().get())
}
