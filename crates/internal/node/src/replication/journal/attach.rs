//! What happens before a member starts: the journal is created, restored or reopened, and the cache is compared with it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_journal::{
    Batch, Cursor, Database, DatabaseError, ErrorKind, Exchange, Fault, Head, Label, Place, Reply, Summary, verify,
};
use stentor_mvcc::LogPosition;
use stentor_proto::Revision;
use stentor_proto::storagepb::{BeginLineage, Identity, log_entry::Op};
use stentor_state::Store;
use tokio::time::sleep;
use tracing::warn;

use super::driver::own_entry;
use super::error::{Outage, call_time, within};
use super::{JournalError, cursor_of, snapshots};
use crate::cluster::new_lineage_id;
use crate::environment::Environment;
use crate::settings::Settings;
use crate::start::{Opened, StartError, open_store};
use crate::storage::Storage;

/// Advice for a member without a cache, which can't tell a new cluster from one whose database is being restored.
const HOW_TO_CREATE: &str = "Only if this cluster has never existed, create it: run `stentor journal create` with this \
                             member's --journal and --journal-cluster";

/// A cache that fits its journal. Pass it to [`Node::start_on_journal`](crate::Node::start_on_journal).
pub struct Attached {
    pub(crate) opened: Opened,
    pub(crate) origin: Origin,
}

/// The journal that a member starts on.
pub(crate) struct Origin {
    pub(super) database: Arc<dyn Database>,
    pub(super) label: Label,
    pub(super) has_snapshot: bool,
}

/// What a cache has applied.
#[derive(Clone, Copy)]
struct Known {
    label: Label,
    cursor: Cursor,
}

/// How a cache relates to a journal that has lost nothing, or whose loss was accepted.
#[derive(Clone, Copy, PartialEq)]
enum Fit {
    /// The member continues with the cache.
    Continues,
    /// The journal lacks rows of the cache, but none that clients could observe.
    Diverged,
    /// The cache may have writes whose loss was accepted.
    Outdated,
}

/// Opens a cache, and compares it with the journal in `database`. Empties the cache if it differs from the journal only
/// in the members' bookkeeping, or if a loss was accepted. Doesn't use [`Storage::log`].
///
/// Waits as long as the database fails in a way that may pass, or lacks the journal. Cancel safe.
///
/// # Errors
/// Returns [`StartError::Damaged`] if the cache is damaged; it can then be deleted. Returns [`StartError::Journal`] if the
/// database refuses this member, or lacks data that the cache has.
pub fn attach<'a>(
    storage: Storage,
    database: Arc<dyn Database>,
    settings: &'a Settings,
    environment: &'a Environment,
) -> BoxFuture<'a, Result<Attached, StartError>> {
    Box::pin(async move {
        let Storage { engine, received, archive, .. } = storage;
        let mut store = open_store(engine, settings, environment)?;
        let stored = store.identity()?;
        let known = known_by(&store, stored)?;
        let mut examiner = Examiner {
            visitor: Visitor::new(&*database, environment, call_time(settings.election_timeout)),
            environment,
            election_timeout: settings.election_timeout,
            is_forced: settings.force_new_cluster,
            reopening: (environment.random)().max(1),
        };
        let mut outage = Outage::default();
        let (label, head, fit) = loop {
            match examiner.examine(known).await {
                Ok(Some(found)) => break found,
                Ok(None) => {}
                Err(JournalError::Database(error)) if !error.kind.needs_operator() => {
                    outage.failed(&error);
                    sleep(settings.election_timeout / 2).await;
                }
                Err(error) => return Err(error.into()),
            }
        };
        outage.end();
        let identity = Identity {
            cluster_id: label.cluster_id,
            // Two processes must never share an id, even if one has a copy of the other's cache.
            member_id: (environment.random)().max(1),
            // Compacted history is kept under this id.
            log_id: stored
                .and_then(|stored| stored.log_id)
                .filter(|_| fit != Fit::Outdated)
                .or_else(|| Some((environment.random)())),
            journal_generation: label.generation,
            ..Identity::default()
        };
        if fit != Fit::Continues {
            match fit {
                Fit::Diverged => warn!("{}: replacing the cache", Fault::Diverged),
                _ => warn!("a loss was accepted: replacing the cache"),
            }
            store = open_store(received.begin()?, settings, environment)?;
            store.set_identity(&identity)?;
            received.complete()?;
            received.adopt()?;
        } else {
            store.set_identity(&identity)?;
        }
        let opened = Opened { store, identity, received, archive };
        Ok(Attached { opened, origin: Origin { database, label, has_snapshot: head.snapshot.is_some() } })
    })
}

