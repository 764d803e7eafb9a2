use super::*;

const ELECTION_TICKS: usize = 10;

fn at(index: u64) -> LogPosition {
    LogPosition { term: 2, index }
}

/// Returns one of three voters, whose last entry is not known to be committed.
fn account(last: u64, leader: Option<u64>) -> Account {
    Account { term: 2, last: at(last), committed: at(last - 1), floor: 0, voters: vec![1, 2, 3], lineage: 1, leader }
}

fn witness(last: u64, leader: Option<u64>) -> Testimony {
    Testimony { account: account(last, leader), hears_all: true, ..Testimony::default() }
}

fn rival(lineage: u64, leader: Option<u64>) -> Testimony {
    Testimony { account: Account { lineage, ..account(5, leader) }, conflicts: true, ..Testimony::default() }
}

/// Returns the judge of member 1, which has ten entries and has heard these members.
fn judge<const N: usize>(leader: Option<u64>, heard: [(u64, Testimony); N]) -> Judge {
    let mut judge = Judge::new(1, ELECTION_TICKS);
    judge.weigh(Evidence::Own(account(10, leader)));
    heard.into_iter().for_each(|(id, testimony)| judge.weigh(Evidence::Testimony(id, testimony)));
    judge
}

#[test]
fn too_few_checksums_change_no_verdict() {
    let mut judge = judge(None, []);
    for (tally, expected) in [
        (Tally::Open, "Sound"),
        (Tally::Disputed(vec![2]), "Disputed"),
        (Tally::Open, "Disputed"),
        (Tally::Confirmed, "Sound"),
        (Tally::Outvoted(vec![2, 3]), "Damaged"),
        (Tally::Confirmed, "Damaged"),
    ] {
        judge.weigh(Evidence::Checksums(9, tally));
        assert!(format!("{:?}", judge.verdict()).starts_with(expected), "{judge:?}");
    }
}

#[test]
fn another_history_prevails_only_with_a_leader_and_its_majority() {
    let other = |leader| rival(2, leader);
    assert!(judge(None, [(2, other(Some(2)))]).damage().is_none());
    assert!(judge(None, [(2, other(None)), (3, other(None))]).damage().is_none());
    assert!(judge(None, [(2, other(Some(2))), (3, witness(5, None))]).damage().is_none());
    assert!(judge(None, [(2, other(Some(2))), (3, witness(5, Some(2)))]).damage().is_some());
}

#[test]
fn two_histories_end_their_lineage_once_and_before_either_is_given_up() {
    let before = judge(None, [(2, rival(1, Some(2))), (3, rival(1, Some(2)))]);
    assert!(before.has_lost_writes() && before.damage().is_none());
    assert!(!judge(Some(1), [(2, rival(2, None))]).has_lost_writes());
}

#[test]
fn only_a_witness_of_the_same_history_reveals_a_loss() {
    let knows = |held, leader| Testimony { held, ..witness(20, leader) };
    assert!(judge(None, [(2, knows(11, None))]).is_outdated());
    assert!(!judge(None, [(2, knows(10, None))]).is_outdated());
    assert!(!judge(None, [(2, Testimony { conflicts: true, ..knows(11, None) })]).is_outdated());
    assert!(!judge(Some(3), [(2, knows(11, None))]).is_outdated());
    assert!(judge(Some(2), [(2, knows(11, Some(2)))]).is_outdated());
}

#[test]
fn an_outdated_member_needs_a_leader_or_all_voters() {
    let knows = Testimony { held: 11, ..witness(20, None) };
    let with = |third| judge(None, [(2, knows.clone()), (3, third)]);
    assert_eq!(judge(None, [(2, knows.clone())]).promises(), None);
    assert_eq!(with(witness(30, Some(3))).promises(), None);
    assert_eq!(with(Testimony { hears_all: false, ..witness(30, None) }).promises(), None);
    assert_eq!(with(witness(30, None)).promises(), Some(Promises { floor: at(30), term: 2 }));
    let grown = Account { voters: vec![1, 2, 3, 4], ..account(30, None) };
    assert_eq!(with(Testimony { account: grown, ..witness(30, None) }).promises(), None);
}

#[test]
fn writes_are_lost_only_if_a_majority_is_outdated() {
    let knows = Testimony { held: 11, ..witness(20, None) };
    for is_outdated in [false, true] {
        let third = Testimony { is_outdated, ..witness(5, None) };
        assert_eq!(judge(None, [(2, knows.clone()), (3, third)]).has_lost_writes(), is_outdated);
    }
    let below_floor = || Testimony { account: Account { floor: 10, ..account(5, None) }, ..witness(5, None) };
    assert!(judge(None, [(2, below_floor()), (3, below_floor())]).has_lost_writes());
    assert!(!judge(Some(2), [(2, below_floor()), (3, below_floor())]).has_lost_writes());
}

#[test]
fn a_starting_member_prefers_the_newest_log_for_a_while() {
    assert_eq!(judge(Some(3), [(2, witness(20, None))]).required_log(), LogPosition::default());
    let mut judge = judge(None, [(2, witness(20, None))]);
    assert_eq!(judge.required_log(), at(20));
    (0..HEAD_START_TIMEOUTS * ELECTION_TICKS).for_each(|_| judge.weigh(Evidence::Tick));
    assert_eq!(judge.required_log(), at(19));
    judge.weigh(Evidence::Absent(2));
    assert_eq!(judge.required_log(), LogPosition::default());
}

#[test]
fn an_empty_voter_has_answered_and_has_lost_its_writes() {
    let mut judge = judge(None, [(2, Testimony { held: 11, ..witness(20, None) })]);
    judge.weigh(Evidence::Empty(3));
    assert_eq!(judge.promises(), Some(Promises { floor: at(20), term: 2 }));
    assert!(judge.has_lost_writes());
    judge.weigh(Evidence::Absent(3));
    assert!(judge.promises().is_none() && !judge.has_lost_writes());
}

#[test]
fn nothing_is_given_up_while_most_voters_are_empty_or_intact() {
    let mut intact = judge(None, [(2, witness(20, None))]);
    intact.weigh(Evidence::Empty(3));
    assert!(!intact.has_lost_writes());
    let mut alone = judge(None, [(2, Testimony { held: 11, ..witness(20, None) })]);
    [2, 3].into_iter().for_each(|voter| alone.weigh(Evidence::Empty(voter)));
    assert!(alone.promises().is_none() && !alone.has_lost_writes());
}
