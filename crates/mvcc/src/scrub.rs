//! Reads a whole store to find damage.

use bytes::Bytes;
use stentor_proto::Revision;

use crate::engine::{Engine, Family};
use crate::{ChangeId, Error, Record, meta};

/// Bytes that an entry counts in addition to its size, since small entries take more time than space.
const ENTRY_BYTES: usize = 256;

/// Reads everything that the store in an engine contains, and returns the first error. See [`Scrub`] for doing so in
/// steps.
///
/// # Errors
/// Returns an error that [is damage](Error::is_damage), or another error of the storage engine.
pub fn verify(engine: &dyn Engine) -> Result<(), Error> {
    let mut scrub = Scrub::default();
    while scrub.step(engine, usize::MAX)? {}
    Ok(())
}

/// A pass over the files and entries of a store, which finds damage before a reader needs the data.
///
/// It holds nothing between its steps and fills no cache of the store, so it can be spread over any time.
#[derive(Debug, Default)]
pub struct Scrub(ScrubStage);

#[derive(Debug, Default)]
enum ScrubStage {
    #[default]
    Files,
    /// The entries of a family from one key (inclusive) to another (exclusive).
    Entries(Family, Bytes, Option<[u8; 12]>),
    Done,
}

impl Scrub {
    /// Reads about `max_bytes` more. Returns false once the pass is complete.
    ///
    /// # Errors
    /// Returns the errors of [`verify`]. Damage is also reported to [`Store::on_damage`](crate::Store::on_damage). The
    /// step can be repeated.
    pub fn step(&mut self, engine: &dyn Engine, max_bytes: usize) -> Result<bool, Error> {
        self.0 = self
            .next(engine, max_bytes)
            .inspect_err(|error| engine.damage().raise(error))?;
        Ok(!matches!(self.0, ScrubStage::Done))
    }

    /// Reads about `max_bytes`, and returns the stage at which to continue.
    fn next(&self, engine: &dyn Engine, max_bytes: usize) -> Result<ScrubStage, Error> {
        let (family, from, to) = match &self.0 {
            ScrubStage::Files => {
                engine.check_files()?;
                (Family::Meta, &[][..], None)
            }
            ScrubStage::Entries(family, from, to) => (*family, &from[..], *to),
            ScrubStage::Done => return Ok(ScrubStage::Done),
        };

        let mut bytes = 0_usize;
        for entry in engine.scan(family, from, to.as_ref().map(|to| &to[..]))? {
            let (key, value) = entry?;
            if bytes > max_bytes {
                return Ok(ScrubStage::Entries(family, key, to));
            }

            bytes = bytes.saturating_add(ENTRY_BYTES + key.len() + value.len());
            if family == Family::History {
                Record::from_entry((key, value))?.pair()?;
            }
        }
        if family == Family::History {
            return Ok(ScrubStage::Done);
        }

        // Stop at the current revision. A pass that included later changes might never catch up with the writes.
        let newest = meta::progress(engine)?.and_then(|progress| Revision::new(progress.revision));
        let end = newest.map(|newest| ChangeId::from(newest.next()).to_bytes());
        Ok(ScrubStage::Entries(Family::History, Bytes::new(), end))
    }
}
