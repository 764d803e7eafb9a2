//! Reads the last change of each key in a gap, one response at a time.

use stentor_mvcc::{Gap, View};
use stentor_proto::mvccpb::Event;
use stentor_proto::mvccpb::event::EventType;

use super::failure::ReadFailure;
use crate::outbox::EventRange;
use crate::watcher::Options;

/// Some net changes that were read and not yet sent.
pub(crate) struct Page {
    pub(crate) events: Vec<Event>,
    /// Puts that exceed a response. They are read again piece by piece, so that a stalled client doesn't hold them.
    pub(crate) large: Vec<EventRange>,
    /// The keys after this page.
    pub(crate) rest: Gap,
}

impl Page {
    /// Reads about `response_bytes` of changes. The page is empty if about `work_bytes` of searching have found none.
    pub(crate) fn read(
        view: &View,
        gap: Gap,
        options: Options,
        response_bytes: usize,
        work_bytes: usize,
    ) -> Result<Page, ReadFailure> {
        let mut page = Page {
            events: Vec::new(),
            large: Vec::new(),
            rest: gap,
        };

        for _ in 0..=work_bytes / response_bytes.max(1) {
            let records = view.last_changes(&mut page.rest, response_bytes)?;
            for record in records.iter().filter(|record| options.pass(record)) {
                if !record.is_delete() && record.encoded_pair().len() > response_bytes {
                    page.large.push(EventRange::extended(None, record, None));
                    continue;
                }
                let kind = if record.is_delete() {
                    EventType::Delete
                } else {
                    EventType::Put
                };
                page.events.push(Event {
                    r#type: kind.into(),
                    kv: Some(record.pair()?),
                    prev_kv: None,
                });
            }

            if page.rest.is_done() || !page.events.is_empty() || !page.large.is_empty() {
                break;
            }
        }
        Ok(page)
    }
}
