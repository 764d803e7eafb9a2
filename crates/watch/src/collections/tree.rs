//! An interval tree: finds all intervals that contain a key.
//!
//! It is a treap: a search tree by interval, and a heap by random priority. Each node knows the highest end in its
//! subtree. The tree stores only *items*, which are numbers that its owner maps to intervals through [`Spans`].

use std::cmp::Ordering;

use super::span::Span;
use crate::integrity::{Integrity, InternalError};

/// A set of items with distinct intervals.
#[derive(Default)]
pub(crate) struct IntervalTree {
    root: TreapLink,
}

type TreapLink = Option<Box<TreapNode>>;

struct TreapNode {
    item: u32,
    /// Random, so that clients can't make the tree deep by their choice of intervals.
    priority: u32,
    /// The item with the highest end in this subtree.
    highest: u32,
    left: TreapLink,
    right: TreapLink,
}

/// The owner of a tree, which maps its items to their intervals.
pub(crate) trait Spans {
    /// Returns the interval of an item. An error means a violated invariant, which was reported to
    /// [`Spans::integrity`].
    fn span(&self, item: u32) -> Result<&Span, InternalError>;

    /// Remembers violations, after which the tree must not be used any more.
    fn integrity(&self) -> &Integrity;
}

fn compare_intervals(a: &Span, b: &Span) -> Ordering {
    a.start().cmp(b.start()).then_with(|| compare_ends(a, b))
}

fn compare_ends(a: &Span, b: &Span) -> Ordering {
    match (a.end(), b.end()) {
        (Some(a), Some(b)) => a.cmp(b),
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Greater,
        (Some(_), None) => Ordering::Less,
    }
}

impl IntervalTree {
    /// Returns the item whose interval equals `span`.
    pub(crate) fn find(
        &self,
        span: &Span,
        spans: &impl Spans,
    ) -> Result<Option<u32>, InternalError> {
        let mut subtree = &self.root;
        while let Some(node) = subtree {
            subtree = match compare_intervals(span, spans.span(node.item)?) {
                Ordering::Less => &node.left,
                Ordering::Greater => &node.right,
                Ordering::Equal => return Ok(Some(node.item)),
            };
        }
        Ok(None)
    }

    /// Adds an item. Its interval must not be in the tree yet.
    pub(crate) fn insert(
        &mut self,
        item: u32,
        priority: u32,
        spans: &impl Spans,
    ) -> Result<(), InternalError> {
        let new = Box::new(TreapNode {
            item,
            priority,
            highest: item,
            left: None,
            right: None,
        });
        self.root = Some(insert_below(self.root.take(), new, spans)?);
        Ok(())
    }

    /// Removes an item.
    pub(crate) fn remove(&mut self, item: u32, spans: &impl Spans) -> Result<(), InternalError> {
        self.root = remove_below(self.root.take(), spans.span(item)?, spans)?;
        Ok(())
    }

    /// Replaces an item with another that has the same interval. `spans` must know both.
    pub(crate) fn replace(
        &mut self,
        item: u32,
        replacement: u32,
        spans: &impl Spans,
    ) -> Result<(), InternalError> {
        replace_below(&mut self.root, spans.span(item)?, replacement, spans)
    }

    /// Calls `found` with each item whose interval contains `key` (a stabbing query).
    pub(crate) fn stab(
        &self,
        key: &[u8],
        spans: &impl Spans,
        found: &mut impl FnMut(u32),
    ) -> Result<(), InternalError> {
        stab_below(&self.root, key, spans, found)
    }
}

impl TreapNode {
    /// Recomputes `highest` after the subtree has changed.
    fn update_highest(&mut self, spans: &impl Spans) -> Result<(), InternalError> {
        self.highest = self.item;
        for child in [&self.left, &self.right].into_iter().flatten() {
            let child_highest = spans.span(child.highest)?;
            let highest_so_far = spans.span(self.highest)?;
            if compare_ends(child_highest, highest_so_far) == Ordering::Greater {
                self.highest = child.highest;
            }
        }
        Ok(())
    }
}

