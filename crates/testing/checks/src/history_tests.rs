use super::*;
use crate::log::Published;
use crate::log::tests::{delete, put};

/// Operation 0 puts `a` at revision 2, operation 1 at 3, and operation 2 deletes it at 4.
fn log() -> Log {
    let mut log = Log::new();
    let changes: [Published; 3] = [
        put(2, "a", "0.", 2, 1),
        put(3, "a", "1.", 2, 2),
        delete(4, "a"),
    ];
    changes.iter().for_each(|c| {
        log.publish(c.revision, std::slice::from_ref(c), Duration::from_secs(9))
            .unwrap()
    });
    log
}

fn put_request(value: &'static str) -> ClientRequest {
    ClientRequest::Put {
        key: "a".to_owned(),
        value: value.into(),
        lease: 0,
    }
}

fn read(serializable: bool) -> ClientRequest {
    ClientRequest::Read {
        keys: Keys::Prefix(String::new()),
        serializable,
    }
}

fn a(value: &'static str, modified: i64, version: u64) -> Pairs {
    let pair = Pair {
        value: value.into(),
        created: 2,
        modified,
        version,
        lease: 0,
    };
    [("a".to_owned(), pair)].into()
}

/// Sends each operation after the response to the previous one.
fn history(operations: &[(ClientRequest, Option<(i64, ClientResponse)>)]) -> History {
    let mut history = History::default();
    for (request, response) in operations {
        let at = history.record_request(format!("o{}", history.operations.len()), request.clone());
        if let Some((revision, response)) = response {
            history.record_response(at, *revision, response.clone());
        }
    }
    history
}

fn writes() -> Vec<(ClientRequest, Option<(i64, ClientResponse)>)> {
    vec![
        (put_request("0."), Some((2, ClientResponse::Done))),
        (put_request("1."), Some((3, ClientResponse::Done))),
        (
            ClientRequest::Delete(Keys::One("a".to_owned())),
            Some((4, ClientResponse::Deleted(1))),
        ),
    ]
}

fn with(more: Vec<(ClientRequest, Option<(i64, ClientResponse)>)>) -> History {
    history(&[writes(), more].concat())
}

#[test]
fn linearizable_histories_pass() {
    assert_eq!(history(&writes()).check(&log()).wrong, [""; 0]);

    let txn = |unless_changed_after| ClientRequest::Txn {
        key: "a".to_owned(),
        unless_changed_after,
        writes: vec![("a".to_owned(), None)],
        lease: 0,
    };
    let more = vec![
        (read(false), Some((4, ClientResponse::Read(Pairs::new())))),
        (read(true), Some((3, ClientResponse::Read(a("1.", 3, 2))))),
        (
            ClientRequest::Delete(Keys::One("a".to_owned())),
            Some((4, ClientResponse::Deleted(0))),
        ),
        (txn(3), Some((4, ClientResponse::Txn(Err(Pairs::new()))))),
        (txn(0), Some((4, ClientResponse::Txn(Ok(false))))),
        (put_request("8."), None),
    ];
    assert_eq!(with(more).check(&log()).wrong, [""; 0]);

    let mut lost = writes();
    lost[1].1 = None;
    assert_eq!(
        history(&lost).check(&log()).wrong,
        [""; 0],
        "a write without a response may have taken effect"
    );

    lost[2].1 = None;
    assert_eq!(
        history(&lost).check(&log()).wrong,
        [""; 0],
        "a delete without a response may have taken effect"
    );
}

#[test]
fn lost_writes_are_detected() {
    assert!(
        !with(vec![(put_request("3."), Some((5, ClientResponse::Done)))])
            .check(&log())
            .wrong
            .is_empty(),
        "beyond the log"
    );
    let mut wrong = writes();
    wrong[1] = (put_request("1.other"), Some((3, ClientResponse::Done)));
    assert!(
        !history(&wrong).check(&log()).wrong.is_empty(),
        "another value"
    );
    wrong[1] = (put_request("1."), Some((2, ClientResponse::Done)));
    assert!(
        !history(&wrong).check(&log()).wrong.is_empty(),
        "another revision"
    );
}

/// Checks requests without a response, against a log in which `a` and `b` were put with lease 7 before `revisions`.
fn check_unacknowledged(requests: &[ClientRequest], revisions: &[&[Published]]) -> Checked {
    let pair = Pair {
        value: "v".into(),
        created: 1,
        modified: 1,
        version: 1,
        lease: 7,
    };
    let mut log = Log::with_pairs(
        1,
        ["a", "b"].map(|key| (key.to_owned(), pair.clone())).into(),
    );
    for changes in revisions {
        log.publish(changes[0].revision, changes, Duration::ZERO)
            .unwrap();
    }
    let operations: Vec<_> = requests
        .iter()
        .map(|request| (request.clone(), None))
        .collect();
    history(&operations).check(&log)
}

