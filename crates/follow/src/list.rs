//! The first copy: one list of all keys, as log entries.

use stentor_client::{KeyValue, Result};
use stentor_proto::Revision;
use stentor_proto::mvccpb::Event;
use stentor_proto::storagepb::Followed;

use crate::compaction::oldest_revision;
use crate::pair::to_wire;
use crate::source::Source;

/// Approximate size of a log entry in bytes.
pub(crate) const ENTRY_BYTES: usize = 1 << 20;

/// Number of older revisions that a new follower copies too, if the source still has them. Clients that resume their
/// watches after a restart of the follower then find what they have missed.
const OLDER_REVISIONS: i64 = 10_000;

/// All pairs of the source at a revision.
pub(crate) struct List {
    pub(crate) revision: Revision,
    /// Sorted by revision.
    pairs: Vec<KeyValue>,
}

impl List {
    /// Lists the source at its newest revision, or at an older one to copy the history since then as well.
    pub(crate) async fn read(source: &Source, with_history: bool) -> Result<List> {
        let (client, newest) = (source.client(), source.newest().await?.revision());
        let older = Revision::new(newest.get() - OLDER_REVISIONS).unwrap_or_default().max(Revision::FIRST);
        let from = if with_history { oldest_revision(source, older).await? } else { newest };
        let mut pages = client.list(source.keys()).at(from).pages();
        let mut pairs = Vec::new();
        while let Some(page) = pages.next().await {
            pairs.extend(page?);
        }
        pairs.sort_by_key(KeyValue::mod_revision);
        Ok(List { revision: from, pairs })
    }

    /// Converts the list to log entries. Each contains complete revisions, as their order requires. Only the last one
    /// makes the store complete, by compacting it at the revision of the list.
    pub(crate) fn into_entries(self) -> impl Iterator<Item = Followed> {
        let List { revision, pairs } = self;
        let mut pairs = pairs.into_iter().peekable();
        let mut is_complete = false;
        std::iter::from_fn(move || {
            if is_complete {
                return None;
            }
            let (mut events, mut bytes, mut last) = (Vec::new(), 0, Revision::FIRST);
            while let Some(pair) = pairs.next_if(|pair| bytes < ENTRY_BYTES || pair.mod_revision() == last) {
                last = pair.mod_revision();
                bytes += pair.key().len() + pair.value().len();
                events.push(Event { kv: Some(to_wire(&pair)), ..Event::default() });
            }
            is_complete = pairs.peek().is_none();
            let (revision, compacted) = if is_complete { (revision, revision) } else { (last, Revision::ZERO) };
            Some(Followed { revision: revision.get(), events, compacted: compacted.get() })
        })
    }
}
