//! The logins that wait, the order in which they start, and what each address has left of its allowance.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Outcome;

/// Number of addresses, beyond one for each waiting login, at which the idle ones are forgotten. Only someone with tens of
/// thousands of addresses can cause that.
const MAX_ADDRESSES: usize = 50_000;

/// Number of labels at which their counts are forgotten. They affect only the order of logins.
const MAX_LABELS: usize = 50_000;

/// Maximum number of running attempts that an address earns with successful logins, on top of its allowance. A relay
/// needs them if its source is far away. They don't raise the rate of guesses, since each failure has to be regained.
const MAX_EARNED: usize = 32;

#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Maximum number of running attempts of all addresses.
    pub(super) at_once: usize,
    /// Allowance of an address: the maximum number of its running attempts and recent failures together.
    pub(super) burst: u32,
    /// Time in which an address regains one attempt.
    pub(super) interval: Duration,
}

/// Attributes that distinguish the logins of one address, most significant first.
pub(super) type Labels = [Option<u64>; 3];

/// Order of the logins of one address: by the number of other logins with each of their labels that have not succeeded,
/// and then by arrival. A client therefore goes ahead of a guesser at the same address.
type Rank = ([u32; 3], u64);

/// Identifies a login in the table.
pub(super) struct Ticket {
    address: IpAddr,
    labels: Labels,
    rank: Rank,
}

pub(super) struct Table {
    limits: Limits,
    addresses: HashMap<IpAddr, Address>,
    /// Number of logins that have arrived and not succeeded, by address, position of a label, and label.
    unsuccessful: HashMap<(IpAddr, usize, u64), u32>,
    /// The addresses whose next login waits only for `Limits::at_once`, with one queue for each last outcome. The queues
    /// take turns, so that guessers at many addresses don't hold up those that have not failed.
    ready: [BTreeMap<u64, IpAddr>; 3],
    /// Index of the queue that had the last turn.
    last_queue: usize,
    waiting: usize,
    running: usize,
    last_number: u64,
}

struct Address {
    /// Time at which the address has regained all failed attempts.
    regained_at: Instant,
    /// Outcome of its last check.
    last: Outcome,
    /// Number of successful logins since the last failure, up to [`MAX_EARNED`].
    earned: usize,
    waiting: BTreeMap<Rank, oneshot::Sender<()>>,
    running: Vec<Rank>,
    /// Queue and key of the address in `Table::ready`.
    place: Option<(usize, u64)>,
}

impl Address {
    fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.running.is_empty()
    }
}

impl Table {
    pub(super) fn new(limits: Limits) -> Table {
        Table {
            limits,
            addresses: HashMap::new(),
            unsuccessful: HashMap::new(),
            ready: Default::default(),
            last_queue: 0,
            waiting: 0,
            running: 0,
            last_number: 0,
        }
    }

    /// Adds a login. `start` receives a message when it may start.
    pub(super) fn arrive(&mut self, ip: IpAddr, labels: Labels, start: oneshot::Sender<()>, now: Instant) -> Ticket {
        if self.addresses.len() >= MAX_ADDRESSES + self.waiting {
            self.addresses.retain(|_, address| !address.is_idle());
        }
        if self.unsuccessful.len() >= MAX_LABELS {
            self.unsuccessful.clear();
        }
        let mut counts = [0; 3];
        for (position, label) in present(labels) {
            let count = self.unsuccessful.entry((ip, position, label)).or_default();
            (counts[position], *count) = (*count, count.saturating_add(1));
        }
        self.last_number += 1;
        let rank = (counts, self.last_number);
        let address = self.addresses.entry(ip).or_insert_with(|| Address {
            regained_at: now,
            last: Outcome::Unchecked,
            earned: 0,
            waiting: BTreeMap::new(),
            running: Vec::new(),
            place: None,
        });
        address.waiting.insert(rank, start);
        self.waiting += 1;
        self.advance(ip, now);
        Ticket { address: ip, labels, rank }
    }

    /// Starts the logins that an address has regained attempts for. Returns the time at which to call this again.
    pub(super) fn recheck(&mut self, ip: IpAddr, now: Instant) -> Instant {
        self.advance(ip, now);
        let owed = self.addresses.get(&ip).map(|address| address.regained_at.saturating_duration_since(now));
        match owed.unwrap_or_default().as_nanos() % self.limits.interval.as_nanos() {
            0 => now + self.limits.interval,
            rest => now + Duration::from_nanos(rest as u64),
        }
    }

    /// Removes a login. Returns whether it had started.
    pub(super) fn leave(&mut self, ticket: &Ticket, outcome: Outcome, now: Instant) -> bool {
        let &Ticket { address: ip, labels, rank } = ticket;
        let Some(address) = self.addresses.get_mut(&ip) else { return false };
        self.waiting -= usize::from(address.waiting.remove(&rank).is_some());
        let has_started = address.running.contains(&rank);
        address.running.retain(|running| *running != rank);
        self.running -= usize::from(has_started);
        match outcome {
            Outcome::Unchecked => {}
            Outcome::Failed => {
                (address.last, address.earned) = (outcome, 0);
                address.regained_at = address.regained_at.max(now) + self.limits.interval;
            }
            Outcome::Succeeded => {
                (address.last, address.earned) = (outcome, MAX_EARNED.min(address.earned + 1));
                for key in present(labels).map(|(position, label)| (ip, position, label)) {
                    if let Some(count @ 2..) = self.unsuccessful.remove(&key) {
                        self.unsuccessful.insert(key, count - 1);
                    }
                }
            }
        }
        self.advance(ip, now);
        has_started
    }

