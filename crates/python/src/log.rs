//! Queues the client's log events for Python. Calling `logging` here would need the GIL, and so stall the leases.

use std::fmt::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::ArcSwapOption;
use futures_util::StreamExt as _;
use pyo3::prelude::*;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::runtime::ProcessBound;
use crate::source::Source;

/// Number of messages that may wait for Python. A guess: an outage logs one for each endpoint, lease and follow.
const CAPACITY: usize = 1024;

/// Has no lock, so that a child can replace it whatever its parent was doing.
static QUEUE: ArcSwapOption<ProcessBound<LogQueue>> = ArcSwapOption::const_empty();

struct LogQueue {
    messages: mpsc::Sender<(Level, String)>,
    dropped: Arc<AtomicUsize>,
}

/// Returns the log of this process, or `None` if an earlier call has. Each item has the name of a level, a message, and
/// the number of messages that were dropped since the last item.
#[pyfunction]
pub(crate) fn subscribe_to_log() -> PyResult<Option<Source>> {
    let current = QUEUE.load_full();
    if current.is_some_and(|queue| queue.if_own().is_some()) {
        return Ok(None);
    }

    let (messages, received) = mpsc::channel(CAPACITY);
    let dropped = Arc::new(AtomicUsize::new(0));
    QUEUE.store(Some(Arc::new(ProcessBound::new(LogQueue {
        messages,
        dropped: dropped.clone(),
    }))));
    // Other extension modules have their own copy of `tracing`. This only fails in a child, which has inherited ours.
    tracing::subscriber::set_global_default(QueueWriter).ok();

    let items = ReceiverStream::new(received).map(move |(level, message)| {
        Ok((level.as_str(), message, dropped.swap(0, Ordering::Relaxed)))
    });
    Source::stream(items).map(Some)
}

/// Writes events to the queue, and ignores spans.
struct QueueWriter;

impl Subscriber for QueueWriter {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target().starts_with("stentor")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = Line::default();
        event.record(&mut line);
        let message = (*event.metadata().level(), line.message + &line.fields);

        if let Some(queue) = QUEUE.load().as_deref().and_then(ProcessBound::if_own)
            && queue.messages.try_send(message).is_err()
        {
            queue.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

#[derive(Default)]
struct Line {
    message: String,
    fields: String,
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
        } else {
            write!(self.fields, ", {field}={value:?}").ok();
        }
    }
}
