//! Finds the slowest watchers, of which there may be any number, and merges the surveys of several members.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use stentor_proto::introspectionpb::watchers_request::Order;
use stentor_proto::introspectionpb::{Totals, WatcherState, WatchersRequest, WatchersResponse};
use stentor_proto::{KeyInterval, Revision};
use stentor_watch::engine::{StreamReport, WatcherReport};
use tonic::Status;

use super::lag::{Lag, Now};
use super::rows;
use super::streams::{OpenStream as _, Streams};
use crate::ops::row_limits::Rows;

/// Number of watchers or streams in a response.
const ROWS: Rows = Rows {
    default: 100,
    max: 10_000,
};

const STATES: [WatcherState; 3] = [
    WatcherState::Synced,
    WatcherState::Unsynced,
    WatcherState::Blocked,
];

/// A validated request for a survey.
#[derive(Clone, Debug)]
pub(crate) struct Query {
    /// Selects watchers with a range that intersects this one; `None` for all.
    keys: Option<KeyInterval>,
    /// Selects watchers in one of these states.
    states: BTreeSet<WatcherState>,
    order: Order,
    /// Maximum number of rows.
    pub(crate) limit: usize,
    /// Returns streams instead of watchers. Watchers are then visited only if the filters require it.
    pub(crate) streams_only: bool,
}

impl Query {
    /// Fails if the request names an unknown state.
    pub(crate) fn new(request: &WatchersRequest) -> Result<Query, Status> {
        let known = |&state: &i32| {
            let found = STATES.into_iter().find(|known| *known as i32 == state);
            found.ok_or_else(|| Status::invalid_argument(format!("unknown watcher state {state}")))
        };
        let states: BTreeSet<_> = request.states.iter().map(known).collect::<Result<_, _>>()?;
        Ok(Query {
            keys: (!request.key_prefix.is_empty())
                .then(|| KeyInterval::prefix(request.key_prefix.clone())),
            states: if states.is_empty() {
                STATES.into()
            } else {
                states
            },
            order: request.order(),
            limit: ROWS.limit(request.limit),
            streams_only: request.streams_only,
        })
    }

    fn admits(&self, watcher: &WatcherReport) -> bool {
        self.states.contains(&rows::state(watcher.state))
            && self
                .keys
                .as_ref()
                .is_none_or(|keys| watcher.range.overlaps(keys))
    }

    /// Returns the number of a stream's watchers in the selected states.
    fn count(&self, stream: &StreamReport) -> u64 {
        let counts = STATES
            .iter()
            .zip([stream.synced, stream.unsynced, stream.victims]);
        counts
            .filter(|(state, _)| self.states.contains(state))
            .map(|(_, count)| count)
            .sum()
    }

    /// Returns a sort key that puts the largest lag first.
    fn rank(&self, Lag { revisions, ms }: Lag) -> Reverse<(u64, u64)> {
        match self.order {
            Order::LagRevisions => Reverse((revisions, ms)),
            Order::LagTime => Reverse((ms, revisions)),
        }
    }

    /// Sorts the rows, and keeps the first `limit` ones.
    pub(crate) fn keep_slowest(&self, response: &mut WatchersResponse, limit: usize) {
        let rank = |revisions, ms| self.rank(Lag { revisions, ms });
        if self.streams_only {
            response
                .streams
                .sort_by_cached_key(|stream| rank(stream.lag_revisions, stream.lag_ms));
            response.streams.truncate(limit);
        } else {
            response
                .watchers
                .sort_by_cached_key(|watcher| rank(watcher.lag_revisions, watcher.lag_ms));
            response.watchers.truncate(limit);
            let listed: BTreeSet<_> = response
                .watchers
                .iter()
                .map(|row| (row.member_id, row.stream_id))
                .collect();
            response
                .streams
                .retain(|stream| listed.contains(&(stream.member_id, stream.id)));
        }
    }
}

