//! Formats watchers and streams in the `fields` format.

use stentor_proto::introspectionpb::WatchersResponse;

use super::{covered_members, options, state_name};
use crate::print::fields::FieldWriter;

pub(super) fn fields(response: &WatchersResponse, f: &mut FieldWriter) {
    f.header(response.header);
    let totals = response.totals.unwrap_or_default();
    f.field("Streams", totals.streams);
    f.field("Synced", totals.synced);
    f.field("Unsynced", totals.unsynced);
    f.field("Blocked", totals.blocked);
    f.field("Matching", totals.matching);
    f.field("SlowestLagRevisions", totals.slowest_lag_revisions);
    f.field("SlowestLagMs", totals.slowest_lag_ms);
    f.field("HeldBytes", totals.held_bytes);
    f.field("CompactRevision", totals.compact_revision);

    for member in covered_members(response) {
        if !member.error.is_empty() {
            f.quoted("MissingMember", &member.name);
        }
    }

    for watcher in &response.watchers {
        f.blank();
        f.field("MemberID", watcher.member_id);
        f.field("StreamID", watcher.stream_id);
        f.field("WatchID", watcher.watch_id);
        f.quoted("Key", &watcher.key);
        f.quoted("RangeEnd", &watcher.range_end);
        f.quoted("State", state_name(watcher.state()));
        f.field("NextRevision", watcher.next_revision);
        f.field("LagRevisions", watcher.lag_revisions);
        f.field("LagMs", watcher.lag_ms);
        f.field("BehindSinceUnixMs", watcher.behind_since_unix_ms);
        f.field("Events", watcher.events);
        f.field("Bytes", watcher.bytes);
        f.quoted("Options", options(watcher).join(","));
    }

    for stream in &response.streams {
        f.blank();
        f.field("MemberID", stream.member_id);
        f.field("StreamID", stream.id);
        f.quoted("Peer", &stream.peer);
        f.quoted("User", &stream.user);
        f.quoted("UserAgent", &stream.user_agent);
        f.field("OpenedUnixMs", stream.opened_unix_ms);
        f.field("Watchers", stream.watchers);
        f.field("NextRevision", stream.next_revision);
        f.field("LagRevisions", stream.lag_revisions);
        f.field("LagMs", stream.lag_ms);
        f.field("BehindSinceUnixMs", stream.behind_since_unix_ms);
        f.field("Events", stream.events);
        f.field("Bytes", stream.bytes);
        f.field("HeldBytes", stream.held_bytes);
    }
}
