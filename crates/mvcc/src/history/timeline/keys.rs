//! Finds the changes that the keys of a range had at a revision.

use std::cmp::Ordering;
use std::iter;

use bytes::Bytes;
use stentor_proto::{KeyInterval, Revision};

use crate::ChangeId;
use crate::engine::{Family, Read, Scan};
use crate::history::archive_format::{self, SKIP_BY_STEPS};
use crate::history::{Error, Timeline};
use crate::key_index::KeyChange;

/// A key, and the put that set its value, or `None` if the key didn't exist.
pub(super) type KeyState = (Bytes, Option<ChangeId>);

impl<'a> Timeline<'a> {
    /// Iterates over the keys of a range at a readable revision, in key order. Some keys that didn't exist are included,
    /// so that callers can bound their work.
    pub(super) fn keys(
        &self,
        range: &KeyInterval,
        at: Revision,
    ) -> Result<impl Iterator<Item = Result<KeyState, Error>> + use<'a>, Error> {
        let mut archived = self
            .archive_at(at)
            .map(|archive| ArchivedKeys::new(archive, range, at))
            .transpose()?;
        let archived = iter::from_fn(move || archived.as_mut()?.next().transpose());

        // A key without archived changes had the same state at `at` as just before the compacted revision, so the
        // store's index can answer for it.
        let stored = self
            .view
            .index()
            .range(range, at.max(self.compacted.previous()));
        let stored =
            stored.map(|(key, found)| Ok((Bytes::copy_from_slice(key), Some(found.change))));

        Ok(join(archived, stored).map(|joined| {
            let (key, archived, stored) = joined?;
            // The archive takes precedence over the store, even if it says that the key didn't exist.
            Ok((key, archived.or(stored).flatten()))
        }))
    }
}

/// Joins two sequences that are sorted by key. Each key has the value from one or both of them.
pub(super) fn join<T>(
    left: impl Iterator<Item = Result<(Bytes, T), Error>>,
    right: impl Iterator<Item = Result<(Bytes, T), Error>>,
) -> impl Iterator<Item = Result<(Bytes, Option<T>, Option<T>), Error>> {
    let mut left = left.peekable();
    let mut right = right.peekable();

    iter::from_fn(move || {
        // An error comes first, whichever side has it.
        let order = match (left.peek(), right.peek()) {
            (Some(Ok((left, _))), Some(Ok((right, _)))) => left.cmp(right),
            (Some(Err(_)), _) | (_, None) => Ordering::Less,
            (_, Some(_)) => Ordering::Greater,
        };

        Some(match order {
            Ordering::Less => left.next()?.map(|(key, value)| (key, Some(value), None)),
            Ordering::Greater => right.next()?.map(|(key, value)| (key, None, Some(value))),
            Ordering::Equal => {
                let other = right.next()?.ok().map(|(_, value)| value);
                left.next()?.map(|(key, value)| (key, Some(value), other))
            }
        })
    })
}

/// Reads the keys that have changes in the archive.
struct ArchivedKeys<'a> {
    archive: &'a dyn Read,
    at: Revision,
    /// End of the range in the index.
    end: Vec<u8>,
    scan: Scan<'a>,
    /// The current index entry of the scan.
    current: Option<(Bytes, KeyChange)>,
}

impl<'a> ArchivedKeys<'a> {
    fn new(
        archive: &'a dyn Read,
        range: &KeyInterval,
        at: Revision,
    ) -> Result<ArchivedKeys<'a>, Error> {
        let (start, end) = archive_format::index_bounds(range);
        let scan = archive.scan(Family::Meta, &start, Some(&end))?;

        let mut keys = ArchivedKeys {
            archive,
            at,
            end,
            scan,
            current: None,
        };
        keys.advance()?;
        Ok(keys)
    }

    fn advance(&mut self) -> Result<(), Error> {
        self.current = match self.scan.next() {
            Some(entry) => Some(archive_format::parse_entry(entry?)?),
            None => None,
        };
        Ok(())
    }

    /// Returns the current change if it is one of `key`.
    fn change_of(&self, key: &[u8]) -> Option<KeyChange> {
        match &self.current {
            Some((current, change)) if current == key => Some(*change),
            _ => None,
        }
    }

    /// Skips the changes of `key` that are after a revision.
    fn skip_to(&mut self, key: &[u8], at: Revision) -> Result<(), Error> {
        for _ in 0..SKIP_BY_STEPS {
            match self.change_of(key) {
                Some(change) if change.id.revision > at => self.advance()?,
                _ => return Ok(()),
            }
        }

        let position = archive_format::index_position(key, at);
        self.scan = self
            .archive
            .scan(Family::Meta, &position, Some(&self.end))?;
        self.advance()
    }

    fn next(&mut self) -> Result<Option<KeyState>, Error> {
        let Some((key, _)) = self.current.clone() else {
            return Ok(None);
        };

        self.skip_to(&key, self.at)?;
        let put = self
            .change_of(&key)
            .filter(|change| !change.tombstone)
            .map(|change| change.id);

        // Skip the key's remaining changes, so that the scan is at the next key.
        self.skip_to(&key, Revision::ZERO)?;
        Ok(Some((key, put)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::memory::{Disk, MemoryEngine};
    use crate::engine::{Batch, Durability, Engine};

    #[test]
    fn damage_in_the_index_of_the_archive_is_reported_as_damage() {
        let disk = Disk::new();
        let archive = MemoryEngine::open(&disk).unwrap();
        let entry = archive_format::index_position(b"key", Revision::FIRST);
        let mut batch = Batch::default();
        batch.put(Family::Meta, &entry, "");
        archive.write(batch, Durability::Synced).unwrap();
        disk.damage(Family::Meta, &entry);

        let error = ArchivedKeys::new(&archive, &KeyInterval::all(), Revision::FIRST).err();
        assert!(
            matches!(&error, Some(Error::Store(cause @ crate::Error::Engine(_))) if cause.is_damage()),
            "{error:?}"
        );
    }
}
