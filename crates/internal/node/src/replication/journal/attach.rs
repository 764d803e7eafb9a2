//! The work before a member starts: creates, restores or reopens the journal, and compares the cache with it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use stentor_journal::{
    Batch, Cursor, Database, DatabaseError, ErrorKind, Exchange, Fault, Head, Label, Place,
    Response, Summary, verify,
};
use stentor_mvcc::LogPosition;
use stentor_proto::Revision;
use stentor_proto::storagepb::{BeginLineage, Identity, log_entry::Op};
use stentor_state::Store;
use tokio::time::sleep;
use tracing::warn;

use super::driver::own_entry;
use super::outage::{Outage, call_timeout, with_timeout};
use super::{cursor_of, snapshots};
use crate::cluster::new_lineage_id;
use crate::environment::Environment;
use crate::error::JournalError;
use crate::open::{Opened, StartError, open_store};
use crate::settings::Settings;
use crate::storage::Storage;

/// Advice for a member without a cache, which can't tell a new cluster from one whose database is being restored.
const HOW_TO_CREATE: &str = "Only if this cluster has never existed, create it: run `stentor journal create` with this \
                             member's --journal and --journal-cluster";

/// A cache that matches its journal. Pass it to [`Node::start_on_journal`](crate::Node::start_on_journal).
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

/// The journal that a cache belongs to, and how far it has applied it.
#[derive(Clone, Copy)]
struct CachePosition {
    label: Label,
    cursor: Cursor,
}

/// How a cache relates to a journal that has lost nothing, or whose loss was accepted.
#[derive(Clone, Copy, PartialEq)]
enum CacheState {
    /// The member continues with the cache.
    Usable,
    /// The journal lacks rows of the cache, but none that clients could observe.
    Diverged,
    /// The cache may have writes whose loss was accepted.
    Outdated,
}

/// Opens a cache, and compares it with the journal in `database`. Empties the cache if it differs from the journal only
/// in the members' bookkeeping, or if a loss was accepted. Doesn't use [`Storage::log`].
///
/// Keeps retrying while the database has a transient failure, or lacks the journal. Cancel safe.
///
/// # Errors
/// Returns [`StartError::Damaged`] if the cache is damaged; it can then be deleted. Returns [`StartError::Journal`] if
/// the database refuses this member, or lacks data that the cache has.
pub fn attach<'a>(
    storage: Storage,
    database: Arc<dyn Database>,
    settings: &'a Settings,
    environment: &'a Environment,
) -> BoxFuture<'a, Result<Attached, StartError>> {
    Box::pin(async move {
        let Storage {
            engine,
            received,
            archive,
            ..
        } = storage;
        let mut store = open_store(engine, settings, environment)?;
        let stored = store.identity()?;
        let known = cache_position(&store, stored)?;
        let mut check = CacheCheck {
            inspector: Inspector::new(
                &*database,
                environment,
                call_timeout(settings.election_timeout),
            ),
            environment,
            election_timeout: settings.election_timeout,
            is_forced: settings.force_new_cluster,
            reopening: (environment.random)().max(1),
        };
        let mut outage = Outage::default();
        let (label, head, cache_state) = loop {
            match check.attempt(known).await {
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
                .filter(|_| cache_state != CacheState::Outdated)
                .or_else(|| Some((environment.random)())),
            journal_generation: label.generation,
            ..Identity::default()
        };
        if cache_state == CacheState::Usable {
            store.set_identity(&identity)?;
        } else {
            match cache_state {
                CacheState::Diverged => warn!("{}: replacing the cache", Fault::Diverged),
                _ => warn!("a loss was accepted: replacing the cache"),
            }
            store = open_store(received.begin()?, settings, environment)?;
            store.set_identity(&identity)?;
            received.complete()?;
            received.adopt()?;
        }
        let opened = Opened {
            store,
            identity,
            received,
            archive,
        };
        Ok(Attached {
            opened,
            origin: Origin {
                database,
                label,
                has_snapshot: head.snapshot.is_some(),
            },
        })
    })
}

