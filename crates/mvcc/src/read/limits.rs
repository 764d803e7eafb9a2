//! Limits the size of an answer, and cancels the read for it.

use std::sync::atomic::{AtomicBool, Ordering};

use stentor_proto::EtcdError;

use super::source::{Source, visit_stored};
use super::state::PublishedState;
use crate::engine::VisitValue;
use crate::history::record_cache::MAX_CACHED_READ;
use crate::{ChangeId, Error, Record};

/// Limits for reading and encoding an answer.
#[derive(Clone, Copy, Debug)]
pub struct ReadLimits<'a> {
    /// Bytes reserved for the answer before its size is known.
    pub expected_bytes: usize,
    /// Maximum size of the answer in bytes.
    pub max_bytes: usize,
    /// Reading ends with [`EtcdError::Canceled`] soon after this is set.
    pub cancelled: Option<&'a AtomicBool>,
}

impl ReadLimits<'_> {
    /// Allows answers of up to `max_bytes`, without cancellation.
    pub fn bytes(max_bytes: usize) -> Self {
        ReadLimits { expected_bytes: 0, max_bytes, cancelled: None }
    }

    fn is_cancelled(&self) -> bool {
        self.cancelled.is_some_and(|cancelled| cancelled.load(Ordering::Relaxed))
    }

    /// Fails with `Canceled` if the read was cancelled.
    fn check(&self) -> Result<(), Error> {
        if self.is_cancelled() { Err(EtcdError::Canceled.into()) } else { Ok(()) }
    }
}

/// Reads records from a state until the read is cancelled.
#[derive(Clone, Copy)]
pub(crate) struct Cancellable<'a> {
    pub(crate) state: &'a PublishedState,
    pub(crate) limits: ReadLimits<'a>,
}

impl Cancellable<'_> {
    /// Passes the encoded pairs of changes in the index to `visit`, in any order, while they are wanted.
    pub(crate) fn visit_pairs(self, ids: &[ChangeId], visit: &mut VisitValue<'_>) -> Result<(), Error> {
        let Cancellable { state, limits } = self;
        limits.check()?;
        let mut visit = |position, pair: &[u8]| if limits.is_cancelled() { 0 } else { visit(position, pair) };
        if ids.len() > MAX_CACHED_READ {
            state.signal_damage(visit_stored(&*state.engine, ids, &mut visit))?;
        } else {
            let mut wanted = ids.len();
            for (position, record) in state.records(ids)?.iter().enumerate() {
                if position < wanted {
                    wanted = wanted.min(visit(position, record.encoded_pair()));
                }
            }
        }
        limits.check()
    }
}

impl Source for Cancellable<'_> {
    fn base(&self) -> &PublishedState {
        self.state
    }

    fn records(&self, ids: &[ChangeId]) -> Result<Vec<Record>, Error> {
        self.limits.check()?;
        self.state.records(ids)
    }
}
