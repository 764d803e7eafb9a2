//! Tests that the checker detects violations.

use bytes::Bytes;
use stentor_raft::log::{HardState, LogPosition};
use stentor_raft::{CommittedEntry, Membership, Payload};

use crate::check::{Checker, Violation, chained, digest_of};

const START: LogPosition = LogPosition { term: 1, index: 1 };

fn entry(term: u64, index: u64, proposal: u64, data: &'static str) -> CommittedEntry {
    let context = Bytes::copy_from_slice(&proposal.to_be_bytes());
    CommittedEntry {
        position: LogPosition { term, index },
        context,
        payload: Payload::Entry(data.into()),
    }
}

/// A member that applies entries as instructed.
struct Applier(u64, u64, u64);

impl Applier {
    fn new(id: u64) -> Applier {
        Applier(id, START.index, 0)
    }

    fn apply(&mut self, check: &mut Checker, entry: &CommittedEntry) -> Result<(), Violation> {
        let chain = chained(self.2, entry.position, digest_of(entry));
        check.applied(self.0, entry.position.term, self.1, entry, chain)?;
        (self.1, self.2) = (entry.position.index, chain);
        Ok(())
    }
}

/// Creates two members that have applied the same two entries.
fn two_equal_members() -> (Checker, Applier, Applier) {
    let mut check = Checker::new(START);
    let mut one = Applier::new(1);
    let mut other = Applier::new(2);
    for applier in [&mut one, &mut other] {
        applier.apply(&mut check, &entry(2, 2, 7, "a")).unwrap();
        applier.apply(&mut check, &entry(2, 3, 8, "b")).unwrap();
    }
    check.acknowledged(8, 3);
    (check, one, other)
}

fn assert_violation(result: Result<(), Violation>, what: &str) {
    let violation = result.expect_err("the violation was not detected");
    assert!(violation.contains(what), "{violation}");
}

#[test]
fn correct_histories_pass() {
    let (mut check, one, other) = two_equal_members();
    check.leads(2, 1).unwrap();
    check.leads(2, 1).unwrap();
    check.leads(3, 2).unwrap();
    check.is_complete(3, 2, 1, |_| Some(2)).unwrap();
    check.served(1, check.min_index(), 3).unwrap();
    check
        .check_final_state(1, LogPosition { term: 2, index: 3 }, one.2)
        .unwrap();
    check
        .check_final_state(2, LogPosition { term: 2, index: 3 }, other.2)
        .unwrap();
}

#[test]
fn two_leaders_in_a_term_are_detected() {
    let mut check = Checker::new(START);
    check.leads(2, 1).unwrap();
    assert_violation(check.leads(2, 3), "lead in term 2");
}

#[test]
fn leaders_without_a_committed_entry_are_detected() {
    let (check, ..) = two_equal_members();
    assert_violation(
        check.is_complete(3, 2, 1, |index| (index < 3).then_some(2)),
        "without the committed entry 3",
    );
    assert_violation(
        check.is_complete(3, 2, 1, |_| Some(1)),
        "without the committed entry",
    );
}

#[test]
fn lost_acknowledged_writes_are_detected() {
    let (mut check, mut one, _) = two_equal_members();
    one.apply(&mut check, &entry(2, 4, 9, "c")).unwrap();
    check.acknowledged(9, 4);
    assert_violation(
        check.check_final_state(2, LogPosition { term: 2, index: 3 }, one.2),
        "without proposal 9",
    );
    // A different entry at the same index.
    let (mut check, _, mut other) = two_equal_members();
    check.acknowledged(9, 4);
    other.apply(&mut check, &entry(3, 4, 10, "d")).unwrap();
    assert_violation(
        check.check_final_state(2, LogPosition { term: 3, index: 4 }, other.2),
        "without proposal 9",
    );
    assert_violation(check.truncated(1, 2, 3), "has truncated its log");
}

#[test]
fn reads_of_stale_data_are_detected() {
    let (mut check, mut one, _) = two_equal_members();
    let before = check.min_index();
    one.apply(&mut check, &entry(2, 4, 9, "c")).unwrap();
    check.served(2, before, 3).unwrap();
    assert_violation(
        check.served(2, check.min_index(), 3),
        "serves a read as of 3",
    );
}

#[test]
fn diverging_entries_are_detected() {
    let (mut check, mut one, mut other) = two_equal_members();
    one.apply(&mut check, &entry(2, 4, 9, "c")).unwrap();
    assert_violation(
        other.apply(&mut check, &entry(2, 4, 9, "d")),
        "applies a different entry",
    );
    let at = LogPosition { term: 2, index: 4 };
    check.logged(at, 5, Some(2)).unwrap();
    check.logged(at, 5, None).unwrap();
    assert_violation(check.logged(at, 6, Some(2)), "two logs differ");
    assert_violation(check.logged(at, 5, Some(1)), "two logs differ");
    assert_violation(check.installed(3, at, 1), "no member had");
}

#[test]
fn repeated_entries_are_detected() {
    let (mut check, mut one, _) = two_equal_members();
    assert_violation(
        one.apply(&mut check, &entry(2, 4, 8, "b")),
        "is at 3 and at 4",
    );
    assert_violation(
        one.apply(&mut check, &entry(2, 3, 8, "b")),
        "applies 3 after 3",
    );
    assert_violation(
        one.apply(&mut check, &entry(2, 5, 9, "c")),
        "applies 5 after 3",
    );
}

#[test]
fn refused_but_applied_proposals_are_detected() {
    let (mut check, mut one, _) = two_equal_members();
    assert_violation(check.refused(8), "although it is at 3");
    check.refused(9).unwrap();
    assert_violation(one.apply(&mut check, &entry(2, 4, 9, "c")), "was refused");
}

#[test]
fn different_memberships_are_detected() {
    let (mut check, ..) = two_equal_members();
    check
        .check_membership(1, 3, &Membership::of_voters([1, 2]))
        .unwrap();
    assert_violation(
        check.check_membership(2, 3, &Membership::of_voters([1])),
        "and others",
    );
}

#[test]
fn forgotten_terms_and_votes_are_detected() {
    let (check, ..) = two_equal_members();
    let kept = HardState {
        term: 4,
        vote: 2,
        commit: 3,
    };
    let later = HardState {
        term: 5,
        vote: 0,
        ..kept
    };
    check.restarted(1, kept, later).unwrap();

    check.votes(1, 4, 2, kept).unwrap();
    check.votes(1, 3, 1, kept).unwrap();
    assert_violation(check.votes(1, 4, 1, kept), "votes for 1 in term 4");
    assert_violation(check.votes(1, 5, 2, kept), "votes for 2 in term 5");

    let without_term = HardState { term: 3, ..kept };
    let without_vote = HardState { vote: 0, ..kept };
    assert_violation(check.restarted(1, kept, without_term), "has forgotten");
    assert_violation(check.restarted(1, kept, without_vote), "has forgotten");
}
