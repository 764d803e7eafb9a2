//! Adds a span to a traced stream for each period in which it has unsynced watchers.

use std::sync::Arc;

use stentor_transport::timeline::{self, Trace};
use stentor_watch::engine::WatchStream;
use tokio::time::Instant;

/// Traces how the watchers of a stream catch up.
pub(super) struct CatchUpTracer {
    trace: Arc<dyn Trace>,
    /// Start of the current period, and the number of events that were sent before it.
    begun: Option<(Instant, u64)>,
    /// Number of events that the stream has sent.
    events: u64,
}

impl CatchUpTracer {
    /// Returns `None` unless the current call is traced. Boxed, since few streams are.
    pub(super) fn of_current_call() -> Option<Box<CatchUpTracer>> {
        let trace = timeline::trace()?;
        Some(Box::new(CatchUpTracer {
            trace,
            begun: None,
            events: 0,
        }))
    }

    pub(super) fn observe(&mut self, stream: &WatchStream) {
        self.events = stream.sent().events;
        if !stream.has_unsynced() {
            self.end_period();
        } else if self.begun.is_none() {
            self.begun = Some((Instant::now(), self.events));
        }
    }

    fn end_period(&mut self) {
        if let Some((begun, earlier_events)) = self.begun.take() {
            let counts = [("stentor.events", self.events - earlier_events)];
            self.trace
                .add_span("catch_up", begun..Instant::now(), &counts);
        }
    }
}

impl Drop for CatchUpTracer {
    fn drop(&mut self) {
        self.end_period();
    }
}
