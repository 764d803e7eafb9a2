//! Reads of the replicated state.

use std::sync::Arc;

use stentor_proto::EtcdError;
use stentor_state::auth::AccessRequest;
use stentor_state::{Caller, StateView};

use crate::admission::{InlineGate, LowDiskSpace, ReadAdmission, SlowReaders};
use crate::error::ProposeError;
use crate::integrity::Integrity;
use crate::local_state::LocalState;
use crate::read_barrier::Barrier;

/// Determines which writes a read sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// Every write that any member had acknowledged before the read.
    Linearizable,
    /// The writes that this member has applied, which needs no other member.
    Serializable,
}

impl Consistency {
    /// Converts the field `serializable` of a request.
    pub fn from_serializable(serializable: bool) -> Consistency {
        if serializable {
            Consistency::Serializable
        } else {
            Consistency::Linearizable
        }
    }
}

/// Provides views for reads, and limits the reads that are large.
pub struct Reads {
    local: Arc<LocalState>,
    integrity: Arc<Integrity>,
    barrier: Barrier,
    admission: ReadAdmission,
    slow_readers: Arc<SlowReaders>,
    inline: InlineGate,
}

impl Reads {
    pub(crate) fn new(
        local: Arc<LocalState>,
        integrity: Arc<Integrity>,
        barrier: Barrier,
    ) -> Reads {
        let admission = ReadAdmission::new(local.environment.workers, local.settings.memory.reads);
        Reads {
            local,
            integrity,
            barrier,
            admission,
            slow_readers: Arc::default(),
            inline: InlineGate::new(),
        }
    }

    /// Returns the limits for large reads.
    pub fn admission(&self) -> &ReadAdmission {
        &self.admission
    }

    /// Returns the readers that are evicted if memory or space runs short.
    pub fn slow_readers(&self) -> &Arc<SlowReaders> {
        &self.slow_readers
    }

    /// Evicts slow readers whenever the memory or space that they hold runs short. Run this for as long as the member
    /// serves clients.
    pub async fn evict_slow_readers(self: Arc<Self>, disk: LowDiskSpace) {
        let store = &self.local.store;
        let settings = &self.local.settings;
        let workers = self.local.environment.workers;
        self.slow_readers
            .run(store, settings, workers, &self.admission, disk)
            .await;
    }

    /// Runs a short read or check on the async thread, and charges its [work](stentor_mvcc::internal::work)
    /// to the current connection. If earlier requests of that connection were expensive, the call first waits
    /// behind other connections. Cancel safe.
    ///
    /// Ranges and transactions fail with `Canceled` if they turn out to be long. Repeat them in [`ReadAdmission::run`].
    /// Streams of responses must use that as well: here they would hold their permit while their client isn't reading.
    pub fn inline<T>(&self, call: impl FnOnce() -> T) -> impl Future<Output = T> {
        self.inline.run(call)
    }

    /// Returns the state for a read. Cancel safe.
    ///
    /// # Errors
    /// Returns `NotSupportedForLearner`, `Timeout` or `Stopped` if a linearizable read is not possible, and
    /// [`Halt::Damaged`](crate::Halt::Damaged) for any read of damaged data.
    pub async fn read(&self, consistency: Consistency) -> Result<StateView, ProposeError> {
        if consistency == Consistency::Linearizable {
            // The read would wait for a committed write that this member has no room to apply. That can take until
            // an operator frees space, while another member could respond now.
            if self.local.health.is_store_exhausted() && !self.barrier.is_alone() {
                return Err(EtcdError::Timeout.into());
            }
            self.catch_up().await?;
        }

        // Check and take the view only after the barrier. An earlier view would lack the writes that the barrier waited
        // for, and damage may have been found in the meantime.
        self.integrity.check()?;
        Ok(self.local.view())
    }

    /// Waits until this member has applied everything that was acknowledged before this call. Cancel safe.
    ///
    /// # Errors
    /// Returns the errors of [`Reads::read`].
    pub async fn catch_up(&self) -> Result<(), ProposeError> {
        if self.local.is_learner() && !self.local.settings.learner_serves {
            return Err(EtcdError::NotSupportedForLearner.into());
        }
        self.catch_up_even_as_learner().await
    }

    /// Like [`Reads::catch_up`], for the calls that a learner always serves.
    ///
    /// # Errors
    /// Returns `Timeout` or `Stopped` if no majority has confirmed which writes there are.
    pub async fn catch_up_even_as_learner(&self) -> Result<(), ProposeError> {
        Ok(self.barrier.pass().await?)
    }

    /// Refuses a request without permission, before it causes any work. The permissions of this member may be outdated,
    /// so it catches up before it refuses a request. Cancel safe.
    ///
    /// # Errors
    /// Returns the errors of [`StateView::authorize`] and [`Reads::read`].
    pub async fn authorize(
        &self,
        caller: &Caller,
        request: &AccessRequest<'_>,
    ) -> Result<(), ProposeError> {
        if self.local.view().authorize(caller, request).is_err() {
            let current = self.read(Consistency::Linearizable).await?;
            current.authorize(caller, request)?;
        }
        Ok(())
    }
}
