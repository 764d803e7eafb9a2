//! Formats watchers and streams in the `fields` format.

use stentor_proto::introspectionpb::WatchersResponse;

use super::{options, state_name};
use crate::print::fields::Fields;

pub(super) fn fields(r: &WatchersResponse, f: &mut Fields) {
    f.header(r.header);
    let t = r.totals.unwrap_or_default();
    f.field("Streams", t.streams);
    f.field("Synced", t.synced);
    f.field("Unsynced", t.unsynced);
    f.field("Blocked", t.blocked);
    f.field("Matching", t.matching);
    f.field("SlowestLagRevisions", t.slowest_lag_revisions);
    f.field("SlowestLagMs", t.slowest_lag_ms);
    f.field("HeldBytes", t.held_bytes);
    f.field("CompactRevision", t.compact_revision);
    for missing in r
        .coverage
        .iter()
        .flat_map(|all| &all.members)
        .filter(|member| !member.error.is_empty())
    {
        f.quoted("MissingMember", &missing.name);
    }
    for w in &r.watchers {
        f.blank();
        f.field("MemberID", w.member_id);
        f.field("StreamID", w.stream_id);
        f.field("WatchID", w.watch_id);
        f.quoted("Key", &w.key);
        f.quoted("RangeEnd", &w.range_end);
        f.quoted("State", state_name(w.state()));
        f.field("NextRevision", w.next_revision);
        f.field("LagRevisions", w.lag_revisions);
        f.field("LagMs", w.lag_ms);
        f.field("BehindSinceUnixMs", w.behind_since_unix_ms);
        f.field("Events", w.events);
        f.field("Bytes", w.bytes);
        f.quoted("Options", options(w).join(","));
    }
    for s in &r.streams {
        f.blank();
        f.field("MemberID", s.member_id);
        f.field("StreamID", s.id);
        f.quoted("Peer", &s.peer);
        f.quoted("User", &s.user);
        f.quoted("UserAgent", &s.user_agent);
        f.field("OpenedUnixMs", s.opened_unix_ms);
        f.field("Watchers", s.watchers);
        f.field("NextRevision", s.next_revision);
        f.field("LagRevisions", s.lag_revisions);
        f.field("LagMs", s.lag_ms);
        f.field("BehindSinceUnixMs", s.behind_since_unix_ms);
        f.field("Events", s.events);
        f.field("Bytes", s.bytes);
        f.field("HeldBytes", s.held_bytes);
    }
}
