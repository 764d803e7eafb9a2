//! Counts the events that a stream has sent, and its share of the hub's counters and limits.

use std::sync::atomic::Ordering;

use prost::Message as _;
use stentor_proto::mvccpb::Event;

use crate::engine::{Hub, SentEvents};
use crate::watcher::Watcher;

/// Contribution of a stream to its hub's counters. [`StreamUsage::close`] subtracts everything that ends with the stream.
#[derive(Default)]
pub(super) struct StreamUsage {
    pub(super) sent: SentEvents,
    /// The part of `sent` that the hub's totals include.
    reported: SentEvents,
    /// True if the stream is counted in `Hub::readers`.
    is_reader: bool,
    /// Total size of its watchers' long ranges.
    long_range_bytes: usize,
}

impl StreamUsage {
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

    /// Counts a long range against the hub's limit. Returns false if it would be exceeded.
    pub(super) fn reserve_range(&mut self, hub: &Hub, bytes: usize) -> bool {
        let is_reserved = hub.reserve_range(bytes);
        if is_reserved {
            self.long_range_bytes += bytes;
        }
        is_reserved
    }

    /// Reverts [`StreamUsage::reserve_range`].
    pub(super) fn release_range(&mut self, hub: &Hub, bytes: usize) {
        self.long_range_bytes -= bytes;
        hub.release_ranges(bytes);
    }

    pub(super) fn close(&mut self, hub: &Hub) {
        self.release_range(hub, self.long_range_bytes);
        self.report(hub, 0);
    }
}
