use super::*;

const ELECTION_TICKS: usize = 10;

fn at(index: u64) -> LogPosition {
    LogPosition { term: 2, index }
}

/// Returns one of three voters, whose last entry is not known to be committed.
fn replica(last: u64, leader: Option<u64>) -> ReplicaState {
    ReplicaState {
        term: 2,
        last: at(last),
        committed: at(last - 1),
        min_vote_index: 0,
        voters: vec![1, 2, 3],
        lineage: 1,
        leader,
    }
}

fn report(last: u64, leader: Option<u64>) -> PeerReport {
    PeerReport {
        replica: replica(last, leader),
        has_all_reports: true,
        ..PeerReport::default()
    }
}

fn diverged(lineage: u64, leader: Option<u64>) -> PeerReport {
    PeerReport {
        replica: ReplicaState {
            lineage,
            ..replica(5, leader)
        },
        conflicts: true,
        ..PeerReport::default()
    }
}

/// Returns the detector of member 1, which has ten entries and these reports.
fn detector<const N: usize>(leader: Option<u64>, reports: [(u64, PeerReport); N]) -> FaultDetector {
    let mut detector = FaultDetector::new(1, ELECTION_TICKS);
    detector.observe(Evidence::Local(replica(10, leader)));
    for (id, report) in reports {
        detector.observe(Evidence::Report(id, report));
    }
    detector
}

#[test]
fn too_few_checksums_change_no_decision() {
    let mut detector = detector(None, []);
    for (tally, expected) in [
        (Tally::Open, "Healthy"),
        (Tally::Disputed(vec![2]), "Disputed"),
        (Tally::Open, "Disputed"),
        (Tally::Confirmed, "Healthy"),
        (Tally::Outvoted(vec![2, 3]), "Damaged"),
        (Tally::Confirmed, "Damaged"),
    ] {
        detector.observe(Evidence::Checksums(9, tally));
        assert!(
            format!("{:?}", detector.decision()).starts_with(expected),
            "{detector:?}"
        );
    }
}

#[test]
fn another_history_wins_only_with_a_leader_and_its_majority() {
    let other = |leader| diverged(2, leader);
    assert!(detector(None, [(2, other(Some(2)))]).damage().is_none());
    assert!(
        detector(None, [(2, other(None)), (3, other(None))])
            .damage()
            .is_none()
    );
    assert!(
        detector(None, [(2, other(Some(2))), (3, report(5, None))])
            .damage()
            .is_none()
    );
    assert!(
        detector(None, [(2, other(Some(2))), (3, report(5, Some(2)))])
            .damage()
            .is_some()
    );
}

#[test]
fn two_histories_end_their_lineage_once_and_before_either_is_given_up() {
    let before = detector(None, [(2, diverged(1, Some(2))), (3, diverged(1, Some(2)))]);
    assert!(before.has_lost_writes() && before.damage().is_none());
    assert!(!detector(Some(1), [(2, diverged(2, None))]).has_lost_writes());
}

#[test]
fn only_a_peer_of_the_same_history_reveals_a_loss() {
    let reporting = |durable_index, leader| PeerReport {
        durable_index,
        ..report(20, leader)
    };
    assert!(detector(None, [(2, reporting(11, None))]).is_outdated());
    assert!(!detector(None, [(2, reporting(10, None))]).is_outdated());

    let conflicting = PeerReport {
        conflicts: true,
        ..reporting(11, None)
    };
    assert!(!detector(None, [(2, conflicting)]).is_outdated());

    assert!(!detector(Some(3), [(2, reporting(11, None))]).is_outdated());
    assert!(detector(Some(2), [(2, reporting(11, Some(2)))]).is_outdated());
}

#[test]
fn an_outdated_member_needs_a_leader_or_all_voters() {
    let reporting = PeerReport {
        durable_index: 11,
        ..report(20, None)
    };
    let with = |third| detector(None, [(2, reporting.clone()), (3, third)]);

    assert_eq!(detector(None, [(2, reporting.clone())]).promises(), None);
    assert_eq!(with(report(30, Some(3))).promises(), None);
    assert_eq!(
        with(PeerReport {
            has_all_reports: false,
            ..report(30, None)
        })
        .promises(),
        None
    );

    assert_eq!(
        with(report(30, None)).promises(),
        Some(Promises {
            min_vote_position: at(30),
            term: 2
        })
    );

    let grown = ReplicaState {
        voters: vec![1, 2, 3, 4],
        ..replica(30, None)
    };
    assert_eq!(
        with(PeerReport {
            replica: grown,
            ..report(30, None)
        })
        .promises(),
        None
    );
}

