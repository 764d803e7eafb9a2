use super::*;
use crate::log::Published;
use crate::log::tests::{delete, put};

/// Operation 0 puts `a` at revision 2, operation 1 at 3, and operation 2 deletes it at 4.
fn log() -> Log {
    let mut log = Log::new();
    let changes: [Published; 3] = [put(2, "a", "0.", 2, 1), put(3, "a", "1.", 2, 2), delete(4, "a")];
    changes.iter().for_each(|c| log.publish(c.revision, std::slice::from_ref(c), Duration::from_secs(9)).unwrap());
    log
}

fn put_request(value: &'static str) -> ClientRequest {
    ClientRequest::Put { key: "a".to_owned(), value: value.into(), lease: 0 }
}

fn read(serializable: bool) -> ClientRequest {
    ClientRequest::Read { keys: Keys::Prefix(String::new()), serializable }
}

fn a(value: &'static str, modified: i64, version: u64) -> Pairs {
    let pair = Pair { value: value.into(), created: 2, modified, version, lease: 0 };
    [("a".to_owned(), pair)].into()
}

/// Sends each operation after the previous ones were answered.
fn history(operations: &[(ClientRequest, Option<(i64, Answer)>)]) -> History {
    let mut history = History::default();
    for (request, answer) in operations {
        let at = history.record_request(format!("o{}", history.operations.len()), request.clone());
        if let Some((revision, answer)) = answer {
            history.record_response(at, *revision, answer.clone());
        }
    }
    history
}

fn writes() -> Vec<(ClientRequest, Option<(i64, Answer)>)> {
    vec![
        (put_request("0."), Some((2, Answer::Done))),
        (put_request("1."), Some((3, Answer::Done))),
        (ClientRequest::Delete(Keys::One("a".to_owned())), Some((4, Answer::Deleted(1)))),
    ]
}

fn with(more: Vec<(ClientRequest, Option<(i64, Answer)>)>) -> History {
    history(&[writes(), more].concat())
}

#[test]
fn linearizable_histories_pass() {
    assert_eq!(history(&writes()).check(&log()).wrong, [""; 0]);
    let txn = |unless_changed_after| ClientRequest::Txn {
        key: "a".to_owned(),
        unless_changed_after,
        writes: vec![("a".to_owned(), None)],
    };
    let more = vec![
        (read(false), Some((4, Answer::Read(Pairs::new())))),
        (read(true), Some((3, Answer::Read(a("1.", 3, 2))))),
        (ClientRequest::Delete(Keys::One("a".to_owned())), Some((4, Answer::Deleted(0)))),
        (txn(3), Some((4, Answer::Txn(Err(Pairs::new()))))),
        (txn(0), Some((4, Answer::Txn(Ok(false))))),
        (put_request("8."), None),
    ];
    assert_eq!(with(more).check(&log()).wrong, [""; 0]);
    let mut lost = writes();
    lost[1].1 = None;
    assert_eq!(history(&lost).check(&log()).wrong, [""; 0], "a write without a response may have taken effect");
    lost[2].1 = None;
    assert_eq!(history(&lost).check(&log()).wrong, [""; 0], "a delete without a response may have taken effect");
}

#[test]
fn lost_writes_are_detected() {
    assert!(!with(vec![(put_request("3."), Some((5, Answer::Done)))]).check(&log()).wrong.is_empty(), "beyond the log");
    let mut wrong = writes();
    wrong[1] = (put_request("1.other"), Some((3, Answer::Done)));
    assert!(!history(&wrong).check(&log()).wrong.is_empty(), "another value");
    wrong[1] = (put_request("1."), Some((2, Answer::Done)));
    assert!(!history(&wrong).check(&log()).wrong.is_empty(), "another revision");
}

#[test]
fn stale_reads_are_detected() {
    let stale = vec![(read(false), Some((3, Answer::Read(a("1.", 3, 2)))))];
    assert!(!with(stale).check(&log()).wrong.is_empty());
    let torn = vec![(read(true), Some((3, Answer::Read(a("0.", 2, 1)))))];
    assert!(!with(torn).check(&log()).wrong.is_empty(), "the pairs are from another revision");
    let lost = vec![(ClientRequest::Delete(Keys::One("a".to_owned())), Some((3, Answer::Deleted(0))))];
    assert!(!with(lost).check(&log()).wrong.is_empty(), "the key existed");
}

#[test]
fn repeated_early_or_unrequested_writes_are_detected() {
    let mut twice = log();
    twice.publish(5, &[put(5, "a", "0.", 5, 1)], Duration::ZERO).unwrap();
    assert!(!history(&writes()).check(&twice).wrong.is_empty(), "twice");
    let mut early = writes();
    early.swap(0, 1);
    assert!(!history(&early).check(&log()).wrong.is_empty(), "the later request has the lower revision");
    let mut nobody = writes();
    nobody[2] = (read(true), None);
    assert!(!history(&nobody).check(&log()).wrong.is_empty(), "no client has deleted the key");
    let mut both = writes();
    both.insert(1, (put_request("0."), Some((2, Answer::Done))));
    assert!(!history(&both).check(&log()).wrong.is_empty(), "two writes with the same revision");
}

#[test]
fn early_lease_expiry_is_detected() {
    let mut log = Log::new();
    let mut first = put(2, "a", "0.", 2, 1);
    first.after.iter_mut().for_each(|pair| pair.lease = 7);
    log.publish(2, &[first], Duration::from_secs(1)).unwrap();
    log.publish(3, &[delete(3, "a")], Duration::from_secs(9)).unwrap();
    let request = ClientRequest::Put { key: "a".to_owned(), value: "0.".into(), lease: 7 };
    let mut history = history(&[(request, Some((2, Answer::Done)))]);
    let life =
        |renewed_at| LeaseLife { ttl: Duration::from_secs(3), renewed_at: Duration::from_secs(renewed_at), lineage: 0 };
    history.leases.insert(7, life(6));
    assert_eq!(history.check(&log).wrong, [""; 0]);
    history.leases.insert(7, life(7));
    assert!(!history.check(&log).wrong.is_empty(), "the lease was renewed two seconds earlier");
    history.known = 3;
    let at = history.record_request("revoke".to_owned(), ClientRequest::Revoke(7));
    assert!(!history.check(&log).wrong.is_empty(), "the revocation was requested later");
    if let Some(operation) = history.operations.get_mut(at) {
        operation.known = 2;
    }
    assert_eq!(history.check(&log).wrong, [""; 0], "the lease was revoked");
}
