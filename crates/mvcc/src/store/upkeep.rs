//! Maintenance of a store and its engine.

use crate::engine::{Engine, Family, Sizes};
use crate::{Error, Extension, LogPosition, Store, failpoints, meta};

/// Returns the log position of the store in an engine; `None` if there is none, or if its restore is incomplete.
///
/// # Errors
/// Returns an error if the storage engine fails.
pub fn applied_position(engine: &dyn Engine) -> Result<Option<LogPosition>, Error> {
    if engine.get(Family::Meta, meta::RESTORING)?.is_some() {
        return Ok(None);
    }
    Ok(meta::progress(engine)?.map(meta::applied))
}

impl<E: Extension> Store<E> {
    /// Returns the space used on disk.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn sizes(&self) -> Result<Sizes, Error> {
        Ok(self.engine().sizes()?)
    }

    /// Returns the last log entry that would survive a crash at this moment. An external log needs only later entries.
    /// An engine that can't determine it first makes everything durable.
    ///
    /// # Errors
    /// Fails if the storage engine fails, or if a record can't be read.
    pub fn persisted_position(&self) -> Result<LogPosition, Error> {
        let progress = meta::persisted_progress(&*self.engine())?.unwrap_or_default();
        Ok(meta::applied(progress))
    }

    /// Makes everything applied so far durable.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn flush(&self) -> Result<(), Error> {
        Ok(self.engine().flush()?)
    }

    /// Aborts long operations of the engine, because the process is about to end. Nothing may be written afterwards.
    pub fn interrupt(&self) {
        self.engine().interrupt();
    }

    /// Returns the space of deleted data to the operating system, like etcd's defragmentation. Reads and writes
    /// continue.
    ///
    /// # Errors
    /// Returns an error if the storage engine fails.
    pub fn defragment(&self) -> Result<(), Error> {
        let engine = self.engine();
        failpoints::BEFORE_DEFRAGMENT.hit();
        engine.reclaim(Family::History, None)?;
        Ok(engine.reclaim(Family::Meta, None)?)
    }
}
