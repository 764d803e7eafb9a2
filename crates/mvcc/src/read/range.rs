//! Range reads: selects keys at a revision, and sorts them.

use bytes::Bytes;
use prost::Message;
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::{KeyInterval, Revision};

use super::source::Source;
use super::state::PublishedState;
use crate::key_index::{Direction, Found, Generation, IndexView};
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
const VALUE_BYTES: usize = 4 << 20;

/// Number of changes of a key, at about one unit of work each, above which a read is assumed to take no longer. Revisions
/// can jump, so their distance alone says little.
const MAX_CHANGES: u64 = 16 << 20;

/// Serves a range request, which must have been validated.
pub(crate) fn range(state: &PublishedState, request: &RangeRequest) -> Result<RangeResult, Error> {
    let selection = Selection::new(request, state.readable(request.revision)?);
    let mut found: Vec<Candidate<'_>> = if selection.is_sorted() {
        selection
            .sorted(state)?
            .into_iter()
            .map(Candidate::from)
            .collect()
    } else {
        let matching = selection.matching(state, &selection.after(None));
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
pub(super) struct Candidate<'a> {
    pub(super) change: ChangeId,
    pub(super) key: Option<&'a [u8]>,
    generation: Option<Generation>,
}

impl From<ChangeId> for Candidate<'_> {
    fn from(change: ChangeId) -> Self {
        Candidate {
            change,
            key: None,
            generation: None,
        }
    }
}

