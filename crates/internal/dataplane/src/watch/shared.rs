//! State that all watch calls share.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use stentor_node::{FairThreads, Local};
use stentor_watch::{Hub, StreamOptions};
use tokio_util::sync::CancellationToken;

/// State shared by all calls.
pub(super) struct Shared {
    pub(super) local: Arc<Local>,
    pub(super) hub: Arc<Hub>,
    /// Shares the threads that read history between clients. It refuses no read, since that would end a stream.
    pub(super) readers: FairThreads,
    pub(super) history_reads: Counter,
    pub(super) options: StreamOptions,
    pub(super) progress_interval: Duration,
    pub(super) stop: CancellationToken,
}

impl Shared {
    /// Returns the interval of progress notifications for a stream. It includes a jitter of up to a tenth, so that
    /// streams that were opened together spread out.
    pub(super) fn tick_period(&self) -> Duration {
        let tenth = u64::try_from(self.progress_interval.as_nanos() / 10).unwrap_or(u64::MAX).max(1);
        self.progress_interval + Duration::from_nanos((self.local.environment.random)() % tenth)
    }
}
