use std::time::Duration;

use stentor_conventions::debug_fields;

use crate::awaitable::awaitable;
use crate::kv::ReadPoint;
use crate::transport::{Purpose, runtime};
use crate::watch::buffer::{OptionalItems, WatchBuffer};
use crate::watch::resume::{Spec, StartPoint, Watcher};
use crate::{Client, Error, ErrorKind, KeyRange, Result, Revision, Watch};

/// Watch request; see [`Client::watch`]. Await it to start the watch.
///
/// # Errors
/// Returns permanent errors of the server: [`Compacted`](crate::ErrorKind::Compacted),
/// [`PermissionDenied`](crate::ErrorKind::PermissionDenied), [`InvalidArgument`](crate::ErrorKind::InvalidArgument) for
/// an empty range, and others. Returns [`Unavailable`](crate::ErrorKind::Unavailable) if no server confirms the watch
/// within the [`ready_timeout`](Self::ready_timeout), and [`Tls`](crate::ErrorKind::Tls) as soon as every endpoint has
/// failed because of it. Later errors are the last item of the stream. With etcd that
/// includes [`Compacted`](crate::ErrorKind::Compacted) at the start, since etcd confirms a watcher before it checks the
/// history.
#[derive(Clone)]
#[must_use = "a watch starts when it is awaited"]
pub struct WatchBuilder {
    client: Client,
    spec: Spec,
    buffer_bytes: usize,
    optional_items: OptionalItems,
    ready_timeout: Option<Duration>,
}

/// Default size of the buffer for events that the program has not taken yet.
const BUFFER_BYTES: usize = 8 << 20;

impl WatchBuilder {
    pub(crate) fn new(client: &Client, range: KeyRange) -> WatchBuilder {
        WatchBuilder {
            client: client.clone(),
            spec: Spec::new(range, StartPoint::Now),
            buffer_bytes: BUFFER_BYTES,
            optional_items: OptionalItems::default(),
            ready_timeout: client.core.call_timeout,
        }
    }

    /// Starts at a revision, which may be in the future. By default, the watch starts after the current revision of the
    /// store. See also [`after`](Self::after).
    pub fn from(mut self, revision: Revision) -> Self {
        self.spec.start = StartPoint::From(revision);
        self.spec.epoch = 0;
        self
    }

    /// Starts after a list, or after a revision that the program has already processed, for example that of its last
    /// batch, progress notification or write. If the store has not reached this revision, it has lost history, and the
    /// watch fails with [`HistoryReset`](crate::ErrorKind::HistoryReset) instead of waiting forever.
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use stentor_client::KeyRange;
    ///
    /// let all = KeyRange::all();
    /// let mut pages = client.list(all.clone()).pages();
    /// while let Some(page) = pages.next().await {
    ///     println!("{} pairs", page?.len());
    /// }
    /// let watch = client.watch(all).after(&pages).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A [list](crate::Listing) and its [pages](crate::Pages) remember their history: if another cluster responds,
    /// or Stentor has gone back in time, the watch ends with `HistoryReset`. A revision alone doesn't identify its
    /// history. If the store was replaced, and has used this revision again, the watch starts in the middle of an
    /// unrelated history, undetected. If that can happen between two runs of the program, use [`Client::follow`].
    pub fn after(mut self, seen: impl Into<ReadPoint>) -> Self {
        let seen = seen.into();
        self.spec.start = StartPoint::After(seen.revision);
        self.spec.cluster = seen.cluster;
        self.spec.epoch = seen.epoch;
        self
    }

    /// Includes the previous pair in each event; see [`WatchEvent::prev`](crate::WatchEvent::prev).
    pub fn prev_kv(mut self) -> Self {
        self.spec.prev_kv = true;
        self
    }

    /// Excludes puts.
    pub fn skip_puts(mut self) -> Self {
        self.spec.skip_puts = true;
        self
    }

    /// Excludes deletions.
    pub fn skip_deletes(mut self) -> Self {
        self.spec.skip_deletes = true;
        self
    }

    /// Also yields [`WatchItem::Progress`](crate::WatchItem::Progress). The client requests them about every 30 s, so
    /// that idle watches keep up with compaction.
    pub fn progress(mut self) -> Self {
        self.optional_items.progress = true;
        self
    }

    /// Also yields [`WatchItem::Interrupted`](crate::WatchItem::Interrupted) and
    /// [`WatchItem::Resumed`](crate::WatchItem::Resumed).
    ///
    /// A watch waits for an available member indefinitely. To give up after a time limit:
    ///
    /// ```no_run
    /// # async fn example(client: stentor_client::Client) -> stentor_client::Result<()> {
    /// use std::time::Duration;
    /// use stentor_client::{KeyRange, WatchItem};
    ///
    /// let mut watch = client.watch(KeyRange::prefix("/svc/")).notices().await?;
    /// let mut timeout = Duration::MAX;
    /// while let Ok(Some(item)) = tokio::time::timeout(timeout, watch.next()).await {
    ///     match item? {
    ///         WatchItem::Interrupted(_) => timeout = Duration::from_secs(30),
    ///         WatchItem::Resumed { .. } => timeout = Duration::MAX,
    ///         WatchItem::Events(batch) => println!("{} changes", batch.events().len()),
    ///         _ => {}
    ///     }
    /// }
    /// println!("what is known of the services may be old: {:?}", watch.position());
    /// # Ok(())
    /// # }
    /// ```
    pub fn notices(mut self) -> Self {
        self.optional_items.notices = true;
        self
    }

