//! The changes of a range, newest first.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use stentor_proto::{KeyInterval, Revision};

use crate::history::archive::format;
use crate::history::page::{PageBuilder, size};
use crate::history::{Change, Error, Page, Timeline};
use crate::{ChangeId, work};

impl Timeline<'_> {
    /// Returns the changes of a range before a position, newest first. The next page is the one before `next`.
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
    ) -> Result<Page<Change, ChangeId>, Error> {
        let mut page = PageBuilder::new(limit);
        // An extra change tells whether there is another page.
        let most = limit.max(1).saturating_add(1);
        for id in self.newest_stored(range, before, most) {
            if page.is_full() {
                return Ok(page.finish(Some(before)));
            }
            self.add_change(&mut page, self.record(id)?, with_replaced)?;
            before = id;
        }
        let Some((archive, state)) = self.archive else {
            return Ok(page.finish(None));
        };

        // Engines only scan forwards, so this reads ever longer spans of revisions. The first one is always finished.
        before = before.min(self.compacted.into());
        let mut scanned = PageBuilder::<()>::new(1);
        let mut span = 1_i64;
        while before > state.start && !page.is_full() {
            let from = state.start.max(
                Revision::new(before.revision.get() - span)
                    .unwrap_or_default()
                    .into(),
            );
            let mut found = VecDeque::new();
            for record in format::records(archive, from, before)? {
                if span > 1 && scanned.is_full() {
                    return Ok(page.finish(Some(before)));
                }
                let record = record?;
                scanned.examine(size([&record]));
                work::add(work::LOOKUP);
                if range.contains(record.key()) {
                    found.truncate(most - 1);
                    found.push_front(record.id);
                }
            }
            for id in found {
                if page.is_full() {
                    return Ok(page.finish(Some(before)));
                }
                self.add_change(&mut page, self.record(id)?, with_replaced)?;
                before = id;
            }
            before = from;
            span = span.saturating_mul(2);
        }
        Ok(page.finish((before > state.start).then_some(before)))
    }

    /// Returns the `most` newest changes of a range before a position that were not compacted, newest first.
    fn newest_stored(&self, range: &KeyInterval, before: ChangeId, most: usize) -> Vec<ChangeId> {
        if before <= self.compacted.into() {
            return Vec::new();
        }
        let mut newest = BinaryHeap::new();
        for entry in self.view.index().entries_in(range) {
            let ids = entry
                .changes()
                .map(|change| change.id)
                .inspect(|_| work::add(work::KEY));
            for id in ids
                .skip_while(|id| *id >= before)
                .take_while(|id| id.revision >= self.compacted)
            {
                if newest.len() == most {
                    if newest.peek().is_some_and(|Reverse(oldest)| id < *oldest) {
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
