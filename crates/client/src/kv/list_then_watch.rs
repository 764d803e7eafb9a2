use crate::awaitable::awaitable;
use crate::kv::{ListBuilder, ReadPoint};
use crate::watch::WatchBuilder;
use crate::{Client, KeyRange, Listing, Result, Revision, Watch};

/// A list followed by a watch; see [`Client::list_then_watch`]. Await it to read the list and start the watch.
///
/// For other options, and for lists that don't fit into memory, read with [`Client::list`] and watch
/// [after](WatchBuilder::after) the list.
///
/// # Errors
/// Returns the errors of [`ListBuilder`] and [`WatchBuilder`]. If compaction overtakes the list, it is read again a few
/// times before [`Compacted`](crate::ErrorKind::Compacted) is returned. [`HistoryReset`](crate::ErrorKind::HistoryReset) if another
/// cluster answers the watch.
///
/// # Cancel safety
/// Dropping the future cancels the list and the watch.
#[derive(Clone, Debug)]
#[must_use = "nothing is read or watched until it is awaited"]
pub struct ListThenWatch {
    list: ListBuilder,
    watch: WatchBuilder,
}

impl Client {
    /// Lists all pairs of a range, and then watches every later change, without gaps or repetitions.
    ///
    /// For a copy that stays complete even if history is compacted, see [`reflect`](Client::reflect).
    pub fn list_then_watch(&self, range: KeyRange) -> ListThenWatch {
        ListThenWatch { list: self.list(range.clone()), watch: self.watch(range) }
    }
}

impl ListThenWatch {
    /// Includes the previous pair in each event; see [`WatchBuilder::prev_kv`].
    pub fn prev_kv(mut self) -> Self {
        self.watch = self.watch.prev_kv();
        self
    }

    /// Also yields progress notifications; see [`WatchBuilder::progress`].
    pub fn progress(mut self) -> Self {
        self.watch = self.watch.progress();
        self
    }

    /// Also yields interruptions; see [`WatchBuilder::notices`].
    pub fn notices(mut self) -> Self {
        self.watch = self.watch.notices();
        self
    }

    async fn start(self) -> Result<(Listing, Watch)> {
        // A compaction between the list and the watch starts both again.
        ReadPoint::with_retries(Revision::ZERO, |_| self.clone().start_once()).await
    }

    async fn start_once(self) -> Result<(Listing, Watch)> {
        let listing = self.list.await?;
        let watch = self.watch.after(&listing).await?;
        Ok((listing, watch))
    }
}

awaitable!(ListThenWatch::start -> (Listing, Watch));
