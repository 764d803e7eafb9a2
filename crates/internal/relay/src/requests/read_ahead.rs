//! Reads from the source on behalf of a client, whether or not that client reads.
//!
//! All clients share the connections to the source. What the source has sent on a stream that nobody reads uses memory,
//! and a part of the connection's flow-control window. Without a limit, a few such streams would stop all others.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use parking_lot::Mutex;
use stentor_client::raw::CONNECTION_WINDOW_BYTES;
use stentor_transport::STALL_TIME;
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;

use super::forward::is_held_up;
use super::shares::{ResourceShare, ShareHolder};

/// Maximum number of bytes that wait for all clients together. The rest of a connection's window stays free for the
/// clients that read.
pub(super) const MAX_WAITING_BYTES: usize = CONNECTION_WINDOW_BYTES as usize / 4 * 3;

/// Default size in bytes at which a queue is full, so that the source has to wait for the client.
pub(super) const QUEUE_BYTES: usize = 64 << 10;

/// Approximate memory of an item in bytes, apart from its data.
const ITEM_OVERHEAD_BYTES: usize = 64;

/// The items of a stream from the source. Dropping this drops that stream.
pub(super) struct ReadAhead<T> {
    buffer: Arc<ReadAheadBuffer<T>>,
    _task: AbortOnDropHandle<()>,
}

/// How much may wait for a client.
pub(super) struct ReadAheadLimits {
    /// Size at which the queue is full.
    pub queue_bytes: usize,
    /// Bytes that may pile up in the stream behind a full queue.
    pub unread_bytes: usize,
    /// The connection of a forwarded call. The source may delay its other calls until this response is read.
    pub connection: Option<Channel>,
}

/// Last item of a [`ReadAhead`] whose queue was discarded to make room for other calls.
pub(super) struct Discarded;

struct ReadAheadBuffer<T> {
    /// No other lock of the relay is taken while this is locked.
    queue: Mutex<ReadAheadQueue<T>>,
    item_taken: Notify,
}

struct ReadAheadQueue<T> {
    /// Items with their sizes in bytes.
    items: VecDeque<(Result<T, Discarded>, usize)>,
    bytes: usize,
    has_ended: bool,
    reader: Option<Waker>,
}

impl<T> ReadAheadQueue<T> {
    fn push(&mut self, item: T, bytes: usize) {
        self.items.push_back((Ok(item), bytes));
        self.bytes += bytes;
    }

    /// Drops all items, and ends the queue with [`Discarded`].
    fn discard(&mut self) {
        self.items = VecDeque::from([(Err(Discarded), 0)]);
        self.bytes = 0;
        self.has_ended = true;
    }
}

impl<T: Send + 'static> ReadAhead<T> {
    /// Starts to read `items`. The bytes that wait for the client count towards `share`.
    pub(super) fn start(
        items: BoxStream<'static, T>,
        size_of_item: fn(&T) -> usize,
        limits: ReadAheadLimits,
        share: ResourceShare,
    ) -> ReadAhead<T> {
        let queue = ReadAheadQueue {
            items: VecDeque::new(),
            bytes: 0,
            has_ended: false,
            reader: None,
        };
        let buffer = Arc::new(ReadAheadBuffer {
            queue: Mutex::new(queue),
            item_taken: Notify::new(),
        });

        let task = tokio::spawn(buffer.clone().fill(items, size_of_item, limits, share));
        ReadAhead {
            buffer,
            _task: AbortOnDropHandle::new(task),
        }
    }
}

impl<T> ReadAheadBuffer<T> {
    /// Moves `items` into the queue, and counts them against `share` until the client has taken them all. Discards the
    /// queue if the share is revoked, or if the client stalls and blocks others.
    async fn fill(
        self: Arc<Self>,
        mut items: BoxStream<'static, T>,
        size_of_item: fn(&T) -> usize,
        limits: ReadAheadLimits,
        mut share: ResourceShare,
    ) {
        let mut has_ended = false;
        loop {
            let bytes = self.queue.lock().bytes;
            if has_ended && bytes == 0 {
                return;
            }

            let is_full = bytes >= limits.queue_bytes;
            let waiting_bytes = if is_full {
                bytes + limits.unread_bytes
            } else {
                bytes
            };
            // Cap the amount, so that a single huge item doesn't get its own share revoked.
            share.resize(waiting_bytes.min(MAX_WAITING_BYTES / 2), MAX_WAITING_BYTES);

            tokio::select! {
                biased;
                () = share.holder().revoked() => break,
                item = items.next(), if !is_full && !has_ended => match item {
                    Some(item) => {
                        let bytes = size_of_item(&item) + ITEM_OVERHEAD_BYTES;
                        self.change(|queue| queue.push(item, bytes));
                    }
                    None => {
                        has_ended = true;
                        self.change(|queue| queue.has_ended = true);
                    }
                },
                () = self.item_taken.notified() => share.holder().set_stalled(false),
                () = wait_until_blocking_others(share.holder(), limits.connection.as_ref()), if is_full => break,
            }
        }

        self.change(ReadAheadQueue::discard);
    }

    /// Changes the queue, and wakes its reader.
    fn change(&self, change: impl FnOnce(&mut ReadAheadQueue<T>)) {
        let mut queue = self.queue.lock();
        change(&mut queue);
        let reader = queue.reader.take();
        drop(queue);

        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

/// Runs while the client takes nothing from a full queue. Marks the call as stalled after [`STALL_TIME`], and returns
/// once the source delays other calls of the connection.
async fn wait_until_blocking_others(holder: &ShareHolder, connection: Option<&Channel>) {
    loop {
        sleep(STALL_TIME).await;
        holder.set_stalled(true);
        if let Some(connection) = connection
            && Box::pin(is_held_up(connection)).await
        {
            return;
        }
    }
}

impl<T> Stream for ReadAhead<T> {
    type Item = Result<T, Discarded>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut queue = self.buffer.queue.lock();
        if let Some((item, bytes)) = queue.items.pop_front() {
            queue.bytes -= bytes;
            self.buffer.item_taken.notify_one();
            return Poll::Ready(Some(item));
        }

        if queue.has_ended {
            return Poll::Ready(None);
        }
        queue.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}
