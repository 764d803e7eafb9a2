//! The work before a member starts: creates, restores or reopens the journal, and compares the local store with it.

use std::sync::Arc;

use futures::future::BoxFuture;
use stentor_journal::{
    Database, DatabaseError, DatabaseErrorKind, Disagreement, Disagreements, Head, JournalFault,
    JournalPlace, JournalSnapshotSummary, Label, RowBatch, RowCursor, verify,
};
use stentor_mvcc::LogPosition;
use stentor_proto::Revision;
use stentor_proto::storagepb::{BeginLineage, Identity, log_entry::Op};
use stentor_state::StateStore;
use tokio::time::sleep;
use tracing::warn;

use super::chunks::ChunkReader;
use super::driver::own_entry;
use super::inspector::Inspector;
use super::outage::{Outage, call_timeout, with_timeout};
use super::{cursor_of, disagreements, snapshots, versions};
use crate::bootstrap::new_lineage_id;
use crate::environment::Environment;
use crate::error::{JournalError, StartError};
use crate::settings::NodeSettings;
use crate::storage::{OpenedStorage, Storage, Vouching, open_store};

/// Advice for a member without a local store, which can't tell a new cluster from one whose database is being restored.
const HOW_TO_CREATE: &str = "Only if this cluster has never existed, create it: run `stentor journal create` with this \
                             member's --journal and --journal-cluster";

/// A local store that matches its journal. Pass it to [`Node::start_on_journal`](crate::Node::start_on_journal).
pub struct Attached {
    pub(crate) opened: OpenedStorage,
    pub(crate) origin: AttachedJournal,
}

/// The journal that a member starts on.
pub(crate) struct AttachedJournal {
    pub(super) database: Arc<dyn Database>,
    pub(super) label: Label,
    pub(super) has_snapshot: bool,
}

/// The journal that a local store belongs to, and how far it has applied it.
#[derive(Clone, Copy)]
struct LocalStorePosition {
    label: Label,
    cursor: RowCursor,
}

/// How a local store relates to a journal that isn't marked as lost.
#[derive(PartialEq)]
enum LocalStoreState {
    /// The member continues with the local store.
    Usable,
    /// The journal lacks rows of the local store, but none that clients could observe.
    Diverged,
    /// The local store may have writes whose loss was accepted.
    Outdated,
    /// The journal lacks changes of the local store, and no operator has said why. The member doesn't start.
    Disagrees(Disagreement),
    /// An operator has declared that those changes were made on a copy of the database.
    DeclaredForeign,
}

/// A journal that a member may start on, and how its local store relates to it.
struct CheckedJournal {
    label: Label,
    has_snapshot: bool,
    local_store_state: LocalStoreState,
}

/// Opens a local store, and compares it with the journal in `database`. Empties the local store if it differs from the
/// journal only in the members' bookkeeping, if it was declared foreign, or if a loss was accepted. Doesn't use
/// [`Storage::log`].
///
/// Keeps retrying while the database has a transient failure, or lacks the journal. Cancel safe.
///
/// # Errors
/// Returns [`StartError::Damaged`] if the local store is damaged; it can then be deleted. Returns
/// [`StartError::Journal`] if the database refuses this member, or lacks data that a local store has.
pub fn attach<'a>(
    storage: Storage,
    database: Arc<dyn Database>,
    settings: &'a NodeSettings,
    environment: &'a Environment,
) -> BoxFuture<'a, Result<Attached, StartError>> {
    Box::pin(async move {
        let Storage {
            engine,
            received,
            archive,
            boot_marker,
            ..
        } = storage;
        let mut store = open_store(engine, settings, environment)?;
        let stored = store.identity()?;
        let local_store_position = read_local_store_position(&store, stored)?;

        let mut check = LocalStoreCheck::new(&*database, settings, environment);
        let journal = check.run(local_store_position).await?;

        let identity = new_identity(&journal, stored, environment);
        if journal.local_store_state == LocalStoreState::Usable {
            store.set_identity(&identity)?;
        } else {
            log_replacement(&journal.local_store_state);
            store = open_store(received.begin()?, settings, environment)?;
            store.set_identity(&identity)?;
            received.complete()?;
            received.adopt()?;
        }

        let opened = OpenedStorage {
            store,
            identity,
            received,
            archive,
            vouching: Vouching::resume(boot_marker),
        };
        let origin = AttachedJournal {
            database,
            label: journal.label,
            has_snapshot: journal.has_snapshot,
        };
        Ok(Attached { opened, origin })
    })
}

