//! An interval tree: finds all intervals that contain a key.
//!
//! It is a treap (ordered by interval, a heap by random priority) in which each node knows the highest end in its
//! subtree. The tree stores numbers; its owner maps them to intervals through [`Spans`].

use std::cmp::Ordering;

use super::span::Span;
use crate::integrity::{Integrity, InternalError};

/// Intervals by number. All intervals are distinct.
#[derive(Default)]
pub(crate) struct IntervalTree {
    root: Link,
}

type Link = Option<Box<Node>>;

struct Node {
    item: u32,
    /// Random, so that clients can't make the tree deep by their choice of intervals.
    priority: u32,
    /// The item with the highest end in this subtree.
    highest: u32,
    left: Link,
    right: Link,
}

/// The owner of a tree, which maps the numbers in it to their intervals.
pub(crate) trait Spans {
    /// Returns the interval of a number in the tree. An error is a violation, and was reported to
    /// [`Spans::integrity`].
    fn span(&self, item: u32) -> Result<&Span, InternalError>;

    /// Remembers violations, after which the tree must not be used any more.
    fn integrity(&self) -> &Integrity;
}

fn order(a: &Span, b: &Span) -> Ordering {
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
    /// Returns the number of an interval that equals `span`.
    pub(crate) fn find(
        &self,
        span: &Span,
        spans: &impl Spans,
    ) -> Result<Option<u32>, InternalError> {
        let mut at = &self.root;
        while let Some(node) = at {
            at = match order(span, spans.span(node.item)?) {
                Ordering::Less => &node.left,
                Ordering::Greater => &node.right,
                Ordering::Equal => return Ok(Some(node.item)),
            };
        }
        Ok(None)
    }

    /// Adds a number. Its interval must not be in the tree yet.
    pub(crate) fn insert(
        &mut self,
        item: u32,
        priority: u32,
        spans: &impl Spans,
    ) -> Result<(), InternalError> {
        let new = Box::new(Node {
            item,
            priority,
            highest: item,
            left: None,
            right: None,
        });
        self.root = Some(insert_below(self.root.take(), new, spans)?);
        Ok(())
    }

    /// Removes a number.
    pub(crate) fn remove(&mut self, item: u32, spans: &impl Spans) -> Result<(), InternalError> {
        self.root = remove_below(self.root.take(), spans.span(item)?, spans)?;
        Ok(())
    }

    /// Replaces a number by another one with the same interval. `spans` must know both.
    pub(crate) fn replace(
        &mut self,
        item: u32,
        by: u32,
        spans: &impl Spans,
    ) -> Result<(), InternalError> {
        replace_below(&mut self.root, spans.span(item)?, by, spans)
    }

    /// Calls `found` with the number of each interval that contains `key`.
    pub(crate) fn stab(
        &self,
        key: &[u8],
        spans: &impl Spans,
        found: &mut impl FnMut(u32),
    ) -> Result<(), InternalError> {
        stab_below(&self.root, key, spans, found)
    }
}

impl Node {
    /// Recomputes the highest end after a change below.
    fn update(&mut self, spans: &impl Spans) -> Result<(), InternalError> {
        self.highest = self.item;
        for child in [&self.left, &self.right].into_iter().flatten() {
            if compare_ends(spans.span(child.highest)?, spans.span(self.highest)?)
                == Ordering::Greater
            {
                self.highest = child.highest;
            }
        }
        Ok(())
    }
}

fn insert_below(at: Link, new: Box<Node>, spans: &impl Spans) -> Result<Box<Node>, InternalError> {
    let Some(mut node) = at else { return Ok(new) };
    let is_left = order(spans.span(new.item)?, spans.span(node.item)?) == Ordering::Less;
    let place = if is_left {
        &mut node.left
    } else {
        &mut node.right
    };
    let mut child = insert_below(place.take(), new, spans)?;
    if child.priority <= node.priority {
        *place = Some(child);
        node.update(spans)?;
        return Ok(node);
    }
    // Rotate: a child with a higher priority becomes the parent.
    let inner = if is_left {
        &mut child.right
    } else {
        &mut child.left
    };
    *place = inner.take();
    node.update(spans)?;
    *inner = Some(node);
    child.update(spans)?;
    Ok(child)
}