/// Inserts a node into a subtree, and returns the new root of the subtree.
fn insert_below(
    subtree: TreapLink,
    new: Box<TreapNode>,
    spans: &impl Spans,
) -> Result<Box<TreapNode>, InternalError> {
    let Some(mut node) = subtree else {
        return Ok(new);
    };

    let is_left =
        compare_intervals(spans.span(new.item)?, spans.span(node.item)?) == Ordering::Less;
    let child_link = if is_left {
        &mut node.left
    } else {
        &mut node.right
    };
    let mut child = insert_below(child_link.take(), new, spans)?;

    if child.priority <= node.priority {
        *child_link = Some(child);
        node.update_highest(spans)?;
        return Ok(node);
    }

    // Rotate: a child with a higher priority becomes the parent.
    let inner_grandchild = if is_left {
        &mut child.right
    } else {
        &mut child.left
    };
    *child_link = inner_grandchild.take();
    node.update_highest(spans)?;
    *inner_grandchild = Some(node);
    child.update_highest(spans)?;
    Ok(child)
}

/// Removes the node of `span` from a subtree, and returns the new root of the subtree.
fn remove_below(
    subtree: TreapLink,
    span: &Span,
    spans: &impl Spans,
) -> Result<TreapLink, InternalError> {
    let Some(mut node) = subtree else {
        return Err(report_missing_interval(spans));
    };

    match compare_intervals(span, spans.span(node.item)?) {
        Ordering::Equal => return join(node.left, node.right, spans),
        Ordering::Less => node.left = remove_below(node.left.take(), span, spans)?,
        Ordering::Greater => node.right = remove_below(node.right.take(), span, spans)?,
    }

    node.update_highest(spans)?;
    Ok(Some(node))
}

/// Merges two trees. Every interval of the first tree must sort before every interval of the second.
fn join(left: TreapLink, right: TreapLink, spans: &impl Spans) -> Result<TreapLink, InternalError> {
    let (mut left, mut right) = match (left, right) {
        (Some(left), Some(right)) => (left, right),
        (left, right) => return Ok(left.or(right)),
    };

    let parent = if left.priority > right.priority {
        left.right = join(left.right.take(), Some(right), spans)?;
        left.update_highest(spans)?;
        left
    } else {
        right.left = join(Some(left), right.left.take(), spans)?;
        right.update_highest(spans)?;
        right
    };
    Ok(Some(parent))
}

fn replace_below(
    subtree: &mut TreapLink,
    span: &Span,
    replacement: u32,
    spans: &impl Spans,
) -> Result<(), InternalError> {
    let Some(node) = subtree else {
        return Err(report_missing_interval(spans));
    };

    match compare_intervals(span, spans.span(node.item)?) {
        Ordering::Equal => node.item = replacement,
        Ordering::Less => replace_below(&mut node.left, span, replacement, spans)?,
        Ordering::Greater => replace_below(&mut node.right, span, replacement, spans)?,
    }

    node.update_highest(spans)
}

fn stab_below(
    subtree: &TreapLink,
    key: &[u8],
    spans: &impl Spans,
    found: &mut impl FnMut(u32),
) -> Result<(), InternalError> {
    let Some(node) = subtree else { return Ok(()) };

    let highest_end = spans.span(node.highest)?.end();
    if highest_end.is_some_and(|end| end <= key) {
        return Ok(());
    }

    stab_below(&node.left, key, spans, found)?;

    // If this interval starts after the key, so do all intervals to its right.
    let interval = spans.span(node.item)?;
    if key < interval.start() {
        return Ok(());
    }
    if interval.end().is_none_or(|end| key < end) {
        found(node.item);
    }

    stab_below(&node.right, key, spans, found)
}

