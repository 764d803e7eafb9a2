use stentor_proto::{KeyInterval, Revision};

use super::node::{Clip, IndexNode, SubtreeSummary};
use super::reached::{Point, reached};
use crate::work;

/// Counts the keys of `range` that exist at `at`. Skips nodes without later changes, so at the newest revision only
/// both ends of the range are visited.
pub(super) fn count(
    node: &IndexNode,
    summary: SubtreeSummary,
    range: &KeyInterval,
    at: Revision,
) -> u64 {
    if range.is_empty() {
        0
    } else {
        count_below(node, summary, range, at, Clip::BOTH)
    }
}

/// Implements [`count`] for a subtree. `clip` tells on which sides the subtree may extend beyond the range.
fn count_below(
    node: &IndexNode,
    summary: SubtreeSummary,
    range: &KeyInterval,
    at: Revision,
    clip: Clip,
) -> u64 {
    if summary.nothing_at(at) {
        reached(Point::SubtreeSkipped);
        return 0;
    }
    if !clip.left && !clip.right && summary.newest <= at {
        return summary.live;
    }

    reached(Point::NodeEntered);
    match node {
        IndexNode::Leaf(leaf) => {
            let (from, to) = leaf.span(range, clip);
            work::add((to - from) as u64 * work::KEY);
            (from..to)
                .filter(|&i| leaf.entry(i).find(at).is_some())
                .count() as u64
        }
        IndexNode::Inner(inner) => {
            let (from, to) = inner.span(range, clip);
            let mut keys = 0;
            for (i, child) in inner.children[from..to].iter().enumerate() {
                let clip = Clip {
                    left: clip.left && i == 0,
                    right: clip.right && from + i + 1 == to,
                };
                keys += count_below(&child.node, child.summary, range, at, clip);
            }
            keys
        }
    }
}
