//! A member of a cluster: its replicated state and its background tasks.
//!
//! [`Node::start`] opens the store and the log, and starts the background tasks. The services of the server use the
//! member through [`Node`]: they propose writes, read at a barrier, and manage leases, members and the store. This
//! crate knows neither those services nor the command line.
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
mod quota;
mod reads;
mod semaphore;

// Logins and tokens.
mod auth;

// The path of a write, and communication with the other members.
mod cluster;
mod lessor;
mod peers;
mod proposals;
mod replication;

// The member and its background tasks.
mod archiver;
mod checkpoints;
mod compactor;
mod corruption;
mod node;
mod peer_service;
mod start;
mod status;

#[cfg(feature = "jwt")]
pub use auth::{Jwt, JwtError, JwtSettings, Key};
pub use auth::{KeyError, TokenError, TokenKind};
pub use cluster::{JoinError, Joined, RestoredError, begin_restored, ensure_new, join};
pub use corruption::InitialCheckError;
pub use dial::{DialFuture, Dialer, PeerIo, Target};
pub use environment::{Environment, Stopping, Worker, Workers};
pub use metrics::{
    CorruptionMetrics, DiskMetrics, FollowerMetrics, Handles, LeaseMetrics, LoginMetrics, Metrics, MvccMetrics,
    NetworkMetrics, PeerLabel, PeersLabels, RequestKind, RequestMetrics, ServerMetrics,
};
pub use node::{Granted, LeaderWatch, MemberProgress, Node, Snapshot};
pub use peer_service::{PeerService, peer_service};
pub use proposals::{Halt, MAX_PENDING, ProposeError};
pub use reads::{Admitted, ReadAdmission, SMALL_BYTES};
pub use settings::{AutoCompaction, CorruptionChecks, Quota, Settings};
pub use start::{Running, StartError};
pub use status::store_status;
pub use storage::{Disks, Received, Storage};
