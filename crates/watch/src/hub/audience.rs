//! The streams that watch the same range.
//!
//! If a range has few streams, the writer notifies each directly. Otherwise they share a [`Broadcast`], so that **a
//! stream is notified at most once until it has run**. A write then costs the same however many streams lag.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::Arc;

use super::filter::StreamId;
use super::inbox::{MAX_REVISIONS, Notice};
use crate::sync::Mutex;

/// Number of streams from which a range has a broadcast. With fewer, it isn't worth its memory.
const MIN_BROADCAST_STREAMS: usize = 4;

/// The streams of a range.
pub(crate) struct Audience {
    /// The streams in order, each with the number of times that it was added.
    streams: Vec<(StreamId, u32)>,
    broadcast: Option<Arc<Broadcast>>,
}

impl Audience {
    pub(super) fn of(stream: StreamId) -> Audience {
        Audience {
            streams: vec![(stream, 1)],
            broadcast: None,
        }
    }

    pub(super) fn streams(&self) -> impl ExactSizeIterator<Item = StreamId> {
        self.streams.iter().map(|(stream, _)| *stream)
    }

    /// Returns the broadcast that reaches all streams, if there is one.
    pub(super) fn broadcast(&self) -> Option<&Arc<Broadcast>> {
        self.broadcast.as_ref()
    }

    /// Returns the stream, if it is the only one and was added only once.
    pub(super) fn single(&self) -> Option<StreamId> {
        match self.streams[..] {
            [(stream, 1)] => Some(stream),
            _ => None,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    pub(super) fn add(&mut self, stream: StreamId) {
        match self.position(stream) {
            Ok(at) => self.streams[at].1 += 1,
            Err(at) => {
                self.streams.insert(at, (stream, 1));
                self.subscribe(stream);
            }
        }
    }

    fn subscribe(&mut self, stream: StreamId) {
        if let Some(broadcast) = &self.broadcast {
            broadcast.subscribe(stream);
        } else if self.streams.len() >= MIN_BROADCAST_STREAMS {
            let broadcast = Broadcast::default();
            for stream in self.streams() {
                broadcast.subscribe(stream);
            }
            self.broadcast = Some(Arc::new(broadcast));
        }
    }

    /// Reverts [`Audience::add`]. Returns whether the stream was there.
    pub(super) fn remove(&mut self, stream: StreamId) -> bool {
        let Ok(at) = self.position(stream) else {
            return false;
        };

        self.streams[at].1 -= 1;
        if self.streams[at].1 == 0 {
            self.streams.remove(at);
            if let Some(broadcast) = &self.broadcast {
                broadcast.unsubscribe(stream);
            }
        }
        true
    }

    fn position(&self, stream: StreamId) -> Result<usize, usize> {
        self.streams
            .binary_search_by_key(&stream, |(stream, _)| *stream)
    }
}

/// The latest notices for a range, kept once for all of its streams.
///
/// A notice goes only to the streams that are *listening*, which then stop listening. When such a stream
/// runs, it collects what it has missed, and listens again.
///
/// Lock order: a stream, the filter or an inbox, then this.
#[derive(Default)]
pub(crate) struct Broadcast(Mutex<BroadcastState>);

#[derive(Default)]
struct BroadcastState {
    /// Number of notices so far.
    published: u64,
    /// The latest notices, oldest first.
    latest: VecDeque<Notice>,
    listening: Vec<StreamId>,
    /// The position at which each stream was last added to `listening`. A stream listens if that position still holds it.
    subscribers: BTreeMap<StreamId, usize>,
}

impl Broadcast {
    fn subscribe(&self, stream: StreamId) {
        let state = &mut *self.0.lock();
        state.subscribers.insert(stream, state.listening.len());
        state.listening.push(stream);
    }

    fn unsubscribe(&self, stream: StreamId) {
        let state = &mut *self.0.lock();
        if let Some(at) = state.subscribers.remove(&stream)
            && state.listening.get(at) == Some(&stream)
        {
            state.listening.swap_remove(at);
            if let Some(moved) = state.listening.get(at) {
                state.subscribers.insert(*moved, at);
            }
        }
    }

    /// Records a notice. Returns the streams that were listening, if any, and a bookmark that the caller must put into
    /// the inbox of each.
    pub(super) fn publish(self: &Arc<Self>, notice: Notice) -> Option<(Vec<StreamId>, Bookmark)> {
        let mut state = self.0.lock();
        // Keep no more notices than there are streams, so that memory is proportional to the number of watchers.
        if state.latest.len() >= state.subscribers.len().min(MAX_REVISIONS) {
            state.latest.pop_front();
        }
        state.latest.push_back(notice);
        state.published += 1;

        if state.listening.is_empty() {
            return None;
        }
        let bookmark = Bookmark {
            broadcast: self.clone(),
            published: state.published,
            notice,
        };
        Some((mem::take(&mut state.listening), bookmark))
    }
}

/// The point at which a stream stopped listening to a broadcast.
#[derive(Clone)]
pub(crate) struct Bookmark {
    broadcast: Arc<Broadcast>,
    published: u64,
    /// The last notice that the stream received.
    pub(super) notice: Notice,
}

/// Something that a stream has missed while it wasn't listening.
pub(super) enum MissedNotices {
    One(Notice),
    /// Some notices were discarded, so any revision from the first notice to the second may concern the stream.
    Between(Notice, Notice),
}

impl Bookmark {
    /// Passes the notices since this bookmark to `on_missed`. The stream then listens again, unless it has
    /// unsubscribed.
    pub(super) fn resume(self, stream: StreamId, mut on_missed: impl FnMut(MissedNotices)) {
        let state = &mut *self.broadcast.0.lock();
        let missed_count = usize::try_from(state.published - self.published).unwrap_or(usize::MAX);
        if let Some(first) = state.latest.len().checked_sub(missed_count) {
            for notice in state.latest.range(first..) {
                on_missed(MissedNotices::One(*notice));
            }
        } else if let Some(newest) = state.latest.back() {
            on_missed(MissedNotices::Between(self.notice, *newest));
        }

        // A stream that unsubscribed and subscribed again is listening already.
        if let Some(at) = state.subscribers.get_mut(&stream)
            && state.listening.get(*at) != Some(&stream)
        {
            *at = state.listening.len();
            state.listening.push(stream);
        }
    }
}
