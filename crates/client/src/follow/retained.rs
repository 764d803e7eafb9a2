//! Reads compacted changes from a Stentor that runs with `--history-retention`.

use std::sync::Arc;

use stentor_proto::historypb::{ChangesRequest, ChangesResponse, Position};
use stentor_proto::mvccpb::{Event, event::EventType};

use crate::follow::task::Task;
use crate::keyspace::revision;
use crate::transport::{Plan, Purpose, Retry, grpc};
use crate::{Error, ErrorKind, Result, WatchEvent};

impl Task {
    /// Delivers the changes up to the newest revision.
    pub(super) async fn read_retained(&mut self) -> Result<()> {
        let (key, range_end) = self.client.namespace.to_wire(self.range.covering())?;
        let start = Some(Position {
            revision: self.known.position.revision().next().get(),
            sub: 0,
        });
        let mut request = ChangesRequest {
            key,
            range_end,
            start,
            prev_kv: self.prev_kv,
            ..ChangesRequest::default()
        };
        let mut events: Vec<WatchEvent> = Vec::new();
        let mut members: Vec<_> = self.client.core.pool.health().usable().collect();
        // A fleet shouldn't ask the same one first.
        let mut random = self.client.core.fork_random();
        members.sort_by_cached_key(|_| random.next());
        loop {
            let page = self.retained_page(&request, &mut members).await?;
            self.known
                .position
                .point
                .cluster
                .check(page.header.unwrap_or_default().cluster_id)?;
            let next = page
                .next
                .ok_or_else(|| Error::unexpected("a page without a position"))?;
            for change in page.changes {
                let version = change.version.unwrap_or_default();
                let kind = if version.deleted {
                    EventType::Delete
                } else {
                    EventType::Put
                };
                let event = Event {
                    r#type: kind.into(),
                    kv: version.kv,
                    prev_kv: change.prev_kv,
                };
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

    /// Asks the last of the `members`, and drops those that lack the history: each retains its own, and a new one has none.
    async fn retained_page(
        &self,
        request: &ChangesRequest,
        members: &mut Vec<usize>,
    ) -> Result<ChangesResponse> {
        let core = &self.client.core;
        let _turn = core.turn(Purpose::Bulk, core.call_timeout).await?;
        let send = |channel, head| grpc::unary(channel, head, Arc::new(request.clone()));
        let mut plan =
            Plan::new::<ChangesRequest>(Purpose::Bulk, Retry::Always, core.timeouts().for_page());
        loop {
            plan.prefer = members.last().copied();
            match core.call_with(plan, send, |page| page.header).await {
                Err(error) if error.kind() == ErrorKind::OutsideHistory && members.len() > 1 => {
                    members.pop()
                }
                completed => return Ok(completed?.response),
            };
        }
    }
}