impl Candidate<'_> {
    /// Returns the create revision and the version.
    fn generation(&self, state: &PublishedState) -> Result<(i64, i64), Error> {
        match self.generation {
            Some(Generation { create, version }) => Ok((create.get(), version)),
            None => state
                .pair_of(&state.record(self.change)?)
                .map(|pair| (pair.create_revision, pair.version)),
        }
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
pub(crate) struct Selection {
    request: RangeRequest,
    pub(crate) at: Revision,
    /// Maximum number of pairs.
    pub(super) limit: usize,
}

impl Selection {
    pub(crate) fn new(request: &RangeRequest, at: Revision) -> Selection {
        let limit = usize::try_from(request.limit)
            .ok()
            .filter(|&n| n > 0)
            .unwrap_or(usize::MAX);
        Selection {
            request: request.clone(),
            at,
            limit,
        }
    }

    /// Returns whether the result is all whole pairs in ascending key order, up to the limit.
    pub(crate) fn is_plain(&self) -> bool {
        !(self.is_sorted() || self.is_descending() || self.is_filtered() || self.is_keys_only())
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
        let r = &self.request;
        r.count_only
            || [
                r.min_mod_revision,
                r.max_mod_revision,
                r.min_create_revision,
                r.max_create_revision,
            ] != [0; 4]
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

    /// Returns the number of keys in the range. `returned` is the number of pairs, unless the limit has cut some off.
    pub(super) fn count(&self, index: &IndexView, returned: Option<usize>) -> i64 {
        match returned {
            Some(pairs) if !self.is_filtered() => pairs as i64,
            _ => index.count(&self.after(None), self.at) as i64,
        }
    }

    /// Guesses the number of bytes that are read, if each pair has `pair_bytes`.
    pub(super) fn estimate(&self, index: &IndexView, pair_bytes: u64) -> u64 {
        if self.request.range_end.is_empty() || self.request.count_only {
            return 0;
        }
        let keys = index.count_at_most(&self.after(None), self.at);
        let scanned = if self.is_sorted() {
            keys
        } else {
            keys.min(self.limit as u64)
        };
        let read = match self.request.sort_target() {
            SortTarget::Value => keys,
            _ if self.is_keys_only() => 0,
            _ => keys.min(self.limit as u64),
        };
        scanned * size_of::<ChangeId>() as u64 + read * pair_bytes
    }

    /// Fails with `Canceled` if searching the index could exceed the work limit. A search can't be interrupted.
    pub(crate) fn check_work(&self, source: &impl Source) -> Result<(), Error> {
        let age = source.current().get().abs_diff(self.at.get());
        // At an old revision, a key may have to be followed through all later revisions, and a range may have to pass keys
        // that didn't exist then.
        let keys = if age > 0 && !self.request.range_end.is_empty() {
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
    ) -> impl Iterator<Item = Result<Candidate<'a>, Error>> + use<'a> {
        let r = &self.request;
        // 0 means no bound, but negative bounds apply.
        let within = |n: i64, min: i64, max: i64| (min == 0 || n >= min) && (max == 0 || n <= max);
        let filter = move |(key, found): (&'a [u8], Found)| {
            work::check(0)?;
            let candidate = Candidate {
                change: found.change,
                key: Some(key),
                generation: found.newest,
            };
            let matches = within(
                found.change.revision.get(),
                r.min_mod_revision,
                r.max_mod_revision,
            ) && (r.min_create_revision == 0 && r.max_create_revision == 0
                || within(
                    candidate.generation(state)?.0,
                    r.min_create_revision,
                    r.max_create_revision,
                ));
            Ok(matches.then_some(candidate))
        };
        let is_backwards = self.is_descending() && !self.is_sorted();
        let direction = if is_backwards {
            Direction::Descending
        } else {
            Direction::Ascending
        };
        let since =
            Revision::new(r.min_mod_revision.max(r.min_create_revision)).unwrap_or_default();
        let keys = (!r.count_only).then(|| state.index.range_in(direction, range, since..=self.at));
        keys.into_iter()
            .flatten()
            .filter_map(move |found| filter(found).transpose())
    }

    /// Returns the changes of a sorted range, up to one more than the limit. Ties are in key order.
    pub(super) fn sorted(&self, state: &PublishedState) -> Result<Vec<ChangeId>, Error> {
        let wanted = self.limit.saturating_add(1);
        // Without an order, etcd applies the limit before sorting.
        let is_cut_first = self.request.sort_order() == SortOrder::None && !self.is_filtered();
        let candidates = self
            .matching(state, &self.after(None))
            .take(if is_cut_first { wanted } else { usize::MAX });
        if self.request.sort_target() == SortTarget::Value {
            let mut changes = candidates
                .map(|found| Ok(found?.change))
                .collect::<Result<Vec<_>, Error>>()?;
            self.sort_by_value(state, &mut changes, wanted)?;
            return Ok(changes.iter().copied().take(wanted).collect());
        }
        let mut ranked = Vec::new();
        let keep_first = |ranked: &mut Vec<(i64, ChangeId)>| {
            work::add(ranked.len() as u64 * work::KEY);
            ranked.sort_by_key(|(rank, _)| *rank);
            ranked.truncate(wanted);
        };
        for candidate in candidates {
            let candidate = candidate?;
            let rank = match self.request.sort_target() {
                SortTarget::Create => candidate.generation(state)?.0,
                SortTarget::Version => candidate.generation(state)?.1,
                _ => candidate.change.revision.get(),
            };
            ranked.push((
                if self.is_descending() { !rank } else { rank },
                candidate.change,
            ));
            if ranked.len() / 2 > wanted.max(CHUNK) {
                keep_first(&mut ranked);
            }
        }
        keep_first(&mut ranked);
        Ok(ranked.iter().map(|(_, change)| *change).collect())
    }

    /// Puts the first `wanted` changes in order. The values may not fit into memory, so this compares their first bytes,
    /// and then reads the next ones of those that are equal.
    fn sort_by_value(
        &self,
        state: &PublishedState,
        changes: &mut [ChangeId],
        wanted: usize,
    ) -> Result<(), Error> {
        // Positions in `changes`, with the number of bytes that their values are known to share.
        let mut ties = vec![(0..changes.len(), 0)];
        while let Some((tie, offset)) = ties.pop() {
            let width = (VALUE_BYTES / tie.len().max(1)).max(size_of::<ChangeId>());
            let mut parts = Vec::with_capacity(tie.len());
            let mut shared = None::<Bytes>;
            visit_pairs(
                state,
                &changes[tie.clone()],
                |change, KeyValue { value, .. }| {
                    parts.push((
                        Box::<[u8]>::from(&value[offset..value.len().min(offset + width)]),
                        change,
                    ));
                    let shared = shared.get_or_insert_with(|| value.clone());
                    shared.truncate(
                        shared
                            .iter()
                            .zip(&value)
                            .take_while(|(a, b)| a == b)
                            .count(),
                    );
                },
            )?;
            parts.sort_by(|(a, _), (b, _)| {
                if self.is_descending() {
                    b.cmp(a)
                } else {
                    a.cmp(b)
                }
            });
            changes[tie.clone()]
                .iter_mut()
                .zip(&parts)
                .for_each(|(place, (_, change))| *place = *change);
            let offset = shared.map_or(0, |shared| shared.len()).max(offset + width);
            let mut start = tie.start;
            for equal in parts.chunk_by(|(a, _), (b, _)| a == b && a.len() == width) {
                if equal.len() > 1 && start < wanted {
                    ties.push((start..start + equal.len(), offset));
                }
                start += equal.len();
            }
        }
        Ok(())
    }

    /// Returns the pairs as the response has them.
    pub(super) fn pairs(
        &self,
        state: &PublishedState,
        found: &[Candidate<'_>],
    ) -> Result<Vec<KeyValue>, Error> {
        let is_known =
            |candidate: &Candidate<'_>| self.is_keys_only() && candidate.generation.is_some();
        let missing: Vec<ChangeId> = found
            .iter()
            .filter(|c| !is_known(c))
            .map(|candidate| candidate.change)
            .collect();
        let mut read = Vec::with_capacity(missing.len());
        visit_pairs(state, &missing, |_, mut pair| {
            if self.is_keys_only() {
                // etcd 3.7 omits the lease as well, except where it had to read the value for sorting.
                let lease = if self.request.sort_target() == SortTarget::Value {
                    pair.lease
                } else {
                    0
                };
                pair = KeyValue {
                    key: Bytes::copy_from_slice(&pair.key),
                    value: Bytes::new(),
                    lease,
                    ..pair
                };
            }
            read.push(pair);
        })?;
        let mut read = read.into_iter();
        Ok(found
            .iter()
            .filter_map(|c| {
                if is_known(c) {
                    c.without_value()
                } else {
                    read.next()
                }
            })
            .collect())
    }
}

/// Passes the pairs of changes to `visit`, in their order.
fn visit_pairs(
    state: &PublishedState,
    mut changes: &[ChangeId],
    mut visit: impl FnMut(ChangeId, KeyValue),
) -> Result<(), Error> {
    let mut count = CHUNK;
    while !changes.is_empty() {
        let pairs = state.first_pairs(&changes[..count.min(changes.len())], VALUE_BYTES)?;
        count = CHUNK.min(2 * pairs.len());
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
