use prost::Message;
use stentor_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use stentor_proto::mvccpb::event::EventType;
use stentor_proto::mvccpb::{Event, KeyValue};

use super::*;

fn response(id: i64, revision: i64) -> WatchResponse {
    WatchResponse {
        header: Some(ResponseHeader { revision, ..Default::default() }),
        watch_id: id,
        ..Default::default()
    }
}

fn created(id: i64) -> WatchResponse {
    WatchResponse { created: true, ..response(id, 1) }
}

fn events(id: i64, revisions: &[i64]) -> WatchResponse {
    let event = |&mod_revision: &i64| Event {
        kv: Some(KeyValue { mod_revision, value: 400_u64.to_le_bytes().to_vec().into(), ..Default::default() }),
        ..Default::default()
    };
    WatchResponse { events: revisions.iter().map(event).collect(), ..response(id, 1) }
}

/// Returns the observations when these responses arrive on a stream at time 1,000, after a progress request at time
/// 100.
fn seen(responses: &[WatchResponse]) -> Observations {
    let (mut seen, state) = (Observations::default(), State::default());
    state.progress_requests.borrow_mut().push(100);
    let mut reader = Reader { state: &state, seen: &mut seen, now: 1_000, timed: true, recorded: true };
    for response in responses {
        reader.response(&response.encode_to_vec()).unwrap();
    }
    seen
}

#[test]
fn ordered_events_are_counted_and_timed() {
    let seen = seen(&[created(0), created(1), events(0, &[5, 6]), events(1, &[6]), events(0, &[9])]);
    assert_eq!((seen.created, seen.events, seen.responses, seen.disordered), (2, 4, 3, 0));
    assert_eq!((seen.latency.len(), seen.latency.max()), (4, 600));
    assert_eq!(seen.arrivals, [(5, 1_000), (6, 1_000), (6, 1_000), (9, 1_000)]);
    assert!(seen.failures.is_empty());
}

#[test]
fn repeated_or_late_events_are_detected() {
    assert_eq!(seen(&[created(0), events(0, &[5, 6]), events(0, &[6])]).disordered, 1, "twice");
    assert_eq!(seen(&[created(0), events(0, &[5, 7, 6])]).disordered, 1, "late");
    assert_eq!(
        seen(&[created(0), response(-1, 8), events(0, &[8, 9])]).disordered,
        1,
        "an event after progress was reported for its revision"
    );
    assert_eq!(
        seen(&[created(0), created(1), response(1, 8), events(0, &[8])]).disordered,
        0,
        "progress of another watcher"
    );
}

#[test]
fn a_revision_may_delete_several_keys() {
    let deletion = |revisions: &[i64]| {
        let mut response = events(0, revisions);
        response.events.iter_mut().for_each(|event| event.r#type = EventType::Delete.into());
        response
    };
    let together = seen(&[created(0), events(0, &[5]), deletion(&[7, 7, 7])]);
    assert_eq!((together.events, together.disordered, together.latency.len()), (4, 0, 1));
    assert_eq!(seen(&[created(0), deletion(&[7]), deletion(&[7])]).disordered, 1, "twice");
}

#[test]
fn a_notification_answers_a_progress_request_once() {
    let answered = seen(&[created(0), response(-1, 8), response(-1, 9)]);
    assert_eq!((answered.progress.len(), answered.progress.max()), (1, 900));
    assert!(seen(&[created(0), response(0, 8)]).progress.is_empty(), "a periodic notification answers no request");
}

#[test]
fn protocol_violations_are_failures() {
    for wrong in [
        &[created(1)][..],
        &[created(0), created(0)],
        &[events(0, &[1])],
        &[created(0), WatchResponse { canceled: true, ..response(0, 1) }],
    ] {
        assert_eq!(seen(wrong).failures.len(), 1, "{wrong:?}");
    }
}
