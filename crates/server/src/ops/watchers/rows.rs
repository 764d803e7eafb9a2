//! Converts reports of watchers and streams to the rows of a survey.

use stentor_kv_watch::StreamLabel;
use stentor_proto::introspectionpb as pb;
use stentor_watch::engine::{StreamReport, WatcherReport, WatcherState};

use super::lag::WatcherLag;
use crate::ops::row_limits::beginning;

pub(super) fn state(state: WatcherState) -> pb::WatcherState {
    match state {
        WatcherState::Synced => pb::WatcherState::Synced,
        WatcherState::Unsynced => pb::WatcherState::Unsynced,
        WatcherState::Victim => pb::WatcherState::Blocked,
    }
}

pub(super) fn watcher(
    report: &WatcherReport,
    lag: WatcherLag,
    stream_id: u64,
    member_id: u64,
) -> pb::Watcher {
    let (key, range_end) = report.range.to_wire();
    pb::Watcher {
        stream_id,
        watch_id: report.id,
        key: beginning(key),
        range_end: beginning(range_end),
        state: state(report.state).into(),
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

/// Returns the row of a stream. `matching` is the number of its watchers that match the filters, if they were counted.
pub(super) fn stream(
    report: &StreamReport,
    lag: WatcherLag,
    matching: u64,
    member_id: u64,
) -> pb::Stream {
    let label = report
        .label
        .as_deref()
        .map(StreamLabel::parse)
        .unwrap_or_default();

    pb::Stream {
        id: report.id,
        peer: label.peer_text(),
        user: label.user,
        user_agent: label.user_agent,
        opened_unix_ms: label.opened_unix_ms,
        watchers: report.watchers,
        synced: report.synced,
        unsynced: report.unsynced,
        blocked: report.victims,
        next_revision: if report.watchers == 0 {
            0
        } else {
            report.cursor.get()
        },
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
