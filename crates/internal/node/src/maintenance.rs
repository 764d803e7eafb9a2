//! Operations on the whole store: hashes, snapshots and defragmentation. Only a few of each run at a time, since each
//! holds a thread. The others wait in turn, for as long as a request may take.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, try_join};
use stentor_conventions::cpu;
use stentor_mvcc::internal::{Footprint, hash_while};
use stentor_mvcc::snapshot::{SnapshotReader, Trailer};
use stentor_mvcc::{Error, Hashed, KvHash};
use stentor_proto::peerpb::HashKvResponse;
use stentor_proto::{EtcdError, Revision};
use stentor_transport::metrics::GaugeGuard;
use tokio::time::Instant;
use tracing::info;

use crate::admission::FairThreads;
use crate::local_state::LocalState;

/// Maximum number of concurrent calls that read the whole store, for each kind of call.
const MAX_SCANS: usize = 4;

/// Bytes of a snapshot that are hashed in one [`cpu::STEP`]. Measured without SHA instructions, at 0.3 GB/s.
const HASH_BYTES_PER_STEP: usize = 32 << 10;

/// A snapshot that is being read, followed by its SHA-256.
pub struct OutgoingSnapshot {
    reader: SnapshotReader,
    /// `None` once the hash was returned.
    trailer: Option<Trailer>,
    /// The chunk that was returned last. It is hashed on one thread while another one reads the next chunk.
    unhashed: Bytes,
    threads: FairThreads,
    local: Arc<LocalState>,
    begun: Instant,
}

impl OutgoingSnapshot {
    /// Returns an estimate of the bytes that remain before the hash. It is 0 only if there are none.
    pub fn remaining_bytes(&self) -> u64 {
        self.reader.remaining_bytes()
    }

    /// Returns the size in bytes of the data that was read ahead.
    pub fn buffered_bytes(&self) -> usize {
        self.reader.buffered_bytes()
    }

    /// Lets compaction go on without waiting for the snapshot, and returns the history and key index that the snapshot
    /// pins instead. Call this at most once.
    pub fn detach(&mut self) -> Footprint {
        self.reader.detach()
    }

    /// Reads the next chunk of up to `max_bytes`, or `None` at the end. The last chunk is the hash.
    ///
    /// # Errors
    /// Returns an error if the store can't be read, and `Stopped` if the member is stopping.
    pub fn next_chunk(
        mut self,
        max_bytes: usize,
    ) -> BoxFuture<'static, Result<(OutgoingSnapshot, Option<Bytes>), Error>> {
        Box::pin(async move {
            let Some(trailer) = self.trailer.take() else {
                return Ok((self, None));
            };
            let threads = self.threads.clone();
            let workers = self.local.environment.workers;

            let unhashed = std::mem::take(&mut self.unhashed);
            let hashing = threads.run(workers, move || hash_chunk(trailer, &unhashed));
            let reading = threads.run(workers, move || (self.reader.next_chunk(max_bytes), self));
            let (trailer, (chunk, mut snapshot)) = try_join(hashing, reading).await?;

            let Some(chunk) = chunk? else {
                let hash = Bytes::copy_from_slice(&trailer.finish());
                return Ok((snapshot, Some(hash)));
            };
            snapshot.trailer = Some(trailer);
            snapshot.unhashed = chunk.clone();
            Ok((snapshot, Some(chunk)))
        })
    }

    /// Records that the snapshot was sent completely.
    pub fn sent(self) {
        self.local
            .metrics
            .disk
            .backend_snapshot_duration
            .observe(self.begun.elapsed().as_secs_f64());
    }
}

fn hash_chunk(mut trailer: Trailer, chunk: &[u8]) -> Trailer {
    for piece in chunk.chunks(HASH_BYTES_PER_STEP) {
        trailer.update(piece);
        cpu::give_way();
    }
    trailer
}

/// Hashes, snapshots and defragments the store of this member.
pub struct Maintenance {
    local: Arc<LocalState>,
    hashes: FairThreads,
    /// Limits the reading of chunks, so that a slow client doesn't block others.
    snapshots: FairThreads,
    defragmentations: FairThreads,
}

impl Maintenance {
    pub(crate) fn new(local: Arc<LocalState>) -> Maintenance {
        Maintenance {
            hashes: FairThreads::new(MAX_SCANS),
            snapshots: FairThreads::new(MAX_SCANS),
            defragmentations: FairThreads::new(1),
            local,
        }
    }

