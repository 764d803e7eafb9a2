//! Counts the events that a stream has sent, and its share of the hub's counters and limits.

use std::sync::atomic::Ordering;

use prost::Message as _;
use stentor_conventions::allowance::Share;
use stentor_conventions::memory::WATCHER_BYTES;
use stentor_proto::mvccpb::Event;

use crate::collections::span::Span;
use crate::engine::{Hub, SentEvents};
use crate::watcher::Watcher;

/// Contribution of a stream to its hub's counters. Call [`StreamUsage::close`] when the stream ends.
pub(super) struct StreamUsage {
    pub(super) sent: SentEvents,
    /// The part of `sent` that the hub's totals include.
    reported: SentEvents,
    /// True if the stream is counted in `Hub::readers`.
    is_reader: bool,
    watcher_memory: Share,
}

impl StreamUsage {
    pub(super) fn new(hub: &Hub) -> StreamUsage {
        StreamUsage {
            sent: SentEvents::default(),
            reported: SentEvents::default(),
            is_reader: false,
            watcher_memory: hub.watcher_memory.share(),
        }
    }

    /// Counts events for the stream and for their watcher. Returns their size in bytes.
    pub(super) fn count_sent(&mut self, watcher: &mut Watcher, events: &[Event]) -> u64 {
        let bytes = events.iter().map(|event| event.encoded_len() as u64).sum();
        self.count(watcher, events.len() as u64, bytes);
        bytes
    }

    /// Like [`StreamUsage::count_sent`], for events that are not in memory.
    pub(super) fn count(&mut self, watcher: &mut Watcher, events: u64, bytes: u64) {
        watcher.count(events, bytes);
        self.sent.events += events;
        self.sent.bytes += bytes;
    }

    /// Updates the hub's counters, given the number of unsynced watchers.
    pub(super) fn report(&mut self, hub: &Hub, unsynced: usize) {
        let is_reader = unsynced > 0;
        if is_reader != self.is_reader {
            self.is_reader = is_reader;
            if is_reader {
                hub.readers.fetch_add(1, Ordering::Relaxed);
            } else {
                hub.readers.fetch_sub(1, Ordering::Relaxed);
            }
        }

        if self.sent.events != self.reported.events {
            hub.totals
                .events
                .add(self.sent.events - self.reported.events);
            hub.totals.bytes.add(self.sent.bytes - self.reported.bytes);
        }
        self.reported = self.sent;
    }

    /// Counts a watcher of `span` against the hub's limit. Returns false if there is no room.
    pub(super) fn reserve_watcher(&mut self, span: &Span) -> bool {
        self.watcher_memory.try_take(watcher_bytes(span))
    }

    /// Reverts [`StreamUsage::reserve_watcher`].
    pub(super) fn release_watcher(&mut self, span: &Span) {
        self.watcher_memory.give_back(watcher_bytes(span));
    }

    pub(super) fn close(&mut self, hub: &Hub) {
        self.report(hub, 0);
    }
}

/// Returns the memory of a watcher. Both the stream and the hub's filter may have a copy of its range.
fn watcher_bytes(span: &Span) -> usize {
    WATCHER_BYTES + 2 * span.size_bytes()
}
