//! Writes snapshots to the database, trims the journal behind them, and loads them into a local store that is behind.

use std::sync::Arc;
use std::time::Duration;

use async_stream::try_stream;
use bytes::Bytes;
use futures::stream::BoxStream;
use prost::Message as _;
use stentor_journal::{
    Database, DatabaseError, JournalPlace, JournalSnapshot, JournalSnapshotSummary, RowCursor,
};
use stentor_mvcc::Hashed;
use stentor_mvcc::engine::Engine;
use stentor_mvcc::snapshot::SnapshotReader;
use stentor_state::snapshot::RestoreOptions;
use stentor_state::{StateStore, StateView};
use stentor_transport::metrics::GaugeGuard;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep};
use tonic::Status;
use tracing::{info, warn};

use super::chunks::ChunkReader;
use super::outage::with_timeout;
use super::versions::refuse_newer_snapshot;
use super::{DriverCommand, Journal, LoadedSnapshot, SnapshotContent, cursor_of};
use crate::bootstrap::BEFORE_FIRST;
use crate::environment::{Environment, Stopping};
use crate::error::{Halt, JournalError};
use crate::integrity::Integrity;
use crate::local_state::{LocalState, WriteTarget};
use crate::replication::snapshot::receive;
use crate::storage::{Received, ReceivedStore};

/// Maximum size of a chunk in bytes.
pub(super) const MAX_CHUNK_BYTES: u64 = 1 << 20;

/// Minimum number of chunks, so that small snapshots exercise the same code as large ones.
const MIN_CHUNKS: u64 = 4;

/// Maximum time of a call for a snapshot.
pub(super) const SNAPSHOT_CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Size of rows in bytes that justifies a snapshot, however few entries they have.
const SNAPSHOT_BYTES: u64 = 64 << 20;

/// Minimum time between two snapshots, in election timeouts. A member that is stopped for less keeps its local store.
const PAUSE_TIMEOUTS: u32 = 10;

/// Maximum number of times that failures double the pause before the next attempt.
const MAX_DOUBLINGS: u32 = 5;

pub(super) fn summary_of(snapshot: Option<&JournalSnapshot>) -> JournalSnapshotSummary {
    snapshot
        .and_then(|snapshot| JournalSnapshotSummary::decode(snapshot.summary.clone()).ok())
        .unwrap_or_default()
}

/// Writes snapshots while this member leads. Never returns.
pub(super) async fn run_writer(journal: Arc<Journal>) {
    let LocalState {
        settings,
        environment,
        metrics,
        ..
    } = &*journal.local;
    let mut state = journal.state.subscribe();
    let mut failures = 0;

    // The sender lives as long as `journal`.
    while state.changed().await.is_ok() {
        let previous = state.borrow_and_update().snapshot.clone();
        if !journal.local.is_leader() || !is_due(&journal, summary_of(previous.as_ref())) {
            continue;
        }

        // The rows after the previous snapshot stay, for members that lag or are still loading it.
        let trim_through = previous.map_or(0, |previous| previous.place.position);
        match write_snapshot(&journal).await {
            Ok(()) => {
                failures = 0;
                metrics.journal.snapshots.inc();
                // Trim only after publishing, so that the database always has a snapshot and all rows after it.
                if let Err(error) = trim(&*journal.database, trim_through).await {
                    warn!(%error, "can't trim the journal: retrying after the next snapshot");
                }
            }
            Err(error) => {
                failures = MAX_DOUBLINGS.min(failures + 1);
                metrics.journal.failed_snapshots.inc();
                warn!(%error, "can't write a snapshot: retrying later. Until then, the journal grows");
                if journal.local.is_leader() {
                    // The uploaded chunks may be what fills the database. Starting an empty draft deletes
                    // them. If that fails too, the next attempt does.
                    let _ = start_draft(&*journal.database, environment).await;
                }
            }
        }

        let pause_timeouts = PAUSE_TIMEOUTS << failures.saturating_sub(1);
        sleep(settings.election_timeout * pause_timeouts).await;
    }
}

