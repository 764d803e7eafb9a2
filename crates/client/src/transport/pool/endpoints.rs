//! The endpoints and their connections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use crate::endpoint::Endpoint;
use crate::transport::connection::{Connection, DialHistory, Purpose};
use crate::transport::pool::health::Health;
use crate::transport::single_flight::SingleFlight;

/// The endpoints by number. Numbers are not reused.
pub(super) struct Endpoints {
    pub(super) known: BTreeMap<usize, Arc<PooledEndpoint>>,
    next: usize,
    /// Endpoints last set by the program. The cluster may have reported others since.
    pub(super) original: Vec<Endpoint>,
}

pub(super) struct PooledEndpoint {
    pub(super) endpoint: Endpoint,
    /// Connections by [`Purpose`].
    slots: [Slot; 8],
    /// The task that checks the endpoint, or did so last.
    pub(super) check: Mutex<Option<AbortOnDropHandle<()>>>,
}

/// The connection of one purpose to one endpoint.
#[derive(Default)]
pub(super) struct Slot {
    pub(super) connection: SingleFlight<Connection>,
    /// Connections opened or tried so far.
    pub(super) dials: AtomicU64,
    pub(super) history: Arc<DialHistory>,
}

impl Endpoints {
    /// Creates the set from the program's endpoints.
    pub(super) fn new(original: Vec<Endpoint>) -> Endpoints {
        let known: BTreeMap<_, _> = original
            .iter()
            .cloned()
            .map(PooledEndpoint::new)
            .enumerate()
            .collect();
        Endpoints {
            next: known.len(),
            known,
            original,
        }
    }

    /// Replaces all endpoints. Those with an equal host and port keep their state.
    pub(super) fn set(&mut self, endpoints: Vec<Endpoint>, health: &mut Health) {
        let named = |member: &PooledEndpoint| {
            endpoints
                .iter()
                .any(|e| e.authority() == member.endpoint.authority())
        };
        self.known.retain(|&index, member| {
            let stays = named(member);
            if !stays {
                health.remove(index);
            }
            stays
        });
        self.add(endpoints, health);
    }

    /// Adds missing endpoints. Returns false if there are none.
    pub(super) fn add(&mut self, endpoints: Vec<Endpoint>, health: &mut Health) -> bool {
        let before = self.next;
        for endpoint in endpoints {
            if self
                .known
                .values()
                .all(|member| member.endpoint.authority() != endpoint.authority())
            {
                self.known.insert(self.next, PooledEndpoint::new(endpoint));
                health.add(self.next);
                self.next += 1;
            }
        }
        self.next > before
    }
}

impl PooledEndpoint {
    fn new(endpoint: Endpoint) -> Arc<PooledEndpoint> {
        Arc::new(PooledEndpoint {
            endpoint,
            slots: Default::default(),
            check: Mutex::default(),
        })
    }

    pub(super) fn slot(&self, purpose: Purpose) -> &Slot {
        &self.slots[purpose as usize]
    }

    /// Discards the connections that may lead to a member; all of them if it is unknown.
    pub(super) fn leave(&self, member: Option<&u64>) {
        for slot in &self.slots {
            slot.connection.discard(|held| {
                held.member
                    .get()
                    .zip(member)
                    .is_none_or(|(held, member)| held == member)
            });
        }
    }
}
