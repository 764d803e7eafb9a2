//! Runs in which members go back to older copies of their directories, and crash while they recover.
//!
//! A rollback may lose acknowledged writes, which the checks of the other runs rule out. Here, each write creates a key,
//! and each rollback says which keys it may lose. Every linearizable read must return all others, the cluster must serve
//! again without an operator, and each program that [watches](copies) must end up with the store's keys. The same goes
//! for passing faults that hit most members at once, and those may lose nothing.

mod copies;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use stentor_checks::history::Pairs;
use stentor_checks::perform::pairs;
use stentor_checks::random::Random;
use stentor_harness::in_process::Disks;
use stentor_mvcc::Hashed;
use stentor_proto::Revision;
use stentor_proto::etcdserverpb::kv_client::KvClient;
use stentor_proto::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest};
use stentor_proto::mvccpb::KeyValue;
use tokio::time::{sleep, timeout};
use turmoil::Sim;

use self::copies::Copies;
use crate::calls::{MemberChannels, unary};
use crate::faults::Crash;
use crate::run::{SimulationOutcome, step};
use crate::world::{RunSettings, SimulatedHost, SimulatedWorld, WorldState};
use crate::{ending, faults, harm, member};

/// Simulated time of a step.
const TICK: Duration = Duration::from_millis(20);

/// Time within which a cluster that can serve must do so.
const RECOVERY_TIME: Duration = Duration::from_secs(60);

/// Time after which a write is given up, and another one is tried.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause between two reads at a member.
const READ_PAUSE: Duration = Duration::from_millis(400);

/// What the clients know.
#[derive(Default)]
struct WrittenKeys {
    /// Number of writes that are still to be acknowledged.
    wanted: u64,
    /// Acknowledged keys that no rollback may have lost.
    kept: BTreeSet<String>,
    /// The keys of an abandoned history that the logs can't expose, since they needn't overlap and have used the same
    /// term. Its members serve it until their checksums differ, as the first exception in docs/guarantees.md allows.
    undetectable_history: Option<BTreeSet<String>>,
}

impl WrittenKeys {
    /// Returns whether a read has returned the [undetectable history](Self::undetectable_history).
    fn is_undetectable(&self, found: &Pairs) -> bool {
        self.undetectable_history
            .as_ref()
            .is_some_and(|keys| missing(keys.iter(), found).is_none())
    }
}

struct RollbackRun {
    sim: Sim<'static>,
    world: SimulatedWorld,
    random: Random,
    keys: Rc<RefCell<WrittenKeys>>,
    /// All hosts, in a new order for each rollback.
    hosts: Vec<usize>,
    keeps_short_log: bool,
    copies: Copies,
    /// True if the rollbacks of this scenario leave no trace, like that of a file system without a reboot.
    is_traceless: bool,
    /// True from a rollback without a trace until the members have settled.
    may_have_reused_revisions: bool,
}

pub(crate) fn run(seed: u64) -> SimulationOutcome {
    let mut random = Random::new(seed).fork();
    let members = if random.one_in(4) { 5 } else { 3 };
    let keeps_short_log = random.one_in(3);
    let settings = RunSettings {
        members,
        snapshot_count: if keeps_short_log { 5 } else { 10_000 },
        catch_up_entries: if keeps_short_log { 5 } else { 5_000 },
        uses_auto: random.one_in(2),
        ..RunSettings::default()
    };
    let world = SimulatedWorld::new(members, settings);
    world.lock().reuses_revisions = true;

    let keys = Rc::<RefCell<WrittenKeys>>::default();
    let mut sim = faults::network(random.next(), TICK);
    for host in 0..members {
        member::add(&mut sim, &world, host, random.fork());
        sim.client(
            faults::client_name(host),
            read(world.clone(), keys.clone(), host),
        );
    }
    sim.client("writer", write(world.clone(), keys.clone(), random.fork()));

    let mut run = RollbackRun {
        copies: Copies::start(&mut sim, &world, &mut random),
        is_traceless: false,
        may_have_reused_revisions: false,
        sim,
        world,
        random,
        keys,
        hosts: (0..members).collect(),
        keeps_short_log,
    };
    let ended = run_scenarios(&mut run);

    let state = &mut *run.world.lock();
    state.wrong.extend(ended.err());
    SimulationOutcome {
        trace: std::mem::take(&mut state.trace),
        reached: state.reached,
        wrong: std::mem::take(&mut state.wrong),
    }
}

