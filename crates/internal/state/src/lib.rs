//! The replicated state machine of a member: keys, leases, cluster members, alarms, users and roles.
//!
//! Every member applies the same log entries in the same order. An entry's effect depends only on the entry and on the
//! state, so all members have the same state at the same log position. This crate knows neither the log nor the
//! network; time and chosen ids are part of the entry.
//!
//! # Design
//!
//! [`StateStore`] combines a [`stentor_mvcc::Store`], which owns the keys and their history, with [`Tables`], which
//! owns the [`Leases`], [`Alarm`]s, [`Members`], and the users and roles ([`auth`]). The tables are an
//! [extension](stentor_mvcc::Extension) of the MVCC store. To the MVCC store, a lease is only a number attached to
//! keys; this crate decides which leases exist, and for how long.
//!
//! A *commit* is one group of entries. Each entry is evaluated on a private copy of the state, and sees the effects of
//! the entries before it. The changes of all entries go to the engine in one atomic batch: records of history, changed
//! records of the tables, and the position of the last entry. A crash therefore leaves a state that the log continues
//! exactly.
//!
//! The new state is then published by replacing a single pointer. A [`StateView`] holds the state that was current when
//! it was created, so it has keys and tables as of the same log position, and never waits. Snapshots are also read from
//! a view.
//!
//! ```
//! use stentor_mvcc::{LogPosition, engine::memory};
//! use stentor_proto::etcdserverpb::{LeaseGrantRequest, PutRequest};
//! use stentor_proto::storagepb::{LogEntry, log_entry::Op};
//! use stentor_state::StateStore;
//!
//! let store = StateStore::open(memory::MemoryEngine::open(&memory::Disk::new())?, Default::default())?;
//! let entry = |op| LogEntry { time_unix_ms: 1_700_000_000_000, op: Some(op), ..Default::default() };
//! let grant = entry(Op::LeaseGrant(LeaseGrantRequest { id: 7, ttl: 60 }));
//! let put = entry(Op::Put(PutRequest { key: "k".into(), lease: 7, ..Default::default() }));
//! store.apply(&[grant, put], LogPosition { term: 1, index: 2 })?;
//!
//! let view = store.view();
//! assert_eq!((view.applied().index, view.leases().len(), view.keys()), (2, 1, 1));
//! # Ok::<(), stentor_mvcc::Error>(())
//! ```

mod alarm;
mod apply;
pub mod auth;
mod ceiling;
mod clock;
mod epochs;
pub mod etcd_snapshot;
mod freeze;
mod identity;
mod journal;
mod lease;
mod limits;
mod lineage;
mod member;
pub mod migration;
mod origin;
mod predecessor;
mod relayed;
mod response;
pub mod snapshot;
mod store;
mod table_rows;
mod tables;
pub mod version;
mod view;

pub use alarm::{Alarm, AlarmKind, SMALL_OVERWRITE_BYTES, is_small_put};
pub use auth::{Auth, Caller};
pub use epochs::EPOCHS_VERSION;
pub use identity::{identity, set_identity};
pub use journal::journal_cursor;
pub use lease::{LEASE_BYTES, Lease, Leases};
pub use limits::OverLimit;
pub use lineage::{lineage, mark_restored};
pub use member::{Members, members};
pub use response::{ApplyOutcome, ApplyResponse};
pub use store::{ApplyInput, MAX_GROUP_BYTES, StateStore};
pub use tables::Tables;
pub use view::StateView;
