//! Sends the net changes of a gap: a mark, the last change of each key, and another mark.
//!
//! The watcher stays unsynced at its old cursor until the second mark, so no progress notification can pass the gap.

use std::mem;

use prost::Message as _;
use stentor_mvcc::Gap;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::mvccpb::Event;

use super::Core;
use crate::engine::{Outbox, Read};
use crate::history::net_changes::Page;
use crate::history::origin::Origin;
use crate::integrity::InternalError;
use crate::read::Request;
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

    /// Returns the read for a page. The watcher keeps its turn, so a stream holds the events of only one page.
    pub(super) fn read_page(
        &mut self,
        key: WatcherKey,
        begun: Option<Gap>,
    ) -> Result<Read, InternalError> {
        let watcher = self.watchers.existing_mut(key)?;
        self.unsynced.retry_turn(key);

        Ok(self.chunks.read(Request::NetChanges {
            watcher: key,
            range: watcher.span.range(),
            from: watcher.from,
            begun: begun.map(Box::new),
            options: watcher.options,
            response_bytes: self.options.response_bytes.min(self.options.fragment_bytes),
        }))
    }

    /// Keeps a page for the watcher's turn, before which its permissions are checked. The first page begins the gap.
    pub(super) fn page_done(&mut self, key: WatcherKey, page: Box<Page>) {
        // The watcher may have been cancelled during the read.
        if let Some(watcher) = self.watchers.get(key)
            && let Some(overtaken) = self.unsynced.overtaken_mut(key)
            && overtaken.page.replace(page).is_none()
        {
            self.output
                .reply(reply(watcher, GapPart::Begin, Vec::new()));
        }
        // A run of empty pages must not hold up the synced watchers.
        self.fairness.unsynced_first = false;
    }

    /// Sends the next response of a gap, and ends the watcher's turn.
    pub(super) fn continue_gap(
        &mut self,
        key: WatcherKey,
        out: &mut dyn Outbox,
    ) -> Result<(), Stop> {
        let watcher = self.watchers.existing_mut(key)?;
        let Some(slot) = self
            .unsynced
            .overtaken_mut(key)
            .map(|overtaken| &mut overtaken.page)
        else {
            return Err(not_in_gap(key));
        };
        let page = slot.as_mut().ok_or_else(|| not_in_gap(key))?;

        let mut bytes = 0;
        if !page.events.is_empty() {
            let events = mem::take(&mut page.events);
            bytes = self.usage.count_sent(watcher, &events);
            self.output.reply(reply(watcher, GapPart::Changes, events));
        } else if let Some(put) = page.large.pop() {
            bytes = put.bytes as u64;
            self.usage.count(watcher, 1, bytes);
            let head = reply(watcher, GapPart::Changes, Vec::new()).encode(&self.options.header);
            self.chunks.origin = Origin::Remains;
            self.output.begin_large(
                LargeResponse::of_net_change(watcher, head.encode_to_vec(), put),
                out,
            );
        } else if page.rest.is_done() {
            watcher.from = page.rest.end();
            *slot = None;
            self.output.reply(reply(watcher, GapPart::End, Vec::new()));
            self.hub.totals.survived_net_changes.add(1);
        } else {
            let rest = page.rest.clone();
            return Err(self.read_page(key, Some(rest))?.into());
        }

        let share = self.options.response_bytes.max(1) as u64;
        Ok(self.unsynced.requeue(key, bytes, share)?)
    }
}

/// Returns a part of a gap. Its header has the watcher's position, from which it is always safe to resume.
fn reply(watcher: &Watcher, part: GapPart, events: Vec<Event>) -> Reply {
    Reply::Gap {
        id: watcher.id,
        part,
        revision: watcher.from.previous(),
        events,
    }
}

#[cold]
fn not_in_gap(key: WatcherKey) -> Stop {
    InternalError::report(format_args!("{key:?} is not in a gap")).into()
}
