//! Groups the watchers of a member, so that little has to be sent to the member that measures.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use stentor_proto::KeyInterval;
use stentor_proto::peerpb::{WatchedRanges, watched_ranges};

use super::levels::{Levels, covers};
use crate::View;

/// Maximum number of rows that are counted. Rows are never evicted, so the count of each included row is complete.
const MAX_ROWS: usize = 10_000;

/// Counts the watchers within a prefix by the rows of [`usage`](crate::history::usage), with the most watchers first. `watchers`
/// must call its argument with the range of each watcher.
pub fn watched(
    view: &View,
    prefix: &[u8],
    watchers: impl FnOnce(&mut dyn FnMut(&KeyInterval)),
) -> WatchedRanges {
    let levels = Levels::new(view, prefix);
    let mut rows = BTreeMap::<Vec<u8>, u64>::new();
    let mut counts = WatchedRanges::default();

    watchers(&mut |range| {
        if !covers(&levels.range, range) {
            return;
        }
        let Some(row) = levels.row_around(range) else {
            counts.others += 1;
            return;
        };

        if let Some(count) = rows.get_mut(row.name) {
            *count += 1;
        } else if rows.len() < MAX_ROWS {
            rows.insert(row.name.to_vec(), 1);
        } else {
            counts.others += 1;
            counts.truncated = true;
        }
    });

    for (name, watchers) in rows {
        let (key, range_end) = levels.row_of(&name).range().to_wire();
        counts.ranges.push(watched_ranges::Range {
            key,
            range_end,
            watchers,
        });
    }
    counts.ranges.sort_by_key(|range| Reverse(range.watchers));
    counts
}
