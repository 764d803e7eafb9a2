//! Limits the size of an answer, and cancels the read for it.

use std::sync::atomic::{AtomicBool, Ordering};

use stentor_proto::{EtcdError, Revision};

use crate::engine::{DamageSignal, VisitValue};
use crate::history::record::Record;
use crate::key_index::IndexView;
use crate::read::list_cache::ListCache;
use crate::read::source::Source;
use crate::read::state::State;
use crate::{Attachments, ChangeId, Error};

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
pub(crate) struct Cancellable<'a> {
    pub(crate) state: &'a State,
    pub(crate) limits: ReadLimits<'a>,
}

impl Source for Cancellable<'_> {
    fn index(&self) -> &IndexView {
        self.state.index()
    }

    fn current(&self) -> Revision {
        self.state.current()
    }

    fn compacted(&self) -> Option<Revision> {
        self.state.compacted()
    }

    fn attachments(&self) -> &Attachments {
        self.state.attachments()
    }

    fn records(&self, ids: &[ChangeId]) -> Result<Vec<Record>, Error> {
        self.limits.check()?;
        self.state.records(ids)
    }

    fn visit_pairs(&self, ids: &[ChangeId], visit: &mut VisitValue<'_>) -> Result<(), Error> {
        let limits = self.limits;
        limits.check()?;
        let mut visit = |position, pair: &[u8]| if limits.is_cancelled() { 0 } else { visit(position, pair) };
        self.state.visit_pairs(ids, &mut visit)?;
        limits.check()
    }

    fn damage(&self) -> &DamageSignal {
        self.state.damage()
    }

    fn lists(&self) -> Option<&ListCache> {
        self.state.lists()
    }
}