    /// Starts as many logins as possible, after the state of an address has changed.
    fn advance(&mut self, ip: IpAddr, now: Instant) {
        self.update(ip, now);
        while self.running < self.limits.at_once
            && let Some(ip) = self.next_ready()
            && let Some(address) = self.addresses.get_mut(&ip)
            && let Some((rank, start)) = address.waiting.pop_first()
        {
            address.place = None;
            address.running.push(rank);
            self.waiting -= 1;
            self.running += 1;
            // A caller that is gone is about to leave.
            let _ = start.send(());
            self.update(ip, now);
        }
    }

    fn next_ready(&mut self) -> Option<IpAddr> {
        (0..self.ready.len()).find_map(|_| {
            self.last_queue = (self.last_queue + 1) % self.ready.len();
            self.ready[self.last_queue].pop_first().map(|(_, ip)| ip)
        })
    }

    /// Adds an address to `ready` or removes it, and forgets it if nothing is known about it.
    fn update(&mut self, ip: IpAddr, now: Instant) {
        let Some(address) = self.addresses.get_mut(&ip) else { return };
        let Limits { burst, interval, .. } = self.limits;
        let running = address.running.len().saturating_sub(address.earned);
        let used = address.regained_at.saturating_duration_since(now) + interval * running as u32;
        let is_ready = !address.waiting.is_empty() && used + interval <= interval * burst;
        if is_ready && address.place.is_none() {
            self.last_number += 1;
            address.place = Some((address.last as usize, self.last_number));
            self.ready[address.last as usize].insert(self.last_number, ip);
        } else if !is_ready && let Some((queue, number)) = address.place.take() {
            self.ready[queue].remove(&number);
        }
        if address.is_idle() && address.last == Outcome::Unchecked {
            self.addresses.remove(&ip);
        }
    }
}

/// Iterates over the labels that a login has, with their positions.
fn present(labels: Labels) -> impl Iterator<Item = (usize, u64)> {
    labels.into_iter().enumerate().filter_map(|(position, label)| Some((position, label?)))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1);

    /// A table at a time that the test controls.
    struct Scene {
        table: Table,
        now: Instant,
    }

    struct Login(Ticket, oneshot::Receiver<()>);

    impl Login {
        fn has_started(&self) -> bool {
            !self.1.is_empty()
        }
    }

    impl Scene {
        fn new(at_once: usize) -> Scene {
            Scene { table: Table::new(Limits { at_once, burst: 3, interval: INTERVAL }), now: Instant::now() }
        }

        fn arrive(&mut self, address: u32, connection: u64) -> Login {
            let (start, started) = oneshot::channel();
            let ip = Ipv4Addr::from_bits(address).into();
            Login(self.table.arrive(ip, [None, Some(connection), Some(0)], start, self.now), started)
        }

        fn finish(&mut self, login: &Login, outcome: Outcome) {
            assert!(self.table.leave(&login.0, outcome, self.now));
        }

        fn log_in(&mut self, address: u32, outcome: Outcome) {
            let login = self.arrive(address, 0);
            self.finish(&login, outcome);
        }
    }

    #[test]
    fn attempts_count_from_their_start() {
        let mut scene = Scene::new(100);
        let logins = [0; 5].map(|_| scene.arrive(1, 0));
        assert_eq!(logins.each_ref().map(Login::has_started), [true, true, true, false, false]);
        scene.finish(&logins[1], Outcome::Failed);
        assert!(!logins[3].has_started());
        scene.finish(&logins[0], Outcome::Unchecked);
        assert!(logins[3].has_started() && !logins[4].has_started() && scene.arrive(2, 0).has_started());
        let next = scene.table.recheck(logins[4].0.address, scene.now + INTERVAL / 4);
        assert!(next == scene.now + INTERVAL && !logins[4].has_started());
        scene.table.recheck(logins[4].0.address, next);
        assert!(logins[4].has_started());
    }

    #[test]
    fn successes_allow_more_attempts_at_once_but_no_more_failures() {
        let mut scene = Scene::new(100);
        (0..100).for_each(|_| scene.log_in(1, Outcome::Succeeded));
        let logins = [0; 3 + MAX_EARNED + 1].map(|_| scene.arrive(1, 0));
        let (last, running) = logins.split_last().unwrap();
        running.iter().for_each(|login| scene.finish(login, Outcome::Failed));
        scene.table.recheck(last.0.address, scene.now + INTERVAL * MAX_EARNED as u32);
        assert!(!last.has_started());
        scene.table.recheck(last.0.address, scene.now + INTERVAL * (MAX_EARNED as u32 + 1));
        assert!(last.has_started());
    }

    #[test]
    fn guessers_at_many_addresses_do_not_hold_up_the_others() {
        let mut scene = Scene::new(1);
        scene.log_in(0, Outcome::Succeeded);
        (1..100).for_each(|address| scene.log_in(address, Outcome::Failed));
        // Half of the guessers are new.
        let mut logins: Vec<_> = (1..200).chain([0]).map(|address| scene.arrive(address, 0)).collect();
        for _ in 0..3 {
            if !logins.last().unwrap().has_started() {
                let running = logins.remove(logins.iter().position(Login::has_started).unwrap());
                scene.finish(&running, Outcome::Failed);
            }
        }
        assert!(logins.last().unwrap().has_started());
    }

    #[test]
    fn the_table_is_bounded() {
        let mut scene = Scene::new(2);
        let running = scene.arrive(0, 0);
        for address in 1..MAX_ADDRESSES + 10 {
            scene.log_in(address as u32, Outcome::Failed);
            assert!(scene.table.addresses.len() <= MAX_ADDRESSES && scene.table.unsuccessful.len() < MAX_LABELS + 3);
        }
        scene.finish(&running, Outcome::Unchecked);
        assert_eq!((scene.table.waiting, scene.table.running), (0, 0));
    }
}
