//! The source of a read: the published state, or the state that a transaction is modifying.

use bytes::Bytes;
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{EtcdError, Revision};

use crate::engine::{DamageSignal, Engine, Family, Read, VisitValue};
use crate::history::record::Record;
use crate::key_index::IndexView;
use crate::read::list_cache::ListCache;
use crate::{Attachments, ChangeId, Error, work};

/// Number of records read at a time if the limit of work is near, since each may be as large as a request.
const CAUTIOUS_CHUNK: usize = 4;

/// Remaining work below which the limit is near.
const NEAR_LIMIT: u64 = 1 << 20;

/// A consistent state of the store.
pub(crate) trait Source {
    /// Returns the key index.
    fn index(&self) -> &IndexView;

    /// Returns the newest readable revision.
    fn current(&self) -> Revision;

    /// Returns the compacted revision; reads below it are refused. `None` if nothing was compacted.
    fn compacted(&self) -> Option<Revision>;

    /// Returns the keys attached to leases.
    fn attachments(&self) -> &Attachments;

    /// Returns the records of changes in the index, in the given order.
    fn records(&self, ids: &[ChangeId]) -> Result<Vec<Record>, Error>;

    /// Passes the encoded pairs of changes in the index to `visit`, in any order.
    fn visit_pairs(&self, ids: &[ChangeId], visit: &mut VisitValue<'_>) -> Result<(), Error> {
        visit_records(&self.records(ids)?, visit);
        Ok(())
    }

    /// Returns the cache of encoded pairs, if this state may use it.
    fn lists(&self) -> Option<&ListCache>;

    /// Returns the signal for damage of the records.
    fn damage(&self) -> &DamageSignal;

    /// Decodes the pair of a record.
    fn pair_of(&self, record: &Record) -> Result<KeyValue, Error> {
        record.pair().map_err(|e| Error::unreadable(record.id, e)).inspect_err(|error| self.damage().raise(error))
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

/// Passes the encoded pairs of records to `visit`, while they are wanted.
pub(crate) fn visit_records(records: &[Record], visit: &mut VisitValue<'_>) {
    let mut wanted = records.len();
    for (position, record) in records.iter().enumerate() {
        if position < wanted {
            wanted = wanted.min(visit(position, record.encoded_pair()));
        }
    }
}

/// Passes the encoded pairs of changes from an engine to `visit`. Missing records are an error, since the index refers to
/// them.
pub(crate) fn visit_stored(engine: &dyn Engine, ids: &[ChangeId], visit: &mut VisitValue<'_>) -> Result<(), Error> {
    let keys: Vec<[u8; 12]> = ids.iter().map(|id| id.to_bytes()).collect();
    let (mut is_found, mut wanted, mut unreadable) = (vec![false; ids.len()], ids.len(), None);
    // Work is counted by thread, and the engine may call from others.
    let (mut done, most) = (0, work::left());
    let read = engine.visit_many(Family::History, &keys, &mut |position, value| {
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

/// Reads the encoded records of changes from an engine, in the given order. `None` stands for missing ones.
pub(crate) fn read_encoded(
    engine: &(impl Read + ?Sized),
    ids: &[ChangeId],
) -> Result<impl Iterator<Item = (ChangeId, Option<Bytes>)>, Error> {
    let keys: Vec<[u8; 12]> = ids.iter().map(|id| id.to_bytes()).collect();
    let values = engine.get_many(Family::History, &keys)?;
    if values.len() != ids.len() {
        return Err(Error::bug(format!("the engine has returned {} values for {} keys", values.len(), ids.len())));
    }
    Ok(ids.iter().copied().zip(values))
}

/// Decodes a record that was read from an engine.
pub(crate) fn decode(engine: &dyn Engine, id: ChangeId, value: Bytes) -> Result<Record, Error> {
    Record::decode(id, value).map_err(|e| Error::unreadable(id, e)).inspect_err(|error| engine.damage().raise(error))
}

/// Reads records from an engine. Missing records are an error, since the index refers to them.
pub(crate) fn read_records(engine: &dyn Engine, ids: &[ChangeId]) -> Result<Vec<Record>, Error> {
    let mut records = Vec::with_capacity(ids.len());
    for chunk in ids.chunks(if work::allows(NEAR_LIMIT) { usize::MAX } else { CAUTIOUS_CHUNK }) {
        work::check(0)?;
        for (id, value) in read_encoded(engine, chunk)? {
            let value = value.ok_or_else(|| Error::missing(id))?;
            work::add_record(value.len());
            records.push(decode(engine, id, value)?);
        }
    }
    Ok(records)
}
