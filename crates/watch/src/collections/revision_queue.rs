//! Items that wait for the store to reach a revision.

use std::collections::{BTreeMap, BTreeSet};

use stentor_proto::Revision;

/// A priority queue with at most one revision per item.
pub(crate) struct RevisionQueue<T> {
    revisions: BTreeMap<T, Revision>,
    /// The entries of `revisions`, sorted by revision.
    sorted: BTreeSet<(Revision, T)>,
}

impl<T> Default for RevisionQueue<T> {
    fn default() -> RevisionQueue<T> {
        RevisionQueue {
            revisions: BTreeMap::new(),
            sorted: BTreeSet::new(),
        }
    }
}

impl<T: Copy + Ord> RevisionQueue<T> {
    /// Sets the revision of an item, replacing the previous one.
    pub(crate) fn insert(&mut self, item: T, revision: Revision) {
        if let Some(old) = self.revisions.insert(item, revision) {
            self.sorted.remove(&(old, item));
        }
        self.sorted.insert((revision, item));
    }

    pub(crate) fn remove(&mut self, item: T) {
        if let Some(revision) = self.revisions.remove(&item) {
            self.sorted.remove(&(revision, item));
        }
    }

    pub(crate) fn get(&self, item: T) -> Option<Revision> {
        self.revisions.get(&item).copied()
    }

    pub(crate) fn lowest(&self) -> Option<Revision> {
        self.sorted.first().map(|(revision, _)| *revision)
    }

    pub(crate) fn highest(&self) -> Option<Revision> {
        self.sorted.last().map(|(revision, _)| *revision)
    }

    /// Removes and returns the next item with a revision up to `revision`.
    pub(crate) fn pop_up_to(&mut self, revision: Revision) -> Option<T> {
        let &(lowest, item) = self.sorted.first()?;
        if lowest > revision {
            return None;
        }

        self.remove(item);
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::at;

    impl<T> RevisionQueue<T> {
        pub(crate) fn len(&self) -> usize {
            self.sorted.len()
        }
    }

    #[test]
    fn items_are_taken_in_the_order_of_their_last_revision() {
        let mut queue = RevisionQueue::default();
        for (item, revision) in [('a', 5), ('b', 3), ('c', 9), ('b', 7), ('d', 1)] {
            queue.insert(item, at(revision));
        }
        queue.remove('d');

        assert_eq!(
            (queue.get('b'), queue.lowest(), queue.highest()),
            (Some(at(7)), Some(at(5)), Some(at(9)))
        );

        let taken: Vec<char> = std::iter::from_fn(|| queue.pop_up_to(at(8))).collect();
        assert_eq!((taken, queue.len()), (vec!['a', 'b'], 1));
    }
}
