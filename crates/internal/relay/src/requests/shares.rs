//! Shares a resource of the connections to the source between the relay's clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;
use stentor_transport::{ClientId, Ledger};
use tokio_util::sync::CancellationToken;

/// A limited resource, divided among calls. When it runs out, a share is revoked: that of a stalled call, or else the
/// largest share of the client that holds the most. Clones refer to the same resource.
#[derive(Clone, Default)]
pub(super) struct Shares(Arc<Mutex<Holdings>>);

/// The part of a resource that one call holds. It is returned when this is dropped.
pub(super) struct ResourceShare {
    shares: Shares,
    client: ClientId,
    key: ShareKey,
    holder: Arc<ShareHolder>,
}

/// A call, which may hold shares of several resources.
#[derive(Default)]
pub(super) struct ShareHolder {
    revoked: CancellationToken,
    is_stalled: AtomicBool,
}

impl ShareHolder {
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
struct ShareKey {
    amount: usize,
    number: u64,
}

/// No other lock of the relay is taken while this is locked.
#[derive(Default)]
struct Holdings {
    created: u64,
    ledger: Ledger<BTreeMap<ShareKey, Arc<ShareHolder>>>,
}

impl Shares {
    /// Returns an empty share for a call of `client`.
    pub(super) fn share(&self, client: ClientId, holder: Arc<ShareHolder>) -> ResourceShare {
        let mut state = self.0.lock();
        state.created += 1;
        let key = ShareKey {
            amount: 0,
            number: state.created,
        };

        ResourceShare {
            shares: self.clone(),
            client,
            key,
            holder,
        }
    }

    /// Takes one of `count` slots. If none is free, a share is revoked, which may be the new one.
    pub(super) fn take_slot(
        &self,
        count: usize,
        client: ClientId,
        holder: Arc<ShareHolder>,
    ) -> ResourceShare {
        let mut share = self.share(client, holder);
        share.resize(1, count);
        share
    }
}

impl ResourceShare {
    /// Changes the amount, and revokes shares until their total is within `limit`. That may revoke `self`.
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
    pub(super) fn holder(&self) -> &ShareHolder {
        &self.holder
    }
}

impl Drop for ResourceShare {
    fn drop(&mut self) {
        self.resize(0, usize::MAX);
    }
}

impl Holdings {
    fn insert(&mut self, client: ClientId, key: ShareKey, holder: Arc<ShareHolder>) {
        self.ledger.update(client, |total, shares| {
            shares.insert(key, holder);
            total + key.amount
        });
    }

    fn remove(&mut self, client: ClientId, key: ShareKey) -> Option<Arc<ShareHolder>> {
        let holder = self.ledger.note(client)?.remove(&key)?;
        self.ledger.update(client, |total, _| total - key.amount);
        Some(holder)
    }

    /// Returns the largest share of the connection that holds the most, within the address that holds the most. Shares
    /// of stalled calls go first, since they could otherwise keep newer calls out forever.
    fn next_to_revoke(&self) -> Option<(ClientId, ShareKey)> {
        let (client, shares) =
            self.ledger
                .heaviest(|address_total, connection_total, shares| {
                    let (is_stalled, key) = first_to_revoke(shares)?;
                    Some((is_stalled, address_total, connection_total, key))
                })?;
        let (_, key) = first_to_revoke(shares)?;
        Some((client, key))
    }
}

/// Returns the share that a connection loses first, and whether its call has stalled.
fn first_to_revoke(shares: &BTreeMap<ShareKey, Arc<ShareHolder>>) -> Option<(bool, ShareKey)> {
    shares
        .iter()
        .map(|(key, holder)| (holder.is_stalled.load(Relaxed), *key))
        .max()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes a share of a resource of 100 units.
    fn take(shares: &Shares, host: u8, connection: u64, amount: usize) -> ResourceShare {
        let client = ClientId::new(([10, 0, 0, host], 1).into(), connection);
        let mut share = shares.share(client, Arc::default());
        share.resize(amount, 100);
        share
    }

    fn revoked(held: &[ResourceShare]) -> Vec<bool> {
        held.iter()
            .map(|share| share.holder.revoked.is_cancelled())
            .collect()
    }

    #[test]
    fn the_heaviest_connection_of_the_heaviest_address_pays() {
        let shares = Shares::default();
        let mut held = vec![
            take(&shares, 1, 1, 40),
            take(&shares, 2, 2, 25),
            take(&shares, 2, 3, 10),
            take(&shares, 2, 3, 20),
        ];
        assert_eq!(revoked(&held), [false; 4]);

        held.push(take(&shares, 3, 4, 10));
        assert_eq!(revoked(&held), [false, false, false, true, false]);

        // A revoked share takes nothing from others any more.
        held[3].resize(90, 100);
        held.push(take(&shares, 1, 1, 41));
        assert_eq!(revoked(&held), [false, false, false, true, false, true]);

        drop(held);
        let state = shares.0.lock();
        assert!(state.ledger.total() == 0 && state.next_to_revoke().is_none());
    }
}
