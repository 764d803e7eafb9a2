//! Responses that the model of the servers never sends.

use stentor_proto::etcdserverpb::watch_request::RequestUnion;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::mvccpb::{Event, KeyValue};

use super::*;

fn after_revision_10() -> Spec {
    Spec::new(KeyRange::all(), StartPoint::After(at(10)))
}

/// Returns a group that has asked a store at revision 20 to create one watcher.
fn creating(spec: Spec, now: Instant) -> (WatcherGroup, WatchBuffer) {
    let buffer = WatchBuffer::new(1000, OptionalItems::default());
    let mut group = new_group();
    group.add(0, Watcher::new(spec, buffer.clone()), now);
    group.opened(Endpoint::parse("a:1").unwrap(), now);
    group.version(ServerVersion::parse("3.7.0"), now);
    group.handle_read_result(1, &store_at(at(20), CLUSTER), now);

    assert_eq!(requested_starts(&mut group), [11]);
    (group, buffer)
}

/// Takes all actions, and returns the start revisions of the create requests among them.
fn requested_starts(group: &mut WatcherGroup) -> Vec<i64> {
    let mut starts = Vec::new();
    while let Some(action) = group.next_action() {
        if let Action::Send(request) = action
            && let Some(RequestUnion::CreateRequest(create)) = request.request_union
        {
            starts.push(create.start_revision);
        }
    }
    starts
}

/// Returns a response for watcher 0 with a put at each of the revisions.
fn puts(revisions: &[i64]) -> WatchResponse {
    let put = |&mod_revision: &i64| Event {
        kv: Some(KeyValue {
            key: "k".into(),
            mod_revision,
            ..KeyValue::default()
        }),
        ..Event::default()
    };

    WatchResponse {
        events: revisions.iter().map(put).collect(),
        ..response(0, 20)
    }
}

/// Takes all items, and returns the revisions of the events in batches, and of those in raw responses.
fn taken_revisions(buffer: &WatchBuffer) -> (Vec<i64>, Vec<Vec<i64>>) {
    let mut events = Vec::new();
    let mut responses = Vec::new();
    while let Some(item) = take(buffer) {
        match item.unwrap() {
            WatchItem::Events(batch) => {
                events.extend(batch.iter().map(|event| event.revision().get()));
            }
            WatchItem::Response(response) => {
                let pairs = response.events.into_iter().filter_map(|event| event.kv);
                responses.push(pairs.map(|kv| kv.mod_revision).collect());
            }
            other => panic!("unexpected {other:?}"),
        }
    }
    (events, responses)
}

#[test]
fn nothing_of_an_invalid_response_is_delivered_and_its_events_are_requested_again() {
    let mut without_pair = puts(&[12, 13]);
    without_pair.events.push(Event::default());
    let gap = |gap| WatchResponse { gap, ..puts(&[13]) };

    for (what, net_changes, invalid) in [
        ("an event without a pair", false, without_pair),
        ("descending revisions", false, puts(&[12, 14, 13])),
        ("an unrequested gap", false, gap(GapPart::End.into())),
        ("an unknown part of a gap", true, gap(99)),
    ] {
        let mut now = Instant::now();
        let spec = Spec {
            net_changes,
            backpressure: net_changes.then_some(crate::transport::Purpose::PacedWatch),
            responses: true,
            ..after_revision_10()
        };
        let (mut group, buffer) = creating(spec, now);
        group.received(created(0, 20), now);
        group.received(puts(&[11]), now);

        group.received(invalid, now);
        assert!(matches!(group.next_action(), Some(Action::Close)), "{what}");

        now = group.wake_at().unwrap();
        group.tick(now);
        group.opened(Endpoint::parse("a:1").unwrap(), now);
        group.version(ServerVersion::parse("3.7.0"), now);
        group.handle_read_result(2, &store_at(at(20), CLUSTER), now);
        assert_eq!(requested_starts(&mut group), [12], "{what}");

        group.received(created(0, 20), now);
        group.received(puts(&[12, 13, 14]), now);
        let (events, responses) = taken_revisions(&buffer);
        assert_eq!(events, [11, 12, 13, 14], "{what}");
        assert_eq!(responses, [vec![11], vec![12, 13, 14]], "{what}");
    }
}

/// Behind a proxy, the stream may reach another cluster than the read, or change its cluster without a break.
#[test]
fn any_response_of_another_cluster_ends_a_watch_at_its_position() {
    for mut foreign in [created(0, 20), puts(&[11]), notification(20)] {
        let what = format!("{foreign:?}");
        let now = Instant::now();
        let (mut group, buffer) = creating(after_revision_10(), now);
        if !foreign.created {
            group.received(created(0, 20), now);
            group.request_progress(now);
        }

        foreign.header.as_mut().unwrap().cluster_id = CLUSTER + 1;
        group.received(foreign, now);

        let error = take(&buffer).expect(&what).expect_err(&what);
        assert_eq!(error.kind(), ErrorKind::HistoryReset, "{what}");
        assert_eq!(buffer.position(), Some(at(10)), "{what}");
        assert!(group.is_empty(), "{what}");
    }
}

#[test]
fn raw_responses_repeat_no_event() {
    let now = Instant::now();
    let spec = Spec {
        responses: true,
        ..after_revision_10()
    };
    let (mut group, buffer) = creating(spec, now);
    group.received(created(0, 20), now);

    for revisions in [&[10, 11, 12][..], &[11, 12], &[12, 13]] {
        group.received(puts(revisions), now);
    }

    let (events, responses) = taken_revisions(&buffer);
    assert_eq!(events, [11, 12, 13]);
    assert_eq!(responses, [vec![11, 12], vec![13]]);
}
