//! Weighted fair queueing in two levels. Each operation takes logarithmic time, since any number of calls may wait.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::client::ClientId;

/// A call in the queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ticket {
    pub(super) client: ClientId,
    /// Order of arrival.
    pub(super) number: u64,
    pub(super) cost: u64,
    pub(super) permits: usize,
}

/// The waiting calls of a connection, by their number.
type WaitingCalls = BTreeMap<u64, Ticket>;

/// Orders waiting calls. Each client is charged the cost of its calls, and the client whose total would be lowest after
/// its next call goes first.
#[derive(Debug, Default)]
pub(super) struct FairQueue(Level<IpAddr, Level<ClientId, WaitingCalls>>);

/// One level of the queue: all addresses, or the connections of one address. Each of them has a [`QueueShare`] while it
/// waits, or has been served more than the others.
#[derive(Debug)]
struct Level<K, T> {
    /// The *virtual time* of fair queueing: the charges that each share would have if all had been served equally. New
    /// shares start here.
    virtual_time: u128,
    shares: BTreeMap<K, QueueShare<T>>,
    /// The next call of each share that has one.
    order: BTreeMap<QueuePosition, Ticket>,
    /// Number of updates since idle shares were last removed.
    updates: usize,
}

/// Sort key of a waiting call: its share's charges after the call, and then its order of arrival.
type QueuePosition = (u128, u64);

/// The account of one address or connection.
#[derive(Debug, Default)]
struct QueueShare<T> {
    /// Sum of the costs so far, [scaled].
    charges: u128,
    position: Option<QueuePosition>,
    /// The connections of the address, or the calls of the connection.
    children: T,
}

/// Scales a cost, so that even the smallest can be divided between many shares.
fn scaled(cost: u64) -> u128 {
    u128::from(cost) << 20
}

impl FairQueue {
    /// Charges `cost` to a client, and lets `change` add or remove its calls.
    pub(super) fn update(
        &mut self,
        client: ClientId,
        cost: u64,
        change: impl FnOnce(&mut WaitingCalls),
    ) {
        self.0.update(client.address(), cost, |connections| {
            connections.update(client, cost, |calls| {
                change(calls);
                calls.values().next().copied()
            });
            connections.order.values().next().copied()
        });
    }

    /// Returns whether no call waits.
    pub(super) fn is_empty(&self) -> bool {
        self.0.order.is_empty()
    }

    /// Returns the next call of each address, in the order of the queue.
    pub(super) fn by_address(&self) -> impl Iterator<Item = Ticket> {
        self.0.order.values().copied()
    }

    /// Returns whether another connection of the client's address is waiting.
    pub(super) fn has_neighbour_of(&self, client: ClientId) -> bool {
        let Some(address) = self.0.shares.get(&client.address()) else {
            return false;
        };
        let connections = &address.children;
        connections.order.values().any(|next| next.client != client)
    }
}

impl<K, T> Default for Level<K, T> {
    fn default() -> Level<K, T> {
        Level {
            virtual_time: 0,
            shares: BTreeMap::new(),
            order: BTreeMap::new(),
            updates: 0,
        }
    }
}

impl<K: Ord, T: Default> Level<K, T> {
    /// Charges `cost` to the share of `key`, and reorders it. `change` edits the share's contents and returns its next
    /// call.
    fn update(&mut self, key: K, cost: u64, change: impl FnOnce(&mut T) -> Option<Ticket>) {
        let share = self.shares.entry(key).or_default();
        match share.position.take() {
            Some(position) => _ = self.order.remove(&position),
            // The share was idle, which earns no credit: it continues from the virtual time at the earliest.
            None => share.charges = share.charges.max(self.virtual_time),
        }

        share.charges += scaled(cost);
        if let Some(next) = change(&mut share.children) {
            let position = (share.charges + scaled(next.cost), next.number);
            share.position = Some(position);
            self.order.insert(position, next);
        }

        self.virtual_time += scaled(cost) / self.shares.len() as u128;
        self.prune();
    }

    /// Removes the shares that are idle and not ahead of the virtual time. That visits all shares, so it runs only
    /// after a proportional number of updates.
    fn prune(&mut self) {
        self.updates += 1;
        if self.updates >= self.shares.len() / 16 {
            self.updates = 0;
            self.shares
                .retain(|_, share| share.position.is_some() || share.charges > self.virtual_time);
        }
    }
}
