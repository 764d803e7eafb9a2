use stentor_proto::{KeyInterval, Revision};

use super::entry::KeyHistory;
use super::leaf::Leaf;
use super::node::{Child, Clip, IndexNode, InnerNode, SubtreeSummary};
use super::reached::{Point, reached};
use crate::work;

/// Iterates over the keys of a range in one direction, skipping subtrees without results.
pub(super) struct Walk<'a> {
    range: KeyInterval,
    skip: Skip,
    direction: Direction,
    /// Inner nodes on the path from the root, with their remaining children.
    stack: Vec<Frame<'a>>,
    leaf: &'a Leaf,
    /// Remaining positions in `leaf`.
    from: usize,
    to: usize,
}

/// The order of keys.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Direction {
    Ascending,
    Descending,
}

/// The subtrees that a walk leaves out.
#[derive(Clone, Copy)]
pub(super) enum Skip {
    Nothing,
    /// Subtrees whose changes are all below the first revision, or in which no key exists at the second.
    Outside(Revision, Revision),
    /// Like `Outside`, for subtrees in which no key exists at any point of the second revision.
    OutsideAllOf(Revision, Revision),
    /// Subtrees whose changes are all below this revision.
    OlderThan(Revision),
}

impl Skip {
    #[inline]
    fn applies_to(self, subtree: &SubtreeSummary) -> bool {
        match self {
            Skip::Nothing => false,
            Skip::Outside(since, at) => subtree.newest < since || subtree.nothing_at(at),
            Skip::OutsideAllOf(since, at) => {
                let is_dead = subtree.live == 0 && subtree.newest < at;
                subtree.newest < since || is_dead || subtree.oldest > at
            }
            Skip::OlderThan(from) => subtree.newest < from,
        }
    }
}

/// An inner node with its remaining children.
struct Frame<'a> {
    inner: &'a InnerNode,
    from: usize,
    to: usize,
    clip: Clip,
}

impl<'a> Walk<'a> {
    pub(super) fn new(
        root: &'a IndexNode,
        range: &KeyInterval,
        skip: Skip,
        direction: Direction,
    ) -> Walk<'a> {
        let mut walk = Walk {
            range: range.clone(),
            skip,
            direction,
            stack: Vec::new(),
            leaf: Leaf::EMPTY,
            from: 0,
            to: 0,
        };
        if !range.is_empty() {
            walk.enter(root, Clip::BOTH);
        }
        walk
    }

    fn enter(&mut self, node: &'a IndexNode, clip: Clip) {
        reached(Point::NodeEntered);
        match node {
            IndexNode::Leaf(leaf) => {
                self.leaf = leaf;
                (self.from, self.to) = leaf.span(&self.range, clip);
                work::add((self.to - self.from) as u64 * work::KEY);
            }
            IndexNode::Inner(inner) => {
                let (from, to) = inner.span(&self.range, clip);
                self.stack.push(Frame {
                    inner,
                    from,
                    to,
                    clip,
                });
            }
        }
    }

    /// Returns the next leaf with the remaining positions of the range in it.
    pub(super) fn next_leaf(&mut self) -> Option<(&'a Leaf, usize, usize)> {
        while self.from == self.to {
            self.advance()?;
        }

        let from = self.from;
        let to = self.to;
        self.from = self.to;
        Some((self.leaf, from, to))
    }

    /// Moves to the next leaf, if there is one.
    fn advance(&mut self) -> Option<()> {
        while let Some(frame) = self.stack.last_mut() {
            let Some((child, clip)) = frame.next(self.direction) else {
                self.stack.pop();
                continue;
            };
            if self.skip.applies_to(&child.summary) {
                reached(Point::SubtreeSkipped);
                continue;
            }

            self.enter(&child.node, clip);
            if matches!(*child.node, IndexNode::Leaf(_)) {
                return Some(());
            }
        }
        None
    }
}

impl<'a> Frame<'a> {
    /// Returns the next child, and the sides on which the range may end in it.
    fn next(&mut self, direction: Direction) -> Option<(&'a Child, Clip)> {
        if self.from == self.to {
            return None;
        }

        // Only the outermost children can extend beyond the range: the first child on the side where the walk starts,
        // and the last child on the opposite side.
        let is_last = self.from + 1 == self.to;
        let mut clip = self.clip;
        let position = match direction {
            Direction::Ascending => {
                clip.right &= is_last;
                self.clip.left = false;
                self.from += 1;
                self.from - 1
            }
            Direction::Descending => {
                clip.left &= is_last;
                self.clip.right = false;
                self.to -= 1;
                self.to
            }
        };
        Some((self.inner.children.get(position)?, clip))
    }
}

impl<'a> Iterator for Walk<'a> {
    type Item = (&'a [u8], KeyHistory<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        while self.from == self.to {
            self.advance()?;
        }

        let i = if self.direction == Direction::Descending {
            self.to -= 1;
            self.to
        } else {
            self.from += 1;
            self.from - 1
        };
        Some((self.leaf.keys.get(i), self.leaf.entry(i)))
    }
}