/// Returns what a cache has applied, or `None` if it is empty.
fn known_by(store: &Store, identity: Option<Identity>) -> Result<Option<Known>, JournalError> {
    let view = store.view();
    let is_empty =
        view.applied() == LogPosition::default() && view.revision() == Revision::FIRST && !view.awaits_lineage();
    match identity {
        None if is_empty => Ok(None),
        Some(Identity { cluster_id, journal_generation: generation @ 1.., .. }) => {
            let label = Label { cluster_id, generation, ..Label::default() };
            Ok((!is_empty).then(|| Known { label, cursor: cursor_of(view.journal_cursor()) }))
        }
        _ => Err(JournalError::NotACache),
    }
}

/// Returns the label of a new journal.
fn new_label(environment: &Environment) -> Label {
    Label {
        cluster_id: (environment.random)().max(1),
        generation: (environment.wall_unix_ms)().max(1),
        ..Label::default()
    }
}

/// Returns the label of a journal that members can start on.
fn usable_label(head: &Head) -> Result<Label, JournalError> {
    let label = Label::from_bytes(&head.label)?;
    if label.is_restored && head.snapshot.is_none() {
        let cause = "`stentor journal restore` hasn't finished; repeat it if it was interrupted";
        return Err(DatabaseError::new(ErrorKind::Incomplete, cause).into());
    }
    Ok(label)
}

/// Reads a journal without being a member. All attempts share one presence, so that failed ones leave no more behind.
struct Visitor<'a> {
    database: &'a dyn Database,
    /// Time limit of each call.
    limit: Duration,
    member: u64,
    turn: u64,
}

impl<'a> Visitor<'a> {
    fn new(database: &'a dyn Database, environment: &Environment, limit: Duration) -> Visitor<'a> {
        Visitor { database, limit, member: (environment.random)(), turn: 0 }
    }

    /// Reads the head, the presences and the row after a position, in a way that a deposed primary can't answer.
    async fn look(&mut self, after: u64) -> Result<Reply, DatabaseError> {
        self.turn += 1;
        let Visitor { database, limit, member, turn } = *self;
        let exchange =
            Exchange { member, turn, after, max_rows: 1, max_bytes: 1, lists_members: true, ..Exchange::default() };
        let mut reply = within(limit, database.exchange(exchange)).await?;
        // If this fails, the leader removes the presence.
        let _ = within(limit, database.forget(member)).await;
        // Visitors have no note.
        reply.present.retain(|presence| !presence.note.is_empty());
        Ok(reply)
    }
}

struct Examiner<'a> {
    visitor: Visitor<'a>,
    environment: &'a Environment,
    election_timeout: Duration,
    /// True until `--force-new-cluster` has had its effect.
    is_forced: bool,
    /// [`Label::reopening`] for all attempts.
    reopening: u64,
}

