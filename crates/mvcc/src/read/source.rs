//! The source of a read: the published state, or the state that a transaction is modifying.

use bytes::Bytes;
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{EtcdError, Revision};

use super::state::PublishedState;
use crate::engine::Engine;
use crate::key_index::IndexView;
use crate::{Attachments, ChangeId, Error, Record, Skips, work};

/// A consistent state of the store.
pub(crate) trait ReadSource {
    /// Returns the published state. A source with changes of its own overrides the five methods below.
    fn base(&self) -> &PublishedState;

    /// Returns the key index.
    fn index(&self) -> &IndexView {
        &self.base().index
    }

    /// Returns the newest readable revision.
    fn current(&self) -> Revision {
        self.base().revision
    }

    /// Returns the compacted revision; reads below it are refused. `None` if nothing was compacted.
    fn compacted(&self) -> Option<Revision> {
        self.base().compacted
    }

    /// Returns the revisions that the store has jumped over; reads at them are refused.
    fn skips(&self) -> &Skips {
        &self.base().skips
    }

    /// Returns the keys attached to leases.
    fn attachments(&self) -> &Attachments {
        &self.base().attachments
    }

    /// Returns the record of a change in the index.
    fn record(&self, id: ChangeId) -> Result<Record, Error>;

    /// Decodes the pair of a record.
    fn pair_of(&self, record: &Record) -> Result<KeyValue, Error> {
        self.base().signal_damage(record.pair())
    }

    /// Returns the revision at which a request reads, or an error if it isn't readable.
    fn readable(&self, revision: i64) -> Result<Revision, EtcdError> {
        let Some(wanted) = Revision::new(revision).filter(|r| *r > Revision::ZERO) else {
            return Ok(self.current());
        };

        if wanted > self.current() {
            Err(EtcdError::FutureRev)
        } else if Some(wanted) < self.compacted() || self.skips().contains(wanted) {
            Err(EtcdError::Compacted)
        } else {
            Ok(wanted)
        }
    }
}

/// Returns the keys of changes in the engine.
pub(crate) fn keys_of(ids: &[ChangeId]) -> Vec<[u8; 12]> {
    ids.iter().map(|id| id.to_bytes()).collect()
}

/// Decodes a record that was read from an engine, and counts the work.
pub(crate) fn decode(engine: &dyn Engine, id: ChangeId, value: Bytes) -> Result<Record, Error> {
    work::add_record(value.len());
    Record::decode(id, value)
        .map_err(|e| Error::unreadable(id, e))
        .inspect_err(|error| engine.damage().raise(error))
}
