//! Replication through a journal in a database. See docs/design/journal.md.
//!
//! The crate `stentor-journal` has the state machine and the SQL. This module connects them to the member's store,
//! which is only a local copy of what the journal holds:
//!
//! - `attach.rs`: compares the local store with the journal before a start; creates and restores journals.
//! - `disagreements.rs`: stores and settles reports of local stores that the journal doesn't continue.
//! - `inspector.rs`: reads the journal without being a member.
//! - `driver.rs`: the task that makes the exchanges, and feeds the applier.
//! - `messages.rs`: calls between members.
//! - `membership.rs`: adds members when they start, and removes them when their heartbeats stop.
//! - `snapshots.rs`: writes and loads snapshots, and trims the journal.
//! - `chunks.rs`: reads the chunks of a snapshot, and repeats calls that were lost.
//! - `outage.rs`: the timeouts of calls to the database.

mod attach;
mod chunks;
mod disagreements;
mod driver;
mod epochs;
mod inspector;
mod membership;
mod messages;
mod outage;
mod snapshots;
mod versions;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use stentor_journal::{
    Database, DatabaseError, Disagreement, JournalPlace, JournalSnapshot, Peer, PeerMessage,
    RowCursor,
};
use stentor_mvcc::LogPosition;
use stentor_proto::EtcdError;
use stentor_proto::peerpb::peer_call::Request;
use stentor_proto::peerpb::peer_reply::Response;
use stentor_proto::peerpb::{Clocks, FollowerProgress, ProgressResponse, Vitals};
use stentor_proto::storagepb::JournalCursor;
use stentor_state::StateStore;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::Status;

pub use self::attach::{Attached, attach, create, restore};
pub use self::disagreements::declare_foreign;
pub(crate) use self::driver::join;
use self::messages::AwaitedReplies;
use crate::effects::{Effect, EffectListener};
use crate::error::ProposeError;
use crate::integrity::Integrity;
use crate::local_state::{LineageStatus, LocalState};
use crate::log_backend::Backend;
use crate::storage::ReceivedStore;

/// What the driver shares with the other tasks.
struct Journal {
    local: Arc<LocalState>,
    integrity: Arc<Integrity>,
    database: Arc<dyn Database>,
    /// The generation of the journal that this member follows. A member has to start again to follow another one.
    generation: u64,
    /// Origin of the protocol's times.
    started: Instant,
    commands: mpsc::Sender<DriverCommand>,
    state: watch::Sender<ClusterState>,
    calls: AwaitedReplies,
    /// Messages to send, each with the id of its receiver.
    outbox: mpsc::Sender<(u64, PeerMessage)>,
}

/// What the driver has last learned from the database. It is published before the rows that came with it are applied.
#[derive(Default)]
struct ClusterState {
    peers: BTreeMap<u64, Peer>,
    snapshot: Option<JournalSnapshot>,
    needs_snapshot: bool,
    disagreements: Vec<Disagreement>,
    error: Option<DatabaseError>,
    /// The [tables](stentor_journal::Response::tables) that linearizable reads last came from; 0 until then.
    tables: u64,
}

impl ClusterState {
    fn is_active(&self, id: u64) -> bool {
        self.peers.get(&id).is_some_and(|peer| peer.is_active)
    }
}

/// A request to the driver.
enum DriverCommand {
    TransferLeadership(u64),
    DeclineLeadership,
    Install(Box<LoadedSnapshot>),
}

/// A snapshot that is complete on disk.
struct LoadedSnapshot {
    store: ReceivedStore,
    content: SnapshotContent,
}

/// Where a loaded snapshot ends, and whether it continues the local store.
struct SnapshotContent {
    cursor: RowCursor,
    applied: LogPosition,
    /// True if it lacks changes that this member has applied.
    contradicts: bool,
}

/// Converts the cursor that a store has recorded. A store has none before the first row.
fn cursor_of(record: Option<JournalCursor>) -> RowCursor {
    let Some(record) = record else {
        return RowCursor::default();
    };

    RowCursor {
        place: JournalPlace {
            position: record.position,
            checksum: record.checksum,
        },
        observable: JournalPlace {
            position: record.observable_position,
            checksum: record.observable_checksum,
        },
        term: record.term,
        leader: record.leader,
        bytes: record.bytes,
    }
}

/// Converts a cursor to the record that a store keeps.
fn record_of(cursor: RowCursor) -> JournalCursor {
    JournalCursor {
        position: cursor.place.position,
        checksum: cursor.place.checksum,
        term: cursor.term,
        leader: cursor.leader,
        bytes: cursor.bytes,
        observable_position: cursor.observable.position,
        observable_checksum: cursor.observable.checksum,
    }
}

