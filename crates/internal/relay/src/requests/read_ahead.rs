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
use super::shares::{Holder, Share};

/// Maximum number of bytes that wait for all clients together. The rest of a connection's window stays free for the
/// clients that read.
pub(super) const MAX_WAITING_BYTES: usize = CONNECTION_WINDOW_BYTES as usize / 4 * 3;

/// Usual size of a queue in bytes from which the source has to wait for the client.
pub(super) const QUEUE_BYTES: usize = 64 << 10;

/// Approximate memory of an item in bytes, apart from its data.
const ITEM_BYTES: usize = 64;

/// The items of a stream from the source. Dropping this drops that stream.
pub(super) struct ReadAhead<T> {
    buffer: Arc<Buffer<T>>,
    _task: AbortOnDropHandle<()>,
}

/// How much may wait for a client.
pub(super) struct Limits {
    /// Size at which the queue is full.
    pub queue_bytes: usize,
    /// What may pile up in the stream behind a full queue.
    pub unread_bytes: usize,
    /// The connection of a forwarded call, whose other calls the source may hold up until this one is read.
    pub connection: Option<Channel>,
}

/// Last item of a [`ReadAhead`] whose queue was discarded, because others needed what it held.
pub(super) struct Discarded;

struct Buffer<T> {
    /// No other lock of the relay is taken while this is locked.
    queue: Mutex<Queue<T>>,
    taken: Notify,
}

struct Queue<T> {
    /// Items with their sizes in bytes.
    items: VecDeque<(Result<T, Discarded>, usize)>,
    bytes: usize,
    has_ended: bool,
    reader: Option<Waker>,
}

impl<T: Send + 'static> ReadAhead<T> {
    /// Starts to read `items`. What waits for the client counts towards `share`.
    pub(super) fn start(
        items: BoxStream<'static, T>,
        size: fn(&T) -> usize,
        limits: Limits,
        share: Share,
    ) -> ReadAhead<T> {
        let queue = Queue {
            items: VecDeque::new(),
            bytes: 0,
            has_ended: false,
            reader: None,
        };
        let buffer = Arc::new(Buffer {
            queue: Mutex::new(queue),
            taken: Notify::new(),
        });
        let task = tokio::spawn(buffer.clone().fill(items, size, limits, share));
        ReadAhead {
            buffer,
            _task: AbortOnDropHandle::new(task),
        }
    }
}

impl<T> Buffer<T> {
    /// Fills the queue, and accounts for it until the reader has taken everything.
    async fn fill(
        self: Arc<Self>,
        mut items: BoxStream<'static, T>,
        size: fn(&T) -> usize,
        limits: Limits,
        mut share: Share,
    ) {
        let mut has_ended = false;
        loop {
            let bytes = self.queue.lock().bytes;
            if has_ended && bytes == 0 {
                return;
            }
            let is_full = bytes >= limits.queue_bytes;
            let waiting = if is_full {
                bytes + limits.unread_bytes
            } else {
                bytes
            };
            // A single item must get through, however large it is.
            share.resize(waiting.min(MAX_WAITING_BYTES / 2), MAX_WAITING_BYTES);
            tokio::select! {
                biased;
                () = share.holder().revoked() => break,
                item = items.next(), if !is_full && !has_ended => {
                    has_ended = item.is_none();
                    self.change(|queue| {
                        queue.has_ended = has_ended;
                        if let Some(item) = item {
                            let bytes = size(&item) + ITEM_BYTES;
                            queue.items.push_back((Ok(item), bytes));
                            queue.bytes += bytes;
                        }
                    });
                }
                () = self.taken.notified() => share.holder().set_stalled(false),
                () = until_in_the_way(share.holder(), limits.connection.as_ref()), if is_full => break,
            }
        }
        self.change(|queue| {
            (queue.items, queue.bytes, queue.has_ended) = ([(Err(Discarded), 0)].into(), 0, true)
        });
    }

    /// Changes the queue, and wakes its reader.
    fn change(&self, change: impl FnOnce(&mut Queue<T>)) {
        let mut queue = self.queue.lock();
        change(&mut queue);
        let reader = queue.reader.take();
        drop(queue);
        reader.into_iter().for_each(Waker::wake);
    }
}

/// Runs while the client takes nothing from a full queue. Marks the call as stalled, and ends if it holds up others.
async fn until_in_the_way(holder: &Holder, connection: Option<&Channel>) {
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
            self.buffer.taken.notify_one();
            return Poll::Ready(Some(item));
        }
        if queue.has_ended {
            return Poll::Ready(None);
        }
        queue.reader = Some(cx.waker().clone());
        Poll::Pending
    }
}
