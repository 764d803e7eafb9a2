//! Finds the changes that the keys of a range had at a revision.

use std::cmp::Ordering;
use std::iter;

use bytes::Bytes;
use stentor_proto::{KeyInterval, Revision};

use crate::ChangeId;
use crate::engine::{Family, Read, Scan};
use crate::history::archive::format::{self, SKIP_BY_STEPS};
use crate::history::{Error, Timeline};
use crate::key_index::KeyChange;

/// A key, and the put that had set its value, or `None` if it didn't exist.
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
        // A key without archived changes was the same until just before the compacted revision.
        let stored = self
            .view
            .index()
            .range(range, at.max(self.compacted.previous()));
        let stored =
            stored.map(|(key, found)| Ok((Bytes::copy_from_slice(key), Some(found.change))));
        let joined = join(
            iter::from_fn(move || archived.as_mut()?.next().transpose()),
            stored,
        );
        Ok(joined.map(|joined| {
            joined.map(|(key, archived, stored)| (key, archived.or(stored).flatten()))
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
    /// The index entry at which the scan is.
    current: Option<(Bytes, KeyChange)>,
}

impl<'a> ArchivedKeys<'a> {
    fn new(
        archive: &'a dyn Read,
        range: &KeyInterval,
        at: Revision,
    ) -> Result<ArchivedKeys<'a>, Error> {
        let (start, end) = format::index_bounds(range);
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
        self.current = self
            .scan
            .next()
            .transpose()?
            .map(format::parse_entry)
            .transpose()?;
        Ok(())
    }

    /// Returns the current change if it is one of `key`.
    fn change_of(&self, key: &[u8]) -> Option<KeyChange> {
        self.current
            .as_ref()
            .filter(|(current, _)| current == key)
            .map(|(_, change)| *change)
    }

    /// Skips the changes of `key` that are after a revision.
    fn skip_to(&mut self, key: &[u8], at: Revision) -> Result<(), Error> {
        for _ in 0..SKIP_BY_STEPS {
            if self
                .change_of(key)
                .is_none_or(|change| change.id.revision <= at)
            {
                return Ok(());
            }
            self.advance()?;
        }
        self.scan = self.archive.scan(
            Family::Meta,
            &format::index_position(key, at),
            Some(&self.end),
        )?;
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
        self.skip_to(&key, Revision::ZERO)?;
        Ok(Some((key, put)))
    }
}
