//! The keys of a range at one revision, and their differences between two.

use bytes::Bytes;
use stentor_proto::{KeyInterval, Revision};

use super::keys::join;
use crate::Record;
use crate::history::page::{PageBuilder, size};
use crate::history::{Error, Page, Timeline};

/// A key whose value or lease differs between two revisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// Its pair at the first revision; `None` if it was added.
    pub before: Option<Record>,
    /// Its pair at the second revision; `None` if it was removed.
    pub after: Option<Record>,
    /// If it existed only at the earlier revision: its last deletion up to the later one.
    pub deletion: Option<Record>,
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
        self.check(at)?;
        let mut page = PageBuilder::new(limit);
        for state in self.keys(range, at)? {
            let (key, put) = state?;
            if page.is_full() {
                return Ok(page.finish(Some(key)));
            }
            page.examine(key.len());
            if let Some(put) = put {
                let record = self.record(put)?;
                let bytes = size([&record]);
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
        self.check(from)?;
        self.check(to)?;
        let mut page = PageBuilder::new(limit);
        for joined in join(self.keys(range, from)?, self.keys(range, to)?) {
            let (key, before, after) = joined?;
            if page.is_full() {
                return Ok(page.finish(Some(key)));
            }
            let before = before.flatten();
            let after = after.flatten();
            if before == after {
                page.examine(key.len());
                continue;
            }
            let read = |put: Option<_>| put.map(|put| self.record(put)).transpose();
            let is_deleted = if from < to {
                after.is_none()
            } else {
                before.is_none()
            };
            let deletion = if is_deleted {
                self.versions(&key, from.max(to), 1)?.items.pop()
            } else {
                None
            };
            let difference = Difference {
                before: read(before)?,
                after: read(after)?,
                deletion,
            };
            let bytes = size(
                difference
                    .before
                    .iter()
                    .chain(&difference.after)
                    .chain(&difference.deletion),
            );
            page.examine(bytes);
            if content(difference.before.as_ref())? != content(difference.after.as_ref())? {
                page.push(difference, bytes);
            }
        }
        Ok(page.finish(None))
    }
}

/// Returns the value and the lease of a key, if it exists.
fn content(put: Option<&Record>) -> Result<Option<(Bytes, i64)>, Error> {
    Ok(put
        .map(Record::pair)
        .transpose()?
        .map(|pair| (pair.value, pair.lease)))
}
