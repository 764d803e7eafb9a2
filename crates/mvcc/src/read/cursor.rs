//! Reads the key-value pairs of one operation, a piece at a time and as often as needed.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use stentor_proto::etcdserverpb::{RangeRequest, RangeResponse};
use stentor_proto::{KeyInterval, Revision};

use super::pairs::{EncodedPairs, Piece, encode_head};
use super::range::{CHUNK, Candidate, Selection};
use super::source::Source;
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

/// The pairs of an operation, and how far they were read.
#[derive(Clone)]
pub(crate) struct Cursor {
    pub(super) view: View,
    /// True if `view` is in the middle of a transaction, so that no later view can take its place.
    pub(crate) is_within_revision: bool,
    pub(super) field: Field,
    pub(super) selection: Selection,
    /// The only pair, if it was looked up beforehand.
    only: Option<ChangeId>,
    pub(super) position: Position,
    /// Changes of a sorted range from the position `sorted_from` on. If they run out, the range is sorted again.
    sorted: Vec<ChangeId>,
    sorted_from: usize,
    /// True if `sorted` reaches to the end.
    is_all_sorted: bool,
    /// Expected size of the next pairs in bytes. It only determines how many are read together.
    pair_bytes: usize,
    /// False in the second pass, which must not count as a repeated list.
    fills_cache: bool,
}

#[derive(Clone, Default)]
pub(super) struct Position {
    /// Number of pairs that were read.
    pub(super) pairs: usize,
    /// The last key that was read, unless the range is sorted.
    pub(super) last_key: Option<Bytes>,
    pub(super) end: Option<End>,
}

/// The reason why there are no more pairs.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum End {
    Range,
    Limit,
}

/// Pairs of one leaf that are about to be read.
struct Part<'a> {
    leaf: LeafRange<'a>,
    changes: Vec<ChangeId>,
    cached: Option<Arc<EncodedPairs>>,
}

impl Cursor {
    /// Returns a cursor over a range. Fails if its revision can't be read.
    pub(crate) fn range(view: View, field: Field, request: &RangeRequest) -> Result<Cursor, Error> {
        let selection = Selection::new(request, view.state().readable(request.revision)?);
        Ok(Cursor::new(view, field, selection))
    }

    /// Returns a cursor over the pair of one change, which may be newer than `view`.
    pub(crate) fn change(view: View, field: Field, change: ChangeId) -> Cursor {
        let selection = Selection::new(&RangeRequest::default(), view.revision());
        Cursor {
            only: Some(change),
            ..Cursor::new(view, field, selection)
        }
    }

    fn new(view: View, field: Field, selection: Selection) -> Cursor {
        let revisions = view
            .revision()
            .get()
            .abs_diff(view.compacted().unwrap_or_default().get());
        let pair_bytes =
            (view.logical_bytes() / view.index().keys().max(revisions).max(1)) as usize;
        Cursor {
            view,
            is_within_revision: false,
            field,
            selection,
            only: None,
            position: Position::default(),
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

    /// Returns whether a later view has the same pairs.
    pub(super) fn can_read(&self, later: &View) -> bool {
        // A store that replaces this one has its own cache.
        let is_same_store = Arc::ptr_eq(&self.view.state().cache, &later.state().cache);
        let readable = later.compacted().unwrap_or(Revision::ZERO)..=later.revision();
        is_same_store && !self.is_within_revision && readable.contains(&self.selection.at)
    }

    /// Returns the memory in bytes that [`Cursor::shrink_to`] can free.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.sorted)
    }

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
        self.position = Position::default();
        self.sorted = Vec::new();
        self.sorted_from = 0;
        self.is_all_sorted = false;
        self.fills_cache = false;
    }

    /// Returns the fields of a range that follow its pairs, all of which must have been read.
    pub(super) fn totals(&self) -> RangeResponse {
        let more = self.position.end == Some(End::Limit);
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
        if let Some(change) = self.only {
            let pair = self.view.state().record(change)?.encoded_pair().clone();
            let mut head = Vec::new();
            encode_head(self.field.number(), pair.len() as u64, &mut head);
            piece.push(head.into());
            piece.push(pair);
            self.position = Position {
                pairs: 1,
                last_key: None,
                end: Some(End::Range),
            };
            return Ok(piece);
        }
        self.selection.check_work(&**self.view.state())?;
        let left = self.selection.limit - self.position.pairs;
        let wanted = (max_bytes / (self.pair_bytes + READ_OVERHEAD))
            .max(1)
            .min(left);
        let range = self.selection.after(self.position.last_key.as_ref());
        let read = if self.selection.is_plain() && self.field == Field::Kvs {
            self.read_leaves(&range, wanted, &mut piece)?
        } else {
            self.read_selected(&range, wanted.min(CHUNK), &mut piece)?
        };
        self.pair_bytes = piece.len / read.pairs.max(1);
        let end = read.end.or((read.pairs == left).then_some(End::Limit));
        self.position = Position {
            pairs: self.position.pairs + read.pairs,
            end,
            ..read
        };
        Ok(piece)
    }

