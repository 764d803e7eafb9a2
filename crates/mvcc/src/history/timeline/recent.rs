//! The changes of a range, newest first.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use stentor_proto::{KeyInterval, Revision};

use crate::history::archive_format;
use crate::history::page::{PageBuilder, ScanBudget, pair_bytes};
use crate::history::{Error, Page, Timeline, TimelineChange};
use crate::key_index::KeyChange;
use crate::{ChangeId, work};

impl Timeline<'_> {
    /// Returns the changes of a range before a position, newest first. For the next page, pass [`Page::next`] as
    /// `before`.
    ///
    /// The index finds changes that were not compacted, however long ago they were made, by visiting each key of the
    /// range. The archive is scanned, so pages of compacted changes may be empty.
    ///
    /// # Errors
    /// Returns an error if a record can't be read.
    pub fn changes_before(
        &self,
        range: &KeyInterval,
        mut before: ChangeId,
        with_replaced: bool,
        limit: usize,
    ) -> Result<Page<TimelineChange, ChangeId>, Error> {
        let mut page = PageBuilder::new(limit);
        // An extra change tells whether there is another page.
        let max_candidates = limit.max(1).saturating_add(1);
        for id in self.newest_stored(range, before, max_candidates) {
            if page.is_full() {
                return Ok(page.finish(Some(before)));
            }
            self.add_change(&mut page, self.record(id)?, with_replaced)?;
            before = id;
        }

        self.fill_from_archive(page, range, before, with_replaced, max_candidates)
    }

    /// Completes a page of [`Timeline::changes_before`] with compacted changes.
    ///
    /// `max_candidates` is the page limit plus one; the extra change shows whether another page follows.
    fn fill_from_archive(
        &self,
        mut page: PageBuilder<TimelineChange>,
        range: &KeyInterval,
        mut before: ChangeId,
        with_replaced: bool,
        max_candidates: usize,
    ) -> Result<Page<TimelineChange, ChangeId>, Error> {
        let Some((archive, extent)) = self.archive else {
            return Ok(page.finish(None));
        };

        // Engines only scan forwards. To go backwards, scan one span of revisions at a time, each ending where the
        // previous span began and twice as long.
        before = before.min(self.compacted.into());
        let mut budget = ScanBudget::default();
        let mut span_len = 1_i64;
        while before > extent.start && !page.is_full() {
            let span_start = Revision::new(before.revision.get() - span_len).unwrap_or_default();
            let from = extent.start.max(span_start.into());

            let mut newest_matches = VecDeque::new();
            for record in archive_format::records(archive, from, before)? {
                // The first span ignores the budget, so that every call makes progress.
                if span_len > 1 && budget.is_exhausted() {
                    return Ok(page.finish(Some(before)));
                }
                let record = record?;
                budget.charge(pair_bytes([&record]));
                work::add(work::LOOKUP);
                if range.contains(record.key()) {
                    newest_matches.truncate(max_candidates - 1);
                    newest_matches.push_front(record.id);
                }
            }

            for id in newest_matches {
                if page.is_full() {
                    return Ok(page.finish(Some(before)));
                }
                self.add_change(&mut page, self.record(id)?, with_replaced)?;
                before = id;
            }

            before = from;
            span_len = span_len.saturating_mul(2);
        }
        Ok(page.finish((before > extent.start).then_some(before)))
    }

    /// Returns up to `max_candidates` uncompacted changes of a range that precede `before`, newest first.
    fn newest_stored(
        &self,
        range: &KeyInterval,
        before: ChangeId,
        max_candidates: usize,
    ) -> Vec<ChangeId> {
        if before <= self.compacted.into() {
            return Vec::new();
        }

        // This is a min-heap, so the oldest candidate is the next to be evicted.
        let mut newest = BinaryHeap::new();
        for entry in self.view.index().entries_in(range) {
            for KeyChange { id, .. } in entry.changes() {
                work::add(work::KEY);
                if id >= before {
                    continue;
                }
                if id.revision < self.compacted {
                    break;
                }

                if newest.len() == max_candidates {
                    if newest.peek().is_some_and(|Reverse(oldest)| id < *oldest) {
                        // The remaining changes of this key are even older.
                        break;
                    }
                    newest.pop();
                }
                newest.push(Reverse(id));
            }
        }

        newest
            .into_sorted_vec()
            .into_iter()
            .map(|Reverse(id)| id)
            .collect()
    }
}
