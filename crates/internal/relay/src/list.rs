//! The first copy: one list of all keys, as log entries.

use std::collections::HashSet;

use bytes::Bytes;
use prost::Message as _;
use stentor_client::KeyValue;
use stentor_proto::etcdserverpb::RangeRequest;
use stentor_proto::mvccpb::{self, Event, event::EventType};
use stentor_proto::storagepb::Relayed;
use stentor_proto::{KeyRange, Revision};
use stentor_state::View;

use crate::compaction::oldest_revision;
use crate::pair::to_wire;
use crate::source::Source;

/// Approximate size of a log entry in bytes.
pub(crate) const ENTRY_BYTES: usize = 1 << 20;

/// Number of older revisions that a new relay copies too, if the source still has them. Clients that resume their
/// watches after a restart of the relay then find what they have missed.
const OLDER_REVISIONS: i64 = 10_000;

/// Revision at which a copy starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// The newest revision of the source.
    Newest,
    /// An older revision, so that the history since then is copied as well.
    WithHistory,
}

/// All pairs of the source at a revision.
pub(crate) struct List {
    pub(crate) revision: Revision,
    /// Sorted by revision.
    pairs: Vec<KeyValue>,
    /// Keys of an incomplete copy that no longer exist.
    deleted: Vec<Bytes>,
}

impl List {
    /// Lists all pairs of the source.
    pub(crate) async fn read(source: &Source, start: Start) -> stentor_client::Result<List> {
        let (client, newest) = (source.client(), source.newest().await?.revision());
        let older = Revision::new(newest.get() - OLDER_REVISIONS).unwrap_or_default().max(Revision::FIRST);
        let from = match start {
            Start::Newest => newest,
            Start::WithHistory => oldest_revision(source, older).await?,
        };
        let mut pages = client.list(source.keys()).at(from).pages();
        let mut pairs = Vec::new();
        while let Some(page) = pages.next().await {
            pairs.extend(page?);
        }
        pairs.sort_by_key(KeyValue::mod_revision);
        Ok(List { revision: from, pairs, deleted: Vec::new() })
    }

    /// Prepares the list for a store that contains the beginning of an older list. Returns false if they don't belong
    /// to the same history.
    pub(crate) fn continue_copy(&mut self, view: &View) -> Result<bool, stentor_mvcc::Error> {
        if self.revision <= view.revision() {
            return Ok(false);
        }
        for pair in self.pairs.iter().take_while(|pair| pair.mod_revision() <= view.revision()) {
            if view.pair_at(pair.key(), view.revision())? != Some(to_wire(pair)) {
                return Ok(false);
            }
        }
        let listed: HashSet<&Bytes> = self.pairs.iter().map(KeyValue::key).collect();
        let (key, range_end) = KeyRange::all().to_wire();
        let copied = view.range(&RangeRequest { key, range_end, keys_only: true, ..RangeRequest::default() })?;
        self.deleted = copied.kvs.into_iter().map(|pair| pair.key).filter(|key| !listed.contains(key)).collect();
        self.pairs.retain(|pair| pair.mod_revision() > view.revision());
        Ok(true)
    }

    /// Converts the list to log entries. Only the last one makes the store complete, by compacting it at the revision
    /// of the list.
    pub(crate) fn into_entries(self) -> impl Iterator<Item = Relayed> {
        let List { revision, pairs, deleted } = self;
        let puts = pairs.into_iter().map(|pair| Event { kv: Some(to_wire(&pair)), ..Event::default() });
        // No watcher sees these events: the history of the copy begins after this revision.
        let deletes = deleted.into_iter().map(move |key| Event {
            r#type: EventType::Delete.into(),
            kv: Some(mvccpb::KeyValue { key, mod_revision: revision.get(), ..Default::default() }),
            prev_kv: None,
        });
        entries(puts.chain(deletes), revision, revision)
    }
}

/// Splits events into log entries with complete revisions. The last entry sets the newest and the compacted revision.
pub(crate) fn entries(
    events: impl Iterator<Item = Event>,
    newest: Revision,
    compacted: Revision,
) -> impl Iterator<Item = Relayed> {
    let revision_of = |event: &Event| event.kv.as_ref().map_or(0, |pair| pair.mod_revision);
    let mut rest = events.peekable();
    let mut is_complete = false;
    std::iter::from_fn(move || {
        if is_complete {
            return None;
        }
        let (mut events, mut bytes, mut last) = (Vec::new(), 0, 0);
        while let Some(event) = rest.next_if(|event| bytes < ENTRY_BYTES || revision_of(event) == last) {
            last = revision_of(&event);
            bytes += event.encoded_len();
            events.push(event);
        }
        is_complete = rest.peek().is_none();
        let (revision, compacted) = if is_complete { (newest.get(), compacted.get()) } else { (last, 0) };
        Some(Relayed { revision, events, compacted })
    })
}
