//! A member of a cluster: its replicated state and its background tasks.
//!
//! [`Node::start`] opens the store and the log, and starts the background tasks. A [`Node`] has one handle for each
//! subject, such as [`Reads`], [`Writes`] and [`Leases`], and each service of the server keeps those that it needs.
//! This crate knows neither those services nor the command line.
//!
//! The body of an `async fn` is compiled in each crate that awaits it. Methods outside the paths of puts and gets
//! therefore return boxed futures.
//!
//! Clock, randomness, threads, connections and disks are parameters ([`Environment`], [`Storage`]), so a member can run
//! in a simulation, on one thread and without RocksDB.

// Parameters of a member.
mod blocking;
mod dial;
mod environment;
pub mod failpoints;
mod metrics;
mod settings;
mod storage;

// Limits for calls and for the store.
mod admission;
mod backpressure;
mod pacer;
mod quota;
mod shares;
mod threads;

// Logins and tokens.
mod auth;

// The path of a write, and communication with the other members.
mod clock;
mod cluster;
mod effects;
mod lessor;
mod peers;
mod proposals;
mod replication;

// The member and its background tasks.
mod answers;
mod checkpoints;
mod corruption;
mod integrity;
mod node;
mod peer_service;
mod scrub;
mod start;
mod status;
mod wait;

/// Members whose log is a journal in a database. See docs/design/journal.md.
///
/// [`attach`](journal::attach) prepares a cache, and [`Node::start_on_journal`] starts a member on it.
pub mod journal {
    pub use crate::replication::journal::{Attached, JournalError, attach, create, restore};
}

pub use admission::{MEDIUM_BYTES, ReadAdmission, SMALL_BYTES, Share};
pub use auth::{Attempt, KeyError, LoginClient, LoginThrottle, Outcome, TokenError, TokenKind};
#[cfg(feature = "jwt")]
pub use auth::{Jwt, JwtError, JwtSettings, Key};
pub use backpressure::{Backpressure, Delivery, FADE, Lateness, MAX_BACKLOG_BYTES, TICK};
pub use cluster::{
    BEFORE_FIRST, JoinError, Joined, KeptLog, Rejoin, RejoinError, Remembered, RestoredError, begin_restored,
    create_or_join, ensure_cluster, ensure_new, ensure_no_majority, join, without_data,
};
pub use corruption::InitialCheckError;
pub use dial::{DialFuture, Dialer, PeerIo, Target};
pub use environment::{Environment, Stopping, Worker, Workers};
pub use integrity::{Damage, Integrity};
pub use metrics::{
    CorruptionMetrics, DiskMetrics, FollowerMetrics, Handles, LeaseMetrics, LoginMetrics, Metrics, MvccMetrics,
    NetworkMetrics, PeerLabel, PeersLabels, RequestKind, RequestMetrics, ServerMetrics,
};
pub use node::{
    Accounts, Answerer, Compactor, Consistency, FAILOVER_TIME, Granted, History, LeaderWatch, Leadership, Leases,
    Local, MAX_ASK_BYTES, Maintenance, MemberProgress, Membership, Node, Reads, Snapshot, SourceStatus, Writes,
};
pub use peer_service::peer_service;
pub use proposals::{Halt, ProposeError};
pub use quota::Growth;
pub use settings::{AutoCompaction, CorruptionChecks, Memory, Quota, Settings};
pub use start::{Running, StartError, diagnose};
pub use status::store_status;
pub use storage::{Disks, Received, Storage};
pub use threads::FairThreads;