/// Returns the slowest watchers or streams of this member, and the revision from which their lags are computed.
///
/// Streams that can't contribute a row are skipped, except if a key range is given: then every watcher is visited
/// once. Holds no more watchers at a time than it returns.
pub(crate) fn survey(
    streams: &impl Streams,
    query: &Query,
    now_unix_ms: u64,
    member_id: u64,
) -> (WatchersResponse, Revision) {
    let tip = streams.revisions();
    let now = Now::at(tip, now_unix_ms);
    let mut response = WatchersResponse {
        now_unix_ms,
        ..WatchersResponse::default()
    };
    let totals = response.totals.insert(Totals {
        held_bytes: streams.held_bytes(),
        compact_revision: tip.compacted.map_or(-1, Revision::get),
        ..Totals::default()
    });
    let has_filter = query.keys.is_some() || query.states.len() < STATES.len();
    let mut sampled: Vec<_> = streams
        .streams()
        .into_iter()
        .map(|stream| (stream.report(), stream))
        .collect();
    // The slowest streams come first, so that their watchers rule out those of most others.
    sampled.sort_by_key(|(report, _)| (query.rank(now.of_stream(report)), report.id));

    // Watchers by rank, stream id and watcher id.
    let mut slowest = BTreeMap::new();
    let would_list = |slowest: &BTreeMap<_, _>, place| {
        !query.streams_only
            && (slowest.len() < query.limit || slowest.keys().next_back() > Some(&place))
    };
    for (report, stream) in &sampled {
        let lag = now.of_stream(report);
        let mut matching = query.count(report);
        if matching > 0
            && (query.keys.is_some()
                || would_list(&slowest, (query.rank(lag), report.id, i64::MIN)))
        {
            let mut admitted = 0;
            stream.watchers(&mut |watcher| {
                if !query.admits(&watcher) {
                    return;
                }
                admitted += 1;
                let place = (query.rank(now.of_watcher(&watcher)), report.id, watcher.id);
                if would_list(&slowest, place) {
                    if slowest.len() == query.limit {
                        slowest.pop_last();
                    }
                    slowest.insert(place, watcher);
                }
            });
            if query.keys.is_some() {
                matching = admitted;
            }
        }
        if query.streams_only
            && response.streams.len() < query.limit
            && (matching > 0 || !has_filter)
        {
            response
                .streams
                .push(rows::stream(report, lag, matching, member_id));
        }
        totals.streams += 1;
        totals.synced += report.synced;
        totals.unsynced += report.unsynced;
        totals.blocked += report.victims;
        totals.matching += matching;
        totals.slowest_lag_revisions = totals.slowest_lag_revisions.max(lag.revisions);
        totals.slowest_lag_ms = totals.slowest_lag_ms.max(lag.ms);
    }

    let mut listed = BTreeSet::new();
    for ((_, stream_id, _), watcher) in slowest {
        response.watchers.push(rows::watcher(
            &watcher,
            now.of_watcher(&watcher),
            stream_id,
            member_id,
        ));
        listed.insert(stream_id);
    }
    sampled.retain(|(report, _)| listed.contains(&report.id));
    sampled.sort_by_key(|(report, _)| report.id);
    response.streams.extend(
        sampled
            .iter()
            .map(|(report, _)| rows::stream(report, now.of_stream(report), 0, member_id)),
    );
    (response, tip.revision)
}

/// Adds the totals and the rows of another member. Call [`Query::keep_slowest`] afterwards.
pub(crate) fn merge(all: &mut WatchersResponse, other: WatchersResponse) {
    let totals = all.totals.get_or_insert_default();
    let more = other.totals.unwrap_or_default();
    totals.streams += more.streams;
    totals.synced += more.synced;
    totals.unsynced += more.unsynced;
    totals.blocked += more.blocked;
    totals.matching += more.matching;
    totals.held_bytes += more.held_bytes;
    totals.slowest_lag_revisions = totals.slowest_lag_revisions.max(more.slowest_lag_revisions);
    totals.slowest_lag_ms = totals.slowest_lag_ms.max(more.slowest_lag_ms);
    all.watchers.extend(other.watchers);
    all.streams.extend(other.streams);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survey_requests_are_validated() {
        let rows = |limit| {
            Query::new(&WatchersRequest {
                limit,
                ..Default::default()
            })
            .unwrap()
            .limit
        };
        assert_eq!([rows(0), rows(7), rows(u32::MAX)], [100, 7, 10_000]);
        let asked = Query::new(&WatchersRequest {
            states: vec![3],
            key_prefix: "a".into(),
            ..Default::default()
        })
        .unwrap();
        assert_eq!(asked.states, [WatcherState::Blocked].into());
        assert_eq!(asked.keys, Some(KeyInterval::prefix("a")));
        let all = Query::new(&WatchersRequest::default()).unwrap();
        assert_eq!((all.states, all.keys), (STATES.into(), None));
        for unknown in [0, 9] {
            let refused = Query::new(&WatchersRequest {
                states: vec![unknown],
                ..Default::default()
            })
            .unwrap_err();
            assert_eq!(refused.code(), tonic::Code::InvalidArgument);
        }
    }
}
