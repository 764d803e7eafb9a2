//! Range reads: selects keys at a revision, and sorts them.

use bytes::Bytes;
use either::Either;
use prost::Message;
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{KeyInterval, Revision};

use super::by_value;
use super::source::ReadSource;
use super::state::PublishedState;
use crate::key_index::{Direction, FoundPut, Generation, IndexView};
use crate::{ChangeId, Error, RecordError, work};

/// Result of a range read.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RangeResult {
    /// The pairs in the requested order.
    pub kvs: Vec<KeyValue>,
    /// True if the limit has cut off some pairs.
    pub more: bool,
    /// Number of keys in the range at the requested revision, before applying limit and filters.
    pub count: i64,
    /// The store's newest revision at the time of the read, regardless of the requested one.
    pub revision: Revision,
}

/// Number of keys that are read at a time.
pub(super) const CHUNK: usize = 1024;

/// Memory in bytes for values that are read but not returned, such as those by which a range is sorted.
pub(super) const VALUE_BYTES: usize = 4 << 20;

/// Upper limit for the estimated number of changes that a read passes for one key, at about one unit of work each.
/// Revisions can jump, so the distance between two revisions can be far too high an estimate.
const MAX_CHANGES: u64 = 16 << 20;

/// Serves a range request, which must have been validated.
pub(crate) fn range(state: &PublishedState, request: &RangeRequest) -> Result<RangeResult, Error> {
    let selection = RangeSelection::new(request, state.readable(request.revision)?);
    let mut found: Vec<RangeCandidate<'_>> = if selection.is_sorted() {
        selection
            .sorted(state)?
            .into_iter()
            .map(RangeCandidate::from)
            .collect()
    } else {
        let matching = selection.matching(state, &selection.after(None));
        // An extra candidate shows whether the limit cuts the range off.
        matching
            .take(selection.limit.saturating_add(1))
            .collect::<Result<_, _>>()?
    };

    let more = found.len() > selection.limit;
    found.truncate(selection.limit);
    let count = selection.count(&state.index, (!more).then_some(found.len()));
    Ok(RangeResult {
        kvs: selection.pairs(state, &found)?,
        more,
        count,
        revision: state.revision,
    })
}

/// A pair that may be part of the result, with what the index knows of it.
pub(super) struct RangeCandidate<'a> {
    pub(super) change: ChangeId,
    pub(super) key: Option<&'a [u8]>,
    generation: Option<Generation>,
}

impl From<ChangeId> for RangeCandidate<'_> {
    fn from(change: ChangeId) -> Self {
        RangeCandidate {
            change,
            key: None,
            generation: None,
        }
    }
}

impl RangeCandidate<'_> {
    fn create_revision(&self, state: &PublishedState) -> Result<i64, Error> {
        match self.generation {
            Some(generation) => Ok(generation.create.get()),
            None => Ok(self.read_pair(state)?.create_revision),
        }
    }

    fn version(&self, state: &PublishedState) -> Result<i64, Error> {
        match self.generation {
            Some(generation) => Ok(generation.version),
            None => Ok(self.read_pair(state)?.version),
        }
    }

    fn read_pair(&self, state: &PublishedState) -> Result<KeyValue, Error> {
        state.pair_of(&state.record(self.change)?)
    }

    /// Returns the pair without its value and lease, if the index knows it.
    fn without_value(&self) -> Option<KeyValue> {
        let Generation { create, version } = self.generation?;
        let key = Bytes::copy_from_slice(self.key?);
        let mod_revision = self.change.revision.get();
        Some(KeyValue {
            key,
            create_revision: create.get(),
            mod_revision,
            version,
            ..KeyValue::default()
        })
    }
}

/// A range request at a fixed revision.
#[derive(Clone)]
pub(crate) struct RangeSelection {
    request: RangeRequest,
    pub(crate) at: Revision,
    /// Maximum number of pairs.
    pub(super) limit: usize,
    /// Set for a read by a write, which must not see that write's later changes.
    pub(crate) in_write: Option<PointInWrite>,
}

/// The point in a write at which a range is read.
#[derive(Clone, Copy)]
pub(crate) struct PointInWrite {
    /// The first change that the read doesn't see.
    pub(crate) next_change: ChangeId,
    /// Number of keys that the range had.
    pub(crate) keys: u64,
}

impl RangeSelection {
    pub(crate) fn new(request: &RangeRequest, at: Revision) -> RangeSelection {
        let limit = match usize::try_from(request.limit) {
            Ok(0) | Err(_) => usize::MAX,
            Ok(limit) => limit,
        };
        RangeSelection {
            request: request.clone(),
            at,
            limit,
            in_write: None,
        }
    }

    /// Returns whether the result is all whole pairs in ascending key order, up to the limit.
    pub(crate) fn is_plain(&self) -> bool {
        !(self.is_sorted() || self.is_descending() || self.is_filtered() || self.is_keys_only())
    }

    /// Returns whether the pairs can be read, and cached, a whole leaf of the index at a time.
    pub(super) fn reads_leaves(&self) -> bool {
        self.is_plain() && self.in_write.is_none()
    }