/// Waits for the cluster to settle, and runs up to three random scenarios on it.
fn run_scenarios(run: &mut RollbackRun) -> Result<(), String> {
    run.settle()?;

    for _ in 0..run.random.between(1, 3) {
        run.random.shuffle(&mut run.hosts);
        run.is_traceless = run.random.one_in(3);
        match run.random.below(9) {
            0..=1 => run.without_survivors()?,
            2 => run.with_survivors()?,
            3 => run.of_all_unnoticed()?,
            4 => run.of_all()?,
            5 => run.beside_empty_disks()?,
            6 => run.read_errors()?,
            7 => run.restarts()?,
            _ => run.blackout()?,
        }
    }
    Ok(())
}

impl RollbackRun {
    /// Returns a minority that will lag, a member that will go back, and the minority that will keep the newest writes.
    fn roles(&self) -> (Vec<usize>, usize, Vec<usize>) {
        let minority = self.hosts.len() / 2;
        (
            self.hosts[..minority].to_vec(),
            self.hosts[minority],
            self.hosts[minority + 1..].to_vec(),
        )
    }

    /// A majority continues without some writes, often in a term that was used before. The members that have these
    /// writes return later, and must not serve them.
    fn without_survivors(&mut self) -> Result<(), String> {
        self.world.lock().reached.rollbacks_without_survivors += 1;
        let before = lineage(&self.world.lock());
        let leader = self.world.lock().leader();
        if !self.random.one_in(4) {
            self.hosts.sort_by_key(|host| Some(*host) != leader);
        }
        let (lagging, victim, keepers) = self.roles();

        let copy = self.copy(victim);
        let copied_term = applied_term(&self.world.lock(), &[victim]);
        let kept = self.keys.borrow().kept.clone();
        self.kill(&lagging);
        self.write(30)?;
        if self.random.one_in(3) {
            // The abandoned history gets a higher term than the other one.
            self.kill(&keepers);
            self.pause(3_000)?;
            self.start(&keepers)?;
            self.write(3)?;
        }

        let majority = [&lagging[..], &[victim]].concat();
        let mut links = Vec::new();
        for &keeper in &keepers {
            links.extend(majority.iter().map(|&other| (keeper, other)));
        }
        let abandoned_term = applied_term(&self.world.lock(), &self.hosts);
        self.put_back(victim, copy);
        if self.random.one_in(3) {
            for &(a, b) in &links {
                self.sim.partition(member::name(a), member::name(b));
            }
        } else {
            self.kill(&keepers);
        }

        let lost = self.keys.borrow().kept.len() - kept.len();
        let abandoned = std::mem::replace(&mut self.keys.borrow_mut().kept, kept);
        self.start(&majority)?;
        self.write(15)?;

        let new_terms = copied_term + 1..=applied_term(&self.world.lock(), &majority);
        if self.keeps_short_log && new_terms.contains(&abandoned_term) {
            self.keys.borrow_mut().undetectable_history = Some(abandoned);
        }

        for &host in &keepers {
            self.world.lock().hosts[host].is_harmed = true;
        }
        for (a, b) in links {
            self.sim.repair(member::name(a), member::name(b));
        }
        self.start(&keepers)?;
        self.crash_some()?;

        // Once the logs no longer overlap, an abandoned history may look like a lagging one. And only the next append
        // records a commit on disk, so a single write looks like one that was never acknowledged.
        let is_evident = !self.keeps_short_log && lost > 1;
        if is_evident {
            self.settle_in_new_lineage(before)
        } else {
            self.settle()
        }
    }

