use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use stentor_conventions::debug_fields;

use crate::txn::stm::sets::{BufferedWrite, ReadWriteSets, pairs_by_key};
use crate::txn::{Fence, get};
use crate::{Client, Error, ErrorKind, IntoBytes, KeyValue, LeaseId, Result, Revision};

/// Handle through which the function of [`Client::stm`](crate::Client::stm) reads and writes in one run of the
/// transaction. Clones refer to the same run.
#[derive(Clone)]
pub struct Transaction(Arc<SharedRun>);

struct SharedRun {
    client: Client,
    run: Mutex<Option<RunState>>,
    /// Serializes fetches, because the first one determines the revision of the others.
    fetching: tokio::sync::Mutex<()>,
}

/// State of the current run.
pub(super) struct RunState {
    pub(super) sets: ReadWriteSets,
    /// True if the revision at which the run reads was compacted.
    pub(super) was_compacted: bool,
    /// The locks that must be held at the commit.
    pub(super) fences: Vec<Fence>,
}

impl Transaction {
    pub(super) fn new(client: &Client, sets: ReadWriteSets) -> Transaction {
        let run = Mutex::new(Some(RunState {
            sets,
            was_compacted: false,
            fences: client.fences.clone(),
        }));
        Transaction(Arc::new(SharedRun {
            client: client.clone(),
            run,
            fetching: Default::default(),
        }))
    }

    /// Returns the value of a key, including the writes of this run, or `None` if the key doesn't exist.
    ///
    /// # Errors
    /// Returns the errors of a read. Return them from the function, which then runs again if that can help.
    pub async fn get(&self, key: impl IntoBytes) -> Result<Option<Bytes>> {
        let key = key.into_bytes();
        match self.pending_write(&key) {
            Some(BufferedWrite::Put { value, .. }) => Ok(Some(value)),
            Some(BufferedWrite::Delete) => Ok(None),
            None => Ok(self.stored(key).await?.map(|pair| pair.into_parts().1)),
        }
    }

    fn pending_write(&self, key: &Bytes) -> Option<BufferedWrite> {
        let run = self.0.run.lock();
        run.as_ref()?.sets.writes.get(key).cloned()
    }

    /// Returns the stored pair with its revisions, without the writes of this run.
    ///
    /// # Errors
    /// Returns the errors of [`get`](Self::get).
    ///
    /// # Cancel safety
    /// The same as for [`get`](Self::get).
    pub async fn stored(&self, key: impl IntoBytes) -> Result<Option<KeyValue>> {
        let key = key.into_bytes();
        self.fetch(std::slice::from_ref(&key)).await?;

        let run = self.0.run.lock();
        run.as_ref()
            .and_then(|run| run.sets.reads.get(&key).cloned())
            .ok_or_else(run_ended_error)
    }

    /// Creates or changes a key when the run is committed. The key is detached from its lease.
    pub fn put(&self, key: impl IntoBytes, value: impl IntoBytes) {
        self.write(
            key.into_bytes(),
            BufferedWrite::Put {
                value: value.into_bytes(),
                lease: None,
            },
        );
    }

    /// Like [`put`](Self::put), and attaches the key to a lease.
    pub fn put_with_lease(
        &self,
        key: impl IntoBytes,
        value: impl IntoBytes,
        lease: impl Into<LeaseId>,
    ) {
        self.write(
            key.into_bytes(),
            BufferedWrite::Put {
                value: value.into_bytes(),
                lease: Some(lease.into()),
            },
        );
    }

    /// Deletes a key when the run is committed.
    pub fn delete(&self, key: impl IntoBytes) {
        self.write(key.into_bytes(), BufferedWrite::Delete);
    }

    /// Discards all writes so far. Reads remain part of the transaction.
    pub fn rollback(&self) {
        if let Some(run) = self.0.run.lock().as_mut() {
            run.sets.writes.clear();
        }
    }

    #[cfg(feature = "typed")]
    pub(crate) fn client(&self) -> &Client {
        &self.0.client
    }

    /// Lets this run commit only while some locks are held.
    #[cfg(feature = "typed")]
    pub(crate) fn add_fences(&self, fences: &[Fence]) {
        if let Some(run) = self.0.run.lock().as_mut() {
            for fence in fences {
                if !run.fences.contains(fence) {
                    run.fences.push(fence.clone());
                }
            }
        }
    }

    /// Buffers a write. Writes after the end of the run are ignored.
    fn write(&self, key: Bytes, write: BufferedWrite) {
        if let Some(run) = self.0.run.lock().as_mut() {
            run.sets.writes.insert(key, write);
        }
    }

    /// Reads the keys that were not read yet, all at one revision.
    pub(super) async fn fetch(&self, keys: &[Bytes]) -> Result<()> {
        let _one_at_a_time = self.0.fetching.lock().await;
        let (missing, pinned_revision) = match self.0.run.lock().as_mut() {
            Some(run) => (run.sets.missing(keys), run.sets.read_revision),
            None => return Err(run_ended_error()),
        };
        if missing.is_empty() {
            return Ok(());
        }

        // The first fetch reads the newest revision, and pins all later fetches to it.
        let revision = pinned_revision.unwrap_or(Revision::ZERO);
        let reads = missing.iter().map(|key| get(key).at(revision));
        let response = self.0.client.txn().then_all(reads).await;

        let mut run = self.0.run.lock();
        let Some(run) = run.as_mut() else {
            return Err(run_ended_error());
        };
        let outcome = match response {
            Ok(outcome) => outcome,
            Err(error) => {
                run.was_compacted |=
                    pinned_revision.is_some() && error.kind() == ErrorKind::Compacted;
                return Err(error);
            }
        };

        let sets = &mut run.sets;
        sets.read_revision
            .get_or_insert(outcome.revision.max(Revision::FIRST));
        sets.reads.extend(pairs_by_key(missing, outcome.results)?);
        Ok(())
    }

    /// Ends the run. Remaining handles have no effect afterwards.
    pub(super) fn end(&self) -> Result<RunState> {
        self.0.run.lock().take().ok_or_else(run_ended_error)
    }
}

fn run_ended_error() -> Error {
    Error::with(ErrorKind::Closed, "this run of the transaction has ended")
}

debug_fields!(Transaction {});
