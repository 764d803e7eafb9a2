//! Records how much of a resource each address and each connection holds.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::client::ClientId;

/// The amounts that connections and their addresses hold. While a connection holds anything, the caller can attach a
/// *note* of type `T` to it.
#[derive(Debug, Default)]
pub struct Ledger<T = ()> {
    total: usize,
    addresses: BTreeMap<IpAddr, AddressEntry<T>>,
}

#[derive(Debug, Default)]
struct AddressEntry<T> {
    total: usize,
    connections: BTreeMap<ClientId, (usize, T)>,
}

impl<T: Default> Ledger<T> {
    /// Returns the sum of all amounts.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns what all connections of an address hold.
    pub fn of_address(&self, address: IpAddr) -> usize {
        self.addresses
            .get(&address)
            .map_or(0, |address| address.total)
    }

    /// Returns what a connection holds.
    pub fn of_connection(&self, client: ClientId) -> usize {
        self.addresses
            .get(&client.address())
            .and_then(|address| address.connections.get(&client))
            .map_or(0, |(amount, _)| *amount)
    }

    /// Returns the note of a connection, unless it holds nothing.
    pub fn note(&mut self, client: ClientId) -> Option<&mut T> {
        let address = self.addresses.get_mut(&client.address())?;
        let (_, note) = address.connections.get_mut(&client)?;
        Some(note)
    }

    /// Returns the note of each connection, with the amount of its address.
    pub(crate) fn notes(&self) -> impl Iterator<Item = (usize, &T)> {
        self.addresses.values().flat_map(|address| {
            address
                .connections
                .values()
                .map(|(_, note)| (address.total, note))
        })
    }

    /// Replaces what a connection holds by the result of `change`, which may also edit its note.
    pub fn update(&mut self, client: ClientId, change: impl FnOnce(usize, &mut T) -> usize) {
        let address = self.addresses.entry(client.address()).or_default();
        let (amount, note) = address.connections.entry(client).or_default();

        let before = *amount;
        *amount = change(before, note);
        address.total = address.total - before + *amount;
        self.total = self.total - before + *amount;

        if address.total == 0 {
            self.addresses.remove(&client.address());
        } else if *amount == 0 {
            address.connections.remove(&client);
        }
    }

    /// Returns whether both a connection and its address hold at least their even share of `amount`.
    pub(crate) fn has_share(&self, client: ClientId, amount: usize) -> bool {
        let Some(address) = self.addresses.get(&client.address()) else {
            return false;
        };

        let share = amount / self.addresses.len();
        address.total >= share && self.of_connection(client) >= share / address.connections.len()
    }

    /// Returns the connection with the greatest `weight`, which is called with the amount of its address, its own
    /// amount and its note.
    pub fn heaviest<W: Ord>(
        &self,
        weight: impl Fn(usize, usize, &T) -> W,
    ) -> Option<(ClientId, &T)> {
        let weighed = self.addresses.values().flat_map(|address| {
            address.connections.iter().map(|(client, (amount, note))| {
                (weight(address.total, *amount, note), *client, note)
            })
        });

        let (_, client, note) = weighed.max_by(|(a, ..), (b, ..)| a.cmp(b))?;
        Some((client, note))
    }
}