    /// The members that lag know that the copy is outdated, if only from their logs. Nothing may be lost.
    fn with_survivors(&mut self) -> Result<(), String> {
        self.world.lock().reached.rollbacks_with_survivors += 1;
        let before = lineage(&self.world.lock());
        let (lagging, victim, keepers) = self.roles();
        let copy = self.copy(victim);
        self.reveal_copies(victim)?;
        self.write(2)?;
        self.kill(&lagging);
        self.write(15)?;
        self.kill(&keepers);
        self.put_back(victim, copy);
        self.start(&[victim])?;
        self.start(&lagging)?;
        self.crash_some()?;
        self.pause(6_000)?;
        // One member with all writes is enough.
        self.start(&keepers[..1])?;
        self.crash_some()?;
        self.write(2)?;
        self.start(&keepers)?;
        self.settle_in_same_lineage(before)
    }

    fn settle_in_same_lineage(&mut self, before: Option<u64>) -> Result<(), String> {
        self.settle()?;
        let is_same = lineage(&self.world.lock()) == before;
        if is_same {
            Ok(())
        } else {
            Err("a lineage has begun, although no write was lost".to_owned())
        }
    }

    /// All members go back to copies from different times, which none of them can tell. They start together.
    fn of_all_unnoticed(&mut self) -> Result<(), String> {
        self.world.lock().reached.rollbacks_of_all_unnoticed += 1;
        self.put_back_all(|_, _| Ok(()))?;
        self.start(&self.hosts.clone())?;
        self.settle()
    }

    /// All members go back, and each copy reveals the earlier ones. A lineage must begin with the newest.
    fn of_all(&mut self) -> Result<(), String> {
        self.world.lock().reached.rollbacks_of_all += 1;
        let before = lineage(&self.world.lock());
        self.put_back_all(RollbackRun::reveal_copies)?;
        for host in self.hosts.clone() {
            self.pause(3_000)?;
            self.start(&[host])?;
        }
        self.crash_some()?;
        self.settle_in_new_lineage(before)
    }

    /// A minority keeps all writes. Of the others, some go back and some lose their disks.
    fn beside_empty_disks(&mut self) -> Result<(), String> {
        self.world.lock().reached.rollbacks_beside_empty_disks += 1;
        let before = lineage(&self.world.lock());
        let hosts = self.hosts.clone();
        let minority = hosts.len() / 2;
        let (empty, with_logs) = hosts.split_at(self.random.between(1, minority as u64) as usize);
        let mut copies = Vec::new();
        for &host in &with_logs[minority..] {
            copies.push((host, self.copy(host)));
            self.reveal_copies(host)?;
            self.settle()?;
        }
        self.kill(&hosts);
        copies
            .into_iter()
            .for_each(|(host, copy)| self.put_back(host, copy));
        for &host in empty {
            self.put_back(host, Disks::new());
            self.world.lock().hosts[host].is_harmed = true;
        }
        // An empty member that finds no other may take itself for new.
        self.start(with_logs)?;
        self.pause(3_000)?;
        self.start(empty)?;
        self.crash_some()?;
        self.settle_in_new_lineage(before)
    }

    /// Most members can't read their logs when they start. They aren't restarted after that has passed.
    fn read_errors(&mut self) -> Result<(), String> {
        self.world.lock().reached.rollback_read_errors += 1;
        let before = lineage(&self.world.lock());
        let spared = self.random.below(self.hosts.len() as u64 / 2 + 1) as usize;
        let (lagging, victims) = (self.hosts[..spared].to_vec(), self.hosts[spared..].to_vec());
        self.kill(&lagging);
        self.write(5)?;
        self.kill(&victims);
        for &host in &victims {
            let host = &mut self.world.lock().hosts[host];
            host.is_harmed = true;
            host.disks.log.set_unreadable(true);
        }
        self.start(&self.hosts.clone())?;
        self.pause(12_000)?;
        self.trace(format_args!("{victims:?} can read their logs again"));
        victims.iter().for_each(|host| {
            self.world.lock().hosts[*host]
                .disks
                .log
                .set_unreadable(false)
        });
        self.settle_in_same_lineage(before)
    }

