//! The work before a member starts: creates, restores or reopens the journal, and compares the cache with it.

use std::sync::Arc;

use futures::future::BoxFuture;
use stentor_journal::{
    Batch, Cursor, Database, DatabaseError, Disagreement, Disagreements, ErrorKind, Fault, Head,
    Label, Place, Summary, verify,
};
use stentor_mvcc::LogPosition;
use stentor_proto::Revision;
use stentor_proto::storagepb::{BeginLineage, Identity, log_entry::Op};
use stentor_state::Store;
use tokio::time::sleep;
use tracing::warn;

use super::driver::own_entry;
use super::inspector::Inspector;
use super::outage::{Outage, call_timeout, with_timeout};
use super::{cursor_of, disagreements, snapshots};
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

/// How a cache relates to a journal that isn't marked as lost.
#[derive(PartialEq)]
enum CacheState {
    /// The member continues with the cache.
    Usable,
    /// The journal lacks rows of the cache, but none that clients could observe.
    Diverged,
    /// The cache may have writes whose loss was accepted.
    Outdated,
    /// The journal lacks changes of the cache, and no operator has said why. The member doesn't start.
    Disagrees(Disagreement),
    /// An operator has declared that those changes were made on a copy of the database.
    DeclaredForeign,
}

/// Opens a cache, and compares it with the journal in `database`. Empties the cache if it differs from the journal only
/// in the members' bookkeeping, if it was declared foreign, or if a loss was accepted. Doesn't use
/// [`Storage::log`].
///
/// Keeps retrying while the database has a transient failure, or lacks the journal. Cancel safe.
///
/// # Errors
/// Returns [`StartError::Damaged`] if the cache is damaged; it can then be deleted. Returns [`StartError::Journal`] if
/// the database refuses this member, or lacks data that a cache has.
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
            settings,
            is_forced: settings.force_new_cluster,
            reopening: (environment.random)().max(1),
        };
        let mut outage = Outage::default();
        let (label, head, cache_state) = loop {
            match check.attempt(known).await {
                Ok(Some(found)) => break found,
                Ok(None) | Err(JournalError::Replaced(_)) => {}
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
                .filter(|_| matches!(cache_state, CacheState::Usable | CacheState::Diverged))
                .or_else(|| Some((environment.random)())),
            journal_generation: label.generation,
            ..Identity::default()
        };
        if cache_state == CacheState::Usable {
            store.set_identity(&identity)?;
        } else {
            match cache_state {
                CacheState::Diverged => warn!("{}: replacing the cache", Fault::Diverged),
                CacheState::DeclaredForeign => {
                    warn!("the cache was declared foreign: replacing it")
                }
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

/// Compares a cache with the journal, and carries out `--force-new-cluster`.
struct CacheCheck<'a> {
    inspector: Inspector<'a>,
    environment: &'a Environment,
    settings: &'a Settings,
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
        let (head, cache_state) = match known {
            Some(known) => self.compare(known).await?,
            None => (self.read_without_cache().await?, CacheState::Usable),
        };
        let label = usable_label(&head)?;
        let disagreements = Disagreements::from_bytes(&head.disagreements)?;

        if self.is_forced && label.reopening == self.reopening {
            warn!(
                "began a new lineage with what the database has: remove --force-new-cluster before the next start"
            );
            self.is_forced = false;
        }
        if self.is_forced {
            let may_have_loss = head.is_lost
                || !disagreements.open.is_empty()
                || matches!(cache_state, CacheState::Disagrees(_));
            if may_have_loss || !self.are_others_running().await? {
                self.reopen(&head, known, &disagreements).await?;
            } else {
                warn!(
                    "ignoring --force-new-cluster, since other members run and none has found a loss: remove the flag"
                );
                self.is_forced = false;
            }
            return Ok(None);
        }

        if head.is_lost {
            return Err(Fault::MarkedLost.into());
        }
        if let CacheState::Disagrees(own) = cache_state {
            let election_timeout = self.settings.election_timeout;
            disagreements::report(&mut self.inspector, label, &own, election_timeout).await?;
            return Err(JournalError::Disagrees(own));
        }
        if let Some(blocker) = disagreements.blocker()
            && !self.are_others_running().await?
        {
            return Err(JournalError::Undecided(blocker.clone()));
        }
        Ok(Some((label, head, cache_state)))
    }

    async fn read_without_cache(&mut self) -> Result<Head, DatabaseError> {
        match self.inspector.read(0).await {
            // An operator who accepts a loss shows that the cluster isn't new.
            Err(error) if error.kind == ErrorKind::Missing && !self.is_forced => {
                let cause = format!("{}. {HOW_TO_CREATE}", error.cause);
                Err(DatabaseError::new(error.kind, cause))
            }
            response => Ok(response?.head),
        }
    }

    /// Returns the head of the journal, and the state of the cache.
    async fn compare(&mut self, known: CachePosition) -> Result<(Head, CacheState), JournalError> {
        let Cursor {
            place, observable, ..
        } = known.cursor;
        let mut response = self.inspector.read(place.position).await?;
        let mut verified = verify(known.label, place, &response);
        let has_diverged = matches!(verified, Err(Fault::Lost { .. }));
        if has_diverged {
            // Only the rows up to the last observable one matter.
            response = self.inspector.read(observable.position).await?;
            verified = verify(known.label, observable, &response);
        }

        // Keep the cache even if the other cluster was restored: nothing shows that it was restored from this data.
        let label = usable_label(&response.head)?;
        if known.label.cluster_id != label.cluster_id {
            return Err(JournalError::Foreign {
                cache: known.label.cluster_id,
                journal: label.cluster_id,
            });
        }

        let stored = Disagreements::from_bytes(&response.head.disagreements)?;
        let own = Disagreement::new(&self.settings.name, known.label, known.cursor);
        let state = match verified {
            Ok(true) if has_diverged => CacheState::Diverged,
            Ok(true) => CacheState::Usable,
            // A cache of an earlier generation is still good if the journal has all of its rows.
            Err(Fault::Replaced(_)) => match verify(label, place, &response) {
                Ok(true) => CacheState::Usable,
                _ => CacheState::Outdated,
            },
            _ if stored.is_foreign(own.cache) => CacheState::DeclaredForeign,
            // The row that has shown the difference may be trimmed by now. A snapshot must not replace this cache.
            _ if stored.is_open(own.cache) => CacheState::Disagrees(own),
            Err(Fault::Lost { .. }) => CacheState::Disagrees(own),
            // If these reads can't tell, the driver finds out later.
            _ => CacheState::Usable,
        };
        Ok((response.head, state))
    }

    async fn are_others_running(&mut self) -> Result<bool, DatabaseError> {
        let election_timeout = self.settings.election_timeout;
        self.inspector.are_members_running(election_timeout).await
    }

    /// Accepts a loss. The next attempt sees whether this took effect, even if the call fails.
    async fn reopen(
        &self,
        head: &Head,
        known: Option<CachePosition>,
        disagreements: &Disagreements,
    ) -> Result<(), JournalError> {
        // Begin a new generation even if this member knows of no loss, since the cache of a later member may. Using the
        // time keeps generations apart if a backup from before this one is restored.
        let old = usable_label(head)?;
        let reported = disagreements.open.iter().map(|open| open.generation);
        let own = known.map(|known| known.label.generation);
        let newest = reported.chain(own).fold(old.generation, u64::max);
        let now = (self.environment.wall_unix_ms)();
        let new = Label {
            generation: newest.saturating_add(1).max(now),
            reopening: self.reopening,
            ..old
        };

        let database = self.inspector.database;
        let call = database.reopen(head.label.clone(), new.to_bytes(), self.new_lineage());
        with_timeout(self.inspector.limit, call).await?;
        Ok(())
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
