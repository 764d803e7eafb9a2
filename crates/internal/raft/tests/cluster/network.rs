//! The simulated network.

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use rand::rngs::SmallRng;
use stentor_raft::ReplicaMessage;

use crate::member::Store;

/// A message with its snapshot. `sender_incarnation` identifies the run of the sender that sent it.
#[derive(Clone, Debug)]
pub(crate) struct Envelope {
    pub message: ReplicaMessage,
    pub store: Option<Store>,
    pub sender_incarnation: u64,
}

/// Properties of the network.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Conditions {
    /// Probability of losing a message, in thousandths.
    pub lost: u32,
    /// Probability of duplicating a message, in thousandths.
    pub repeated: u32,
    /// Usual maximum delay in ticks.
    pub delay: u64,
}

#[derive(Debug)]
pub(crate) struct Network {
    /// Messages by arrival tick and a random number, which reorders them.
    in_flight: BTreeMap<(u64, u64, u64), Envelope>,
    sent: u64,
    pub conditions: Conditions,
    /// Blocked connections, by sender and receiver.
    pub blocked: BTreeSet<(u64, u64)>,
}

impl Network {
    pub(crate) fn new(conditions: Conditions) -> Network {
        Network {
            in_flight: BTreeMap::new(),
            sent: 0,
            conditions,
            blocked: BTreeSet::new(),
        }
    }

    /// Sends a message. Returns the number of copies: 0 if it is lost, 2 if it is duplicated.
    pub(crate) fn send(&mut self, now: u64, envelope: Envelope, random: &mut SmallRng) -> u32 {
        let chance = random.random_range(0..1000);
        let lost = chance < self.conditions.lost;
        // Don't duplicate proposals, since they would be proposed twice.
        let repeated = 999 - chance < self.conditions.repeated && !envelope.message.is_proposal();
        let copies = if lost { 0 } else { 1 + u32::from(repeated) };
        for _ in 0..copies {
            let slow = if random.random_ratio(1, 60) { 25 } else { 0 };
            let due = now + random.random_range(0..=self.conditions.delay + slow);
            self.put(due, envelope.clone(), random);
        }
        copies
    }

    /// Schedules a message for a tick.
    pub(crate) fn put(&mut self, due: u64, envelope: Envelope, random: &mut SmallRng) {
        self.sent += 1;
        self.in_flight
            .insert((due, random.random(), self.sent), envelope);
    }

    /// Returns the next message that has arrived.
    pub(crate) fn next(&mut self, now: u64) -> Option<Envelope> {
        let first = self.in_flight.first_entry()?;
        (first.key().0 <= now).then(|| first.remove())
    }

    pub(crate) fn is_blocked(&self, message: &ReplicaMessage) -> bool {
        self.blocked.contains(&(message.from(), message.to()))
    }

    pub(crate) fn sent(&self) -> u64 {
        self.sent
    }
}
