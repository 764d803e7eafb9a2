//! The source of a read: the published state, or the state that a transaction is modifying.

use bytes::Bytes;
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{EtcdError, Revision};

use super::state::PublishedState;
use crate::engine::{Engine, Family, VisitValue};
use crate::key_index::IndexView;
use crate::{Attachments, ChangeId, Error, Record, work};

/// Number of records read at a time if the limit of work is near, since each may be as large as a request.
const CAUTIOUS_CHUNK: usize = 4;

/// Remaining work below which the limit is near.
const NEAR_LIMIT: u64 = 1 << 20;

/// A consistent state of the store.
pub(crate) trait Source {
    /// Returns the published state. A source with changes of its own overrides the four methods below.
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

    /// Returns the keys attached to leases.
    fn attachments(&self) -> &Attachments {
        &self.base().attachments
    }

    /// Returns the records of changes in the index, in the given order.
    fn records(&self, ids: &[ChangeId]) -> Result<Vec<Record>, Error>;

    /// Decodes the pair of a record.
    fn pair_of(&self, record: &Record) -> Result<KeyValue, Error> {
        self.base().signal_damage(record.pair())
    }

    /// Returns a single record.
    fn record(&self, id: ChangeId) -> Result<Record, Error> {
        self.records(&[id])?.pop().ok_or_else(|| Error::missing(id))
    }

    /// Returns the revision at which a request reads, or an error if it isn't readable.
    fn readable(&self, revision: i64) -> Result<Revision, EtcdError> {
        let Some(wanted) = Revision::new(revision).filter(|r| *r > Revision::ZERO) else {
            return Ok(self.current());
        };
        if wanted > self.current() {
            Err(EtcdError::FutureRev)
        } else if self.compacted().is_some_and(|compacted| wanted < compacted) {
            Err(EtcdError::Compacted)
        } else {
            Ok(wanted)
        }
    }
}

/// Passes the encoded pairs of changes from an engine to `visit`. Missing records are an error, since the index refers to
/// them.
pub(crate) fn visit_stored(engine: &dyn Engine, ids: &[ChangeId], visit: &mut VisitValue<'_>) -> Result<(), Error> {
    let mut is_found = vec![false; ids.len()];
    let mut wanted = ids.len();
    let mut unreadable = None;
    // Work is counted by thread, and the engine may call from others.
    let mut done = 0;
    let most = work::left();
    let read = engine.visit_many(Family::History, &keys_of(ids), &mut |position, value| {
        is_found[position] = true;
        done += work::RECORD + work::KEY + 2 * work::of_bytes(value.len());
        wanted = match Record::pair_in(value) {
            Ok(_) if done > most => 0,
            Ok(pair) => wanted.min(visit(position, pair)),
            Err(error) => {
                unreadable = Some(Error::unreadable(ids[position], error));
                0
            }
        };
        wanted
    });
    work::add(done);
    read?;
    let missing = || Some(Error::missing(ids[is_found[..wanted].iter().position(|is_found| !is_found)?]));
    match unreadable.or_else(missing) {
        Some(error) => Err(error),
        None => Ok(work::check(0)?),
    }
}

/// Returns the keys of changes in the engine.
pub(crate) fn keys_of(ids: &[ChangeId]) -> Vec<[u8; 12]> {
    ids.iter().map(|id| id.to_bytes()).collect()
}

/// Decodes a record that was read from an engine, and counts the work.
pub(crate) fn decode(engine: &dyn Engine, id: ChangeId, value: Bytes) -> Result<Record, Error> {
    work::add_record(value.len());
    Record::decode(id, value).map_err(|e| Error::unreadable(id, e)).inspect_err(|error| engine.damage().raise(error))
}

/// Reads records from an engine. Missing records are an error, since the index refers to them.
pub(crate) fn read_records(engine: &dyn Engine, ids: &[ChangeId]) -> Result<Vec<Record>, Error> {
    let mut records = Vec::with_capacity(ids.len());
    for chunk in ids.chunks(if work::allows(NEAR_LIMIT) { usize::MAX } else { CAUTIOUS_CHUNK }) {
        work::check(0)?;
        let values = engine.get_many(Family::History, &keys_of(chunk))?;
        if values.len() != chunk.len() {
            return Err(Error::bug(format!(
                "the engine has returned {} values for {} keys",
                values.len(),
                chunk.len()
            )));
        }
        for (&id, value) in chunk.iter().zip(values) {
            let value = value.ok_or_else(|| Error::missing(id))?;
            records.push(decode(engine, id, value)?);
        }
    }
    Ok(records)
}
