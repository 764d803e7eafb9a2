use std::sync::Arc;
use std::{iter, ptr};

use stentor_proto::{KeyInterval, Revision};

use super::heap_bytes;
use super::keys::{PackedKeys, clone_with_room, fit, make_room};
use super::leaf::Leaf;
use super::reached::{Point, reached};

/// Size limits of nodes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shape {
    /// Number of keys in a leaf.
    pub(super) leaf: usize,
    /// Number of children of an inner node.
    pub(super) inner: usize,
    /// Size in bytes of a node's keys, unless it has too few to be split.
    pub(super) bytes: usize,
}

impl Shape {
    /// A compromise: every write copies a path, which favours small nodes, but large leaves have less overhead per key.
    pub(super) const DEFAULT: Shape = Shape {
        leaf: 64,
        inner: 32,
        bytes: 16 << 10,
    };
}

/// Minimum number of children for splitting an inner node because of the size of its keys. With fewer than two children
/// each, another level would not reduce the width.
const MIN_SPLIT: usize = 4;

/// A node of the tree. Immutable once it is shared.
#[derive(Clone, Debug)]
pub(super) enum IndexNode {
    Leaf(Leaf),
    Inner(InnerNode),
}

/// Children in key order.
#[derive(Debug, Default)]
pub(super) struct InnerNode {
    /// A lower bound for the keys of each child, above the keys of the previous child. The first one is unused and
    /// empty.
    pub(super) lows: PackedKeys,
    pub(super) children: Vec<Child>,
}

/// A link to a node with a summary of its content.
#[derive(Clone, Debug)]
pub(super) struct Child {
    pub(super) node: Arc<IndexNode>,
    pub(super) summary: SubtreeSummary,
}

/// Summary of a subtree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SubtreeSummary {
    /// Number of existing keys.
    pub(super) live: u64,
    /// Revision of the newest change.
    pub(super) newest: Revision,
    /// Revision of the oldest change.
    pub(super) oldest: Revision,
}

impl SubtreeSummary {
    pub(super) const EMPTY: SubtreeSummary = SubtreeSummary {
        live: 0,
        newest: Revision::ZERO,
        oldest: Revision::MAX,
    };

    /// Returns whether certainly no key exists at `at`.
    pub(super) fn nothing_at(&self, at: Revision) -> bool {
        (self.live == 0 && self.newest <= at) || self.oldest > at
    }

    pub(super) fn add(self, other: SubtreeSummary) -> SubtreeSummary {
        SubtreeSummary {
            live: self.live + other.live,
            newest: self.newest.max(other.newest),
            oldest: self.oldest.min(other.oldest),
        }
    }
}

/// Sides on which a range may end within a node. The other sides need no search.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clip {
    pub(super) left: bool,
    pub(super) right: bool,
}

impl Clip {
    pub(super) const BOTH: Clip = Clip {
        left: true,
        right: true,
    };
}

/// Where a node has grown.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Growth {
    /// At its end, where more items will probably follow.
    Appended,
    Inserted,
}

impl Growth {
    /// Returns the growth of a node of `len` items, at this position.
    #[inline]
    pub(super) fn at(position: usize, len: usize) -> Growth {
        if position + 1 == len {
            Growth::Appended
        } else {
            Growth::Inserted
        }
    }
}

/// A new node created by splitting, with a separator from the node on its left.
pub(super) type SplitNode = (Vec<u8>, IndexNode);

impl Default for IndexNode {
    /// Creates an empty tree.
    fn default() -> IndexNode {
        IndexNode::Leaf(Leaf::default())
    }
}

impl IndexNode {
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of keys of a leaf, or children of an inner node.
    fn len(&self) -> usize {
        self.keys().len()
    }

    fn keys(&self) -> &PackedKeys {
        match self {
            IndexNode::Leaf(leaf) => &leaf.keys,
            IndexNode::Inner(inner) => &inner.lows,
        }
    }

    pub(super) fn summary(&self) -> SubtreeSummary {
        match self {
            IndexNode::Leaf(leaf) => leaf.summary(),
            IndexNode::Inner(inner) => inner
                .children
                .iter()
                .map(|child| child.summary)
                .fold(SubtreeSummary::EMPTY, SubtreeSummary::add),
        }
    }

    pub(super) fn is_overfull(&self, shape: &Shape) -> bool {
        let (limit, min_len_to_split) = match self {
            IndexNode::Leaf(_) => (shape.leaf, 2),
            IndexNode::Inner(_) => (shape.inner, MIN_SPLIT),
        };
        self.len() > limit || (self.keys().bytes() > shape.bytes && self.len() >= min_len_to_split)
    }

