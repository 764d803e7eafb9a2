//! The keys of a range at one revision, and their differences between two.

use bytes::Bytes;
use stentor_proto::{KeyInterval, Revision};

use super::keys::join;
use crate::history::page::{PageBuilder, pair_bytes};
use crate::history::{Error, Page, Timeline};
use crate::{ChangeId, Record};

/// A key whose value or lease differs between two revisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// Its pair at the first revision; `None` if it was added.
    pub before: Option<Record>,
    /// Its pair at the second revision; `None` if it was removed.
    pub after: Option<Record>,
    /// If the key existed only at the earlier revision: its last deletion up to the later revision.
    pub deletion: Option<Record>,
}

impl Difference {
    /// Returns the size of its records in bytes.
    fn bytes(&self) -> usize {
        pair_bytes(self.before.iter().chain(&self.after).chain(&self.deletion))
    }
}

impl Timeline<'_> {
    /// Returns the puts that had set the keys of a range at a revision, in key order.
    ///
    /// # Errors
    /// Returns [`Error::TooOld`] or [`Error::Future`] if the revision can't be read.
    pub fn range(
        &self,
        range: &KeyInterval,
        at: Revision,
        limit: usize,
    ) -> Result<Page<Record, Bytes>, Error> {
        self.check_readable(at)?;

        let mut page = PageBuilder::new(limit);
        for state in self.keys(range, at)? {
            let (key, put) = state?;
            if page.is_full() {
                return Ok(page.finish(Some(key)));
            }

            page.charge_scan(key.len());
            if let Some(put) = put {
                let record = self.record(put)?;
                let bytes = pair_bytes([&record]);
                page.push(record, bytes);
            }
        }
        Ok(page.finish(None))
    }

    /// Returns the keys of a range that differ between two revisions, in key order. A key that was changed and changed
    /// back is left out. `to` may be before `from`.
    ///
    /// # Errors
    /// Returns [`Error::TooOld`] or [`Error::Future`] if one of the revisions can't be read.
    pub fn diff(
        &self,
        range: &KeyInterval,
        from: Revision,
        to: Revision,
        limit: usize,
    ) -> Result<Page<Difference, Bytes>, Error> {
        self.check_readable(from)?;
        self.check_readable(to)?;

        let mut page = PageBuilder::new(limit);
        for joined in join(self.keys(range, from)?, self.keys(range, to)?) {
            let (key, before, after) = joined?;
            if page.is_full() {
                return Ok(page.finish(Some(key)));
            }

            let before = before.flatten();
            let after = after.flatten();
            if before == after {
                page.charge_scan(key.len());
                continue;
            }

            let at_later_revision = if from < to { after } else { before };
            let deletion = match at_later_revision {
                None => self.versions(&key, from.max(to), 1)?.items.pop(),
                Some(_) => None,
            };
            let difference = Difference {
                before: self.optional_record(before)?,
                after: self.optional_record(after)?,
                deletion,
            };

            let bytes = difference.bytes();
            page.charge_scan(bytes);
            if value_and_lease(difference.before.as_ref())?
                != value_and_lease(difference.after.as_ref())?
            {
                page.push(difference, bytes);
            }
        }
        Ok(page.finish(None))
    }

    fn optional_record(&self, id: Option<ChangeId>) -> Result<Option<Record>, Error> {
        id.map(|id| self.record(id)).transpose()
    }
}

/// Returns the value and the lease of a key, if it exists.
fn value_and_lease(put: Option<&Record>) -> Result<Option<(Bytes, i64)>, Error> {
    let Some(put) = put else { return Ok(None) };
    let pair = put.pair()?;
    Ok(Some((pair.value, pair.lease)))
}