/// Returns the identity for this run of the member. `stored` is the identity of its last run.
fn new_identity(
    journal: &CheckedJournal,
    stored: Option<Identity>,
    environment: &Environment,
) -> Identity {
    // Two processes must never share an id, even if one has a copy of the other's local store.
    let member_id = (environment.random)().max(1);

    // Compacted history is kept under the id of the log, so the id stays if the journal has the same history.
    let keeps_history = matches!(
        journal.local_store_state,
        LocalStoreState::Usable | LocalStoreState::Diverged
    );
    let log_id = match stored.and_then(|stored| stored.log_id) {
        Some(log_id) if keeps_history => log_id,
        _ => (environment.random)(),
    };

    Identity {
        cluster_id: journal.label.cluster_id,
        member_id,
        log_id: Some(log_id),
        journal_generation: journal.label.generation,
        ..Identity::default()
    }
}

/// Logs why a local store is replaced by an empty one.
fn log_replacement(state: &LocalStoreState) {
    match state {
        LocalStoreState::Diverged => warn!("{}: replacing the local store", JournalFault::Diverged),
        LocalStoreState::DeclaredForeign => {
            warn!("the local store was declared foreign: replacing it")
        }
        _ => warn!("a loss was accepted: replacing the local store"),
    }
}

/// Returns the position of a local store, or `None` if it is empty.
fn read_local_store_position(
    store: &StateStore,
    identity: Option<Identity>,
) -> Result<Option<LocalStorePosition>, JournalError> {
    let view = store.view();
    let is_empty = view.applied() == LogPosition::default()
        && view.revision() == Revision::FIRST
        && !view.awaits_lineage();

    let identity = match identity {
        Some(identity) if identity.journal_generation != 0 => identity,
        None if is_empty => return Ok(None),
        _ => return Err(JournalError::NotALocalStore),
    };
    if is_empty {
        return Ok(None);
    }

    let label = Label {
        cluster_id: identity.cluster_id,
        generation: identity.journal_generation,
        ..Label::default()
    };
    let cursor = cursor_of(view.journal_cursor());
    Ok(Some(LocalStorePosition { label, cursor }))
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
        return Err(DatabaseError::new(DatabaseErrorKind::Incomplete, cause).into());
    }
    Ok(label)
}

/// Compares a local store with the journal, and carries out `--force-new-cluster`.
struct LocalStoreCheck<'a> {
    inspector: Inspector<'a>,
    environment: &'a Environment,
    settings: &'a NodeSettings,
    /// True until `--force-new-cluster` has had its effect.
    is_forced: bool,
    /// A random number that this member writes to [`Label::reopening`], to recognize its own reopening of the
    /// journal.
    reopening: u64,
}