    /// Returns whether the order isn't that of the keys.
    pub(super) fn is_sorted(&self) -> bool {
        self.request.sort_target() != SortTarget::Key
    }

    pub(super) fn is_keys_only(&self) -> bool {
        self.request.keys_only
    }

    fn is_descending(&self) -> bool {
        self.request.sort_order() == SortOrder::Descend
    }

    fn is_filtered(&self) -> bool {
        let request = &self.request;
        request.count_only
            || request.min_mod_revision != 0
            || request.max_mod_revision != 0
            || request.min_create_revision != 0
            || request.max_create_revision != 0
    }

    /// Returns the part of the range that follows a key.
    pub(super) fn after(&self, last_key: Option<&Bytes>) -> KeyInterval {
        let RangeRequest { key, range_end, .. } = &self.request;
        match last_key {
            None => KeyInterval::from_wire(key.clone(), range_end.clone()),
            Some(last) if self.is_descending() => KeyInterval::interval(key.clone(), last.clone()),
            Some(last) => {
                KeyInterval::from_wire([last, &b"\0"[..]].concat().into(), range_end.clone())
            }
        }
    }

    /// Returns the number of keys in the range. If the limit cut no pair off, pass the number of pairs as `returned`,
    /// which may save counting in the index.
    pub(super) fn count(&self, index: &IndexView, returned: Option<usize>) -> i64 {
        match (self.in_write, returned) {
            (Some(point), _) => point.keys as i64,
            (None, Some(pairs)) if !self.is_filtered() => pairs as i64,
            _ => index.count(&self.after(None), self.at) as i64,
        }
    }

    /// Guesses the number of bytes that are read, if each pair has `pair_bytes`.
    pub(super) fn estimate(&self, index: &IndexView, pair_bytes: u64) -> u64 {
        if self.request.range_end.is_empty() || self.request.count_only {
            return 0;
        }

        let keys = match self.in_write {
            Some(point) => point.keys,
            None => index.count_at_most(&self.after(None), self.at),
        };
        let scanned_keys = if self.is_sorted() {
            keys
        } else {
            keys.min(self.limit as u64)
        };
        let read_pairs = match self.request.sort_target() {
            SortTarget::Value => keys,
            _ if self.is_keys_only() => 0,
            _ => keys.min(self.limit as u64),
        };
        scanned_keys * size_of::<ChangeId>() as u64 + read_pairs * pair_bytes
    }

    /// Fails with `Canceled` if searching the index could exceed the work limit. A search can't be interrupted.
    pub(crate) fn check_work(&self, source: &impl ReadSource) -> Result<(), Error> {
        let age = source.skips().count(self.at, source.current());
        // At an old revision, a lookup may have to walk through all later changes of a key, and a range may have to
        // skip any number of keys that didn't exist then.
        let keys = if age > 0 && !self.request.range_end.is_empty() && self.in_write.is_none() {
            source.index().keys()
        } else {
            0
        };
        Ok(work::check(age.min(MAX_CHANGES) + keys * work::KEY)?)
    }

