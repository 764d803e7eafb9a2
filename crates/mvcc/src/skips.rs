//! The jumps of a store's revision, and arithmetic that leaves them out.

use std::sync::Arc;

use stentor_proto::Revision;
use stentor_proto::introspectionpb::Skip;

/// The revisions that a store has jumped over, because a lost future of the store may have used them.
///
/// A *skip* leads from one revision to a later one without a change. Both can be read, and have the same keys. The
/// revisions between them can't: whoever names one has it from another history. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Skips(Option<Arc<[CountedSkip]>>);

#[derive(Clone, Copy, Debug)]
struct CountedSkip {
    after: Revision,
    to: Revision,
    /// The [ordinal](Skips::ordinal) of both revisions.
    ordinal: i64,
}

/// The skips of a store that has never jumped.
pub(crate) static NONE: Skips = Skips(None);

impl Skips {
    /// Takes the skips of a store, oldest first. Ignores one that doesn't lead forward from the end of its predecessor.
    pub fn new(skips: &[Skip]) -> Skips {
        let mut counted: Vec<CountedSkip> = Vec::new();
        for skip in skips {
            let (Some(after), Some(to)) = (Revision::new(skip.after), Revision::new(skip.to))
            else {
                continue;
            };

            let previous = counted.last();
            if after < to && previous.is_none_or(|previous| previous.to <= after) {
                let ordinal = previous.map_or(after.get(), |previous| previous.ordinal_of(after));
                counted.push(CountedSkip { after, to, ordinal });
            }
        }
        Skips((!counted.is_empty()).then(|| counted.into()))
    }

    fn all(&self) -> &[CountedSkip] {
        self.0.as_deref().unwrap_or_default()
    }

    /// Returns the last skip that begins below a revision.
    fn last_below(&self, revision: Revision) -> Option<&CountedSkip> {
        let skips = self.all();
        skips[..skips.partition_point(|skip| skip.after < revision)].last()
    }

    /// Returns the revision to which the newest skip has led, or zero.
    pub fn newest(&self) -> Revision {
        self.all().last().map_or(Revision::ZERO, |skip| skip.to)
    }

    /// Returns whether the store has jumped over a revision.
    pub fn contains(&self, revision: Revision) -> bool {
        self.round_up(revision) != revision
    }

    /// Returns whether a skip has led to a revision.
    pub fn lead_to(&self, revision: Revision) -> bool {
        self.last_below(revision)
            .is_some_and(|skip| skip.to == revision)
    }

    /// Returns the first revision from this one on that the store hasn't jumped over.
    pub fn round_up(&self, revision: Revision) -> Revision {
        self.last_below(revision)
            .map_or(revision, |skip| revision.max(skip.to))
    }

    /// If a watcher that needs the events `from` a revision on must have seen another history, returns the first
    /// revision from which it could start instead.
    pub fn refuse_watcher(&self, from: Revision) -> Option<Revision> {
        let is_refused = self.contains(from) && self.contains(from.previous());
        is_refused.then(|| self.round_up(from))
    }

    /// Returns the number that a revision would have if the store had never jumped.
    fn ordinal(&self, revision: Revision) -> i64 {
        self.last_below(revision)
            .map_or(revision.get(), |skip| skip.ordinal_of(revision))
    }

    /// Returns the number of revisions with changes that come `after` one revision, up to and including another.
    pub fn count(&self, after: Revision, to: Revision) -> u64 {
        u64::try_from(self.ordinal(to) - self.ordinal(after)).unwrap_or(0)
    }

    /// Returns the revision that is `count` revisions with changes after another, or before it if that is negative.
    /// The result is at least zero, and is never skipped.
    pub fn step(&self, from: Revision, count: i64) -> Revision {
        let ordinal = self.ordinal(from).saturating_add(count);
        let skips = self.all();
        let revision = match skips[..skips.partition_point(|skip| skip.ordinal < ordinal)].last() {
            Some(skip) => skip.to.get().saturating_add(ordinal - skip.ordinal),
            None => ordinal,
        };
        Revision::new(revision).unwrap_or_default()
    }
}

impl CountedSkip {
    /// Returns the ordinal of a revision from this skip on, up to the next one.
    fn ordinal_of(&self, revision: Revision) -> i64 {
        self.ordinal + (revision.get() - self.to.get()).max(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(revision: i64) -> Revision {
        Revision::new(revision).unwrap()
    }

    /// The store has the revisions 1 to 5, 100, 200 to 203, and those from 300 on.
    fn example() -> Skips {
        Skips::new(&[(5, 100), (100, 200), (203, 300)].map(|(after, to)| Skip { after, to }))
    }

    #[test]
    fn both_ends_of_a_skip_can_be_read() {
        let skips = example();
        let readable: Vec<_> = (4..302).filter(|n| !skips.contains(at(*n))).collect();
        assert_eq!(readable, [4, 5, 100, 200, 201, 202, 203, 300, 301]);
    }

    #[test]
    fn a_watcher_may_start_at_the_first_and_the_last_revision_of_a_skip() {
        let skips = example();
        let accepted: Vec<_> = (4..302)
            .filter(|n| skips.refuse_watcher(at(*n)).is_none())
            .collect();
        assert_eq!(
            accepted,
            [4, 5, 6, 100, 101, 200, 201, 202, 203, 204, 300, 301]
        );
        assert_eq!(skips.refuse_watcher(at(7)), Some(at(100)));
    }

    #[test]
    fn arithmetic_counts_only_revisions_with_changes() {
        let skips = example();
        let with_changes = [3, 4, 5, 201, 202, 203, 301, 302];
        for (i, from) in (0..).zip(with_changes) {
            for (j, to) in (0..).zip(with_changes) {
                assert_eq!(skips.step(at(from), j - i), at(to));
                assert_eq!(skips.count(at(from), at(to)) as i64, (j - i).max(0));
            }
        }

        assert_eq!(skips.count(at(50), at(250)), 3);
        assert_eq!(skips.step(at(300), -1), at(202));
        assert_eq!(skips.step(at(300), -100), Revision::ZERO);
    }

    #[test]
    fn impossible_skips_are_ignored() {
        let skips = [(-1, 5), (9, 9), (10, 20), (15, 30), (3, 4)];
        let skips = Skips::new(&skips.map(|(after, to)| Skip { after, to }));
        assert_eq!(skips.count(at(0), at(40)), 30);
    }
}
