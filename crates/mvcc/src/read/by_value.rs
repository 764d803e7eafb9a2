//! Sorts pairs by values that don't fit into memory together.
//!
//! Each round reads the values once, and keeps only how each differs from one of them, the *pivot*: where it departs from
//! the pivot, and the next few bytes. Values that are still tied get another round. However long their common parts are,
//! a few rounds are enough, as in a quicksort.

use std::cmp::Ordering;

use super::range::{VALUE_BYTES, visit_pairs};
use super::source::ReadSource as _;
use super::state::PublishedState;
use crate::{ChangeId, Error};

/// Sorts `changes` by their values, as far as needed to put the first `wanted` in order. Ties keep their order.
pub(super) fn sort(
    state: &PublishedState,
    changes: &mut [ChangeId],
    wanted: usize,
    is_descending: bool,
) -> Result<(), Error> {
    let mut ties = Vec::from_iter((changes.len() > 1).then_some(0..changes.len()));
    while let Some(tie) = ties.pop() {
        let tied = &mut changes[tie.clone()];
        let width = (VALUE_BYTES / tied.len()).max(size_of::<ChangeId>());
        let pivot = state.pair_of(&state.record(tied[tied.len() / 2])?)?.value;

        let mut differences = Vec::with_capacity(tied.len());
        visit_pairs(state, tied, |change, pair| {
            differences.push((Difference::of(&pair.value, &pivot, width), change));
        })?;
        differences.sort_by(|(a, _), (b, _)| if is_descending { b.cmp(a) } else { a.cmp(b) });
        for (slot, (_, change)) in tied.iter_mut().zip(&differences) {
            *slot = *change;
        }

        // Equal differences that are shorter than `width` belong to equal values, which need no further round.
        let mut start = tie.start;
        for equal in differences.chunk_by(|(a, _), (b, _)| a == b && a.next_bytes.len() == width) {
            if equal.len() > 1 && start < wanted {
                ties.push(start..start + equal.len());
            }
            start += equal.len();
        }
    }
    Ok(())
}

/// How a value differs from the pivot. Differences that aren't equal are ordered like their values.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Difference {
    side: Ordering,
    /// The length of the common prefix. It is negative above the pivot, where an earlier departure makes a value greater.
    departure: isize,
    next_bytes: Box<[u8]>,
}

impl Difference {
    /// Keeps up to `width` bytes of the value.
    fn of(value: &[u8], pivot: &[u8], width: usize) -> Difference {
        let common = common_prefix_len(value, pivot);
        let rest = &value[common..];
        let side = rest.first().cmp(&pivot.get(common));

        Difference {
            side,
            departure: common.cast_signed() * if side.is_gt() { -1 } else { 1 },
            next_bytes: rest[..rest.len().min(width)].into(),
        }
    }
}

fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    // Comparing whole blocks is many times faster than comparing bytes.
    const BLOCK: usize = 32;
    let blocks = std::iter::zip(a.as_chunks::<BLOCK>().0, b.as_chunks::<BLOCK>().0);
    let start = BLOCK * blocks.take_while(|(a, b)| a == b).count();

    let bytes = a[start..].iter().zip(&b[start..]);
    start + bytes.take_while(|(a, b)| a == b).count()
}