    /// Returns whether this node should be merged with the one on its right. The threshold is well below the maximum
    /// size, so that alternating puts and compactions don't split and merge repeatedly.
    pub(super) fn belongs_with(&self, low: &[u8], right: &IndexNode, shape: &Shape) -> bool {
        let len = self.len() + right.len();
        let bytes = self.keys().bytes() + right.keys().bytes();
        match (self, right) {
            (IndexNode::Leaf(_), IndexNode::Leaf(_)) => {
                len * 4 <= shape.leaf * 3 && bytes * 4 <= shape.bytes * 3
            }
            (IndexNode::Inner(_), IndexNode::Inner(_)) => {
                let bytes = bytes + low.len();
                len * 4 <= shape.inner * 3 && (bytes * 4 <= shape.bytes * 3 || len < MIN_SPLIT)
            }
            _ => false,
        }
    }

    /// Splits this node until no part exceeds the maximum size, and returns the new nodes to its right. After an
    /// append, this node stays full, because further keys will probably be appended too.
    pub(super) fn split(&mut self, shape: &Shape, growth: Growth) -> Vec<SplitNode> {
        if !self.is_overfull(shape) {
            return Vec::new();
        }

        let at = if growth == Growth::Appended {
            self.len() - 1
        } else {
            self.middle(shape)
        };
        let (low, mut right) = match self {
            IndexNode::Leaf(leaf) => {
                reached(Point::LeafSplit);
                let right = leaf.split_off(at);
                let low = separator(leaf.keys.get(leaf.len() - 1), right.keys.get(0));
                (low, IndexNode::Leaf(right))
            }
            IndexNode::Inner(inner) => {
                reached(Point::InnerSplit);
                inner.split_off(at)
            }
        };

        // With long keys, either half may still be too large.
        let mut new_nodes = self.split(shape, Growth::Inserted);
        let further_right = right.split(shape, Growth::Inserted);
        new_nodes.push((low, right));
        new_nodes.extend(further_right);
        new_nodes
    }

    /// Chooses where to split: at half of the items, or at half of the bytes if a few long keys exceed the limit.
    fn middle(&self, shape: &Shape) -> usize {
        let (keys, limit, min_len) = match self {
            IndexNode::Leaf(leaf) => (&leaf.keys, shape.leaf, 1),
            IndexNode::Inner(inner) => (&inner.lows, shape.inner, MIN_SPLIT / 2),
        };
        if keys.len() > limit {
            return keys.len() / 2;
        }

        let half = keys.bytes() / 2;
        let nearest =
            (min_len..=keys.len() - min_len).min_by_key(|&n| keys.bytes_before(n).abs_diff(half));
        nearest.unwrap_or(keys.len() / 2)
    }

    /// Returns the heap memory in bytes, without the subtrees that the tree `other` has too.
    pub(super) fn memory_bytes(&self, other: Option<&IndexNode>) -> usize {
        if other.is_some_and(|other| other.contains(self)) {
            return 0;
        }

        let content = match self {
            IndexNode::Leaf(leaf) => leaf.memory_bytes(),
            IndexNode::Inner(inner) => {
                let children = inner.children.iter();
                let below: usize = children.map(|child| child.node.memory_bytes(other)).sum();
                inner.lows.memory_bytes() + heap_bytes(&inner.children) + below
            }
        };
        size_of::<IndexNode>() + content
    }

    /// Returns whether `wanted` itself, and not only a copy, is a part of this tree.
    fn contains(&self, wanted: &IndexNode) -> bool {
        let key = wanted.first_key().unwrap_or_default();
        let mut path = iter::successors(Some(self), |node| match node {
            IndexNode::Leaf(_) => None,
            IndexNode::Inner(inner) => Some(&*inner.children.get(inner.route(key))?.node),
        });
        path.any(|node| ptr::eq(node, wanted))
    }

    fn first_key(&self) -> Option<&[u8]> {
        match self {
            IndexNode::Leaf(leaf) => (!self.is_empty()).then(|| leaf.keys.get(0)),
            IndexNode::Inner(inner) => inner.children.first()?.node.first_key(),
        }
    }
}

impl InnerNode {
    /// Returns the position of the child that contains `key`, or would contain it.
    pub(super) fn route(&self, key: &[u8]) -> usize {
        self.lows
            .partition_point(|low| low <= key)
            .saturating_sub(1)
    }

