//! Collects the streams that a revision may concern, so that they are notified outside the filter's locks.

use std::mem;
use std::sync::Arc;

use slab::Slab;

use super::audience::Bookmark;
use super::filter::{ConcernedStreams, StreamId};
use super::inbox::Notice;
use crate::stream::SharedStream;

/// Number of collected streams from which duplicates are removed early. A revision may change a
/// million keys of the same stream.
const MANY_STREAMS: usize = 1024;

/// The streams that a revision may concern.
#[derive(Default)]
pub(super) struct Recipients {
    streams: Vec<StreamId>,
    /// Number of streams when duplicates were last removed.
    distinct_streams: usize,
    /// The streams that were listening to each broadcast.
    listeners: Vec<(Vec<StreamId>, Bookmark)>,
}

impl Recipients {
    /// Adds a result of the filter, whose lock must still be held. Without the lock, a stream could move from a
    /// broadcast to a wider interval, and get the notice from neither.
    pub(super) fn add(&mut self, concerned: ConcernedStreams<'_>, notice: Notice) {
        let audience = match concerned {
            ConcernedStreams::One(stream) => return self.add_stream(stream),
            ConcernedStreams::All(audience) => audience,
        };

        match audience.broadcast() {
            Some(broadcast) => self.listeners.extend(broadcast.publish(notice)),
            None => {
                for stream in audience.streams() {
                    self.add_stream(stream);
                }
            }
        }
    }

    pub(super) fn add_stream(&mut self, stream: StreamId) {
        if self.streams.len() >= MANY_STREAMS.max(2 * self.distinct_streams) {
            self.remove_duplicates();
        }
        self.streams.push(stream);
    }

    fn remove_duplicates(&mut self) {
        self.streams.sort_unstable();
        self.streams.dedup();
        self.distinct_streams = self.streams.len();
    }

    /// Returns the streams that no broadcast reaches, in order and each once.
    pub(super) fn take_streams(&mut self) -> Vec<StreamId> {
        self.remove_duplicates();
        mem::take(&mut self.streams)
    }

    /// Fills the inboxes, and appends the streams that must be woken to `notified`.
    pub(super) fn notify(
        mut self,
        notice: Notice,
        open_streams: &Slab<Arc<SharedStream>>,
        notified: &mut Vec<StreamId>,
    ) {
        let direct = self.take_streams();
        for stream in direct
            .iter()
            .filter_map(|id| open_streams.get(id.0 as usize))
        {
            stream.inbox.notify(notice);
        }
        notified.extend(direct);

        for (listening, bookmark) in self.listeners {
            for stream in listening
                .iter()
                .filter_map(|id| open_streams.get(id.0 as usize))
            {
                stream.inbox.notify_once(bookmark.clone());
            }
            notified.extend(listening);
        }
    }
}
