//! Gives a watch stream access to the source: to events that the copy lacks, and to the permissions of its caller.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use async_stream::stream;
use futures::{Stream, StreamExt as _};
use prost::Message as _;
use stentor_client::request::{ReadPoint, WatchBuilder};
use stentor_client::{Error, ErrorKind, Interruption, WatchItem};
use stentor_proto::etcdserverpb::WatchCreateRequest;
use stentor_proto::etcdserverpb::watch_create_request::FilterType;
use stentor_proto::etcdserverpb::watch_response::GapPart;
use stentor_proto::{KeyInterval, Revision};
use stentor_transport::ClientId;
use stentor_watch::engine::{PermissionCheck, Source, SourceItem, SourceWatch};
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use super::gap::SourceGap;
use super::requests::range_of;
use crate::copy::CopyError;
use crate::pair::{event_to_wire, to_client_range};
use crate::prefix::REPEAT_INTERVAL;
use crate::relay::Relay;
use crate::requests::Requests;
use crate::requests::credentials::WatchCaller;
use crate::requests::read_ahead::{Discarded, Limits, QUEUE_BYTES, ReadAhead};

/// Approximate limit in bytes for the events that wait for one watcher. Beyond it, its watch at the source waits.
const BUFFER_BYTES: usize = 1 << 20;

/// Time without events or progress after which a watcher that is catching up moves to a stream of its own. The source
/// may ignore progress requests while another watcher of the stream starts after its newest revision.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The source as one caller sees it.
pub(super) struct CallerSource {
    layer: Requests,
    caller: Arc<WatchCaller>,
    client: ClientId,
    /// Number of changes of permissions that the stream's watchers were checked for.
    checked: Arc<AtomicU64>,
}

impl CallerSource {
    pub(super) fn new(layer: Requests, caller: Arc<WatchCaller>, client: ClientId) -> CallerSource {
        CallerSource {
            checked: Arc::new(AtomicU64::new(layer.permissions.changes())),
            layer,
            caller,
            client,
        }
    }
}

impl Source for CallerSource {
    fn is_copied(&self, range: &KeyInterval) -> bool {
        self.layer.relay.source().is_copied(range)
    }

    fn watch(&self, request: WatchCreateRequest) -> Box<dyn SourceWatch> {
        let layer = self.layer.clone();
        let client = self.client;
        Box::new(SourceFeed {
            layer,
            client,
            request,
            items: None,
            is_in_gap: false,
            progress: Arc::default(),
        })
    }

    fn void_below(&self) -> Option<Revision> {
        self.layer.relay.void_below()
    }

    fn permissions_version(&self) -> u64 {
        self.layer.permissions.version()
    }

    fn check_permissions(&self, ranges: Vec<KeyInterval>) -> PermissionCheck {
        let layer = self.layer.clone();
        let caller = self.caller.clone();
        let checked = self.checked.clone();
        Box::pin(async move {
            layer.permissions.checked().await;
            let changes = layer.permissions.changes();
            if checked.swap(changes, Ordering::SeqCst) == changes {
                return Some(Vec::new());
            }
            layer.permissions.refused(&caller, &ranges).await
        })
    }
}

struct SourceFeed {
    layer: Requests,
    client: ClientId,
    /// Starts after the last item that the stream has taken.
    request: WatchCreateRequest,
    /// `None` until the stream wants an item.
    items: Option<ReadAhead<SourceItem>>,
    /// True if the stream has taken the beginning of a gap, but not its end.
    is_in_gap: bool,
    progress: Arc<Notify>,
}

impl SourceWatch for SourceFeed {
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<SourceItem> {
        loop {
            let read_ahead = self.items.get_or_insert_with(|| {
                let Requests {
                    relay,
                    backpressure,
                    waiting_bytes,
                    ..
                } = &self.layer;
                let items = items(
                    relay.clone(),
                    backpressure.clone(),
                    self.request.clone(),
                    self.progress.clone(),
                );
                let limits = Limits {
                    queue_bytes: QUEUE_BYTES,
                    unread_bytes: BUFFER_BYTES,
                    connection: None,
                };
                ReadAhead::start(
                    items.boxed(),
                    size,
                    limits,
                    waiting_bytes.share(self.client, Arc::default()),
                )
            });
            match ready!(read_ahead.poll_next_unpin(cx)) {
                Some(Ok(item)) => {
                    let last = match &item {
                        SourceItem::Events(events) => events
                            .last()
                            .and_then(|e| e.kv.as_ref())
                            .map(|kv| kv.mod_revision),
                        SourceItem::Progress(revision) | SourceItem::Gap(_, revision, _) => {
                            Some(revision.get())
                        }
                        _ => None,
                    };
                    let next = last.unwrap_or(0).saturating_add(1);
                    self.request.start_revision = self.request.start_revision.max(next);
                    self.is_in_gap =
                        matches!(item, SourceItem::Gap(GapPart::Begin | GapPart::Changes, ..));
                    return Poll::Ready(item);
                }
                Some(Err(Discarded)) if self.is_in_gap => return Poll::Ready(SourceItem::Lost),
                // The source sends the events again.
                Some(Err(Discarded)) => self.items = None,
                None => return Poll::Ready(SourceItem::Lost),
            }
        }
    }

    fn request_progress(&mut self) {
        self.progress.notify_one();
    }
}

fn size(item: &SourceItem) -> usize {
    match item {
        SourceItem::Events(events) | SourceItem::Gap(_, _, events) => events
            .iter()
            .map(|event| event.encoded_len() + size_of_val(event))
            .sum(),
        _ => 0,
    }
}

