//! Tells what a watcher from below the compacted revision has missed.

use std::io;
use std::iter::Peekable;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use stentor_proto::{EtcdError, KeyInterval, RangeEnd, Revision};

use crate::discarded::Tombstones;
use crate::key_index::KeyEntry;
use crate::{Error, Record, View};

/// The changes that a watcher missed in a [`Gap`]. The variants are ordered from most to least complete knowledge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Missed {
    /// The range didn't change.
    Nothing,
    /// Each change created a key, and history still has all of them.
    Creations,
    /// Each changed key was put once, so history still has all changes, but not the pairs that they replaced.
    Puts,
    /// A key was deleted or changed twice. Only the [last change](View::last_changes) of each key is known.
    LastChanges,
    /// The store can't tell, because the gap is beyond its [reach](View::reach).
    Unknown,
}

/// How far back a store knows what has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reach {
    /// Nothing is known below this revision: that of the last [break in history](crate::Group::break_history), or 2.
    pub oldest_known_revision: Revision,
    /// From this revision on, the last change of every key is known. Between `oldest_known_revision` and this revision,
    /// deletes are only remembered approximately, by prefix, so a range is known only if no such prefix overlaps it.
    pub tombstones: Revision,
}

/// The compacted revisions that a watcher of a range missed, and how far its keys were visited. A gap holds no view, so
/// it doesn't delay compactions.
#[derive(Clone, Debug)]
pub struct Gap {
    /// The keys that were not visited yet; `None` at the end.
    rest: Option<KeyInterval>,
    period: Range<Revision>,
    /// The result of the survey for the keys visited so far.
    missed: Missed,
}

impl Gap {
    /// Starts at the first key of `range`. The period must end at the compacted revision.
    pub fn new(range: KeyInterval, period: Range<Revision>) -> Gap {
        Gap {
            rest: Some(range),
            period,
            missed: Missed::Nothing,
        }
    }

    /// Returns the first revision after the gap.
    pub fn end(&self) -> Revision {
        self.period.end
    }

    /// Returns whether all keys were visited.
    pub fn is_done(&self) -> bool {
        self.rest.is_none()
    }
}

/// The last change of a key in a gap.
struct LastChange {
    record: Record,
    /// True if a file has a tombstone of the key in the gap.
    has_tombstone: bool,
}

impl LastChange {
    /// Returns what a watcher of this key has missed since `from`.
    fn missed(&self, from: Revision) -> Result<Missed, Error> {
        if self.has_tombstone || self.record.is_delete() {
            return Ok(Missed::LastChanges);
        }

        let is_creation = self.record.pair()?.version == 1;
        Ok(match self.record.previous {
            Some(previous) if previous.revision >= from => Missed::LastChanges,
            // If the key had been deleted earlier in the gap, `previous` would name that delete, or a file would have
            // its tombstone. Both cases were handled above.
            _ if is_creation => Missed::Creations,
            Some(_) => Missed::Puts,
            // The record was copied from another store, without its predecessor.
            None => Missed::LastChanges,
        })
    }
}

impl View {
    /// Returns the size in bytes of the tombstones that compaction kept, as counted towards their
    /// [limit](crate::Options::kept_tombstone_bytes).
    pub fn kept_tombstone_bytes(&self) -> usize {
        self.state().discarded.deletes.weight()
    }

    /// Returns the memory in bytes for finding these tombstones, and for the trace of older ones.
    pub fn tombstone_memory_bytes(&self) -> usize {
        self.state().discarded.deletes.memory_bytes()
    }

    /// Returns how far back the store knows what has changed.
    pub fn reach(&self) -> Reach {
        let discarded = &self.state().discarded;
        Reach {
            oldest_known_revision: discarded.oldest_known_revision,
            tombstones: discarded
                .deletes
                .horizon
                .max(discarded.oldest_known_revision),
        }
    }

    /// Tries to [survey](View::survey) the gap from `from` to the compacted revision without reading from disk.
    ///
    /// Returns [`Missed::Nothing`] or [`Missed::Unknown`] if about `limit` steps in memory are enough to tell. Returns
    /// `None` if a real survey is needed.
    pub fn glance(&self, range: &KeyInterval, from: Revision, limit: usize) -> Option<Missed> {
        let discarded = &self.state().discarded;
        let compacted = self.compacted().unwrap_or_default();
        if from < discarded.oldest_known_revision {
            return Some(Missed::Unknown);
        }
        if from >= compacted {
            return Some(Missed::Nothing);
        }
        if any_within(limit, discarded.deletes.trace_matches(range, from))? {
            return Some(Missed::Unknown);
        }

        let in_files = discarded
            .deletes
            .files_since(from)
            .flat_map(|file| file.candidates(range, from));
        let in_index = self
            .index()
            .changed_since(range, from)
            .map(|entry| entry.last_change_in(from..compacted).is_some());
        let may_have_changed = any_within(limit, in_files.chain(in_index))?;
        (!may_have_changed).then_some(Missed::Nothing)
    }

