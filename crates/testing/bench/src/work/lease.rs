//! Lease workloads.

use bytes::Bytes;
use stentor_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest};

use crate::clients::{Work, WorkUnit};
use crate::scan::Answer;
use crate::wire::framed;

/// TTL in seconds; no lease expires during a measurement.
const TTL: i64 = 3_600;

/// Grants leases with consecutive ids.
pub struct Grants {
    first: i64,
}

impl Grants {
    /// Starts with id `first`.
    pub fn from(first: i64) -> Grants {
        Grants { first }
    }
}

impl Work for Grants {
    fn method(&self) -> &'static str {
        "etcdserverpb.Lease/LeaseGrant"
    }

    fn request(&self, turn: WorkUnit) -> Bytes {
        framed(&LeaseGrantRequest { id: self.first.saturating_add_unsigned(turn.number), ttl: TTL })
    }

    fn is_right(&self, turn: WorkUnit, answer: &Answer) -> bool {
        (answer.second, answer.third) == (self.first.saturating_add_unsigned(turn.number), TTL)
    }
}

/// Keeps leases alive in turn. Each message has its own stream, like `etcdctl lease keep-alive --once`.
pub struct KeepAlive {
    first: i64,
    count: u64,
}

impl KeepAlive {
    /// Uses `count` leases from id `first` on.
    pub fn of(first: i64, count: u64) -> KeepAlive {
        KeepAlive { first, count: count.max(1) }
    }

    fn id(&self, number: u64) -> i64 {
        self.first.saturating_add_unsigned(number % self.count)
    }

    /// Returns the request for a lease.
    pub fn message(&self, number: u64) -> Bytes {
        framed(&LeaseKeepAliveRequest { id: self.id(number) })
    }

    /// Returns whether a response confirms a lease.
    pub fn is_kept_alive(&self, number: u64, answer: &Answer) -> bool {
        (answer.second, answer.third) == (self.id(number), TTL)
    }
}

impl Work for KeepAlive {
    fn method(&self) -> &'static str {
        "etcdserverpb.Lease/LeaseKeepAlive"
    }

    fn request(&self, turn: WorkUnit) -> Bytes {
        self.message(turn.number)
    }

    fn is_right(&self, turn: WorkUnit, answer: &Answer) -> bool {
        self.is_kept_alive(turn.number, answer)
    }
}