#[test]
fn partial_writes_are_detected() {
    let txn = [ClientRequest::unconditional_txn(
        ["c", "d"]
            .map(|key| (key.to_owned(), Some("0.".into())))
            .into(),
    )];
    let both = [put(2, "c", "0.", 2, 1), put(2, "d", "0.", 2, 1)];
    assert_eq!(check_unacknowledged(&txn, &[]).wrong, [""; 0]);
    assert_eq!(check_unacknowledged(&txn, &[&both]).wrong, [""; 0]);
    assert!(
        !check_unacknowledged(&txn, &[&both[..1]]).wrong.is_empty(),
        "half"
    );
    assert!(
        !check_unacknowledged(&[], &[&both[..1]]).wrong.is_empty(),
        "no client has sent it"
    );
}

#[test]
fn unexpected_deletes_are_detected() {
    let (a, b) = (delete(2, "a"), delete(2, "b"));
    let expired = check_unacknowledged(&[], &[&[a.clone(), b]]);
    assert_eq!((expired.wrong.len(), expired.expiries), (0, 1));
    let first = [a];
    assert!(
        !check_unacknowledged(&[], &[&first]).wrong.is_empty(),
        "its lease has another key"
    );
    let put_c = ClientRequest::Put {
        key: "c".to_owned(),
        value: "0.".into(),
        lease: 0,
    };
    let all = ["a", "b", "c"].map(|key| delete(3, key));
    assert!(
        !check_unacknowledged(&[put_c], &[&[put(2, "c", "0.", 2, 1)], &all])
            .wrong
            .is_empty(),
        "one has no lease"
    );

    let delete_a = ClientRequest::Delete(Keys::One("a".to_owned()));
    let twice: [&[_]; 3] = [&first, &[put(3, "a", "0.", 3, 1)], &[delete(4, "a")]];
    let mut requests = vec![put_request("0."), delete_a.clone()];
    assert_eq!(check_unacknowledged(&requests, &twice[..2]).wrong, [""; 0]);
    assert!(
        !check_unacknowledged(&requests, &twice).wrong.is_empty(),
        "sent once"
    );
    requests.push(delete_a);
    assert_eq!(check_unacknowledged(&requests, &twice).wrong, [""; 0]);
}

#[test]
fn stale_reads_are_detected() {
    let stale = vec![(read(false), Some((3, ClientResponse::Read(a("1.", 3, 2)))))];
    assert!(!with(stale).check(&log()).wrong.is_empty());
    let torn = vec![(read(true), Some((3, ClientResponse::Read(a("0.", 2, 1)))))];
    assert!(
        !with(torn).check(&log()).wrong.is_empty(),
        "the pairs are from another revision"
    );
    let lost = vec![(
        ClientRequest::Delete(Keys::One("a".to_owned())),
        Some((3, ClientResponse::Deleted(0))),
    )];
    assert!(
        !with(lost).check(&log()).wrong.is_empty(),
        "the key existed"
    );
}

#[test]
fn repeated_early_or_unrequested_writes_are_detected() {
    let mut twice = log();
    twice
        .publish(5, &[put(5, "a", "0.", 5, 1)], Duration::ZERO)
        .unwrap();
    assert!(!history(&writes()).check(&twice).wrong.is_empty(), "twice");
    let mut early = writes();
    early.swap(0, 1);
    assert!(
        !history(&early).check(&log()).wrong.is_empty(),
        "the later request has the lower revision"
    );
    let mut nobody = writes();
    nobody[2] = (read(true), None);
    assert!(
        !history(&nobody).check(&log()).wrong.is_empty(),
        "no client has deleted the key"
    );
    let mut both = writes();
    both.insert(1, (put_request("0."), Some((2, ClientResponse::Done))));
    assert!(
        !history(&both).check(&log()).wrong.is_empty(),
        "two writes with the same revision"
    );
}

#[test]
fn early_lease_expiry_is_detected() {
    let mut log = Log::new();
    let mut first = put(2, "a", "0.", 2, 1);
    first.after.as_mut().unwrap().lease = 7;
    log.publish(2, &[first], Duration::from_secs(1)).unwrap();
    log.publish(3, &[delete(3, "a")], Duration::from_secs(9))
        .unwrap();

    let request = ClientRequest::Put {
        key: "a".to_owned(),
        value: "0.".into(),
        lease: 7,
    };
    let mut history = history(&[(request, Some((2, ClientResponse::Done)))]);
    let life = |renewed_at| LeaseLife {
        ttl: Duration::from_secs(3),
        renewed_at: Duration::from_secs(renewed_at),
        lineage: 0,
    };

    history.leases.insert(7, life(6));
    assert_eq!(history.check(&log).wrong, [""; 0]);

    history.leases.insert(7, life(7));
    assert!(
        !history.check(&log).wrong.is_empty(),
        "the lease was renewed two seconds earlier"
    );

    history.known = 3;
    let at = history.record_request("revoke".to_owned(), ClientRequest::Revoke(7));
    assert!(
        !history.check(&log).wrong.is_empty(),
        "the revocation was requested later"
    );

    if let Some(operation) = history.operations.get_mut(at) {
        operation.known = 2;
    }
    assert_eq!(history.check(&log).wrong, [""; 0], "the lease was revoked");
}
