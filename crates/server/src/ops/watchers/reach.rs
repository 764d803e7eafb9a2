//! Tells how far back watchers can start on this member.

use stentor_mvcc::View;
use stentor_mvcc::history::Archived;
use stentor_node::History;
use stentor_proto::Revision;
use stentor_proto::introspectionpb::WatchReach;
use stentor_watch::engine::CompactedStart;

/// Returns the oldest start revision for each outcome. Doesn't block.
pub(crate) fn reach(view: &View, history: &History, start: CompactedStart) -> WatchReach {
    let compacted = view.compacted().unwrap_or_default().max(Revision::FIRST);
    let known = view.reach();
    let floor = match start {
        CompactedStart::Accept => known.floor.min(compacted),
        CompactedStart::Cancel => compacted,
    };

    let events = match history.archive().map(|archive| archive.revisions()) {
        Some(Archived::Revisions(archived)) => archived.start.clamp(floor, compacted),
        _ => compacted,
    };
    WatchReach {
        events: events.get(),
        net_changes: known.tombstones.clamp(floor, events).get(),
        far_from_deletes: floor.get(),
    }
}
