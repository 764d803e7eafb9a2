//! Storage for a received snapshot. Its disk sometimes fails between resetting the log and switching to the new store,
//! which the next start must complete.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use stentor_harness::in_process::Disks;
use stentor_mvcc::engine::{Engine, EngineError};
use stentor_node::Received;

use crate::world::SimulatedWorld;

/// Storage of one process.
pub(crate) struct ReceivedStorage {
    pub(crate) world: SimulatedWorld,
    pub(crate) number: usize,
    pub(crate) disks: Disks,
    /// If set, the first received store can't be adopted.
    pub(crate) fails: AtomicBool,
    pub(crate) has_started: AtomicBool,
}

impl Received for ReceivedStorage {
    fn begin(&self) -> Result<Arc<dyn Engine>, EngineError> {
        self.world.lock().new_receiver = Some(self.number);
        self.disks.begin()
    }

    fn complete(&self) -> Result<(), EngineError> {
        self.disks.complete()
    }

    fn find(&self) -> Result<Option<Arc<dyn Engine>>, EngineError> {
        self.disks.find()
    }

    fn adopt(&self) -> Result<(), EngineError> {
        let mut state = self.world.lock();
        if !self.has_started.load(Ordering::Relaxed) {
            state.reached.adopted_at_start += 1;
        } else if !state.checks_liveness && self.fails.swap(false, Ordering::Relaxed) {
            state.reached.adoptions_failed += 1;
            if let Some(host) = state.hosts.get_mut(self.number) {
                host.needs_restart = true;
            }
            return Err(EngineError::Io(
                "simulated failure before the switch to the new store".to_owned(),
            ));
        }
        self.disks.adopt()
    }

    fn reject(&self) {
        self.disks.reject();
    }

    fn tidy(&self) {
        self.disks.tidy();
    }
}
