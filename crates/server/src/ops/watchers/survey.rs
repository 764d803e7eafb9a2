//! Takes a *survey*: a list of the slowest watchers or streams, with totals. Also merges the surveys of several
//! members.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use stentor_proto::introspectionpb::watchers_request::Order;
use stentor_proto::introspectionpb::{Totals, WatcherState, WatchersRequest, WatchersResponse};
use stentor_proto::{KeyInterval, Revision};
use stentor_watch::engine::{StreamReport, WatcherReport};
use tonic::Status;

use super::lag::{Now, WatcherLag};
use super::rows;
use super::streams::{MonitoredStream, Streams};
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

/// A sort key that puts the largest lag first.
type LagRank = Reverse<(u64, u64)>;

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
        let mut states = BTreeSet::new();
        for &number in &request.states {
            let Some(state) = STATES.into_iter().find(|state| *state as i32 == number) else {
                return Err(Status::invalid_argument(format!(
                    "unknown watcher state {number}"
                )));
            };
            states.insert(state);
        }
        if states.is_empty() {
            states = STATES.into();
        }

        let prefix = &request.key_prefix;
        Ok(Query {
            keys: (!prefix.is_empty()).then(|| KeyInterval::prefix(prefix.clone())),
            states,
            order: request.order(),
            limit: ROWS.limit(request.limit),
            streams_only: request.streams_only,
        })
    }

    fn has_filter(&self) -> bool {
        self.keys.is_some() || self.states.len() < STATES.len()
    }

    fn matches(&self, watcher: &WatcherReport) -> bool {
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

    fn rank(&self, WatcherLag { revisions, ms }: WatcherLag) -> LagRank {
        match self.order {
            Order::LagRevisions => Reverse((revisions, ms)),
            Order::LagTime => Reverse((ms, revisions)),
        }
    }

    /// Sorts the rows, slowest first, and keeps the first `limit`. A list of watchers also keeps their streams.
    pub(crate) fn keep_slowest(&self, response: &mut WatchersResponse, limit: usize) {
        let WatchersResponse {
            streams, watchers, ..
        } = response;
        if self.streams_only {
            streams.sort_by_cached_key(|row| self.rank_row(row.lag_revisions, row.lag_ms));
            streams.truncate(limit);
            return;
        }

        watchers.sort_by_cached_key(|row| self.rank_row(row.lag_revisions, row.lag_ms));
        watchers.truncate(limit);

        let listed_streams: BTreeSet<_> = watchers
            .iter()
            .map(|row| (row.member_id, row.stream_id))
            .collect();
        streams.retain(|stream| listed_streams.contains(&(stream.member_id, stream.id)));
    }

    fn rank_row(&self, revisions: u64, ms: u64) -> LagRank {
        self.rank(WatcherLag { revisions, ms })
    }
}

/// The position of a watcher in a response. The fields are compared in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WatcherRank {
    lag: LagRank,
    stream_id: u64,
    watch_id: i64,
}

/// The slowest watchers that a survey has found so far: at most as many as its query asks for.
struct SlowestWatchers<'q> {
    query: &'q Query,
    now: Now<'q>,
    by_rank: BTreeMap<WatcherRank, WatcherReport>,
}