    /// All members restart at once, and then reboot one after the other. Neither may skip revisions.
    fn restarts(&mut self) -> Result<(), String> {
        self.world.lock().reached.rollback_restarts += 1;
        let before = skips(&self.world.lock());
        let hosts = self.hosts.clone();

        self.until_all_vouch()?;
        self.trace(format_args!("all processes are killed"));
        for &host in &hosts {
            faults::crash(&mut self.sim, &self.world, host, Crash::Process);
        }
        self.start(&hosts)?;

        for host in hosts {
            self.settle()?;
            self.until_all_vouch()?;
            self.kill(&[host]);
            self.world.lock().hosts[host].disks.reboot();
            // A reboot takes longer than an election.
            self.until("the others elect no leader", |state, _| {
                state.leader().is_some()
            })?;
            self.start(&[host])?;
        }

        self.settle()?;
        if skips(&self.world.lock()) == before {
            Ok(())
        } else {
            Err("revisions were skipped, although enough voters could vouch".to_owned())
        }
    }

    fn until_all_vouch(&mut self) -> Result<(), String> {
        self.until("a member doesn't set its boot marker", |state, _| {
            let mut hosts = state.hosts.iter();
            hosts.all(|host| host.disks.boot_marker().is_set())
        })
    }

    /// All links between the members are silent for a few seconds, while clients write.
    fn blackout(&mut self) -> Result<(), String> {
        self.world.lock().reached.rollback_blackouts += 1;
        let before = lineage(&self.world.lock());
        let members = self.hosts.len();
        let links =
            || (0..members).flat_map(|a| (0..a).map(move |b| (member::name(a), member::name(b))));
        self.trace(format_args!("the network goes dark"));
        links().for_each(|(a, b)| self.sim.hold(a, b));
        self.keys.borrow_mut().wanted = 1;
        self.pause(4_000)?;
        links().for_each(|(a, b)| self.sim.release(a, b));
        self.settle_in_same_lineage(before)
    }

    fn settle_in_new_lineage(&mut self, before: Option<u64>) -> Result<(), String> {
        self.settle()?;
        let is_same = lineage(&self.world.lock()) == before;
        if is_same {
            Err("writes were lost, but the lineage continues".to_owned())
        } else {
            Ok(())
        }
    }

    /// Copies one member after the other, and puts all copies back. Only the writes after the last one may be lost.
    fn put_back_all(
        &mut self,
        after_copy: fn(&mut RollbackRun, usize) -> Result<(), String>,
    ) -> Result<(), String> {
        let mut copies = Vec::new();
        let mut kept = BTreeSet::new();
        for host in self.hosts.clone() {
            copies.push((host, self.copy(host)));
            kept.clone_from(&self.keys.borrow().kept);
            after_copy(self, host)?;
            self.settle()?;
        }
        copies
            .into_iter()
            .for_each(|(host, copy)| self.put_back(host, copy));
        self.keys.borrow_mut().kept = kept;
        self.random.shuffle(&mut self.hosts);
        Ok(())
    }

    /// Restarts a member, and waits until all know that it has more entries than any earlier copy of it.
    fn reveal_copies(&mut self, host: usize) -> Result<(), String> {
        let node = self.world.lock().hosts[host].node.upgrade();
        let (id, last) = node
            .map(|node| (node.identity().member_id, node.view().applied().index))
            .ok_or("no member")?;
        self.kill(&[host]);
        // The copy may have entries that were not applied yet. This write follows them.
        self.write(1)?;
        let last = self
            .world
            .lock()
            .members()
            .map(|node| node.view().applied().index - 1)
            .fold(last, u64::max);
        self.start(&[host])?;
        self.until("a member doesn't announce its log", |state, _| {
            state.members().all(|node| {
                node.view()
                    .members()
                    .get(id)
                    .is_some_and(|member| member.durable_index > last)
            })
        })
    }

