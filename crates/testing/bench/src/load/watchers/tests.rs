use stentor_proto::etcdserverpb::ResponseHeader;
use stentor_proto::mvccpb::event::EventType::{self, Delete, Put};
use stentor_proto::mvccpb::{Event, KeyValue};

use super::*;

fn progress(watch_id: i64, revision: i64) -> WatchResponse {
    WatchResponse {
        header: Some(ResponseHeader {
            revision,
            ..Default::default()
        }),
        watch_id,
        ..Default::default()
    }
}

fn event(kind: EventType, mod_revision: i64) -> Event {
    let pair = KeyValue {
        mod_revision,
        value: 40_u64.to_le_bytes().to_vec().into(),
        ..Default::default()
    };
    Event {
        r#type: kind.into(),
        kv: Some(pair),
        prev_kv: None,
    }
}

fn events(id: i64, kind: EventType, revisions: &[i64]) -> WatchResponse {
    WatchResponse {
        events: revisions
            .iter()
            .map(|&revision| event(kind, revision))
            .collect(),
        ..progress(id, 1)
    }
}

/// Lets responses arrive at time 100, on a stream with two watchers and a progress request from time 10.
fn seen(responses: &[WatchResponse]) -> Result<WatchObservations> {
    let mut seen = WatchObservations {
        timed: true,
        ..WatchObservations::default()
    };
    let state = StreamState::default();
    state.progress_requests.borrow_mut().push(10);

    let created = [0, 1].map(|id| WatchResponse {
        created: true,
        ..progress(id, 1)
    });
    for response in created.iter().chain(responses) {
        state.check(&response.encode_to_vec(), 100, &mut seen)?;
    }
    Ok(seen)
}

#[test]
fn ordered_events_are_counted_and_timed() {
    let seen = seen(&[
        events(0, Put, &[5, 6]),
        events(1, Put, &[6]),
        events(0, Delete, &[7, 7]),
    ])
    .unwrap();
    assert_eq!(
        (seen.created, seen.events.received, seen.events.disordered),
        (2, 5, 0)
    );
    assert_eq!(
        (seen.latency.count(), seen.latency.micros(100.0)),
        (3, 0.06)
    );
}

fn disordered(responses: &[WatchResponse]) -> u64 {
    seen(responses).unwrap().events.disordered
}

#[test]
fn repeated_or_late_events_are_detected() {
    assert_eq!(
        disordered(&[events(0, Put, &[5, 6]), events(0, Put, &[6])]),
        1
    );
    assert_eq!(
        disordered(&[events(0, Delete, &[7]), events(0, Delete, &[7])]),
        1
    );
    assert_eq!(disordered(&[events(0, Put, &[5, 7, 6])]), 1);

    assert_eq!(disordered(&[progress(-1, 8), events(0, Put, &[8, 9])]), 1);
    assert_eq!(disordered(&[progress(0, 8), events(0, Put, &[8, 9])]), 1);
    assert_eq!(
        disordered(&[progress(1, 8), events(0, Put, &[8])]),
        0,
        "progress of another watcher"
    );
}

#[test]
fn a_notification_completes_a_progress_request_once() {
    let latency = seen(&[progress(-1, 8), progress(-1, 9)]).unwrap().progress;
    assert_eq!((latency.count(), latency.micros(100.0)), (1, 0.09));
    assert_eq!(
        seen(&[progress(0, 8)]).unwrap().progress.count(),
        0,
        "a periodic notification completes no request"
    );
}

#[test]
fn protocol_violations_are_failures() {
    let created_again = WatchResponse {
        created: true,
        ..progress(1, 1)
    };
    for wrong in [
        created_again,
        events(2, Put, &[1]),
        WatchResponse {
            canceled: true,
            ..progress(0, 1)
        },
    ] {
        assert!(seen(std::slice::from_ref(&wrong)).is_err(), "{wrong:?}");
    }
}
