//! Modifies the tree. Each function copies shared nodes on the path to a key, and changes the others in place.

use std::iter::Peekable;
use std::sync::Arc;

use super::entry::{Compaction, Edit};
use super::node::{Growth, Inner, Node, Part, Shape, Summary};
use super::{Generation, KeyChange};
use crate::ChangeId;

/// Effect of a change.
pub(super) struct Changed {
    /// The key's previous change, with its generation if the key existed.
    pub(super) before: Option<(KeyChange, Option<Generation>)>,
    /// `None` if the change is a tombstone.
    pub(super) after: Option<Generation>,
}

impl Changed {
    pub(super) fn was_live(&self) -> bool {
        self.before
            .is_some_and(|(_, generation)| generation.is_some())
    }

    pub(super) fn is_live(&self) -> bool {
        self.after.is_some()
    }
}

impl Summary {
    /// Updates the summary of a node for a change below it.
    pub(super) fn note(&mut self, changed: &Changed, at: ChangeId) {
        self.live = self.live + u64::from(changed.is_live()) - u64::from(changed.was_live());
        self.newest = self.newest.max(at.revision);
        self.oldest = self.oldest.min(at.revision);
    }
}

/// Adds a change to a key.
pub(super) fn change(
    root: &mut Arc<Node>,
    key: &[u8],
    at: ChangeId,
    edit: Edit,
    shape: &Shape,
) -> Changed {
    let below = change_below(root, key, at, edit, shape);
    if !below.parts.is_empty() {
        let mut top = Inner::default();
        top.push(&[], Arc::unwrap_or_clone(std::mem::take(root)));
        top.take_split(0, below.parts, shape);
        *root = Arc::new(Node::Inner(top));
    }
    if below.reshaped {
        collapse_root(root);
    }
    below.changed
}

/// Effect of a change on a subtree.
struct Below {
    changed: Changed,
    /// New nodes to the right, created by splitting.
    parts: Vec<Part>,
    /// True if nodes were split or merged, so the size may have changed.
    reshaped: bool,
}

fn change_below(
    link: &mut Arc<Node>,
    key: &[u8],
    at: ChangeId,
    edit: Edit,
    shape: &Shape,
) -> Below {
    let node = Arc::make_mut(link);
    let (changed, appended, reshaped) = match node {
        Node::Leaf(leaf) => {
            let (changed, appended) = leaf.change(key, at, edit);
            (changed, appended, false)
        }
        Node::Inner(inner) => {
            let i = inner.route(key);
            let Below {
                changed,
                parts,
                reshaped,
            } = change_below(&mut inner.children[i].node, key, at, edit, shape);
            if !reshaped {
                inner.children[i].summary.note(&changed, at);
                return Below {
                    changed,
                    parts,
                    reshaped,
                };
            }
            let appended = i + 1 == inner.children.len();
            inner.take_split(i, parts, shape);
            (changed, appended, true)
        }
    };
    let parts = node.split(
        shape,
        if appended {
            Growth::Appended
        } else {
            Growth::Inserted
        },
    );
    let reshaped = reshaped || !parts.is_empty();
    Below {
        changed,
        parts,
        reshaped,
    }
}

/// Keys in ascending order.
type SortedKeys<'a, 'k> = Peekable<Box<dyn Iterator<Item = &'k [u8]> + 'a>>;

/// Takes the keys below `end` and adds their tombstones to a subtree, with ids from `next` on. Returns false at the
/// first key that doesn't exist.
pub(super) fn delete_sorted(
    link: &mut Arc<Node>,
    end: Option<&[u8]>,
    keys: &mut SortedKeys<'_, '_>,
    next: &mut ChangeId,
) -> bool {
    let node = Arc::make_mut(link);
    while let Some(key) = keys
        .peek()
        .copied()
        .filter(|key| end.is_none_or(|end| *key < end))
    {
        let existed = match node {
            Node::Leaf(leaf) => {
                keys.next();
                let at = std::mem::replace(next, next.next());
                leaf.change(key, at, Edit::Set(None)).0.was_live()
            }
            Node::Inner(inner) => {
                let i = inner.route(key);
                let end = if i + 1 < inner.lows.len() {
                    Some(inner.lows.get(i + 1))
                } else {
                    end
                };
                let child = &mut inner.children[i];
                let existed = delete_sorted(&mut child.node, end, keys, next);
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
fn collapse_root(root: &mut Arc<Node>) {
    while let Node::Inner(inner) = &**root {
        match &inner.children[..] {
            [] => *root = Arc::default(),
            [only] => *root = Arc::clone(&only.node),
            _ => return,
        }
    }
}

impl Inner {
    /// Inserts the new nodes created by splitting child `i`.
    fn take_split(&mut self, i: usize, parts: Vec<Part>, shape: &Shape) {
        let last = i + parts.len();
        for (n, (low, node)) in parts.into_iter().enumerate() {
            self.insert(i + 1 + n, &low, node);
        }
        let child = &mut self.children[i];
        child.summary = child.node.summary();
        self.settle(i, last, shape);
    }
}

/// Applies the result of [`super::entry::Entry::compaction`] to a key.
pub(super) fn compact(root: &mut Arc<Node>, key: &[u8], what: Compaction, shape: &Shape) {
    compact_below(root, key, what, shape);
    collapse_root(root);
}

fn compact_below(link: &mut Arc<Node>, key: &[u8], what: Compaction, shape: &Shape) {
    match Arc::make_mut(link) {
        Node::Leaf(leaf) => {
            let Ok(i) = leaf.keys.search(key) else {
                unreachable!("a key to compact is missing")
            };
            match what {
                Compaction::Nothing => {}
                Compaction::Trim(bound) => leaf.trim(i, bound),
                Compaction::Remove => leaf.remove(i),
            }
        }
        Node::Inner(inner) => {
            let i = inner.route(key);
            let child = &mut inner.children[i];
            compact_below(&mut child.node, key, what, shape);
            child.summary = child.node.summary();
            if what == Compaction::Remove {
                inner.settle(i, i, shape);
            }
        }
    }
}
