//! Counts the events that a stream has sent, and its share of the hub's counters and limits.

use std::sync::atomic::Ordering;

use crate::engine::{Hub, SentEvents};

/// Contribution of a stream to its hub's counters. [`Usage::close`] subtracts everything that ends with the stream.
#[derive(Default)]
pub(super) struct Usage {
    pub(super) sent: SentEvents,
    /// The part of `sent` that the hub's totals include.
    reported: SentEvents,
    /// True if the stream is counted in `Hub::readers`.
    is_reader: bool,
    /// Total size of its watchers' long ranges.
    long_range_bytes: usize,
}

impl Usage {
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

    /// Reverts [`Usage::reserve_range`].
    pub(super) fn release_range(&mut self, hub: &Hub, bytes: usize) {
        self.long_range_bytes -= bytes;
        hub.release_ranges(bytes);
    }

    pub(super) fn close(&mut self, hub: &Hub) {
        self.release_range(hub, self.long_range_bytes);
        self.report(hub, 0);
    }
}