    /// Returns the positions of the children that may contain keys of `range`, which must not be empty.
    pub(super) fn span(&self, range: &KeyInterval, clip: Clip) -> (usize, usize) {
        let from = if clip.left {
            self.route(range.start())
        } else {
            0
        };
        let to = if clip.right {
            self.lows.partition_point(|low| !range.ends_before(low))
        } else {
            self.lows.len()
        };
        (from, to.max(from))
    }

    pub(super) fn push(&mut self, low: &[u8], node: IndexNode) {
        self.insert(self.children.len(), low, node);
    }

    pub(super) fn insert(&mut self, i: usize, low: &[u8], node: IndexNode) {
        self.lows.insert(i, low);
        make_room(&mut self.children, 1);
        let summary = node.summary();
        let node = Arc::new(node);
        self.children.insert(i, Child { node, summary });
    }

    /// Returns whether another child should go into a new node, given a target of `max_children` children.
    pub(super) fn is_full_for(&self, low: &[u8], max_children: usize, shape: &Shape) -> bool {
        let len = self.children.len();
        len >= max_children || (len + 1 >= MIN_SPLIT && self.lows.bytes() + low.len() > shape.bytes)
    }

    fn remove(&mut self, i: usize) {
        self.lows.remove(i);
        self.children.remove(i);
        if i == 0 && self.lows.len() > 0 {
            self.lows.clear_first();
        }
    }

    fn split_off(&mut self, at: usize) -> SplitNode {
        let mut lows = self.lows.split_off(at);
        let children = self.children.split_off(at);
        fit(&mut self.children);

        let low = lows.get(0).to_vec();
        lows.clear_first();
        (low, IndexNode::Inner(InnerNode { lows, children }))
    }

    /// Restores the invariants between siblings after the children from `first` to `last` have changed: no child is
    /// empty, and no two neighbours should be merged.
    pub(super) fn settle(&mut self, first: usize, last: usize, shape: &Shape) {
        // Go from right to left, so that removing a child doesn't shift the children that are still to be visited.
        let mut i = last;
        loop {
            if let Some(child) = self.children.get(i)
                && child.node.is_empty()
            {
                reached(Point::NodeVanished);
                self.remove(i);
            } else {
                self.merge_with_next(i, shape);
            }

            // The child before `first` has a new neighbour too.
            if i == 0 || i < first {
                return;
            }
            i -= 1;
        }
    }

    /// Merges child `i` with its right neighbour, if they are small enough together.
    fn merge_with_next(&mut self, i: usize, shape: &Shape) {
        let Some([left, right]) = self.children.get(i..i + 2) else {
            return;
        };
        let low = self.lows.get(i + 1);
        if !left.node.belongs_with(low, &right.node, shape) {
            return;
        }

        let low = low.to_vec();
        let right = self.children.remove(i + 1);
        self.lows.remove(i + 1);

        let left = &mut self.children[i];
        left.summary = left.summary.add(right.summary);
        match (
            Arc::make_mut(&mut left.node),
            Arc::unwrap_or_clone(right.node),
        ) {
            (IndexNode::Leaf(left), IndexNode::Leaf(right)) => {
                reached(Point::LeafMerge);
                left.append(right);
            }
            (IndexNode::Inner(left), IndexNode::Inner(right)) => {
                reached(Point::InnerMerge);
                left.append(&low, right, shape);
            }
            _ => unreachable!("`belongs_with` ensures that siblings are of the same kind"),
        }
    }

    fn append(&mut self, low: &[u8], right: InnerNode, shape: &Shape) {
        let seam = self.children.len();
        for (i, child) in right.children.into_iter().enumerate() {
            self.lows.push(if i == 0 { low } else { right.lows.get(i) });
            make_room(&mut self.children, 1);
            self.children.push(child);
        }

        // The two children at the seam have become siblings.
        if let Some(before) = seam.checked_sub(1) {
            self.merge_with_next(before, shape);
        }
    }
}

impl Clone for InnerNode {
    fn clone(&self) -> InnerNode {
        InnerNode {
            lows: self.lows.clone(),
            children: clone_with_room(&self.children),
        }
    }
}

/// Returns the shortest key above `left` and not above `right`.
pub(super) fn separator(left: &[u8], right: &[u8]) -> Vec<u8> {
    let common = left.iter().zip(right).take_while(|(a, b)| a == b).count();
    right[..right.len().min(common + 1)].to_vec()
}