impl Examiner<'_> {
    /// Returns the label and the head of the journal, and how the cache fits. `None` asks for another examination.
    async fn examine(&mut self, known: Option<Known>) -> Result<Option<(Label, Head, Fit)>, JournalError> {
        let Visitor { database, limit, .. } = self.visitor;
        let mut reply = match self.visitor.look(known.map_or(0, |known| known.cursor.place.position)).await {
            // A cache, or an operator who accepts a loss, shows that the cluster isn't new.
            Err(error) if error.kind == ErrorKind::Missing && known.is_none() && !self.is_forced => {
                return Err(DatabaseError::new(error.kind, format!("{}. {HOW_TO_CREATE}", error.cause)).into());
            }
            reply => reply?,
        };
        let mut verified = known.map_or(Ok(true), |known| verify(known.label, known.cursor.place, &reply));
        let mut fit = Fit::Continues;
        if let (Some(Known { label, cursor }), Err(Fault::Lost { .. })) = (known, verified) {
            // Only the rows up to the last observable one matter. If this look can't tell, the running member decides.
            reply = self.visitor.look(cursor.observable.position).await?;
            verified = verify(label, cursor.observable, &reply);
            if verified == Ok(true) {
                fit = Fit::Diverged;
            }
        }
        let head = &reply.head;
        let label = usable_label(head)?;
        if self.is_forced && label.reopening == self.reopening {
            warn!("began a new lineage with what the database has: remove --force-new-cluster before the next start");
            self.is_forced = false;
        }
        // Not even a restored cluster replaces the cache: nothing shows that it was restored from this data.
        if let Some(known) = known.filter(|known| known.label.cluster_id != label.cluster_id) {
            return Err(JournalError::Foreign { cache: known.label.cluster_id, journal: label.cluster_id });
        }
        let loss = match verified {
            Err(fault @ Fault::Lost { .. }) => {
                within(limit, database.mark_lost(head.label.clone())).await?;
                Some(fault)
            }
            _ => head.is_lost.then_some(Fault::MarkedLost),
        };
        // A cache of an earlier generation is still good if the journal has all of its rows.
        if let (Some(known), Err(Fault::Replaced(_))) = (known, verified)
            && verify(label, known.cursor.place, &reply) != Ok(true)
        {
            fit = Fit::Outdated;
        }
        if !self.is_forced {
            return loss.map_or(Ok(Some((label, reply.head, fit))), |fault| Err(fault.into()));
        }
        if loss.is_none() && self.others_run(&reply).await? {
            warn!("ignoring --force-new-cluster, since other members run and none has found a loss: remove the flag");
            self.is_forced = false;
            return Ok(None);
        }
        // Even if this member knows of no loss, the cache of a later one may. The time keeps generations apart if a
        // backup from before this one is restored.
        let newest = label.generation.max(known.map_or(0, |known| known.label.generation));
        let generation = newest.saturating_add(1).max((self.environment.wall_unix_ms)());
        let new = Label { generation, reopening: self.reopening, ..label }.to_bytes();
        // The next look shows whether this has worked, also if it fails.
        within(limit, database.reopen(head.label.clone(), new, self.new_lineage())).await?;
        Ok(None)
    }

    /// Returns whether any presence changes.
    async fn others_run(&mut self, before: &Reply) -> Result<bool, DatabaseError> {
        if before.present.is_empty() {
            return Ok(false);
        }
        sleep(2 * self.election_timeout).await;
        let after = self.visitor.look(0).await?;
        Ok(after.present.iter().any(|presence| !before.present.contains(presence)))
    }

    /// Returns a row that bumps the revision, and compacts all before it.
    fn new_lineage(&self) -> Batch {
        let id = new_lineage_id(self.environment);
        let bump_unix_ms = Some((self.environment.wall_unix_ms)());
        Batch::of_entry(id, own_entry(Op::BeginLineage(BeginLineage { id, bump_unix_ms, is_fork: true, parent: 0 })))
    }
}

/// Creates an empty cluster, unless the database has this cluster already. Returns whether it did. Cancel safe.
///
/// # Errors
/// Returns [`JournalError::Remains`] if only parts of the cluster exist, or an error of the database.
pub async fn create(database: &dyn Database, environment: &Environment) -> Result<bool, JournalError> {
    let label = new_label(environment);
    let head = create_head(database, label, environment).await?;
    Ok(usable_label(&head)? == label)
}

/// Creates a head unless there is one, and returns the head that the database has then.
async fn create_head(database: &dyn Database, label: Label, environment: &Environment) -> Result<Head, JournalError> {
    within(snapshots::CALL_TIME, database.create(label.to_bytes())).await?;
    match Visitor::new(database, environment, snapshots::CALL_TIME).look(0).await {
        Err(error) if error.kind == ErrorKind::Missing => Err(JournalError::Remains),
        reply => Ok(reply?.head),
    }
}

/// Creates a cluster whose first state is that of `store`, which isn't changed. It may be a restored store, a cache, or that
/// of a stopped member with Raft. The cluster gets a new id and lineage, and its revisions are bumped unless the store was
/// restored without that.
///
/// Cancel safe: members wait for an unfinished cluster, and another call completes it.
///
/// # Errors
/// Returns [`JournalError::Exists`] if the database has this cluster already, or an error of the database or the store.
pub fn restore<'a>(
    store: &'a Store,
    database: &'a dyn Database,
    environment: &'a Environment,
) -> BoxFuture<'a, Result<(), JournalError>> {
    Box::pin(async move {
        let label = Label { is_restored: true, ..new_label(environment) };
        let head = create_head(database, label, environment).await?;
        if !Label::from_bytes(&head.label)?.is_restored || head.snapshot.is_some() {
            return Err(JournalError::Exists);
        }
        let lineage = store.view().lineage();
        let is_unused = lineage.restore_id != 0 && lineage.id == 0;
        let summary = Summary { index: 0, bytes: 0, needs_bump: lineage.needs_bump || !is_unused };
        let reader = store.snapshot(env!("CARGO_PKG_VERSION"))?;
        let snapshot = snapshots::upload(database, reader, Place::default(), summary, environment).await?;
        snapshots::publish(database, snapshot).await
    })
}
