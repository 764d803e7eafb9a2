//! `watch --follow` and `watch --since`, which don't end at a compaction if they can help it.

use stentor_client::{Client, Follow, Position, Prev, Revision, Update};
use stentor_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use stentor_proto::mvccpb::{Event, event::EventType};

use super::watcher::Watcher;
use crate::failure::{Failure, Result};
use crate::print::{pair_message, warn_if_unreliable};
use crate::session::Session;

/// Prints one response for the existing keys, for each revision and for each gap, until an error.
pub(super) async fn run(watcher: &Watcher, client: &Client, session: &Session) -> Result<()> {
    let mut updates = start(watcher, client).await?;
    let mut events = Vec::new();
    while let Some(update) = updates.next().await {
        let (kind, pair) = match update? {
            Update::Put(pair) => (EventType::Put, pair),
            Update::Delete(pair) => (EventType::Delete, pair),
            Update::Reset(reset) if reset.cause.is_none() => continue,
            Update::Reset(reset) if watcher.follow => {
                eprintln!("Warning: {reset}. All keys follow, and any others are gone.");
                continue;
            }
            Update::Reset(reset) => {
                return Err(Failure::error(format!(
                    "{reset}. With --follow, the watch goes on"
                )));
            }
            Update::Gap(gap) if watcher.follow => {
                eprintln!("Warning: {gap}. The net changes follow.");
                continue;
            }
            Update::Gap(gap) => {
                return Err(Failure::error(format!(
                    "{gap}. With --follow, the watch goes on"
                )));
            }
            Update::Synced(_) if events.is_empty() => continue,
            Update::Synced(position) => {
                let header = Some(ResponseHeader {
                    revision: position.revision().get(),
                    ..Default::default()
                });
                let response = WatchResponse {
                    header,
                    events: std::mem::take(&mut events),
                    ..Default::default()
                };
                watcher.show(&response, session).await?;
                continue;
            }
        };
        let prev_kv = match updates.prev() {
            Prev::Value(prev) => Some(pair_message(prev)),
            _ => None,
        };
        events.push(Event {
            r#type: kind.into(),
            kv: Some(pair_message(&pair)),
            prev_kv,
        });
    }
    Ok(())
}

async fn start(watcher: &Watcher, client: &Client) -> Result<Follow> {
    let updates = client.follow(watcher.range.clone());
    let updates = if watcher.prev_kv {
        updates.prev_kv()
    } else {
        updates
    };
    let after = match (watcher.since, Revision::new(watcher.revision)) {
        (Some(since), _) => {
            let stamp = client.history().resolve(since).await?;
            warn_if_unreliable(stamp);
            stamp.revision
        }
        (None, Some(Revision::ZERO)) => return Ok(updates),
        (None, Some(first)) => first.previous(),
        (None, None) => return Err(Failure::args("`--rev` must not be negative")),
    };
    Ok(updates.resume(Position::from(after)))
}
