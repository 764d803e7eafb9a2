use stentor_proto::etcdserverpb::ResponseHeader;

use super::*;

/// `a` is put at 2 and 3, `b` also at 3, and `a` is deleted at 4.
fn events() -> Vec<Event> {
    let pair = |key: &'static str, create_revision, mod_revision, version| {
        Some(KeyValue {
            key: key.into(),
            create_revision,
            mod_revision,
            version,
            ..KeyValue::default()
        })
    };
    let put = |kv, prev_kv| Event {
        r#type: EventType::Put.into(),
        kv,
        prev_kv,
    };
    let delete = Event {
        r#type: EventType::Delete.into(),
        kv: pair("a", 0, 4, 0),
        prev_kv: pair("a", 2, 3, 2),
    };
    vec![
        put(pair("a", 2, 2, 1), None),
        put(pair("a", 2, 3, 2), pair("a", 2, 2, 1)),
        put(pair("b", 3, 3, 1), None),
        delete,
    ]
}

/// The log of these events, compacted at revision 3.
fn log() -> Log {
    let mut log = Log::new();
    log.publish_events(&events()).unwrap();
    log.compactions.insert(3);
    log
}

fn response(revision: i64, events: &[Event]) -> WatchResponse {
    let header = Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    });
    WatchResponse {
        header,
        events: events.to_vec(),
        ..WatchResponse::default()
    }
}

fn fragment(events: &[Event]) -> WatchResponse {
    WatchResponse {
        fragment: true,
        ..response(4, events)
    }
}

fn created(revision: i64) -> WatchResponse {
    WatchResponse {
        created: true,
        ..response(revision, &[])
    }
}

fn compacted(at: i64) -> WatchResponse {
    WatchResponse {
        canceled: true,
        compact_revision: at,
        ..response(4, &[])
    }
}

/// Returns the ledger of a watcher of all keys that was created at a revision, and has received these responses.
fn received(created_at: i64, responses: &[WatchResponse]) -> Result<Ledger, String> {
    let mut ledger = Ledger::default();
    ledger.requested(WatchCreateRequest {
        range_end: "\0".into(),
        prev_kv: true,
        progress_notify: true,
        fragment: true,
        ..Default::default()
    });
    [created(created_at)]
        .iter()
        .chain(responses)
        .try_for_each(|response| ledger.took(response))?;
    Ok(ledger)
}

#[test]
fn correct_streams_pass() {
    let e = events();
    for responses in [
        vec![response(4, &e)],
        vec![
            response(2, &e[..1]),
            response(2, &[]),
            response(4, &e[1..]),
            response(4, &[]),
        ],
        vec![fragment(&e[..2]), response(4, &e[2..]), response(5, &[])],
        vec![compacted(3)],
    ] {
        received(1, &responses)
            .unwrap()
            .check(&log(), true)
            .unwrap();
    }
}

