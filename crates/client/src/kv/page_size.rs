//! Chooses the size of a list's pages.

use std::time::Duration;

/// Number of pairs on the first page, before their size is known.
const FIRST_PAGE_ENTRIES: usize = 100;

/// Maximum number of pairs on a page from a nearby server, unless the list is long.
const PAGE_ENTRIES: usize = 1000;
const _: () = assert!(FIRST_PAGE_ENTRIES <= PAGE_ENTRIES);

/// Number of pages into which a long list is divided, as far as their size in bytes allows. For each page, etcd counts
/// all remaining keys, so its work would otherwise grow with the square of their number.
const LONG_LIST_PAGES: usize = 16;

/// Target size of a page from a nearby server.
const PAGE_BYTES: usize = 1 << 20;

/// Time in which a gigabit link carries [`PAGE_BYTES`].
const PAGE_TIME: Duration = Duration::from_millis(8);

/// Maximum factor by which pages from a distant server are larger.
const MAX_SCALE: u32 = 8;

/// The size of the next page. It grows while the round trip takes longer than the transfer.
#[derive(Debug)]
pub(super) struct PageSize {
    /// Average size of a pair on the last page; `None` before the first page.
    pair_bytes: Option<usize>,
    /// Number of pairs in the list, as far as the server has told it.
    total_pairs: usize,
    /// Time of the fastest page, which is an upper bound of the round trip.
    fastest: Duration,
    /// Factor by which pages are currently larger than those from a nearby server.
    scale: u32,
}

impl PageSize {
    pub(super) fn new() -> PageSize {
        PageSize {
            pair_bytes: None,
            total_pairs: 0,
            fastest: Duration::MAX,
            scale: 1,
        }
    }

    /// Returns the number of pairs to request next, given the caller's maximum.
    pub(super) fn entries(&self, max_entries: Option<usize>) -> usize {
        let scale = self.scale as usize;
        let entries_by_size = match self.pair_bytes {
            Some(bytes) => scale * PAGE_BYTES / bytes.max(1),
            None => FIRST_PAGE_ENTRIES,
        };
        let default_max = (scale * PAGE_ENTRIES).max(self.total_pairs / LONG_LIST_PAGES);
        entries_by_size.min(max_entries.unwrap_or(default_max))
    }

    /// Records how many pairs the server has counted in the range of a request.
    pub(super) fn record_count(&mut self, pairs: usize) {
        self.total_pairs = self.total_pairs.max(pairs);
    }

    /// Records that a page has arrived.
    pub(super) fn record(&mut self, pairs: usize, bytes: usize, took: Duration) {
        let is_first = self.pair_bytes.is_none();
        if let Some(average) = bytes.checked_div(pairs) {
            self.pair_bytes = Some(average);
        }
        self.fastest = self.fastest.min(took);
        if is_first {
            // One page doesn't show whether its time was due to latency or to bandwidth.
            return;
        }

        // Double the size while pages take hardly longer than a round trip, and halve it when they take much longer.
        let round_trip_dominates = self.fastest >= 2 * self.scale * PAGE_TIME;
        if took < self.fastest * 3 / 2 && round_trip_dominates {
            self.scale = (2 * self.scale).min(MAX_SCALE);
        } else if took > self.fastest * 4 {
            self.scale = self.scale.div_ceil(2);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads ten pages with pairs of a kilobyte, and returns the size of the next one.
    fn settle(size: &mut PageSize, round_trip_ms: u64, pairs_per_ms: u64) -> usize {
        for _ in 0..10 {
            let pairs = size.entries(None);
            let took = Duration::from_millis(round_trip_ms + pairs as u64 / pairs_per_ms);
            size.record(pairs, pairs * 1000, took);
        }
        size.entries(None)
    }

    #[test]
    fn pages_grow_only_on_a_link_that_is_long_and_wide() {
        assert_eq!(settle(&mut PageSize::new(), 1, 10_000), 1000);
        assert_eq!(settle(&mut PageSize::new(), 100, 1), 1000);

        let mut size = PageSize::new();
        assert_eq!(settle(&mut size, 100, 125), 8000);
        assert_eq!(size.entries(Some(500)), 500);
        assert_eq!(settle(&mut size, 100, 1), 1000);
    }

    #[test]
    fn a_long_list_of_small_pairs_has_few_pages() {
        let mut size = PageSize::new();
        size.record_count(160_000);
        size.record(100, 100 * 64, Duration::ZERO);
        assert_eq!(size.entries(None), 10_000);
        assert_eq!(size.entries(Some(500)), 500);

        // The pages don't shrink towards the end, but they do if the pairs get larger.
        size.record_count(20_000);
        assert_eq!(size.entries(None), 10_000);
        size.record(100, 100 * 4096, Duration::ZERO);
        assert_eq!(size.entries(None), 256);
    }
}
