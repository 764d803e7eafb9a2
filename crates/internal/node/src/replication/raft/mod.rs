//! Replication with Raft. See docs/design/replication.md.
//!
//! The crate `stentor-raft` has the state machine (the *replica*) and the log on disk. This module connects them to the
//! store and the network:
//!
//! - `driver/`: the task that owns the replica and its log.
//! - `peers/`: the outgoing links to the other members, which run in the driver's task.
//! - `service/`: the gRPC service that the links of the other members connect to.
//! - `measured_disk.rs`: the metrics of the log's writes.
//!
//! Links and service reach the driver through one queue of events (`peers/event.rs`).
//!
//! "The thesis" in these modules is Diego Ongaro's *Consensus: Bridging Theory and Practice* (2014).

mod driver;
mod measured_disk;
mod peers;
mod service;

use stentor_raft::Membership;
use stentor_state::Members;

pub(crate) use self::driver::join;
pub(crate) use self::measured_disk::MeasuredDisk;
pub use self::service::peer_service;

/// Returns the voters and learners that a store has recorded, in the form that the replica uses.
fn membership_of(members: &Members) -> Membership {
    Membership {
        voters: members.voters().collect(),
        learners: members.learners().collect(),
    }
}