    /// Waits until all members serve the same data, and checks that this has all keys.
    fn settle(&mut self) -> Result<(), String> {
        self.write(3)?;
        self.until("the members don't all serve the same data", |state, _| {
            let hashes = state.members().map(|node| {
                node.view()
                    .hash(Hashed::History(None))
                    .ok()
                    .map(|hash| hash.hash)
            });
            ending::unconverged(state).is_empty() && hashes.collect::<BTreeSet<_>>().len() == 1
        })?;
        for host in &mut self.world.lock().hosts {
            host.is_harmed = false;
        }

        let found = pairs(&stored_pairs(&self.world.lock())?).map_err(|error| error.to_string())?;
        if let Some(key) = missing(self.keys.borrow().kept.iter(), &found) {
            return Err(format!("{key} is lost"));
        }
        self.settle_copies()
    }

    /// Waits until each program that watches has the store's keys.
    fn settle_copies(&mut self) -> Result<(), String> {
        self.copies.set_away(false);
        if std::mem::take(&mut self.may_have_reused_revisions) {
            self.copies.restart_those_like_etcd();
        }

        let deadline = self.sim.elapsed() + RECOVERY_TIME;
        loop {
            let stored = stored_pairs(&self.world.lock())?;
            match self.copies.find_wrong(&stored) {
                None => return Ok(()),
                Some(wrong) if self.sim.elapsed() >= deadline => return Err(wrong),
                Some(_) => self.pause(500)?,
            }
        }
    }

    fn copy(&mut self, host: usize) -> Disks {
        self.trace(format_args!("m{host} is copied"));
        harm::copy(&self.world.lock().hosts[host].disks)
    }

    fn put_back(&mut self, host: usize, copy: Disks) {
        self.kill(&[host]);
        self.trace(format_args!("m{host} goes back to its copy"));
        if self.is_traceless {
            // Setting a marker in memory can't fail.
            let _ = copy.boot_marker().set();
            self.may_have_reused_revisions = true;
        }
        self.world.lock().hosts[host].disks = copy;
        self.copies.set_away(self.random.one_in(2));
    }

    fn kill(&mut self, hosts: &[usize]) {
        self.trace(format_args!("{hosts:?} are killed"));
        hosts
            .iter()
            .for_each(|host| faults::kill(&mut self.sim, &self.world, *host));
    }

    fn start(&mut self, hosts: &[usize]) -> Result<(), String> {
        hosts.iter().try_for_each(|host| {
            faults::start(&mut self.sim, *host);
            self.pause(100)
        })
    }

    /// Kills up to three of the running members, one at a time, and starts them again.
    fn crash_some(&mut self) -> Result<(), String> {
        for _ in 0..self.random.below(4) {
            self.pause(1_500)?;
            let host = self.random.below(self.hosts.len() as u64) as usize;
            if self.sim.is_host_running(member::name(host)) {
                self.world.lock().reached.rollback_crashes += 1;
                self.kill(&[host]);
                self.pause(2_000)?;
                self.start(&[host])?;
            }
        }
        Ok(())
    }

    /// Waits until some more writes are acknowledged.
    fn write(&mut self, most: u64) -> Result<(), String> {
        self.keys.borrow_mut().wanted = self.random.between(1, most);
        self.until("the cluster takes no writes", |_, keys| keys.wanted == 0)
    }

    fn pause(&mut self, most_ms: u64) -> Result<(), String> {
        (0..self.random.millis(0, most_ms).as_millis() / TICK.as_millis())
            .try_for_each(|_| step(&mut self.sim, &self.world))
    }

    fn until(
        &mut self,
        failure: &str,
        is_done: impl Fn(&WorldState, &WrittenKeys) -> bool,
    ) -> Result<(), String> {
        let deadline = self.sim.elapsed() + RECOVERY_TIME;
        while !is_done(&self.world.lock(), &self.keys.borrow()) {
            if self.sim.elapsed() >= deadline {
                return Err(format!(
                    "{failure}: {}",
                    ending::unconverged(&self.world.lock()).join(", ")
                ));
            }
            step(&mut self.sim, &self.world)?;
        }
        Ok(())
    }