/// Returns whether a snapshot is due. The rows since the last one must be larger than the store with its tombstones,
/// which keeps the cost per write constant.
fn is_due(journal: &Journal, last: JournalSnapshotSummary) -> bool {
    let local = &journal.local;
    let view = local.view();
    let entries = view.applied().index.saturating_sub(last.index);
    let bytes = cursor_of(view.journal_cursor())
        .bytes
        .saturating_sub(last.bytes);

    is_intact(&journal.integrity)
        && bytes > view.used_bytes() + view.kept_tombstone_bytes() as u64
        && (entries >= local.settings.snapshot_count || bytes >= SNAPSHOT_BYTES)
}

/// Returns whether nothing suggests that this member's data is corrupt. Members that start later would inherit it.
fn is_intact(integrity: &Integrity) -> bool {
    !integrity.is_disputed() && integrity.check().is_ok()
}

/// Writes a snapshot of the current store to the database, and publishes it.
async fn write_snapshot(journal: &Journal) -> Result<(), JournalError> {
    let Journal {
        local, integrity, ..
    } = journal;
    let database = &*journal.database;
    let begun = Instant::now();

    let store = local.store.clone();
    let opened = local
        .environment
        .workers
        .blocking(move || store.member_snapshot(env!("CARGO_PKG_VERSION")));
    let (view, reader) = opened.await.map_err(stopping)??;
    let RowCursor { place, bytes, .. } = cursor_of(view.journal_cursor());
    let summary = JournalSnapshotSummary {
        index: view.applied().index,
        bytes,
        needs_bump: false,
        cluster_version: view.version(),
    };
    drop(view);

    let size = reader.remaining_bytes();
    let snapshot = upload(database, reader, place, summary, &local.environment).await?;

    // Check again, since a dispute may have begun during the upload, and reading the store may have found damage.
    if !is_intact(integrity) {
        return Err(JournalError::Snapshot(
            "the data of this member is in doubt",
        ));
    }
    publish(database, snapshot).await?;

    let took_ms = begun.elapsed().as_millis() as u64;
    info!(
        position = place.position,
        estimated_bytes = size,
        took_ms,
        "wrote a snapshot to the database"
    );
    Ok(())
}

fn stopping(_: Stopping) -> JournalError {
    JournalError::Snapshot("the server is stopping")
}

/// Starts a *draft*, a snapshot that isn't published yet, and deletes the chunks of abandoned drafts. Returns
/// its id.
async fn start_draft(
    database: &dyn Database,
    environment: &Environment,
) -> Result<u64, DatabaseError> {
    let id = (environment.random)();
    // From now on no earlier draft can be published, so it is safe to delete its chunks.
    with_timeout(SNAPSHOT_CALL_TIMEOUT, database.start_snapshot(id)).await?;
    trim(database, 0).await?;
    Ok(id)
}

/// Repeats [`Database::trim`] until nothing is left to delete.
async fn trim(database: &dyn Database, through: u64) -> Result<(), DatabaseError> {
    while with_timeout(SNAPSHOT_CALL_TIMEOUT, database.trim(through)).await? {}
    Ok(())
}

/// Writes the chunks of a snapshot, and reads them back.
pub(super) async fn upload(
    database: &dyn Database,
    mut reader: SnapshotReader,
    place: JournalPlace,
    summary: JournalSnapshotSummary,
    environment: &Environment,
) -> Result<JournalSnapshot, JournalError> {
    let id = start_draft(database, environment).await?;
    let chunk_bytes = reader
        .remaining_bytes()
        .div_ceil(MIN_CHUNKS)
        .min(MAX_CHUNK_BYTES) as usize;

    let mut chunk_crcs = Vec::new();
    loop {
        // The reader moves to a blocking thread and back for each chunk.
        let step = environment
            .workers
            .blocking(move || (reader.next_chunk(chunk_bytes), reader));
        let (chunk, returned_reader) = step.await.map_err(stopping)?;
        let Some(chunk) = chunk? else { break };

        let number = chunk_crcs.len() as u32;
        let crc = crc32c::crc32c(&chunk);
        let call = database.write_chunk(id, number, chunk);
        with_timeout(SNAPSHOT_CALL_TIMEOUT, call).await?;
        chunk_crcs.push(crc);
        reader = returned_reader;
    }

    // Verify the upload: once the rows are trimmed, the database has no other copy of this data.
    read_back(database, id, &chunk_crcs).await?;

    Ok(JournalSnapshot {
        id,
        place,
        chunks: chunk_crcs.len() as u32,
        summary: summary.encode_to_vec().into(),
    })
}