fn remove_below(at: Link, span: &Span, spans: &impl Spans) -> Result<Link, InternalError> {
    let Some(mut node) = at else {
        return Err(missing(spans));
    };
    match order(span, spans.span(node.item)?) {
        Ordering::Equal => return join(node.left, node.right, spans),
        Ordering::Less => node.left = remove_below(node.left.take(), span, spans)?,
        Ordering::Greater => node.right = remove_below(node.right.take(), span, spans)?,
    }
    node.update(spans)?;
    Ok(Some(node))
}

/// Merges two trees. Every interval of the first tree must sort before every interval of the second.
fn join(left: Link, right: Link, spans: &impl Spans) -> Result<Link, InternalError> {
    let (mut left, mut right) = match (left, right) {
        (Some(left), Some(right)) => (left, right),
        (left, right) => return Ok(left.or(right)),
    };
    let parent = if left.priority > right.priority {
        left.right = join(left.right.take(), Some(right), spans)?;
        left.update(spans)?;
        left
    } else {
        right.left = join(Some(left), right.left.take(), spans)?;
        right.update(spans)?;
        right
    };
    Ok(Some(parent))
}

fn replace_below(
    at: &mut Link,
    span: &Span,
    by: u32,
    spans: &impl Spans,
) -> Result<(), InternalError> {
    let Some(node) = at else {
        return Err(missing(spans));
    };
    match order(span, spans.span(node.item)?) {
        Ordering::Equal => node.item = by,
        Ordering::Less => replace_below(&mut node.left, span, by, spans)?,
        Ordering::Greater => replace_below(&mut node.right, span, by, spans)?,
    }
    node.update(spans)
}

fn stab_below(
    at: &Link,
    key: &[u8],
    spans: &impl Spans,
    found: &mut impl FnMut(u32),
) -> Result<(), InternalError> {
    let Some(node) = at else { return Ok(()) };
    if spans
        .span(node.highest)?
        .end()
        .is_some_and(|end| end <= key)
    {
        return Ok(());
    }
    stab_below(&node.left, key, spans, found)?;
    let here = spans.span(node.item)?;
    if here.start() <= key {
        if here.end().is_none_or(|end| key < end) {
            found(node.item);
        }
        stab_below(&node.right, key, spans, found)?;
    }
    Ok(())
}

#[cold]
fn missing(spans: &impl Spans) -> InternalError {
    spans
        .integrity()
        .violated(format_args!("an interval is missing from its tree"))
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, RandomState};

    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};
    use stentor_proto::KeyInterval;

    use super::*;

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

    fn depth(at: &Link) -> usize {
        at.as_ref()
            .map_or(0, |node| 1 + depth(&node.left).max(depth(&node.right)))
    }

    fn interval(start: Vec<u8>, end: Option<Vec<u8>>) -> Span {
        let range = match end {
            Some(end) => KeyInterval::interval(start, end),
            None => KeyInterval::from_key(start),
        };
        Span::of(&range).into_interval()
    }

    #[test]
    fn interval_tree_agrees_with_a_linear_scan() {
        let random = &mut SmallRng::seed_from_u64(7);
        let text = |random: &mut SmallRng| -> Vec<u8> {
            (0..random.random_range(1..4))
                .map(|_| random.random_range(b'a'..b'e'))
                .collect()
        };
        let mut tree = IntervalTree::default();
        let mut all = All::default();
        let mut there = Vec::new();
        let mut found_any = 0;
        let mut replaced = 0;
        let mut equal = 0;
        for item in 0..6000u32 {
            let start = text(random);
            let end = random
                .random_bool(0.8)
                .then(|| text(random))
                .filter(|end| *end > start);
            let span = interval(start, end);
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
        there
            .iter()
            .for_each(|item| tree.remove(*item, &all).unwrap());
        assert!(tree.is_empty());
    }

    #[test]
    fn interval_tree_stays_shallow_for_sorted_intervals() {
        let keyed = RandomState::new();
        let mut tree = IntervalTree::default();
        let mut all = All::default();
        for item in 0..20_000u32 {
            let span = interval(
                format!("{item:06}").into(),
                Some(format!("{item:06}!").into()),
            );
            let priority = keyed.hash_one(&span) as u32;
            all.0.push(span);
            tree.insert(item, priority, &all).unwrap();
        }
        assert!(depth(&tree.root) < 60, "{}", depth(&tree.root));
    }
}
