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

/// A key of the tree, and the result of [`super::entry::KeyHistory::compaction`] for it.
type KeyCompaction<'a> = (&'a [u8], Compaction);

/// Applies compactions to distinct keys.
pub(super) fn compact(root: &mut Arc<IndexNode>, mut edits: &[KeyCompaction<'_>], shape: &Shape) {
    while !edits.is_empty() {
        let applied = compact_first_leaf(root, edits, shape);
        assert!(applied > 0, "a key to compact is missing");
        collapse_root(root);
        edits = &edits[applied..];
    }
}

/// Applies the first of `edits`, and the following ones as long as their keys are in the same leaf. Returns their number.
fn compact_first_leaf(
    link: &mut Arc<IndexNode>,
    edits: &[KeyCompaction<'_>],
    shape: &Shape,
) -> usize {
    match Arc::make_mut(link) {
        IndexNode::Leaf(leaf) => {
            let mut applied = 0;
            while let Some(&(key, compaction)) = edits.get(applied)
                && let Ok(i) = leaf.keys.search(key)
            {
                match compaction {
                    Compaction::Nothing => {}
                    Compaction::Trim(bound) => leaf.trim(i, bound),
                    Compaction::Remove => leaf.remove(i),
                }
                applied += 1;
            }
            applied
        }
        IndexNode::Inner(inner) => {
            let (first_key, _) = edits[0];
            let i = inner.route(first_key);
            let child = &mut inner.children[i];
            let applied = compact_first_leaf(&mut child.node, edits, shape);
            child.summary = child.node.summary();

            let has_shrunk = edits[..applied]
                .iter()
                .any(|(_, compaction)| *compaction == Compaction::Remove);
            if has_shrunk {
                inner.settle(i, i, shape);
            }
            applied
        }
    }
}
