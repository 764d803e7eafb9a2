//! `watch --follow` and `watch --since`, which continue past a compaction where possible.

use stentor_client::{
    Client, Error, ErrorKind, Gap, KeyValue, Position, Prev, Reset, Revision, Update,
};
use stentor_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use stentor_proto::mvccpb::{Event, event::EventType};

use super::job::WatchJob;
use super::state::StateFile;
use crate::failure::{CliFailure, Result};
use crate::print::{FollowMark, pair_message, show, warn_if_unreliable};
use crate::session::Session;

/// Passes updates on to the output, the command and the state file, in this order.
struct UpdateSink<'a> {
    job: &'a WatchJob,
    session: &'a Session,
    state: Option<StateFile>,
    /// The revision up to which all changes have been handled; zero during a reset.
    handled_revision: Revision,
    /// Events that are printed together, since they all have `pending_revision`.
    pending: Vec<Event>,
    pending_revision: Revision,
}

/// Runs the watch until it fails.
pub(super) async fn run(job: &WatchJob, client: &Client, session: &Session) -> Result<()> {
    let state = job.state.as_deref().map(StateFile::lock).transpose()?;
    if job.since.is_some() {
        client.set_endpoints(&session.with_longest_history().await.endpoints)?;
    }

    let position = start_position(job, state.as_ref(), client).await?;
    let mut sink = UpdateSink {
        job,
        session,
        state,
        handled_revision: position.as_ref().map_or(Revision::ZERO, Position::revision),
        pending: Vec::new(),
        pending_revision: Revision::ZERO,
    };

    let mut updates = client.follow(job.range.clone()).resume(position);
    if job.prev_kv {
        updates = updates.prev_kv();
    }

    while let Some(update) = updates.next().await {
        let update = match update {
            Ok(update) => update,
            // An operator who replaces a role revokes one permission before granting the next. That must not end an
            // agent, not even one that is just starting.
            Err(error) if job.follow && error.kind() == ErrorKind::PermissionDenied => {
                eprintln!("Warning: {error:#}; retrying");
                continue;
            }
            Err(error) => return Err(add_flag_advice(error, job)),
        };

        let prev = updates.prev();
        match update {
            Update::Put(pair) => sink.on_event(EventType::Put, &pair, prev).await?,
            Update::Delete(pair) => sink.on_event(EventType::Delete, &pair, prev).await?,
            Update::Reset(reset) => sink.on_reset(reset).await?,
            Update::Gap(gap) => sink.on_gap(gap).await?,
            Update::Synced(position) => {
                if job.since.is_some() {
                    // The history has been read, so any member can serve the watch from now on.
                    client.set_endpoints(&session.endpoints)?;
                }
                sink.on_synced(position).await?;
            }
        }
        if let Some(position) = updates.checkpoint() {
            sink.checkpoint(position).await?;
        }
    }
    Ok(())
}

/// Adds the relevant flag to an error of the client library, which doesn't know this program's flags.
fn add_flag_advice(error: Error, job: &WatchJob) -> CliFailure {
    if !job.follow || error.kind() != ErrorKind::OtherCluster {
        return error.into();
    }
    CliFailure::error(format!(
        "{error:#} (--accept-replaced-cluster allows a reset from any cluster that replaces it)"
    ))
}

/// Returns the position after which the watch starts: from the state file, `--since` or `--rev`, in that order. Returns
/// `None` to begin with the existing keys.
async fn start_position(
    job: &WatchJob,
    state: Option<&StateFile>,
    client: &Client,
) -> Result<Option<Position>> {
    if let Some(state) = state
        && let Some(saved) = state.load()?
    {
        return Ok(Some(saved));
    }

    let after = match (job.since, Revision::new(job.revision)) {
        (Some(since), _) => {
            let stamp = client.history().resolve(since).await?;
            warn_if_unreliable(stamp);
            stamp.revision
        }
        (None, Some(Revision::ZERO)) => return Ok(None),
        (None, Some(first)) => first.previous(),
        (None, None) => return Err(CliFailure::args("`--rev` must not be negative")),
    };

    let position = Position::from(after);
    if let Some(state) = state {
        // Save the start at once: after a crash, `--since 10m` would mean a later moment.
        state.save(&position)?;
    }
    Ok(Some(position))
}

impl UpdateSink<'_> {
    async fn on_event(&mut self, kind: EventType, pair: &KeyValue, prev: &Prev) -> Result<()> {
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

    async fn on_reset(&mut self, reset: Reset) -> Result<()> {
        self.flush().await?;

        let cause = reset.cause.map(|cause| format!("{cause:#}"));
        if let Some(cause) = &cause {
            self.require_follow(cause)?;
            eprintln!(
                "Warning: reset: {cause}. A list of all keys comes next, and any key that it lacks is gone."
            );
        }

        // Unlike other positions, a reset's position is saved before the command runs. It only says that the next run
        // must begin with a reset too.
        self.save(&reset.position)?;
        self.handled_revision = Revision::ZERO;
        self.emit_mark(FollowMark::Reset { cause }).await
    }

    async fn on_gap(&mut self, gap: Gap) -> Result<()> {
        self.flush().await?;

        self.require_follow(&gap.to_string())?;
        eprintln!("Warning: {gap}. The last change of each key follows.");

        let cause = format!("{:#}", gap.cause);
        self.emit_mark(FollowMark::Gap { cause }).await
    }

    async fn on_synced(&mut self, position: Position) -> Result<()> {
        self.flush().await?;
        if !self.job.follow {
            return Ok(());
        }

        self.handled_revision = position.revision();
        self.emit_mark(FollowMark::Synced {
            position: position.to_string(),
        })
        .await?;
        self.save(&position)
    }

    /// Saves the progress within a backlog. Otherwise a command that fails now and then might never get through the
    /// backlog.
    async fn checkpoint(&mut self, position: &Position) -> Result<()> {
        self.flush().await?;
        self.handled_revision = position.revision();
        self.save(position)
    }

    /// Fails with `loss` unless `--follow` is set, since a plain watch must not skip any change.
    fn require_follow(&self, loss: &str) -> Result<()> {
        if self.job.follow {
            return Ok(());
        }
        Err(CliFailure::error(format!(
            "{loss}. With --follow, the watch goes on"
        )))
    }

    /// Prints the pending events, and runs the command for each.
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
        if !self.job.follow {
            return self.job.show(&response, self.session).await;
        }

        show(self.session.printer.watch(&response))?;
        if let Some(handler) = &self.job.handler {
            for event in &response.events {
                handler
                    .run_for_event(event, self.handled_revision, self.state.as_ref())
                    .await?;
            }
        }
        Ok(())
    }

    /// Prints a [`FollowMark`], and runs the command for it.
    async fn emit_mark(&self, mark: FollowMark) -> Result<()> {
        show(
            self.session
                .printer
                .mark(&mark, self.handled_revision.get()),
        )?;
        match &self.job.handler {
            Some(handler) => {
                handler
                    .run_for_mark(&mark, self.handled_revision, self.state.as_ref())
                    .await
            }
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
