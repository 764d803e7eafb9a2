//! Compares the data that members report.
//!
//! All members have the same state after the same log entry. A member that has applied at least as many entries as
//! another one must therefore have at least its revision and its compacted revision. If both have the same compacted
//! revision, their hashes must be equal. Anything else is inconclusive.

use std::collections::BTreeMap;
use std::fmt;

use tonic::Status;

use crate::peers::HashReport;

/// State of a member relative to others. Members with the same kind agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// The data has this hash.
    Hash(u32),
    /// The revision or the compacted revision is lower than the applied entries require.
    Less,
    /// The revision or the compacted revision is higher than the applied entries allow.
    More,
}

/// Reason why a member is not compared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SkipReason {
    /// The member did not answer.
    NoAnswer(String),
    /// The member has applied fewer entries.
    Behind,
    /// The member has compacted more history.
    Compacted,
}

impl fmt::Display for SkipReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SkipReason::NoAnswer(why) => write!(f, "no response: {why}"),
            SkipReason::Behind => f.write_str("it has applied fewer log entries"),
            SkipReason::Compacted => f.write_str("it has compacted more history"),
        }
    }
}

/// Result of comparing the members.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Comparison {
    /// Ids of compared members, by their state.
    pub(super) kinds: BTreeMap<Kind, Vec<u64>>,
    /// Members that were not compared, with the reason.
    pub(super) skipped: Vec<(u64, SkipReason)>,
}

/// Conclusion about which members have corrupt data.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No corruption was found among the compared members.
    Consistent,
    /// These members differ from a majority of all members.
    Corrupt(Vec<u64>),
    /// Some data is corrupt, but no majority agrees on which members have it.
    Undecided,
}

/// Classifies the state of another member relative to `own`.
///
/// # Errors
/// Returns the reason why the member can't be compared.
pub(super) fn kind_of(own: &HashReport, other: &Result<HashReport, Status>) -> Result<Kind, SkipReason> {
    let other = other.as_ref().map_err(|status| SkipReason::NoAnswer(status.message().to_owned()))?;
    if other.applied < own.applied {
        return Err(SkipReason::Behind);
    }
    if other.revision < own.revision || other.compacted < own.compacted {
        return Ok(Kind::Less);
    }
    match other.hash.filter(|_| other.compacted == own.compacted) {
        Some(hash) => Ok(Kind::Hash(hash)),
        None => Err(SkipReason::Compacted),
    }
}

/// Compares this member's data with the data of the others. `later` is the state of this member after they have
/// answered.
pub(super) fn compare(
    (id, own): (u64, &HashReport),
    later: &HashReport,
    others: impl IntoIterator<Item = (u64, Result<HashReport, Status>)>,
) -> Comparison {
    let mut kinds = BTreeMap::<Kind, Vec<u64>>::new();
    let mut skipped = Vec::new();
    kinds.extend(own.hash.map(|hash| (Kind::Hash(hash), vec![id])));
    for (id, other) in others {
        let has_more = |other: &HashReport| {
            other.applied <= later.applied && (other.revision > later.revision || other.compacted > later.compacted)
        };
        let kind = if other.as_ref().is_ok_and(has_more) { Ok(Kind::More) } else { kind_of(own, &other) };
        match kind {
            Ok(kind) => kinds.entry(kind).or_default().push(id),
            Err(why) => skipped.push((id, why)),
        }
    }
    Comparison { kinds, skipped }
}

impl Comparison {
    /// Determines the corrupt members.
    pub(super) fn verdict(&self) -> Verdict {
        if self.kinds.len() < 2 {
            return Verdict::Consistent;
        }
        let members = self.kinds.values().map(Vec::len).sum::<usize>() + self.skipped.len();
        let majority = members / 2 + 1;
        match self.kinds.iter().find(|(_, members)| members.len() >= majority) {
            Some((right, _)) => {
                let wrong = self.kinds.iter().filter(|(kind, _)| *kind != right);
                Verdict::Corrupt(wrong.flat_map(|(_, members)| members.iter().copied()).collect())
            }
            None => Verdict::Undecided,
        }
    }
}

#[cfg(test)]
mod tests {
    use stentor_proto::Revision;

    use super::*;

