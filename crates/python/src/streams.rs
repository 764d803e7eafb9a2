//! Scans, watches and follows.

use std::sync::Arc;
use std::task::{Poll, ready};

use futures_util::{FutureExt as _, StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use pyo3::prelude::*;
use stentor_client::request::WatchBuilder;
use stentor_client::{
    Error, ErrorKind, EventKind, Follow, FollowMonitor, Pages, Position, Prev, Update, WatchEvent,
};
use tokio::sync::oneshot;

use crate::errors::Exception;
use crate::pairs::{Change, Pair};
use crate::runtime::{self, ProcessBound};
use crate::source::{Source, spawn};

/// Returns the pairs of a list. Each page is read by a task, so that it doesn't time out while Python is busy.
pub(crate) fn scan(pages: Pages) -> PyResult<Source> {
    let runtime = runtime::handle()?;
    let pages = stream::try_unfold(pages, move |mut pages| {
        spawn(&runtime, async move {
            let page = pages.next().await.transpose()?;
            Ok(page.map(|page| (page, pages)))
        })
    });

    let pairs = pages.map_ok(|page| stream::iter(page).map(|pair| Ok(Pair(pair))));
    Source::stream(pairs.try_flatten())
}

/// Starts a watch. The first source has its events. The second says, as often as it is asked, whether the server has
/// confirmed the watch.
pub(crate) fn watch(request: WatchBuilder) -> PyResult<(Source, Source)> {
    let (confirm, confirmed) = oneshot::channel();
    let started = spawn(&runtime::handle()?, async move {
        let watch = request.await;
        let confirmation = watch.as_ref().map(|_| ()).map_err(Error::clone);
        confirm.send(confirmation).ok();
        Ok(watch?.into_events())
    });

    let events = started.try_flatten_stream().map_ok(Change::from);
    let confirmations = confirmed
        .unwrap_or_else(|_| Err(ErrorKind::Closed.into()))
        .map(stream::repeat)
        .flatten_stream();
    Ok((Source::stream(events)?, Source::stream(confirmations)?))
}

impl From<WatchEvent> for Change {
    fn from(event: WatchEvent) -> Change {
        let previous = match event.prev() {
            Prev::Value(pair) => Some(Pair(pair.clone())),
            _ => None,
        };
        Change {
            kind: event.kind(),
            pair: event.into_kv(),
            previous,
        }
    }
}

/// Returns the updates of a follow, and its state as of the last update that Python has taken.
pub(crate) fn follow(mut follow: Follow) -> PyResult<(Source, FollowState)> {
    let checkpoint = Arc::new(Mutex::new(None));
    let state = FollowState {
        monitor: ProcessBound::new(follow.monitor()),
        checkpoint: checkpoint.clone(),
    };

    let updates = stream::poll_fn(move |context| {
        let update = ready!(follow.poll_next_unpin(context));
        *checkpoint.lock() = follow.checkpoint().cloned();
        Poll::Ready(update)
    });
    Ok((Source::stream(updates.map_ok(FollowItem::from))?, state))
}

/// An update. If it is no change, it becomes a tuple with the name and the fields of a dataclass.
#[derive(IntoPyObject)]
enum FollowItem {
    Change(Change),
    Reset(&'static str, String, Option<Exception>),
    Gap(&'static str, i64, Exception),
    Synced(&'static str, String, i64),
}

impl From<Update> for FollowItem {
    fn from(update: Update) -> FollowItem {
        match update {
            Update::Put(pair) => FollowItem::Change(Change {
                kind: EventKind::Put,
                pair,
                previous: None,
            }),
            Update::Delete(pair) => FollowItem::Change(Change {
                kind: EventKind::Delete,
                pair,
                previous: None,
            }),
            Update::Reset(reset) => FollowItem::Reset(
                "Reset",
                reset.position.to_string(),
                reset.cause.map(Exception),
            ),
            Update::Gap(gap) => FollowItem::Gap("Gap", gap.after.get(), Exception(gap.cause)),
            Update::Synced(position) => {
                FollowItem::Synced("Synced", position.to_string(), position.revision().get())
            }
        }
    }
}

/// What a follow reports besides its updates.
#[pyclass(frozen, module = "stentor._native")]
pub(crate) struct FollowState {
    monitor: ProcessBound<FollowMonitor>,
    checkpoint: Arc<Mutex<Option<Position>>>,
}

#[pymethods]
impl FollowState {
    fn checkpoint(&self) -> Option<String> {
        self.checkpoint.lock().as_ref().map(Position::to_string)
    }

    /// Returns the fields of a `FollowStatus`.
    fn status(&self) -> PyResult<(Option<f64>, Option<Exception>, bool)> {
        let status = self.monitor.get()?.status();
        Ok((
            status.out_of_sync.map(|time| time.as_secs_f64()),
            status.last_error.map(Exception),
            status.ended,
        ))
    }
}