/// Checks that the database returns the chunks of the draft `id` with these checksums.
async fn read_back(database: &dyn Database, id: u64, crcs: &[u32]) -> Result<(), JournalError> {
    for (number, crc) in (0..).zip(crcs) {
        match with_timeout(SNAPSHOT_CALL_TIMEOUT, database.read_chunk(id, number)).await? {
            Some(chunk) if crc32c::crc32c(&chunk) == *crc => {}
            Some(_) => {
                return Err(JournalError::Snapshot(
                    "the database has returned other bytes than were written",
                ));
            }
            None => return Err(JournalError::Snapshot(SUPERSEDED)),
        }
    }
    Ok(())
}

const SUPERSEDED: &str = "another one was started meanwhile, or the database has lost parts of it";

pub(super) async fn publish(
    database: &dyn Database,
    snapshot: JournalSnapshot,
) -> Result<(), JournalError> {
    let is_published =
        with_timeout(SNAPSHOT_CALL_TIMEOUT, database.publish_snapshot(snapshot)).await?;
    if is_published {
        Ok(())
    } else {
        Err(JournalError::Snapshot(SUPERSEDED))
    }
}

/// Loads the newest snapshot whenever the driver needs one. Returns only if this version can't use it.
pub(super) async fn run_loader(journal: Arc<Journal>, received: Arc<dyn Received>) {
    let LocalState {
        settings, metrics, ..
    } = &*journal.local;
    let mut state = journal.state.subscribe();
    let mut failures = 0;
    let one_at_a_time = Arc::new(Semaphore::new(1));

    loop {
        // Attempts during an outage would only lengthen the pause, which would then outlast the outage.
        let needed = state
            .wait_for(|state| {
                state.needs_snapshot && state.snapshot.is_some() && state.error.is_none()
            })
            .await;
        let Some(snapshot) = needed.ok().and_then(|state| state.snapshot.clone()) else {
            return;
        };

        // Check the version first, since the data of a newer version would make every attempt fail. If the database
        // fails here, the next attempt repeats the check.
        let mut reader =
            ChunkReader::new(&*journal.database, snapshot.id, settings.election_timeout);
        let checked =
            refuse_newer_snapshot(&mut reader, &snapshot, settings.supported_version).await;
        if let Err(JournalError::Store(error)) = checked {
            journal
                .local
                .health
                .fail(WriteTarget::Store, &Halt::Store(error));
            return;
        }

        let Ok(permit) = one_at_a_time.clone().acquire_owned().await else {
            return;
        };
        let _loading = GaugeGuard::increment(&metrics.server.snapshot_apply_in_progress);
        info!(
            position = snapshot.place.position,
            chunks = snapshot.chunks,
            "loading a snapshot from the database"
        );

        match load(&journal.local, reader, &snapshot, &*received).await {
            Ok((engine, content)) => {
                let (done, is_done) = oneshot::channel();
                let store = ReceivedStore::new(engine, received.clone(), permit, done);
                let install = DriverCommand::Install(Box::new(LoadedSnapshot { store, content }));
                if journal.send(install).await.is_err() || is_done.await.is_err() {
                    // The member is stopping.
                    return;
                }
                failures = 0;
                metrics.journal.loaded_snapshots.inc();
            }
            Err(LoadError(error)) => {
                received.reject();
                metrics.journal.failed_snapshots.inc();
                warn!(error, "can't load the snapshot: retrying");
                sleep(settings.election_timeout * (1 << failures) / 2).await;
                failures = MAX_DOUBLINGS.min(failures + 1);
            }
        }
    }
}

