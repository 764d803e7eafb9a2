//! Modifies the tree. Each function copies shared nodes on the path to a key, and changes the others in place.

use std::iter::Peekable;
use std::sync::Arc;

use super::entry::{Compaction, Edit};
use super::node::{Growth, IndexNode, InnerNode, Shape, SplitNode, SubtreeSummary};
use super::{Generation, KeyChange};
use crate::ChangeId;

/// Effect of a change.
pub(super) struct EditEffect {
    /// The key's previous change, with its generation if the key existed.
    pub(super) before: Option<(KeyChange, Option<Generation>)>,
    /// `None` if the change is a tombstone.
    pub(super) after: Option<Generation>,
}

impl EditEffect {
    pub(super) fn was_live(&self) -> bool {
        self.before
            .is_some_and(|(_, generation)| generation.is_some())
    }

    pub(super) fn is_live(&self) -> bool {
        self.after.is_some()
    }
}

impl SubtreeSummary {
    /// Updates the summary of a node for a change below it.
    pub(super) fn note(&mut self, changed: &EditEffect, at: ChangeId) {
        self.live = self.live + u64::from(changed.is_live()) - u64::from(changed.was_live());
        self.newest = self.newest.max(at.revision);
        self.oldest = self.oldest.min(at.revision);
    }
}

/// Adds a change to a key.
pub(super) fn change(
    root: &mut Arc<IndexNode>,
    key: &[u8],
    at: ChangeId,
    edit: Edit,
    shape: &Shape,
) -> EditEffect {
    let below = change_below(root, key, at, edit, shape);

    // If the root was split, the tree grows by one level.
    if !below.new_siblings.is_empty() {
        let mut new_root = InnerNode::default();
        new_root.push(&[], Arc::unwrap_or_clone(std::mem::take(root)));
        new_root.insert_split_nodes(0, below.new_siblings, shape);
        *root = Arc::new(IndexNode::Inner(new_root));
    }
    if below.reshaped {
        collapse_root(root);
    }
    below.changed
}

/// Effect of a change on a subtree.
struct SubtreeEffect {
    changed: EditEffect,
    /// New nodes to the right, created by splitting.
    new_siblings: Vec<SplitNode>,
    /// True if nodes were split or merged, so the size may have changed.
    reshaped: bool,
}

/// Adds a change to a key in a subtree. Splits the nodes that become too large.
fn change_below(
    link: &mut Arc<IndexNode>,
    key: &[u8],
    at: ChangeId,
    edit: Edit,
    shape: &Shape,
) -> SubtreeEffect {
    let node = Arc::make_mut(link);
    let (changed, growth, reshaped) = match node {
        IndexNode::Leaf(leaf) => {
            let (changed, growth) = leaf.change(key, at, edit);
            (changed, growth, false)
        }
        IndexNode::Inner(inner) => {
            let i = inner.route(key);
            let below = change_below(&mut inner.children[i].node, key, at, edit, shape);
            if !below.reshaped {
                inner.children[i].summary.note(&below.changed, at);
                return below;
            }

            let growth = Growth::at(i, inner.children.len());
            inner.insert_split_nodes(i, below.new_siblings, shape);
            (below.changed, growth, true)
        }
    };

    let new_siblings = node.split(shape, growth);
    let reshaped = reshaped || !new_siblings.is_empty();
    SubtreeEffect {
        changed,
        new_siblings,
        reshaped,
    }
}

/// Keys in ascending order.
type SortedKeys<'a, 'k> = Peekable<Box<dyn Iterator<Item = &'k [u8]> + 'a>>;

/// Consumes the `keys` below `end`, and adds their tombstones to a subtree, with consecutive ids from `next_id` on.
/// Returns false at the first key that doesn't exist.
pub(super) fn delete_sorted(
    link: &mut Arc<IndexNode>,
    end: Option<&[u8]>,
    keys: &mut SortedKeys<'_, '_>,
    next_id: &mut ChangeId,
) -> bool {
    let node = Arc::make_mut(link);
    while let Some(&key) = keys.peek() {
        if end.is_some_and(|end| key >= end) {
            break;
        }

        let existed = match node {
            IndexNode::Leaf(leaf) => {
                keys.next();
                let at = std::mem::replace(next_id, next_id.next());
                let (changed, _) = leaf.change(key, at, Edit::Set(None));
                changed.was_live()
            }
            IndexNode::Inner(inner) => {
                let i = inner.route(key);
                let end = if i + 1 < inner.lows.len() {
                    Some(inner.lows.get(i + 1))
                } else {
                    end
                };

                let child = &mut inner.children[i];
                let existed = delete_sorted(&mut child.node, end, keys, next_id);
                child.summary = child.node.summary();
                existed
            }
        };
        if !existed {
            return false;
        }
    }
    true
}

/// Replaces a root that has only one child by that child.
fn collapse_root(root: &mut Arc<IndexNode>) {
    while let IndexNode::Inner(inner) = &**root {
        match &inner.children[..] {
            [] => *root = Arc::default(),
            [only] => *root = Arc::clone(&only.node),
            _ => return,
        }
    }
}

impl InnerNode {
    /// Inserts the new nodes created by splitting child `i`.
    fn insert_split_nodes(&mut self, i: usize, new_siblings: Vec<SplitNode>, shape: &Shape) {
        let last = i + new_siblings.len();
        for (n, (low, node)) in new_siblings.into_iter().enumerate() {
            self.insert(i + 1 + n, &low, node);
        }

        let child = &mut self.children[i];
        child.summary = child.node.summary();
        self.settle(i, last, shape);
    }
}

/// Applies the result of [`super::entry::KeyHistory::compaction`] to a key.
pub(super) fn compact(
    root: &mut Arc<IndexNode>,
    key: &[u8],
    compaction: Compaction,
    shape: &Shape,
) {
    compact_below(root, key, compaction, shape);
    collapse_root(root);
}

fn compact_below(link: &mut Arc<IndexNode>, key: &[u8], compaction: Compaction, shape: &Shape) {
    match Arc::make_mut(link) {
        IndexNode::Leaf(leaf) => {
            let Ok(i) = leaf.keys.search(key) else {
                unreachable!("a key to compact is missing")
            };
            match compaction {
                Compaction::Nothing => {}
                Compaction::Trim(bound) => leaf.trim(i, bound),
                Compaction::Remove => leaf.remove(i),
            }
        }
        IndexNode::Inner(inner) => {
            let i = inner.route(key);
            let child = &mut inner.children[i];
            compact_below(&mut child.node, key, compaction, shape);
            child.summary = child.node.summary();
            if compaction == Compaction::Remove {
                inner.settle(i, i, shape);
            }
        }
    }
}
