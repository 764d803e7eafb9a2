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
type Calls = BTreeMap<u64, Ticket>;

/// Orders calls. The client that would have the least charges after its next call goes first.
#[derive(Debug, Default)]
pub(super) struct Queue(Level<IpAddr, Level<ClientId, Calls>>);

/// Addresses, or the connections of one address, that wait or have had more than their share.
#[derive(Debug)]
struct Level<K, T> {
    /// The charges that each would have if all had been served equally. Newcomers start here.
    even: u128,
    shares: BTreeMap<K, Share<T>>,
    /// The next call of each share that has one.
    order: BTreeMap<Place, Ticket>,
    /// Number of updates since idle shares were last removed.
    updates: usize,
}

/// The charges after a call, and its number.
type Place = (u128, u64);

#[derive(Debug, Default)]
struct Share<T> {
    /// Sum of the costs so far, [scaled].
    charges: u128,
    place: Option<Place>,
    below: T,
}

/// Scales a cost, so that even the smallest can be divided between many shares.
fn scaled(cost: u64) -> u128 {
    u128::from(cost) << 20
}

impl Queue {
    /// Charges `cost` to a client, and lets `change` add or remove its calls.
    pub(super) fn update(&mut self, client: ClientId, cost: u64, change: impl FnOnce(&mut Calls)) {
        self.0.update(client.address(), cost, |connections| {
            connections.update(client, cost, |calls| {
                change(calls);
                calls.values().next().copied()
            });
            connections.order.values().next().copied()
        });
    }

    /// Returns the next call of each address, in the order of their turns.
    pub(super) fn by_address(&self) -> impl Iterator<Item = Ticket> {
        self.0.order.values().copied()
    }

    /// Returns whether another connection of the client's address is waiting.
    pub(super) fn has_neighbour_of(&self, client: ClientId) -> bool {
        let address = self.0.shares.get(&client.address());
        address.is_some_and(|address| {
            address
                .below
                .order
                .values()
                .any(|next| next.client != client)
        })
    }
}

impl<K, T> Default for Level<K, T> {
    fn default() -> Level<K, T> {
        Level {
            even: 0,
            shares: BTreeMap::new(),
            order: BTreeMap::new(),
            updates: 0,
        }
    }
}

impl<K: Ord, T: Default> Level<K, T> {
    /// Charges a share, and moves it to the place of its next call, which `change` returns.
    fn update(&mut self, key: K, cost: u64, change: impl FnOnce(&mut T) -> Option<Ticket>) {
        let share = self.shares.entry(key).or_default();
        match share.place.take() {
            Some(place) => _ = self.order.remove(&place),
            // Being idle earns no credit.
            None => share.charges = share.charges.max(self.even),
        }
        share.charges += scaled(cost);
        if let Some(next) = change(&mut share.below) {
            self.order.insert(
                *share
                    .place
                    .insert((share.charges + scaled(next.cost), next.number)),
                next,
            );
        }
        self.even += scaled(cost) / self.shares.len() as u128;
        self.updates += 1;
        if self.updates >= self.shares.len() / 16 {
            self.updates = 0;
            self.shares
                .retain(|_, share| share.place.is_some() || share.charges > self.even);
        }
    }
}