const MISSING_CHUNK: &str = "a chunk is missing, probably because there is a newer snapshot. If this persists, keep the \
                             other members running, and see `The tables are damaged` in docs/guides/postgresql.md";

struct LoadError(String);

fn load_error(error: impl ToString) -> LoadError {
    LoadError(error.to_string())
}

/// Fills a new engine from a snapshot, and compares it with the local store.
async fn load(
    local: &LocalState,
    reader: ChunkReader<'_>,
    snapshot: &JournalSnapshot,
    received: &dyn Received,
) -> Result<(Arc<dyn Engine>, SnapshotContent), LoadError> {
    let engine = received.begin().map_err(load_error)?;
    stentor_state::set_identity(&*engine, &local.identity).map_err(load_error)?;

    // A snapshot at position 0 is a restored backup of another cluster.
    let is_backup = snapshot.place.position == 0;
    let options = RestoreOptions {
        drop_alarms: is_backup,
        applied: is_backup.then_some(BEFORE_FIRST),
        ..Default::default()
    };
    let chunks = read_chunks(reader, snapshot.chunks);
    let restored = receive(chunks, engine.clone(), local.environment.workers, options).await;
    let applied = restored
        .map_err(|status| load_error(status.message()))?
        .applied;

    let cursor = cursor_of(stentor_state::journal_cursor(&*engine).map_err(load_error)?);
    if cursor.place != snapshot.place {
        return Err(load_error(
            "it has another place in the journal than the database says",
        ));
    }

    if is_backup {
        let needs_bump = summary_of(Some(snapshot)).needs_bump;
        stentor_state::mark_restored(&*engine, local.identity.cluster_id, needs_bump)
            .map_err(load_error)?;
    }

    let local_store = local.view();
    let loaded = engine.clone();
    let version = local.settings.supported_version;
    let workers = local.environment.workers;
    let comparing = workers.blocking(move || contradicts(loaded, version, &local_store));
    let contradicts = match comparing.await {
        Ok(compared) => compared.map_err(load_error)?,
        Err(error) => return Err(load_error(stopping(error))),
    };

    received.complete().map_err(load_error)?;
    let content = SnapshotContent {
        cursor,
        applied,
        contradicts,
    };
    Ok((engine, content))
}

/// Returns the chunks of a snapshot, each of which is read from the database when it is needed.
fn read_chunks(mut reader: ChunkReader<'_>, count: u32) -> BoxStream<'_, Result<Bytes, Status>> {
    Box::pin(try_stream! {
        for number in 0..count {
            let chunk = reader.read(number).await;
            let chunk = chunk.map_err(|error| Status::unavailable(error.to_string()))?;
            yield chunk.ok_or_else(|| Status::not_found(MISSING_CHUNK))?;
        }
    })
}

/// Returns whether the keys of a snapshot differ from those of the local store, at the local store's revision. This is
/// the only way to notice a loss once the rows are trimmed, and watchers must not continue in another history.
fn contradicts(
    snapshot: Arc<dyn Engine>,
    supported_version: u32,
    local_store: &StateView,
) -> Result<bool, stentor_mvcc::Error> {
    if local_store.applied().index == 0 {
        return Ok(false);
    }

    let options = stentor_mvcc::Options::default();
    let snapshot = StateStore::open_supporting(snapshot, options, supported_version)?.view();

    let at = local_store.revision();
    if snapshot.compacted().is_some_and(|compacted| compacted > at) {
        // The revision can't be compared any more. That is safe, since watchers get a compaction error and
        // start over.
        return Ok(false);
    }
    if snapshot.revision() < at || snapshot.skips().contains(at) {
        return Ok(true);
    }

    let pairs = Hashed::Pairs(Some(at));
    Ok(snapshot.hash(pairs)?.hash != local_store.hash(pairs)?.hash)
}
