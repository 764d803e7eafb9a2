//! `watch --since`: prints the changes since a moment, and then new ones.

use stentor_client::history::Moment;
use stentor_client::{Prev, WatchEvent};
use stentor_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use stentor_proto::mvccpb::{Event, event::EventType};

use super::client_range;
use super::watcher::Watcher;
use crate::failure::Result;
use crate::print::{pair_message, show};
use crate::session::Session;

/// Prints one response per revision, until a permanent error.
pub(super) async fn run(watcher: Watcher, since: Moment, session: &Session) -> Result<()> {
    let Watcher { request, exec, .. } = watcher;
    let replay =
        session.client_reporting_outages()?.history().watch(client_range(request.key, request.range_end), since);
    let mut replay = if request.prev_kv { replay.prev_kv() } else { replay }.await?;
    while let Some(batch) = replay.next().await {
        for (revision, events) in batch?.revisions() {
            let response = WatchResponse {
                header: Some(ResponseHeader { revision: revision.get(), ..Default::default() }),
                events: events.iter().map(event_message).collect(),
                ..Default::default()
            };
            show(session.printer.watch(&response))?;
            if let Some(exec) = &exec {
                exec.run(&response).await?;
            }
        }
    }
    Ok(())
}

fn event_message(event: &WatchEvent) -> Event {
    let kind = if event.is_delete() { EventType::Delete } else { EventType::Put };
    let prev_kv = match event.prev() {
        Prev::Value(kv) => Some(pair_message(kv)),
        _ => None,
    };
    Event { r#type: kind.into(), kv: Some(pair_message(event.kv())), prev_kv }
}
