//! Sends the net changes of a *gap*, the compacted revisions that a watcher missed: a `Begin` marker, the last change
//! of each key, and an `End` marker.
//!
//! The watcher stays unsynced at its old cursor until the `End` marker, so no progress notification can pass the gap.

use std::mem;

use prost::Message as _;
use stentor_mvcc::Gap;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::mvccpb::Event;

use super::Core;
use crate::engine::{HistoryRead, Outbox};
use crate::history::net_changes::NetChangesPage;
use crate::history::origin::EventOrigin;
use crate::integrity::InternalError;
use crate::read::{NetChangesRequest, ReadRequest};
use crate::stream::Stop;
use crate::stream::large::LargeResponse;
use crate::stream::reply::Reply;
use crate::watcher::{Watcher, WatcherKey};

impl Core {
    pub(super) fn is_in_gap(&self, key: WatcherKey) -> bool {
        self.unsynced
            .overtaken(key)
            .is_some_and(|overtaken| overtaken.page.is_some())
    }

    /// Returns the read for the next page of net changes. The watcher keeps its turn, so a stream holds the events of
    /// only one page.
    pub(super) fn read_page(
        &mut self,
        key: WatcherKey,
        unfinished: Option<Gap>,
    ) -> Result<HistoryRead, InternalError> {
        let watcher = self.watchers.existing_mut(key)?;
        self.unsynced.retry_turn(key);

        let request = NetChangesRequest {
            watcher: key,
            range: watcher.span.range(),
            from: watcher.from(),
            unfinished: unfinished.map(Box::new),
            options: watcher.options,
            response_bytes: self.options.response_bytes.min(self.options.fragment_bytes),
        };
        Ok(self.held_history.read(ReadRequest::NetChanges(request)))
    }

    /// Stores a page until the watcher's turn, so that permissions are checked before it is sent. Queues the `Begin`
    /// marker for the first page.
    pub(super) fn page_done(&mut self, key: WatcherKey, page: Box<NetChangesPage>) {
        // The watcher may have been cancelled during the read.
        if let Some(watcher) = self.watchers.get(key)
            && let Some(overtaken) = self.unsynced.overtaken_mut(key)
        {
            let is_first_page = overtaken.page.is_none();
            overtaken.page = Some(page);
            if is_first_page {
                self.output
                    .reply(gap_reply(watcher, GapPart::Begin, Vec::new()));
            }
        }

        // A run of empty pages must not hold up the synced watchers.
        self.fairness.end_unsynced_turn();
    }

    /// Sends the next response of a watcher's net changes, and ends its turn. In this order: the small events of the
    /// current page, each of its large puts, and then the `End` marker or a read of the next page.
    pub(super) fn continue_gap(
        &mut self,
        key: WatcherKey,
        out: &mut dyn Outbox,
    ) -> Result<(), Stop> {
        let watcher = self.watchers.existing_mut(key)?;
        let overtaken = self
            .unsynced
            .overtaken_mut(key)
            .ok_or_else(|| not_in_gap(key))?;
        let page = overtaken.page.as_mut().ok_or_else(|| not_in_gap(key))?;

        let mut bytes = 0;
        if !page.events.is_empty() {
            let events = mem::take(&mut page.events);
            bytes = self.usage.count_sent(watcher, &events);
            self.output
                .reply(gap_reply(watcher, GapPart::Changes, events));
        } else if let Some(put) = page.large.pop() {
            bytes = put.bytes as u64;
            self.usage.count(watcher, 1, bytes);

            let head =
                gap_reply(watcher, GapPart::Changes, Vec::new()).encode(&self.options.header);
            let response = LargeResponse::of_net_change(watcher, head.encode_to_vec(), put);
            self.held_history.origin = EventOrigin::Remains;
            self.output.begin_large(response, out)?;
        } else if page.rest.is_done() {
            watcher.advance_to(page.rest.end())?;
            overtaken.page = None;
            self.output
                .reply(gap_reply(watcher, GapPart::End, Vec::new()));
            self.hub.totals.survived_net_changes.add(1);
        } else {
            let rest = page.rest.clone();
            return Err(self.read_page(key, Some(rest))?.into());
        }

        Ok(self.unsynced.requeue(key, bytes, self.quantum_bytes())?)
    }
}

/// Builds a response of a gap. Its header has the watcher's position, from which it is always safe to resume.
fn gap_reply(watcher: &Watcher, part: GapPart, events: Vec<Event>) -> Reply {
    Reply::Gap {
        id: watcher.id,
        part,
        revision: watcher.from().previous(),
        events,
    }
}

#[cold]
fn not_in_gap(key: WatcherKey) -> Stop {
    InternalError::report(format_args!("{key:?} is not in a gap")).into()
}
