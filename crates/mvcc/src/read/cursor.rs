//! Reads the key-value pairs of one operation, a piece at a time and as often as needed.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse};
use stentor_proto::{KeyInterval, Revision};

use super::pairs::{EncodedPairs, Piece, encode_head};
use super::range::{CHUNK, RangeCandidate, RangeSelection};
use super::source::ReadSource;
use crate::key_index::LeafRange;
use crate::{ChangeId, Error, View, work};

/// Approximate memory in bytes for each pair that is being read, in addition to the pair.
const READ_OVERHEAD: usize = 96;

/// Minimum number of pairs for which a leaf is cached. Fewer are probably not part of a list.
const MIN_LIST: usize = 8;

/// The field of a response that has the pairs.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Field {
    /// `RangeResponse::kvs`.
    Kvs,
    /// `PutResponse::prev_kv`.
    PrevKv,
    /// `DeleteRangeResponse::prev_kvs`.
    PrevKvs,
}

impl Field {
    fn number(self) -> u32 {
        if self == Field::PrevKvs { 3 } else { 2 }
    }
}

/// The result of serving a range request by a single lookup in the index.
pub(crate) enum KeyLookup {
    /// This change wrote the only pair.
    Found(ChangeId),
    /// The key doesn't exist.
    Missing,
    /// The request has a range of keys, or options.
    NeedsScan,
}

impl KeyLookup {
    /// Looks up the key of a request. Fails if its revision can't be read.
    pub(crate) fn of(source: &impl ReadSource, request: &RangeRequest) -> Result<KeyLookup, Error> {
        let selection = RangeSelection::new(request, source.readable(request.revision)?);
        if !request.range_end.is_empty() || !selection.is_plain() {
            return Ok(KeyLookup::NeedsScan);
        }

        selection.check_work(source)?;
        Ok(match source.index().get(&request.key, selection.at) {
            Some(found) => KeyLookup::Found(found.change),
            None => KeyLookup::Missing,
        })
    }
}

/// The pairs of an operation, and how far they were read.
#[derive(Clone)]
pub(crate) struct PairCursor {
    pub(crate) view: View,
    pub(super) field: Field,
    pub(super) selection: RangeSelection,
    /// The only pair, if it was looked up beforehand.
    single_change: Option<ChangeId>,
    pub(super) position: CursorPosition,
    /// The changes of a sorted range, starting at position `sorted_from`. When they run out, the range is sorted again.
    sorted: Vec<ChangeId>,
    sorted_from: usize,
    /// True if `sorted` reaches to the end.
    is_all_sorted: bool,
    /// Expected size of the next pairs in bytes. It only determines how many are read together.
    pair_bytes: usize,
    /// False in the encoder's second pass, which the cache must not mistake for a repeated list.
    fills_cache: bool,
}

#[derive(Clone, Default)]
pub(super) struct CursorPosition {
    /// Number of pairs that were read.
    pub(super) pairs: usize,
    /// The last key that was read, unless the range is sorted.
    pub(super) last_key: Option<Bytes>,
    pub(super) end: Option<CursorEnd>,
}

/// The reason why there are no more pairs.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum CursorEnd {
    Range,
    Limit,
}

/// Pairs of one leaf that are about to be read.
struct LeafRead<'a> {
    leaf: LeafRange<'a>,
    changes: Vec<ChangeId>,
    cached: Option<Arc<EncodedPairs>>,
}

/// The next pairs of a range, as the index and the cache know them.
#[derive(Default)]
struct ReadPlan<'a> {
    parts: Vec<LeafRead<'a>>,
    /// The changes of `parts` whose pairs aren't cached.
    missing: Vec<ChangeId>,
    /// Number of the range's pairs in the visited leaves. If `parts` has all of them, the range ends with this read.
    visited_pairs: usize,
}

impl PairCursor {
    /// Returns a cursor for the pairs of a `RangeResponse`, or `None` if the request is for a single key that doesn't exist.
    pub(crate) fn unless_missing(
        view: &View,
        request: &RangeRequest,
    ) -> Result<Option<PairCursor>, Error> {
        Ok(match KeyLookup::of(&**view.state(), request)? {
            KeyLookup::Found(change) => Some(PairCursor::change(view.clone(), Field::Kvs, change)),
            KeyLookup::Missing => None,
            KeyLookup::NeedsScan => Some(PairCursor::range(view.clone(), Field::Kvs, request)?),
        })
    }