#[test]
fn writes_are_lost_only_if_a_majority_is_outdated() {
    let reporting = PeerReport {
        durable_index: 11,
        ..report(20, None)
    };
    for is_outdated in [false, true] {
        let third = PeerReport {
            is_outdated,
            ..report(5, None)
        };
        assert_eq!(
            detector(None, [(2, reporting.clone()), (3, third)]).has_lost_writes(),
            is_outdated
        );
    }

    let catching_up = || PeerReport {
        replica: ReplicaState {
            min_vote_index: 10,
            ..replica(5, None)
        },
        ..report(5, None)
    };
    assert!(detector(None, [(2, catching_up()), (3, catching_up())]).has_lost_writes());
    assert!(!detector(Some(2), [(2, catching_up()), (3, catching_up())]).has_lost_writes());
}

#[test]
fn a_starting_member_prefers_the_newest_log_for_a_while() {
    assert_eq!(
        detector(Some(3), [(2, report(20, None))]).required_log(),
        LogPosition::default()
    );

    let mut detector = detector(None, [(2, report(20, None))]);
    assert_eq!(detector.required_log(), at(20));

    for _ in 0..HEAD_START_TIMEOUTS * ELECTION_TICKS {
        detector.observe(Evidence::Tick);
    }
    assert_eq!(detector.required_log(), at(19));

    detector.observe(Evidence::Unreachable(2));
    assert_eq!(detector.required_log(), LogPosition::default());
}

#[test]
fn an_empty_voter_has_reported_and_has_lost_its_writes() {
    let reporting = PeerReport {
        durable_index: 11,
        ..report(20, None)
    };
    let mut detector = detector(None, [(2, reporting)]);

    detector.observe(Evidence::Empty(3));
    assert_eq!(
        detector.promises(),
        Some(Promises {
            min_vote_position: at(20),
            term: 2
        })
    );
    assert!(detector.has_lost_writes());

    detector.observe(Evidence::Unreachable(3));
    assert!(detector.promises().is_none() && !detector.has_lost_writes());
}

#[test]
fn a_member_without_a_lineage_leaves_it_to_the_others() {
    for (lineage, has_lost_writes) in [(0, false), (1, true)] {
        let mut detector = detector(None, [(2, report(20, None))]);
        detector.observe(Evidence::Local(ReplicaState {
            min_vote_index: 20,
            lineage,
            ..replica(10, None)
        }));
        detector.observe(Evidence::Empty(3));

        assert_eq!(detector.has_lost_writes(), has_lost_writes);
    }
}

#[test]
fn a_loss_that_the_last_leader_may_have_repaired_counts_only_if_it_is_reported_again() {
    let losses: [fn(u64) -> Evidence; 3] = [
        Evidence::Empty,
        |id| {
            let mut outdated = report(5, None);
            outdated.is_outdated = true;
            Evidence::Report(id, outdated)
        },
        |id| {
            let mut catching_up = report(5, None);
            catching_up.replica.min_vote_index = 10;
            Evidence::Report(id, catching_up)
        },
    ];

    for first_loss in losses {
        // Two empty voters of three never count as a loss, since their disks may just be unmounted.
        for second_loss in &losses[1..] {
            let mut detector = detector(Some(3), [(3, report(10, Some(3)))]);
            detector.observe(first_loss(2));
            detector.observe(Evidence::Local(replica(10, None)));
            detector.observe(second_loss(3));
            assert!(!detector.has_lost_writes(), "{detector:?}");
            // No outdated member may take part again before this one knows whether writes are lost.
            assert!(!detector.has_all_reports() && detector.needs_reports());

            detector.observe(first_loss(2));
            assert!(detector.has_lost_writes() && detector.has_all_reports());
        }
    }
}

#[test]
fn nothing_is_given_up_while_most_voters_are_empty_or_intact() {
    let mut intact = detector(None, [(2, report(20, None))]);
    intact.observe(Evidence::Empty(3));
    assert!(!intact.has_lost_writes());

    let reporting = PeerReport {
        durable_index: 11,
        ..report(20, None)
    };
    let mut alone = detector(None, [(2, reporting)]);
    alone.observe(Evidence::Empty(2));
    alone.observe(Evidence::Empty(3));
    assert!(alone.promises().is_none() && !alone.has_lost_writes());
}
