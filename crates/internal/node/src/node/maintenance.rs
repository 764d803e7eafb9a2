//! Operations on the whole store: hashes, snapshots and defragmentation. Only a few of each run at a time, since each
//! holds a thread. The others wait in turn, for as long as a request may take.

use bytes::Bytes;
use prometheus_client::metrics::histogram::Histogram;
use stentor_metrics::GaugeGuard;
use stentor_mvcc::snapshot::SnapshotReader;
use stentor_mvcc::{Error, KvHash};
use stentor_proto::Revision;
use tokio::time::Instant;

use super::Node;
use crate::environment::Workers;
use crate::semaphore::FairSemaphore;

/// Measures the duration of successful operations.
struct Timed {
    histogram: Histogram,
    begun: Instant,
}

impl Timed {
    fn begin(histogram: &Histogram) -> Timed {
        Timed { histogram: histogram.clone(), begun: Instant::now() }
    }

    fn done(self) {
        self.histogram.observe(self.begun.elapsed().as_secs_f64());
    }
}

/// A snapshot that is being read.
pub struct Snapshot {
    reader: SnapshotReader,
    semaphore: FairSemaphore,
    workers: Workers,
    timed: Timed,
}

impl Snapshot {
    /// Returns the size of the snapshot in bytes.
    pub fn total_len(&self) -> u64 {
        self.reader.total_len()
    }

    /// Reads the next chunk of up to `max_bytes`, or `None` at the end.
    ///
    /// # Errors
    /// Returns an error if the store can't be read, and `Timeout`, `RequestTooManyRequests` or `Stopped` if the read
    /// doesn't get its turn.
    pub async fn next_chunk(self, max_bytes: usize) -> Result<(Snapshot, Option<Bytes>), Error> {
        let Snapshot { mut reader, semaphore, workers, timed } = self;
        let read = move || {
            let chunk = reader.next_chunk(max_bytes);
            (reader, chunk)
        };
        let (reader, chunk) = semaphore.run(workers, read).await?;
        Ok((Snapshot { reader, semaphore, workers, timed }, chunk?))
    }

    /// Records that the snapshot was sent completely.
    pub fn sent(self) {
        self.timed.done();
    }
}

impl Node {
    /// Hashes everything that the engine contains, and returns the revision of the store and the hash.
    ///
    /// # Errors
    /// Returns an error if the store can't be read, and `Timeout`, `RequestTooManyRequests` or `Stopped` if the call
    /// doesn't get its turn.
    pub async fn hash_engine(&self) -> Result<(Revision, u32), Error> {
        let (store, histogram) = (self.store.clone(), self.metrics.mvcc.hash_duration.clone());
        let hash = move || {
            // The view is taken only when it is this call's turn, so that waiting calls don't hold one.
            let (view, timed) = (store.view(), Timed::begin(&histogram));
            let hash = view.hash_engine()?;
            timed.done();
            Ok((view.revision(), hash))
        };
        self.hashes.run(self.environment.workers, hash).await?
    }

    /// Hashes the pairs that existed at `revision`, or at the latest revision if it is 0.
    ///
    /// # Errors
    /// Returns `Compacted` or `FutureRev` for an invalid revision, and the errors of [`Node::hash_engine`].
    pub async fn hash_kv(&self, revision: i64) -> Result<KvHash, Error> {
        let (store, histogram) = (self.store.clone(), self.metrics.mvcc.hash_rev_duration.clone());
        let hash = move || {
            let timed = Timed::begin(&histogram);
            let hash = store.view().hash_kv(revision)?;
            timed.done();
            Ok(hash)
        };
        self.hashes.run(self.environment.workers, hash).await?
    }

    /// Starts a snapshot of the store, which records `version` as its origin.
    ///
    /// # Errors
    /// Returns the errors of [`Node::hash_engine`].
    pub async fn snapshot(&self, version: &'static str) -> Result<Snapshot, Error> {
        let timed = Timed::begin(&self.metrics.disk.backend_snapshot_duration);
        let (store, semaphore, workers) = (self.store.clone(), self.snapshots.clone(), self.environment.workers);
        let reader = semaphore.run(workers, move || store.snapshot(version)).await??;
        Ok(Snapshot { reader, semaphore, workers, timed })
    }

    /// Returns unused disk space to the system.
    ///
    /// # Errors
    /// Returns the errors of [`Node::hash_engine`].
    pub async fn defragment(&self) -> Result<(), Error> {
        let (store, disk) = (self.store.clone(), &self.metrics.disk);
        let timed = Timed::begin(&disk.backend_defrag_duration);
        let _running = GaugeGuard::increment(&disk.defrag_inflight);
        self.defragmentations.run(self.environment.workers, move || store.defragment()).await??;
        timed.done();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use stentor_proto::EtcdError;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::environment::Environment;
    use crate::metrics::tests::metrics;
    use crate::node::MAX_SCANS;
    use crate::settings::Settings;
    use crate::storage::Disks;

    fn node(stop: &CancellationToken) -> Arc<Node> {
        let storage = Disks::new().storage().unwrap();
        let environment = Environment { workers: Workers::Tasks, ..Environment::system() };
        Node::start(storage, &Settings::default(), environment, metrics().1, None, stop).unwrap().0
    }

    /// Returns the protocol error with which a call was refused.
    fn refusal<T>(result: Result<T, Error>) -> Option<EtcdError> {
        match result {
            Ok(_) => None,
            Err(Error::Refused(error)) => Some(error),
            Err(error) => panic!("{error}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_defragmentations_are_limited() {
        let stop = CancellationToken::new();
        let node = node(&stop);
        let another = node.defragmentations.acquire(1).await.unwrap();
        assert_eq!(refusal(node.defragment().await), Some(EtcdError::Timeout));
        drop(another);
        assert_eq!(refusal(node.defragment().await), None);
        stop.cancel();
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_reads_of_the_whole_store_are_limited() {
        let stop = CancellationToken::new();
        let node = node(&stop);
        let timeout = Some(EtcdError::Timeout);

        let hashing = node.hashes.acquire(MAX_SCANS).await.unwrap();
        let begun = Instant::now();
        assert_eq!(refusal(node.hash_kv(0).await), timeout);
        assert_eq!(begun.elapsed(), node.settings.time_limit());
        assert_eq!(refusal(node.hash_engine().await), timeout);
        assert_eq!(refusal(node.snapshot("test").await), None, "snapshots have their own limit");
        drop(hashing);
        assert_eq!(refusal(node.hash_kv(0).await), None);

        let _reading = node.snapshots.acquire(MAX_SCANS).await.unwrap();
        assert_eq!(refusal(node.snapshot("test").await), timeout);
        assert_eq!(refusal(node.hash_kv(0).await), None);
        stop.cancel();
    }
}