    /// Sets whether the server is asked to split large responses into fragments. Revisions are delivered completely in
    /// either case.
    ///
    /// By default, only Stentor is asked, since etcd can need minutes to split a response with many small events. The
    /// client splits etcd's responses itself, and asks etcd only for a response that is too large to be sent whole.
    pub fn fragment(mut self, fragment: bool) -> Self {
        self.spec.fragment = Some(fragment);
        self
    }

    /// Gives the watch a gRPC stream of its own. Use it if the program waits for
    /// [progress notifications](crate::WatchControl::request_progress): servers send none while another watcher of the
    /// stream is catching up, or starts after the newest revision.
    pub fn own_stream(mut self) -> Self {
        self.spec.own_stream = true;
        self
    }

    /// Stops reading from the server while the buffer is full. By default, the watcher is cancelled and created again
    /// then, so the server sends some events twice. Use this to read a long history with a slow program.
    ///
    /// The watch gets [a stream of its own](Self::own_stream), and holds up to 2 MiB more while it waits. Use it for at
    /// most 100 watches of a client, since many more could use up the connection's window and block other watches.
    pub fn backpressure(mut self) -> Self {
        self.spec.backpressure = Some(Purpose::PacedWatch);
        self.own_stream()
    }

    /// Like [`backpressure`](Self::backpressure), with a flow-control window that is large enough for a high-latency
    /// link. Use it for one watch at a time: a few that aren't read would block the client's other watches.
    #[cfg(feature = "raw")]
    #[doc(hidden)]
    pub fn backpressure_with_large_window(mut self) -> Self {
        self.spec.backpressure = Some(Purpose::Watch);
        self.own_stream()
    }

    /// Asks for net changes, which are the last change of each key, in place of compacted events. This implies
    /// backpressure: net changes that overflowed the buffer would be requested from their start again, for ever.
    pub(crate) fn net_changes(mut self) -> Self {
        self.spec.net_changes = true;
        self.backpressure()
    }

    /// Sets the approximate size of the buffer in bytes; 8 MiB by default. An empty buffer accepts a response of any
    /// size.
    pub fn buffer_bytes(mut self, bytes: usize) -> Self {
        self.buffer_bytes = bytes.max(1);
        self
    }

    /// Sets the maximum time until the server confirms the watch; the call timeout by default. If hundreds of watches
    /// start at once, they queue, and the time in the queue doesn't count. With `None`, the watch waits for a server
    /// indefinitely, as it does after an interruption, even if TLS fails.
    pub fn ready_timeout(mut self, timeout: impl Into<Option<Duration>>) -> Self {
        self.ready_timeout = timeout.into();
        self
    }

    /// Starts a watch that also yields the server's messages as [`WatchItem::Response`](crate::WatchItem::Response),
    /// for tools that show every field: those with new events, progress notifications, and refusals. They are not
    /// split into fragments, and their keys include the namespace.
    ///
    /// Waits indefinitely until a server has confirmed or refused the watcher. A refusal is followed by its error, as
    /// the last item of the stream.
    ///
    /// # Errors
    /// Returns [`InvalidArgument`](crate::ErrorKind::InvalidArgument) for a range that ends before it begins, and
    /// [`Tls`](crate::ErrorKind::Tls) as soon as every endpoint has failed because of it.
    #[cfg(feature = "raw")]
    pub async fn with_responses(mut self) -> Result<Watch> {
        self.spec.responses = true;
        self.spec.fragment = Some(false);
        self.spec.own_stream = true;

        let mut trust_failures = self.client.core.pool.trust_failures();
        let watch = self.add_to_hub(self.spec_in_namespace()?)?;

        tokio::select! {
            biased;
            _ = watch.created() => Ok(watch),
            Ok(()) = trust_failures.changed() => Err(self.unconfirmed_error()),
        }
    }

    fn spec_in_namespace(&self) -> Result<Spec> {
        Ok(Spec {
            range: self.client.namespace.range(&self.spec.range)?,
            ..self.spec
        })
    }

    /// Hands the watcher to the hub.
    fn add_to_hub(&self, spec: Spec) -> Result<Watch> {
        let buffer = WatchBuffer::new(self.buffer_bytes, self.optional_items);
        Ok(Watch::start(
            self.client.hub.get()?,
            Watcher::new(spec, buffer),
            self.spec.range.clone(),
            self.client.namespace.prefix_len(),
        ))
    }

    fn unconfirmed_error(&self) -> Error {
        match self.client.core.why_unavailable() {
            Some(cause) => cause,
            None => Error::with(ErrorKind::Unavailable, "no server has confirmed the watch"),
        }
    }

    async fn start(self) -> Result<Watch> {
        runtime::current()?;
        let spec = self.spec_in_namespace()?;

        // Only so many watches may be starting at once. A watch without a timeout is exempt, since it would hold its
        // permit for as long as no server is available.
        let _turn = match self.ready_timeout {
            Some(timeout) => Some(
                self.client
                    .core
                    .wait_for_turn(Purpose::Watch, Some(timeout))
                    .await?,
            ),
            None => None,
        };

        let mut trust_failures = self.client.core.pool.trust_failures();
        let watch = self.add_to_hub(spec)?;
        let Some(timeout) = self.ready_timeout else {
            watch.created().await?;
            return Ok(watch);
        };

        tokio::select! {
            biased;
            created = watch.created() => return created.map(|()| watch),
            Ok(()) = trust_failures.changed() => {}
            () = tokio::time::sleep(timeout) => {}
        }
        Err(self.unconfirmed_error())
    }
}

awaitable!(WatchBuilder::start -> Watch);

debug_fields!(WatchBuilder {
    spec,
    buffer_bytes,
    ready_timeout
});
