//! `watch --since`: prints the changes since a moment, and then new ones.

use stentor_client::history::Moment;
use stentor_client::{Client, Prev, WatchEvent};
use stentor_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use stentor_proto::mvccpb::{Event, event::EventType};

use super::watcher::Watcher;
use crate::failure::Result;
use crate::moment;
use crate::print::pair_message;
use crate::session::Session;

/// Prints one response per revision, until a permanent error.
pub(super) async fn run(watcher: &Watcher, since: Moment, client: &Client, session: &Session) -> Result<()> {
    let replay = client.history().watch(watcher.range.clone(), since);
    let mut replay = if watcher.prev_kv { replay.prev_kv() } else { replay }.await?;
    moment::warn_if_unreliable(replay.since());
    while let Some(batch) = replay.next().await {
        for (revision, events) in batch?.revisions() {
            let response = WatchResponse {
                header: Some(ResponseHeader { revision: revision.get(), ..Default::default() }),
                events: events.iter().map(event_message).collect(),
                ..Default::default()
            };
            watcher.show(&response, session).await?;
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