    /// Iterates over the keys of `range` that pass the filters.
    pub(super) fn matching<'a>(
        &'a self,
        state: &'a PublishedState,
        range: &KeyInterval,
    ) -> impl Iterator<Item = Result<RangeCandidate<'a>, Error>> + use<'a> {
        let request = &self.request;
        let is_backwards = self.is_descending() && !self.is_sorted();
        let direction = if is_backwards {
            Direction::Descending
        } else {
            Direction::Ascending
        };
        let min_revision = request.min_mod_revision.max(request.min_create_revision);
        let since = Revision::new(min_revision).unwrap_or_default();

        let index = &state.index;
        let keys = match self.in_write {
            None => Either::Left(
                index
                    .range_in(direction, range, since..=self.at)
                    .map(|(key, found)| (key, Some(found))),
            ),
            Some(point) => {
                Either::Right(index.range_before(direction, range, since, point.next_change))
            }
        };
        keys.take(if request.count_only { 0 } else { usize::MAX })
            .filter_map(move |(key, found)| self.apply_filters(state, key, found).transpose())
    }

    /// Returns a key as a candidate if its revisions are within the bounds of the request.
    #[inline]
    fn apply_filters<'a>(
        &self,
        state: &PublishedState,
        key: &'a [u8],
        found: Option<FoundPut>,
    ) -> Result<Option<RangeCandidate<'a>>, Error> {
        work::check(0)?;
        let Some(found) = found else {
            return Ok(None);
        };
        let request = &self.request;
        let candidate = RangeCandidate {
            change: found.change,
            key: Some(key),
            generation: found.newest,
        };

        let modified = found.change.revision.get();
        if !is_within(modified, request.min_mod_revision, request.max_mod_revision) {
            return Ok(None);
        }

        // The create revision of an older version has to be read from history, so ask only if it matters.
        if request.min_create_revision != 0 || request.max_create_revision != 0 {
            let created = candidate.create_revision(state)?;
            if !is_within(
                created,
                request.min_create_revision,
                request.max_create_revision,
            ) {
                return Ok(None);
            }
        }
        Ok(Some(candidate))
    }

    /// Returns the changes of a sorted range, up to one more than the limit. Ties are in key order.
    pub(super) fn sorted(&self, state: &PublishedState) -> Result<Vec<ChangeId>, Error> {
        let wanted = self.limit.saturating_add(1);
        // Without an order, etcd applies the limit before sorting.
        let limits_before_sorting =
            self.request.sort_order() == SortOrder::None && !self.is_filtered();
        let candidates = self
            .matching(state, &self.after(None))
            .take(if limits_before_sorting {
                wanted
            } else {
                usize::MAX
            });

        if self.request.sort_target() == SortTarget::Value {
            let mut changes = candidates
                .map(|found| Ok(found?.change))
                .collect::<Result<Vec<_>, Error>>()?;
            by_value::sort(state, &mut changes, wanted, self.is_descending())?;
            return Ok(changes.iter().copied().take(wanted).collect());
        }

        let mut ranked = Vec::new();
        for candidate in candidates {
            let candidate = candidate?;
            ranked.push((self.rank(state, &candidate)?, candidate.change));
            // Drop hopeless candidates regularly, so that a small limit needs little memory.
            if ranked.len() / 2 > wanted.max(CHUNK) {
                keep_lowest_ranks(&mut ranked, wanted);
            }
        }
        keep_lowest_ranks(&mut ranked, wanted);
        Ok(ranked.iter().map(|(_, change)| *change).collect())
    }

    /// Returns the number by which a candidate is sorted. The lowest comes first, also in descending order.
    fn rank(&self, state: &PublishedState, candidate: &RangeCandidate<'_>) -> Result<i64, Error> {
        let rank = match self.request.sort_target() {
            SortTarget::Create => candidate.create_revision(state)?,
            SortTarget::Version => candidate.version(state)?,
            _ => candidate.change.revision.get(),
        };
        // The bitwise complement reverses the order, and unlike negation can't overflow.
        Ok(if self.is_descending() { !rank } else { rank })
    }

    /// Returns the pairs as the response has them.
    pub(super) fn pairs(
        &self,
        state: &PublishedState,
        found: &[RangeCandidate<'_>],
    ) -> Result<Vec<KeyValue>, Error> {
        let missing: Vec<ChangeId> = found
            .iter()
            .filter(|candidate| !self.is_served_by_index(candidate))
            .map(|candidate| candidate.change)
            .collect();
        let mut read = Vec::with_capacity(missing.len());
        visit_pairs(state, &missing, |_, pair| {
            read.push(self.requested_fields(pair))
        })?;

        let mut read = read.into_iter();
        let pairs = found.iter().filter_map(|candidate| {
            if self.is_served_by_index(candidate) {
                candidate.without_value()
            } else {
                read.next()
            }
        });
        Ok(pairs.collect())
    }

    /// Returns whether the index has all requested fields of a candidate.
    fn is_served_by_index(&self, candidate: &RangeCandidate<'_>) -> bool {
        self.is_keys_only() && candidate.generation.is_some()
    }

    /// Removes the fields of a pair that the request doesn't ask for.
    fn requested_fields(&self, pair: KeyValue) -> KeyValue {
        if !self.is_keys_only() {
            return pair;
        }

        // etcd 3.7 omits the lease as well, except where it had to read the value for sorting.
        let lease = if self.request.sort_target() == SortTarget::Value {
            pair.lease
        } else {
            0
        };
        // A slice of the record would keep the value in memory.
        let key = Bytes::copy_from_slice(&pair.key);
        KeyValue {
            key,
            value: Bytes::new(),
            lease,
            ..pair
        }
    }
}

/// Returns whether a revision is within the bounds of a filter. 0 means no bound, but negative bounds apply.
#[inline]
fn is_within(revision: i64, min: i64, max: i64) -> bool {
    (min == 0 || revision >= min) && (max == 0 || revision <= max)
}

/// Sorts changes by their rank, and keeps the first `count`. Ties keep their order.
fn keep_lowest_ranks(ranked: &mut Vec<(i64, ChangeId)>, count: usize) {
    work::add(ranked.len() as u64 * work::KEY);
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.truncate(count);
}

/// Passes the pairs of changes to `visit`, in their order.
pub(super) fn visit_pairs(
    state: &PublishedState,
    mut changes: &[ChangeId],
    mut visit: impl FnMut(ChangeId, KeyValue),
) -> Result<(), Error> {
    let mut batch_len = CHUNK;
    while !changes.is_empty() {
        let pairs = state.first_pairs(&changes[..batch_len.min(changes.len())], VALUE_BYTES)?;
        // Large values end a batch early. Don't ask for many more pairs than fitted last time.
        batch_len = CHUNK.min(2 * pairs.len());

        let (read, rest) = changes.split_at(pairs.len());
        for (&change, pair) in read.iter().zip(pairs) {
            let pair =
                KeyValue::decode(pair).map_err(|_| Error::unreadable(change, RecordError::Pair));
            visit(change, state.signal_damage(pair)?);
        }
        changes = rest;
    }
    Ok(())
}