/// Returns the position of a cache, or `None` if it is empty.
fn cache_position(
    store: &Store,
    identity: Option<Identity>,
) -> Result<Option<CachePosition>, JournalError> {
    let view = store.view();
    let is_empty = view.applied() == LogPosition::default()
        && view.revision() == Revision::FIRST
        && !view.awaits_lineage();
    match identity {
        None if is_empty => Ok(None),
        Some(Identity {
            cluster_id,
            journal_generation: generation @ 1..,
            ..
        }) => {
            let label = Label {
                cluster_id,
                generation,
                ..Label::default()
            };
            Ok((!is_empty).then(|| CachePosition {
                label,
                cursor: cursor_of(view.journal_cursor()),
            }))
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

/// Reads a journal without being a member. All attempts use the same id, so failed ones leave at most one heartbeat
/// behind.
struct Inspector<'a> {
    database: &'a dyn Database,
    /// Timeout of each call.
    limit: Duration,
    member: u64,
    sequence: u64,
}

impl<'a> Inspector<'a> {
    fn new(
        database: &'a dyn Database,
        environment: &Environment,
        limit: Duration,
    ) -> Inspector<'a> {
        Inspector {
            database,
            limit,
            member: (environment.random)(),
            sequence: 0,
        }
    }

    /// Reads the head, the heartbeats and the row after a position. Like any exchange, this fails on a deposed primary.
    async fn read(&mut self, after: u64) -> Result<Response, DatabaseError> {
        self.sequence += 1;
        let Inspector {
            database,
            limit,
            member,
            sequence,
        } = *self;
        let exchange = Exchange {
            member,
            sequence,
            after,
            max_rows: 1,
            max_bytes: 1,
            lists_members: true,
            ..Exchange::default()
        };
        let mut response = with_timeout(limit, database.exchange(exchange)).await?;
        // If this fails, the leader removes the heartbeat.
        let _ = with_timeout(limit, database.forget(member)).await;
        // Ignore other inspectors, whose status is empty.
        response
            .heartbeats
            .retain(|heartbeat| !heartbeat.status.is_empty());
        Ok(response)
    }
}

/// Compares a cache with the journal, and carries out `--force-new-cluster`.
struct CacheCheck<'a> {
    inspector: Inspector<'a>,
    environment: &'a Environment,
    election_timeout: Duration,
    /// True until `--force-new-cluster` has had its effect.
    is_forced: bool,
    /// [`Label::reopening`] for all attempts.
    reopening: u64,
}