    /// Reads up to `wanted` whole pairs in key order. Those that aren't cached are read in one pass over history, since
    /// each pass may have to read all blocks in which the range has pairs.
    fn read_leaves(
        &self,
        range: &KeyInterval,
        wanted: usize,
        piece: &mut Piece,
    ) -> Result<Position, Error> {
        let state = self.view.state();
        let nothing = EncodedPairs::default();
        let mut parts = Vec::new();
        let mut missing = Vec::new();
        let mut found = 0;
        for leaf in state.index.leaves(range, self.selection.at) {
            work::check(0)?;
            let mut changes = leaf.changes();
            let room = wanted - found;
            found += changes.len();
            changes.truncate(room);
            let cached = state.cache.leaf(leaf.leaf_id());
            let known = cached.as_deref().unwrap_or(&nothing);
            if known.changes != changes {
                let pairs = changes.iter().zip(known.find(&changes));
                missing
                    .extend(pairs.filter_map(|(change, pair)| pair.is_none().then_some(*change)));
            }
            parts.extend((!changes.is_empty()).then_some(Part {
                leaf,
                changes,
                cached,
            }));
            if found > wanted {
                break;
            }
        }
        let mut read = self.first_pairs(&missing, piece)?.into_iter();
        let mut pairs = 0;
        let mut last = None;
        for part in &parts {
            let known = part.cached.as_deref().unwrap_or(&nothing);
            let appended = if known.changes == part.changes {
                piece.append(known)
            } else {
                let missing = known.find(&part.changes).filter(Option::is_none).count();
                let read: Vec<Bytes> = read.by_ref().take(missing).collect();
                let mut fresh = read.iter().map(|pair| &pair[..]);
                let joined = known
                    .find(&part.changes)
                    .map_while(|pair| pair.or_else(|| fresh.next()));
                let joined = EncodedPairs::new(
                    self.field.number(),
                    part.changes.iter().copied().zip(joined),
                );
                let appended = piece.append(&joined);
                if self.fills_cache && missing > 0 {
                    self.offer(part, joined);
                }
                appended
            };
            pairs += appended;
            last = appended.checked_sub(1).map(|n| (part.leaf, n)).or(last);
            if appended < part.changes.len() {
                break;
            }
        }
        let last_key = last
            .and_then(|(leaf, n)| leaf.keys().nth(n))
            .map(Bytes::copy_from_slice);
        Ok(Position {
            pairs,
            last_key,
            end: (pairs == found).then_some(End::Range),
        })
    }

    /// Reads the pairs for a piece. The second pass caches only a pair that is sent in parts, for which it has no room.
    fn first_pairs(&self, changes: &[ChangeId], piece: &Piece) -> Result<Vec<Bytes>, Error> {
        let state = self.view.state();
        if self.fills_cache || piece.room() == 0 {
            state.first_pairs(changes, piece.room())
        } else {
            state.first_pairs_uncached(changes, piece.room())
        }
    }

    /// Adds pairs that were read to the cached ones of their leaf, unless they were read for the first time.
    fn offer(&self, part: &Part<'_>, mut read: EncodedPairs) {
        let cache = &self.view.state().cache;
        if part.cached.is_none()
            && (read.changes.len() < MIN_LIST || !cache.is_repeated_list(read.changes[0]))
        {
            return;
        }
        // A read at an old revision must not replace newer pairs.
        let Some(whole) = part.leaf.whole_leaf() else {
            return;
        };
        if let Some(cached) = part.cached.as_ref().filter(|_| read.changes != whole) {
            let pairs = whole.iter().zip(read.find(&whole).zip(cached.find(&whole)));
            let pairs =
                pairs.filter_map(|(change, (read, cached))| Some((*change, read.or(cached)?)));
            read = EncodedPairs::new(self.field.number(), pairs);
        }
        cache.insert_leaf(part.leaf.leaf_id(), read);
    }

    /// Reads up to `wanted` pairs of any selection.
    fn read_selected(
        &mut self,
        range: &KeyInterval,
        wanted: usize,
        piece: &mut Piece,
    ) -> Result<Position, Error> {
        let state = self.view.state();
        // One more than is wanted shows whether the range ends.
        let found: Vec<Candidate<'_>> = if self.selection.is_sorted() {
            if self.needs_sorting(wanted) {
                self.sorted = self.selection.sorted(state)?;
                self.is_all_sorted = true;
                self.sorted_from = 0;
            }
            self.sorted_ahead()
                .iter()
                .copied()
                .take(wanted + 1)
                .map(Candidate::from)
                .collect()
        } else {
            self.selection
                .matching(state, range)
                .take(wanted + 1)
                .collect::<Result<_, _>>()?
        };
        // Keys alone can exceed the piece.
        let mut key_bytes = 0;
        let overflows = |candidate: &Candidate<'_>| {
            key_bytes += candidate.key.map_or(0, <[u8]>::len);
            key_bytes > piece.room()
        };
        let fitting = found
            .iter()
            .position(overflows)
            .map_or(found.len(), |fitting| fitting.max(1));
        let wanted = &found[..wanted.min(fitting)];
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
        let encoded = EncodedPairs::new(
            self.field.number(),
            changes.zip(read.iter().map(|pair| &pair[..])),
        );
        let pairs = if read.is_empty() {
            0
        } else {
            piece.append(&encoded)
        };
        let last_key = found[..pairs]
            .last()
            .and_then(|last| last.key)
            .map(Bytes::copy_from_slice);
        Ok(Position {
            pairs,
            last_key,
            end: (pairs == found.len()).then_some(End::Range),
        })
    }
}