    /// Returns whether a [survey](View::survey) of a gap that begins at `from` searches files with very long keys. Each
    /// call may then read megabytes, whatever its limit is.
    pub fn has_large_tombstones(&self, from: Revision) -> bool {
        let mut files = self.state().discarded.deletes.files_since(from);
        files.any(|file| file.has_large_block)
    }

    /// Finds out what a watcher has missed in a gap. Returns `None` after reading about `max_bytes`: call it again, on
    /// this or a later view. The result is [`Missed::Unknown`] wherever [`View::last_changes`] is refused.
    ///
    /// ```
    /// use stentor_mvcc::{Gap, Missed, Store, engine::memory::MemoryEngine};
    /// use stentor_proto::{KeyInterval, etcdserverpb::PutRequest};
    /// let store = Store::open(MemoryEngine::default(), Default::default())?;
    /// let from = store.view().revision().next();
    /// for key in ["new", "busy", "busy", "busy"] {
    ///     store.put(PutRequest { key: key.into(), ..Default::default() })?;
    /// }
    /// let compacted = store.compact(store.view().revision())?;
    ///
    /// let survey = |key| store.view().survey(&mut Gap::new(KeyInterval::key(key), from..compacted), usize::MAX);
    /// assert_eq!(survey("quiet")?, Some(Missed::Nothing));
    /// assert_eq!(survey("new")?, Some(Missed::Creations));
    /// assert_eq!(survey("busy")?, Some(Missed::LastChanges));
    /// # Ok::<(), stentor_mvcc::Error>(())
    /// ```
    ///
    /// # Errors
    /// Returns an error if history can't be read.
    pub fn survey(&self, gap: &mut Gap, max_bytes: usize) -> Result<Option<Missed>, Error> {
        let from = gap.period.start;
        let mut missed = gap.missed;
        let visited = self.visit_gap(gap, max_bytes, |change| {
            missed = missed.max(change.missed(from)?);
            Ok(match missed {
                Missed::LastChanges => ControlFlow::Break(()),
                _ => ControlFlow::Continue(()),
            })
        });
        gap.missed = missed;

        match visited {
            Ok(()) => Ok(gap.is_done().then_some(missed)),
            Err(Error::Refused(EtcdError::Compacted)) => Ok(Some(Missed::Unknown)),
            Err(error) => Err(error),
        }
    }

