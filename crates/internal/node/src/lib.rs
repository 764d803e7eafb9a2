//! One member of a cluster: its replicated state and its background tasks.
//!
//! [`Node::start`] opens the store and the log, and returns a [`Node`] and its [`Tasks`]. A `Node` has one handle for
//! each subject, such as [`Reads`], [`Writes`] and [`Leases`], and each service of the server keeps those that it needs.
//! This crate knows neither those services nor the command line.
//!
//! ```text
//! write ─► writes (admission) ─► propose ─► replication ─► apply ─► store
//! read  ─► reads ─► read_barrier ─────────► replication, then the store
//! ```
//!
//! Clock, randomness, threads, connections and disks are parameters ([`Environment`], [`Storage`]), so a member can run
//! in a simulation, on one thread and without RocksDB.
//!
//! The body of an `async fn` is compiled in each crate that awaits it. Methods outside the paths of puts and gets
//! therefore return boxed futures.

// The modules are listed in layers. Each one imports only from its own layer and those before it, and never in a circle.

// Parameters and basic types.
mod effects; // Notifications about applied entries.
mod environment; // What a simulation replaces: clock, randomness, threads and connections.
mod error;
pub mod failpoints;
mod metrics;
mod settings;
mod wait;

// What a member has before it talks to its log.
mod admission; // Quota, backpressure, and fairness between clients.
mod bootstrap; // Creates, joins or rejoins a cluster, before the member starts.
mod local_state; // The state that all handles and tasks share.
mod maintenance; // Hashes, snapshots and defragmentation.
mod storage; // Where the store and the log are kept, and how they are opened.

// The two ends of the log, whether that is Raft or a journal.
mod apply; // Applies committed entries to the store.
mod integrity; // Checksums, corruption checks and scrubbing.
mod log_backend; // What Raft and the journal both offer.
mod propose; // Queues an entry, and waits until it is applied.
mod read_barrier; // Holds linearizable reads until the store is current.

// The handles of a `Node`.
mod auth; // Logins, tokens, users and roles.
mod freeze;
mod grpc_status; // Errors as gRPC statuses.
mod history; // Compaction, and the archive.
mod leadership;
mod leases;
mod membership; // Membership changes, and monitoring of the other members.
mod reads;
mod writes;

// The whole member.
mod node;
mod replication; // The drivers of Raft and of the journal.
mod start; // Wires everything together, and lists the tasks and locks.

/// Members whose log is a journal in a database. See docs/design/journal.md.
///
/// [`attach`](journal::attach) prepares a local store, and [`Node::start_on_journal`] starts a member on it.
pub mod journal {
    pub use crate::error::JournalError;
    pub use crate::replication::journal::{Attached, attach, create, declare_foreign, restore};
}

pub use admission::{
    BacklogReport, Backpressure, Delivery, FADE, FairThreads, FanOut, Growth, Holdings, Lateness,
    LowDiskSpace, MAX_BACKLOG_BYTES, MEDIUM_BYTES, ReadAdmission, ResponseMemory, SMALL_BYTES,
    Shortage, SlowReader, SlowReaders, TICK,
};
#[cfg(feature = "jwt")]
pub use auth::Jwt;
pub use auth::{
    Accounts, LoginAttempt, LoginClient, LoginOutcome, LoginThrottle, MAX_PASSWORD_BYTES,
    TokenError,
};
pub use bootstrap::{
    BEFORE_FIRST, Evidence, Founders, JoinError, Joined, KeptLog, MIGRATING, Rejoin, RejoinError,
    Remembered, RestoredError, Sighting, begin_restored, create_or_join, ensure_cluster,
    ensure_no_majority, is_expected, join,
};
pub use environment::{DialFuture, Dialer, Environment, PeerIo, Stopping, Target, Worker, Workers};
#[cfg(feature = "jwt")]
pub use error::JwtError;
pub use error::{Damage, Halt, KeyError, ProposeError, StartError};
pub use grpc_status::store_status;
pub use history::{Compactor, History};
pub use integrity::{InitialCheckError, Integrity};
pub use leadership::{FAILOVER_TIME, LeaderWatch, Leadership};
pub use leases::{Granted, Leases};
pub use local_state::{LocalState, SourceStatus};
pub use maintenance::{Maintenance, OutgoingSnapshot};
pub use membership::{MAX_ASK_BYTES, MemberProgress, Membership, QueryHandler};
pub use metrics::{
    CorruptionMetrics, DiskMetrics, FollowerMetrics, LeaseMetrics, LoginMetrics,
    MetricsBySubsystem, MvccMetrics, NetworkMetrics, NodeMetrics, PeerLabel, PeersLabels,
    RequestKind, RequestMetrics, ServerMetrics,
};
pub use node::Node;
pub use reads::{Consistency, Reads};
pub use replication::raft::peer_service;
pub use settings::{AutoCompaction, CorruptionChecks, NodeSettings, Quota, TokenKind};
#[cfg(feature = "jwt")]
pub use settings::{JwtKey, JwtSettings};
pub use start::Tasks;
pub use storage::{BootMarker, Disks, Received, Storage, diagnose};
pub use writes::{AdmittedWrite, Writes, WritesInFlight};
