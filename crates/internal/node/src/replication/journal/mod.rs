//! Replication through a journal in a database. See docs/design/journal.md.
//!
//! - `attach.rs`: compares the cache with the journal before a start; creates and restores journals.
//! - `driver.rs`: the task that makes the exchanges, and feeds the applier.
//! - `letters.rs`: calls between members.
//! - `attendance.rs`: keeps the list of members equal to those that run.
//! - `snapshots.rs`: writes and loads snapshots, and trims the journal.

mod attach;
mod attendance;
mod driver;
mod error;
mod letters;
mod snapshots;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use stentor_journal::{Cursor, Database, DatabaseError, Letter, Other, Place, Snapshot};
use stentor_mvcc::LogPosition;
use stentor_proto::EtcdError;
use stentor_proto::peerpb::peer_call::Request;
use stentor_proto::peerpb::peer_reply::Response;
use stentor_proto::peerpb::{Clocks, FollowerProgress, ProgressResponse, Vitals};
use stentor_proto::storagepb::JournalCursor;
use stentor_state::Store;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::Status;

pub use self::attach::{Attached, attach, create, restore};
pub(crate) use self::driver::join;
pub use self::error::JournalError;
use self::letters::Calls;
use super::{Backend, Standing};
use crate::effects::{Effect, Subscriber};
use crate::node::Local;
use crate::peers::ReceivedStore;
use crate::proposals::ProposeError;

/// What the driver shares with the other tasks.
struct Journal {
    local: Arc<Local>,
    database: Arc<dyn Database>,
    /// Origin of the protocol's times.
    started: Instant,
    commands: mpsc::Sender<Command>,
    outlook: watch::Sender<Outlook>,
    calls: Calls,
    /// Letters with their receivers.
    outbox: mpsc::Sender<(u64, Letter)>,
}

/// What the driver has last learned from the database. It is published before the rows that came with it are applied.
#[derive(Default)]
struct Outlook {
    others: BTreeMap<u64, Other>,
    snapshot: Option<Snapshot>,
    needs_snapshot: bool,
    error: Option<DatabaseError>,
}

impl Outlook {
    fn is_active(&self, id: u64) -> bool {
        self.others.get(&id).is_some_and(|other| other.is_active)
    }
}

/// A request to the driver.
enum Command {
    TransferLeadership(u64),
    DeclineLeadership,
    Install(Box<Loaded>),
}

/// A snapshot that is complete on disk.
struct Loaded {
    store: ReceivedStore,
    cursor: Cursor,
    applied: LogPosition,
    /// True if it lacks changes that this member has applied.
    contradicts: bool,
}

/// Converts the record of a store, which is missing before the first row.
fn cursor_of(record: Option<JournalCursor>) -> Cursor {
    record.map_or_else(Cursor::default, |record| Cursor {
        place: Place { position: record.position, checksum: record.checksum },
        observable: Place { position: record.observable_position, checksum: record.observable_checksum },
        term: record.term,
        leader: record.leader,
        bytes: record.bytes,
    })
}

/// Returns the vitals of another member. They are empty until it has sent any.
fn vitals_of(other: &Other) -> Vitals {
    Vitals::decode(other.payload.clone()).unwrap_or_default()
}

impl Journal {
    async fn send(&self, command: Command) -> Result<(), EtcdError> {
        self.commands.send(command).await.map_err(|_| EtcdError::Stopped)
    }

    /// Returns the time limit of an exchange or another small call.
    fn call_time(&self) -> Duration {
        error::call_time(self.local.settings.election_timeout)
    }

    fn update_standing(&self) {
        let view = self.local.view();
        // A member serves only once the list of members has it.
        let has_begun = view.lineage().id != 0 && view.members().get(self.local.id()).is_some();
        self.local.standing.send_if_modified(|standing| {
            let now = Standing { has_begun, is_awaited: view.awaits_lineage(), ..*standing };
            std::mem::replace(standing, now) != now
        });
    }
}

impl Subscriber for Journal {
    fn notify(&self, effect: Effect<'_>, _: &Store) {
        if matches!(effect, Effect::MembersChanged | Effect::LineageBegun | Effect::StoreReplaced) {
            self.update_standing();
        }
    }
}

#[tonic::async_trait]
impl Backend for Journal {
    async fn call(&self, to: u64, request: Request) -> Result<Response, Status> {
        letters::call(self, to, request).await
    }

    fn is_active(&self, id: u64) -> bool {
        id == self.local.id() || self.outlook.borrow().is_active(id)
    }

    async fn clocks(&self, of: u64) -> Option<(Clocks, Range<Instant>)> {
        if self.local.clock.origin().is_some() {
            // Presences are less precise than letters, but cost nothing.
            let other = self.outlook.borrow().others.get(&of).filter(|other| other.is_active)?.clone();
            let clocks = vitals_of(&other).clocks?;
            let written = other.written?;
            return Some((clocks, self.started + written.start..self.started + written.end));
        }
        let begun = Instant::now();
        let answer = <dyn Backend>::members(self, of).await.ok()?;
        Some((answer.clocks?, begun..Instant::now()))
    }

    fn timekeepers(&self) -> Vec<u64> {
        let outlook = self.outlook.borrow();
        let running = outlook.others.iter().filter(|(_, other)| other.is_active && !other.payload.is_empty());
        running.map(|(id, _)| *id).chain([self.local.id()]).collect()
    }

    async fn followers(&self) -> Result<ProgressResponse, EtcdError> {
        let committed = self.local.progress.committed();
        let follower = |(id, other): (&u64, &Other)| {
            let Vitals { applied, lag_entries, .. } = vitals_of(other);
            // The presence of an active member is older than its progress.
            let matched = if other.is_active { committed.saturating_sub(lag_entries) } else { applied };
            FollowerProgress { id: *id, matched, recent: other.is_active && !other.declines_leadership }
        };
        let followers = self.outlook.borrow().others.iter().map(follower).collect();
        Ok(ProgressResponse { committed, followers })
    }

    async fn transfer_leadership(&self, to: u64) -> Result<(), EtcdError> {
        self.send(Command::TransferLeadership(to)).await
    }

    async fn decline_leadership(&self) -> Result<(), EtcdError> {
        self.send(Command::DeclineLeadership).await
    }

    fn outage(&self) -> Option<String> {
        let outlook = self.outlook.borrow();
        Some(match &outlook.error {
            Some(error) => error.to_string(),
            None if outlook.needs_snapshot => "this member is loading a snapshot".to_owned(),
            None => "the database is slow or has just failed over, or this member is behind".to_owned(),
        })
    }

    fn database_error(&self) -> Option<DatabaseError> {
        self.outlook.borrow().error.clone()
    }

    fn database_warning(&self) -> Option<String> {
        self.database.warning()
    }

    fn check_reconfiguration(&self) -> Result<(), ProposeError> {
        Err(ProposeError::MembersComeAndGo)
    }
}