    const OWN: HashReport =
        HashReport { at: Revision::FIRST, hash: Some(7), compacted: None, revision: Revision::FIRST, applied: 10 };

    fn revision(n: i64) -> Revision {
        Revision::new(n).unwrap()
    }

    fn verdict(others: impl IntoIterator<Item = Result<HashReport, Status>>) -> (Verdict, usize) {
        let comparison = compare((1, &OWN), &OWN, (2..).zip(others));
        (comparison.verdict(), comparison.skipped.len())
    }

    fn other(hash: u32) -> Result<HashReport, Status> {
        Ok(HashReport { hash: Some(hash), ..OWN })
    }

    fn gone() -> Result<HashReport, Status> {
        Err(Status::unavailable("gone"))
    }

    #[test]
    fn members_outside_the_majority_are_corrupt() {
        assert_eq!(verdict([]), (Verdict::Consistent, 0));
        assert_eq!(verdict([other(7), other(7)]), (Verdict::Consistent, 0));
        assert_eq!(verdict([other(7), other(8)]), (Verdict::Corrupt(vec![3]), 0));
        assert_eq!(verdict([other(8), other(8)]), (Verdict::Corrupt(vec![1]), 0));
        assert_eq!(verdict([other(7), other(7), other(8), other(9)]), (Verdict::Corrupt(vec![4, 5]), 0));
    }

    #[test]
    fn a_majority_refers_to_all_members() {
        assert_eq!(verdict([other(8)]), (Verdict::Undecided, 0));
        assert_eq!(verdict([other(8), other(9)]), (Verdict::Undecided, 0));
        assert_eq!(verdict([other(8), gone()]), (Verdict::Undecided, 1));
        assert_eq!(verdict([other(7), gone()]), (Verdict::Consistent, 1));
        assert_eq!(verdict([other(7), other(8), gone(), gone()]), (Verdict::Undecided, 2));
        assert_eq!(verdict([other(7), other(7), other(8), gone()]), (Verdict::Corrupt(vec![4]), 1));
    }

    #[test]
    fn incomparable_members_are_skipped() {
        let behind = HashReport { applied: 9, hash: None, revision: Revision::ZERO, ..OWN };
        assert_eq!(kind_of(&OWN, &Ok(behind)), Err(SkipReason::Behind));
        let ahead = HashReport { applied: 12, revision: revision(3), ..OWN };
        assert_eq!(kind_of(&OWN, &Ok(ahead)), Ok(Kind::Hash(7)), "both hashes are for the same revision");
        let compacted = HashReport { applied: 12, compacted: Some(revision(1)), hash: Some(8), ..OWN };
        assert_eq!(kind_of(&OWN, &Ok(compacted)), Err(SkipReason::Compacted));
        assert_eq!(kind_of(&OWN, &Ok(HashReport { hash: None, ..compacted })), Err(SkipReason::Compacted));
        assert!(matches!(kind_of(&OWN, &gone()), Err(SkipReason::NoAnswer(_))));
    }

    #[test]
    fn applied_entries_determine_the_revision() {
        let own = HashReport { revision: revision(5), at: revision(5), compacted: Some(revision(3)), ..OWN };
        for less in [
            HashReport { revision: revision(4), hash: None, ..own },
            HashReport { compacted: Some(revision(2)), ..own },
        ] {
            assert_eq!(kind_of(&own, &Ok(less)), Ok(Kind::Less));
        }
        let later = HashReport { applied: 20, revision: revision(9), ..own };
        for more in [
            HashReport { applied: 20, revision: revision(10), ..own },
            HashReport { applied: 15, compacted: Some(revision(4)), ..own },
        ] {
            let compared = |later| compare((1, &own), later, [(2, Ok(more)), (3, Ok(own))]).verdict();
            assert_eq!(compared(&later), Verdict::Corrupt(vec![2]), "{more:?}");
            // This is valid, since the member has applied more entries than this one.
            assert_eq!(compared(&HashReport { applied: 14, ..later }), Verdict::Consistent, "{more:?}");
        }
        // A member that has lost data finds that all others have more.
        let more = HashReport { revision: revision(6), ..own };
        assert_eq!(compare((1, &own), &own, [(2, Ok(more)), (3, Ok(more))]).verdict(), Verdict::Corrupt(vec![1]));
    }
}
