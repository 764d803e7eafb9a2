//! The replicated log of Stentor: opaque entries in the same order on every member of a cluster.
//!
//! The `raft` crate ("the library" in these docs) implements the Raft protocol. It is hidden behind this
//! crate's own types, so that it can be replaced, and combined with a log on disk. [`Replica`] is the state
//! machine of one member, without clock, tasks or sockets. Its driver passes in ticks, proposals and
//! messages, then calls [`Replica::advance`], which returns what has to be sent and applied. The driver runs
//! each [`LogWrite`] and [`LogRead`] in the background, while the replica keeps processing input. The crate
//! doesn't know what entries mean.
//!
//! The driver and the links between members need the store and gRPC, so they are in `stentor-node`, in
//! `replication/raft/`.
//!
//! See docs/design/decisions/0009 for the choice of the library.

mod error;
pub mod failpoints;
pub mod log;
mod logger;
mod membership;
mod message;
mod payload;
mod replica;
mod storage;
mod validation;
mod wire;

pub use error::{ProposalRefusal, ReplicaError};
pub use membership::{Membership, MembershipChange};
pub use message::{Lane, ReplicaMessage};
pub use payload::Payload;
pub use replica::{
    CommittedEntry, FinishedRead, FinishedWrite, FollowerStatus, LogRead, LogWrite, Outputs,
    RaftStatus, Replica, ReplicaOptions, Role, Witness,
};
pub use validation::InvalidMessage;
pub use wire::WireError;