    /// Returns a cursor over a range. Fails if its revision can't be read.
    pub(crate) fn range(
        view: View,
        field: Field,
        request: &RangeRequest,
    ) -> Result<PairCursor, Error> {
        let selection = RangeSelection::new(request, view.state().readable(request.revision)?);
        Ok(PairCursor::new(view, field, selection))
    }

    /// Returns a cursor over the pair of one change, which may be newer than `view`.
    pub(crate) fn change(view: View, field: Field, change: ChangeId) -> PairCursor {
        let selection = RangeSelection::new(&RangeRequest::default(), view.revision());
        PairCursor {
            single_change: Some(change),
            ..PairCursor::new(view, field, selection)
        }
    }

    pub(crate) fn new(view: View, field: Field, selection: RangeSelection) -> PairCursor {
        let compacted = view.compacted().unwrap_or_default();
        let revisions = view.skips().count(compacted, view.revision());
        let estimated_records = view.index().keys().max(revisions).max(1);
        let pair_bytes = (view.logical_bytes() / estimated_records) as usize;

        PairCursor {
            view,
            field,
            selection,
            single_change: None,
            position: CursorPosition::default(),
            sorted: Vec::new(),
            sorted_from: 0,
            is_all_sorted: false,
            pair_bytes,
            fills_cache: true,
        }
    }

    /// Guesses the number of bytes that are read.
    pub(super) fn estimate(&self) -> u64 {
        self.selection
            .estimate(self.view.index(), self.pair_bytes as u64)
    }

    /// Returns whether the cursor would find the same pairs in a later view.
    pub(super) fn can_read(&self, later: &View) -> bool {
        // A store that replaces this one has its own cache.
        let is_same_store = Arc::ptr_eq(&self.view.state().cache, &later.state().cache);
        let readable = later.compacted().unwrap_or(Revision::ZERO)..=later.revision();
        is_same_store && readable.contains(&self.selection.at)
    }

