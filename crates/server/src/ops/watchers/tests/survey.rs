use stentor_proto::introspectionpb::watchers_request::Order;
use stentor_proto::introspectionpb::{self as pb, Totals, WatchersRequest, WatchersResponse};

use super::*;
use crate::ops::watchers;

fn all() -> WatchersRequest {
    WatchersRequest::default()
}

fn survey(streams: &Fake, request: &WatchersRequest) -> WatchersResponse {
    watchers::survey(streams, &watchers::Query::new(request).unwrap(), NOW, 1).0
}

fn rows(survey: &WatchersResponse) -> Vec<(u64, i64)> {
    survey
        .watchers
        .iter()
        .map(|row| (row.stream_id, row.watch_id))
        .collect()
}

/// Creates four streams: one is synced, one is catching up, one is stalled, and one has no watchers.
fn some() -> Fake {
    Fake::of([
        (1, vec![synced(0, "/a"), synced(1, "/b")]),
        (
            2,
            vec![
                watcher(5, "/a/1", WatcherState::Unsynced, (900, 30)),
                synced(3, "/a"),
            ],
        ),
        (
            3,
            vec![
                watcher(0, "/b/1", WatcherState::Victim, (12, 4_000)),
                watcher(1, "/b", WatcherState::Victim, (12, 70)),
            ],
        ),
        (4, vec![]),
    ])
}

#[test]
fn surveys_return_the_slowest_watchers_first() {
    let found = survey(&some(), &all());
    assert_eq!(
        rows(&found),
        [(2, 5), (3, 0), (3, 1), (1, 0), (1, 1), (2, 3)]
    );

    let lags: Vec<_> = found
        .watchers
        .iter()
        .take(4)
        .map(|row| (row.lag_revisions, row.lag_ms))
        .collect();
    assert_eq!(lags, [(900, 30), (12, 4_000), (12, 70), (0, 0)]);

    let streams: Vec<_> = found.streams.iter().map(|row| row.id).collect();
    assert_eq!(streams, [1, 2, 3], "only streams with rows are listed");
    assert_eq!(
        found.totals.unwrap(),
        Totals {
            streams: 4,
            synced: 3,
            unsynced: 1,
            blocked: 2,
            matching: 6,
            slowest_lag_revisions: 900,
            slowest_lag_ms: 4_000,
            held_bytes: 4711,
            compact_revision: 7,
        }
    );

    let by_time = survey(
        &some(),
        &WatchersRequest {
            order: Order::LagTime.into(),
            ..all()
        },
    );
    assert_eq!(rows(&by_time)[..3], [(3, 0), (3, 1), (2, 5)]);
}

#[test]
fn filters_do_not_affect_the_totals() {
    let keys = |prefix: &str| WatchersRequest {
        key_prefix: prefix.to_owned().into(),
        ..all()
    };
    let found = survey(&some(), &keys("/a/"));
    assert_eq!(
        (
            rows(&found),
            found.totals.unwrap().matching,
            found.totals.unwrap().synced
        ),
        (vec![(2, 5)], 1, 3)
    );
    // A range that starts before the prefix and ends within it can also contain such a key.
    let wide = KeyInterval::interval("/", "/a/5");
    let range = Fake::of([(
        9,
        vec![WatcherReport {
            range: wide,
            ..synced(1, "")
        }],
    )]);
    assert_eq!(rows(&survey(&range, &keys("/a/"))), [(9, 1)]);
    assert_eq!(rows(&survey(&range, &keys("/b"))), []);

    let blocked = pb::WatcherState::Blocked.into();
    let found = survey(
        &some(),
        &WatchersRequest {
            states: vec![blocked],
            ..all()
        },
    );
    assert_eq!(
        (rows(&found), found.totals.unwrap().matching),
        (vec![(3, 0), (3, 1)], 2)
    );
    let found = survey(
        &some(),
        &WatchersRequest {
            states: vec![blocked],
            ..keys("/b/")
        },
    );
    assert_eq!(
        (rows(&found), found.totals.unwrap().matching),
        (vec![(3, 0)], 1)
    );
}

#[test]
fn surveys_can_list_streams() {
    let streams = |query: &WatchersRequest| {
        let found = survey(&some(), query);
        assert!(found.watchers.is_empty());
        found
            .streams
            .iter()
            .map(|row| (row.id, row.lag_revisions, row.matching))
            .collect::<Vec<_>>()
    };

    let only = WatchersRequest {
        streams_only: true,
        ..all()
    };
    assert_eq!(
        streams(&only),
        [(2, 900, 2), (3, 12, 2), (1, 0, 2), (4, 0, 0)]
    );
    assert_eq!(
        streams(&WatchersRequest {
            limit: 1,
            ..only.clone()
        }),
        [(2, 900, 2)]
    );
    assert_eq!(
        streams(&WatchersRequest {
            key_prefix: "/b".into(),
            ..only
        }),
        [(3, 12, 2), (1, 0, 1)]
    );
}

/// A million watchers on 1,000 streams, of which a few are behind.
#[test]
fn surveys_of_a_million_watchers_are_limited() {
    let behind = |stream: u64, id: i64| match (stream, id) {
        (500, 7) => watcher(7, "k", WatcherState::Unsynced, (999, 1)),
        (17, 3) => watcher(3, "k", WatcherState::Victim, (2, 9)),
        _ => synced(id, "k"),
    };
    let fake = Fake::of(
        (0..1_000).map(|stream| (stream, (0..1_000).map(|id| behind(stream, id)).collect())),
    );

    let found = survey(&fake, &WatchersRequest { limit: 5, ..all() });
    assert_eq!(rows(&found), [(500, 7), (17, 3), (0, 0), (0, 1), (0, 2)]);
    assert_eq!(
        (found.totals.unwrap().matching, found.totals.unwrap().synced),
        (1_000_000, 999_998)
    );
    assert_eq!(
        fake.visited(),
        3_000,
        "streams that can't add a row must not be visited"
    );

    let found = survey(
        &fake,
        &WatchersRequest {
            limit: 5,
            key_prefix: "k".into(),
            ..all()
        },
    );
    assert_eq!(
        (rows(&found).len(), found.totals.unwrap().matching),
        (5, 1_000_000)
    );
}
