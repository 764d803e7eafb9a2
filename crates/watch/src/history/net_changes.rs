//! Reads *net changes*, one response at a time: the last change of each key in the compacted revisions that a watcher
//! missed (its *gap*).

use stentor_mvcc::{Gap, Record, View};
use stentor_proto::mvccpb::Event;
use stentor_proto::mvccpb::event::EventType;

use super::failure::ReadFailure;
use crate::outbox::EventRange;
use crate::watcher::WatcherOptions;

/// Some net changes that were read and not yet sent.
pub(crate) struct NetChangesPage {
    pub(crate) events: Vec<Event>,
    /// Puts that exceed a response. They are read again piece by piece, so that a stalled client doesn't hold them.
    pub(crate) large: Vec<EventRange>,
    /// The keys after this page.
    pub(crate) rest: Gap,
}

impl NetChangesPage {
    /// Reads about `response_bytes` of changes. Returns an empty page if it searched about `work_bytes` without a
    /// match.
    pub(crate) fn read(
        view: &View,
        gap: Gap,
        options: WatcherOptions,
        response_bytes: usize,
        work_bytes: usize,
    ) -> Result<NetChangesPage, ReadFailure> {
        let mut page = NetChangesPage {
            events: Vec::new(),
            large: Vec::new(),
            rest: gap,
        };

        let max_searches = (work_bytes / response_bytes.max(1)).saturating_add(1);
        for _ in 0..max_searches {
            let records = view.last_changes(&mut page.rest, response_bytes)?;
            for record in records.iter().filter(|record| options.allows(record)) {
                if !record.is_delete() && record.encoded_pair().len() > response_bytes {
                    page.large.push(EventRange::extended(None, record, None));
                } else {
                    page.events.push(event_of(record)?);
                }
            }

            if page.rest.is_done() || !page.events.is_empty() || !page.large.is_empty() {
                break;
            }
        }
        Ok(page)
    }
}

fn event_of(record: &Record) -> Result<Event, ReadFailure> {
    let kind = if record.is_delete() {
        EventType::Delete
    } else {
        EventType::Put
    };
    Ok(Event {
        r#type: kind.into(),
        kv: Some(record.pair()?),
        prev_kv: None,
    })
}

#[cfg(test)]
mod tests {
    use stentor_proto::KeyInterval;

    use super::*;
    use crate::tests::{at, empty_store, put_key};

    #[test]
    fn a_page_holds_no_value_that_exceeds_a_response() {
        for (value_bytes, events, large) in [(100, 1, 0), (2_000, 0, 1)] {
            let store = empty_store();
            put_key(&store, "k", value_bytes);
            put_key(&store, "other", 0);
            store.compact(at(3)).unwrap();

            let gap = Gap::new(KeyInterval::key("k"), at(2)..at(3));
            let options = WatcherOptions::default();
            let page = NetChangesPage::read(&store.view(), gap, options, 1_000, 1_000).unwrap();
            assert_eq!((page.events.len(), page.large.len()), (events, large));
        }
    }
}