impl SlowestWatchers<'_> {
    /// Adds those watchers of a stream that are among the slowest. Returns how many of its watchers match the query.
    fn add_stream(&mut self, stream: &impl MonitoredStream, report: &StreamReport) -> u64 {
        let in_selected_states = self.query.count(report);
        if in_selected_states == 0 {
            return 0;
        }
        // A key filter needs a visit to every watcher, since a stream's totals don't tell which keys it watches.
        if self.query.keys.is_some() {
            return self.visit(stream, report.id);
        }

        // No watcher lags more than its stream. Skip the visit if even that lag wouldn't make the list.
        let best_possible_rank = WatcherRank {
            lag: self.query.rank(self.now.of_stream(report)),
            stream_id: report.id,
            watch_id: i64::MIN,
        };
        if self.would_list(best_possible_rank) {
            self.visit(stream, report.id);
        }
        in_selected_states
    }

    /// Looks at each watcher of a stream, and returns how many match the query.
    fn visit(&mut self, stream: &impl MonitoredStream, stream_id: u64) -> u64 {
        let mut matching = 0;
        stream.watchers(&mut |watcher| {
            if self.query.matches(&watcher) {
                matching += 1;
                self.add_watcher(watcher, stream_id);
            }
        });
        matching
    }

    fn add_watcher(&mut self, watcher: WatcherReport, stream_id: u64) {
        let rank = WatcherRank {
            lag: self.query.rank(self.now.of_watcher(&watcher)),
            stream_id,
            watch_id: watcher.id,
        };
        if !self.would_list(rank) {
            return;
        }

        if self.by_rank.len() == self.query.limit {
            self.by_rank.pop_last();
        }
        self.by_rank.insert(rank, watcher);
    }

    /// Returns whether a watcher of this rank makes the list: the list isn't full, or its last watcher lags less.
    fn would_list(&self, rank: WatcherRank) -> bool {
        if self.query.streams_only {
            return false;
        }
        self.by_rank.len() < self.query.limit || self.by_rank.keys().next_back() > Some(&rank)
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
    let store_revisions = streams.revisions();
    let skips = streams.skips();
    let now = Now::at(store_revisions, &skips, now_unix_ms);
    let mut response = WatchersResponse {
        now_unix_ms,
        ..WatchersResponse::default()
    };
    let totals = response.totals.insert(Totals {
        held_bytes: streams.held_bytes(),
        compact_revision: store_revisions.compacted.map_or(-1, Revision::get),
        ..Totals::default()
    });

    let mut sampled: Vec<_> = streams
        .streams()
        .into_iter()
        .map(|stream| (stream.report(), stream))
        .collect();
    // Visit the slowest streams first. They fill the list, so that most other streams can be skipped.
    sampled.sort_by_key(|(report, _)| (query.rank(now.of_stream(report)), report.id));

    let mut slowest = SlowestWatchers {
        query,
        now,
        by_rank: BTreeMap::new(),
    };
    for (report, stream) in &sampled {
        let lag = now.of_stream(report);
        let matching = slowest.add_stream(stream, report);
        add_to_totals(totals, report, lag, matching);

        let is_selected = matching > 0 || !query.has_filter();
        if query.streams_only && is_selected && response.streams.len() < query.limit {
            let row = rows::stream(report, lag, matching, member_id);
            response.streams.push(row);
        }
    }

    let mut listed_streams = BTreeSet::new();
    for (WatcherRank { stream_id, .. }, watcher) in slowest.by_rank {
        let row = rows::watcher(&watcher, now.of_watcher(&watcher), stream_id, member_id);
        response.watchers.push(row);
        listed_streams.insert(stream_id);
    }

    // The row of a watcher doesn't name its client, so its stream is listed too.
    sampled.retain(|(report, _)| listed_streams.contains(&report.id));
    sampled.sort_by_key(|(report, _)| report.id);
    for (report, _) in &sampled {
        let row = rows::stream(report, now.of_stream(report), 0, member_id);
        response.streams.push(row);
    }
    (response, store_revisions.revision)
}

fn add_to_totals(totals: &mut Totals, stream: &StreamReport, lag: WatcherLag, matching: u64) {
    totals.streams += 1;
    totals.synced += stream.synced;
    totals.unsynced += stream.unsynced;
    totals.blocked += stream.victims;
    totals.matching += matching;
    totals.slowest_lag_revisions = totals.slowest_lag_revisions.max(lag.revisions);
    totals.slowest_lag_ms = totals.slowest_lag_ms.max(lag.ms);
}

/// Adds the totals and the rows of another member. Call [`Query::keep_slowest`] afterwards.
pub(crate) fn merge(merged: &mut WatchersResponse, other: WatchersResponse) {
    let totals = merged.totals.get_or_insert_default();
    let other_totals = other.totals.unwrap_or_default();
    totals.streams += other_totals.streams;
    totals.synced += other_totals.synced;
    totals.unsynced += other_totals.unsynced;
    totals.blocked += other_totals.blocked;
    totals.matching += other_totals.matching;
    totals.held_bytes += other_totals.held_bytes;
    totals.slowest_lag_revisions = totals
        .slowest_lag_revisions
        .max(other_totals.slowest_lag_revisions);
    totals.slowest_lag_ms = totals.slowest_lag_ms.max(other_totals.slowest_lag_ms);

    merged.watchers.extend(other.watchers);
    merged.streams.extend(other.streams);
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
