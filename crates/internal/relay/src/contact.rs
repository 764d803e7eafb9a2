//! What this member has last heard from the source.

use std::collections::HashMap;
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use stentor_node::SourceStatus;
use tokio::time::Instant;

use crate::relay::Relay;

/// Maximum number of leases that are remembered. They must fit into a message between members.
const MAX_LEASES: usize = 400_000;

/// Maximum time for which a lease is remembered, since it may have been revoked.
const MAX_LEASE_SECONDS: u64 = 24 * 3600;

/// Results of calls to the source, which the member reports in response headers and to other members.
#[derive(Debug, Default)]
pub(crate) struct Contact {
    /// Weak, since the relay owns the member, which owns this.
    relay: Weak<Relay>,
    /// Newest known term of the source; 0 if there is none.
    term: AtomicU64,
    /// True if the source has answered the last periodic call.
    is_reachable: AtomicBool,
    /// Leases that were granted or renewed through this member, with the ends of their TTLs.
    leases: Mutex<HashMap<i64, Instant>>,
}

impl Contact {
    pub(crate) fn new(relay: Weak<Relay>) -> Contact {
        Contact { relay, ..Contact::default() }
    }

    pub(crate) fn saw_term(&self, term: u64) {
        self.term.fetch_max(term, Ordering::Relaxed);
    }

    /// Records a grant or a renewal that the source has confirmed.
    pub(crate) fn saw_lease(&self, id: i64, ttl_seconds: i64) {
        let mut leases = self.leases.lock();
        if ttl_seconds > 0 && (leases.len() < MAX_LEASES || leases.contains_key(&id)) {
            leases.insert(id, Instant::now() + Duration::from_secs(ttl_seconds.unsigned_abs().min(MAX_LEASE_SECONDS)));
        }
    }

    pub(crate) fn forget_ended_leases(&self) {
        let now = Instant::now();
        self.leases.lock().retain(|_, end| *end > now);
    }

    pub(crate) fn set_reachable(&self, is_reachable: bool) {
        self.is_reachable.store(is_reachable, Ordering::Relaxed);
    }
}

impl SourceStatus for Contact {
    fn term(&self) -> Option<u64> {
        Some(self.term.load(Ordering::Relaxed)).filter(|term| *term > 0)
    }

    fn is_reachable(&self) -> bool {
        self.is_reachable.load(Ordering::Relaxed)
    }

    fn is_healthy(&self) -> bool {
        self.relay.upgrade().is_some_and(|relay| relay.is_healthy())
    }

    fn forwarded_leases(&self) -> Vec<i64> {
        self.forget_ended_leases();
        self.leases.lock().keys().copied().collect()
    }
}
