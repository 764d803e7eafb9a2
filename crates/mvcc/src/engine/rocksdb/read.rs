//! Reads from the current content and from a view.

use std::iter;

use ::rocksdb::{DBRawIterator, ReadOptions, Snapshot};
use bytes::Bytes;

use super::RocksDbEngine;
use super::many::has_waited;
use crate::engine::{EngineError, Family, Read, Scan, VisitValue, Visitor};

/// Bytes that a visit reads from a table at a time. RocksDB's own readahead grows to as much.
const READAHEAD_BYTES: usize = 256 << 10;

impl RocksDbEngine {
    pub(super) fn get_with(
        &self,
        family: Family,
        key: &[u8],
        options: &ReadOptions,
    ) -> Result<Option<Bytes>, EngineError> {
        let value = self
            .db
            .get_pinned_cf_opt(self.family(family)?, key, options);
        let value = value.map_err(|error| self.read_error(error))?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan_with(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        options: ReadOptions,
    ) -> Result<Scan<'_>, EngineError> {
        let mut open = Some(self.seek(family, from, to, options)?);
        Ok(Box::new(iter::from_fn(move || {
            let iterator = open.as_mut()?;
            let Some((key, value)) = iterator.item() else {
                // Taking the iterator ends the scan, so an error is reported only once.
                return match open.take()?.status() {
                    Ok(()) => None,
                    Err(error) => Some(Err(self.read_error(error))),
                };
            };

            let entry = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            iterator.next();
            Some(Ok(entry))
        })))
    }

    fn visit_with(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        mut options: ReadOptions,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), EngineError> {
        // Readahead saves a system call for each block. `scan_with` doesn't set it, since short scans would be much
        // slower.
        options.set_readahead_size(READAHEAD_BYTES);

        let mut iterator = self.seek(family, from, to, options)?;
        while let Some((key, value)) = iterator.item() {
            if visitor(key, value).is_break() {
                break;
            }
            iterator.next();
        }
        iterator.status().map_err(|error| self.read_error(error))
    }

    fn seek(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        mut options: ReadOptions,
    ) -> Result<DBRawIterator<'_>, EngineError> {
        options.fill_cache(false);
        if let Some(to) = to {
            options.set_iterate_upper_bound(to);
        }

        let mut iterator = self.db.raw_iterator_cf_opt(self.family(family)?, options);
        iterator.seek(from);
        Ok(iterator)
    }
}

impl Read for RocksDbEngine {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.get_with(family, key, &self.reads)
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<Scan<'_>, EngineError> {
        self.scan_with(family, from, to, ReadOptions::default())
    }

    fn visit(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.visit_with(family, from, to, ReadOptions::default(), visitor)
    }

    fn visit_many(
        &self,
        family: Family,
        keys: &[[u8; 12]],
        visit: &mut VisitValue<'_>,
    ) -> Result<(), EngineError> {
        self.visit_with_helpers(family, keys, &ReadOptions::default, has_waited, visit)
            .map(drop)
    }
}

/// A snapshot of the engine.
pub(super) struct RocksDbView<'a> {
    engine: &'a RocksDbEngine,
    /// Options that read from the snapshot.
    reads: ReadOptions,
    snapshot: Snapshot<'a>,
}

impl<'a> RocksDbView<'a> {
    pub(super) fn new(engine: &'a RocksDbEngine) -> RocksDbView<'a> {
        let snapshot = engine.db.snapshot();
        let reads = as_of(&snapshot);
        RocksDbView {
            engine,
            reads,
            snapshot,
        }
    }
}

fn as_of(snapshot: &Snapshot<'_>) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_snapshot(snapshot);
    options
}

impl Read for RocksDbView<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.engine.get_with(family, key, &self.reads)
    }

    fn scan(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> Result<Scan<'_>, EngineError> {
        self.engine
            .scan_with(family, from, to, as_of(&self.snapshot))
    }

    fn visit(
        &self,
        family: Family,
        from: &[u8],
        to: Option<&[u8]>,
        visitor: &mut Visitor<'_>,
    ) -> Result<(), EngineError> {
        self.engine
            .visit_with(family, from, to, as_of(&self.snapshot), visitor)
    }

    fn visit_many(
        &self,
        family: Family,
        keys: &[[u8; 12]],
        visit: &mut VisitValue<'_>,
    ) -> Result<(), EngineError> {
        self.engine
            .visit_with_helpers(family, keys, &|| as_of(&self.snapshot), has_waited, visit)
            .map(drop)
    }
}
