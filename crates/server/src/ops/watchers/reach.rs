//! Tells how far back watchers can start on this member.

use stentor_mvcc::View;
use stentor_mvcc::history::Archived;
use stentor_node::History;
use stentor_proto::Revision;
use stentor_proto::introspectionpb::WatchReach;
use stentor_watch::engine::CompactedStart;

/// Returns the oldest revisions at which a watcher can start: to get all events, to get net changes, and to get net
/// changes provided that no key near its range was deleted. Doesn't block.
pub(crate) fn reach(view: &View, history: &History, start: CompactedStart) -> WatchReach {
    let compacted = view.compacted().unwrap_or_default().max(Revision::FIRST);
    let known = view.reach();
    let oldest_start = match start {
        CompactedStart::Accept => known.oldest_known_revision.min(compacted),
        CompactedStart::Cancel => compacted,
    };

    // Below the compacted revision, only the archive has all events.
    let oldest_with_events = match history.archive().map(|archive| archive.revisions()) {
        Some(Archived::Revisions(archived)) => archived.start.clamp(oldest_start, compacted),
        _ => compacted,
    };
    WatchReach {
        events: oldest_with_events.get(),
        net_changes: known
            .tombstones
            .clamp(oldest_start, oldest_with_events)
            .get(),
        far_from_deletes: oldest_start.get(),
    }
}
