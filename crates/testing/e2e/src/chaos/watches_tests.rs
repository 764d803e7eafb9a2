use stentor_checks::log::Published;
use stentor_proto::etcdserverpb::ResponseHeader;
use stentor_proto::mvccpb::KeyValue;
use stentor_proto::mvccpb::event::EventType;

use super::*;

fn pair(key: &'static str, value: &'static str, created: i64, revision: i64, version: i64) -> KeyValue {
    KeyValue {
        key: key.into(),
        value: value.into(),
        create_revision: created,
        mod_revision: revision,
        version,
        lease: 0,
    }
}

/// `a` is put at 2 and 3, `b` also at 3, and `a` is deleted at 4.
fn events() -> Vec<Event> {
    let (first, second) = (pair("a", "1.", 2, 2, 1), pair("a", "2.", 2, 3, 2));
    let put = |kv: &KeyValue, before: Option<&KeyValue>| Event {
        kv: Some(kv.clone()),
        prev_kv: before.cloned(),
        ..Event::default()
    };
    let delete = Event {
        r#type: EventType::Delete.into(),
        kv: Some(KeyValue { key: "a".into(), mod_revision: 4, ..KeyValue::default() }),
        prev_kv: Some(second.clone()),
    };
    vec![put(&first, None), put(&second, Some(&first)), put(&pair("b", "2.", 3, 3, 1), None), delete]
}

fn log() -> Log {
    let mut log = Log::new();
    let events = events();
    for revision in 2..=4 {
        let changes = events.iter().map(|event| Published::of_event(event).unwrap());
        let changes: Vec<_> = changes.filter(|change| change.revision == revision).collect();
        log.publish(revision, &changes, Duration::ZERO).unwrap();
    }
    log
}

fn response(revision: i64, events: &[Event]) -> WatchResponse {
    let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
    WatchResponse { header, events: events.to_vec(), ..WatchResponse::default() }
}

/// A watch from revision 2 on that receives all these events and is ended by its program.
fn record(responses: &[WatchResponse]) -> Result<Record> {
    let selection = Selection { keys: Keys::All, prev_kv: true, skip_puts: false, skip_deletes: false };
    let options = WatchOptions { selection, start: 2, progress: true, fragment: true, needs_leader: false };
    let mut record = Record::new(options);
    for response in responses {
        record.take(response)?;
    }
    record.end.get_or_insert(None);
    Ok(record)
}

fn check(responses: &[WatchResponse]) -> Result<()> {
    record(responses)?.check(&log())
}

#[test]
fn complete_watch_histories_pass() {
    let e = events();
    check(&[response(4, &e)]).unwrap();
    check(&[response(2, &e[..1]), response(2, &[]), response(4, &e[1..]), response(4, &[])]).unwrap();
    check(&[response(3, &e[..3])]).unwrap();
}

#[test]
fn missing_repeated_or_reordered_events_are_detected() {
    let e = events();
    let swapped = [e[0].clone(), e[2].clone(), e[1].clone(), e[3].clone()];
    for (what, responses) in [
        ("missing", vec![response(4, &e[1..])]),
        ("missing in between", vec![response(2, &e[..1]), response(4, &e[3..])]),
        ("missing of a revision", vec![response(3, &e[..2]), response(4, &e[3..])]),
        ("torn", vec![response(3, &e[..2])]),
        ("repeated", vec![response(2, &e[..1]), response(4, &e)]),
        ("reordered", vec![response(4, &e[1..]), response(2, &e[..1])]),
        ("reordered in a revision", vec![response(4, &swapped)]),
        ("ahead of its header", vec![response(3, &e)]),
        ("progress ahead of the delivered events", vec![response(2, &e[..1]), response(3, &[])]),
    ] {
        assert!(check(&responses).is_err(), "{what}");
    }
    let mut another = e.clone();
    another[1].prev_kv = None;
    assert!(check(&[response(4, &another)]).is_err(), "another pair before");
}

#[test]
fn incomplete_watches_are_detected() {
    let mut short = record(&[response(3, &events()[..3])]).unwrap();
    short.end = None;
    assert!(short.missing(&log()).is_some());
    assert!(short.check(&log()).is_err());
}

#[test]
fn watches_may_end_only_at_actual_compactions() {
    let compacted = |at| WatchResponse { canceled: true, compact_revision: at, ..WatchResponse::default() };
    let mut log = log();
    assert!(record(&[compacted(3)]).unwrap().check(&log).is_err(), "history was not compacted");
    log.compactions.insert(3);
    record(&[compacted(3)]).unwrap().check(&log).unwrap();
    let had = record(&[response(3, &events()[..3]), compacted(3)]).unwrap();
    assert!(had.check(&log).is_err(), "the watch had already received the compacted revisions");
}

#[test]
fn watches_without_a_start_begin_at_the_members_revision() {
    let created = |revision| WatchResponse { created: true, ..response(revision, &[]) };
    let mut now = record(&[]).unwrap();
    (now.options.start, now.start, now.cursor) = (0, None, 0);
    now.take(&created(2)).unwrap();
    now.take(&created(3)).unwrap();
    now.take(&response(4, &events()[1..])).unwrap();
    now.check(&log()).unwrap();
    assert!(now.take(&response(4, &events()[3..])).is_err(), "again");
}

#[test]
fn fragments_are_combined() {
    let e = events();
    let mut parts = Vec::new();
    assert_eq!(join_fragments(&mut parts, WatchResponse { fragment: true, ..response(4, &e[..2]) }), None);
    assert_eq!(join_fragments(&mut parts, response(4, &e[2..])), Some(response(4, &e)));
    assert_eq!(join_fragments(&mut parts, response(5, &[])), Some(response(5, &[])), "no fragment is left");
}