    /// Continues through the keys of a gap in order, and returns the last change of each key that changed in it. Stops
    /// after reading about `max_bytes`, so the result may be empty although the gap [isn't done](Gap::is_done). The
    /// next call can use a later view.
    ///
    /// The record of a delete has only its key and revision.
    ///
    /// # Errors
    /// Returns [`EtcdError::Compacted`] if the remaining keys are beyond the store's [reach](View::reach), or if one of
    /// them changed again after the gap and that change was compacted too. Also fails if history can't be read.
    pub fn last_changes(&self, gap: &mut Gap, max_bytes: usize) -> Result<Vec<Record>, Error> {
        let mut records = Vec::new();
        self.visit_gap(gap, max_bytes, |change| {
            records.push(change.record);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(records)
    }

    /// Passes the last change of each changed key of a gap to `visit`, in key order, until about `max_bytes` were read.
    ///
    /// Advances the gap by at least one key. The gap is done if `visit` breaks, and is unchanged after an error.
    fn visit_gap(
        &self,
        gap: &mut Gap,
        max_bytes: usize,
        mut visit: impl FnMut(LastChange) -> Result<ControlFlow<()>, Error>,
    ) -> Result<(), Error> {
        let Some(range) = gap.rest.clone() else {
            return Ok(());
        };
        let from = gap.period.start;
        let compacted = self.compacted().unwrap_or_default();
        let deletes = &self.state().discarded.deletes;

        let is_before_known_history = from < self.reach().oldest_known_revision;
        let ends_after_compaction = gap.end() > compacted;
        if is_before_known_history
            || ends_after_compaction
            || deletes.may_have_forgotten_delete(&range, from)
        {
            return Err(EtcdError::Compacted.into());
        }

        let mut keys = ChangedKeys {
            view: self,
            period: from..compacted,
            index: self.index().changed_since(&range, from).peekable(),
            tombstones: Tombstones::new(deletes.files_since(from), &range, from)
                .map_err(unreadable_as_compacted)?,
        };
        // Don't count the bytes read for seeking in the files, or a call with a small `max_bytes` would never advance.
        keys.tombstones.read_bytes = 0;

        let mut bytes = 0;
        while let Some(key) = keys.peek() {
            if bytes + keys.tombstones.read_bytes > max_bytes {
                gap.rest = Some(rest_from(&range, key));
                return Ok(());
            }

            bytes += size_of::<Record>() + key.len();
            let Some(change) = keys.take(key)? else {
                continue;
            };
            // A later compaction kept this newer change, and discarded any change that the key had in the gap.
            if change.record.id.revision >= gap.end() {
                return Err(EtcdError::Compacted.into());
            }
            bytes += change.record.encoded_pair().len();
            if visit(change)?.is_break() {
                break;
            }
        }
        gap.rest = None;
        Ok(())
    }
}

/// Merges the keys of the index and of the files that have changed since the start of a period.
struct ChangedKeys<'a, I: Iterator> {
    view: &'a View,
    period: Range<Revision>,
    index: Peekable<I>,
    tombstones: Tombstones<'a>,
}

impl<'a, I: Iterator<Item = KeyEntry<'a>>> ChangedKeys<'a, I> {
    fn peek(&mut self) -> Option<Bytes> {
        let in_index = self.index.peek().map(KeyEntry::key);
        let in_files = self.tombstones.peek().map(|(key, _)| key);
        let first = in_index.into_iter().chain(in_files).min();
        first.map(Bytes::copy_from_slice)
    }

    /// Consumes `key`, which must be the result of [`ChangedKeys::peek`], and returns its last change in the period.
    fn take(&mut self, key: Bytes) -> Result<Option<LastChange>, Error> {
        let entry = self.index.next_if(|entry| entry.key() == key);
        let in_index = entry.and_then(|entry| entry.last_change_in(self.period.clone()));

        let tombstone = self.tombstones.peek().filter(|(next, _)| *next == key);
        let deleted_at = tombstone.map(|(_, revision)| revision);
        if deleted_at.is_some() {
            self.tombstones.advance().map_err(unreadable_as_compacted)?;
        }

        // The index drops a key's oldest changes first, so a tombstone in a file is never newer than a change in the index.
        let record = match (in_index, deleted_at) {
            (Some(put), _) if !put.tombstone => {
                self.view.state().signal_damage(self.view.record(put.id))?
            }
            (Some(delete), _) => Record::delete(delete.id.revision.into(), 0, None, key),
            (None, Some(revision)) => Record::delete(revision.into(), 0, None, key),
            (None, None) => return Ok(None),
        };
        Ok(Some(LastChange {
            record,
            has_tombstone: deleted_at.is_some(),
        }))
    }
}

/// Returns the part of a range from one of its keys on.
fn rest_from(range: &KeyInterval, key: Bytes) -> KeyInterval {
    match range.end() {
        RangeEnd::Single => KeyInterval::key(key),
        RangeEnd::Before(end) => KeyInterval::interval(key, end.clone()),
        RangeEnd::Unbounded => KeyInterval::from_key(key),
    }
}

/// Returns whether any of `checks` is true, or `None` if the first `limit` don't tell.
fn any_within(limit: usize, mut checks: impl Iterator<Item = bool>) -> Option<bool> {
    if checks.by_ref().take(limit).any(|check| check) {
        return Some(true);
    }

    match checks.next() {
        Some(_) => None,
        None => Some(false),
    }
}

/// Treats unreadable tombstones as if they had aged out, since the store itself is intact. The cause was logged when
/// the file was read.
fn unreadable_as_compacted(_: io::Error) -> Error {
    EtcdError::Compacted.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_of_a_range_keeps_its_end() {
        for (range, rest) in [
            (KeyInterval::key("b"), KeyInterval::key("b")),
            (
                KeyInterval::interval("a", "c"),
                KeyInterval::interval("b", "c"),
            ),
            (KeyInterval::from_key("a"), KeyInterval::from_key("b")),
        ] {
            assert_eq!(rest_from(&range, "b".into()), rest);
        }
    }
}
