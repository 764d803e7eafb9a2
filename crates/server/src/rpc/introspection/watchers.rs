//! Converts surveys of watchers, and merges those of several members.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use stentor_proto::KeyRange;
use stentor_proto::introspectionpb::watchers_request::Order as WireOrder;
use stentor_proto::introspectionpb::{self as pb, WatchersRequest, WatchersResponse};
use tonic::Status;

use super::beginning;
use crate::watchers::{Order, Query, States, StreamLabel, StreamRow, Survey, WatcherRow, WatcherState};

/// Number of rows if the request doesn't specify any.
const DEFAULT_ROWS: u32 = 100;

/// Maximum number of rows.
const MAX_ROWS: u32 = 10_000;

pub(super) fn query(request: &WatchersRequest) -> Result<Query, Status> {
    let mut states = States { synced: false, unsynced: false, victims: false };
    for &state in &request.states {
        match pb::WatcherState::try_from(state) {
            Ok(pb::WatcherState::Synced) => states.synced = true,
            Ok(pb::WatcherState::Unsynced) => states.unsynced = true,
            Ok(pb::WatcherState::Blocked) => states.victims = true,
            Ok(pb::WatcherState::Unspecified) | Err(_) => {
                return Err(Status::invalid_argument(format!("unknown watcher state {state}")));
            }
        }
    }
    let order = match request.order() {
        WireOrder::LagRevisions => Order::Revisions,
        WireOrder::LagTime => Order::Time,
    };
    let rows = if request.limit == 0 { DEFAULT_ROWS } else { request.limit.min(MAX_ROWS) };
    Ok(Query {
        states: if request.states.is_empty() { States::ALL } else { states },
        keys: (!request.key_prefix.is_empty()).then(|| KeyRange::prefix(request.key_prefix.clone())),
        limit: rows as usize,
        order,
        streams_only: request.streams_only,
    })
}

pub(super) fn response(survey: Survey, member_id: u64) -> WatchersResponse {
    let totals = survey.totals;
    WatchersResponse {
        totals: Some(pb::Totals {
            streams: totals.streams,
            synced: totals.synced,
            unsynced: totals.unsynced,
            blocked: totals.victims,
            matching: totals.matching,
            slowest_lag_revisions: totals.slowest.revisions,
            slowest_lag_ms: totals.slowest.ms,
            held_bytes: totals.held_bytes,
            compact_revision: totals.compacted.map_or(-1, |r| r.get()),
        }),
        watchers: survey.watchers.into_iter().map(|row| watcher(row, member_id)).collect(),
        streams: survey.streams.into_iter().map(|row| stream(row, member_id)).collect(),
        ..WatchersResponse::default()
    }
}

fn watcher(row: WatcherRow, member_id: u64) -> pb::Watcher {
    let WatcherRow { stream_id, report, lag } = row;
    let (key, range_end) = report.range.to_wire();
    let state = match report.state {
        WatcherState::Synced => pb::WatcherState::Synced,
        WatcherState::Unsynced => pb::WatcherState::Unsynced,
        WatcherState::Victim => pb::WatcherState::Blocked,
    };
    pb::Watcher {
        stream_id,
        watch_id: report.id,
        key: beginning(key),
        range_end: beginning(range_end),
        state: state.into(),
        next_revision: report.cursor.get(),
        lag_revisions: lag.revisions,
        lag_ms: lag.ms,
        behind_since_unix_ms: report.behind_since_unix_ms.unwrap_or(0),
        events: report.events,
        bytes: report.bytes,
        prev_kv: report.prev_kv,
        progress_notify: report.progress_notify,
        fragment: report.fragment,
        member_id,
    }
}

fn stream(row: StreamRow, member_id: u64) -> pb::Stream {
    let StreamRow { report, lag, matching } = row;
    let label = report.label.as_deref().map(StreamLabel::parse).unwrap_or_default();
    pb::Stream {
        id: report.id,
        peer: label.peer_text(),
        user_agent: label.user_agent,
        opened_unix_ms: label.opened_unix_ms,
        watchers: report.watchers,
        synced: report.synced,
        unsynced: report.unsynced,
        blocked: report.victims,
        next_revision: if report.watchers == 0 { 0 } else { report.cursor.get() },
        lag_revisions: lag.revisions,
        lag_ms: lag.ms,
        behind_since_unix_ms: report.behind_since_unix_ms.unwrap_or(0),
        events: report.events,
        bytes: report.bytes,
        held_bytes: report.held_bytes,
        matching,
        member_id,
    }
}

/// Adds the totals and the rows of another member. Call [`keep_slowest`] afterwards.
pub(super) fn merge(all: &mut WatchersResponse, other: WatchersResponse) {
    let (totals, more) = (all.totals.get_or_insert_default(), other.totals.unwrap_or_default());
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

/// Sorts the rows, and keeps the first `limit` ones.
pub(super) fn keep_slowest(response: &mut WatchersResponse, query: &Query, limit: usize) {
    let rank = |revisions: u64, ms: u64| match query.order {
        Order::Revisions => Reverse((revisions, ms)),
        Order::Time => Reverse((ms, revisions)),
    };
    if query.streams_only {
        response.streams.sort_by_cached_key(|stream| rank(stream.lag_revisions, stream.lag_ms));
        response.streams.truncate(limit);
    } else {
        response.watchers.sort_by_cached_key(|watcher| rank(watcher.lag_revisions, watcher.lag_ms));
        response.watchers.truncate(limit);
        let listed: BTreeSet<_> = response.watchers.iter().map(|row| (row.member_id, row.stream_id)).collect();
        response.streams.retain(|stream| listed.contains(&(stream.member_id, stream.id)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survey_requests_are_validated() {
        let rows = |limit| query(&WatchersRequest { limit, ..Default::default() }).unwrap().limit;
        assert_eq!([rows(0), rows(7), rows(u32::MAX)], [100, 7, 10_000]);
        let asked = query(&WatchersRequest { states: vec![3], key_prefix: "a".into(), ..Default::default() }).unwrap();
        assert_eq!(asked.states, States { synced: false, unsynced: false, victims: true });
        assert_eq!(asked.keys, Some(KeyRange::prefix("a")));
        let all = query(&WatchersRequest::default()).unwrap();
        assert_eq!((all.states, all.keys), (States::ALL, None));
        for unknown in [0, 9] {
            let refused = query(&WatchersRequest { states: vec![unknown], ..Default::default() }).unwrap_err();
            assert_eq!(refused.code(), tonic::Code::InvalidArgument);
        }
    }
}
