//! Reads compacted changes from a Stentor that runs with `--history-retention`.

use stentor_proto::historypb::{ChangesRequest, ChangesResponse, Position};
use stentor_proto::mvccpb::{Event, event::EventType};

use crate::follow::task::Task;
use crate::keyspace::revision;
use crate::transport::{Purpose, Retry};
use crate::{Error, ErrorKind, Result, WatchEvent};

impl Task {
    /// Delivers the changes up to the newest revision.
    pub(super) async fn read_retained(&mut self) -> Result<()> {
        let (key, range_end) = self.client.namespace.to_wire(self.range.covering())?;
        let start = Some(Position { revision: self.known.position.revision().next().get(), sub: 0 });
        let mut request = ChangesRequest { key, range_end, start, prev_kv: self.prev_kv, ..ChangesRequest::default() };
        let mut events: Vec<WatchEvent> = Vec::new();
        loop {
            let page = self.retained_page(&request).await?;
            self.known.position.point.cluster.check(page.header.unwrap_or_default().cluster_id)?;
            let next = page.next.ok_or_else(|| Error::unexpected("a page without a position"))?;
            for change in page.changes {
                let version = change.version.unwrap_or_default();
                let kind = if version.deleted { EventType::Delete } else { EventType::Put };
                let event = Event { r#type: kind.into(), kv: version.kv, prev_kv: change.prev_kv };
                let event = self.client.namespace.event(event, self.prev_kv);
                let event = event.ok_or_else(|| Error::unexpected("a change without a key"))?;
                if self.range.contains(event.kv().key()) {
                    events.push(event);
                }
            }
            // A page may end within a revision, whose events then wait for the rest.
            let reached = revision(next.revision).previous();
            let complete = events.partition_point(|event| event.revision() <= reached);
            self.client.core.newest_revision.observe(reached);
            self.known.events(events.drain(..complete));
            self.known.reached(reached);
            self.flush().await?;
            if !page.more {
                return Ok(());
            }
            request.start = Some(next);
        }
    }

    /// Each member retains its own history, and a new one has none. Calls take turns, so asking again reaches another.
    async fn retained_page(&self, request: &ChangesRequest) -> Result<ChangesResponse> {
        let mut members = self.client.endpoints().len();
        loop {
            match self.client.core.call(Purpose::Bulk, Retry::Always, request.clone()).await {
                Err(error) if error.kind() == ErrorKind::OutsideHistory && members > 1 => members -= 1,
                answered => return Ok(answered?.answer),
            }
        }
    }
}
