//! `watch --follow` and `watch --since`, which don't end at a compaction if they can help it.

use stentor_client::{
    Client, Error, ErrorKind, Gap, KeyValue, Position, Prev, Reset, Revision, Update,
};
use stentor_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use stentor_proto::mvccpb::{Event, event::EventType};

use super::state::StateFile;
use super::watcher::Watcher;
use crate::failure::{Failure, Result};
use crate::print::{Mark, pair_message, show, warn_if_unreliable};
use crate::session::Session;

/// Passes updates on to the output, the command and the state file, in this order.
struct Follower<'a> {
    watcher: &'a Watcher,
    session: &'a Session,
    state: Option<StateFile>,
    /// The revision up to which all changes have been handled; zero during a reset.
    handled: Revision,
    /// Events that are printed together, since they all have `pending_revision`.
    pending: Vec<Event>,
    pending_revision: Revision,
}

/// Runs until an error.
pub(super) async fn run(watcher: &Watcher, client: &Client, session: &Session) -> Result<()> {
    let state = watcher.state.as_deref().map(StateFile::lock).transpose()?;
    let position = start_position(watcher, state.as_ref(), client).await?;
    let mut follower = Follower {
        watcher,
        session,
        state,
        handled: position.as_ref().map_or(Revision::ZERO, Position::revision),
        pending: Vec::new(),
        pending_revision: Revision::ZERO,
    };

    let mut updates = client.follow(watcher.range.clone()).resume(position);
    if watcher.prev_kv {
        updates = updates.prev_kv();
    }

    while let Some(update) = updates.next().await {
        let prev = updates.prev();
        match update.map_err(|error| explain(error, watcher))? {
            Update::Put(pair) => follower.event(EventType::Put, &pair, prev).await?,
            Update::Delete(pair) => follower.event(EventType::Delete, &pair, prev).await?,
            Update::Reset(reset) => follower.reset(reset).await?,
            Update::Gap(gap) => follower.gap(gap).await?,
            Update::Synced(position) => follower.synced(position).await?,
        }
        if let Some(position) = updates.checkpoint() {
            follower.checkpoint(position).await?;
        }
    }
    Ok(())
}

/// Completes the library's advice, which can't name the flags of this program.
fn explain(error: Error, watcher: &Watcher) -> Failure {
    if !watcher.follow || error.kind() != ErrorKind::OtherCluster {
        return error.into();
    }
    Failure::error(format!(
        "{error:#} (--accept-replaced-cluster allows a reset from any cluster that replaces it)"
    ))
}

/// Returns `None` to begin with the existing keys.
async fn start_position(
    watcher: &Watcher,
    state: Option<&StateFile>,
    client: &Client,
) -> Result<Option<Position>> {
    if let Some(state) = state
        && let Some(saved) = state.load()?
    {
        return Ok(Some(saved));
    }

    let after = match (watcher.since, Revision::new(watcher.revision)) {
        (Some(since), _) => {
            let stamp = client.history().resolve(since).await?;
            warn_if_unreliable(stamp);
            stamp.revision
        }
        (None, Some(Revision::ZERO)) => return Ok(None),
        (None, Some(first)) => first.previous(),
        (None, None) => return Err(Failure::args("`--rev` must not be negative")),
    };

    let position = Position::from(after);
    if let Some(state) = state {
        // Save the start at once: after a crash, `--since 10m` would mean a later moment.
        state.save(&position)?;
    }
    Ok(Some(position))
}

impl Follower<'_> {
    async fn event(&mut self, kind: EventType, pair: &KeyValue, prev: &Prev) -> Result<()> {
        if pair.mod_revision() != self.pending_revision {
            self.flush().await?;
            self.pending_revision = pair.mod_revision();
        }

        let prev_kv = match prev {
            Prev::Value(prev) => Some(pair_message(prev)),
            _ => None,
        };
        self.pending.push(Event {
            r#type: kind.into(),
            kv: Some(pair_message(pair)),
            prev_kv,
        });
        Ok(())
    }

    async fn reset(&mut self, reset: Reset) -> Result<()> {
        self.flush().await?;

        let cause = reset.cause.map(|cause| format!("{cause:#}"));
        if let Some(cause) = &cause {
            self.require_follow(cause)?;
            eprintln!(
                "Warning: reset: {cause}. All keys follow, and those that are missing are gone."
            );
        }

        // This position is saved first, since it only says that the next run must begin with a reset too.
        self.save(&reset.position)?;
        self.handled = Revision::ZERO;
        self.mark(Mark::Reset { cause }).await
    }

    async fn gap(&mut self, gap: Gap) -> Result<()> {
        self.flush().await?;

        self.require_follow(&gap.to_string())?;
        eprintln!("Warning: {gap}. The last change of each key follows.");

        let cause = format!("{:#}", gap.cause);
        self.mark(Mark::Gap { cause }).await
    }

    async fn synced(&mut self, position: Position) -> Result<()> {
        self.flush().await?;
        if !self.watcher.follow {
            return Ok(());
        }

        self.handled = position.revision();
        self.mark(Mark::Synced {
            position: position.to_string(),
        })
        .await?;
        self.save(&position)
    }

    /// Saves the progress within a backlog, which a command that fails now and then might otherwise never finish.
    async fn checkpoint(&mut self, position: &Position) -> Result<()> {
        self.flush().await?;
        self.handled = position.revision();
        self.save(position)
    }

    /// Ends a watch that has promised every change.
    fn require_follow(&self, loss: &str) -> Result<()> {
        if self.watcher.follow {
            return Ok(());
        }
        Err(Failure::error(format!(
            "{loss}. With --follow, the watch goes on"
        )))
    }

    async fn flush(&mut self) -> Result<()> {
        if self.pending.is_empty() {
            return Ok(());
        }

        let header = ResponseHeader {
            revision: self.pending_revision.get(),
            ..Default::default()
        };
        let response = WatchResponse {
            header: Some(header),
            events: std::mem::take(&mut self.pending),
            ..Default::default()
        };
        if !self.watcher.follow {
            return self.watcher.show(&response, self.session).await;
        }

        show(self.session.printer.watch(&response))?;
        if let Some(handler) = &self.watcher.handler {
            for event in &response.events {
                handler.run_for_event(event, self.handled).await?;
            }
        }
        Ok(())
    }

    async fn mark(&self, mark: Mark) -> Result<()> {
        show(self.session.printer.mark(&mark, self.handled.get()))?;
        match &self.watcher.handler {
            Some(handler) => handler.run_for_mark(&mark, self.handled).await,
            None => Ok(()),
        }
    }

    fn save(&self, position: &Position) -> Result<()> {
        match &self.state {
            Some(state) => state.save(position),
            None => Ok(()),
        }
    }
}
