//! The endpoints and their connections.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use crate::endpoint::Endpoint;
use crate::transport::connection::{DialHistory, PooledConnection, Purpose};
use crate::transport::pool::health::Health;
use crate::transport::single_flight::SingleFlight;

/// The endpoints by index. Indexes are not reused.
pub(super) struct Endpoints {
    pub(super) known: BTreeMap<usize, Arc<PooledEndpoint>>,
    next_index: usize,
    /// Endpoints last set by the program. The cluster may have reported others since.
    pub(super) original: Vec<Endpoint>,
}

pub(super) struct PooledEndpoint {
    pub(super) endpoint: Endpoint,
    /// Connections by [`Purpose`].
    slots: [PurposeSlot; 8],
    /// The task that checks the endpoint, or did so last.
    pub(super) check: Mutex<Option<AbortOnDropHandle<()>>>,
}

/// The connection of one purpose to one endpoint.
#[derive(Default)]
pub(super) struct PurposeSlot {
    pub(super) connection: SingleFlight<PooledConnection>,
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
            next_index: known.len(),
            known,
            original,
        }
    }

    /// Replaces all endpoints. Those with an equal host and port keep their state.
    pub(super) fn set(&mut self, endpoints: Vec<Endpoint>, health: &mut Health) {
        self.known.retain(|&index, known| {
            let stays = endpoints
                .iter()
                .any(|endpoint| known.has_address_of(endpoint));
            if !stays {
                health.remove(index);
            }
            stays
        });

        self.add(endpoints, health);
    }

    /// Adds the endpoints that aren't known yet. Returns whether there were any.
    pub(super) fn add(&mut self, endpoints: Vec<Endpoint>, health: &mut Health) -> bool {
        let first_new_index = self.next_index;
        for endpoint in endpoints {
            if !self.has(&endpoint) {
                self.known
                    .insert(self.next_index, PooledEndpoint::new(endpoint));
                health.add(self.next_index);
                self.next_index += 1;
            }
        }
        self.next_index > first_new_index
    }

    /// Returns the known endpoints, and those of the program that the cluster's member list has replaced.
    pub(super) fn known_and_original(&self) -> Vec<Endpoint> {
        let known = self.known.values().map(|known| &known.endpoint);
        let replaced = self.original.iter().filter(|original| !self.has(original));
        known.chain(replaced).cloned().collect()
    }

    fn has(&self, endpoint: &Endpoint) -> bool {
        self.known
            .values()
            .any(|known| known.has_address_of(endpoint))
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

    fn has_address_of(&self, other: &Endpoint) -> bool {
        self.endpoint.authority() == other.authority()
    }

    pub(super) fn slot(&self, purpose: Purpose) -> &PurposeSlot {
        &self.slots[purpose as usize]
    }

    /// Discards the connections that may lead to a member, or all connections if the member is unknown.
    pub(super) fn discard_connections(&self, member: Option<&u64>) {
        for slot in &self.slots {
            slot.connection
                .discard(|connection| match (connection.member.get(), member) {
                    (Some(reached), Some(member)) => reached == member,
                    _ => true,
                });
        }
    }
}