impl CacheCheck<'_> {
    /// Returns the label and the head of the journal, and the state of the cache. `None` asks for another attempt.
    async fn attempt(
        &mut self,
        known: Option<CachePosition>,
    ) -> Result<Option<(Label, Head, CacheState)>, JournalError> {
        let Inspector {
            database, limit, ..
        } = self.inspector;
        let mut response = match self
            .inspector
            .read(known.map_or(0, |known| known.cursor.place.position))
            .await
        {
            // A cache, or an operator who accepts a loss, shows that the cluster isn't new.
            Err(error)
                if error.kind == ErrorKind::Missing && known.is_none() && !self.is_forced =>
            {
                return Err(DatabaseError::new(
                    error.kind,
                    format!("{}. {HOW_TO_CREATE}", error.cause),
                )
                .into());
            }
            response => response?,
        };
        let mut verified = known.map_or(Ok(true), |known| {
            verify(known.label, known.cursor.place, &response)
        });
        let mut cache_state = CacheState::Usable;
        if let (Some(CachePosition { label, cursor }), Err(Fault::Lost { .. })) = (known, verified)
        {
            // Only the rows up to the last observable one matter. If this read can't tell, the running member finds out
            // later.
            response = self.inspector.read(cursor.observable.position).await?;
            verified = verify(label, cursor.observable, &response);
            if verified == Ok(true) {
                cache_state = CacheState::Diverged;
            }
        }
        let head = &response.head;
        let label = usable_label(head)?;
        if self.is_forced && label.reopening == self.reopening {
            warn!(
                "began a new lineage with what the database has: remove --force-new-cluster before the next start"
            );
            self.is_forced = false;
        }
        // Keep the cache even if the other cluster was restored: nothing shows that it was restored from this data.
        if let Some(known) = known.filter(|known| known.label.cluster_id != label.cluster_id) {
            return Err(JournalError::Foreign {
                cache: known.label.cluster_id,
                journal: label.cluster_id,
            });
        }
        let loss = match verified {
            Err(fault @ Fault::Lost { .. }) => {
                with_timeout(limit, database.mark_lost(head.label.clone())).await?;
                Some(fault)
            }
            _ => head.is_lost.then_some(Fault::MarkedLost),
        };
        // A cache of an earlier generation is still good if the journal has all of its rows.
        if let (Some(known), Err(Fault::Replaced(_))) = (known, verified)
            && verify(label, known.cursor.place, &response) != Ok(true)
        {
            cache_state = CacheState::Outdated;
        }
        if !self.is_forced {
            return loss.map_or(Ok(Some((label, response.head, cache_state))), |fault| {
                Err(fault.into())
            });
        }
        if loss.is_none() && self.are_others_running(&response).await? {
            warn!(
                "ignoring --force-new-cluster, since other members run and none has found a loss: remove the flag"
            );
            self.is_forced = false;
            return Ok(None);
        }
        // Begin a new generation even if this member knows of no loss, since the cache of a later member may. Using the
        // time keeps generations apart if a backup from before this one is restored.
        let newest = label
            .generation
            .max(known.map_or(0, |known| known.label.generation));
        let generation = newest
            .saturating_add(1)
            .max((self.environment.wall_unix_ms)());
        let new = Label {
            generation,
            reopening: self.reopening,
            ..label
        }
        .to_bytes();
        // The next attempt sees whether this took effect, even if the call fails.
        with_timeout(
            limit,
            database.reopen(head.label.clone(), new, self.new_lineage()),
        )
        .await?;
        Ok(None)
    }

    /// Returns whether any heartbeat changes within two election timeouts.
    async fn are_others_running(&mut self, before: &Response) -> Result<bool, DatabaseError> {
        if before.heartbeats.is_empty() {
            return Ok(false);
        }
        sleep(2 * self.election_timeout).await;
        let after = self.inspector.read(0).await?;
        Ok(after
            .heartbeats
            .iter()
            .any(|heartbeat| !before.heartbeats.contains(heartbeat)))
    }

    /// Returns a row that begins a new lineage: it bumps the revision, and compacts all earlier history.
    fn new_lineage(&self) -> Batch {
        let id = new_lineage_id(self.environment);
        let bump_unix_ms = Some((self.environment.wall_unix_ms)());
        Batch::of_entry(
            id,
            own_entry(Op::BeginLineage(BeginLineage {
                id,
                bump_unix_ms,
                is_fork: true,
                parent: 0,
            })),
        )
    }
}

/// Creates an empty cluster, unless the database has this cluster already. Returns whether it did. Cancel safe.
///
/// # Errors
/// Returns [`JournalError::Remains`] if only parts of the cluster exist, or an error of the database.
pub async fn create(
    database: &dyn Database,
    environment: &Environment,
) -> Result<bool, JournalError> {
    let label = new_label(environment);
    let head = create_head(database, label, environment).await?;
    Ok(usable_label(&head)? == label)
}

/// Creates a head unless there is one, and returns the head that the database has then.
async fn create_head(
    database: &dyn Database,
    label: Label,
    environment: &Environment,
) -> Result<Head, JournalError> {
    with_timeout(
        snapshots::SNAPSHOT_CALL_TIMEOUT,
        database.create(label.to_bytes()),
    )
    .await?;
    match Inspector::new(database, environment, snapshots::SNAPSHOT_CALL_TIMEOUT)
        .read(0)
        .await
    {
        Err(error) if error.kind == ErrorKind::Missing => Err(JournalError::Remains),
        response => Ok(response?.head),
    }
}

/// Creates a cluster whose first state is that of `store`, which isn't changed. It may be a restored store, a cache, or
/// the store of a stopped Raft member. The cluster gets a new id and lineage, and its revisions are bumped unless the
/// store was restored without a bump.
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
        let label = Label {
            is_restored: true,
            ..new_label(environment)
        };
        let head = create_head(database, label, environment).await?;
        if !Label::from_bytes(&head.label)?.is_restored || head.snapshot.is_some() {
            return Err(JournalError::Exists);
        }
        let lineage = store.view().lineage();
        let is_unused = lineage.restore_id != 0 && lineage.id == 0;
        let needs_bump = lineage.needs_bump || !is_unused;
        let summary = Summary {
            index: 0,
            bytes: 0,
            needs_bump,
            cluster_version: store.version(),
        };
        let reader = store.snapshot(env!("CARGO_PKG_VERSION"))?;
        let snapshot =
            snapshots::upload(database, reader, Place::default(), summary, environment).await?;
        snapshots::publish(database, snapshot).await
    })
}