/// Decodes the progress and clocks in a peer's heartbeat. They are empty until it has sent any.
fn vitals_of(peer: &Peer) -> Vitals {
    Vitals::decode(peer.payload.clone()).unwrap_or_default()
}

/// Estimates how much of the log a peer has, when this member knows the entries up to `committed`.
fn progress_of(id: u64, peer: &Peer, committed: u64) -> FollowerProgress {
    let vitals = vitals_of(peer);
    // An active peer has advanced since its heartbeat, so its lag is a better estimate than its applied index.
    let matched = if peer.is_active {
        committed.saturating_sub(vitals.lag_entries)
    } else {
        vitals.applied
    };

    FollowerProgress {
        id,
        matched,
        recent: peer.is_active && !peer.declines_leadership,
    }
}

impl Journal {
    async fn send(&self, command: DriverCommand) -> Result<(), EtcdError> {
        self.commands
            .send(command)
            .await
            .map_err(|_| EtcdError::Stopped)
    }

    /// Returns the timeout of an exchange or another small call.
    fn call_timeout(&self) -> Duration {
        outage::call_timeout(self.local.settings.election_timeout)
    }

    /// Returns the clocks in the heartbeat of an active peer, and bounds on the time at which it read them.
    fn clocks_in_heartbeat(&self, member: u64) -> Option<(Clocks, Range<Instant>)> {
        let peer = self.state.borrow().peers.get(&member)?.clone();
        if !peer.is_active {
            return None;
        }

        let clocks = vitals_of(&peer).clocks?;
        let written = peer.written?;
        let read_within = self.started + written.start..self.started + written.end;
        Some((clocks, read_within))
    }

    fn update_lineage_status(&self) {
        let view = self.local.view();
        // A member serves clients only once it is in the list of members.
        let has_begun = view.lineage().id != 0 && view.members().get(self.local.id()).is_some();

        self.local.lineage_status.send_if_modified(|status| {
            let now = LineageStatus {
                has_begun,
                is_awaited: view.awaits_lineage(),
                ..*status
            };
            std::mem::replace(status, now) != now
        });
    }
}

impl EffectListener for Journal {
    fn notify(&self, effect: Effect<'_>, _: &StateStore) {
        if matches!(
            effect,
            Effect::MembersChanged | Effect::LineageBegun | Effect::StoreReplaced
        ) {
            self.update_lineage_status();
        }
    }
}

#[tonic::async_trait]
impl Backend for Journal {
    async fn call(&self, to: u64, request: Request) -> Result<Response, Status> {
        messages::call(self, to, request).await
    }

    fn is_active(&self, id: u64) -> bool {
        id == self.local.id() || self.state.borrow().is_active(id)
    }

    async fn clocks(&self, member: u64) -> Option<(Clocks, Range<Instant>)> {
        if self.local.clock.origin().is_some() {
            // Once the cluster time is known, use the clocks in the peer's heartbeat. That is less precise than a call,
            // but free.
            return self.clocks_in_heartbeat(member);
        }

        let begun = Instant::now();
        let response = <dyn Backend>::members(self, member).await.ok()?;
        Some((response.clocks?, begun..Instant::now()))
    }

    fn timekeepers(&self) -> Vec<u64> {
        let state = self.state.borrow();
        let running = state
            .peers
            .iter()
            .filter(|(_, peer)| peer.is_active && !peer.payload.is_empty());
        running
            .map(|(id, _)| *id)
            .chain([self.local.id()])
            .collect()
    }

    async fn followers(&self) -> Result<ProgressResponse, EtcdError> {
        let committed = self.local.progress.committed();
        let followers = self
            .state
            .borrow()
            .peers
            .iter()
            .map(|(id, peer)| progress_of(*id, peer, committed))
            .collect();
        Ok(ProgressResponse {
            committed,
            followers,
        })
    }

    async fn transfer_leadership(&self, to: u64) -> Result<(), EtcdError> {
        self.send(DriverCommand::TransferLeadership(to)).await
    }

    async fn decline_leadership(&self) -> Result<(), EtcdError> {
        self.send(DriverCommand::DeclineLeadership).await
    }

    fn outage(&self) -> Option<String> {
        let state = self.state.borrow();
        Some(match &state.error {
            Some(error) => error.to_string(),
            None if state.needs_snapshot => "this member is loading a snapshot".to_owned(),
            None => {
                "the database is slow or has just failed over, or this member is behind".to_owned()
            }
        })
    }

    fn database_error(&self) -> Option<DatabaseError> {
        self.state.borrow().error.clone()
    }

    fn database_warning(&self) -> Option<String> {
        self.database.warning()
    }

    fn disagreements(&self) -> Vec<Disagreement> {
        self.state.borrow().disagreements.clone()
    }

    fn check_reconfiguration(&self) -> Result<(), ProposeError> {
        Err(ProposeError::MembersComeAndGo)
    }
}