impl<'a> LocalStoreCheck<'a> {
    fn new(
        database: &'a dyn Database,
        settings: &'a NodeSettings,
        environment: &'a Environment,
    ) -> LocalStoreCheck<'a> {
        let limit = call_timeout(settings.election_timeout);
        LocalStoreCheck {
            inspector: Inspector::new(database, environment, limit),
            environment,
            settings,
            is_forced: settings.force_new_cluster,
            reopening: (environment.random)().max(1),
        }
    }

    /// Repeats the check until it has a result, or an error that waiting doesn't cure.
    async fn run(
        &mut self,
        local_store_position: Option<LocalStorePosition>,
    ) -> Result<CheckedJournal, JournalError> {
        let mut outage = Outage::default();
        loop {
            match self.check_once(local_store_position).await {
                Ok(Some(journal)) => {
                    outage.end();
                    return Ok(journal);
                }
                Ok(None) | Err(JournalError::Replaced(_)) => {}
                Err(JournalError::Database(error)) if !error.kind.needs_operator() => {
                    outage.failed(&error);
                    sleep(self.settings.election_timeout / 2).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Checks the journal and the local store once, or carries out `--force-new-cluster`. Returns `None` if the
    /// check must be repeated.
    async fn check_once(
        &mut self,
        local_store_position: Option<LocalStorePosition>,
    ) -> Result<Option<CheckedJournal>, JournalError> {
        let (head, local_store_state) = match local_store_position {
            Some(local_store_position) => self.compare(local_store_position).await?,
            None => (
                self.read_without_local_store().await?,
                LocalStoreState::Usable,
            ),
        };
        let label = usable_label(&head)?;
        let disagreements = Disagreements::from_bytes(&head.disagreements)?;

        // The label shows that an earlier attempt has reopened the journal, even if that call seemed to fail.
        if self.is_forced && label.reopening == self.reopening {
            warn!(
                "began a new lineage with what the database has: remove --force-new-cluster before the next start"
            );
            self.is_forced = false;
        }
        if self.is_forced {
            let usable_local_store =
                local_store_position.filter(|_| local_store_state == LocalStoreState::Usable);
            self.refuse_newer_data(&head, usable_local_store).await?;

            let may_have_loss = head.is_lost
                || !disagreements.open.is_empty()
                || matches!(local_store_state, LocalStoreState::Disagrees(_));
            if may_have_loss || !self.are_others_running().await? {
                self.reopen(&head, local_store_position, &disagreements)
                    .await?;
            } else {
                warn!(
                    "ignoring --force-new-cluster, since other members run and none has found a loss: remove the flag"
                );
                self.is_forced = false;
            }
            return Ok(None);
        }

        if head.is_lost {
            return Err(JournalFault::MarkedLost.into());
        }
        if let LocalStoreState::Disagrees(disagreement) = local_store_state {
            let election_timeout = self.settings.election_timeout;
            disagreements::report(&mut self.inspector, label, &disagreement, election_timeout)
                .await?;
            return Err(JournalError::Disagrees(disagreement));
        }
        // Another member's unresolved disagreement keeps a stopped cluster from starting, but not a running
        // one from being joined.
        if let Some(blocker) = disagreements.blocker()
            && !self.are_others_running().await?
        {
            return Err(JournalError::Undecided(blocker.clone()));
        }

        Ok(Some(CheckedJournal {
            label,
            has_snapshot: head.snapshot.is_some(),
            local_store_state,
        }))
    }

    async fn read_without_local_store(&mut self) -> Result<Head, DatabaseError> {
        match self.inspector.read(0).await {
            // Suggest creating the cluster, unless `--force-new-cluster` shows that it has existed.
            Err(error) if error.kind == DatabaseErrorKind::Missing && !self.is_forced => {
                let cause = format!("{}. {HOW_TO_CREATE}", error.cause);
                Err(DatabaseError::new(error.kind, cause))
            }
            response => Ok(response?.head),
        }
    }

    /// Checks whether the journal contains the last row that the local store has applied. Returns the head of the
    /// journal, and the state of the local store.
    async fn compare(
        &mut self,
        local_store_position: LocalStorePosition,
    ) -> Result<(Head, LocalStoreState), JournalError> {
        let RowCursor {
            place, observable, ..
        } = local_store_position.cursor;
        let mut response = self.inspector.read(place.position).await?;
        let mut verified = verify(local_store_position.label, place, &response);
        let has_diverged = matches!(verified, Err(JournalFault::Lost { .. }));
        if has_diverged {
            // The loss is harmless if it affects only rows that clients couldn't observe, so check the last
            // observable row instead.
            response = self.inspector.read(observable.position).await?;
            verified = verify(local_store_position.label, observable, &response);
        }

        // Don't replace the local store of another cluster, even if the journal was restored: nothing shows that
        // the restore included this local store's data.
        let label = usable_label(&response.head)?;
        if local_store_position.label.cluster_id != label.cluster_id {
            return Err(JournalError::Foreign {
                local_store: local_store_position.label.cluster_id,
                journal: label.cluster_id,
            });
        }

        let stored = Disagreements::from_bytes(&response.head.disagreements)?;
        let disagreement = Disagreement::new(
            &self.settings.name,
            local_store_position.label,
            local_store_position.cursor,
        );
        let state = match verified {
            Ok(true) if has_diverged => LocalStoreState::Diverged,
            Ok(true) => LocalStoreState::Usable,
            // A local store of an earlier generation is still good if the journal has all of its rows.
            Err(JournalFault::Replaced(_)) => match verify(label, place, &response) {
                Ok(true) => LocalStoreState::Usable,
                _ => LocalStoreState::Outdated,
            },
            _ if stored.is_foreign(disagreement.local_store) => LocalStoreState::DeclaredForeign,
            // A reported disagreement stands, although the row that revealed it may be trimmed by now. A
            // snapshot must not replace this local store.
            _ if stored.is_open(disagreement.local_store) => {
                LocalStoreState::Disagrees(disagreement)
            }
            Err(JournalFault::Lost { .. }) => LocalStoreState::Disagrees(disagreement),
            // If these reads can't tell, the driver finds out later.
            _ => LocalStoreState::Usable,
        };
        Ok((response.head, state))
    }

    /// Fails if the snapshot, or a row that the local store lacks, needs a newer version. The driver would find that
    /// only after the journal was reopened.
    async fn refuse_newer_data(
        &mut self,
        head: &Head,
        usable_local_store: Option<LocalStorePosition>,
    ) -> Result<(), JournalError> {
        if let Some(snapshot) = &head.snapshot {
            let settings = self.settings;
            let mut reader = ChunkReader::new(
                self.inspector.database,
                snapshot.id,
                settings.election_timeout,
            );
            versions::refuse_newer_snapshot(&mut reader, snapshot, settings.supported_version)
                .await?;
        }

        let applied_position =
            usable_local_store.map_or(0, |local_store| local_store.cursor.observable.position);
        versions::refuse_newer_rows(&mut self.inspector, applied_position, head.end.position).await
    }

    async fn are_others_running(&mut self) -> Result<bool, DatabaseError> {
        let election_timeout = self.settings.election_timeout;
        self.inspector.are_members_running(election_timeout).await
    }

    /// Accepts any loss of writes, by starting a new generation of the journal. The next check sees whether
    /// this took effect, even if the call fails.
    async fn reopen(
        &self,
        head: &Head,
        local_store_position: Option<LocalStorePosition>,
        disagreements: &Disagreements,
    ) -> Result<(), JournalError> {
        // Begin a new generation even if this member knows of no loss, since the local store of a later member may.
        // Using the time keeps generations apart if a backup from before this one is restored.
        let old_label = usable_label(head)?;
        let reported = disagreements.open.iter().map(|open| open.generation);
        let local_store_generation =
            local_store_position.map(|local_store_position| local_store_position.label.generation);
        let newest_generation = reported
            .chain(local_store_generation)
            .fold(old_label.generation, u64::max);
        let now = (self.environment.wall_unix_ms)();
        let new_label = Label {
            generation: newest_generation.saturating_add(1).max(now),
            reopening: self.reopening,
            ..old_label
        };

        let database = self.inspector.database;
        let call = database.reopen(head.label.clone(), new_label.to_bytes(), self.new_lineage());
        with_timeout(self.inspector.limit, call).await?;
        Ok(())
    }

    /// Returns a row that begins a new lineage: it bumps the revision, and compacts all earlier history.
    fn new_lineage(&self) -> RowBatch {
        let id = new_lineage_id(self.environment);
        let begin = BeginLineage {
            id,
            bump_unix_ms: Some((self.environment.wall_unix_ms)()),
            is_fork: true,
            parent: 0,
        };
        RowBatch::of_entry(id, own_entry(Op::BeginLineage(begin)))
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
    let limit = snapshots::SNAPSHOT_CALL_TIMEOUT;
    with_timeout(limit, database.create(label.to_bytes())).await?;

    match Inspector::new(database, environment, limit).read(0).await {
        Err(error) if error.kind == DatabaseErrorKind::Missing => Err(JournalError::Remains),
        response => Ok(response?.head),
    }
}

/// Creates a cluster whose first state is that of `store`, which isn't changed. It may be a restored store, a local
/// store, or the store of a stopped Raft member. The cluster gets a new id and lineage, and its revisions are bumped
/// unless the store was restored without a bump.
///
/// Cancel safe: members wait for an unfinished cluster, and another call completes it.
///
/// # Errors
/// Returns [`JournalError::Exists`] if the database has this cluster already, or an error of the database or the store.
pub fn restore<'a>(
    store: &'a StateStore,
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
        let is_freshly_restored = lineage.restore_id != 0 && lineage.id == 0;
        let needs_bump = lineage.needs_bump || !is_freshly_restored;
        let summary = JournalSnapshotSummary {
            index: 0,
            bytes: 0,
            needs_bump,
            cluster_version: store.version(),
        };

        let reader = store.snapshot(env!("CARGO_PKG_VERSION"))?;
        let snapshot = snapshots::upload(
            database,
            reader,
            JournalPlace::default(),
            summary,
            environment,
        )
        .await?;
        snapshots::publish(database, snapshot).await
    })
}
