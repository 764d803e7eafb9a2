//! Starts the hub of a client with its first watch.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::transport::Core;
use crate::watch::hub::{Counts, HubCommand, HubHandle};
use crate::{Error, Result};

/// The hub of a client and its clones, started on demand.
pub(crate) struct LazyHub {
    core: Arc<Core>,
    state: Mutex<HubState>,
    pub(crate) counts: Arc<Mutex<Counts>>,
}

enum HubState {
    NotStarted,
    Running(HubHandle),
    Closed,
}

impl LazyHub {
    pub(crate) fn new(core: Arc<Core>) -> LazyHub {
        LazyHub {
            core,
            state: Mutex::new(HubState::NotStarted),
            counts: Arc::default(),
        }
    }

    /// Returns the running hub. Starts it for the first watch, and again if it has panicked.
    pub(super) fn get(&self) -> Result<HubHandle> {
        let mut state = self.state.lock();
        match &*state {
            HubState::Running(hub) if hub.is_running() => Ok(hub.clone()),
            HubState::Closed => Err(Error::closed()),
            HubState::NotStarted | HubState::Running(_) => {
                let hub = HubHandle::start(self.core.clone(), self.counts.clone());
                *state = HubState::Running(hub.clone());
                Ok(hub)
            }
        }
    }

    /// Ends all watches, and refuses new ones.
    pub(crate) fn close(&self) {
        if let HubState::Running(hub) = std::mem::replace(&mut *self.state.lock(), HubState::Closed)
        {
            hub.send(HubCommand::Close);
        }
    }
}