    /// Returns the memory in bytes that [`PairCursor::shrink_to`] can free.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.sorted)
    }

    /// Keeps at most `bytes` of the sort order. The range is sorted again when that part runs out.
    pub(super) fn shrink_to(&mut self, bytes: usize) {
        if self.memory_bytes() > bytes {
            self.sorted = self
                .sorted_ahead()
                .iter()
                .copied()
                .take(bytes / size_of::<ChangeId>())
                .collect();
            self.sorted_from = self.position.pairs;
            self.is_all_sorted = false;
        }
    }

    /// Returns whether the range must be sorted before this many pairs can be read.
    pub(super) fn needs_sorting(&self, pairs: usize) -> bool {
        self.selection.is_sorted() && !self.is_all_sorted && self.sorted_ahead().len() <= pairs
    }

    fn sorted_ahead(&self) -> &[ChangeId] {
        &self.sorted[self.position.pairs - self.sorted_from..]
    }

    /// Goes back to the start, for the second pass.
    pub(super) fn rewind(&mut self) {
        self.position = CursorPosition::default();
        self.sorted = Vec::new();
        self.sorted_from = 0;
        self.is_all_sorted = false;
        self.fills_cache = false;
    }

    /// Returns the fields of a range that follow its pairs, all of which must have been read.
    pub(super) fn totals(&self) -> RangeResponse {
        let more = self.position.end == Some(CursorEnd::Limit);
        let count = self
            .selection
            .count(self.view.index(), (!more).then_some(self.position.pairs));
        RangeResponse {
            more,
            count,
            ..RangeResponse::default()
        }
    }

    /// Reads about as many pairs as fit into `max_bytes`, or at least one. After an error, the position is unchanged.
    pub(super) fn read(&mut self, max_bytes: usize) -> Result<Piece, Error> {
        let mut piece = Piece::new(max_bytes);
        if let Some(change) = self.single_change {
            self.read_single_pair(change, &mut piece)?;
            return Ok(piece);
        }
        self.selection.check_work(&**self.view.state())?;

        let pairs_to_limit = self.selection.limit - self.position.pairs;
        let wanted = (max_bytes / (self.pair_bytes + READ_OVERHEAD))
            .max(1)
            .min(pairs_to_limit);
        let range = self.selection.after(self.position.last_key.as_ref());
        let progress = if self.selection.reads_leaves() && self.field == Field::Kvs {
            self.read_leaves(&range, wanted, &mut piece)?
        } else {
            self.read_selected(&range, wanted.min(CHUNK), &mut piece)?
        };

        self.pair_bytes = piece.len / progress.pairs.max(1);
        let end = match progress.end {
            None if progress.pairs == pairs_to_limit => Some(CursorEnd::Limit),
            end => end,
        };
        self.position = CursorPosition {
            pairs: self.position.pairs + progress.pairs,
            end,
            ..progress
        };
        Ok(piece)
    }

    /// Reads the pair of a cursor over a single change.
    fn read_single_pair(&mut self, change: ChangeId, piece: &mut Piece) -> Result<(), Error> {
        let pair = self.view.state().record(change)?.encoded_pair().clone();
        let mut head = Vec::new();
        encode_head(self.field.number(), pair.len() as u64, &mut head);
        piece.push(head.into());
        piece.push(pair);

        self.position = CursorPosition {
            pairs: 1,
            last_key: None,
            end: Some(CursorEnd::Range),
        };
        Ok(())
    }

    /// Appends up to `wanted` whole pairs in key order to `piece`. The returned position counts only these pairs.
    ///
    /// All uncached pairs are read in one pass over history, since each pass may have to read every block in which the
    /// range has pairs.
    fn read_leaves(
        &self,
        range: &KeyInterval,
        wanted: usize,
        piece: &mut Piece,
    ) -> Result<CursorPosition, Error> {
        let ReadPlan {
            parts,
            missing,
            visited_pairs,
        } = self.plan_read(range, wanted)?;
        let mut uncached = self.first_pairs(&missing, piece)?.into_iter();

        let mut pairs = 0;
        let mut last_appended = None;
        for part in &parts {
            let appended = self.append_part(part, &mut uncached, piece);
            pairs += appended;
            if appended > 0 {
                last_appended = Some((part.leaf, appended - 1));
            }
            if appended < part.changes.len() {
                break;
            }
        }

        let last_key = last_appended
            .and_then(|(leaf, n)| leaf.keys().nth(n))
            .map(Bytes::copy_from_slice);
        Ok(CursorPosition {
            pairs,
            last_key,
            end: (pairs == visited_pairs).then_some(CursorEnd::Range),
        })
    }

    /// Finds the next `wanted` pairs in the index, and looks for them in the cache.
    fn plan_read(&self, range: &KeyInterval, wanted: usize) -> Result<ReadPlan<'_>, Error> {
        let state = self.view.state();
        let no_pairs = EncodedPairs::default();
        let mut plan = ReadPlan::default();

        for leaf in state.index.leaves(range, self.selection.at) {
            work::check(0)?;
            let mut changes = leaf.changes();
            let still_wanted = wanted - plan.visited_pairs;
            plan.visited_pairs += changes.len();
            changes.truncate(still_wanted);

            let cached = state.cache.leaf(leaf.leaf_id());
            let cached_pairs = cached.as_deref().unwrap_or(&no_pairs);
            if cached_pairs.changes != changes {
                for (change, pair) in changes.iter().zip(cached_pairs.find(&changes)) {
                    if pair.is_none() {
                        plan.missing.push(*change);
                    }
                }
            }

            if !changes.is_empty() {
                plan.parts.push(LeafRead {
                    leaf,
                    changes,
                    cached,
                });
            }
            if plan.visited_pairs > wanted {
                break;
            }
        }
        Ok(plan)
    }

    /// Appends as many pairs of a leaf as fit, and returns their number. Takes the pairs that aren't cached from
    /// `uncached`.
    fn append_part(
        &self,
        part: &LeafRead<'_>,
        uncached: &mut impl Iterator<Item = Bytes>,
        piece: &mut Piece,
    ) -> usize {
        let no_pairs = EncodedPairs::default();
        let cached_pairs = part.cached.as_deref().unwrap_or(&no_pairs);
        if cached_pairs.changes == part.changes {
            return piece.append(cached_pairs);
        }

        // Interleave cached and uncached pairs in key order. `uncached` may end early, since it holds only about as
        // many pairs as fit into the piece.
        let missing = cached_pairs
            .find(&part.changes)
            .filter(Option::is_none)
            .count();
        let uncached: Vec<Bytes> = uncached.take(missing).collect();
        let mut fresh = uncached.iter().map(|pair| &pair[..]);
        let pairs = cached_pairs
            .find(&part.changes)
            .map_while(|pair| pair.or_else(|| fresh.next()));
        let joined =
            EncodedPairs::new(self.field.number(), part.changes.iter().copied().zip(pairs));

        let appended = piece.append(&joined);
        if self.fills_cache && missing > 0 {
            self.offer_to_cache(part, joined);
        }
        appended
    }

    /// Reads about as many pairs as fit into `piece`. The second pass bypasses the cache, except when the piece has no
    /// room: then a large pair is being sent in parts, and is read once for each part.
    fn first_pairs(&self, changes: &[ChangeId], piece: &Piece) -> Result<Vec<Bytes>, Error> {
        let state = self.view.state();
        if self.fills_cache || piece.room() == 0 {
            state.first_pairs(changes, piece.room())
        } else {
            state.first_pairs_uncached(changes, piece.room())
        }
    }

    /// Merges pairs into the cache entry of their leaf. Creates an entry only for a list that was read before.
    fn offer_to_cache(&self, part: &LeafRead<'_>, mut read: EncodedPairs) {
        let cache = &self.view.state().cache;
        if part.cached.is_none()
            && (read.changes.len() < MIN_LIST || !cache.is_repeated_list(read.changes[0]))
        {
            return;
        }

        // A read at an old revision must not replace newer pairs.
        let Some(leaf_changes) = part.leaf.whole_leaf() else {
            return;
        };

        if let Some(cached) = &part.cached
            && read.changes != leaf_changes
        {
            let pairs = leaf_changes
                .iter()
                .zip(read.find(&leaf_changes).zip(cached.find(&leaf_changes)));
            let pairs =
                pairs.filter_map(|(change, (read, cached))| Some((*change, read.or(cached)?)));
            read = EncodedPairs::new(self.field.number(), pairs);
        }
        cache.insert_leaf(part.leaf.leaf_id(), read);
    }

    /// Like [`PairCursor::read_leaves`], but supports all options of a request: sorting, filters and `keys_only`.
    fn read_selected(
        &mut self,
        range: &KeyInterval,
        wanted: usize,
        piece: &mut Piece,
    ) -> Result<CursorPosition, Error> {
        if self.needs_sorting(wanted) {
            self.sorted = self.selection.sorted(self.view.state())?;
            self.is_all_sorted = true;
            self.sorted_from = 0;
        }

        // An extra candidate shows whether the range ends.
        let candidates = self.next_candidates(range, wanted + 1)?;
        let fitting = count_fitting_keys(&candidates, piece.room());
        let pairs = self.append_candidates(&candidates[..wanted.min(fitting)], piece)?;

        let last_key = candidates[..pairs].last().and_then(|last| last.key);
        Ok(CursorPosition {
            pairs,
            last_key: last_key.map(Bytes::copy_from_slice),
            end: (pairs == candidates.len()).then_some(CursorEnd::Range),
        })
    }

    /// Returns up to `count` of the next candidates, in the order of the response.
    fn next_candidates(
        &self,
        range: &KeyInterval,
        count: usize,
    ) -> Result<Vec<RangeCandidate<'_>>, Error> {
        if self.selection.is_sorted() {
            let changes = self.sorted_ahead().iter().copied().take(count);
            Ok(changes.map(RangeCandidate::from).collect())
        } else {
            let matching = self.selection.matching(self.view.state(), range);
            matching.take(count).collect()
        }
    }

    /// Reads the pairs of candidates, and appends them as far as they fit. Returns their number.
    fn append_candidates(
        &self,
        wanted: &[RangeCandidate<'_>],
        piece: &mut Piece,
    ) -> Result<usize, Error> {
        let state = self.view.state();
        let changes = wanted.iter().map(|candidate| candidate.change);
        let read = if self.selection.is_keys_only() {
            self.selection
                .pairs(state, wanted)?
                .iter()
                .map(|pair| pair.encode_to_vec().into())
                .collect()
        } else {
            self.first_pairs(&changes.clone().collect::<Vec<_>>(), piece)?
        };
        if read.is_empty() {
            return Ok(0);
        }

        let pairs = changes.zip(read.iter().map(|pair| &pair[..]));
        Ok(piece.append(&EncodedPairs::new(self.field.number(), pairs)))
    }
}

/// Returns how many candidates fit into `max_bytes` if only their keys count. The first candidate always fits.
fn count_fitting_keys(candidates: &[RangeCandidate<'_>], max_bytes: usize) -> usize {
    let mut key_bytes = 0;
    for (position, candidate) in candidates.iter().enumerate() {
        key_bytes += candidate.key.map_or(0, <[u8]>::len);
        if key_bytes > max_bytes {
            return position.max(1);
        }
    }
    candidates.len()
}