#[cold]
fn report_missing_interval(spans: &impl Spans) -> InternalError {
    spans
        .integrity()
        .violated(format_args!("an interval is missing from its tree"))
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, RandomState};

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};
    use stentor_proto::KeyInterval;

    use super::*;
    use crate::tests::random_key;

    impl IntervalTree {
        pub(crate) fn is_empty(&self) -> bool {
            self.root.is_none()
        }
    }

    #[derive(Default)]
    struct All(Vec<Span>, Integrity);

    impl Spans for All {
        fn span(&self, item: u32) -> Result<&Span, InternalError> {
            Ok(&self.0[item as usize])
        }

        fn integrity(&self) -> &Integrity {
            &self.1
        }
    }

    fn depth(at: &TreapLink) -> usize {
        at.as_ref()
            .map_or(0, |node| 1 + depth(&node.left).max(depth(&node.right)))
    }

    /// Returns whether no node has a priority above `limit`, or above that of its parent. That keeps the tree shallow.
    fn is_heap(at: &TreapLink, limit: u32) -> bool {
        at.as_ref().is_none_or(|node| {
            node.priority <= limit
                && is_heap(&node.left, node.priority)
                && is_heap(&node.right, node.priority)
        })
    }

    fn interval(start: Vec<u8>, end: Option<Vec<u8>>) -> Span {
        let range = match end {
            Some(end) => KeyInterval::interval(start, end),
            None => KeyInterval::from_key(start),
        };
        Span::of(&range).into_interval()
    }

    fn text(random: &mut SmallRng) -> Vec<u8> {
        random_key(random, 1..4, b'a'..b'e')
    }

    fn random_interval(random: &mut SmallRng) -> Span {
        let start = text(random);
        let end = random.random_bool(0.8).then(|| text(random));
        let end = end.filter(|end| *end > start);
        interval(start, end)
    }

    #[test]
    fn interval_tree_agrees_with_a_linear_scan() {
        let random = &mut SmallRng::seed_from_u64(7);
        let mut tree = IntervalTree::default();
        let mut all = All::default();
        let mut there = Vec::new();
        let mut found_any = 0;
        let mut replaced = 0;
        let mut equal = 0;

        for item in 0..6000u32 {
            let span = random_interval(random);
            all.0.push(span.clone());
            match tree.find(&span, &all).unwrap() {
                // Replace it by another number with the same interval.
                Some(old) => {
                    equal += 1;
                    if random.random() {
                        tree.replace(old, item, &all).unwrap();
                        there.retain(|i| *i != old);
                        there.push(item);
                        replaced += 1;
                    }
                }
                None => {
                    tree.insert(item, random.random(), &all).unwrap();
                    there.push(item);
                }
            }

            while there.len() > 200 || (item > 5500 && !there.is_empty() && random.random_bool(0.7))
            {
                let gone = there.swap_remove(random.random_range(0..there.len()));
                tree.remove(gone, &all).unwrap();
            }
            assert!(is_heap(&tree.root, u32::MAX));

            let key = text(random);
            let mut found = Vec::new();
            tree.stab(&key, &all, &mut |item| found.push(item)).unwrap();
            found.sort_unstable();

            let mut expected: Vec<u32> = there
                .iter()
                .copied()
                .filter(|i| all.0[*i as usize].contains(&key))
                .collect();
            expected.sort_unstable();
            assert_eq!(found, expected, "{:?}", key.escape_ascii());
            found_any += found.len();
        }

        assert!(
            found_any > 10_000 && replaced > 100 && equal > 200,
            "{found_any} {replaced} {equal}"
        );

        for item in there {
            tree.remove(item, &all).unwrap();
        }
        assert!(tree.is_empty());
    }

    #[test]
    fn interval_tree_stays_shallow_for_sorted_intervals() {
        let hasher = RandomState::new();
        let mut tree = IntervalTree::default();
        let mut all = All::default();
        for item in 0..20_000u32 {
            let span = interval(
                format!("{item:06}").into(),
                Some(format!("{item:06}!").into()),
            );
            let priority = hasher.hash_one(&span) as u32;
            all.0.push(span);
            tree.insert(item, priority, &all).unwrap();
        }
        assert!(depth(&tree.root) < 60, "{}", depth(&tree.root));
    }
}