/// Yields the events of a watcher. Where the source has compacted them, yields its net changes if those were requested.
fn items(
    relay: Arc<Relay>,
    backpressure: Arc<Semaphore>,
    mut request: WatchCreateRequest,
    progress: Arc<Notify>,
) -> impl Stream<Item = SourceItem> + Send {
    stream! {
        relay.metrics.source_watches.inc();
        loop {
            let mut compacted = None;
            let wants_net_changes = request.net_changes;
            for await item in events(&relay, &backpressure, &mut request, &progress) {
                match item {
                    SourceItem::Compacted(_) if wants_net_changes => compacted = Some(item),
                    item => yield item,
                }
            }
            let Some(compacted) = compacted else { return };

            // A client that reads its gap slowly applies backpressure at the source.
            let permit = timeout(STALL_TIMEOUT, backpressure.acquire()).await;
            let begun = match permit {
                Ok(_) => Box::pin(SourceGap::begin(&relay, request.clone())).await,
                Err(_) => None,
            };
            let Some((mut gap, mut item)) = begun else {
                yield compacted;
                return;
            };

            while let SourceItem::Gap(GapPart::Begin | GapPart::Changes, ..) = item {
                yield item;
                item = gap.next().await;
            }
            let SourceItem::Gap(_, revision, _) = item else {
                yield item;
                return;
            };
            request.start_revision = revision.next().get();
            drop((gap, permit));
            yield item;
        }
    }
}

/// Watches the source with the relay's own credentials. The source has permitted the watcher to the caller.
///
/// Watchers share streams, on which one with a full buffer is cancelled and created again. So one that replays history,
/// or has filled its buffer, gets its own stream with backpressure, if `backpressure` has a permit left.
fn events(
    relay: &Relay,
    backpressure: &Semaphore,
    request: &mut WatchCreateRequest,
    progress: &Notify,
) -> impl Stream<Item = SourceItem> + Send {
    stream! {
        let is_copied = relay.source().is_copied(&range_of(request));
        let mut permit = if is_copied { backpressure.try_acquire().ok() } else { None };
        let mut has_own_stream = false;
        loop {
            let mut builder = builder(relay, request);
            if permit.is_some() {
                builder = builder.backpressure();
                has_own_stream = true;
            }
            let mut watch = match if has_own_stream { builder.own_stream() } else { builder }.await {
                Ok(watch) => watch,
                Err(error) => {
                    yield ended(&error);
                    return;
                }
            };
            let mut heard_at = Instant::now();
            loop {
                let received = tokio::select! {
                    biased;
                    () = progress.notified() => None,
                    item = watch.next() => Some(item),
                    // Without events, only progress shows that the watcher has reached the local history.
                    () = sleep(REPEAT_INTERVAL), if is_copied => None,
                };
                let Some(item) = received else {
                    let is_stalled = heard_at.elapsed() >= STALL_TIMEOUT && relay.status().borrow().is_connected;
                    if is_copied && is_stalled && !has_own_stream {
                        has_own_stream = true;
                        break;
                    }
                    watch.control().request_progress();
                    continue;
                };
                let (item, revision) = match item {
                    Some(Ok(WatchItem::Events(batch))) => {
                        let revision = batch.revision();
                        let Some(events) = batch.into_iter().map(event_to_wire).collect() else {
                            yield SourceItem::Failed(format!("stentor: {}", CopyError::UnknownEvent));
                            return;
                        };
                        (SourceItem::Events(events), revision)
                    }
                    Some(Ok(WatchItem::Progress(revision))) => (SourceItem::Progress(revision), revision),
                    Some(Ok(WatchItem::Interrupted(Interruption::SlowConsumer))) => {
                        permit = backpressure.try_acquire().ok();
                        if permit.is_some() {
                            break;
                        }
                        continue;
                    }
                    Some(Ok(_)) => continue,
                    Some(Err(error)) => {
                        yield ended(&error);
                        return;
                    }
                    None => return,
                };
                request.start_revision = request.start_revision.max(revision.next().get());
                yield item;
                heard_at = Instant::now();
            }
        }
    }
}

fn builder(relay: &Relay, request: &WatchCreateRequest) -> WatchBuilder {
    let watch = relay
        .source()
        .client()
        .watch(to_client_range(&range_of(request)));
    let from = Revision::new(request.start_revision).unwrap_or(Revision::FIRST);
    let watch = match from.previous() <= relay.revision() {
        // Fails if the source was replaced.
        true => watch.after(ReadPoint::in_cluster(
            from.previous(),
            relay.node().identity().cluster_id,
        )),
        false => watch.from(from),
    };
    let mut watch = watch
        .fragment(false)
        .progress()
        .notices()
        .buffer_bytes(BUFFER_BYTES)
        .ready_timeout(None);
    let has = |filter: FilterType| request.filters.contains(&(filter as i32));
    if request.prev_kv {
        watch = watch.prev_kv();
    }
    if has(FilterType::Noput) {
        watch = watch.skip_puts();
    }
    if has(FilterType::Nodelete) {
        watch = watch.skip_deletes();
    }
    watch
}

fn ended(error: &Error) -> SourceItem {
    match error.compact_revision() {
        Some(compacted) => SourceItem::Compacted(compacted),
        None if matches!(error.kind(), ErrorKind::HistoryReset | ErrorKind::Closed) => {
            SourceItem::Lost
        }
        None => SourceItem::Failed(format!(
            "stentor: the source refuses this watch to the relay: {error:#}"
        )),
    }
}
