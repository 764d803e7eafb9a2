//! Shares a resource of the connections to the source between the relay's clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;
use stentor_transport::{ClientId, Ledger};
use tokio_util::sync::CancellationToken;

/// A resource. When it is short, a stalled call loses its share, or else the client that holds the most loses its
/// largest one. Clones refer to the same resource.
#[derive(Clone, Default)]
pub(super) struct Shares(Arc<Mutex<Holdings>>);

/// The part of a resource that one call holds. It is returned when this is dropped.
pub(super) struct Share {
    shares: Shares,
    client: ClientId,
    key: Key,
    holder: Arc<Holder>,
}

/// A call, which may hold shares of several resources.
#[derive(Default)]
pub(super) struct Holder {
    revoked: CancellationToken,
    is_stalled: AtomicBool,
}

impl Holder {
    /// Waits until one of the shares is revoked. The call must then release what it holds. Cancel safe.
    pub(super) async fn revoked(&self) {
        self.revoked.cancelled().await;
    }

    /// Records whether the client has stopped reading the response.
    pub(super) fn set_stalled(&self, is_stalled: bool) {
        self.is_stalled.store(is_stalled, Relaxed);
    }
}

/// Orders the shares of a client. Of equal ones, the newest is revoked first, so that older calls can finish.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    amount: usize,
    number: u64,
}

/// No other lock of the relay is taken while this is locked.
#[derive(Default)]
struct Holdings {
    created: u64,
    ledger: Ledger<BTreeMap<Key, Arc<Holder>>>,
}

impl Shares {
    /// Returns an empty share for a call of `client`.
    pub(super) fn share(&self, client: ClientId, holder: Arc<Holder>) -> Share {
        let mut state = self.0.lock();
        state.created += 1;
        let key = Key {
            amount: 0,
            number: state.created,
        };
        Share {
            shares: self.clone(),
            client,
            key,
            holder,
        }
    }

    /// Takes one of `count` slots. If none is free, a share is revoked, which may be the new one.
    pub(super) fn one_of(&self, count: usize, client: ClientId, holder: Arc<Holder>) -> Share {
        let mut share = self.share(client, holder);
        share.resize(1, count);
        share
    }
}

impl Share {
    /// Changes the amount, and revokes shares until all of them together are within `limit`. This one may be among
    /// them.
    pub(super) fn resize(&mut self, amount: usize, limit: usize) {
        if amount == self.key.amount {
            return;
        }
        let mut state = self.shares.0.lock();
        state.remove(self.client, self.key);
        self.key.amount = amount;
        if amount == 0 || self.holder.revoked.is_cancelled() {
            return;
        }
        state.insert(self.client, self.key, self.holder.clone());
        while state.ledger.total() > limit
            && let Some((client, key)) = state.next_to_revoke()
            && let Some(holder) = state.remove(client, key)
        {
            holder.revoked.cancel();
        }
    }

    /// Returns the call that holds the share.
    pub(super) fn holder(&self) -> &Holder {
        &self.holder
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.resize(0, usize::MAX);
    }
}

impl Holdings {
    fn insert(&mut self, client: ClientId, key: Key, holder: Arc<Holder>) {
        self.ledger.update(client, |total, shares| {
            shares.insert(key, holder);
            total + key.amount
        });
    }

    fn remove(&mut self, client: ClientId, key: Key) -> Option<Arc<Holder>> {
        let holder = self.ledger.note(client)?.remove(&key)?;
        self.ledger.update(client, |total, _| total - key.amount);
        Some(holder)
    }

    /// Returns the largest share of the heaviest connection of the heaviest address. If any calls have stalled, it is
    /// one of theirs: otherwise they could keep newer calls out for good.
    fn next_to_revoke(&self) -> Option<(ClientId, Key)> {
        let (client, shares) = self.ledger.heaviest(|address, own, shares| {
            weakest(shares).map(|(is_stalled, key)| (is_stalled, address, own, key))
        })?;
        let (_, key) = weakest(shares)?;
        Some((client, key))
    }
}

/// Returns the share that a connection loses first, and whether its call has stalled.
fn weakest(shares: &BTreeMap<Key, Arc<Holder>>) -> Option<(bool, Key)> {
    shares
        .iter()
        .map(|(key, holder)| (holder.is_stalled.load(Relaxed), *key))
        .max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_heaviest_connection_of_the_heaviest_address_pays() {
        let shares = Shares::default();
        let take = |host: u8, connection, amount| {
            let mut share = shares.share(
                ClientId::new(([10, 0, 0, host], 1).into(), connection),
                Arc::default(),
            );
            share.resize(amount, 100);
            share
        };
        let mut held = vec![
            take(1, 1, 40),
            take(2, 2, 25),
            take(2, 3, 10),
            take(2, 3, 20),
        ];
        let revoked = |held: &[Share]| {
            Vec::from_iter(held.iter().map(|share| share.holder.revoked.is_cancelled()))
        };
        assert_eq!(revoked(&held), [false; 4]);
        held.push(take(3, 4, 10));
        assert_eq!(revoked(&held), [false, false, false, true, false]);
        // A revoked share takes nothing from others any more.
        held[3].resize(90, 100);
        held.push(take(1, 1, 41));
        assert_eq!(revoked(&held), [false, false, false, true, false, true]);
        drop(held);
        let state = shares.0.lock();
        assert!(state.ledger.total() == 0 && state.next_to_revoke().is_none());
    }
}