    /// Hashes everything that the engine contains, and returns the revision of the store and the hash.
    ///
    /// # Errors
    /// Returns an error if the store can't be read, and `Stopped` if the member is stopping.
    pub fn hash_engine(&self) -> BoxFuture<'_, Result<(Revision, u32), Error>> {
        Box::pin(async move {
            let hash = self.hash(Hashed::Engine).await?;
            Ok((hash.revision, hash.hash))
        })
    }

    /// Hashes the pairs that existed at `revision`, or at the latest revision if it is 0.
    ///
    /// # Errors
    /// Returns `Compacted` or `FutureRev` for an invalid revision, and the errors of [`Maintenance::hash_engine`].
    pub fn hash_kv(&self, revision: i64) -> BoxFuture<'_, Result<KvHash, Error>> {
        Box::pin(self.hash(Hashed::Pairs(Revision::new(revision))))
    }

    /// Hashes this member's data up to `at`, which must be above zero.
    ///
    /// # Errors
    /// Returns an error if the store can't be read, and `Stopped` if the member is stopping.
    pub(crate) async fn hash_report(&self, at: i64) -> Result<HashKvResponse, Error> {
        let (hash, compacted) = match self.hash(Hashed::History(Revision::new(at))).await {
            Ok(KvHash {
                hash, compacted, ..
            }) => (Some(hash), compacted),
            Err(Error::Refused(EtcdError::Compacted | EtcdError::FutureRev)) => {
                (None, self.local.view().compacted())
            }
            Err(error) => return Err(error),
        };

        Ok(HashKvResponse {
            hash,
            compact_revision: compacted.map_or(-1, Revision::get),
        })
    }

    /// Computes a hash, and abandons the work if this future is dropped. A client that gives up and tries
    /// again would otherwise occupy all threads for minutes, and keep compactions waiting.
    async fn hash(&self, hashed: Hashed) -> Result<KvHash, Error> {
        let store = self.local.store.clone();
        let metrics = &self.local.metrics.mvcc;
        let histogram = if hashed == Hashed::Engine {
            metrics.hash_duration.clone()
        } else {
            metrics.hash_rev_duration.clone()
        };

        // This future holds the only strong reference, so the thread can tell that the future was dropped.
        let alive = Arc::new(());
        let weak_alive = Arc::downgrade(&alive);

        self.hashes
            .run(self.local.environment.workers, move || {
                // The view is taken only when it is this call's turn, so that waiting calls don't hold one.
                let view = store.view();
                let begun = Instant::now();
                let hash = hash_while(&view, hashed, &|| weak_alive.strong_count() > 0)?;

                histogram.observe(begun.elapsed().as_secs_f64());
                Ok(hash)
            })
            .await?
    }

    /// Starts a snapshot of the store, which records `version` as its origin.
    ///
    /// # Errors
    /// Returns the errors of [`Maintenance::hash_engine`].
    pub fn snapshot(
        &self,
        version: &'static str,
    ) -> BoxFuture<'_, Result<OutgoingSnapshot, Error>> {
        Box::pin(async move {
            let begun = Instant::now();
            let local = self.local.clone();
            let store = local.store.clone();
            let reader = self
                .snapshots
                .run(local.environment.workers, move || store.snapshot(version))
                .await??;

            Ok(OutgoingSnapshot {
                reader,
                trailer: Some(Trailer::default()),
                unhashed: Bytes::new(),
                threads: self.snapshots.clone(),
                local,
                begun,
            })
        })
    }

    /// Returns unused disk space to the system.
    ///
    /// # Errors
    /// Returns the errors of [`Maintenance::hash_engine`].
    pub fn defragment(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            let local = self.local.clone();
            self.defragmentations
                .run(self.local.environment.workers, move || {
                    defragment_and_report(&local)
                })
                .await?
        })
    }
}

/// Defragments the store. This continues if the client disconnects, so it writes the log lines and metrics itself.
fn defragment_and_report(local: &LocalState) -> Result<(), Error> {
    let metrics = &local.metrics.disk;
    let begun = Instant::now();
    let _running = GaugeGuard::increment(&metrics.defrag_inflight);
    info!("defragmentation started");

    local.store.defragment()?;

    info!("defragmentation finished");
    metrics
        .backend_defrag_duration
        .observe(begun.elapsed().as_secs_f64());
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::environment::{Environment, Workers};
    use crate::metrics::tests::metrics;
    use crate::node::Node;
    use crate::settings::NodeSettings;
    use crate::storage::Disks;

    fn maintenance(stop: &CancellationToken) -> Arc<Maintenance> {
        let storage = Disks::new().storage().unwrap();
        let environment = Environment {
            workers: Workers::Tasks,
            ..Environment::system()
        };
        Node::start(
            storage,
            &NodeSettings::default(),
            environment,
            metrics().1,
            None,
            stop,
        )
        .unwrap()
        .0
        .maintenance
        .clone()
    }

    /// Returns whether a call still waits after a minute. Otherwise it must succeed.
    async fn waits<T>(call: impl Future<Output = Result<T, Error>>) -> bool {
        tokio::time::timeout(std::time::Duration::from_secs(60), call)
            .await
            .map(Result::unwrap)
            .is_err()
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_defragmentations_are_limited() {
        let stop = CancellationToken::new();
        let maintenance = maintenance(&stop);
        let another = maintenance.defragmentations.occupy().await;
        assert!(waits(maintenance.defragment()).await);
        drop(another);
        assert!(!waits(maintenance.defragment()).await);
        stop.cancel();
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_reads_of_the_whole_store_are_limited() {
        let stop = CancellationToken::new();
        let maintenance = maintenance(&stop);

        let hashing = maintenance.hashes.occupy().await;
        assert!(waits(maintenance.hash_kv(0)).await);
        assert!(waits(maintenance.hash_engine()).await);
        assert!(
            !waits(maintenance.snapshot("test")).await,
            "snapshots have their own limit"
        );
        drop(hashing);
        assert!(!waits(maintenance.hash_kv(0)).await);

        let _reading = maintenance.snapshots.occupy().await;
        assert!(waits(maintenance.snapshot("test")).await);
        assert!(!waits(maintenance.hash_kv(0)).await);
        stop.cancel();
    }
}
