//! Storage for a received store, which measures how much data is in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use prometheus_client::metrics::counter::Counter;
use stentor_mvcc::engine::memory::{Disk, MemoryEngine};
use stentor_mvcc::engine::{
    Batch, BatchOp, Blob, BlobWriter, DamageSignal, Durability, Engine, EngineError, Family, Read,
    Scan, Sizes,
};
use stentor_node::Received;

/// Delay of the first write to the store. A sender without flow control would be far ahead by then.
const MOMENT: Duration = Duration::from_millis(500);

/// Storage that measures the data in flight. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct Backlog(Arc<Way>);

#[derive(Debug)]
struct Way {
    /// Bytes that the sender has read of its store.
    sent: Counter,
    /// Bytes written to the receiver's store.
    written: AtomicU64,
    most: AtomicU64,
}

impl Backlog {
    /// Creates the counters for one store. `sent` counts the bytes read from it.
    pub(crate) fn new(sent: Counter) -> Backlog {
        Backlog(Arc::new(Way {
            sent,
            written: AtomicU64::new(0),
            most: AtomicU64::new(0),
        }))
    }

    /// Returns the maximum number of bytes in flight.
    pub(crate) fn most(&self) -> u64 {
        self.0.most.load(Ordering::SeqCst)
    }
}

impl Way {
    fn take(&self, batch: &Batch) {
        if !matches!(batch.ops().next(), Some(BatchOp::Put(Family::History, ..))) {
            return;
        }
        let written = self
            .written
            .fetch_add(batch.bytes() as u64, Ordering::SeqCst);
        if written == 0 {
            thread::sleep(MOMENT);
        }
        self.most
            .fetch_max(self.sent.get().saturating_sub(written), Ordering::SeqCst);
    }
}

impl Received for Backlog {
    fn begin(&self) -> Result<Arc<dyn Engine>, EngineError> {
        Ok(Arc::new(Measured {
            engine: MemoryEngine::open(&Disk::new())?,
            way: self.0.clone(),
        }))
    }

    fn find(&self) -> Result<Option<Arc<dyn Engine>>, EngineError> {
        Ok(None)
    }

    fn adopt(&self) -> Result<(), EngineError> {
        Ok(())
    }

    fn reject(&self) {}

    fn tidy(&self) {}
}

/// Engine that counts the bytes written to the store.
struct Measured {
    engine: MemoryEngine,
    way: Arc<Way>,
}

impl Read for Measured {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.engine.get(family, key)
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<Scan<'_>, EngineError> {
        self.engine.scan(family, from, to)
    }
}

impl Engine for Measured {
    fn write(&self, batch: Batch, durability: Durability) -> Result<(), EngineError> {
        self.way.take(&batch);
        self.engine.write(batch, durability)
    }

    fn sync(&self) -> Result<(), EngineError> {
        self.engine.sync()
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.engine.flush()
    }

    fn get_persisted(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.engine.get_persisted(family, key)
    }

    fn view(&self) -> Box<dyn Read + '_> {
        self.engine.view()
    }

    fn reclaim(&self, family: Family, to: Option<&[u8]>) -> Result<(), EngineError> {
        self.engine.reclaim(family, to)
    }

    fn save_blob(&self, name: &str, write: &mut BlobWriter<'_>) -> Result<(), EngineError> {
        self.engine.save_blob(name, write)
    }

    fn load_blob(&self, name: &str) -> Result<Option<Box<dyn Blob>>, EngineError> {
        self.engine.load_blob(name)
    }

    fn blob_names(&self) -> Result<Vec<String>, EngineError> {
        self.engine.blob_names()
    }

    fn remove_blob(&self, name: &str) -> Result<(), EngineError> {
        self.engine.remove_blob(name)
    }

    fn damage(&self) -> &DamageSignal {
        self.engine.damage()
    }

    fn sizes(&self) -> Result<Sizes, EngineError> {
        self.engine.sizes()
    }
}
