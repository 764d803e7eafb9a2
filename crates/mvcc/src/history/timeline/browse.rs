//! One level of the tree of keys at a revision.

use bytes::Bytes;
use stentor_proto::Revision;

use crate::history::page::PageBuilder;
use crate::history::tree::{Child, keys_from};
use crate::history::{Error, Page, Timeline};

/// Maximum number of keys that are examined to count a prefix. Only the store's index has counts, not the archive's.
const MAX_COUNTED: usize = 1_000;

/// A key, or all keys that are the same up to their next `/`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TreeEntry {
    /// A single key.
    Key {
        /// The whole key.
        key: Bytes,
        /// Revision of its last change.
        modified: Revision,
    },
    /// The keys with a prefix.
    Prefix {
        /// The whole prefix, which ends with `/`.
        prefix: Bytes,
        /// Number of its keys.
        keys: u64,
        /// False if there may be more keys, which happens only at compacted revisions.
        is_exact: bool,
    },
}

impl Timeline<'_> {
    /// Returns the entries directly below a prefix, from the key `start` on. Unless the revision is compacted, the cost
    /// of an entry doesn't depend on the number of its keys.
    ///
    /// # Errors
    /// Returns [`Error::TooOld`] or [`Error::Future`] if the revision can't be read.
    pub fn browse(
        &self,
        prefix: &[u8],
        start: &[u8],
        at: Revision,
        limit: usize,
    ) -> Result<Page<TreeEntry, Bytes>, Error> {
        self.check_readable(at)?;

        let mut page = PageBuilder::new(limit);
        let mut keys = self.keys(&keys_from(prefix, start), at)?;
        while let Some((key, put)) = keys.next().transpose()? {
            if page.is_full() {
                return Ok(page.finish(Some(key)));
            }
            page.charge_scan(key.len());
            let Some(put) = put else { continue };

            let child = Child::of(&key, prefix.len());
            let name = key.slice_ref(child.name);
            let bytes = child.name.len();
            let entry = if child.is_prefix {
                let (count, is_exact) = self.count(child, &key, at, &mut page)?;
                // Skip the other keys of this child.
                keys = self.keys(&keys_from(prefix, &child.end()), at)?;
                TreeEntry::Prefix {
                    prefix: name,
                    keys: count,
                    is_exact,
                }
            } else {
                TreeEntry::Key {
                    key: name,
                    modified: put.revision,
                }
            };
            page.push(entry, bytes);
        }
        Ok(page.finish(None))
    }

    /// Counts the keys of a child from its `first` one on. Also returns whether the count is exact.
    fn count(
        &self,
        child: Child<'_>,
        first: &[u8],
        at: Revision,
        page: &mut PageBuilder<TreeEntry>,
    ) -> Result<(u64, bool), Error> {
        let range = keys_from(child.name, first);
        if self.archive_at(at).is_none() {
            return Ok((self.view.index().count(&range, at), true));
        }

        let mut keys = self.keys(&range, at)?;
        let mut count = 0;
        for state in keys.by_ref().take(MAX_COUNTED) {
            let (key, put) = state?;
            page.charge_scan(key.len());
            count += u64::from(put.is_some());
        }
        Ok((count, keys.next().is_none()))
    }
}