    fn trace(&self, what: std::fmt::Arguments<'_>) {
        self.world.lock().trace_event(self.sim.elapsed(), what);
    }
}

fn lineage(state: &WorldState) -> Option<u64> {
    state.members().next().map(|node| node.view().lineage().id)
}

/// Returns the revision to which the last skip has led.
fn skips(state: &WorldState) -> Option<Revision> {
    state
        .members()
        .map(|node| node.view().skips().newest())
        .max()
}

fn stored_pairs(state: &WorldState) -> Result<Vec<KeyValue>, String> {
    let node = state.members().next().ok_or("no member")?;
    let found = node.view().range(&all_keys());
    Ok(found.map_err(|error| error.to_string())?.kvs)
}

/// Returns the highest term of an entry that one of these hosts has applied, among those that run.
fn applied_term(state: &WorldState, hosts: &[usize]) -> u64 {
    let nodes = hosts
        .iter()
        .filter_map(|host| state.hosts[*host].node.upgrade());
    nodes
        .map(|node| node.view().applied().term)
        .max()
        .unwrap_or(0)
}

fn all_keys() -> RangeRequest {
    RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    }
}

fn missing<'a>(mut keys: impl Iterator<Item = &'a String>, found: &Pairs) -> Option<&'a String> {
    keys.find(|key| !found.contains_key(*key))
}

/// Creates keys whenever the run wants some, through members that have a leader. Now and then it also compacts.
async fn write(
    world: SimulatedWorld,
    keys: Rc<RefCell<WrittenKeys>>,
    mut random: Random,
) -> turmoil::Result {
    let calls = MemberChannels::new(world.lock().hosts.len())?;
    for number in 0_u64.. {
        sleep(TICK).await;
        let host = random.below(calls.members() as u64) as usize;
        let is_ready = |host: &SimulatedHost| {
            host.is_serving
                && host
                    .node
                    .upgrade()
                    .is_some_and(|node| node.leadership.leader().is_some())
        };
        if keys.borrow().wanted == 0 || !is_ready(&world.lock().hosts[host]) {
            continue;
        }
        let key = format!("k{}/{number}", random.below(copies::PREFIXES));
        let put = PutRequest {
            key: key.clone().into(),
            ..PutRequest::default()
        };
        let mut kv = KvClient::new(calls.to(host)?);
        let Ok(Ok(written)) = timeout(WRITE_TIMEOUT, kv.put(put)).await else {
            continue;
        };
        world.trace_event(format_args!("m{host} acknowledges {key}"));
        keys.borrow_mut().kept.insert(key);

        if random.one_in(8) {
            let compaction = CompactionRequest {
                revision: written.into_inner().header.unwrap_or_default().revision,
                physical: false,
            };
            // Whether it succeeds makes no difference to the checks.
            let _ = timeout(WRITE_TIMEOUT, kv.compact(compaction)).await;
        }
        keys.borrow_mut().wanted -= 1;
    }
    Ok(())
}

/// Checks that each linearizable read at a member has the keys that were acknowledged before it.
async fn read(
    world: SimulatedWorld,
    keys: Rc<RefCell<WrittenKeys>>,
    host: usize,
) -> turmoil::Result {
    let calls = MemberChannels::new(host + 1)?;
    loop {
        sleep(READ_PAUSE).await;
        let before = keys.borrow().kept.clone();
        if let Ok(found) = unary(KvClient::new(calls.to(host)?).range(all_keys())).await {
            let mut state = world.lock();
            state.reached.rollback_reads += 1;
            let found = pairs(&found.kvs)?;
            let keys = keys.borrow();
            if let Some(key) = missing(before.intersection(&keys.kept), &found)
                && !keys.is_undetectable(&found)
            {
                state.report(format!("a linearizable read at m{host} lacks {key}"));
            }
        }
    }
}