#[test]
fn violations_are_detected() {
    let e = events();
    let swapped = [e[0].clone(), e[2].clone(), e[1].clone(), e[3].clone()];
    let without_previous_pair = [
        e[0].clone(),
        Event {
            prev_kv: None,
            ..e[1].clone()
        },
        e[2].clone(),
    ];

    let violations = [
        ("missing", vec![response(4, &e[1..])]),
        (
            "missing in between",
            vec![response(2, &e[..1]), response(4, &e[3..])],
        ),
        (
            "missing in a revision",
            vec![response(3, &e[..2]), response(4, &e[3..])],
        ),
        ("an incomplete revision", vec![response(3, &e[..2])]),
        (
            "a split revision",
            vec![response(3, &e[..2]), response(4, &e[2..])],
        ),
        ("repeated", vec![response(2, &e[..1]), response(4, &e)]),
        (
            "the last event repeated",
            vec![response(4, &e), response(4, &e[3..])],
        ),
        (
            "reordered",
            vec![response(4, &e[1..]), response(2, &e[..1])],
        ),
        ("reordered in a revision", vec![response(4, &swapped)]),
        (
            "no previous pair",
            vec![response(4, &without_previous_pair)],
        ),
        ("ahead of its header", vec![response(3, &e)]),
        (
            "progress ahead of later events",
            vec![response(2, &[]), response(4, &e)],
        ),
        (
            "progress ahead of missing events",
            vec![response(2, &e[..1]), response(3, &[])],
        ),
        (
            "progress between fragments",
            vec![fragment(&e[..2]), response(3, &[]), response(4, &e[2..])],
        ),
        (
            "events after a cancellation",
            vec![compacted(3), response(4, &e)],
        ),
        (
            "a needless cancellation",
            vec![response(2, &e[..1]), compacted(3)],
        ),
        (
            "a cancellation after the compacted revision",
            vec![response(3, &e[..3]), compacted(3)],
        ),
        ("an invented compaction", vec![compacted(4)]),
    ];

    for (what, responses) in violations {
        let checked = received(1, &responses).and_then(|ledger| ledger.check(&log(), false));
        assert!(checked.is_err(), "{what}");
    }
}

#[test]
fn only_a_settled_stream_must_be_complete() {
    let e = events();
    for last in [response(2, &e[..1]), response(3, &e[..3]), fragment(&e)] {
        let ledger = received(1, &[last]).unwrap();
        ledger.check(&log(), false).unwrap();
        assert!(ledger.check(&log(), true).is_err());
    }
}

#[test]
fn watchers_resume_after_their_last_complete_response() {
    let e = events();
    // The second watcher has no events yet, so it resumes after the revision at which it was first created.
    for ledger in [
        received(1, &[response(2, &e[..1]), fragment(&e[1..2])]),
        received(2, &[]),
    ] {
        let mut ledger = ledger.unwrap();
        assert_eq!(ledger.resume()[0].start_revision, 3);
        ledger.took(&created(3)).unwrap();
        ledger.took(&response(4, &e[1..])).unwrap();
        ledger.check(&log(), true).unwrap();
    }
}

fn gap(part: GapPart, revision: i64, events: &[Event]) -> WatchResponse {
    let mut response = response(revision, events);
    response.set_gap(part);
    for event in &mut response.events {
        event.prev_kv = None;
    }
    response
}

/// Checks a gap from revision 2 to 3 with these responses between its marks.
fn check_gap(inside: &[WatchResponse]) -> Result<(), String> {
    let mut ledger = received(1, &[])?;
    ledger.watchers.get_mut(&0).unwrap().request.net_changes = true;

    ledger.took(&gap(GapPart::Begin, 1, &[]))?;
    for response in inside {
        ledger.took(response)?;
    }
    ledger.took(&gap(GapPart::End, 3, &[]))?;
    ledger.took(&response(4, &events()[3..]))?;
    ledger.check(&log(), true)
}

#[test]
fn a_gap_must_be_requested_and_have_exactly_the_last_changes() {
    let e = events();
    let right = gap(GapPart::Changes, 1, &e[1..3]);
    check_gap(std::slice::from_ref(&right)).unwrap();
    assert!(received(1, &[gap(GapPart::Begin, 1, &[])]).is_err());

    for (what, inside) in [
        ("missing", vec![gap(GapPart::Changes, 1, &e[1..2])]),
        (
            "outdated",
            vec![gap(GapPart::Changes, 1, &[e[0].clone(), e[2].clone()])],
        ),
        ("too new", vec![gap(GapPart::Changes, 1, &e[2..])]),
        ("repeated", vec![right.clone(), right.clone()]),
        ("passed by progress", vec![right.clone(), response(2, &[])]),
        ("begun twice", vec![gap(GapPart::Begin, 1, &[]), right]),
    ] {
        assert!(check_gap(&inside).is_err(), "{what}");
    }
}
